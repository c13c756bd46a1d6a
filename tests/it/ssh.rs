//! Git over SSH with real clients. `differential` compares Git's operations with stock git.

use crate::push::wait_for_identical_refs;
use crate::router::read_order;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{SERVED_BY_GIT, git, git_client_with, output_text};
use trued_testkit::port::free_port;
use trued_testkit::process::Process;
use trued_testkit::source::{heavy, small};
use trued_testkit::ssh::{SshClient, require_openssh};
use trued_testkit::{secs, wait_until};

/// The timeouts keep a busy test machine from looking like a failed fileserver.
const SETTINGS: &str = "[router]\nper_try_timeout = \"30s\"\ndeadline = \"60s\"\n\
     [heartbeat]\ninterval = \"1s\"\ntimeout = \"30s\"\n";
const UNKNOWN_KEY: &str = "is unknown, removed or expired";
/// Debian's interpreter, which finds the package `python3-pygit2`.
const PYTHON: &str = "/usr/bin/python3";

/// A fleet without a worker or anonymous access, with one router and the repository `thing`.
struct Fixture {
    fleet: TestFleet,
    source: PathBuf,
    /// The router's SSH port.
    port: u16,
    /// A registered key that may write to `thing`.
    ann: SshClient,
    /// The certificate authority that routers trust.
    authority: SshClient,
    directory: tempfile::TempDir,
}

impl Fixture {
    fn start(replicas: usize) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let [ann, authority] =
            ["ann", "ca"].map(|name| SshClient::generate(directory.path(), name));
        let database = TestDatabase::sqlite(directory.path());
        let ca_file = directory.path().join("user-cas");
        let ca_key = std::fs::read_to_string(authority.public_key()).unwrap();
        std::fs::write(&ca_file, format!("read=thing {ca_key}")).unwrap();
        let settings = format!("{SETTINGS}[ssh]\nuser_ca_file = \"{}\"\n", ca_file.display());
        let mut fleet = TestFleet::start(directory.path(), &database.url, replicas, &settings);
        let source = small(directory.path(), "thing", 2);
        let path = source.to_str().unwrap();
        let replicas = replicas.to_string();
        fleet.policy().set(&["replication.minimum=1"]);
        fleet.run_ok(&["repo", "import", path, "--replicas", &replicas]);
        fleet.run_ok(&["ssh-key", "add", "ann", &ann.public_key(), "--write", "thing"]);
        let port = add_router(&mut fleet, "rt-1");
        Self { fleet, source, port, ann, authority, directory }
    }

    fn generate_key(&self, name: &str) -> SshClient {
        SshClient::generate(self.directory.path(), name)
    }

    /// Runs git in the source repository.
    fn git(&self, client: &SshClient, arguments: &[&str]) -> Output {
        let ssh = format!("core.sshCommand={}", client.command_line());
        let arguments = [&["-c", &ssh], arguments].concat();
        git_client_with(Path::new("git"), secs(120), &self.source, &arguments)
    }

    fn list_refs(&self, client: &SshClient) -> Output {
        self.git(client, &["ls-remote", &url(self.port)])
    }

    /// Returns a shell command that connects as `ann`.
    fn ssh(&self, arguments: &str) -> String {
        format!("{} -p {} git@127.0.0.1 {arguments}", self.ann.command_line(), self.port)
    }

    #[track_caller]
    fn assert_succeeded(&self, output: &Output) {
        assert!(output.status.success(), "{}\n{}", output_text(output), self.fleet.logs());
    }

    /// Returns the number of fetch requests that each agent has logged.
    fn fetch_counts(&self) -> Vec<usize> {
        let count = |n| {
            let path = self.directory.path().join(format!("fs-{n}/log/operations.jsonl"));
            let log = std::fs::read_to_string(path).unwrap_or_default();
            log.matches(r#""operation":"fetch""#).count()
        };
        (1..=self.fleet.agents.len()).map(count).collect()
    }
}

/// Starts a router and returns its SSH port.
fn add_router(fleet: &mut TestFleet, name: &str) -> u16 {
    let port = free_port();
    fleet.environment = vec![("TRUED_SSH__LISTEN".to_owned(), format!("127.0.0.1:{port}"))];
    fleet.add_router(name, &[]);
    port
}

fn url(port: u16) -> String {
    format!("ssh://git@127.0.0.1:{port}/thing.git")
}

/// Builds a command that runs a script for at most two minutes.
fn shell(script: &str) -> Command {
    let mut command = Command::new("timeout");
    command.args(["--foreground", "120", "sh", "-c", script]).stdin(Stdio::null());
    command.env("GIT_CONFIG_NOSYSTEM", "1").env("GIT_CONFIG_GLOBAL", "/dev/null");
    command
}

/// Encodes a pkt-line.
fn packet(line: &str) -> String {
    format!("{:04x}{line}\n", line.len() + 5)
}

#[track_caller]
fn assert_refused(output: &Output, message: &str) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    let refused = !output.status.success() && output.stdout.is_empty();
    assert!(refused && stderr.contains(message), "expected {message:?}: {output:?}");
}

#[test]
fn ssh_admits_only_valid_keys_and_certificates_and_only_git_commands() {
    if !require_openssh() {
        return;
    }
    let mut fixture = Fixture::start(1);
    let second_port = add_router(&mut fixture.fleet, "rt-2");
    let Fixture { fleet, ann, authority, port, .. } = &fixture;
    // The client requires the first router's host key from the second.
    fixture.assert_succeeded(&fixture.list_refs(ann));
    fixture.assert_succeeded(&fixture.git(ann, &["ls-remote", &url(second_port)]));

    let bob = fixture.generate_key("bob");
    fleet.run_ok(&["ssh-key", "add", "bob", &bob.public_key(), "--read", "thing"]);
    fixture.assert_succeeded(&fixture.list_refs(&bob));
    assert_refused(&fixture.git(&bob, &["push", &url(*port), "main:new"]), "not push access");
    fleet.run_ok(&["ssh-key", "remove", &bob.fingerprint(), "--reason", "a test"]);

    let carol = fixture.generate_key("carol");
    let stranger = fixture.generate_key("stranger");
    assert_refused(&fixture.list_refs(&stranger), UNKNOWN_KEY);
    carol.certify(authority, &["-n", "ann", "-V", "20200101:20200102"]);
    assert_refused(&fixture.list_refs(&carol), "a certificate that has not expired");
    carol.certify(&stranger, &["-n", "ann", "-V", "-1h:+1h"]);
    assert_refused(&fixture.list_refs(&carol), "not signed by a trusted CA");
    carol.certify(authority, &["-n", "ann", "-V", "-1h:+1h"]);
    fixture.assert_succeeded(&fixture.list_refs(&carol));

    for (arguments, message) in [
        ("-T", "no shell"),
        ("id", "unsupported command"),
        ("\"git-upload-pack 'thing'; id\"", "exactly one argument"),
        ("-W 127.0.0.1:1", "no forwarding"),
        ("-N -oExitOnForwardFailure=yes -R 0:127.0.0.1:1", "remote port forwarding failed"),
    ] {
        assert_refused(&shell(&fixture.ssh(arguments)).output().unwrap(), message);
    }

    wait_until("the removed key is refused", secs(60), || {
        let output = fixture.list_refs(&bob);
        let text = output_text(&output);
        if !output.status.success() && text.contains(UNKNOWN_KEY) { Ok(()) } else { Err(text) }
    });
}

#[test]
#[ignore = "runs with --full"]
fn libgit2_pushes_and_deletes_over_ssh() {
    let probe = "import pygit2; assert pygit2.features & pygit2.GIT_FEATURE_SSH";
    let found = Command::new(PYTHON).args(["-c", probe]).output();
    if !found.is_ok_and(|found| found.status.success()) {
        return trued_testkit::skip("pygit2 with SSH support is not installed");
    }
    if !require_openssh() {
        return;
    }
    let fixture = Fixture::start(1);
    let mut python = Command::new("timeout");
    python.args(["120", PYTHON, "-c", include_str!("ssh/libgit2.py")]);
    python.args([&url(fixture.port), &fixture.ann.key]).current_dir(&fixture.directory);
    let output = python.env("HOME", fixture.directory.path()).output().unwrap();
    fixture.assert_succeeded(&output);
    let tip = String::from_utf8_lossy(&output.stdout);
    let refs = wait_for_identical_refs(|| fixture.fleet.replicas("thing"), 1);
    assert!(refs.contains(&format!("{} refs/heads/kept", tip.trim())), "{refs}");
    assert!(!refs.contains("refs/heads/gone"), "{refs}");
}

/// Returns a process's command line, which is empty once it has exited.
fn command_line(pid: &str) -> String {
    std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default()
}

/// Returns the IDs of a process's descendants.
fn descendants(pid: &str) -> Vec<String> {
    let children = Command::new("pgrep").args(["-P", pid]).output().expect("run pgrep").stdout;
    let with_descendants = |child: &str| descendants(child).into_iter().chain([child.to_owned()]);
    String::from_utf8_lossy(&children).lines().flat_map(with_descendants).collect()
}

/// Kills a client once the agent runs `program` for it, and waits for the agent's processes to end.
fn assert_cancelled(fixture: &Fixture, script: &str, program: &str) {
    let client = Process::start(shell(script).current_dir(&fixture.directory));
    let mut processes = Vec::new();
    wait_until(&format!("the agent runs {program}"), secs(60), || {
        processes = descendants(&fixture.fleet.agents[0].pid().to_string());
        // The agent keeps these for later requests.
        processes.retain(|pid| !command_line(pid).contains("pack-checker"));
        let runs = processes.iter().any(|pid| command_line(pid).contains(program));
        if runs { Ok(()) } else { Err(client.logs() + &fixture.fleet.logs()) }
    });
    drop(client);
    wait_until(&format!("{program} ends"), secs(20), || {
        let running: String = processes.iter().map(|pid| command_line(pid)).collect();
        if running.is_empty() { Ok(()) } else { Err(running) }
    });
}

#[test]
#[ignore = "runs with --full"]
fn vanished_ssh_client_leaves_no_process() {
    if !require_openssh() {
        return;
    }
    let fixture = Fixture::start(1);

    // The client stops in the middle of its pack.
    let tip = git(&heavy(fixture.directory.path(), "heavy", 3 << 20), &["rev-parse", "HEAD"]);
    let update = packet(&format!("{} {tip} refs/heads/heavy\0 report-status", "0".repeat(40)));
    std::fs::write(fixture.directory.path().join("commands"), update + "0000").unwrap();
    let push = format!(
        "(cat commands; echo HEAD | git -C heavy pack-objects -q --revs --stdout | \
         head -c 2500000; \
         sleep 120) | {}",
        fixture.ssh("\"git-receive-pack 'thing'\"")
    );
    assert_cancelled(&fixture, &push, "index-pack");

    // `pack-objects` reads the attributes, so it blocks on this FIFO.
    let fifo = fixture.fleet.replicas("thing")[0].path.join("info/attributes");
    std::fs::create_dir_all(fifo.parent().unwrap()).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, &fifo, rustix::fs::Mode::RWXU).unwrap();
    let ssh = fixture.ann.command_line();
    let url = url(fixture.port);
    let clone =
        format!("git -c core.sshCommand='{ssh}' clone -q --depth 1 {SERVED_BY_GIT} {url} clone");
    assert_cancelled(&fixture, &clone, "pack-objects");
}

/// An `upload-pack` session that the test drives one round at a time.
struct FetchSession(Child);

impl FetchSession {
    /// Connects and reads the advertisement.
    fn open(fixture: &Fixture, version: u8) -> Self {
        let arguments =
            format!("-oSetEnv=GIT_PROTOCOL=version={version} \"git-upload-pack 'thing'\"");
        let mut command = shell(&fixture.ssh(&arguments));
        let mut session =
            Self(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
        let advertisement = session.exchange("", None);
        assert_eq!(advertisement[0] == b"version 2\n", version == 2);
        session
    }

    /// Sends a request and returns the packets before the next flush packet, or before `last`.
    fn exchange(&mut self, request: &str, last: Option<&[u8]>) -> Vec<Vec<u8>> {
        self.0.stdin.as_mut().unwrap().write_all(request.as_bytes()).unwrap();
        let stdout = self.0.stdout.as_mut().unwrap();
        let mut packets = Vec::<Vec<u8>>::new();
        loop {
            let mut header = [0; 4];
            if let Err(error) = stdout.read_exact(&mut header) {
                panic!("{error} after {}", packets.concat().escape_ascii());
            }
            let length = usize::from_str_radix(std::str::from_utf8(&header).unwrap(), 16).unwrap();
            let mut payload = vec![0; length.saturating_sub(4)];
            stdout.read_exact(&mut payload).unwrap();
            if length == 0 || last == Some(payload.as_slice()) {
                return packets;
            }
            packets.push(payload);
        }
    }

    /// Closes the session and returns whether it succeeded.
    fn finish(mut self) -> bool {
        self.0.wait().unwrap().success()
    }
}

#[test]
#[ignore = "runs with --full"]
fn agent_killed_between_negotiation_rounds_fails_no_ssh_fetch() {
    if !require_openssh() {
        return;
    }
    let mut fixture = Fixture::start(3);
    let [tip, common] = ["main", "main~"].map(|name| git(&fixture.source, &["rev-parse", name]));
    let have = |id: &str| packet(&format!("have {id}"));
    let done = packet("done");
    let common = have(&common);
    let unknown = have(&"1".repeat(40));
    // In protocol 0 only the first round names the common commit, so the router must remember it.
    let wants = packet(&format!("want {tip} multi_ack_detailed side-band-64k")) + "0000";
    let version_0 = [format!("{wants}{common}{unknown}0000"), done.clone()];
    let fetch = format!("{}0001{}", packet("command=fetch"), packet(&format!("want {tip}")));
    let version_2 = [format!("{fetch}{unknown}0000"), format!("{fetch}{common}{done}0000")];

    for (version, [first, second]) in [(0, version_0), (2, version_2)] {
        let before = fixture.fetch_counts();
        let mut session = FetchSession::open(&fixture, version);
        session.exchange(&first, (version == 0).then_some(b"NAK\n".as_slice()));
        let agent = wait_for_fetch(&fixture, &before);
        fixture.fleet.agents[agent].kill();

        let before = fixture.fetch_counts();
        let packets = session.exchange(&second, None);
        assert!(session.finish(), "protocol {version}: {}", fixture.fleet.logs());
        let data = packets.iter().filter_map(|packet| packet.strip_prefix(b"\x01"));
        let pack = data.collect::<Vec<_>>().concat();
        // One commit, its tree and its file.
        assert!(pack.starts_with(b"PACK\0\0\0\x02\0\0\0\x03"), "{}", pack.escape_ascii());
        std::fs::write(fixture.source.join("fetched.pack"), pack).unwrap();
        git(&fixture.source, &["index-pack", "fetched.pack"]);
        assert_ne!(wait_for_fetch(&fixture, &before), agent);
    }
}

/// Returns the index of the agent that logs a fetch request after the counts in `before`.
fn wait_for_fetch(fixture: &Fixture, before: &[usize]) -> usize {
    let mut agent = 0;
    wait_until("an agent logs the round", secs(30), || {
        let counts = fixture.fetch_counts();
        let changed = counts.iter().zip(before).position(|(now, before)| now > before);
        agent = changed.ok_or_else(|| format!("{counts:?}"))?;
        Ok(())
    });
    agent
}

#[test]
#[ignore = "runs with --full"]
fn damaged_refs_fail_over_or_give_the_reason() {
    if !require_openssh() {
        return;
    }
    let fixture = Fixture::start(2);
    let replicas = read_order(&fixture.fleet.json(&["repo", "show", "thing"]));
    let remote = url(fixture.port);
    std::fs::write(replicas[0].path.join("packed-refs"), "").unwrap();
    let listed = fixture.git(&fixture.ann, &["-c", "protocol.version=1", "ls-remote", &remote]);
    assert!(output_text(&listed).contains("refs/heads/main"), "{}", output_text(&listed));
    std::fs::write(replicas[1].path.join("packed-refs"), "").unwrap();
    for (arguments, reason) in [
        (["-c", "protocol.version=0", "ls-remote", &remote], "2 damaged or out of sync"),
        (["-c", "protocol.version=2", "ls-remote", &remote], "2 damaged or out of sync"),
        (["archive", "--remote", &remote, "main"], "2 damaged or out of sync"),
        (["push", "--quiet", &remote, "main:other"], "has the authoritative refs"),
    ] {
        let output = fixture.git(&fixture.ann, &arguments);
        let text = output_text(&output);
        assert!(!output.status.success() && text.contains(reason), "{arguments:?}: {text}");
    }
}

#[test]
#[ignore = "runs with --full"]
fn logins_that_fail_because_the_ca_file_is_gone_raise_a_warning() {
    if !require_openssh() {
        return;
    }
    let fixture = Fixture::start(1);
    let carol = fixture.generate_key("carol");
    carol.certify(&fixture.authority, &["-n", "carol", "-V", "-1h:+1h"]);
    fixture.assert_succeeded(&fixture.list_refs(&carol));
    std::fs::remove_file(fixture.directory.path().join("user-cas")).unwrap();
    wait_until("status names the file", secs(90), || {
        fixture.list_refs(&carol);
        let health = fixture.fleet.json(&["status"])["health"].to_string();
        if health.contains("cannot read ssh.user_ca_file") { Ok(()) } else { Err(health) }
    });
}
