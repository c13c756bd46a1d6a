//! Waiting for conditions. `what` completes the sentence "timed out waiting until ...".

use crate::secs;
use std::time::{Duration, Instant};

/// Polls until the check succeeds, or panics with `what` and the last error. Checks usually spawn a
/// process, so polling is limited to about a tenth of the time to leave CPU for parallel tests.
#[track_caller]
pub fn wait_until(what: &str, timeout: Duration, check: impl FnMut() -> Result<(), String>) {
    wait_until_with_diagnostics(what, timeout, check, String::new);
}

/// Like [`wait_until`], but adds diagnostics to the panic message. They are only computed on
/// failure.
#[track_caller]
pub fn wait_until_with_diagnostics(
    what: &str,
    timeout: Duration,
    mut check: impl FnMut() -> Result<(), String>,
    diagnostics: impl Fn() -> String,
) {
    let deadline = Instant::now() + timeout;
    loop {
        let check_started = Instant::now();
        match check() {
            Ok(()) => return,
            Err(last) if Instant::now() > deadline => {
                panic!(
                    "timed out after {timeout:?} waiting until {what}; last result: {last}\n{}",
                    diagnostics()
                )
            }
            Err(_) => std::thread::sleep(
                (check_started.elapsed() * 9).clamp(Duration::from_millis(20), secs(1)),
            ),
        }
    }
}

/// Like [`wait_until`], for a test that runs in an async runtime.
pub async fn wait_until_async(what: &str, timeout: Duration, condition: impl AsyncFnMut() -> bool) {
    let holds = holds_within(timeout, condition).await;
    assert!(holds, "timed out after {timeout:?} waiting until {what}");
}

/// Like [`wait_until_async`], but waits until `poll` returns a value.
pub async fn wait_for<T>(what: &str, timeout: Duration, poll: impl AsyncFnMut() -> Option<T>) -> T {
    let found = poll_within(timeout, poll).await;
    found.unwrap_or_else(|| panic!("timed out after {timeout:?} waiting until {what}"))
}

/// Returns whether the condition becomes true in time, for tests that can proceed either way.
pub async fn holds_within(timeout: Duration, mut condition: impl AsyncFnMut() -> bool) -> bool {
    poll_within(timeout, async || condition().await.then_some(())).await.is_some()
}

async fn poll_within<T>(timeout: Duration, mut poll: impl AsyncFnMut() -> Option<T>) -> Option<T> {
    let found = async {
        loop {
            let started = Instant::now();
            if let Some(found) = poll().await {
                return found;
            }
            // Expensive conditions take CPU time from the work under test, so poll them less often.
            let pause = started.elapsed() * 3;
            let pause = pause.clamp(Duration::from_millis(10), Duration::from_millis(200));
            tokio::time::sleep(pause).await;
        }
    };
    tokio::time::timeout(timeout, found).await.ok()
}
