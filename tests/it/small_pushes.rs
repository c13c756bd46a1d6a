//! Small pushes and listings start no git, survive the pack checker's crashes, and leave ordinary
//! Git repositories.

use crate::push::wait_for_identical_refs;
use crate::router::http_get;
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{SERVED_BY_GIT, git, git_client, git_client_ok, output_text};
use trued_testkit::port::free_port;
use trued_testkit::process::signal;
use trued_testkit::source::{heavy, references};
use trued_testkit::up::ReplicaInfo;
use trued_testkit::{is_full_run, secs, skip, wait_until};

const SETTINGS: &str = "goals.schedule = '*/30 * * * * *'\n\
    router.anonymous_reads = true\nrouter.anonymous_writes = true\n";
/// Number of packs above which an agent merges them.
const MAX_PACKS: usize = 12;

/// Three agents whose git commands are logged, and a router. There is no worker, so no repair runs
/// git, and a replica that was too slow for one push stays out of sync.
struct ObservedFleet {
    fleet: TestFleet,
    /// Each agent's address for metrics.
    metrics: Vec<String>,
    directory: tempfile::TempDir,
}

impl ObservedFleet {
    fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let path = std::env::var("PATH").unwrap();
        let log = root.join("git.log");
        let script = format!(
            "#!/bin/sh\nprintf '%s\\n' \"$*\" >> '{}'\nPATH='{path}'\nexec git \"$@\"\n",
            log.display()
        );
        let bin = root.join("bin");
        fs::create_dir(&bin).unwrap();
        fs::write(bin.join("git"), script).unwrap();
        fs::set_permissions(bin.join("git"), fs::Permissions::from_mode(0o755)).unwrap();

        let mut fleet = TestFleet::start(root, &TestDatabase::sqlite(root).url, 0, SETTINGS);
        let mut metrics = Vec::new();
        for number in 1..=3 {
            let address = format!("127.0.0.1:{}", free_port());
            fleet.agent_environment = vec![
                ("PATH".to_owned(), format!("{}:{path}", bin.display())),
                ("TRUED_TELEMETRY__METRICS_LISTEN".to_owned(), address.clone()),
            ];
            fleet.add_agent_in(number, number, "100GiB".to_owned());
            metrics.push(address);
        }
        fleet.wait_until_countable();
        fleet.add_router("rt-1", &[]);
        Self { fleet, metrics, directory }
    }

    fn root(&self) -> &Path {
        self.directory.path()
    }

    fn url(&self, name: &str) -> String {
        format!("http://{}/{name}.git", self.fleet.router_address(1))
    }

    /// Creates a local repository with one commit, whose `origin` is the repository `name`.
    fn work_tree(&self, name: &str, format: &str) -> PathBuf {
        git(self.root(), &["init", "-q", &format!("--object-format={format}"), name]);
        let work = self.root().join(name);
        git(&work, &["remote", "add", "origin", &self.url(name)]);
        commit(&work);
        work
    }

    /// Returns the arguments of each git that an agent has started since the last call, except for
    /// its periodic self-test.
    fn take_git_log(&self) -> String {
        let path = self.root().join("git.log");
        let log = fs::read_to_string(&path).unwrap();
        fs::write(path, "").unwrap();
        log.split_inclusive('\n').filter(|line| !line.contains(" hash-object ")).collect()
    }

    /// Returns the replicas that have every push.
    fn current_replicas(&self, name: &str) -> Vec<ReplicaInfo> {
        wait_for_identical_refs(|| self.fleet.replicas(name), 2);
        let mut replicas = self.fleet.replicas(name);
        replicas.retain(|replica| replica.state == "live" && replica.in_sync);
        replicas
    }

    /// Counts the pushes that the agent of `replica` offered to its checker with this outcome.
    fn checks(&self, replica: &ReplicaInfo, outcome: &str) -> usize {
        let metrics = http_get(&self.metrics[replica.fileserver_number() - 1], "/metrics");
        assert!(metrics.contains("200 OK"), "{metrics}");
        let series = format!(
            "trued_agent_pack_checker_requests_total{{task=\"push\",outcome=\"{outcome}\"}} "
        );
        let value = metrics.lines().find_map(|line| line.strip_prefix(&series));
        value.map_or(0, |value| value.parse().unwrap())
    }

    /// Pushes a commit to a repository whose only replica is `replica`. Git must not check it.
    #[track_caller]
    fn assert_fast_push(&self, work: &Path, replica: &ReplicaInfo) {
        let before = self.checks(replica, "done");
        self.take_git_log();
        push_commit(work);
        assert!(self.checks(replica, "done") > before);
        let log = self.take_git_log();
        assert!(!log.contains("index-pack"), "{log}");
    }
}

/// Adds a file and keeps the others, so the new tree refers to objects of earlier pushes.
fn commit(work: &Path) {
    let name = format!("file-{}", fs::read_dir(work).unwrap().count());
    fs::write(work.join(&name), &name).unwrap();
    git(work, &["add", &name]);
    git(work, &["commit", "-q", "-m", &name]);
}

#[track_caller]
fn push(work: &Path, refspec: &str) {
    git_client_ok(work, &["push", "-q", "origin", refspec]);
}

#[track_caller]
fn push_commit(work: &Path) {
    commit(work);
    push(work, "main");
}

fn packs(replica: &ReplicaInfo) -> Vec<PathBuf> {
    let entries = fs::read_dir(replica.path.join("objects/pack")).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "pack")).collect()
}

/// Asserts that the router lists what git lists on a replica.
#[track_caller]
fn assert_listings(observed: &ObservedFleet, work: &Path, name: &str) {
    let replicas = observed.current_replicas(name);
    for protocol in ["protocol.version=0", "protocol.version=2"] {
        let list = |remote: &str| git(work, &["-c", protocol, "ls-remote", "--symref", remote]);
        assert_eq!(list("origin"), list(replicas[0].path.to_str().unwrap()), "{protocol}");
    }
    // This requests only the advertisement for pushes.
    git_client_ok(work, &["push", "--dry-run", "origin", "main"]);
}

/// Pushes and lists in every plain way. No agent may start git.
fn push_and_list(observed: &ObservedFleet, format: &str) {
    let name = format;
    observed.fleet.run_ok(&["repo", "create", name, "--object-format", format]);
    let work = observed.work_tree(name, format);
    observed.take_git_log();
    let assert_no_git = |step: &str| assert_eq!(observed.take_git_log(), "", "{format}: {step}");

    assert_listings(observed, &work, name);
    assert_no_git("listing an empty repository");
    push(&work, "main");
    assert_no_git("the first push");
    push_commit(&work);
    assert_no_git("an update");
    push(&work, "main:refs/heads/topic/loose");
    commit(&work);
    push(&work, "main:refs/heads/topic/packed");
    assert_no_git("new branches");
    git(&work, &["tag", "-a", "-m", "Version 1", "v1"]);
    push(&work, "v1");
    assert_no_git("an annotated tag");
    assert_listings(observed, &work, name);
    assert_no_git("listing loose refs");
    push(&work, ":topic/loose");
    assert_no_git("deleting a loose ref");

    for _ in 0..MAX_PACKS {
        push_commit(&work);
    }
    let replicas = observed.current_replicas(name);
    wait_until("the packs are merged", secs(60), || {
        let counts: Vec<_> = replicas.iter().map(|replica| packs(replica).len()).collect();
        let are_merged = counts.iter().all(|count| *count <= MAX_PACKS);
        if are_merged { Ok(()) } else { Err(format!("{counts:?}")) }
    });
    assert_no_git("merging packs");

    for replica in &replicas {
        git(&replica.path, &["pack-refs", "--all"]);
        assert!(!replica.path.join("refs/heads/topic/packed").exists());
    }
    push(&work, ":topic/packed");
    assert_no_git("deleting a packed ref");
    assert_listings(observed, &work, name);
    assert_no_git("listing packed refs");
    let expected = references_without_remotes(&work);
    for replica in observed.current_replicas(name) {
        assert_eq!(references(&replica.path), expected);
    }
}

/// Removes `origin` and its tracking refs, and lists the rest.
fn references_without_remotes(work: &Path) -> String {
    git(work, &["remote", "remove", "origin"]);
    references(work)
}

#[test]
fn small_pushes_and_listings_start_no_git() {
    let observed = ObservedFleet::start();
    let fleet = &observed.fleet;
    fleet.run_ok(&["branch-rule", "set", "main", "--branch", "main"]);
    fleet.run_ok(&["branch-rule", "set", "releases", "--branch", "release/*", "--read-only"]);
    for format in ["sha1", "sha256"] {
        push_and_list(&observed, format);
    }

    // The controls: refs were protected, and the log shows git when it runs.
    let url = observed.url("sha1");
    let large = heavy(observed.root(), "large", 1_200_000);
    let refused = output_text(&git_client(&large, &["push", &url, "main:refs/heads/release/1"]));
    assert!(refused.contains("protected branch: rule releases"), "{refused}");
    observed.take_git_log();
    git_client_ok(observed.root(), &["clone", "-q", "--bare", &url, "packed"]);
    let log = observed.take_git_log();
    assert!(!log.contains("upload-pack"), "{log}");
    git_client_ok(observed.root(), &["clone", "-q", "--bare", SERVED_BY_GIT, &url, "clone"]);
    let log = observed.take_git_log();
    assert!(log.contains("upload-pack"), "{log}");
    git_client_ok(&large, &["push", "-q", &url, "main:refs/heads/large"]);
    let log = observed.take_git_log();
    assert!(log.contains("index-pack"), "{log}");
}

/// Returns a field of `/proc/PID/status`, or `None` if the process is gone.
fn process_status(pid: i32, field: &str) -> Option<String> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    Some(status.lines().find_map(|line| line.strip_prefix(field))?.trim().to_owned())
}

fn is_alive(pid: i32) -> bool {
    process_status(pid, "State:").is_some_and(|state| !state.starts_with(['Z', 'X']))
}

/// Returns the PID of an agent's checker. It has only one while its requests do not overlap.
fn checker_of(agent: i32) -> i32 {
    let found = Command::new("pgrep").args(["-P", &agent.to_string(), "-x", "trued-pack"]).output();
    let found = String::from_utf8(found.unwrap().stdout).unwrap();
    let pids = found.lines().map(|line| line.parse::<i32>().unwrap());
    let alive: Vec<_> = pids.filter(|pid| is_alive(*pid)).collect();
    assert_eq!(alive.len(), 1, "{found}");
    alive[0]
}

/// Sends a signal to a process that may have been reaped.
fn send(pid: i32, signal: Signal) {
    let _ = kill_process(Pid::from_raw(pid).unwrap(), signal);
}

/// Makes the next `signal` fatal. Rust's stack overflow handler catches the first SIGSEGV or SIGBUS
/// and removes itself. A real fault then repeats, but a signal that was sent does not.
fn remove_handler(pid: i32, signal: Signal) {
    let is_caught = || {
        let mask = u64::from_str_radix(&process_status(pid, "SigCgt:").unwrap(), 16).unwrap();
        mask & (1 << (signal.as_raw() - 1)) != 0
    };
    if is_caught() {
        send(pid, signal);
        wait_until("the handler is removed", secs(60), || {
            if is_caught() { Err("still caught".to_owned()) } else { Ok(()) }
        });
    }
}

/// Ends a running or stopped process with `signal`.
fn crash(pid: i32, signal: Signal) {
    send(pid, signal);
    send(pid, Signal::CONT);
    wait_until("the checker is dead", secs(60), || {
        if is_alive(pid) { Err("still alive".to_owned()) } else { Ok(()) }
    });
}

/// Waits until a thread of the agent waits for a checker. Not every kernel shows that, so this
/// returns after a few seconds in any case.
fn await_request(agent: i32) {
    let started = Instant::now();
    wait_until("the checker has a request", secs(60), || {
        let threads = fs::read_dir(format!("/proc/{agent}/task")).unwrap().flatten();
        let mut waits =
            threads.filter_map(|thread| fs::read_to_string(thread.path().join("wchan")).ok());
        let is_waiting = waits.any(|wait| wait.starts_with("unix_stream"));
        if is_waiting || started.elapsed() > secs(3) { Ok(()) } else { Err(String::new()) }
    });
}

#[test]
fn agent_survives_checker_crashes_and_truncated_packs() {
    let mut observed = ObservedFleet::start();
    // With one replica, no other agent can make a push succeed.
    observed.fleet.policy().set(&["replication.minimum=1"]);
    observed.fleet.run_ok(&["repo", "create", "lone", "--replicas", "1"]);
    let lone = observed.fleet.replicas("lone").remove(0);
    let index = lone.fileserver_number() - 1;
    let agent = observed.fleet.agents[index].pid();
    let work = observed.work_tree("lone", "sha1");
    observed.assert_fast_push(&work, &lone);

    for fatal in [Signal::SEGV, Signal::BUS, Signal::KILL] {
        let idle = checker_of(agent);
        remove_handler(idle, fatal);
        crash(idle, fatal);
        observed.assert_fast_push(&work, &lone);

        let busy = checker_of(agent);
        remove_handler(busy, fatal);
        signal(busy, "STOP");
        commit(&work);
        std::thread::scope(|scope| {
            scope.spawn(|| push(&work, "main"));
            await_request(agent);
            crash(busy, fatal);
        });
        observed.assert_fast_push(&work, &lone);
    }

    // The agent kills a checker that hangs, and git checks the push.
    let hung = checker_of(agent);
    let failed = observed.checks(&lone, "failed");
    signal(hung, "STOP");
    push_commit(&work);
    assert!(!is_alive(hung));
    assert_eq!(observed.checks(&lone, "failed"), failed + 1);
    let log = observed.take_git_log();
    assert!(log.contains("index-pack"), "{log}");

    // The other two replicas take a push that builds on a truncated pack.
    let damaged = observed.work_tree("damaged", "sha1");
    observed.fleet.run_ok(&["repo", "import", damaged.to_str().unwrap()]);
    let replicas = observed.fleet.replicas("damaged");
    let victim = replicas.iter().find(|replica| replica.fileserver == lone.fileserver).unwrap();
    for pack in packs(victim) {
        fs::set_permissions(&pack, fs::Permissions::from_mode(0o600)).unwrap();
        fs::File::options().write(true).open(pack).unwrap().set_len(16).unwrap();
    }
    let unchecked = || observed.checks(victim, "declined") + observed.checks(victim, "failed");
    let before = unchecked();
    push_commit(&damaged);
    wait_until("the checker gives up on the truncated pack", secs(60), || {
        if unchecked() > before { Ok(()) } else { Err(format!("still {before}")) }
    });
    let current = observed.current_replicas("damaged");
    assert!(current.iter().all(|replica| replica.fileserver != victim.fileserver), "{current:?}");

    // The damaged replica's git may still start, so only the metric is checked.
    let accepted = observed.checks(&lone, "done");
    push_commit(&work);
    assert!(observed.checks(&lone, "done") > accepted);
    assert_eq!(references(&lone.path), references_without_remotes(&work));
    assert!(!observed.fleet.agents[index].has_exited());
}

/// Returns this project's object directory and its oldest `count` mainline commits, which later
/// commits do not change. Returns `None` unless the source tree is a complete clone.
fn project_history(count: usize) -> Option<(String, Vec<String>)> {
    let project = Path::new(env!("CARGO_MANIFEST_DIR"));
    if !project.join(".git").exists()
        || git(project, &["rev-parse", "--is-shallow-repository"]) == "true"
    {
        return None;
    }
    let objects = git(project, &["rev-parse", "--path-format=absolute", "--git-path", "objects"]);
    let mainline = git(project, &["rev-list", "--first-parent", "--reverse", "HEAD"]);
    let commits: Vec<_> = mainline.lines().take(count).map(str::to_owned).collect();
    (commits.len() == count).then_some((objects, commits))
}

#[test]
#[ignore = "runs with --full"]
fn replayed_history_leaves_ordinary_repositories() {
    let count = if is_full_run() { 200 } else { 20 };
    let Some((objects, commits)) = project_history(count) else {
        skip("the checkout's history is missing or shallow");
        return;
    };
    let mut observed = ObservedFleet::start();
    let root = observed.root().to_owned();
    let url = observed.url("replay");
    observed.fleet.run_ok(&["repo", "create", "replay"]);
    git(&root, &["init", "-q", "--bare", "source"]);
    let source = root.join("source");
    fs::write(source.join("objects/info/alternates"), objects).unwrap();
    for id in &commits {
        git_client_ok(&source, &["push", "-q", &url, &format!("{id}:refs/heads/main")]);
    }
    git(&source, &["update-ref", "refs/heads/main", &commits[count - 1]]);

    let replicas = observed.current_replicas("replay");
    for replica in &replicas {
        let fast = observed.checks(replica, "done");
        assert!(fast * 4 >= count * 3, "only {fast} of {count} pushes took the fast path");
    }
    let assert_serves_source = |remote: &str| {
        let clone = tempfile::tempdir_in(&root).unwrap();
        git_client_ok(clone.path(), &["clone", "-q", "--bare", "--no-local", remote, "."]);
        assert_eq!(references(clone.path()), references(&source), "{remote}");
    };
    assert_serves_source(&url);

    // From here on, no background merge changes the replicas.
    for agent in &mut observed.fleet.agents {
        agent.signal("TERM");
        agent.wait_for_exit(secs(60));
    }
    for replica in &replicas {
        let path = replica.path.to_str().unwrap();
        git(&replica.path, &["fsck", "--strict", "--full"]);
        assert_serves_source(path);
        git(&replica.path, &["repack", "-a", "-d", "-q"]);
        git(&replica.path, &["fsck", "--strict", "--full"]);
        assert_serves_source(path);
    }
}
