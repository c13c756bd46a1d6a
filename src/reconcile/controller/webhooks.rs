//! Webhooks: sends a signed POST for each event to the configured receivers.
//!
//! Events are read from the database, so the controller loops never wait for delivery. A lease
//! selects one controller to send them. Each webhook has its own queue, which delivers events in
//! order, one at a time, and retries a failed event for an hour. The queue is bounded, and the next
//! event reports how many were dropped. It exists only in memory: events queued at shutdown are not
//! resent, but the underlying data remains in the database.
//!
//! Pushes and notifications must not be lost, so they bypass the queue; see the `outbox` module.

mod client;
mod cursor;
mod outbox;
mod queue;

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use trued_db::{Database, leases, webhook_events};
use trued_model::event::{FleetEvent, FleetEventKind};
use trued_model::rng::Rng;
use trued_revisions::ActiveDefinitions;
use trued_runtime::periodic::Ticker;
use trued_runtime::shutdown::Shutdown;

use crate::WebhookSettings;
use client::WebhookClient;
use cursor::EventCursor;
use outbox::OutboxSender;
use queue::WebhookQueue;

pub use client::{SIGNATURE_HEADER, signature};

/// Polling interval for new events.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Time after which another controller takes over from a dead one.
const LEASE_TTL: Duration = Duration::from_secs(15);

/// Polls for events and passes them to the webhook queues.
pub struct WebhookDispatcher {
    /// Database from which events are read.
    pub database: Database,
    /// The goals, for their severity.
    pub definitions: ActiveDefinitions,
    pub webhooks: Vec<WebhookSettings>,
    /// Fleet ID, which lets a receiver distinguish fleets.
    pub fleet: String,
    /// Lease holder name, unique to each start.
    pub holder: String,
    /// Randomness for jitter.
    pub rng: Arc<Rng>,
}

/// A webhook that cannot be set up from its configuration.
#[derive(Debug, thiserror::Error)]
#[error("webhooks.{key}: {reason}")]
pub struct WebhookSettingsError {
    key: String,
    reason: String,
}

impl WebhookDispatcher {
    /// Spawns the delivery tasks and the polling loop. Does nothing if no webhooks are configured.
    pub fn start(self, tasks: &Shutdown) -> Result<(), WebhookSettingsError> {
        if self.webhooks.is_empty() {
            return Ok(());
        }
        let dispatcher = Arc::new(self);
        let mut queues = Vec::new();
        for webhook in &dispatcher.webhooks {
            let rng = Arc::clone(&dispatcher.rng);
            let queue = Arc::new(WebhookQueue::new(webhook, &dispatcher.fleet, rng)?);
            for kind in webhook_events::KINDS {
                if !webhook.events.contains(&kind) {
                    continue;
                }
                let sender = OutboxSender {
                    dispatcher: Arc::clone(&dispatcher),
                    client: queue.client.clone(),
                    kind,
                    filter: (kind == FleetEventKind::Notification).then(|| webhook.goal_filter()),
                };
                tasks.spawn("webhook-outbox", move |stop| sender.clone().run(stop));
            }
            let handle = Arc::clone(&queue);
            tasks.spawn("webhook", move |stop| {
                let handle = Arc::clone(&handle);
                async move { handle.run(stop).await }
            });
            queues.push(queue);
        }

        let queues = Arc::new(queues);
        tasks.spawn("webhooks", move |stop| {
            let dispatcher = Arc::clone(&dispatcher);
            let queues = Arc::clone(&queues);
            async move { dispatcher.poll(&queues, stop).await }
        });
        Ok(())
    }

    async fn poll(&self, queues: &[Arc<WebhookQueue>], stop: CancellationToken) {
        // A controller that takes over reports only events from that point on.
        let mut cursor: Option<EventCursor> = None;
        let mut ticker = Ticker::delayed(&stop);
        while ticker.tick(self.rng.jitter(POLL_INTERVAL)).await {
            match leases::acquire(&self.database, "webhooks", &self.holder, LEASE_TTL).await {
                Ok(true) => {}
                Ok(false) => {
                    cursor = None;
                    continue;
                }
                Err(error) => {
                    tracing::debug!(
                        error = &error as &dyn std::error::Error,
                        "cannot acquire the webhook lease"
                    );
                    continue;
                }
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
                    let definitions = self.definitions.current();
                    for event in events {
                        let goal = event.goal.as_ref().and_then(|name| definitions.goals.get(name));
                        let severity = goal.map(|goal| goal.severity.level());
                        let event = FleetEvent { severity, ..event };
                        for queue in queues {
                            queue.enqueue(&event);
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
        // If this fails, the lease expires.
        let _ = leases::release(&self.database, "webhooks", &self.holder).await;
    }
}

#[cfg(test)]
mod tests;
