//! What an operator can find out afterwards: outages, gaps in redundancy, and who pushed.

use crate::push::wait_for_identical_refs;
use crate::router::clone_url;
use serde_json::Value;
use trued_model::Timestamp;
use trued_model::humanize::format_utc;
use trued_testkit::engine::{TestDatabase, execute};
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_client_ok};
use trued_testkit::source::small;
use trued_testkit::up::LocalFleet;
use trued_testkit::{secs, wait_until};

#[test]
fn an_outage_is_in_the_events_the_view_and_the_explanation_of_a_repository() {
    let directory = tempfile::tempdir().unwrap();
    let database = TestDatabase::sqlite(directory.path());
    let settings = "[heartbeat]\ninterval = \"1s\"\n";
    let mut fleet = TestFleet::start(directory.path(), &database.url, 3, settings);
    fleet.run_ok(&["repo", "import", small(directory.path(), "site", 1).to_str().unwrap()]);
    let outage = |fleet: &TestFleet, has_ended: bool| {
        let mut found = Value::Null;
        wait_until("the outage is listed", secs(60), || {
            let listed = fleet.json(&["events", "--since", "yesterday", "--kind", "fileserver"]);
            let [event] = &listed["events"].as_array().unwrap()[..] else {
                return Err(listed.to_string());
            };
            found = event.clone();
            if event["ended_at"].is_i64() == has_ended { Ok(()) } else { Err(listed.to_string()) }
        });
        found
    };

    fleet.agents[1].kill();
    outage(&fleet, false);
    assert!(fleet.run_ok(&["why", "site"]).contains(" so far: fs-2 offline"));
    fleet.restart_agent(2);
    let event = outage(&fleet, true);
    assert_eq!(event["subject"], "fs-2");
    assert_eq!(event["message"], "replicas affected: 1");

    let gap = &fleet.json(&["why", "site"])["gaps"][0];
    assert_eq!([&gap["since"], &gap["until"]], [&event["at"], &event["ended_at"]]);
    assert!(fleet.run_ok(&["why", "fs-2"]).contains("replicas affected: 1"));
    let query = "SELECT at FROM events WHERE event = 'offline'";
    assert!(fleet.run_ok(&["sql", query, "-o", "csv"]).contains(&event["at"].to_string()));
    assert!(fleet.run_ok(&["sql", query]).trim_end().ends_with('Z'));
}

#[test]
fn the_log_says_where_a_deletion_came_from_and_undo_returns_to_a_moment() {
    let up = LocalFleet::quiet(&[]);
    let source = small(&up.sources(), "site", 3);
    up.run_ok(&["repo", "create", "site"]);
    let url = clone_url(&up, "site");
    let push = |name: &str, user: &str, refspecs: &[&str]| {
        let create = ["token", "create", name, "--kind", "git", "--user", user, "--write", "*"];
        let header =
            format!("http.extraHeader=Authorization: Bearer {}", up.run_ok(&create).trim());
        git_client_ok(&source, &[&["-c", &header, "push", "-qf", &url], refspecs].concat());
    };
    push("desktop", "ann", &["v1:refs/heads/main", "v0:refs/heads/topic"]);
    let before = git(&source, &["ls-remote", &url]);
    let moment = up.json(&["repo", "log", "site"])["now"].as_i64().unwrap();
    push("ci", "bob", &["v2:refs/heads/main", "v2:refs/heads/new"]);
    push("laptop", "ann", &[":refs/heads/topic"]);

    let log = up.run_ok(&["repo", "log", "site", "--ref", "topic", "--since", "yesterday"]);
    let deletion = log.lines().find(|line| line.contains("deleted")).unwrap();
    assert!(deletion.contains("ann") && deletion.ends_with("127.0.0.1 with laptop"), "{log}");

    let moment = format_utc(Timestamp::from_millis(moment))
        .replace('Z', &format!(".{:03}Z", moment % 1_000));
    up.run_ok(&["repo", "undo", "site", "--since", &moment, "--yes", "--reason", "a test"]);
    assert_eq!(git(&source, &["ls-remote", &url]), before);
}

/// The database is left as if a clone of the fileserver had voted for two pushes.
#[test]
#[ignore = "runs with --full"]
fn a_replica_whose_disk_lacks_the_pushes_credited_to_it_is_healed() {
    let up = LocalFleet::start(&["--schedule", "0 */2 * * * *"]);
    let source = small(&up.sources(), "site", 1);
    up.run_ok(&["repo", "import", source.to_str().unwrap()]);
    up.wait_until_goals_met(secs(180));
    up.run_ok(&["exception", "pause", "replicas-match", "--for", "1h", "--reason", "a test"]);
    let update = |values: &str| {
        let first = "fileserver_id = (SELECT min(fileserver_id) FROM replicas)";
        execute(&up.database_url(), format!("UPDATE replicas SET {values} WHERE {first}"));
    };
    update("in_sync = FALSE, checksum = NULL, checksum_key = NULL");
    for message in ["one", "two"] {
        git(&source, &["commit", "-q", "--allow-empty", "-m", message]);
        git_client_ok(&source, &["push", "-q", &clone_url(&up, "site"), "main"]);
    }
    let tip = git(&source, &["rev-parse", "main"]);
    let behind = || {
        let replicas = up.replicas("site");
        replicas.iter().filter(|replica| git(&replica.path, &["rev-parse", "main"]) != tip).count()
    };
    assert_eq!(behind(), 1);
    update(
        "(in_sync, version, checksum, checksum_key) = \
         (SELECT TRUE, version, checksum, checksum_key FROM repositories)",
    );
    up.run_ok(&["exception", "end", "replicas-match"]);

    wait_until("the replica is healed", secs(240), || {
        if behind() == 0 { Ok(()) } else { Err(up.run_ok(&["why", "site"])) }
    });
    wait_for_identical_refs(|| up.replicas("site"), 3);
}
