//! What the README promises, with real processes and stock git. These are the end-to-end tests of
//! `script/test`; `script/test --all` adds those in `tests/it`.

use rustix::process::{Pid, Signal, kill_process};
use trued_testkit::git::{git, git_client_ok};
use trued_testkit::source::small;
use trued_testkit::up::{LocalFleet, check_healthy};
use trued_testkit::{secs, wait_until_with_diagnostics};

#[test]
fn pushes_survive_a_destroyed_replica_and_a_lost_fileserver() {
    let up = LocalFleet::quiet(&["--no-respawn", "--grace", "5s"]);
    let source = small(&up.sources(), "app", 3);
    up.run_ok(&["repo", "import", source.to_str().unwrap()]);
    let shown = up.json(&["repo", "show", "app"]);
    let url = shown["clone_url"].as_str().unwrap();

    let push = |message: &str| {
        git(&source, &["commit", "-q", "--allow-empty", "-m", message]);
        git_client_ok(&source, &["push", "-q", url, "main"]);
    };
    let wait_until_healed = |lost: Option<&str>| {
        let check = || {
            let mut replicas = up.replicas("app");
            replicas.retain(|replica| Some(replica.fileserver.as_str()) != lost);
            if replicas.len() < 3 {
                return Err(format!("{replicas:?}"));
            }
            check_healthy(&replicas, &source)
        };
        wait_until_with_diagnostics("three replicas are intact", secs(120), check, || up.logs());
    };

    push("with every replica");
    wait_until_healed(None);

    let replicas = up.replicas("app");
    // Unlike a recursive deletion, this cannot race with the agent's writes.
    std::fs::rename(&replicas[0].path, up.directory.path().join("destroyed")).unwrap();
    push("without a replica");
    wait_until_healed(None);

    let lost = &replicas[1].fileserver;
    let logs = up.logs();
    let (_, summary) = logs.split_once(&format!("{lost}  pid ")).unwrap();
    let pid = summary.split(' ').next().unwrap().parse().unwrap();
    kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap();
    push("without a fileserver");
    wait_until_healed(Some(lost));

    let clone = up.directory.path().join("clone");
    git_client_ok(up.directory.path(), &["clone", "-q", url, "clone"]);
    git(&clone, &["fsck", "--full"]);
    assert_eq!(git(&clone, &["rev-parse", "HEAD"]), git(&source, &["rev-parse", "HEAD"]));
}

#[test]
fn up_is_ready_only_if_a_repository_can_be_created() {
    for (fileservers, is_enough) in [("1", false), ("2", true)] {
        let up = LocalFleet::quiet(&["--fileservers", fileservers]);
        let created = up.run(&["repo", "create", "first"]);
        assert_eq!(created.status.success(), is_enough, "{created:?}");
        up.run(&["goal", "evaluate", "mirrors-fresh"]);
        let logs = up.logs();
        assert_eq!(logs.contains("\nready"), is_enough, "{logs}");
        assert_eq!(logs.contains("cannot be created: only 1 of 3 replicas"), !is_enough, "{logs}");
        assert!(!logs.contains("mirrors-fresh is met"), "{logs}");
    }
}

#[test]
fn the_readmes_goal_moves_a_replica_without_warnings() {
    let goal = trued_testkit::recipes::recipe("prod-avoids-rack-1").text;
    let up = LocalFleet::quiet(&[]);
    let is_in_rack_1 = |name: &str| {
        up.replicas(name).iter().any(|replica| replica.rack == "rack-1" && replica.state == "live")
    };
    // Placement is random.
    let misplaced = (0..30).map(|number| format!("prod/{number}")).find(|name| {
        up.run_ok(&["repo", "create", name]);
        is_in_rack_1(name)
    });
    let misplaced = misplaced.unwrap();

    std::fs::write(up.data().join("goals/prod-avoids-rack-1.sql"), goal).unwrap();
    let check = || if is_in_rack_1(&misplaced) { Err(misplaced.clone()) } else { Ok(()) };
    wait_until_with_diagnostics("the replica has moved", secs(120), check, || up.logs());
    // A warning starts with its position in the file.
    assert!(!up.logs().contains("prod-avoids-rack-1.sql:"), "{}", up.logs());
}
