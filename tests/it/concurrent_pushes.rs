//! Pushes continue while voters are added, and through two routers at once.

use crate::push::{clone_with_commit, identical_refs, wait_for_identical_refs};
use crate::router::clone_url;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{
    git, git_client, git_client_ok, git_client_with, git_succeeds, output_text, retry_transient,
};
use trued_testkit::source::{many_references, references, small};
use trued_testkit::up::LocalFleet;
use trued_testkit::{history, secs, wait_until};

/// Allows anonymous reads and pushes.
const SETTINGS: &str = "[goals]\nschedule = \"*/30 * * * * *\"\n[router]\nanonymous_reads = true\n\
     anonymous_writes = true\n";

/// Reads a test size from an environment variable, with a default.
pub fn env_size(name: &str, default: usize) -> usize {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Creates a commit without a work tree, so that each push needs only two processes.
fn commit(work_dir: &Path, parent: &str, text: &str) -> String {
    git(work_dir, &["commit-tree", &format!("{parent}^{{tree}}"), "-p", parent, "-m", text])
}

/// Sets the stop flag on drop. Otherwise a panicking test would wait forever for its scoped
/// threads.
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Pause between pushes, typical of a repository updated by automation.
const PUSH_INTERVAL: std::time::Duration = std::time::Duration::from_millis(700);

/// Pushes commits until stopped, and counts each finished push in `pushes`. Returns the errors.
fn push_until_stopped(
    work_dir: &Path,
    url: &str,
    branch: &str,
    stopped: &AtomicBool,
    pushes: &AtomicUsize,
) -> Vec<String> {
    let mut failed = Vec::new();
    let mut tip = git(work_dir, &["rev-parse", "HEAD"]);
    while !stopped.load(Ordering::Relaxed) {
        tip = commit(work_dir, &tip, &format!("{branch} {}", pushes.load(Ordering::Relaxed)));
        let output = retry_transient(|| {
            git_client(work_dir, &["push", "-q", url, &format!("{tip}:refs/heads/{branch}")])
        });
        if !output.status.success() {
            failed.push(output_text(&output));
        }
        pushes.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(PUSH_INTERVAL);
    }
    failed
}

#[test]
fn replicas_added_during_pushes_become_voters() {
    let up = LocalFleet::quiet(&["--fileservers", "6"]);
    up.policy().schedule(&["replicas-suffice", "replicas-match"], 5);
    let source = small(&up.sources(), "thing", 3);
    up.run_ok(&["repo", "import", source.to_str().expect("text")]);
    let dir = up.directory.path().join("clients");
    std::fs::create_dir(&dir).expect("create directory");
    let url = clone_url(&up, "thing");
    let work_dir = clone_with_commit(&dir, &url, "one");
    let stopped = AtomicBool::new(false);
    let pushes = AtomicUsize::new(0);
    let await_three_pushes = || {
        let target = pushes.load(Ordering::Relaxed) + 3;
        wait_until("three more pushes finish", secs(120), || {
            let count = pushes.load(Ordering::Relaxed);
            if count >= target { Ok(()) } else { Err(format!("{count} of {target}")) }
        });
    };
    let failed = std::thread::scope(|scope| {
        let stop_guard = StopOnDrop(&stopped);
        let pushing =
            scope.spawn(|| push_until_stopped(&work_dir, &url, "busy", &stopped, &pushes));
        // The repair may be quick, so make the pushes start before it and outlast it.
        await_three_pushes();
        up.run_ok(&["repo", "set", "thing", "--replicas", "6"]);
        wait_until("six replicas are live", secs(240), || {
            let replicas = up.replicas("thing");
            let live = replicas.iter().filter(|replica| replica.state == "live").count();
            if live == 6 { Ok(()) } else { Err(format!("{replicas:#?}")) }
        });
        await_three_pushes();
        drop(stop_guard);
        pushing.join().expect("client thread panicked")
    });
    let count = pushes.into_inner();
    assert!(failed.is_empty(), "{} of {count}: {failed:#?}", failed.len());
    up.wait_until_goals_met(secs(120));
    wait_until("there are six voters", secs(60), || {
        let shown = up.json(&["repo", "show", "thing"]);
        if shown["voter_count"] == 6 { Ok(()) } else { Err(format!("{shown:#}")) }
    });
    let all = wait_for_identical_refs(|| up.replicas("thing"), 6);
    assert!(all.contains("refs/heads/busy"), "{all}");
}

#[test]
#[ignore = "runs with --full"]
fn mirror_push_with_many_refs_succeeds() {
    let count = env_size("TRUED_TEST_REFERENCES", 2_000);
    let up = LocalFleet::quiet(&["--fileservers", "3"]);
    let source = many_references(&up.sources(), "many", count);
    up.run_ok(&["repo", "create", "mirrored"]);
    // Git's ref matching is quadratic: 4.5 s for 3,000 refs and about 20 minutes for 50,000.
    // On a saturated machine, the client alone needs over 80 s for 2,000.
    let timeout = secs(300 + u64::try_from(count * count).expect("count fits in u64") / 500_000);
    let url = clone_url(&up, "mirrored");
    let output = retry_transient(|| {
        git_client_with(Path::new("git"), timeout, &source, &["push", "-q", "--mirror", &url])
    });
    assert!(output.status.success(), "{}", output_text(&output));
    let all = wait_for_identical_refs(|| up.replicas("mirrored"), 3);
    assert_eq!(all.matches("refs/heads/topic/").count(), count);
    assert!(references(&source).contains("refs/heads/main"));
    let dir = up.directory.path();
    let output = git_client_with(
        Path::new("git"),
        timeout,
        dir,
        &["clone", "-q", "--mirror", &url, "clone"],
    );
    assert!(output.status.success(), "{}", output_text(&output));
    let list =
        |repository: &Path| git(repository, &["for-each-ref", "--format=%(objectname) %(refname)"]);
    assert!(list(&dir.join("clone")) == list(&source), "the clone should have every ref");
}

#[test]
#[ignore = "runs with --full"]
fn concurrent_first_pushes_create_one_repository() {
    let directory = tempfile::tempdir().expect("create directory");
    let engine = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 3, SETTINGS);
    fleet.start_worker();
    let strict = fleet.add_router("rt-0", &[]).git;
    fleet.environment.push(("TRUED_ROUTER__AUTO_CREATE".to_owned(), "true".to_owned()));
    let routers = ["rt-1", "rt-2"].map(|name| fleet.add_router(name, &[]).git);
    let work_dir = small(&directory.path().join("sources"), "thing", 2);
    let rejected =
        git_client(&work_dir, &["push", "-q", &format!("http://{strict}/team/new.git"), "main"]);
    assert!(output_text(&rejected).contains("not found"), "{}", output_text(&rejected));
    let read =
        git_client(&work_dir, &["ls-remote", &format!("http://{}/team/new.git", routers[0])]);
    assert!(
        output_text(&read).contains("not found"),
        "a read must not create the repository: {}",
        output_text(&read)
    );
    std::thread::scope(|scope| {
        for (n, router) in routers.iter().enumerate() {
            let work_dir = &work_dir;
            let url = format!("http://{router}/team/new.git");
            scope.spawn(move || {
                let output = retry_transient(|| {
                    git_client(work_dir, &["push", "-q", &url, &format!("main:refs/heads/b{n}")])
                });
                assert!(output.status.success(), "{}", output_text(&output));
            });
        }
    });
    let all = wait_for_identical_refs(|| fleet.replicas("team/new"), 3);
    assert!(all.contains("refs/heads/b0") && all.contains("refs/heads/b1"), "{all}");
    let numeric =
        git_client(&work_dir, &["push", "-q", &format!("http://{}/12", routers[0]), "main"]);
    assert!(
        output_text(&numeric).contains("invalid repository name"),
        "a numeric name must be rejected: {}",
        output_text(&numeric)
    );
    fleet.wait_until_goals_met(secs(60));
    fleet.agents[0].kill();
    fleet.agents[1].kill();
    let too_few_fileservers = git_client(
        &work_dir,
        &["push", "-q", &format!("http://{}/team/few.git", routers[0]), "main"],
    );
    assert!(
        output_text(&too_few_fileservers).contains("replicas can be created"),
        "git should show the reason: {}",
        output_text(&too_few_fileservers)
    );
}

#[test]
fn concurrent_pushes_keep_their_own_results() {
    let directory = tempfile::tempdir().expect("create directory");
    let engine = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 3, SETTINGS);
    fleet.start_worker();
    let source = small(directory.path(), "thing", 1);
    fleet.run_ok(&["repo", "import", source.to_str().expect("text")]);
    let urls = ["rt-1", "rt-2"]
        .map(|name| format!("http://{}/thing.git", fleet.add_router(name, &[]).git));

    let tree = git(&source, &["rev-parse", "main^{tree}"]);
    let text = format!("tree {tree}\nauthor n 0 +0000\ncommitter n 0 +0000\n\nno addresses\n");
    std::fs::write(source.join("malformed"), text).expect("write file");
    let malformed =
        git(&source, &["hash-object", "-t", "commit", "-w", "--literally", "malformed"]);
    let mut pushes = vec![(malformed, "invalid".to_owned())];
    pushes.extend(["a", "b"].map(|text| (commit(&source, "main", text), "contested".to_owned())));
    pushes.extend((0..12).map(|n| format!("own-{n}")).map(|to| (commit(&source, "main", &to), to)));
    let outputs: Vec<_> = std::thread::scope(|scope| {
        let mut clients = Vec::new();
        for ((tip, branch), url) in pushes.iter().zip(urls.iter().cycle()) {
            let source = &source;
            let refspec = format!("{tip}:refs/heads/{branch}");
            let push = move || git_client(source, &["push", "-q", url, &refspec]);
            clients.push(scope.spawn(move || retry_transient(push)));
        }
        clients.into_iter().map(|client| client.join().expect("client thread panicked")).collect()
    });
    let messages: Vec<_> = outputs.iter().map(output_text).collect();
    let accepted: Vec<_> = outputs.iter().map(|output| output.status.success()).collect();
    assert!(!accepted[0] && messages[0].contains("missingEmail"), "{messages:#?}");
    assert_ne!(accepted[1], accepted[2], "exactly one push should win: {messages:#?}");
    assert!(!accepted[3..].contains(&false), "{messages:#?}");

    let refs = wait_for_identical_refs(|| fleet.replicas("thing"), 3);
    let log = history::committed_pushes(&engine.url);
    assert_eq!(log.len(), 13, "{log:#?}");
    for ((tip, branch), accepted) in pushes.iter().zip(accepted) {
        assert_eq!(refs.contains(&format!("{tip} refs/heads/{branch}")), accepted, "{refs}");
        let rows = log.iter().filter(|commands| commands.contains(tip)).count();
        assert_eq!(rows, usize::from(accepted), "{branch}: {log:#?}");
    }
    for replica in fleet.replicas("thing") {
        assert!(git_succeeds(&replica.path, &["fsck", "--full"]), "{replica:?}");
    }
}

// In each round, two routers concurrently push different commits to one branch. At most one may
// win.
#[test]
#[ignore = "runs with --full"]
fn at_most_one_conflicting_push_wins() {
    let rounds = env_size("TRUED_TEST_ROUNDS", 25);
    let directory = tempfile::tempdir().expect("create directory");
    let engine = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 3, SETTINGS);
    fleet.policy().set_goal("replicas-packed", &["param.interval=15s", "param.packs=1"]);
    fleet.policy().schedule(&["replicas-packed"], 5);
    fleet.start_worker();
    let source = small(&directory.path().join("sources"), "thing", 2);
    fleet.run_ok(&["repo", "import", source.to_str().expect("text")]);
    let routers = ["rt-1", "rt-2"].map(|name| fleet.add_router(name, &[]).git);
    let urls = routers.map(|router| format!("http://{router}/thing.git"));
    let dir = directory.path().join("clients");
    std::fs::create_dir(&dir).expect("create directory");
    let work_dir = clone_with_commit(&dir, &urls[0], "one");
    let mut tip = git(&work_dir, &["rev-parse", "HEAD"]);
    let mut neither = 0;
    git_client_ok(&work_dir, &["push", "-q", "origin", &format!("{tip}:refs/heads/shared")]);
    for round in 0..rounds {
        let candidates =
            ["a", "b"].map(|who| commit(&work_dir, &tip, &format!("{round} by {who}")));
        let outcome: Vec<(bool, String)> = std::thread::scope(|scope| {
            let pushing: Vec<_> = (0..2)
                .map(|n| {
                    let work_dir = &work_dir;
                    let url = &urls[n];
                    let commit = &candidates[n];
                    scope.spawn(move || {
                        git_client(
                            work_dir,
                            &["push", "-q", url, &format!("{commit}:refs/heads/shared")],
                        )
                    })
                })
                .collect();
            let outputs =
                pushing.into_iter().map(|item| item.join().expect("client thread panicked"));
            outputs.map(|output| (output.status.success(), output_text(&output))).collect()
        });
        let won: Vec<&String> = candidates
            .iter()
            .zip(&outcome)
            .filter(|(_, item)| item.0)
            .map(|(tip, _)| tip)
            .collect();
        assert!(won.len() <= 1, "round {round}: both pushes succeeded: {outcome:?}");
        let now =
            git_client_ok(&work_dir, &["ls-remote", "-q", &urls[round % 2], "refs/heads/shared"]);
        if let Some(won) = won.first() {
            assert!(now.starts_with(*won), "round {round}: {now} is not {won}: {outcome:?}");
            // A quorum has the push by now, and in-sync replicas must never differ.
            let refs = identical_refs(&fleet.replicas("thing"), 2);
            let refs = refs.unwrap_or_else(|why| panic!("round {round}: {why}: {outcome:?}"));
            assert!(
                refs.contains(&format!("{won} refs/heads/shared")),
                "round {round}: {won}: {refs}"
            );
            tip.clone_from(won);
        } else {
            neither += 1;
            // A push with an unknown outcome may still have committed.
            now[..tip.len()].clone_into(&mut tip);
        }
    }
    println!("{rounds} rounds, {neither} without a winner");
    assert!(neither * 2 < rounds, "too many rounds had no winner");
    // Replicas report their packs at every 20th version.
    wait_until("a replica is repacked", crate::takeover::CONVERGENCE_TIMEOUT, || {
        let history = fleet.json(&["why", "thing"]);
        let attempts = history["attempts"].as_array().expect("attempts");
        let is_repacked = attempts.iter().any(|item| item["repair"] == "repack");
        if is_repacked || rounds - neither < 21 { Ok(()) } else { Err(history.to_string()) }
    });
    // The losers' commits stay in a cruft pack, so no repack could reach a single pack.
    fleet.policy().unset(&["goals.replicas-packed.param.packs"]);
    fleet.wait_until_goals_met(crate::takeover::CONVERGENCE_TIMEOUT);
    let all: Vec<String> =
        fleet.replicas("thing").iter().map(|replica| references(&replica.path)).collect();
    assert!(all.windows(2).all(|two| two[0] == two[1]), "{all:#?}");
    assert!(all[0].contains(&format!("{tip} refs/heads/shared")), "{}", all[0]);
}
