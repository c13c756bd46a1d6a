//! Revocations return from the fileservers when the database goes back.

use serde_json::Value;
use std::path::{Path, PathBuf};
use trued_model::grant::Credentials;
use trued_model::wire::route::Empty;
use trued_model::wire::{calls, scope};
use trued_rpc::AgentClient;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git_client, output_text};
use trued_testkit::mtls::read_credentials;
use trued_testkit::postgres::PostgresServer;
use trued_testkit::process::run_on_database;
use trued_testkit::{secs, wait_until};

const SETTINGS: &str = "[heartbeat]\ninterval = \"1s\"\n";
const SSH_KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIKYSOHp2i2Ey3KqgJJRCu7yNkhJWryk/kn0Hhj5og/xa laptop";

fn log_path(fleet: &TestFleet, number: usize) -> PathBuf {
    fleet.directory.join(format!("fs-{number}/revocations.jsonl"))
}

fn log(fleet: &TestFleet, number: usize) -> String {
    std::fs::read_to_string(log_path(fleet, number)).unwrap_or_default()
}

/// Returns the line of a log that revokes this token.
fn revocation<'a>(log: &'a str, name: &str) -> Option<&'a str> {
    log.lines().find(|line| line.contains("\"token\"") && line.contains(&format!("\"{name}\"")))
}

fn create_git_token(fleet: &TestFleet, name: &str) -> String {
    let command = ["token", "create", name, "--kind", "git", "--user", "ann", "--read", "**"];
    fleet.run_ok(&command).trim().to_owned()
}

/// Returns what the command prints.
fn revoke(fleet: &TestFleet, command: &[&str]) -> String {
    let output = fleet.run(&[command, &["--reason", "a test"]].concat());
    assert!(output.status.success(), "{}", output_text(&output));
    output_text(&output)
}

/// Returns the old credentials.
fn rotate(fleet: &TestFleet, name: &str) -> Credentials {
    let old = read_credentials(&fleet.directory, name);
    let path = fleet.directory.join(format!("{name}.json"));
    fleet.run_ok(&["component", "rotate", name, "--credentials", path.to_str().expect("text")]);
    old
}

fn wait_until_rotated(fleet: &TestFleet) {
    wait_until("the old keys are dropped on every fileserver", secs(60), || {
        let listed = fleet.run_unchecked(&["component", "list"]);
        let is_stored = (1..=2).all(|number| log(fleet, number).contains("component-key"));
        if is_stored && !listed.contains("awaiting") { Ok(()) } else { Err(listed) }
    });
}

/// Returns the names of the valid tokens, or `None` if the API does not respond.
fn valid_tokens(fleet: &TestFleet) -> Option<Vec<String>> {
    let listed: Value =
        serde_json::from_slice(&fleet.run(&["token", "list", "-o", "json"]).stdout).ok()?;
    let valid = listed["tokens"].as_array()?.iter().filter(|token| token["revoked_at"].is_null());
    valid.map(|token| token["name"].as_str().map(str::to_owned)).collect()
}

fn is_trusted(fleet: &TestFleet, number: usize, client: &Credentials) -> bool {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let client = AgentClient::new(client).expect("valid credentials");
    let agent = fleet.endpoint(number);
    let call = client.call(calls::GetTrustedKeys, &agent, scope::Fileserver, &Empty);
    runtime.expect("runtime").block_on(call).is_ok()
}

fn start_with_standby(directory: &Path, primary: &PostgresServer) -> (TestFleet, PostgresServer) {
    let dir = directory.join("fleet");
    std::fs::create_dir(&dir).expect("create directory");
    let standby = primary.standby(directory, &["hot_standby=on"]);
    let url =
        format!("postgres://postgres@127.0.0.1:{},127.0.0.1:{}/trued", primary.port, standby.port);
    (TestFleet::start(&dir, &url, 3, SETTINGS), standby)
}

fn wait_until_replayed(primary: &PostgresServer, standby: &PostgresServer) {
    let position = primary.query("postgres", "SELECT pg_current_wal_lsn()");
    wait_until("the standby has the credentials", secs(30), || {
        let replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{position}'");
        if standby.query("postgres", &replayed) == "t" { Ok(()) } else { Err(position.clone()) }
    });
}

#[test]
fn revocations_survive_a_failover_to_a_lagging_standby() {
    let directory = tempfile::tempdir().expect("create directory");
    let Some(mut primary) = PostgresServer::start(directory.path(), &[]) else {
        return trued_testkit::skip("no PostgreSQL server is installed");
    };
    let (mut fleet, mut standby) = start_with_standby(directory.path(), &primary);
    let dir = fleet.directory.clone();
    let router = fleet.add_router("rt-1", &[]).git;
    fleet.run_ok(&["repo", "create", "site"]);
    let can_read = |token: &str| {
        let url = format!("http://ann:{token}@{router}/site");
        git_client(&dir, &["ls-remote", &url]).status.success()
    };
    let leaked = create_git_token(&fleet, "leaked");
    let kept = create_git_token(&fleet, "kept");
    fleet.run_ok(&["token", "create", "api", "--role", "viewer"]);
    fleet.run_ok(&["token", "create", "join", "--kind", "join", "--role", "worker"]);
    let key_file = dir.join("key.pub");
    std::fs::write(&key_file, SSH_KEY).expect("written");
    fleet.run_ok(&["ssh-key", "add", "ann", key_file.to_str().expect("text"), "--read", "**"]);
    let worker = fleet.run_ok(&["component", "add", "worker", "wrk-2"]);
    let worker: Credentials = serde_json::from_str(&worker).expect("JSON");
    wait_until_replayed(&primary, &standby);
    standby.stop();

    let old_router = rotate(&fleet, "rt-1");
    fleet.restart_router(1);
    wait_until_rotated(&fleet);
    let printed = revoke(&fleet, &["token", "revoke", "api"]);
    assert!(!printed.contains("fs-") && revocation(&log(&fleet, 3), "api").is_some(), "{printed}");
    fleet.agents[2].kill();
    let printed = revoke(&fleet, &["token", "revoke", "leaked"]);
    assert!(printed.contains("not yet stored on fs-3;"), "{printed}");
    revoke(&fleet, &["token", "revoke", "join"]);
    revoke(&fleet, &["component", "revoke", "wrk-2", "--yes"]);
    let keys = fleet.json(&["ssh-key", "list"]);
    revoke(&fleet, &["ssh-key", "remove", keys["keys"][0]["fingerprint"].as_str().expect("text")]);

    // A faulty disk has none of the revocations, and one that nobody made.
    let honest = log(&fleet, 1);
    let created_at = |name: &str| {
        primary.query("trued", &format!("SELECT created_at FROM tokens WHERE name = '{name}'"))
    };
    let line = revocation(&honest, "leaked").expect("stored");
    let altered =
        line.replace("leaked", "kept").replace(&created_at("leaked"), &created_at("kept"));
    std::fs::write(log_path(&fleet, 3), format!("{altered}\n")).expect("written");
    primary.stop();
    standby.launch();
    standby.promote();
    fleet.restart_agent(3);

    wait_until("every revocation is back, also on the faulty disk", secs(90), || {
        let copy = log(&fleet, 3);
        let is_refilled = honest.lines().all(|line| copy.contains(line));
        let valid = valid_tokens(&fleet);
        if is_refilled && valid == Some(vec!["kept".to_owned()]) {
            Ok(())
        } else {
            Err(format!("{valid:?}\n{copy}\n{}", fleet.logs()))
        }
    });
    assert_eq!(fleet.json(&["ssh-key", "list"])["keys"], serde_json::json!([]));
    wait_until("the router serves with its new key", secs(60), || {
        if can_read(&kept) { Ok(()) } else { Err(fleet.logs()) }
    });
    assert!(!can_read(&leaked));
    wait_until("no agent trusts a revoked key", secs(60), || {
        let trusts =
            |number| [&worker, &old_router].iter().any(|key| is_trusted(&fleet, number, key));
        (1..=3).find(|number| trusts(*number)).map_or(Ok(()), |number| Err(format!("fs-{number}")))
    });
}

#[test]
#[ignore = "runs with --full"]
fn status_reports_a_failover_that_lost_only_a_token() {
    let directory = tempfile::tempdir().expect("create directory");
    let Some(mut primary) = PostgresServer::start(directory.path(), &[]) else {
        return trued_testkit::skip("no PostgreSQL server is installed");
    };
    let (fleet, mut standby) = start_with_standby(directory.path(), &primary);
    create_git_token(&fleet, "kept");
    wait_until_replayed(&primary, &standby);
    standby.stop();
    let lost = create_git_token(&fleet, "lost");
    let status = || output_text(&fleet.run(&["status"]));
    assert!(!status().contains("GOALS_UNCONFIRMED"), "{}", status());

    primary.stop();
    standby.launch();
    standby.promote();
    wait_until("status reports the loss", secs(45), || {
        let status = status();
        if status.contains("GOALS_UNCONFIRMED") { Ok(()) } else { Err(status) }
    });
    assert_eq!(valid_tokens(&fleet), Some(vec!["kept".to_owned()]));
    assert!(!log(&fleet, 1).contains(&lost));
}

fn copy_database(from: &Path, to: &Path) {
    for suffix in ["", "-wal", "-shm"] {
        let file = |path: &Path| format!("{}{suffix}", path.display());
        let _ = std::fs::remove_file(file(to));
        if Path::new(&file(from)).exists() {
            std::fs::copy(file(from), file(to)).expect("copy the database");
        }
    }
}

#[test]
#[ignore = "runs with --full"]
fn rebuild_applies_revocations_and_rotations_to_a_restored_dump() {
    let directory = tempfile::tempdir().expect("create directory");
    let url = TestDatabase::sqlite(directory.path()).url.clone();
    let file = PathBuf::from(url.trim_start_matches("sqlite:").trim_start_matches("//"));
    let dump = directory.path().join("dump");
    let mut fleet = TestFleet::start(directory.path(), &url, 2, SETTINGS);
    create_git_token(&fleet, "leaked");
    create_git_token(&fleet, "kept");
    fleet.controller.take().expect("running").kill();
    copy_database(&file, &dump);

    fleet.start_controller();
    revoke(&fleet, &["token", "revoke", "leaked"]);
    rotate(&fleet, "fs-1");
    fleet.restart_agent(1);
    rotate(&fleet, "ctl-1");
    fleet.controller.take().expect("running").kill();
    fleet.start_controller();
    wait_until_rotated(&fleet);
    wait_until("the agents trust the controller's new key", secs(60), || {
        (1..=2).try_for_each(|number| fleet.check_agent(number))
    });
    fleet.controller.take().expect("running").kill();
    copy_database(&dump, &file);

    let credentials = directory.path().join("ctl-1.json");
    let credentials = credentials.to_str().expect("text");
    fleet.run_ok(&["inventory", "rebuild", "--credentials", credentials, "--database-url", &url]);
    // Now the controller can learn nothing from the agents.
    fleet.agents.iter_mut().for_each(trued_testkit::process::Process::kill);
    fleet.start_controller();
    assert_eq!(valid_tokens(&fleet), Some(vec!["kept".to_owned()]));
}

#[test]
#[ignore = "runs with --full"]
fn empty_disk_gets_the_revocations_and_stops_trusting_revoked_keys() {
    let directory = tempfile::tempdir().expect("create directory");
    let database = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &database.url, 1, SETTINGS);
    run_on_database(&database.url, &["component", "add", "worker", "wrk-2"]);
    let worker = read_credentials(&fleet.directory, "wrk-1");
    assert!(is_trusted(&fleet, 1, &worker));
    revoke(&fleet, &["component", "revoke", "wrk-1", "--yes"]);

    fleet.agents[0].kill();
    std::fs::remove_dir_all(fleet.directory.join("fs-1")).expect("empty the disk");
    fleet.restart_agent(1);
    wait_until("the agent has the revocation, and obeys it", secs(60), || {
        let is_done = log(&fleet, 1).contains("wrk-1") && !is_trusted(&fleet, 1, &worker);
        if is_done { Ok(()) } else { Err(fleet.logs()) }
    });
}
