//! Repairs under continuous pushes. Resync runs concurrently where possible and otherwise takes a
//! short write lock. Also covers moves and removals while components crash.

use crate::concurrent_pushes::StopOnDrop;
use crate::push::{clone_with_commit, identical_refs, wait_for_identical_refs};
use crate::removal::trim_immediately;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Output;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use trued_testkit::engine::TestDatabase;
use trued_testkit::fault_proxy::{FaultProxy, ProxyMode};
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_client, git_succeeds, output_text, retry_transient};
use trued_testkit::source::{heavy, small};
use trued_testkit::{goals, scaled_timeout, secs, wait_until};

const SETTINGS: &str = "[goals]\nschedule = \"*/30 * * * * *\"\n[router]\nanonymous_reads = true\n\
     anonymous_writes = true\n";

/// Part of the error that a client sees while the write lock is held.
const LOCKED: &str = "its replicas are being resynchronized";

/// Part of the message of an attempt that concurrent pushes invalidated.
const INVALIDATED: &str = "the next evaluation will recheck";

/// A client that pushes about once a second, and without pausing while a checksum is delayed.
struct PushLoop<'a> {
    work_dir: PathBuf,
    /// Repository URLs, used in rotation.
    urls: Vec<String>,
    /// Notified after each push.
    proxy: Option<&'a FaultProxy>,
    stopped: AtomicBool,
    pushes: Mutex<PushLog>,
}

/// Results of the client's pushes.
#[derive(Debug, Default)]
struct PushLog {
    /// Last acknowledged commit per URL.
    tips: BTreeMap<String, String>,
    acknowledged: usize,
    /// When the write lock first rejected a push. `unlocked` is the first success after the last
    /// rejection.
    locked: Option<Instant>,
    unlocked: Option<Instant>,
    /// Errors that were not retryable.
    errors: Vec<String>,
}

impl PushLog {
    fn record(&mut self, url: &str, commit: &str, output: &Output) {
        let message = output_text(output);
        if output.status.success() {
            self.tips.insert(url.to_owned(), commit.to_owned());
            self.acknowledged += 1;
            if self.locked.is_some() && self.unlocked.is_none() {
                self.unlocked = Some(Instant::now());
            }
        } else if message.contains(LOCKED) {
            self.locked.get_or_insert_with(Instant::now);
            self.unlocked = None;
        } else if !message.contains("try again") {
            self.errors.push(message);
        }
    }
}

impl PushLoop<'_> {
    fn run(&self) {
        let mut tip = git(&self.work_dir, &["rev-parse", "HEAD"]);
        for url in self.urls.iter().cycle() {
            if self.stopped.load(Ordering::Relaxed) {
                break;
            }
            // Avoid the work tree so that each push needs only two processes.
            tip = git(
                &self.work_dir,
                &["commit-tree", &format!("{tip}^{{tree}}"), "-p", &tip, "-m", "more"],
            );
            let to = format!("{tip}:refs/heads/busy");
            let output = retry_transient(|| git_client(&self.work_dir, &["push", "-q", url, &to]));
            self.pushes.lock().expect("mutex poisoned").record(url, &tip, &output);
            if let Some(proxy) = self.proxy {
                proxy.push_ended();
            }
            let paused = Instant::now();
            while paused.elapsed() < Duration::from_millis(700)
                && !self.proxy.is_some_and(FaultProxy::is_delaying_checksum)
            {
                std::thread::sleep(Duration::from_millis(25));
            }
        }
    }

    fn inspect<T>(&self, read: impl Fn(&PushLog) -> T) -> T {
        read(&self.pushes.lock().expect("mutex poisoned"))
    }
}

/// Shortens the resync retry delays to one second.
pub fn shorten_resync_retries(fleet: &TestFleet) {
    let text = goals::builtin("repairs/resync.toml");
    let edited = text.replace("= \"10s\"", "= \"1s\"\nmax = \"1s\"");
    assert_ne!(edited, text);
    fleet.policy().install(&[("repairs/resync.toml", &edited)]);
}

/// Whether the replica behind the proxy is in sync.
fn is_in_sync(fleet: &TestFleet) -> bool {
    fleet.replicas("thing").iter().any(|replica| replica.fileserver == "fs-3" && replica.in_sync)
}

/// Makes the proxied replica miss a push, then sets the proxy to the given mode.
fn miss_a_push(fleet: &TestFleet, proxy: &FaultProxy, mode: ProxyMode) {
    proxy.set(ProxyMode::Blocked);
    wait_until("a replica misses a push", secs(60), || {
        if is_in_sync(fleet) { Err("still in sync".to_owned()) } else { Ok(()) }
    });
    proxy.set(mode);
}

/// Counts resync attempts that concurrent pushes invalidated.
fn invalidated_attempts(fleet: &TestFleet) -> usize {
    let history = fleet.json(&["why", "thing"]);
    let attempts = history["attempts"].as_array().expect("attempts");
    let is_invalidated = |attempt: &&serde_json::Value| {
        attempt["repair"] == "resync"
            && attempt["message"].as_str().is_some_and(|message| message.contains(INVALIDATED))
    };
    attempts.iter().filter(is_invalidated).count()
}

#[test]
#[ignore = "runs with --full"]
fn resync_under_load_falls_back_to_short_write_lock() {
    let directory = tempfile::tempdir().expect("create directory");
    let engine = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 2, SETTINGS);
    fleet.policy().schedule(&["replicas-match"], 2);
    let proxy = fleet.add_agent_behind_proxy(3);
    fleet.wait_until_countable();
    shorten_resync_retries(&fleet);
    fleet.start_worker();
    let source = small(&directory.path().join("sources"), "thing", 2);
    fleet.run_ok(&["repo", "import", source.to_str().expect("text")]);
    let router = fleet.add_router("rt-1", &[]).git;
    let clients_dir = directory.path().join("clients");
    std::fs::create_dir(&clients_dir).expect("create directory");
    let url = format!("http://{router}/thing.git");
    let client = PushLoop {
        work_dir: clone_with_commit(&clients_dir, &url, "one"),
        urls: vec![url],
        proxy: Some(&proxy),
        stopped: AtomicBool::new(false),
        pushes: Mutex::default(),
    };
    std::thread::scope(|scope| {
        let stop_guard = StopOnDrop(&client.stopped);
        scope.spawn(|| client.run());

        miss_a_push(&fleet, &proxy, ProxyMode::All);
        let before = client.inspect(|pushes| pushes.acknowledged);
        wait_until("the replica has caught up", secs(120), || {
            if is_in_sync(&fleet) { Ok(()) } else { Err(fleet.run_ok(&["why", "thing"])) }
        });
        wait_until("more pushes are acknowledged", secs(60), || {
            let count = client.inspect(|pushes| pushes.acknowledged);
            if count > before { Ok(()) } else { Err(format!("{count} were acknowledged")) }
        });
        assert!(
            client.inspect(|pushes| pushes.locked.is_none()),
            "no write lock should be needed: {:?}",
            client.pushes
        );

        // Otherwise this finding's attempts would count towards the write lock below.
        wait_until("the finding is closed", secs(60), || {
            let backlog = fleet.json(&["backlog", "--goal", "replicas-match"]);
            let none = backlog["findings"].as_array().is_some_and(Vec::is_empty);
            if none { Ok(()) } else { Err(backlog.to_string()) }
        });

        // Simulate so many refs that a push lands during every checksum.
        let before = invalidated_attempts(&fleet);
        miss_a_push(&fleet, &proxy, ProxyMode::DelayChecksums);
        wait_until("pushes are rejected and then accepted again", secs(600), || {
            let unlocked = client.inspect(|pushes| pushes.unlocked.is_some());
            if unlocked { Ok(()) } else { Err(fleet.run_ok(&["why", "thing"])) }
        });
        let wasted = invalidated_attempts(&fleet) - before;
        assert!(
            wasted >= 5,
            "the lock was taken after only {wasted} attempts\n{}",
            fleet.run_ok(&["why", "thing"])
        );
        wait_until("the replica is in sync", secs(60), || {
            if is_in_sync(&fleet) { Ok(()) } else { Err(fleet.run_ok(&["why", "thing"])) }
        });
        drop(stop_guard);
    });
    proxy.set(ProxyMode::All);
    let pushes = client.pushes.into_inner().expect("mutex poisoned");
    let locked = pushes.locked.expect("never locked");
    let unlocked = pushes.unlocked.expect("never unlocked");
    let lasted = unlocked.duration_since(locked);
    println!("{} pushes were acknowledged; locked for {lasted:?}", pushes.acknowledged);
    assert!(lasted < scaled_timeout(secs(20)), "pushes were rejected for {lasted:?}");
    assert!(pushes.errors.is_empty(), "{:#?}", pushes.errors);
    fleet.wait_until_goals_met(secs(120));
    let all = wait_for_identical_refs(|| fleet.replicas("thing"), 3);
    for tip in pushes.tips.values() {
        assert!(all.contains(&format!("{tip} refs/heads/busy")), "{tip} was lost: {all}");
    }
}

/// Number of repositories to move.
const REPOSITORY_COUNT: usize = 6;

/// Counts the live replicas on a fileserver.
fn live_replicas_on(fleet: &TestFleet, fileserver: &str) -> usize {
    let replicas = (0..REPOSITORY_COUNT).flat_map(|n| fleet.replicas(&format!("r{n}")));
    replicas.filter(|replica| replica.fileserver == fileserver && replica.state == "live").count()
}

/// Waits for a condition. While attempts are running, kills and restarts the worker, the
/// destination agent and the router in turn. Returns the number of kills.
fn wait_while_killing(
    fleet: &mut TestFleet,
    what: &str,
    condition: impl Fn(&TestFleet) -> bool,
) -> usize {
    let mut kills = 0;
    for component in 0..3 {
        let mut agent_number = None;
        wait_until(what, secs(240), || {
            let live = fleet.json(&["backlog", "--attempts"]);
            let running = live["attempts"].as_array().expect("attempts").iter().find(|attempt| {
                attempt["state"] == "running"
                    && ["replicate", "move", "remove"].iter().any(|step| attempt["step"] == *step)
            });
            let name = running.and_then(|attempt| attempt["destination"].as_str());
            agent_number = name.and_then(|name| name.strip_prefix("fs-")?.parse::<usize>().ok());
            if agent_number.is_some() || condition(fleet) {
                Ok(())
            } else {
                Err(format!("{live:#}\n{}", fleet.logs()))
            }
        });
        let Some(agent_number) = agent_number else { break };
        match component {
            0 => fleet.kill_worker(0),
            1 => fleet.restart_agent(agent_number),
            _ => fleet.restart_router(1),
        }
        kills += 1;
    }
    println!("{kills} kills: {what}");
    fleet.wait_until_online();
    wait_until(what, secs(240), || if condition(fleet) { Ok(()) } else { Err(fleet.logs()) });
    kills
}

#[test]
#[ignore = "runs with --full"]
fn no_push_is_lost_during_moves_removals_and_crashes() {
    let directory = tempfile::tempdir().expect("create directory");
    let engine = TestDatabase::sqlite(directory.path());
    let settings = SETTINGS.replace("*/30", "*/2")
        + "[worker]\nlease = \"6s\"\n[heartbeat]\ninterval = \"2s\"\n";
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 0, &settings);
    trim_immediately(&fleet);
    for n in 1..=3 {
        fleet.add_agent_in(n, n, "32MiB".to_owned());
    }
    fleet.wait_until_countable();
    fleet.start_worker();
    let sources = directory.path().join("sources");
    for n in 0..REPOSITORY_COUNT {
        heavy(&sources, &format!("r{n}"), 1 << 20);
    }
    fleet.run_ok(&["repo", "import", sources.to_str().expect("text")]);
    // Slow down transfers so that kills happen during them.
    for repair in ["re-replicate", "rebalance"] {
        fleet.set_limit(&format!("{repair}.bytes_per_second"), "512KiB");
    }
    let router = fleet.add_router("rt-1", &[]).git;
    let client = PushLoop {
        work_dir: small(directory.path(), "here", 1),
        urls: (0..REPOSITORY_COUNT).map(|n| format!("http://{router}/r{n}.git")).collect(),
        proxy: None,
        stopped: AtomicBool::new(false),
        pushes: Mutex::default(),
    };
    std::thread::scope(|scope| {
        let stop_guard = StopOnDrop(&client.stopped);
        scope.spawn(|| client.run());
        fleet.add_agent_in(4, 4, "32MiB".to_owned());
        let mut kills = wait_while_killing(&mut fleet, "the new disk receives replicas", |fleet| {
            live_replicas_on(fleet, "fs-4") > 0
        });
        fleet.run_ok(&["fileserver", "evacuate", "fs-1", "--reason", "a test"]);
        kills += wait_while_killing(&mut fleet, "the fileserver is evacuated", |fleet| {
            live_replicas_on(fleet, "fs-1") == 0
        });
        fleet.run_ok(&["fileserver", "serve", "fs-1", "--reason", "a test"]);
        let replicas = |fleet: &TestFleet| {
            fleet.replicas("r0").iter().filter(|replica| replica.state == "live").count()
        };
        fleet.run_ok(&["repo", "set", "r0", "--replicas", "4"]);
        kills += wait_while_killing(&mut fleet, "a fourth replica is added", |fleet| {
            replicas(fleet) == 4
        });
        // A removal is too quick to observe, so use a failpoint to exit the worker after the intent
        // is recorded.
        std::fs::write(fleet.failpoints_file(), "removal.marked").expect("written");
        wait_until("the factor is lowered between two pushes", secs(60), || {
            let output = fleet.run(&["repo", "set", "r0", "--replicas", "3"]);
            if output.status.success() { Ok(()) } else { Err(output_text(&output)) }
        });
        wait_until("the worker exits during a removal", secs(240), || {
            if fleet.workers[0].has_exited() { Ok(()) } else { Err(fleet.logs()) }
        });
        fleet.restart_exited();
        kills += wait_while_killing(&mut fleet, "the extra replica is removed", |fleet| {
            replicas(fleet) == 3
        });
        assert!(kills > 0, "no component was killed during an attempt");
        wait_until("every repository has received a push", secs(120), || {
            client.inspect(|pushes| {
                if pushes.tips.len() == REPOSITORY_COUNT {
                    Ok(())
                } else {
                    Err(format!("{pushes:#?}"))
                }
            })
        });
        drop(stop_guard);
    });
    let pushes = client.pushes.into_inner().expect("mutex poisoned");
    println!("{} pushes were acknowledged", pushes.acknowledged);
    for (n, url) in client.urls.iter().enumerate() {
        let mut all = String::new();
        wait_until("the replicas are identical", secs(240), || {
            all = identical_refs(&fleet.replicas(&format!("r{n}")), 3)?;
            Ok(())
        });
        let now = all
            .lines()
            .find_map(|line| line.split_once(" refs/heads/busy"))
            .expect("missing branch")
            .0;
        // A later push may have committed without being acknowledged.
        let is_there = git_succeeds(
            &client.work_dir,
            &["merge-base", "--is-ancestor", &pushes.tips[url], now],
        );
        assert!(is_there, "r{n}: acknowledged commit {} was lost: {all}", pushes.tips[url]);
    }
}
