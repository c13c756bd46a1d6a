//! The in-memory queue of one webhook, which delivers its events in order.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_model::backoff::Backoff;
use trued_model::event::{FleetEvent, FleetEventKind, GoalFilter};
use trued_model::rng::Rng;

use super::{WebhookClient, WebhookSettingsError};
use crate::WebhookSettings;

/// Maximum queued events. Each is at most a few kilobytes.
const QUEUE_CAPACITY: usize = 1_000;
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_mins(5));
/// Time after which an event is dropped and the next one is sent.
const RETRY_PERIOD: Duration = Duration::from_hours(1);

/// Request body.
#[derive(Serialize)]
struct WebhookPayload<'a> {
    /// Delivery ID, identical across retries.
    id: String,
    fleet: &'a str,
    #[serde(flatten)]
    event: &'a FleetEvent,
    /// Earlier events that were dropped because the queue was full or delivery kept failing.
    missed: u64,
}

/// Pending events of one webhook, with its counts of dropped events and started deliveries.
#[derive(Default)]
struct QueueState {
    events: VecDeque<FleetEvent>,
    missed: u64,
    sequence: u64,
}

/// Delivery queue of one webhook.
pub(super) struct WebhookQueue {
    pub(super) client: WebhookClient,
    subscribed: Vec<FleetEventKind>,
    filter: GoalFilter,
    fleet: String,
    rng: Arc<Rng>,
    backoff: Backoff,
    state: Mutex<QueueState>,
    wake: Notify,
}

impl WebhookQueue {
    pub fn new(
        webhook: &WebhookSettings,
        fleet: &str,
        rng: Arc<Rng>,
    ) -> Result<Self, WebhookSettingsError> {
        Ok(Self {
            client: WebhookClient::new(webhook)?,
            subscribed: webhook.events.clone(),
            filter: webhook.goal_filter(),
            fleet: fleet.to_owned(),
            rng,
            backoff: BACKOFF,
            state: Mutex::default(),
            wake: Notify::new(),
        })
    }

    /// Shortens the retry backoff for tests.
    #[cfg(test)]
    pub const fn with_fast_retries(mut self) -> Self {
        self.backoff.first = Duration::from_millis(2);
        self
    }

    /// Queues an event if the webhook subscribes to its kind and goal. Counts it as dropped if the
    /// queue is full.
    pub fn enqueue(&self, event: &FleetEvent) {
        let accepts = |goal: &str| self.filter.accepts(goal, event.severity);
        if !self.subscribed.contains(&event.event) || !event.goal.as_deref().is_none_or(accepts) {
            return;
        }
        let mut state = self.state.lock();
        if state.events.len() < QUEUE_CAPACITY {
            state.events.push_back(event.clone());
            self.wake.notify_one();
        } else {
            state.missed += 1;
        }
    }

    /// Delivers events sequentially until stopped.
    pub async fn run(&self, stop: CancellationToken) {
        loop {
            let next = self.state.lock().events.pop_front();
            let delivery = async {
                match next {
                    Some(next) => self.deliver(&next).await,
                    None => self.wake.notified().await,
                }
            };
            if stop.run_until_cancelled(delivery).await.is_none() {
                return;
            }
        }
    }

    /// Retries until the event is accepted or the retry period ends.
    async fn deliver(&self, event: &FleetEvent) {
        let missed = std::mem::take(&mut self.state.lock().missed);
        let sequence = {
            let mut state = self.state.lock();
            state.sequence += 1;
            state.sequence
        };
        let id = format!("{}-{}-{sequence}", event.event, event.at.as_millis());
        let message = WebhookPayload { id, fleet: &self.fleet, event, missed };
        let Ok(body) = serde_json::to_vec(&message) else { return };

        let start = Instant::now();
        let webhook = &self.client.name;
        for retry in 0.. {
            let Err(error) = self.client.post(&message.id, &body).await else { return };
            if start.elapsed() > RETRY_PERIOD {
                tracing::warn!(
                    webhook,
                    error,
                    "webhook delivery failed for an hour; dropping the event"
                );
                // The receiver never saw the count in this payload, so the next one repeats it.
                self.state.lock().missed += missed + 1;
                return;
            }
            if retry == 0 {
                tracing::warn!(webhook, error, "webhook delivery failed; retrying");
            } else {
                tracing::debug!(webhook, error, "webhook delivery failed again");
            }
            tokio::time::sleep(self.rng.jitter(self.backoff.delay(retry))).await;
        }
    }
}
