//! Pushes through a router: replication, the default branch, renames and fileserver failures.

use crate::router::read_order;
use crate::router::{clone_url, on_engines};
use std::path::{Path, PathBuf};
use trued_testkit::git::{git, git_client, git_client_ok, output_text, retry_transient};
use trued_testkit::process::signal;
use trued_testkit::source::{references, small, try_references};
use trued_testkit::up::{LocalFleet, ReplicaInfo, agent_pid};
use trued_testkit::{secs, wait_until};

/// Clones into directory `name` and adds a commit on a new branch of the same name.
pub fn clone_with_commit(dir: &Path, url: &str, name: &str) -> PathBuf {
    git_client_ok(dir, &["clone", "-q", url, name]);
    let work_dir = dir.join(name);
    git_client_ok(&work_dir, &["checkout", "-q", "-b", name]);
    commit(&work_dir, name);
    work_dir
}

fn commit(work_dir: &Path, what: &str) -> String {
    std::fs::write(work_dir.join(what.replace('/', "-")), what).expect("written");
    git(work_dir, &["add", "."]);
    git(work_dir, &["commit", "-q", "-m", what]);
    git(work_dir, &["rev-parse", "HEAD"])
}

/// Waits until enough replicas are live, in sync and identical, and returns their refs. A replica
/// that voted late catches up shortly after the push.
pub fn wait_for_identical_refs(replicas: impl Fn() -> Vec<ReplicaInfo>, at_least: usize) -> String {
    let mut all = String::new();
    wait_until("the replicas are identical", secs(60), || {
        all = identical_refs(&replicas(), at_least)?;
        Ok(())
    });
    all
}

/// Returns the refs of the live, in-sync replicas if there are enough of them and they are
/// identical.
pub fn identical_refs(replicas: &[ReplicaInfo], at_least: usize) -> Result<String, String> {
    let healthy: Vec<&ReplicaInfo> =
        replicas.iter().filter(|replica| replica.state == "live" && replica.in_sync).collect();
    if healthy.len() < at_least {
        return Err(format!("{} of {at_least} replicas are healthy", healthy.len()));
    }
    let read = |replica: &&ReplicaInfo| {
        try_references(&replica.path).ok_or_else(|| format!("not readable: {replica:?}"))
    };
    let all: Vec<String> = healthy.iter().map(read).collect::<Result<_, _>>()?;
    if all.windows(2).all(|two| two[0] == two[1]) {
        Ok(all[0].clone())
    } else {
        Err(format!("{all:#?}"))
    }
}

#[test]
#[ignore = "runs with --full"]
fn healthy_fleet_serves_pushes() {
    on_engines("router_pushes", |up| {
        pushes_reach_every_replica(up);
        head_follows_the_first_branch_unless_an_operator_chose_one(up);
        git_follows_a_rename_for_pushes_and_fetches(up);
    });
}

fn pushes_reach_every_replica(up: &LocalFleet) {
    let source = small(&up.sources(), "thing", 5);
    up.run_ok(&["repo", "import", source.to_str().expect("text")]);
    let dir = up.directory.path().join("clients");
    std::fs::create_dir(&dir).expect("create directory");
    let url = clone_url(up, "thing");
    let work_dir = clone_with_commit(&dir, &url, "one");

    let text = git_client_ok(&work_dir, &["push", "origin", "one"]);
    assert!(text.contains("one -> one"), "{text}");
    assert!(wait_for_identical_refs(|| up.replicas("thing"), 3).contains("refs/heads/one"));
    let many: Vec<String> = (0..1_000).map(|n| format!("HEAD:refs/heads/many/{n}")).collect();
    let fetch = ["fetch", "-q", "."].into_iter().chain(many.iter().map(String::as_str));
    git(&work_dir, &fetch.collect::<Vec<_>>());
    let many = retry_transient(|| {
        git_client(&work_dir, &["push", "-q", "origin", "refs/heads/many/*:refs/heads/many/*"])
    });
    assert!(many.status.success(), "{}", output_text(&many));
    assert_eq!(
        wait_for_identical_refs(|| up.replicas("thing"), 3).matches("refs/heads/many/").count(),
        1_000
    );
    let long = up.sources().join("long");
    std::fs::create_dir(&long).expect("create directory");
    git(&long, &["init", "-q", "--object-format=sha256", "-b", "main"]);
    git(&long, &["commit", "-q", "--allow-empty", "-m", "one"]);
    up.run_ok(&["repo", "import", long.to_str().expect("text")]);
    let two = clone_with_commit(&dir, &clone_url(up, "long"), "two");
    git_client_ok(&two, &["push", "-q", "origin", "two"]);
    let tip = git(&two, &["rev-parse", "two"]);
    assert_eq!(tip.len(), 64, "expected a SHA-256 object ID");
    assert!(
        wait_for_identical_refs(|| up.replicas("long"), 3)
            .contains(&format!("{tip} refs/heads/two"))
    );

    let mirror = dir.join("again");
    git_client_ok(&dir, &["clone", "-q", "--mirror", &url, "again"]);
    // A clone stores a symbolic ref's value but not its target name.
    let plain = |all: &str| -> Vec<String> {
        all.lines().map(|line| line.split(' ').take(2).collect::<Vec<_>>().join(" ")).collect()
    };
    let cloned = plain(&references(&mirror));
    let stored = plain(&wait_for_identical_refs(|| up.replicas("thing"), 3));
    assert!(
        up.metrics().contains("trued_pushes_total{outcome=\"committed\"}"),
        "pushes should appear in metrics"
    );
    assert!(
        cloned == stored,
        "the clone's refs differ: expected {}, got {}",
        stored.len(),
        cloned.len()
    );
}

fn head_follows_the_first_branch_unless_an_operator_chose_one(up: &LocalFleet) {
    let source = small(&up.sources(), "source", 1);
    for chosen in [None, Some("main"), Some("release")] {
        let name = chosen.unwrap_or("automatic");
        up.run_ok(&["repo", "create", name]);
        if let Some(branch) = chosen {
            up.run_ok(&["repo", "set", name, "--head", branch]);
        }
        let expected = format!("HEAD refs/heads/{}\n", chosen.unwrap_or("master"));
        for refspec in ["main:master", "main:main"] {
            git_client_ok(&source, &["push", &clone_url(up, name), refspec]);
            let refs = wait_for_identical_refs(|| up.replicas(name), 3);
            assert!(refs.starts_with(&expected), "{name} after {refspec}: {refs}");
        }
    }
}

fn git_follows_a_rename_for_pushes_and_fetches(up: &LocalFleet) {
    let source = small(&up.sources(), "renamed", 1);
    up.run_ok(&["repo", "create", "team/old"]);
    let url = clone_url(up, "team/old");
    up.run_ok(&["repo", "rename", "team/old", "other/group/new"]);
    for verb in ["push", "fetch"] {
        let output = git_client_ok(&source, &[verb, &url, "main"]);
        assert!(
            output.contains("redirecting to") && output.contains("/other/group/new"),
            "{output}"
        );
    }
    assert!(
        wait_for_identical_refs(|| up.replicas("other/group/new"), 3)
            .contains(&git(&source, &["rev-parse", "main"]))
    );
}

// Clients do not notice one unresponsive fileserver, and it catches up later. With two, the push is
// rejected.
#[test]
fn push_needs_quorum_and_lagging_replica_catches_up() {
    let mut up = LocalFleet::quiet(&["--fileservers", "3", "--no-respawn", "--grace", "1h"]);
    let source = small(&up.sources(), "thing", 3);
    up.run_ok(&["repo", "import", source.to_str().expect("text")]);
    let dir = up.directory.path().join("clients");
    std::fs::create_dir(&dir).expect("create directory");
    let url = clone_url(&up, "thing");
    let work_dir = clone_with_commit(&dir, &url, "one");
    let pid = up.process().pid();

    // Reads prefer the replica that will miss the push.
    let replicas = read_order(&up.json(&["repo", "show", "thing"]));
    let [first, second] = [0, 1].map(|index| agent_pid(pid, &replicas[index].fileserver));
    signal(first, "STOP");
    let tip = {
        git_client_ok(&work_dir, &["push", "-q", "origin", "one"]);
        git(&work_dir, &["rev-parse", "one"])
    };
    signal(second, "STOP");
    commit(&work_dir, "more");
    let rejected = git_client(&work_dir, &["push", "origin", "one"]);
    let message = output_text(&rejected);
    assert!(
        !rejected.status.success() && message.contains("try again"),
        "one of three is not a quorum: {message}"
    );
    let read = git_client_ok(&dir, &["ls-remote", "-q", &url, "refs/heads/one"]);
    assert!(read.starts_with(&tip), "reads should succeed and show no partial push: {read}");
    signal(first, "CONT");
    signal(second, "CONT");
    wait_until("all replicas have exactly the acknowledged push", secs(60), || {
        let all = identical_refs(&up.replicas("thing"), 3)?;
        if all.contains(&format!("{tip} refs/heads/one")) { Ok(()) } else { Err(all) }
    });
    wait_until("the rejected push now succeeds", secs(30), || {
        let output = git_client(&work_dir, &["push", "origin", "one"]);
        if output.status.success() { Ok(()) } else { Err(output_text(&output)) }
    });
    up.wait_until_goals_met(secs(90));
    let tip = git(&work_dir, &["rev-parse", "one"]);
    assert!(
        wait_for_identical_refs(|| up.replicas("thing"), 3)
            .contains(&format!("{tip} refs/heads/one"))
    );
}
