//! Bulk retry of 10,000 findings by filter, confirmed by typing the count in a terminal.

mod api;
#[path = "../../src/operate/api/tests/doubles.rs"]
mod doubles;

use serde_json::Value;
use std::io::{Read as _, Write as _};
use std::process::Stdio;
use std::time::Instant;
use trued_db::scratch::ScratchDatabase;
use trued_runtime::shutdown::Shutdown;
use trued_testkit::process::{trued, trued_in_terminal};
use trued_testkit::{scaled_timeout, secs};

/// Runs a command in a terminal. At the prompt, calls `meanwhile` and then types `number`. Returns
/// the exit code and output.
fn run_with_confirmation(
    args: &[&str],
    meanwhile: impl FnOnce(),
    number: &str,
) -> (Option<i32>, String) {
    let mut command = trued_in_terminal(args);
    let mut process =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("spawn command");
    let mut input = process.stdin.take().expect("take stdin");
    let mut output = process.stdout.take().expect("take stdout");
    let mut printed = Vec::new();
    let mut buffer = [0; 4096];
    while !String::from_utf8_lossy(&printed).contains("to retry them: ") {
        let count = output.read(&mut buffer).expect("read output");
        assert!(count > 0, "exited before prompting: {}", String::from_utf8_lossy(&printed));
        printed.extend_from_slice(&buffer[..count]);
    }
    meanwhile();
    writeln!(input, "{number}").expect("typed");
    output.read_to_end(&mut printed).expect("read output");
    let code = process.wait().expect("wait for command").code();
    (code, String::from_utf8_lossy(&printed).into_owned())
}

// In another system, "retry all" followed by "clear" deleted failures that had just arrived.
#[test]
fn bulk_retry_requires_typing_the_count() {
    let runtime = tokio::runtime::Runtime::new().expect("build runtime");
    let tasks = Shutdown::new();
    let scratch = runtime.block_on(ScratchDatabase::sqlite()).expect("create database");
    runtime.block_on(scratch.add_failed_findings(1, 10_000)).expect("findings");
    let url = runtime.block_on(api::serve(scratch.database(), &tasks));
    let run_json = |args: &[&str]| -> Value {
        let output =
            trued().args(args).args(["-o", "json", "--url", &url]).output().expect("run trued");
        serde_json::from_slice(&output.stdout)
            .unwrap_or_else(|_| panic!("trued {args:?}: {output:?}"))
    };
    let retry = [
        "--url",
        &url,
        "backlog",
        "retry",
        "--goal",
        "copies-suffice",
        "--reason",
        "fileserver is back",
    ];

    let blank = ["--url", &url, "backlog", "cancel", "--goal", "", "--reason", "t", "--yes"];
    assert_eq!(trued().args(blank).output().expect("run trued").status.code(), Some(2));
    let rejected = trued().args(retry).output().expect("run trued");
    let printed = String::from_utf8_lossy(&rejected.stderr);
    assert!(
        rejected.status.code() == Some(2) && printed.contains("10,000 findings match; pass --yes"),
        "{printed}"
    );
    let (code, printed) = run_with_confirmation(&retry, || (), "9999");
    assert!(
        code == Some(2) && printed.contains("not confirmed; nothing was changed"),
        "{code:?}: {printed}"
    );
    assert_eq!(
        run_json(&["backlog", "show", "1"])["open"]["tries"],
        3,
        "an unconfirmed retry must change nothing"
    );

    let started = Instant::now();
    let more = || {
        runtime.block_on(scratch.add_failed_findings(10_001, 10_050)).expect("add failed findings");
    };
    let (code, printed) = run_with_confirmation(&retry, more, "10000");
    let took = started.elapsed();
    assert!(code == Some(0) && printed.contains("retry: 10,000 findings"), "{code:?}: {printed}");
    assert!(printed.contains(" of 10,000, "), "progress should be shown: {printed}");
    assert!(took < scaled_timeout(secs(10)), "took {took:?}");
    let attempts = [1, 10_000, 10_001, 10_050].map(|id: i32| {
        let detail = run_json(&["backlog", "show", &id.to_string()]);
        detail["open"]["tries"].as_i64()
    });
    assert_eq!(
        attempts,
        [Some(0), Some(0), Some(3), Some(3)],
        "later findings must still be backing off"
    );
    let audit = run_json(&["audit"]);
    let changes = audit["changes"].as_array().expect("expected an array");
    assert!(
        changes.iter().all(|change| change["action"] == "backlog.retry"
            && change["reason"] == "fileserver is back")
    );
    let counts = changes.iter().filter_map(|change| change["detail"]["count"].as_i64());
    assert_eq!(counts.sum::<i64>(), 10_000, "{audit:#}");
    runtime.block_on(async {
        assert!(tasks.finish(secs(20)).await, "tasks should stop");
        scratch.close().await;
    });
}
