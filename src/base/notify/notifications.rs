//! Notifications that wake workers when an attempt may be claimable.

use super::SendBuffer;
use futures::FutureExt as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use trued_model::id::AttemptId;

/// Interval at which a waiting listener signals that it is idle.
const IDLE_SIGNAL_INTERVAL: Duration = Duration::from_millis(500);

/// Sends and receives notifications. Clones share state.
///
/// Within a process, listeners watch a counter. Notifications are never lost, but they coalesce: a
/// thousand of them wake a listener once. Other processes are notified through the send buffer, if
/// there is one.
#[derive(Debug, Clone)]
pub struct AttemptNotifier {
    counter: Arc<watch::Sender<u64>>,
    idle: Arc<Notify>,
    send_buffer: Option<SendBuffer>,
}

impl AttemptNotifier {
    /// Creates a notifier for this process only. Workers in other processes find attempts by
    /// polling.
    pub fn in_process() -> Self {
        Self::with_send_buffer(None)
    }

    /// Creates a notifier that also forwards to other processes through the send buffer.
    pub fn with_send_buffer(send_buffer: Option<SendBuffer>) -> Self {
        Self { counter: Arc::new(watch::Sender::new(0)), idle: Arc::default(), send_buffer }
    }

    /// Wakes all local listeners and queues the attempt IDs for a listener in another process.
    pub fn notify(&self, ids: &[AttemptId]) {
        self.wake_local();
        if let Some(send_buffer) = &self.send_buffer {
            send_buffer.notify(ids);
        }
    }

    /// Subscribes to all future notifications.
    pub fn listen(&self) -> NotificationListener {
        NotificationListener { counter: self.counter.subscribe(), idle: Arc::clone(&self.idle) }
    }

    /// Wakes all local listeners.
    fn wake_local(&self) {
        self.counter.send_modify(|count| *count = count.wrapping_add(1));
    }

    /// Like [`AttemptNotifier::wake_local`], for a notification from another process. Also clears
    /// any pending idle signal, because the listener is now busy.
    pub(super) fn wake_from_remote(&self) {
        let _ = self.idle.notified().now_or_never();
        self.wake_local();
    }

    /// Waits until a listener is idle.
    pub(super) async fn wait_for_idle_listener(&self) {
        self.idle.notified().await;
    }
}

/// A subscription to an [`AttemptNotifier`]. It counts as idle while it waits.
#[derive(Debug, Clone)]
pub struct NotificationListener {
    counter: watch::Receiver<u64>,
    idle: Arc<Notify>,
}

impl NotificationListener {
    /// Waits for an unseen notification. Never returns once all senders are dropped.
    pub async fn notified(&mut self) {
        loop {
            // Repeat the idle signal, because each blocking pop on the remote queue is
            // time-limited.
            self.idle.notify_one();
            match tokio::time::timeout(IDLE_SIGNAL_INTERVAL, self.counter.changed()).await {
                Ok(Ok(())) => return,
                Ok(Err(_)) => std::future::pending().await,
                Err(_) => {}
            }
        }
    }

    /// Marks all notifications so far as seen. Call this before querying the database, so that one
    /// arriving during the query is not lost.
    pub fn mark_seen(&mut self) {
        self.counter.mark_unchanged();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn notification_before_wait_is_received() {
        let notifier = AttemptNotifier::in_process();
        let mut listener = notifier.listen();
        notifier.notify(&[]);
        notifier.notify(&[]);
        assert!(listener.notified().now_or_never().is_some());
        assert!(listener.notified().now_or_never().is_none(), "two notifications should coalesce");
    }

    #[tokio::test]
    async fn only_unseen_notifications_wake_listener() {
        let notifier = AttemptNotifier::in_process();
        let mut listener = notifier.listen();
        notifier.notify(&[]);
        listener.mark_seen();
        assert!(listener.notified().now_or_never().is_none());
        notifier.notify(&[]);
        assert!(listener.notified().now_or_never().is_some());
    }

    #[tokio::test]
    async fn listener_is_idle_until_remote_notification() {
        let notifier = AttemptNotifier::in_process();
        let mut listener = notifier.listen();
        let idle_signals = async {
            for _ in 0..3 {
                notifier.wait_for_idle_listener().await;
            }
        };
        tokio::select! {
            () = listener.notified() => panic!("no notification was sent"),
            () = idle_signals => {}
        }
        assert!(listener.notified().now_or_never().is_none());
        notifier.wake_from_remote();
        assert!(
            notifier.wait_for_idle_listener().now_or_never().is_none(),
            "the listener should be busy"
        );
        assert!(listener.notified().now_or_never().is_some());
    }

    #[tokio::test]
    async fn wakes_every_listener() {
        let notifier = AttemptNotifier::in_process();
        let mut listeners: Vec<_> = (0..3).map(|_| notifier.listen()).collect();
        notifier.notify(&[]);
        for listener in &mut listeners {
            assert!(listener.notified().now_or_never().is_some());
        }
    }
}
