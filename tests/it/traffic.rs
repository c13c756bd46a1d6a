//! The fetch cache and admission control through a router, with real Git clients.

use rustix::fs::{CWD, Mode, mkfifoat};
use std::path::{Path, PathBuf};
use trued_model::traffic::{CacheResult, Operation, OperationOutcome, OperationRecord};
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{SERVED_BY_GIT, git, git_client, git_client_ok, git_command, output_text};
use trued_testkit::process::Process;
use trued_testkit::source::small;
use trued_testkit::{secs, wait_until};

/// The timeouts keep a busy test machine from looking like a failed fileserver.
const SETTINGS: &str = "[router]\nper_try_timeout = \"30s\"\ndeadline = \"60s\"\n\
     [heartbeat]\ninterval = \"1s\"\ntimeout = \"30s\"\n";

/// A fleet with a router and one private repository. It has no worker, so no repack or verification
/// empties the cache.
struct Fixture {
    fleet: TestFleet,
    source: PathBuf,
    /// The repository's URL, with a token of the user `ann`.
    url: String,
    metrics_address: String,
    directory: tempfile::TempDir,
}

impl Fixture {
    fn start(replicas: usize, settings: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let database = TestDatabase::sqlite(directory.path());
        let settings = format!("{SETTINGS}{settings}");
        let mut fleet = TestFleet::start(directory.path(), &database.url, 0, &settings);
        (1..=replicas).for_each(|n| fleet.add_configured_agent(n));
        fleet.wait_until_countable();
        let source = small(directory.path(), "thing", 2);
        let path = source.to_str().unwrap();
        let replicas = replicas.to_string();
        fleet.policy().set(&["replication.minimum=1"]);
        fleet.run_ok(&["repo", "import", path, "--replicas", &replicas]);
        let metrics_address = fleet.add_router("rt-1", &[]).metrics;
        let url = url_with_token(&fleet, "ann", "thing");
        Self { fleet, source, url, metrics_address, directory }
    }

    /// Makes a depth-1 clone with the given protocol version. Git answers it, so that a miss of the
    /// cache shows as a process.
    fn shallow_clone(&self, version: u8) -> tempfile::TempDir {
        let clone = tempfile::tempdir_in(&self.directory).unwrap();
        let command = format!(
            "-c protocol.version={version} clone -q --bare --template= --depth 1 {SERVED_BY_GIT} {} .",
            self.url
        );
        let output = git_client(clone.path(), &command.split(' ').collect::<Vec<_>>());
        assert!(output.status.success(), "{}\n{}", output_text(&output), self.fleet.logs());
        clone
    }

    fn push(&self, refspec: &str) {
        git_client_ok(&self.source, &["push", "-q", &self.url, refspec]);
    }

    /// Waits until the agents have logged `count` successful shallow fetches, and returns all
    /// shallow fetches.
    fn shallow_fetches(&self, count: usize) -> Vec<OperationRecord> {
        let mut log = Vec::new();
        wait_until("the fetches are logged", secs(30), || {
            log = operation_log(self.directory.path());
            log.retain(|record| record.operation == Operation::Shallow);
            let served = log.iter().filter(|record| record.outcome == OperationOutcome::Ok).count();
            if served >= count { Ok(()) } else { Err(format!("{served} of {count}")) }
        });
        log
    }

    /// Returns the page faults of all exited children of the agents. Every process adds some.
    fn child_page_faults(&self) -> u64 {
        let faults = |agent: &Process| {
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", agent.pid())).unwrap();
            let (_, fields) = stat.rsplit_once(") ").unwrap();
            fields.split(' ').nth(8).unwrap().parse::<u64>().unwrap()
        };
        self.fleet.agents.iter().map(faults).sum()
    }
}

/// Creates a token that may write to `pattern`, and returns the repository's URL with it.
fn url_with_token(fleet: &TestFleet, user: &str, pattern: &str) -> String {
    let created = fleet.json(&["token", "create", user, "--kind", "git", "--write", pattern]);
    let token = created["token"].as_str().unwrap();
    format!("http://git:{token}@{}/thing.git", fleet.router_address(1))
}

/// Returns the operation logs of the agents whose roots are in `parent`.
pub fn operation_log(parent: &Path) -> Vec<OperationRecord> {
    let read = |root: std::fs::DirEntry| {
        std::fs::read_to_string(root.path().join("log/operations.jsonl")).ok()
    };
    let text: String = std::fs::read_dir(parent).unwrap().flatten().filter_map(read).collect();
    // The last line of a file may be incomplete.
    text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

fn ran_git(record: &OperationRecord) -> bool {
    matches!(record.cache, CacheResult::Miss | CacheResult::Bypass)
}

#[test]
#[ignore = "runs with --full"]
fn herd_of_identical_fetches_builds_one_pack_per_replica() {
    let fixture = Fixture::start(3, "");
    let rounds = if trued_testkit::is_full_run() { 4 } else { 2 };
    for _ in 0..rounds {
        std::thread::scope(|scope| {
            let herd: Vec<_> = (0..50).map(|_| scope.spawn(|| fixture.shallow_clone(2))).collect();
            loop {
                git(&fixture.source, &["commit", "-q", "--allow-empty", "-m", "more"]);
                fixture.push("main:other");
                if herd.iter().all(std::thread::ScopedJoinHandle::is_finished) {
                    break;
                }
            }
        });
    }
    let mut builds = fixture.shallow_fetches(50 * rounds);
    builds.retain(ran_git);
    assert!((1..=3).contains(&builds.len()), "{builds:#?}\n{}", fixture.fleet.logs());

    wait_until("`trued top` shows the herd", secs(30), || {
        let top = fixture.fleet.run_ok(&["top"]);
        let shown = ["thing", "ann", "127.0.0.1"].iter().all(|name| top.contains(name));
        if shown { Ok(()) } else { Err(top) }
    });
}

#[test]
fn cache_hits_start_no_process_and_are_never_stale_or_unauthorized() {
    let fixture = Fixture::start(3, "");
    let source = &fixture.source;
    let url = fixture.url.as_str();
    for version in [0, 2] {
        let protocol = format!("protocol.version={version}");
        let list_refs = |url: &str| git_client(source, &["-c", &protocol, "ls-remote", url]);
        // Agents also run git for self-tests, so a single round without a process is the proof.
        let warm_up = || {
            wait_until("reads start no process", secs(60), || {
                let before = fixture.child_page_faults();
                fixture.shallow_clone(version);
                assert!(list_refs(url).status.success());
                let faults = fixture.child_page_faults() - before;
                if faults == 0 { Ok(()) } else { Err(format!("{faults} page faults")) }
            });
        };
        let tag = format!("release-{version}");

        warm_up();
        git(source, &["commit", "-q", "--allow-empty", "-m", &tag]);
        fixture.push("main");
        let tip = git(source, &["rev-parse", "main"]);
        let before = fixture.child_page_faults();
        assert!(output_text(&list_refs(url)).contains(&format!("{tip}\trefs/heads/main")));
        assert_eq!(git(fixture.shallow_clone(version).path(), &["rev-parse", "main"]), tip);
        assert!(fixture.child_page_faults() > before, "a miss must be visible as a process");

        // The fetch request stays the same: only `include-tag` brings the tag.
        warm_up();
        git(source, &["tag", "-a", "-m", "release", &tag]);
        fixture.push(&tag);
        assert_eq!(git(fixture.shallow_clone(version).path(), &["cat-file", "-t", &tag]), "tag");

        warm_up();
        let anonymous = format!("http://{}/thing.git", fixture.fleet.router_address(1));
        let stranger = url_with_token(&fixture.fleet, &format!("bob-{version}"), "other");
        for url in [anonymous, stranger] {
            let output = list_refs(&url);
            assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
        }
        fixture.push(&format!(":{tag}"));
        let refs = output_text(&list_refs(url));
        assert!(refs.contains(&tip) && !refs.contains(&tag), "{refs}");
    }
}

#[test]
#[ignore = "runs with --full"]
fn uncached_listings_start_no_process() {
    let fixture = Fixture::start(1, "[fetch_cache]\nmax_size = \"0\"\n");
    let source = &fixture.source;
    git(source, &["commit", "-q", "--allow-empty", "-m", "loose"]);
    git(source, &["tag", "-a", "-m", "loose", "loose"]);
    fixture.push("main");
    fixture.push("loose");
    let tip = git(source, &["rev-parse", "main"]);
    for version in 0..=2 {
        let protocol = format!("protocol.version={version}");
        // Agents also run git for self-tests, so a single round without a process is the proof.
        wait_until("a listing starts no process", secs(60), || {
            let before = fixture.child_page_faults();
            let listed = git_client(source, &["-c", &protocol, "ls-remote", &fixture.url]);
            let refs = output_text(&listed);
            assert!(refs.contains(&format!("{tip}\trefs/tags/loose^{{}}")), "{refs}");
            let faults = fixture.child_page_faults() - before;
            if faults == 0 { Ok(()) } else { Err(format!("{faults} page faults")) }
        });
    }
}

#[test]
#[ignore = "runs with --full"]
fn overload_follows_quota_overrides_and_marks_no_fileserver_offline() {
    let settings = "[fetch_cache]\nmax_size = \"0\"\n[admission]\ncpus = 1\nmax_queued = 1\n";
    let Fixture { fleet, url, metrics_address, directory, .. } = &Fixture::start(1, settings);
    fleet.run_ok(&["exception", "quota", "user", "ann", "0", "--for", "1h", "--reason", "a test"]);
    // `pack-objects` reads the attributes, so it keeps its slot until this FIFO is closed.
    let fifo = fleet.replicas("thing")[0].path.join("info/attributes");
    std::fs::create_dir_all(fifo.parent().unwrap()).unwrap();
    mkfifoat(CWD, &fifo, Mode::RWXU).unwrap();
    let writer = std::fs::File::options().read(true).write(true).open(&fifo).unwrap();

    let waiting = "trued: waiting for capacity";
    let shed = "request rejected: this user is over";
    let mut clients: Vec<Process> = Vec::new();
    wait_until("clients wait, and more are shed than would fail a fileserver", secs(60), || {
        // At most four run and one waits.
        if clients.iter_mut().map(Process::has_exited).filter(|exited| !exited).count() < 7 {
            let mut command = git_command(directory.path());
            command.args(["clone", "-q", "--bare", "--depth", "1", url]);
            // Git blocks the slots, so that the packer's requests have to wait too.
            command.args(clients.len().is_multiple_of(2).then_some(SERVED_BY_GIT));
            command.arg(directory.path().join(format!("clone-{}", clients.len())));
            clients.push(Process::start(&mut command));
        }
        let logs: Vec<_> = clients.iter().map(Process::logs).collect();
        let count = |text| logs.iter().filter(|log| log.contains(text)).count();
        if count(waiting) > 0 && count(shed) >= 5 { Ok(()) } else { Err(logs.concat()) }
    });
    std::fs::remove_file(&fifo).unwrap();
    drop(writer);
    for client in &mut clients {
        if client.wait_for_exit(secs(60)) != Some(0) {
            wait_until("the client prints why it failed", secs(10), || {
                let logs = client.logs();
                if logs.contains("trued: request rejected") { Ok(()) } else { Err(logs) }
            });
        }
    }

    git_client_ok(directory.path(), &["clone", "-q", url, "after"]);
    let metrics = crate::router::http_get(metrics_address, "/metrics");
    assert!(metrics.contains("trued_router_fileservers_offline 0"), "{metrics}");
    assert_eq!(fleet.json(&["fileserver", "show", "fs-1"])["health"], "online");
    assert!(!fleet.logs().contains("marked offline"), "{}", fleet.logs());
    assert!(!fleet.agents[0].logs().contains("replica flagged"), "{}", fleet.agents[0].logs());
}
