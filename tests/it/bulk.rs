//! Ten thousand findings at once, as a person does it: by a filter, on a terminal, with their number to be typed.

use crate::support::process::{on_a_terminal, trued};
use crate::support::{promised, secs};
use serde_json::Value;
use std::io::{Read as _, Write as _};
use std::process::Stdio;
use std::time::Instant;
use trued::bench::answers;
use trued::database::scratch::Scratch;
use trued::shutdown::Shutdown;

/// Runs it on a terminal. Once it asks, something happens, and then a number is typed. Its exit code, and what it wrote.
fn typed(words: &[&str], meanwhile: impl FnOnce(), number: &str) -> (Option<i32>, String) {
    let mut command = on_a_terminal(words);
    let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it runs");
    let mut input = process.stdin.take().expect("its input");
    let mut output = process.stdout.take().expect("its output");
    let (mut said, mut some) = (Vec::new(), [0; 4096]);
    while !String::from_utf8_lossy(&said).contains("to retry them: ") {
        let count = output.read(&mut some).expect("it writes");
        assert!(count > 0, "it ended before it asked: {}", String::from_utf8_lossy(&said));
        said.extend_from_slice(&some[..count]);
    }
    meanwhile();
    writeln!(input, "{number}").expect("typed");
    output.read_to_end(&mut said).expect("its end");
    let code = process.wait().expect("its end").code();
    (code, String::from_utf8_lossy(&said).into_owned())
}

// Elsewhere "retry all" and then "clear" deleted failures that had just arrived.
#[test]
fn ten_thousand_are_retried_by_a_filter_once_their_number_is_typed() {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let tasks = Shutdown::new();
    let scratch = runtime.block_on(Scratch::sqlite()).expect("a database");
    runtime.block_on(scratch.failed(1, 10_000)).expect("findings");
    let url = runtime.block_on(answers::listening(scratch.database(), &tasks)).expect("it listens");
    let ask = |words: &[&str]| -> Value {
        let output = trued().args(words).args(["-o", "json", "--url", &url]).output().expect("it runs");
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("trued {words:?}: {output:?}"))
    };
    let retry = ["--url", &url, "backlog", "retry", "--goal", "copies-suffice", "--reason", "it is back"];

    let blank = ["--url", &url, "backlog", "cancel", "--goal", "", "--reason", "t", "--yes"];
    assert_eq!(trued().args(blank).output().expect("it runs").status.code(), Some(2));
    let refused = trued().args(retry).output().expect("it runs");
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(refused.status.code() == Some(2) && said.contains("10,000 findings match; --yes"), "{said}");
    let (code, said) = typed(&retry, || (), "9999");
    assert!(code == Some(2) && said.contains("not confirmed; nothing was done"), "{code:?}: {said}");
    assert_eq!(ask(&["backlog", "show", "1"])["open"]["tries"], 3, "nothing was done");

    let began = Instant::now();
    let more = || runtime.block_on(scratch.failed(10_001, 10_050)).expect("more fail meanwhile");
    let (code, said) = typed(&retry, more, "10000");
    let took = began.elapsed();
    assert!(code == Some(0) && said.contains("retry: 10,000 findings"), "{code:?}: {said}");
    assert!(said.contains(" of 10,000, "), "how far it is: {said}");
    assert!(took < promised(secs(10)), "it took {took:?}");
    let tries = [1, 10_000, 10_001, 10_050].map(|id: i32| {
        let story = ask(&["backlog", "show", &id.to_string()]);
        story["open"]["tries"].as_i64()
    });
    assert_eq!(tries, [Some(0), Some(0), Some(3), Some(3)], "those that came later still back off");
    let audit = ask(&["audit"]);
    let changes = audit["changes"].as_array().expect("a list");
    assert!(changes.iter().all(|one| one["what"] == "backlog.retry" && one["reason"] == "it is back"));
    let counts = changes.iter().filter_map(|one| one["detail"]["count"].as_i64());
    assert_eq!(counts.sum::<i64>(), 10_000, "{audit:#}");
    runtime.block_on(async {
        assert!(tasks.finish(secs(20)).await, "it stops");
        scratch.close().await;
    });
}
