//! Crash tests. An agent killed between any two steps of a push recovers at its next start, and one
//! killed during a repack leaves an intact replica.
//!
//! The agent under test is this test binary, run as a child process.

use super::*;
use std::io::Write as _;
use std::process::Child;
use std::process::Stdio;
use trued_model::wire::{RepackResponse, VerifyResponse};
use trued_testkit::{secs, wait_for, wait_until_async};

const ROOT: &str = "TRUED_TEST_AGENT_ROOT";

/// Entry point of the child agent used by the other tests.
#[tokio::test]
#[ignore = "child agent that the other tests in this file start and kill"]
async fn agent_to_be_killed() {
    let Some(root) = std::env::var_os(ROOT).map(PathBuf::from) else {
        return trued_testkit::skip("runs only with the tests that start it as a child");
    };
    let never = CancellationToken::new();
    let address_file = root.join("address");
    run(options_without_scans(&root), never, |address| {
        std::fs::write(address_file, address.to_string()).unwrap();
    })
    .await
    .unwrap();
}

/// A child agent that exits at a failpoint.
struct ChildAgent {
    child: Child,
    url: String,
}

impl ChildAgent {
    async fn start(fixture: &PushFixture, point: &str) -> Self {
        let points = fixture.root.path().join("points");
        std::fs::write(&points, point).unwrap();
        let address_file = fixture.root.path().join("address");
        let _ = std::fs::remove_file(&address_file);
        Self::run(Command::new(std::env::current_exe().unwrap()), fixture, &points, &address_file)
            .await
    }

    /// Starts the agent through the given command, which may trace it.
    async fn run(
        mut program: Command,
        fixture: &PushFixture,
        points: &Path,
        address_file: &Path,
    ) -> Self {
        let child = program
            .args(["--ignored", "--exact", "server::tests::pushes::killed::agent_to_be_killed"])
            .env(ROOT, fixture.root.path())
            .env("TRUED_TEST_POINTS", points)
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let address = wait_for("the agent listens", secs(20), async || {
            std::fs::read_to_string(address_file).ok().filter(|text| !text.is_empty())
        })
        .await;
        Self { child, url: format!("https://{address}") }
    }

    /// Waits for the process to exit at the failpoint.
    async fn wait_for_crash(&mut self, point: &str) {
        let status = wait_for("the agent exits", secs(20), async || self.child.try_wait().unwrap());
        assert!(!status.await.success(), "the agent should have crashed at {point}");
    }
}

impl Drop for ChildAgent {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Pushes through an agent that crashes at `point`. Returns the fixture with a new agent, the
/// commands and the refs before the push. If `batched`, the last command is another push.
async fn killed_at(point: &str, batched: bool) -> (PushFixture, Vec<Change>, RefListing) {
    let mut fixture = PushFixture::new().await;
    let first = fixture.tip();
    fixture
        .push(
            1,
            &[
                change("refs/heads/a", None, Some(&first)),
                change("refs/heads/b", None, Some(&first)),
            ],
            Vec::new(),
        )
        .await;
    let before = fixture.listing().await;
    let second = fixture.commit("second");
    let last = if batched { fixture.commit("third") } else { second.clone() };
    let commands = vec![
        change("refs/heads/main", Some(&first), Some(&second)),
        change("refs/heads/a", Some(&first), None),
        // This runs in a second transaction.
        change("refs/heads/a/b", None, Some(&second)),
        change("refs/heads/b", Some(&first), Some(&last)),
    ];
    fixture.agent.stop.cancel();
    (&mut fixture.agent.task).await.unwrap().unwrap();
    let mut child_agent = ChildAgent::start(&fixture, point).await;
    fixture.agent.url.clone_from(&child_agent.url);
    let (own, other) = commands.split_at(commands.len() - usize::from(batched));
    let (ingest, _) = fixture.ready(own, fixture.pack(&second, &first, &[])).await;
    let mut prepare =
        PrepareRequest { base_version: 2, commands: commands.clone(), ..PrepareRequest::default() };
    if batched {
        prepare.batched.push(fixture.ready(other, fixture.pack(&last, &first, &[])).await.0);
    }
    let requests = [
        ("prepare", serde_json::to_vec(&prepare).unwrap()),
        ("finish", br#"{"commit":true}"#.to_vec()),
    ];
    for (step, body) in requests {
        let grant = push_grant(Some(2));
        let sent = fixture
            .agent
            .call(Method::POST, &format!("/v1/repositories/{ID}/pushes/{ingest}/{step}"), &grant)
            .body(body);
        // The step is cancelled unless its streamed response is read to the end.
        if async { sent.send().await?.bytes().await }.await.is_err() {
            break;
        }
    }
    child_agent.wait_for_crash(point).await;
    fixture.agent = start(options(fixture.root.path())).await;
    (fixture, commands, before)
}

async fn assert_recovers(point: &str, batched: bool, committed: bool) {
    let (fixture, commands, before) = killed_at(point, batched).await;
    let mut expected = before.clone();
    expected.apply(&commands);
    let fenced = fixture.fence(3, 2).await.unwrap();
    let found = fixture.listing().await;
    assert_eq!(found, if committed { expected.clone() } else { before }, "{point}");
    assert_eq!(fenced.checksum, fixture.checksum_of(&found), "{point}");
    assert_eq!(fenced.journal_version, if committed { 3 } else { 2 }, "{point}");
    fixture.assert_no_leftovers();
    fixture.assert_fsck_passes();
    let verified: VerifyResponse = run_operation(&fixture, Action::Verify, "verify").await;
    assert_eq!(verified.problem, None, "{point}");
    let again: Vec<Change> =
        if committed { vec![change("refs/heads/c", None, Some(&fixture.tip()))] } else { commands };
    let pack = fixture.pack(&fixture.tip(), "", &[]);
    fixture.push(4, &again, pack).await;
    fixture.agent.stop().await;
}

#[tokio::test]
async fn crash_before_commit_aborts_push() {
    for point in ["packs.installing", "push.objects-installed", "push.prepared", "push.committing"]
    {
        assert_recovers(point, false, false).await;
    }
}

#[tokio::test]
async fn crash_during_or_after_commit_keeps_push() {
    for point in ["push.between-transactions", "push.committed", "push.synced", "push.journalled"] {
        assert_recovers(point, false, true).await;
    }
}

#[tokio::test]
async fn crash_keeps_all_or_none_of_a_batch() {
    for (point, committed) in
        [("packs.installing", false), ("push.prepared", false), ("push.between-transactions", true)]
    {
        assert_recovers(point, true, committed).await;
    }
}

#[tokio::test]
async fn crash_during_repack_leaves_replica_intact() {
    for point in ["packs.installing", "packs.deleting"] {
        let mut fixture = PushFixture::new().await;
        let first = fixture.tip();
        let second = fixture.commit("second");
        let commands = [change("refs/heads/main", Some(&first), Some(&second))];
        fixture.push(1, &commands, fixture.pack(&second, &first, &[])).await;
        fixture.agent.stop.cancel();
        (&mut fixture.agent.task).await.unwrap().unwrap();
        let mut child_agent = ChildAgent::start(&fixture, point).await;
        fixture.agent.url.clone_from(&child_agent.url);
        let grant =
            Grant { epoch: Some(1), ..grant(Role::Worker, Action::Repair, Some(ID), "alpha") };
        let sent =
            fixture.agent.call(Method::POST, &format!("/v1/repositories/{ID}/repack"), &grant);
        if let Ok(response) = sent.send().await {
            let _ = response.text().await;
        }
        child_agent.wait_for_crash(point).await;
        fixture.agent = start(options(fixture.root.path())).await;
        let verified: VerifyResponse = run_operation(&fixture, Action::Verify, "verify").await;
        assert_eq!(verified.problem, None, "{point}");
        let packed: RepackResponse = run_operation(&fixture, Action::Repair, "repack").await;
        assert_eq!(packed.pack_stats.packs, 1, "{point}: {}", packed.message);
        assert_eq!(packed.pack_stats.loose, 0, "{point}: {}", packed.message);
        let files =
            std::fs::read_dir(fixture.replica_path().join("objects/pack")).unwrap().flatten();
        let stems = files.filter_map(|file| file.path().file_stem().map(std::ffi::OsStr::to_owned));
        let mut stems: Vec<_> = stems.filter(|stem| stem != "multi-pack-index").collect();
        stems.sort();
        stems.dedup();
        assert_eq!(stems.len(), 1, "{point}: {stems:?}");
        fixture.assert_fsck_passes();
        fixture.agent.stop().await;
    }
}

/// Returns the index of the first trace line, starting at `from`, that contains all patterns.
fn find_after(trace: &[&str], from: usize, patterns: &[&str]) -> usize {
    let found =
        trace[from..].iter().position(|line| patterns.iter().all(|pattern| line.contains(pattern)));
    from + found.unwrap_or_else(|| {
        panic!("no {patterns:?} after line {from}:\n{}", trace[from..].join("\n"))
    })
}

fn can_trace() -> bool {
    let traced = Command::new("strace").args(["-f", "-o", "/dev/null", "true"]).status();
    let can = traced.is_ok_and(|status| status.success());
    if !can {
        trued_testkit::skip("strace is not installed or not permitted");
    }
    can
}

/// Starts an agent under strace, for a fixture whose agent has stopped.
async fn traced_agent(fixture: &mut PushFixture, trace: &Path) -> ChildAgent {
    let address_file = fixture.root.path().join("address");
    let mut program = Command::new("strace");
    // `-D` detaches strace, so that the child process that gets killed is the agent.
    program.args(["-D", "-f", "-y", "-s", "400", "-o"]).arg(trace);
    program.args(["-e", "trace=/sync,/^rename,/^write,pwrite64,sendto,execve,openat,read,pread64"]);
    program.arg(std::env::current_exe().unwrap());
    let traced_agent =
        ChildAgent::run(program, fixture, Path::new("/dev/null"), &address_file).await;
    fixture.agent.url.clone_from(&traced_agent.url);
    traced_agent
}

/// Kills a traced agent and returns its trace.
async fn finish_trace(agent: ChildAgent, trace: &Path) -> String {
    drop(agent);
    let is_complete = |text: &String| text.contains("+++ killed by SIGKILL");
    wait_for("the trace is complete", secs(20), async || {
        std::fs::read_to_string(trace).ok().filter(is_complete)
    })
    .await
}

/// Returns the position of the agent's last response. Responses are encrypted, so this finds the
/// last TLS record that is not a 19-byte `close_notify` alert.
fn last_response(trace: &[&str]) -> usize {
    let is_alert = |line: &str| line.contains(r"\27\3\3\0\23") || line.contains(r"\27\3\3\0\023");
    let is_response =
        |line: &&str| line.contains(r#""\27\3\3"#) && !is_alert(line) && !line.contains(" read(");
    trace.iter().rposition(is_response).expect("the trace should contain a response")
}

// Runs in CI.
#[tokio::test]
#[ignore = "needs strace"]
async fn import_is_synced_before_rename_and_response() {
    if !can_trace() {
        return;
    }
    let mut fixture = PushFixture::new().await;
    fixture.agent.stop.cancel();
    (&mut fixture.agent.task).await.unwrap().unwrap();
    // Import the same repository onto an empty disk.
    let before = std::mem::replace(&mut fixture.root, tempfile::tempdir().unwrap());
    let trace = before.path().join("trace");
    let agent = traced_agent(&mut fixture, &trace).await;
    // Simulate a crash that left this directory unsynced.
    std::fs::create_dir_all(fixture.root.path().join("repositories/00/07")).unwrap();
    fixture.import().await;
    let text = finish_trace(agent, &trace).await;
    let trace: Vec<&str> = text.lines().filter(|line| !line.contains("resumed>")).collect();
    let placed =
        find_after(&trace, 0, &["rename", "staging/7-import.git\"", "repositories/00/07/7.git\""]);
    for part in [
        "/HEAD>",
        "/config>",
        "/packed-refs>",
        ".pack>",
        ".idx>",
        "/objects/pack>",
        "/refs>",
        ".git>",
    ] {
        let is_written = |line: &&str| line.contains(" write(") && line.contains(part);
        let written = trace[..placed].iter().rposition(is_written).unwrap_or(0);
        let synced = find_after(&trace, written, &["fsync(", "staging/7-import.git", part]);
        assert!(synced < placed, "{part} was synced only after the rename");
    }
    let count = |patterns: &[&str]| {
        trace.iter().filter(|line| patterns.iter().all(|pattern| line.contains(pattern))).count()
    };
    for part in ["/HEAD>", "/config>", "/objects/pack>", "/refs>", ".git>"] {
        assert_eq!(count(&["fsync(", "staging/7-import.git", part]), 1, "syncs of {part}");
    }
    // A search of `PATH` in the child would show up as further calls.
    for (command, runs) in [("index-pack", 1), ("rev-list", 0), ("pack-refs", 0), ("cat-file", 0)] {
        assert_eq!(count(&["execve(", r#"/git", ["#, command]), runs, "runs of {command}");
    }
    for above in ["/repositories/00>", "/repositories>"] {
        assert!(
            find_after(&trace, 0, &["fsync(", above]) < placed,
            "{above} was synced only after the rename"
        );
    }
    let named = find_after(&trace, placed, &["fsync(", "repositories/00/07>"]);
    assert!(named < last_response(&trace), "the response must follow the fsync");
}

/// Returns the trace lines at which a process first executes a program.
fn started_processes<'a>(trace: &[&'a str]) -> Vec<&'a str> {
    let mut pids = std::collections::BTreeSet::new();
    let executed = trace.iter().copied().filter(|line| line.contains(" execve("));
    executed.filter(|line| pids.insert(line.split(' ').next())).collect()
}

/// Asserts that a batch was synced in order, and returns the position of the ref transaction's
/// commit and of the write of the version.
fn assert_sync_order(trace: &[&str], refs: &[&str]) -> (usize, usize) {
    let installed = ["pack", "idx"].map(|kind| {
        let target = ["rename", "7.git/objects/pack/pack-", &format!(".{kind}\"")];
        let renamed = find_after(trace, 0, &target);
        let source = trace[renamed].split('"').nth(1).unwrap();
        assert!(find_after(trace, 0, &["fsync(", &format!("{source}>")]) < renamed);
        renamed
    });
    let renames = trace.iter().filter(|line| line.contains("rename") && line.contains("/pack-"));
    assert_eq!(renames.count(), 2, "a batch installs one pack");
    let named =
        find_after(trace, installed[0].max(installed[1]), &["fsync(", "7.git/objects/pack>"]);
    let journal = RootLayout::new(Path::new("/")).epoch_journal(ID);
    let fenced = find_after(trace, 0, &["sync(", journal.to_str().unwrap()]);
    assert!(fenced < named, "the epoch must be on disk before the replica changes");
    let last_lock = |from, call: &str| {
        let position = |name| find_after(trace, from, &[call, &format!("{name}.lock")]);
        refs.iter().map(position).max().unwrap()
    };
    let written = last_lock(named, "fsync(");
    let recorded = find_after(trace, written, &["fsync(", "journal/pushes/7.json>"]);
    let voted = find_after(trace, recorded, &["fsync(", "journal/pushes>"]);
    let changed = last_lock(voted, "rename");
    let directories = refs.iter().flat_map(|name| Path::new(name).ancestors().skip(1));
    let synced = directories
        .filter(|path| !path.as_os_str().is_empty())
        .map(|path| find_after(trace, changed, &["fsync(", &format!("7.git/{}>", path.display())]));
    let version = find_after(trace, synced.max().unwrap(), &["pwrite64(", "00/07/7.json>"]);
    let version_synced = find_after(trace, version, &["fdatasync(", "00/07/7.json>"]);
    assert!(version_synced < last_response(trace), "the response must follow the fsync");
    (changed, version)
}

/// Stops the fixture's agent and starts a traced one. Also returns the path of the trace.
async fn restart_traced(fixture: &mut PushFixture) -> (ChildAgent, PathBuf) {
    fixture.agent.stop.cancel();
    (&mut fixture.agent.task).await.unwrap().unwrap();
    let trace = fixture.root.path().join("trace");
    (traced_agent(fixture, &trace).await, trace)
}

// Runs in CI.
#[tokio::test]
#[ignore = "needs strace"]
async fn commit_is_synced_before_response() {
    if !can_trace() {
        return;
    }
    let mut fixture = PushFixture::new().await;
    let first = fixture.tip();
    let second = fixture.commit_noise(ON_DISK_BYTES);
    let (traced_agent, trace) = restart_traced(&mut fixture).await;
    let to = |branch: &str| Some(RefTarget::Symbolic(format!("refs/heads/{branch}")));
    let commands = [
        change("refs/heads/main", Some(&first), Some(&second)),
        Change { name: name("HEAD"), old: to("main"), new: to("next") },
    ];
    let (ingest, _) = fixture.ready(&commands, fixture.pack(&second, &first, &[])).await;
    let vote = fixture.prepare(&ingest, 1, &commands).await.unwrap();
    let done = fixture.finish(&ingest, 1, true).await.unwrap();
    assert!(done.committed && done.checksum == vote.after, "{done:?}");
    let text = finish_trace(traced_agent, &trace).await;
    // strace splits an interrupted call into two lines. Only the first has the arguments.
    let trace: Vec<&str> = text.lines().filter(|line| !line.contains("resumed>")).collect();
    let (changed, version) = assert_sync_order(&trace, &["refs/heads/main"]);
    let pointed = find_after(&trace, changed, &["rename", "HEAD.lock"]);
    assert!(find_after(&trace, 0, &["fsync(", "7.git/HEAD.lock>"]) < changed);
    assert!(find_after(&trace, pointed, &["fsync(", "7.git>"]) < version);
}

// Runs in CI.
#[tokio::test]
#[ignore = "needs strace"]
async fn batch_uses_one_transaction_and_is_synced_before_response() {
    if !can_trace() {
        return;
    }
    let mut fixture = PushFixture::new().await;
    let (traced_agent, trace) = restart_traced(&mut fixture).await;
    let refs = ["refs/heads/a", "refs/heads/b/c", "refs/pull/1/head"];
    let (ingests, commands) = fixture.ready_batch(&refs).await;
    let vote = fixture.prepare_batch(&ingests, 1, &commands).await.unwrap();
    let done = fixture.finish(&ingests[0], 1, true).await.unwrap();
    assert!(done.committed && done.checksum == vote.after, "{done:?}");
    let text = finish_trace(traced_agent, &trace).await;
    let trace: Vec<&str> = text.lines().filter(|line| !line.contains("resumed>")).collect();
    assert_sync_order(&trace, &refs);
    for file in ["journal/pushes/7.json>", "7.git/objects/pack>", "repositories/00/07/7.json>"] {
        let syncs = trace.iter().filter(|line| line.contains("sync(") && line.contains(file));
        assert_eq!(syncs.count(), 1, "{file}");
    }
    let processes = started_processes(&trace);
    assert!(!processes.iter().any(|line| line.contains("update-ref")), "{processes:#?}");
}

/// Returns the number of bytes that were read from files with this name.
fn bytes_read(trace: &[&str], file: &str) -> usize {
    let is_read = |line: &str| line.contains(" read(") || line.contains(" pread64(");
    let reads = (0..trace.len()).filter(|at| is_read(trace[*at]) && trace[*at].contains(file));
    let size = |at: usize| {
        let pid = trace[at].split(' ').next();
        let is_result = |line: &&&str| line.split(' ').next() == pid && !line.ends_with("...>");
        trace[at..].iter().find(is_result)?.rsplit_once("= ")?.1.parse::<usize>().ok()
    };
    reads.filter_map(size).sum()
}

#[tokio::test]
#[ignore = "needs strace"]
async fn lone_push_needs_few_syncs_and_processes_and_reads_few_refs() {
    if !can_trace() {
        return;
    }
    let mut fixture = PushFixture::new().await;
    let first = fixture.tip();
    let replica = fixture.replica_path();
    let mut packed = std::fs::read(replica.join("packed-refs")).unwrap();
    for number in 0..30_000 {
        writeln!(packed, "{first} refs/pull/{number:05}/head").unwrap();
    }
    std::fs::write(replica.join("packed-refs"), &packed).unwrap();
    git_with_input(&replica, &["update-ref", "refs/pull/loose/head", &first], b"");
    // Accept these outside changes, because a flagged replica's refs are read for every push.
    let verified: VerifyResponse = run_operation(&fixture, Action::Verify, "verify").await;
    assert_eq!(verified.problem, None);
    let (traced_agent, trace) = restart_traced(&mut fixture).await;
    wait_until_async("the inventory is complete", secs(20), async || {
        fixture.agent.status().await.inventory_complete
    })
    .await;
    // The first push reads all refs and creates the journals.
    for epoch in [1, 2] {
        let old = fixture.tip();
        let new = fixture.commit(&epoch.to_string());
        let commands = [change("refs/heads/main", Some(&old), Some(&new))];
        let (ingest, _) = fixture.ready(&commands, fixture.pack(&new, &old, &[])).await;
        fixture.prepare(&ingest, epoch, &commands).await.unwrap();
        assert!(fixture.finish(&ingest, epoch, true).await.unwrap().committed);
    }
    let text = finish_trace(traced_agent, &trace).await;
    let trace: Vec<&str> = text.lines().collect();
    let version = find_after(&trace, 0, &["fdatasync(", "repositories/00/07/7.json>"]);
    let (first_push, trace) = trace.split_at(version + 1);
    let is_sync = |line: &&&str| {
        let call = line.split('(').next().unwrap();
        call.contains("sync") && !call.contains("resumed>") && !line.contains("self-test")
    };
    let syncs: Vec<_> = trace.iter().filter(is_sync).collect();
    assert!(syncs.len() <= 9, "{syncs:#?}");
    let mut processes = started_processes(trace);
    // The agent's self-test may run at any time.
    processes.retain(|line| !line.contains("\"init\"") && !line.contains("\"hash-object\""));
    assert!(processes.is_empty(), "{processes:#?}");
    assert_eq!(trace.iter().find(|line| line.contains("7.git/refs/pull")), None);
    assert!(bytes_read(first_push, "/packed-refs>") >= packed.len());
    let read = bytes_read(trace, "/packed-refs>");
    assert!(read < packed.len() / 2, "{read} of {} bytes were read", packed.len());
}
