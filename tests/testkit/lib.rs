//! Set-up code that the tests of several crates share.
//!
//! This crate depends only on the base crates, `git`, `rpc` and `revisions`, so that it compiles
//! early.
//!
//! Tests run as threads of one process (`cargo test`) or as one process each (`cargo nextest`), so
//! nothing here may rely on a static to keep tests apart.

#![allow(clippy::expect_used, clippy::unwrap_used, reason = "a panic fails the test")]

pub mod agent;
pub mod browser;
pub mod corruption;
pub mod description;
pub mod engine;
pub mod fault_proxy;
pub mod fleet;
pub mod git;
pub mod goals;
pub mod history;
pub mod http;
pub mod http_backend;
pub mod jwt;
pub mod markdown;
pub mod mtls;
pub mod placement;
pub mod plans;
pub mod policy;
pub mod port;
pub mod postgres;
pub mod process;
pub mod proxy;
pub mod recipes;
pub mod redis;
pub mod reference;
pub mod rng;
pub mod s3;
pub mod source;
pub mod ssh;
pub mod up;
mod wait;

// Enables the features that proptest and insta need in every workspace build, so that the tests
// reuse the crates that `script/run` compiled.
use regex_syntax as _;
use similar as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
pub use trued_db::testing::skip;
use trued_runtime::recovery_key::RecoveryKeys;
pub use wait::{holds_within, wait_for, wait_until, wait_until_async, wait_until_with_diagnostics};

/// Whether this is a run of `script/test --full`.
pub fn is_full_run() -> bool {
    std::env::var_os("TRUED_TEST_FULL").is_some()
}

/// Whether the long, exhaustive test variants are enabled.
pub fn is_long() -> bool {
    std::env::var_os("TRUED_TEST_LONG").is_some()
}

/// Triples a documented time limit to allow for parallel tests. With `TRUED_TEST_LONG` the machine
/// is otherwise idle, so the exact limit applies.
pub fn scaled_timeout(timeout: Duration) -> Duration {
    if is_long() { timeout } else { timeout * 3 }
}

/// The recovery key of every test fleet that does not create its own.
pub fn recovery_keys() -> RecoveryKeys {
    RecoveryKeys::from_secret([1; 32])
}

/// Provides [`recovery_keys`] to the components whose credentials files are in `directory`.
pub fn write_recovery_key(directory: &Path) {
    std::fs::write(directory.join("recovery.key"), recovery_keys().to_file()).expect("write key");
}

/// Shorthand for `Duration::from_secs`.
pub const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Writes the current thread's log, including debug lines, to `path` until the result is dropped.
pub fn log_to_file(path: &Path) -> impl Sized + use<> {
    // While only one subscriber exists, a test on another thread can disable a log statement for
    // all threads by reaching it first.
    let second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::DEBUG)
        .with_ansi(false)
        .with_writer(Arc::new(std::fs::File::create(path).expect("create log file")))
        .finish();
    (tracing::subscriber::set_default(subscriber), second)
}
