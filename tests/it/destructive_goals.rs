//! Destructive goals saved under `trued up`: they wait for approval, and can be rolled back and
//! undone.

use crate::goal_edits::wait_for_refusal;
use std::process::Output;
use trued_testkit::goals::{active_revision, run_confirmed, write_file};
use trued_testkit::plans::{self, LiveReplicas};
use trued_testkit::up::LocalFleet;
use trued_testkit::{secs, wait_until_with_diagnostics};

const NAMES: [&str; 3] = ["keep/a", "keep/b", "keep/c"];

const REMOVE_REPAIR: &str =
    "summary = \"Removes a repository.\"\nsubject = \"repository\"\nprogram = \"remove\"\n";

const EXPIRE_GOAL: &str = "\
-- summary: No temporary repository exists.
-- repair:  remove
--
SELECT id AS repository_id
  FROM repositories
 WHERE name LIKE 'tmp/%' AND removed_at IS NULL;
";

pub const LOWER_GOAL: &str = "\
-- summary: No factor is above 2.
-- repair:  set-replication
--
SELECT id AS repository_id, 2 AS desired_replicas
  FROM repositories
 WHERE replication_factor > 2 AND removed_at IS NULL;
";

/// Runs the command that `status` suggests.
fn apply_saved(up: &LocalFleet, flags: &[&str]) -> Output {
    let status = up.json(&["status"]).to_string();
    let (_, arguments) = status.split_once("or run trued apply ").expect(&status);
    up.run(&[&["apply", arguments.split(' ').next().unwrap()], flags].concat())
}

fn approve(up: &LocalFleet, number: &str) {
    let applied = apply_saved(up, &["--confirm", number]);
    assert!(applied.status.success(), "{applied:?}");
}

fn wait_for_replicas(up: &LocalFleet, count: usize) {
    let check = || {
        up.run(&["goal", "evaluate", "replicas-not-excess", "replicas-suffice"]);
        let replicas = NAMES.map(|name| up.replicas(name));
        let is_done = replicas.iter().all(|replicas| {
            replicas.len() == count && replicas.iter().all(|replica| replica.state == "live")
        });
        if is_done { Ok(()) } else { Err(format!("{replicas:?}")) }
    };
    let what = format!("every repository has {count} replicas");
    wait_until_with_diagnostics(&what, secs(90), check, || up.logs());
}

#[test]
#[ignore = "runs with --full"]
fn destructive_goals_wait_for_approval_and_can_be_undone() {
    let directory = tempfile::tempdir().unwrap();
    let calls = directory.path().join("calls");
    let config = directory.path().join("trued.toml");
    let settings =
        format!("[programs.remove]\ncommand = ['/bin/sh', '-c', 'cat >> {}']\n", calls.display());
    std::fs::write(&config, settings).unwrap();
    let up = LocalFleet::quiet(&["--fileservers", "3", "--config", config.to_str().unwrap()]);
    for name in NAMES {
        up.run_ok(&["repo", "create", name]);
    }

    assert_inverted_condition_waits(&up);
    assert_lowered_factors_are_restored(&up);
    assert!(!calls.exists(), "the program ran");
}

fn assert_inverted_condition_waits(up: &LocalFleet) {
    write_file(&up.data(), "repairs/remove.toml", REMOVE_REPAIR);
    write_file(&up.data(), "goals/tmp-expires.sql", EXPIRE_GOAL);
    wait_for_refusal(up, |refusal| refusal.contains("--confirm 0"));
    approve(up, "0");
    let approved = active_revision(&up.url());

    write_file(&up.data(), "goals/tmp-expires.sql", &EXPIRE_GOAL.replace("LIKE", "NOT LIKE"));
    wait_for_refusal(up, |refusal| refusal.contains("--confirm 3"));
    let health = up.json(&["status"])["health"].clone();
    assert!(health["codes"].as_array().unwrap().contains(&"GOAL_BROKEN".into()), "{health}");
    for flags in [["--yes"].as_slice(), &["--confirm", "0"], &["--confirm", "1000"]] {
        let refused = apply_saved(up, flags);
        assert!(!refused.status.success(), "{flags:?} confirmed the change");
    }
    up.run_ok(&["goal", "evaluate", "--dry-run", "tmp-expires"]);
    assert_eq!(active_revision(&up.url()), approved);

    write_file(&up.data(), "goals/tmp-expires.sql", EXPIRE_GOAL);
    wait_for_refusal(up, str::is_empty);
}

fn assert_lowered_factors_are_restored(up: &LocalFleet) {
    let live = || LiveReplicas::read(|arguments| up.json(arguments));
    up.policy().set_goal("replicas-not-excess", &["param.grace=1s"]);
    let before = live();
    let draft = up.directory.path().join("two-suffice.sql");
    std::fs::write(&draft, LOWER_GOAL).unwrap();
    let plan = up.json(&["plan", draft.to_str().unwrap()]);
    assert_eq!(plan["review"]["confirmation"], 3, "{plan:#}");
    assert_eq!(plans::figure(&plan, "lowered"), 3);
    assert_eq!(plans::figure(&plan, "moved"), 0);
    assert_eq!(plan["simulation"]["weakened"]["count"], 3, "{plan:#}");

    write_file(&up.data(), "goals/two-suffice.sql", LOWER_GOAL);
    wait_for_refusal(up, |refusal| refusal.contains("--confirm 3"));
    approve(up, "3");
    let lowering = active_revision(&up.url());
    wait_for_replicas(up, 2);
    plans::assert_predicted(&plan, &before, &live());

    let undo = ["goal", "undo", "two-suffice", "--reason", "a test"];
    assert!(!up.run(&undo).status.success(), "the goal would lower the factors again");
    let rollback = ["policy", "rollback", "--yes", "--reason", "a test"];
    run_confirmed(&rollback, |arguments| up.run(arguments));
    up.run_ok(&undo);
    wait_for_replicas(up, 3);
    // The file is still in the directory, but is not applied again.
    assert_eq!(active_revision(&up.url()), lowering + 1);
    assert!(!up.run(&["goal", "show", "two-suffice"]).status.success());
}
