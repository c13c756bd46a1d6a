//! What the integration tests share: real repositories, real processes, waiting on conditions.

pub mod browser;
pub mod chance;
pub mod damage;
pub mod door;
pub mod engine;
pub mod fleet;
pub mod history;
pub mod port;
pub mod postgres;
pub mod process;
pub mod proxy;
pub mod redis;
pub mod source;
pub mod up;

use std::time::{Duration, Instant};

/// Waits until it is so, and fails with `what` and the last thing seen. To ask is to start a process, so that tests side by
/// side would keep the machine busy with questions: each spends a tenth of its wait on them.
pub fn until(what: &str, within: Duration, seen: impl FnMut() -> Result<(), String>) {
    until_or_tell(what, within, seen, String::new);
}

/// The same; a failure tells the story too, which is asked for then alone.
pub fn until_or_tell(
    what: &str,
    within: Duration,
    mut seen: impl FnMut() -> Result<(), String>,
    story: impl Fn() -> String,
) {
    let deadline = Instant::now() + within;
    loop {
        let asked = Instant::now();
        match seen() {
            Ok(()) => return,
            Err(last) if Instant::now() > deadline => {
                panic!("not within {within:?}: {what}; last seen: {last}\n{}", story())
            }
            Err(_) => std::thread::sleep((asked.elapsed() * 9).clamp(Duration::from_millis(100), secs(1))),
        }
    }
}

/// How long a test waits for what is promised within a time: a machine that is busy with other tests is given three times
/// that. A run with `TRUED_TEST_LONG` has the machine to itself, and holds the program to its word.
pub fn promised(within: Duration) -> Duration {
    if is_long() { within } else { within * 3 }
}

/// Whether tests take the time to show all there is.
pub fn is_long() -> bool {
    std::env::var_os("TRUED_TEST_LONG").is_some()
}

/// Seconds, for short.
pub const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}
