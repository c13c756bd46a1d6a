//! Priorities for journald, which otherwise stores every line of a service as `info`.

use std::os::fd::AsFd;

use tracing::Level;

/// Returns the prefix that gives a line on `stream` its priority, as in `sd-daemon(3)`. It is empty
/// unless the stream is the journal.
pub fn priority_prefix(stream: impl AsFd, level: Level) -> &'static str {
    // A process inherits the variable even if its output is redirected.
    let is_journal = std::env::var("JOURNAL_STREAM").is_ok_and(|journal| {
        rustix::fs::fstat(stream)
            .is_ok_and(|stat| journal == format!("{}:{}", stat.st_dev, stat.st_ino))
    });
    match level {
        _ if !is_journal => "",
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        _ => "<7>",
    }
}
