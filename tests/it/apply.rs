//! `trued apply`: risks that `--yes` does not accept, and `--wait`.

use trued_testkit::git::output_text;
use trued_testkit::goals::{active_revision, run_confirmed, write_file};
use trued_testkit::up::LocalFleet;

const RAISE_GOAL: &str = "\
-- summary: The site has four replicas.
-- repair:  set-replication
--
SELECT id AS repository_id, 4 AS desired_replicas
  FROM repositories
 WHERE name = 'site' AND replication_factor < 4 AND removed_at IS NULL;
";

const REPORT_GOAL: &str = "\
-- summary: There is no site.
--
SELECT id AS repository_id
  FROM repositories
 WHERE name = 'site';
";

fn rule(kind: &str, condition: &str) -> String {
    format!(
        "-- summary: A rule.\n-- kind: {kind}\n--\n\
         SELECT repository_id, fileserver_id FROM placements WHERE {condition};\n"
    )
}

/// Runs a command on a file with this goal, checks the exit code and returns the output.
#[track_caller]
fn run(up: &LocalFleet, command: &str, goal: &str, code: i32) -> String {
    write_file(up.directory.path(), "probe.sql", goal);
    let file = up.directory.path().join("probe.sql");
    let arguments: Vec<_> = command.split(' ').chain(file.to_str()).collect();
    let output = up.run(&arguments);
    let printed = output_text(&output);
    assert_eq!(output.status.code(), Some(code), "{printed}\n{}", up.logs());
    printed
}

fn fleet_with_site() -> LocalFleet {
    let up = LocalFleet::quiet(&["--fileservers", "4"]);
    up.run_ok(&["repo", "create", "site"]);
    up
}

#[test]
#[ignore = "runs with --full"]
fn wait_covers_follow_on_copies_and_ignores_other_findings() {
    let up = fleet_with_site();
    up.run_ok(&["exception", "pause", "replicas-suffice", "--for", "1h", "--reason", "a storm"]);
    let wait = "apply --yes --wait --timeout 2m";
    let blocked = run(&up, &format!("{wait} --confirm 1"), RAISE_GOAL, 3);
    assert!(blocked.contains("is blocked: replicas-suffice: paused"), "{blocked}");
    run_confirmed(&["policy", "set", "routing.rules=# unrelated"], |line| up.run(line));
    run(&up, wait, RAISE_GOAL, 3);
    let latest = active_revision(&up.url()).to_string();
    let repeated = up.run(&["policy", "rollback", &latest, "--yes", "--wait", "--timeout", "2m"]);
    assert_eq!(repeated.status.code(), Some(3), "{}", output_text(&repeated));

    up.run_ok(&["exception", "end", "replicas-suffice", "--reason", "calm"]);
    run(&up, wait, RAISE_GOAL, 0);
    assert_eq!(up.replicas("site").iter().filter(|replica| replica.state == "live").count(), 4);

    up.run_ok(&["repo", "create", "other"]);
    up.run_ok(&["exception", "pause", "replicas-suffice", "--for", "1h", "--reason", "a storm"]);
    up.run_ok(&["repo", "set", "other", "--replicas", "4", "--reason", "a test"]);
    up.run(&["goal", "evaluate", "replicas-suffice"]);
    run(&up, wait, RAISE_GOAL, 0);
    run(&up, wait, REPORT_GOAL, 0);
    assert_eq!(up.json(&["goal", "show", "probe"])["findings"], 1);
}

#[test]
#[ignore = "runs with --full"]
fn wait_for_a_strict_rule_ends_after_the_forbidden_copy_is_purged() {
    let up = fleet_with_site();
    let fileserver = up.replicas("site").remove(0).fileserver;
    let strict = rule("strict-placement", &format!("fileserver = '{fileserver}'"));
    run(&up, "apply --confirm 1 --wait --timeout 1ms", &strict, 6);
    run(&up, "apply --wait --timeout 3m", &strict, 0);
    let root = up.data().join("fileservers").join(fileserver);
    let copies = ["-name", "self-test", "-prune", "-o", "-name", "HEAD", "-print"];
    let found = std::process::Command::new("find").arg(root).args(copies).output();
    assert_eq!(output_text(&found.unwrap()).trim(), "");
}

#[test]
#[ignore = "runs with --full"]
fn blocked_change_needs_an_acceptance_and_fails_its_wait() {
    let up = fleet_with_site();
    let revision = active_revision(&up.url());
    let nowhere = rule("placement", "repository = 'site'");
    for (command, code) in
        [("plan", 3), ("apply", 4), ("apply --yes", 4), ("apply --yes --dry-run", 4)]
    {
        let printed = run(&up, command, &nowhere, code);
        assert!(printed.contains("this change needs --accept blocked"), "{printed}");
    }
    run(&up, "apply --yes", "SELEC", 1);
    assert_eq!(active_revision(&up.url()), revision);
    let blocked = run(&up, "apply --accept blocked --wait --timeout 2m", &nowhere, 3);
    assert!(blocked.contains("was applied, but is blocked: probe: "), "{blocked}");
}

#[test]
#[ignore = "runs with --full"]
fn wait_keeps_the_pace_of_a_batch_and_fails_on_a_blocked_notification() {
    let up = fleet_with_site();
    let notifying = REPORT_GOAL.replace("--\n", "-- repair: notify\n");
    run(&up, "apply --accept blocked --wait --timeout 2m", &notifying, 3);

    up.run_ok(&["repo", "create", "other"]);
    let pace = "-- batch: 1 order by repository_id\n-- schedule: 0 0 0 29 2 *\n";
    let paced = RAISE_GOAL.replace("name = 'site' AND ", "").replace("--\n", pace);
    run(&up, "apply --confirm 2 --wait --timeout 15s", &paced, 6);
    assert_eq!(up.replicas("other").len(), 3);
}
