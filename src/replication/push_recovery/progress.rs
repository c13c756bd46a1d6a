//! Forwards catch-up progress and detects stalls.

use trued_rpc::stalled;
use trued_model::wire::OperationProgress;
use std::time::Duration;
use tokio::sync::watch;

/// Forwards one replica's progress changes until its call ends. Agents report every second even
/// when hung, so each replica is compared with its own last report. Otherwise alternating reports
/// from two hung replicas would look like progress.
pub(super) async fn forward_progress(
    mut updates: watch::Receiver<Option<OperationProgress>>,
    to: Option<&watch::Sender<Option<OperationProgress>>>,
) {
    let mut last = None;
    while updates.changed().await.is_ok() {
        let current = updates.borrow_and_update().clone();
        if current != last {
            if let Some(to) = to {
                to.send_replace(current.clone());
            }
            last = current;
        }
    }
}

/// Completes when there has been no progress for the timeout. Never completes without one.
pub(super) async fn wait_for_stall(updates: watch::Receiver<Option<OperationProgress>>, timeout: Option<Duration>) {
    match timeout {
        Some(timeout) => stalled(updates, timeout).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn forwards_progress_but_not_repeats_from_hung_replicas() {
        let (to, mut received) = watch::channel(None);
        let ((one, of_one), (two, of_two)) = (watch::channel(None), watch::channel(None));
        let copying = |bytes| Some(OperationProgress { phase: "copying packs".into(), bytes, total: 9 });
        let reporting = async {
            let mut changes = Vec::new();
            for (first, second) in [(1, 5), (1, 5), (1, 5), (2, 5), (2, 5)] {
                one.send_replace(copying(first));
                two.send_replace(copying(second));
                // Let both forwarders run before checking.
                for _ in 0..10 {
                    tokio::task::yield_now().await;
                }
                changes.push(received.has_changed().unwrap());
                received.mark_unchanged();
            }
            drop((one, two));
            changes
        };
        let (changes, (), ()) = tokio::join!(reporting, forward_progress(of_one, Some(&to)), forward_progress(of_two, Some(&to)));
        assert_eq!(changes, [true, false, false, true, false]);
    }
}
