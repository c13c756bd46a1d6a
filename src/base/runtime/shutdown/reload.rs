//! Schedules the reloading of watched files: periodically, and immediately on request.

use std::time::Duration;
use tokio::sync::Notify;

static RELOAD_REQUESTED: Notify = Notify::const_new();

/// Wakes every task in this process that is waiting to reload a file.
pub fn request_reload() {
    RELOAD_REQUESTED.notify_waiters();
}

/// Waits for `interval` or until [`request_reload`] is called.
pub async fn wait_for_reload(interval: Duration) {
    tokio::select! {
        () = tokio::time::sleep(interval) => {}
        () = RELOAD_REQUESTED.notified() => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reload_request_wakes_waiters() {
        let waits =
            tokio::time::timeout(Duration::from_secs(20), wait_for_reload(Duration::from_hours(1)));
        let (result, ()) = tokio::join!(waits, async { request_reload() });
        result.unwrap();
    }
}
