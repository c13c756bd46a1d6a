//! Buffers messages for other processes until the transport sends them.
//!
//! The buffer is bounded: attempt IDs up to the window size (the oldest are dropped), one dispatch
//! request and one event of each kind. Adding never blocks or fails. Undeliverable messages are
//! dropped, which is harmless because every process also polls the database.

use parking_lot::Mutex;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{Notify, watch};
use trued_model::Timestamp;
use trued_model::goal::GoalEvent;
use trued_model::id::AttemptId;
use trued_runtime::clock;

/// Status of the transport.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TransportStatus {
    /// No send has completed yet.
    Unknown,
    /// The last send succeeded.
    Up,
    /// The last send failed.
    Down {
        /// Start of the outage, by the local clock.
        since: Timestamp,
        /// The latest error message.
        reason: String,
    },
}

/// Counts of sent and dropped notifications.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DeliveryCounts {
    /// Accepted by the transport.
    pub sent: u64,
    /// Dropped because the transport was down or the window was full.
    pub lost: u64,
}

/// The send buffer of one process. Clones share it.
#[derive(Debug, Clone)]
pub struct SendBuffer {
    inner: Arc<Inner>,
}

/// State shared by the clones of a [`SendBuffer`].
#[derive(Debug)]
struct Inner {
    window: usize,
    pending: Mutex<MessageBatch>,
    filled: Notify,
    transport_status: watch::Sender<TransportStatus>,
    sent: AtomicU64,
    lost: AtomicU64,
}

/// The messages sent in one batch.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct MessageBatch {
    /// IDs of claimable attempts.
    pub(super) ids: VecDeque<i64>,
    /// Whether a dispatch round was requested.
    pub(super) dispatch: bool,
    /// Events that were raised.
    pub(super) events: BTreeSet<GoalEvent>,
}

impl MessageBatch {
    fn is_empty(&self) -> bool {
        self.ids.is_empty() && !self.dispatch && self.events.is_empty()
    }
}

impl SendBuffer {
    /// Creates an empty send buffer that holds at most `window` IDs.
    pub fn new(window: usize) -> Self {
        let inner = Inner {
            window: window.max(1),
            pending: Mutex::default(),
            filled: Notify::new(),
            transport_status: watch::Sender::new(TransportStatus::Unknown),
            sent: AtomicU64::new(0),
            lost: AtomicU64::new(0),
        };
        Self { inner: Arc::new(inner) }
    }

    pub fn transport_status(&self) -> TransportStatus {
        self.inner.transport_status.borrow().clone()
    }

    /// Returns the notification counts since startup.
    pub fn delivery_counts(&self) -> DeliveryCounts {
        DeliveryCounts {
            sent: self.inner.sent.load(Ordering::Relaxed),
            lost: self.inner.lost.load(Ordering::Relaxed),
        }
    }

    /// Maximum number of IDs buffered here and in the transport.
    pub(super) fn window(&self) -> usize {
        self.inner.window
    }

    /// Queues notifications, dropping the oldest if the window is full.
    pub(super) fn notify(&self, ids: &[AttemptId]) {
        let dropped = self.update(|pending| {
            pending.ids.extend(ids.iter().map(|id| id.0));
            let excess = pending.ids.len().saturating_sub(self.inner.window);
            pending.ids.drain(..excess);
            excess
        });
        self.record_delivery(0, dropped);
    }

    pub(super) fn dispatch(&self) {
        self.update(|pending| pending.dispatch = true);
    }

    pub(super) fn raise(&self, event: GoalEvent) {
        self.update(|pending| pending.events.insert(event));
    }

    /// Waits until the send buffer is not empty, then takes its contents.
    pub(super) async fn take(&self) -> MessageBatch {
        loop {
            let filled = self.inner.filled.notified();
            let batch = self.update(std::mem::take);
            if !batch.is_empty() {
                return batch;
            }
            filled.await;
        }
    }

    /// Adds to the counts of sent and dropped notifications.
    pub(super) fn record_delivery(&self, sent: usize, lost: usize) {
        self.inner.sent.fetch_add(sent as u64, Ordering::Relaxed);
        self.inner.lost.fetch_add(lost as u64, Ordering::Relaxed);
    }

    /// Marks the transport as up. Returns `true` if the status changed.
    pub(super) fn mark_up(&self) -> bool {
        self.inner.transport_status.send_replace(TransportStatus::Up) != TransportStatus::Up
    }

    /// Marks the transport as down. Returns `true` if it was not already down.
    pub(super) fn mark_down(&self, reason: &str) -> bool {
        let now = clock::now();
        self.inner.transport_status.send_if_modified(|transport_status| {
            let reason = reason.to_owned();
            if let TransportStatus::Down { reason: last, .. } = transport_status {
                // Keep the start time of the outage.
                *last = reason;
                return false;
            }
            *transport_status = TransportStatus::Down { since: now, reason };
            true
        })
    }

    /// Applies `change` to the pending batch and wakes the sender if the batch is not empty.
    fn update<T>(&self, change: impl FnOnce(&mut MessageBatch) -> T) -> T {
        let mut pending = self.inner.pending.lock();
        let result = change(&mut pending);
        if !pending.is_empty() {
            self.inner.filled.notify_one();
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    fn ids(range: std::ops::Range<i64>) -> Vec<AttemptId> {
        range.map(AttemptId).collect()
    }

    #[tokio::test]
    async fn messages_are_taken_exactly_once() {
        let send_buffer = SendBuffer::new(10);
        assert!(send_buffer.take().now_or_never().is_none());
        send_buffer.notify(&ids(1..3));
        send_buffer.dispatch();
        let batch = send_buffer.take().now_or_never().unwrap();
        assert_eq!(batch.ids.as_slices().0, &[1, 2][..]);
        assert!(batch.dispatch);
        assert!(send_buffer.take().now_or_never().is_none());
    }

    #[tokio::test]
    async fn overflow_drops_and_counts_oldest_ids() {
        let send_buffer = SendBuffer::new(3);
        send_buffer.notify(&ids(1..3));
        send_buffer.notify(&ids(3..6));
        assert_eq!(send_buffer.take().await.ids, [3, 4, 5]);
        assert_eq!(send_buffer.delivery_counts(), DeliveryCounts { sent: 0, lost: 2 });
    }

    #[test]
    fn reports_only_status_changes_and_keeps_outage_start() {
        let send_buffer = SendBuffer::new(1);
        assert!(send_buffer.mark_down("refused"));
        let TransportStatus::Down { since, .. } = send_buffer.transport_status() else { panic!() };
        assert!(!send_buffer.mark_down("timed out"));
        assert_eq!(
            send_buffer.transport_status(),
            TransportStatus::Down { since, reason: "timed out".into() }
        );
        assert!(send_buffer.mark_up() && !send_buffer.mark_up());
    }
}
