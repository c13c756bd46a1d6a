//! Detects a long-running operation that makes no progress although its agent still responds.

use trued_model::wire::OperationProgress;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Completes when progress has not changed for `timeout`. Repeated identical updates do not count,
/// because an agent reports every second even if its operation hangs.
pub async fn stalled(mut progress: watch::Receiver<Option<OperationProgress>>, timeout: Duration) {
    let mut last = progress.borrow_and_update().clone();
    let mut deadline = Instant::now() + timeout;
    loop {
        match tokio::time::timeout_at(deadline, progress.changed()).await {
            Err(_) => return,
            Ok(Err(_)) => return tokio::time::sleep_until(deadline).await,
            Ok(Ok(())) => {
                let current = progress.borrow_and_update().clone();
                if current != last {
                    last = current;
                    deadline = Instant::now() + timeout;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_changed_progress_resets_timeout() {
        let timeout = Duration::from_millis(400);
        let (sender, receiver) = watch::channel(None);
        let moving = async {
            for bytes in 0.. {
                tokio::time::sleep(Duration::from_millis(50)).await;
                let bytes = i64::min(bytes, 10);
                sender.send_replace(Some(OperationProgress { phase: "copying packs".into(), bytes, total: 100 }));
            }
        };
        let started = Instant::now();
        let ended = async {
            tokio::select! { () = stalled(receiver, timeout) => {}, () = moving => {} }
        };
        tokio::time::timeout(Duration::from_secs(20), ended).await.unwrap();
        assert!(started.elapsed() >= Duration::from_millis(11 * 50) + timeout);
    }
}
