//! The scripts in `tests/deployment`, which run what `packaging` and the deployment guides contain.

use std::io::{Read as _, Seek as _};
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};
use trued_testkit::process::program;
use trued_testkit::skip;

/// The exit code of a script that lacks a tool or a privilege. Its last line is the reason.
const SKIPPED: i32 = 77;

/// Runs one script at a time under `cargo test`. `.config/nextest.toml` does so for nextest.
static TURN: Mutex<()> = Mutex::new(());

fn run_script(name: &str) {
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    // A pipe would stay open for as long as any server that the script leaves behind.
    let mut log = tempfile::tempfile().expect("create the log");
    let status = Command::new(format!("{}/tests/deployment/{name}.sh", env!("CARGO_MANIFEST_DIR")))
        .env("TRUED_TEST_PROGRAM", program())
        .stdin(Stdio::null())
        .stdout(log.try_clone().expect("share the log"))
        .stderr(log.try_clone().expect("share the log"))
        .status()
        .expect("start the script");

    let mut bytes = Vec::new();
    log.rewind().expect("rewind the log");
    log.read_to_end(&mut bytes).expect("read the log");
    let output = String::from_utf8_lossy(&bytes);
    if status.code() == Some(SKIPPED) {
        skip(output.lines().next_back().unwrap_or("the script gave no reason"));
    } else {
        assert!(status.success(), "{name}.sh ended with {status}:\n{output}");
    }
}

#[test]
#[ignore = "runs with --full"]
fn package_installs_upgrades_and_purges() {
    run_script("package");
}

#[test]
#[ignore = "runs with --full"]
fn units_run_a_fleet_under_systemd() {
    run_script("units");
}

#[test]
#[ignore = "runs with --full"]
fn containers_run_a_fleet() {
    run_script("container");
}

#[test]
#[ignore = "runs with --full"]
fn chart_deploys_a_fleet() {
    run_script("chart");
}

#[test]
#[ignore = "runs with --full"]
fn patroni_failover_loses_no_push() {
    run_script("patroni");
}

#[test]
#[ignore = "runs with --full"]
fn rolling_upgrade_fails_no_operation() {
    run_script("upgrade");
}

#[test]
#[ignore = "runs with --full"]
fn local_upgrade_loses_nothing() {
    run_script("upgrade-local");
}

#[test]
#[ignore = "runs with --full"]
fn workflows_are_valid() {
    run_script("workflows");
}
