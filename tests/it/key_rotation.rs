//! Rotates and revokes keys while a fleet serves Git clients.

use serde_json::Value;
use std::path::Path;
use trued_model::grant::{Credentials, Endpoint};
use trued_model::wire::route::Empty;
use trued_model::wire::{RpcErrorCode, calls, scope};
use trued_rpc::{AgentClient, CallError};
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git_client_ok, output_text};
use trued_testkit::process::trued;
use trued_testkit::source::small;
use trued_testkit::up::LocalFleet;
use trued_testkit::{secs, wait_until};

const SETTINGS: &str = "[heartbeat]\ninterval = \"1s\"\n[router]\nanonymous_writes = true\n";

fn read(path: &Path) -> Credentials {
    serde_json::from_slice(&std::fs::read(path).expect("read credentials")).expect("JSON")
}

fn credentials(fleet: &TestFleet, name: &str) -> Credentials {
    read(&fleet.directory.join(format!("{name}.json")))
}

/// Rotates a key and returns the old credentials.
fn rotate(fleet: &TestFleet, name: &str, flags: &[&str]) -> Credentials {
    let old = credentials(fleet, name);
    let path = fleet.directory.join(format!("{name}.json"));
    let command = ["component", "rotate", name, "--credentials", path.to_str().expect("text")];
    fleet.run_ok(&[&command[..], flags].concat());
    old
}

/// Waits until `expected` is the component's only key in the output of `component list`.
fn wait_until_promoted(expected: &Credentials, list: impl Fn() -> Value) {
    let expected = serde_json::to_value(&expected.component).expect("JSON");
    wait_until("the old key is dropped", secs(60), || {
        let listed = list();
        let found = listed["components"].as_array().expect("components").contains(&expected);
        if found { Ok(()) } else { Err(format!("{expected} is not in {listed:#}")) }
    });
}

/// Waits until agent `n` accepts the controller and its trusted keys are those in the database.
fn wait_until_distributed(fleet: &TestFleet, n: usize) {
    let controller = credentials(fleet, "ctl-1");
    wait_until("the agent has the current keys", secs(60), || {
        let trusted = trusted_keys(fleet, n, &controller).map_err(|error| error.to_string())?;
        let registered = &fleet.json(&["component", "list"])["components"];
        if trusted == *registered { Ok(()) } else { Err(format!("{trusted:#}\n{}", fleet.logs())) }
    });
}

/// Requests the trusted keys of agent `n` as `client`.
fn trusted_keys(fleet: &TestFleet, n: usize, client: &Credentials) -> Result<Value, CallError> {
    let name = format!("fs-{n}");
    let keys = credentials(fleet, &name).component.keys();
    let agent = Endpoint { name, url: format!("https://{}", fleet.address(n)), keys };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let client = AgentClient::new(client).expect("valid credentials");
    let call = client.call(calls::GetTrustedKeys, &agent, scope::Fileserver, &Empty);
    let trusted = runtime.expect("runtime").block_on(call)?;
    Ok(serde_json::to_value(trusted.components).expect("JSON"))
}

fn clone_and_push(fleet: &TestFleet, step: &str) {
    let url = format!("http://{}/demo", fleet.router_address(1));
    git_client_ok(&fleet.directory, &["clone", "-q", &url, step]);
    let refspec = format!("HEAD:refs/heads/{step}");
    git_client_ok(&fleet.directory.join(step), &["push", "-q", "origin", &refspec]);
}

#[test]
fn fleet_serves_during_rotations_and_refuses_old_keys() {
    let directory = tempfile::tempdir().expect("create directory");
    let database = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &database.url, 3, SETTINGS);
    fleet.start_worker();
    fleet.add_router("rt-1", &[]);
    let source = small(&directory.path().join("sources"), "demo", 2);
    fleet.run_ok(&["repo", "import", source.to_str().expect("text")]);
    let spare = fleet.run_ok(&["component", "add", "worker", "wrk-2"]);
    let revoked: Credentials = serde_json::from_str(&spare).expect("JSON");

    let old_agent = rotate(&fleet, "fs-1", &[]);
    let old_router = rotate(&fleet, "rt-1", &[]);
    assert_eq!(fleet.run_ok(&["component", "list"]).matches("awaiting restart").count(), 2);
    wait_until_distributed(&fleet, 2);
    for accepted in [&old_router, &credentials(&fleet, "rt-1"), &revoked] {
        trusted_keys(&fleet, 2, accepted).expect("the key is trusted");
    }
    clone_and_push(&fleet, "pending");
    fleet.restart_agent(1);
    fleet.restart_router(1);
    fleet.routers[0].wait_until_ready(secs(60));
    for name in ["fs-1", "rt-1"] {
        wait_until_promoted(&credentials(&fleet, name), || fleet.json(&["component", "list"]));
    }
    wait_until_distributed(&fleet, 1);
    fleet.wait_until_online();
    clone_and_push(&fleet, "restarted");

    // fs-3 misses the controller's whole rotation, a revocation and a replaced key.
    fleet.agents[2].kill();
    fleet.run_ok(&["component", "revoke", "wrk-2", "--reason", "a test", "--yes"]);
    let old_worker = rotate(&fleet, "wrk-1", &["--revoke-old"]);
    let old_controller = rotate(&fleet, "ctl-1", &["--database-url", &database.url]);
    fleet.controller.take().expect("running").kill();
    fleet.start_controller();
    wait_until_promoted(&credentials(&fleet, "ctl-1"), || fleet.json(&["component", "list"]));
    clone_and_push(&fleet, "degraded");
    fleet.restart_agent(3);

    fleet.workers[0].wait_for_exit(secs(60));
    wait_until("the worker's last output is collected", secs(30), || {
        let logs = fleet.logs();
        if logs.contains("this component's key was replaced") { Ok(()) } else { Err(logs) }
    });
    let stale = directory.path().join("stale.json");
    std::fs::write(&stale, serde_json::to_vec(&old_worker).expect("JSON")).expect("written");
    let mut worker = trued();
    worker.args(["worker", "--database-url", &database.url, "--credentials"]).arg(&stale);
    let printed = output_text(&worker.output().expect("run trued"));
    assert!(printed.contains("the credentials of worker wrk-1 have been replaced"), "{printed}");

    for n in 1..=3 {
        wait_until_distributed(&fleet, n);
        for old in [&old_agent, &old_router, &old_controller, &old_worker, &revoked] {
            let error = trusted_keys(&fleet, n, old).expect_err("an old key is accepted");
            // Agents sign no grants, so only the reason distinguishes their old keys.
            let is_unknown = |message: &str| !message.contains("not authorized");
            assert!(
                matches!(&error, CallError::Rejected(error)
                    if error.code == RpcErrorCode::Forbidden && is_unknown(&error.message)),
                "fs-{n}, {old:?}: {error}"
            );
        }
    }
    fleet.wait_until_online();
    clone_and_push(&fleet, "rotated");
}

#[test]
#[ignore = "runs with --full"]
fn local_fleet_restarts_with_rotated_keys() {
    let mut up = LocalFleet::quiet(&[]);
    let files = ["controller", "worker", "router", "fs-1"]
        .map(|name| (name, up.data().join(format!("keys/{name}.json"))));
    for (name, path) in &files {
        up.run_ok(&["component", "rotate", name, "--credentials", path.to_str().expect("text")]);
    }
    up.process().signal("TERM");
    up.process().wait_for_exit(secs(20));
    up.launch();
    for (_, path) in &files {
        wait_until_promoted(&read(path), || up.json(&["component", "list"]));
    }
}
