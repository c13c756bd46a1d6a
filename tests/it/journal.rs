//! Checks the status and the journal of a new fleet that runs as a service.

use std::process::Command;
use trued_testkit::process::{Process, program, trued};
use trued_testkit::{secs, wait_until};

/// Runs its arguments as systemd does, with one stream for stdout and stderr.
const SERVICE: &str =
    r#"exec 2>&1; export JOURNAL_STREAM="$(stat -Lc %d:%i /dev/stderr)"; exec "$@""#;
const PROGRAM: &str = "[programs.fail]\ncommand = ['/usr/bin/false']\nharmless = true\n";
const REPAIR: &str = "summary = 'Fail.'\nsubject = 'key'\nprogram = 'fail'\n";
const GOAL: &str = "\
-- summary: Never.
-- repair:  fail
SELECT name AS key
  FROM fileservers
 WHERE name = 'fs-1';
";

#[test]
#[ignore = "runs with --full"]
fn new_fleet_is_healthy_and_quiet_and_a_failed_repair_is_a_warning() {
    let directory = tempfile::tempdir().expect("create directory");
    let data = directory.path().join("data");
    let config = directory.path().join("trued.toml");
    std::fs::write(&config, PROGRAM).expect("write configuration");
    let mut command = Command::new("sh");
    command.args(["-c", SERVICE, "sh"]).arg(program());
    command.args(["up", "--listen", "127.0.0.1:0", "--fileservers", "3", "--log-level", "info"]);
    let mut up = Process::start(command.arg("--data").arg(&data).arg("--config").arg(&config));
    up.wait_until_up(secs(120));

    let status = trued().arg("status").arg("--data").arg(&data).output().expect("run trued");
    // The machine's own disk may be nearly full, which is exit code 3.
    assert!(matches!(status.status.code(), Some(0 | 3)), "{status:?}");
    let logs = up.logs();
    assert!(!logs.contains(": evaluated"), "{logs}");
    let has_priority = |line: &str| line.starts_with("<6>") && line.contains("controller started");
    assert!(logs.lines().any(has_priority), "{logs}");

    std::fs::write(data.join("repairs/fail.toml"), REPAIR).expect("write repair");
    std::fs::write(data.join("goals/never.sql"), GOAL).expect("write goal");
    wait_until("the failure is a warning", secs(120), || {
        let logs = up.logs();
        let is_failure =
            |line: &str| line.starts_with("<4>") && line.contains("of key:fs-1 failed");
        if logs.lines().any(is_failure) { Ok(()) } else { Err(logs) }
    });
}
