//! Shared helpers for integration tests: repositories, processes and polling.

pub mod browser;
pub mod corruption;
pub mod engine;
pub mod fault_proxy;
pub mod fleet;
pub mod history;
pub mod mtls;
pub mod port;
pub mod postgres;
pub mod process;
pub mod proxy;
pub mod redis;
pub mod rng;
pub mod s3;
pub mod source;
pub mod ssh;
pub mod up;

use std::time::{Duration, Instant};

/// Polls until the check succeeds, or panics with `what` and the last error. Checks usually spawn a
/// process, so polling is limited to about a tenth of the time to leave CPU for parallel tests.
pub fn wait_until(what: &str, timeout: Duration, check: impl FnMut() -> Result<(), String>) {
    wait_until_with_diagnostics(what, timeout, check, String::new);
}

/// Like [`wait_until`], but adds diagnostics to the panic message. They are only computed on
/// failure.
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
                (check_started.elapsed() * 9).clamp(Duration::from_millis(100), secs(1)),
            ),
        }
    }
}

/// Triples a documented time limit to allow for parallel tests. With `TRUED_TEST_LONG` the machine
/// is otherwise idle, so the exact limit applies.
pub fn scaled_timeout(timeout: Duration) -> Duration {
    if is_long() { timeout } else { timeout * 3 }
}

/// Whether the long, exhaustive test variants are enabled.
pub fn is_long() -> bool {
    std::env::var_os("TRUED_TEST_LONG").is_some()
}

/// Shorthand for `Duration::from_secs`.
pub const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}
