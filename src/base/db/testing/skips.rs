//! Run-time skips, which the test harness lacks. They are here because this crate's tests need
//! them and do not use the test kit.

use std::fs::File;
use std::io::Write as _;

/// Reports that the current test, or a part of it, cannot run. The caller then leaves it out.
///
/// Appends the reason, a tab and the test's name to the file `TRUED_TEST_SKIPS`, which
/// `script/test` summarizes. Without that variable, prints them past the harness's output capture.
pub fn skip(reason: &str) {
    let test = std::env::var("NEXTEST_TEST_NAME")
        .unwrap_or_else(|_| std::thread::current().name().unwrap_or("test").to_owned());
    // One write keeps the lines of concurrent tests apart.
    let written = match std::env::var_os("TRUED_TEST_SKIPS") {
        Some(path) => File::options()
            .create(true)
            .append(true)
            .open(path)
            .and_then(|mut file| file.write_all(format!("{reason}\t{test}\n").as_bytes())),
        None => std::io::stderr().write_all(format!("skipped {test}: {reason}\n").as_bytes()),
    };
    written.expect("failed to report a skip");
}
