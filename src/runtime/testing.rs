//! Helpers for the tests of all crates (feature `test-util`).

use std::io::Write as _;

/// Reports that the current test cannot run on this machine. The caller then returns early.
///
/// The test harness has no run-time skip, so the line bypasses its output capture and is appended
/// to the file named by `TRUED_TEST_SKIPS`, which `script/test` summarizes.
pub fn skip(reason: &str) {
    let line = format!("skipped {}: {reason}\n", std::thread::current().name().unwrap_or("test"));
    let _ = std::io::stderr().write_all(line.as_bytes());
    if let Some(path) = std::env::var_os("TRUED_TEST_SKIPS") {
        let file = std::fs::OpenOptions::new().create(true).append(true).open(path);
        let _ = file.and_then(|mut file| file.write_all(line.as_bytes()));
    }
}
