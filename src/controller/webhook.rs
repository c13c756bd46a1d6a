//! Webhooks: sends a signed POST for each event to the configured receivers.
//!
//! Events are read from the database, so the controller loops never wait for delivery. A lease
//! selects one controller to send them. Each webhook has its own queue, which delivers events in
//! order, one at a time, and retries a failed event for an hour. The queue is bounded, and the next
//! event reports how many were dropped. It exists only in memory: events queued at shutdown are not
//! resent, but the underlying data remains in the database.

mod delivery;
mod cursor;

pub use delivery::{SIGNATURE_HEADER, signature};

use trued_config::WebhookConfig;
use trued_db::{Database, leases};
use trued_model::rng::Rng;
use trued_runtime::shutdown::Shutdown;
use delivery::WebhookQueue;
use cursor::EventCursor;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Polling interval for new events. The constant below is the lease TTL.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const LEASE_TTL_MS: i64 = 15_000;

/// Polls for events and passes them to the webhook queues.
pub struct WebhookDispatcher {
    /// Database from which events are read.
    pub database: Database,
    /// Configured receivers.
    pub webhooks: Vec<WebhookConfig>,
    /// Fleet ID, which lets a receiver distinguish fleets.
    pub fleet: String,
    /// Lease holder name, unique to each start.
    pub holder: String,
    /// Randomness for jitter.
    pub rng: Arc<Rng>,
}

impl WebhookDispatcher {
    /// Spawns the delivery tasks and the polling loop. Does nothing if no webhooks are configured.
    ///
    /// # Errors
    /// Fails if a URL is invalid or the HTTP client cannot be built.
    pub fn start(self, tasks: &Shutdown) -> Result<(), String> {
        if self.webhooks.is_empty() {
            return Ok(());
        }
        let mut queues = Vec::new();
        for webhook in &self.webhooks {
            let queue = Arc::new(WebhookQueue::new(webhook, &self.fleet, Arc::clone(&self.rng))?);
            let handle = Arc::clone(&queue);
            tasks.spawn("webhook", move |stop| {
                let handle = Arc::clone(&handle);
                async move { handle.run(stop).await }
            });
            queues.push(queue);
        }
        let (dispatcher, queues) = (Arc::new(self), Arc::new(queues));
        tasks.spawn("webhooks", move |stop| {
            let (dispatcher, queues) = (Arc::clone(&dispatcher), Arc::clone(&queues));
            async move { dispatcher.poll(&queues, stop).await }
        });
        Ok(())
    }

    async fn poll(&self, queues: &[Arc<WebhookQueue>], stop: CancellationToken) {
        // A controller that takes over reports only events from that point on.
        let mut cursor: Option<EventCursor> = None;
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                () = tokio::time::sleep(self.rng.jitter(POLL_INTERVAL)) => {}
            }
            match leases::acquire(&self.database, "webhooks", &self.holder, LEASE_TTL_MS).await {
                Ok(true) => {}
                Ok(false) => {
                    cursor = None;
                    continue;
                }
                Err(_) => continue,
            }
            let result = match &mut cursor {
                Some(cursor) => cursor.new_events(&self.database).await,
                None => EventCursor::at_current(&self.database).await.map(|initial| {
                    cursor = Some(initial);
                    Vec::new()
                }),
            };
            match result {
                Ok(events) => {
                    for event in &events {
                        for queue in queues {
                            queue.enqueue(event);
                        }
                    }
                }
                Err(error) => {
                    tracing::debug!(
                        error = &error as &dyn std::error::Error,
                        "failed to poll webhook events"
                    );
                }
            }
        }
        let _ = leases::release(&self.database, "webhooks", &self.holder).await;
    }
}

#[cfg(test)]
mod tests;
