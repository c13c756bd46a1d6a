//! Imports from URLs, and imports with LFS objects. A fleet's own router is the upstream.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use trued_object_store::Digest;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, output_text};
use trued_testkit::port::free_port;
use trued_testkit::process::{Process, trued};
use trued_testkit::source::{references, small};
use trued_testkit::ssh::{SshClient, require_openssh};
use trued_testkit::{secs, wait_until};
use trued_upstream::{Credentials, Upstream, UpstreamOptions};

/// The timeouts keep a busy test machine from looking like a failed fileserver.
const SETTINGS: &str = "[router]\nper_try_timeout = \"30s\"\ndeadline = \"60s\"\n\
     [heartbeat]\ninterval = \"1s\"\ntimeout = \"30s\"\n";

/// Commits a pointer to `content`, and returns the path at which Git LFS would store the object.
fn commit_pointer(repository: &Path, content: &str) -> PathBuf {
    let oid = Digest::of(content.as_bytes()).sha256.to_string();
    let size = content.len();
    let pointer =
        format!("version https://git-lfs.github.com/spec/v1\noid sha256:{oid}\nsize {size}\n");
    fs::write(repository.join("large"), pointer).unwrap();
    git(repository, &["add", "large"]);
    git(repository, &["commit", "-q", "-m", content]);
    let directory = repository.join(".git/lfs/objects").join(&oid[..2]).join(&oid[2..4]);
    fs::create_dir_all(&directory).unwrap();
    directory.join(oid)
}

/// Returns the sorted contents of a repository's objects in the LFS store.
fn stored_objects(fleet: &TestFleet, name: &str) -> Vec<String> {
    let id = fleet.json(&["repo", "show", name])["id"].to_string();
    let list = |path: PathBuf| fs::read_dir(path).into_iter().flatten().map(|e| e.unwrap().path());
    let files = list(fleet.directory.join("store/lfs")).flat_map(|path| list(path.join(&id)));
    let mut contents: Vec<_> = files.map(|file| fs::read_to_string(file).unwrap()).collect();
    contents.sort();
    contents
}

/// Builds an import command that keeps its temporary files in the fleet's `tmp` directory.
fn import(fleet: &TestFleet, arguments: &[&str]) -> Command {
    let mut command = trued();
    command.args(["--url", &fleet.url, "repo", "import", "--replicas", "1"]).args(arguments);
    command.env("TMPDIR", fleet.directory.join("tmp")).env_remove("TRUED_SOURCE_TOKEN");
    command
}

/// Runs a command, checks its exit code and a part of its output, and returns the output.
#[track_caller]
fn expect(command: &mut Command, code: i32, expected: &str) -> String {
    let output = command.output().unwrap();
    let text = output_text(&output);
    assert!(output.status.code() == Some(code) && text.contains(expected), "{output:?}");
    text
}

#[test]
fn imports_carry_refs_head_and_lfs_objects_from_paths_http_and_ssh() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    for name in ["store", "tmp"] {
        fs::create_dir(root.join(name)).unwrap();
    }
    let mut fleet = TestFleet::start(root, &TestDatabase::sqlite(root).url, 1, SETTINGS);
    fleet.policy().set(&["replication.minimum=1"]);
    let source = small(root, "site", 1);
    git(&source, &["symbolic-ref", "--delete", "refs/heads/alias"]);
    git(&source, &["checkout", "-q", "-b", "trunk"]);
    let [old, absent, corrupt] = ["old", "absent", "corrupt"].map(|c| commit_pointer(&source, c));
    fs::write(old, "old").unwrap();
    let path = source.to_str().unwrap();

    fleet.run_ok(&["lfs", "store", "off", "--yes", "--reason", "a test"]);
    expect(&mut import(&fleet, &[path]), 1, "Git LFS is not enabled");
    assert!(!expect(&mut import(&fleet, &[path, "--skip-lfs"]), 0, "skipped").contains("LFS"));

    fleet.environment.push(("TRUED_LFS__URL".to_owned(), root.join("store").display().to_string()));
    fleet.kill_controller(0);
    let address = fleet.add_router("rt-1", &[]).git;
    wait_until("the controller responds", secs(60), || {
        let output = fleet.run(&["repo", "show", "site"]);
        if output.status.success() { Ok(()) } else { Err(output_text(&output)) }
    });
    fleet.wait_until_countable();
    fs::write(&corrupt, "damaged").unwrap();
    expect(&mut import(&fleet, &[path]), 1, "2 of 3 are missing or unreadable");
    assert_eq!(stored_objects(&fleet, "site"), ["old"]);

    let url = format!("http://{address}/site.git");
    let created = fleet.json(&["token", "create", "ann", "--kind", "git", "--read", "site"]);
    let token = created["token"].as_str().unwrap();
    let over_http = || import(&fleet, &[&url, "--prefix", "http/"]);
    expect(&mut over_http(), 1, "401 Unauthorized");
    let text = expect(over_http().env("TRUED_SOURCE_TOKEN", token), 1, "2 of 3 are missing");
    assert!(text.contains("imported http/site") && !text.contains(token), "{text}");
    assert!(!text.contains("TRUED_SOURCE_TOKEN"), "{text}");

    // Repeating an import completes it, and copies no object twice.
    fs::write(absent, "absent").unwrap();
    fs::write(corrupt, "corrupt").unwrap();
    expect(&mut import(&fleet, &[path]), 0, "copying 2 LFS objects");
    fs::write(root.join("token"), format!("{token}\n")).unwrap();
    let text = expect(
        over_http().arg("--source-token-file").arg(root.join("token")),
        0,
        "skipped http/site",
    );
    assert!(text.contains("copying 2 LFS objects"), "{text}");
    let assert_complete = |fleet: &TestFleet, name: &str| {
        assert_eq!(references(&fleet.replicas(name)[0].path), references(&source));
        assert_eq!(stored_objects(fleet, name), ["absent", "corrupt", "old"]);
    };
    assert_complete(&fleet, "http/site");

    let with_password = format!("http://ann:{token}@{address}/site.git");
    let text = expect(&mut import(&fleet, &[&with_password]), 2, "contains credentials");
    assert!(!text.contains(token), "{text}");
    expect(&mut import(&fleet, &[&format!("file://{path}")]), 2, "unsupported URL");

    if require_openssh() {
        let port = free_port();
        fleet.environment.extend([
            ("TRUED_SSH__LISTEN".to_owned(), format!("127.0.0.1:{port}")),
            ("TRUED_ROUTER__URL".to_owned(), format!("http://{address}")),
        ]);
        fleet.add_router("rt-2", &[]);
        import_over_ssh(&fleet, port);
        assert_complete(&fleet, "over-ssh");
    }
    assert_eq!(fs::read_dir(root.join("tmp")).unwrap().count(), 0);
}

fn import_over_ssh(fleet: &TestFleet, port: u16) {
    let ann = SshClient::generate(&fleet.directory, "ann");
    fleet.run_ok(&["ssh-key", "add", "ann", &ann.public_key(), "--read", "site"]);
    let url = format!("ssh://git@127.0.0.1:{port}/site.git");
    let wrong_key = format!("[127.0.0.1]:{port} {}", fs::read_to_string(ann.public_key()).unwrap());
    let scan =
        Command::new("ssh-keyscan").args(["-T60", &format!("-p{port}"), "127.0.0.1"]).output();
    let right_key = String::from_utf8(scan.unwrap().stdout).unwrap();
    let hosts = fleet.directory.join("known_hosts");
    let ssh = format!("ssh -F /dev/null -i {} -oUserKnownHostsFile={}", ann.key, hosts.display());
    let refused = "Host key verification failed";
    for (known_hosts, code, expected) in
        [(String::new(), 1, refused), (wrong_key, 1, refused), (right_key, 0, "imported over-ssh")]
    {
        fs::write(&hosts, &known_hosts).unwrap();
        let mut command = import(fleet, &[&url, "--name", "over-ssh"]);
        // The router's LFS links point to another port on loopback.
        command.env("TRUED_OUTBOUND__ALLOWED_NETWORKS", "127.0.0.1");
        expect(command.env("GIT_SSH_COMMAND", &ssh), code, expected);
        match list_with_key(&fleet.directory, &url, &ann, known_hosts) {
            Ok(head) => assert_eq!((code, head.as_deref()), (0, Some("refs/heads/trunk"))),
            Err(error) => assert!(error.to_string().contains(expected), "{error:#}"),
        }
    }
}

/// Returns the upstream's HEAD, using explicit SSH credentials as a worker does.
fn list_with_key(
    directory: &Path,
    url: &str,
    client: &SshClient,
    known_hosts: String,
) -> anyhow::Result<Option<String>> {
    let scratch = directory.join("it's 100% scratch");
    let options = UpstreamOptions {
        git: trued_git::Git::find(&scratch)?,
        scratch,
        outbound: trued_upstream::OutboundSettings::default(),
        timeout: secs(120),
        cancel: tokio_util::sync::CancellationToken::new(),
    };
    let credentials = Credentials {
        ssh_private_key: Some(fs::read_to_string(&client.key)?),
        known_hosts: Some(known_hosts),
        ..Credentials::default()
    };
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let upstream = Upstream::connect(&url.parse()?, credentials, options).await?;
        Ok(upstream.list_refs().await?.head)
    })
}

#[test]
#[ignore = "runs with --full"]
fn interrupted_import_deletes_its_clone_and_stops_git() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    fs::create_dir(root.join("tmp")).unwrap();
    let fleet = TestFleet::start(root, &TestDatabase::sqlite(root).url, 1, SETTINGS);
    fleet.policy().set(&["replication.minimum=1"]);
    let pid_file = root.join("pid");
    let mut pid = String::new();
    let ssh = format!("sh -c 'echo $$ >{}; exec sleep 300' --", pid_file.display());
    let mut process = Process::start(import(&fleet, &["host:site"]).env("GIT_SSH_COMMAND", ssh));
    wait_until("git runs ssh", secs(60), || {
        pid = fs::read_to_string(&pid_file).unwrap_or_default();
        if pid.ends_with('\n') { Ok(()) } else { Err(process.logs()) }
    });
    process.signal("TERM");
    assert_eq!(process.wait_for_exit(secs(60)), Some(1), "{}", process.logs());
    assert_eq!(fs::read_dir(root.join("tmp")).unwrap().count(), 0);
    assert_eq!(fs::read_to_string(format!("/proc/{}/cmdline", pid.trim())).unwrap_or_default(), "");
}
