//! Webhooks: sends a signed POST for each event to the configured receivers.
//!
//! Events are read from the database, so the controller loops never wait for delivery. A lease
//! selects one controller to send them. Each webhook has its own queue, which delivers events in
//! order, one at a time, and retries a failed event for an hour. The queue is bounded, and the next
//! event reports how many were dropped. It exists only in memory: events queued at shutdown are not
//! resent, but the underlying data remains in the database.
//!
//! Push events must not be lost, so they bypass the queue; see the `pushes` module.

mod cursor;
mod pushes;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_db::{Database, leases};
use trued_model::event::{FleetEvent, FleetEventKind};
use trued_model::hmac::hmac;
use trued_model::rng::Rng;
use trued_runtime::clock;
use trued_runtime::http::{TrustedRoots, client_builder, describe_error};
use trued_runtime::shutdown::Shutdown;

use cursor::EventCursor;
use pushes::PushSender;

/// Polling interval for new events.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Time after which another controller takes over from a dead one.
const LEASE_TTL_MS: i64 = 15_000;

/// Settings of one webhook.
#[derive(Debug, Clone)]
pub struct WebhookSettings {
    /// Webhook name.
    pub name: String,
    /// URL that events are posted to. It is often a secret.
    pub url: String,
    /// File with the signing key.
    pub secret_file: PathBuf,
    /// Event kinds to deliver.
    pub events: Vec<FleetEventKind>,
    /// Certificate authorities trusted for an HTTPS URL.
    pub roots: TrustedRoots,
}

/// Polls for events and passes them to the webhook queues.
pub struct WebhookDispatcher {
    /// Database from which events are read.
    pub database: Database,
    /// Configured receivers.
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
    ///
    /// # Errors
    /// Fails if a URL is invalid or the HTTP client cannot be built.
    pub fn start(self, tasks: &Shutdown) -> Result<(), WebhookSettingsError> {
        if self.webhooks.is_empty() {
            return Ok(());
        }
        let (dispatcher, mut queues) = (Arc::new(self), Vec::new());
        for webhook in &dispatcher.webhooks {
            let rng = Arc::clone(&dispatcher.rng);
            let queue = Arc::new(WebhookQueue::new(webhook, &dispatcher.fleet, rng)?);
            if webhook.events.contains(&FleetEventKind::Push) {
                let client = queue.client.clone();
                let sender = PushSender { dispatcher: Arc::clone(&dispatcher), client };
                tasks.spawn("push-events", move |stop| sender.clone().run(stop));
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

/// Name of the header that carries the timestamp and the HMAC of the timestamp and body.
pub const SIGNATURE_HEADER: &str = "trued-signature";

/// Maximum queued events. Each is at most a few kilobytes.
const QUEUE_CAPACITY: usize = 1_000;
/// Timeout for one delivery attempt.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before the first retry. It doubles up to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_mins(5);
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

/// Signs and posts requests to one webhook.
#[derive(Clone)]
struct WebhookClient {
    name: String,
    url: reqwest::Url,
    secret_file: PathBuf,
    http: reqwest::Client,
}

/// Delivery queue of one webhook.
struct WebhookQueue {
    client: WebhookClient,
    events: Vec<FleetEventKind>,
    fleet: String,
    rng: Arc<Rng>,
    initial_backoff: Duration,
    state: Mutex<QueueState>,
    wake: Notify,
}

/// Returns the signature header `t=SECONDS,v1=SUM`, where `SUM` is the HMAC-SHA256 of
/// `SECONDS.BODY`.
#[must_use]
pub fn signature(key: &[u8], seconds: i64, body: &[u8]) -> String {
    let signed = [seconds.to_string().as_bytes(), b".", body].concat();
    format!("t={seconds},v1={}", hex::encode(hmac(key, &signed)))
}

impl WebhookQueue {
    /// Creates an empty queue.
    ///
    /// # Errors
    /// Fails if the URL is invalid or the HTTP client cannot be built.
    pub fn new(
        webhook: &WebhookSettings,
        fleet: &str,
        rng: Arc<Rng>,
    ) -> Result<Self, WebhookSettingsError> {
        let invalid = |suffix: &str, error: &dyn std::fmt::Display| WebhookSettingsError {
            key: format!("{}{suffix}", webhook.name),
            reason: error.to_string(),
        };
        let url = reqwest::Url::parse(&webhook.url).map_err(|error| invalid(".url", &error))?;
        let http = client_builder(&url, &webhook.roots)
            .and_then(|builder| Ok(builder.timeout(REQUEST_TIMEOUT).build()?))
            .map_err(|error| invalid("", &error))?;
        let (name, secret_file) = (webhook.name.clone(), webhook.secret_file.clone());
        Ok(Self {
            client: WebhookClient { name, url, secret_file, http },
            events: webhook.events.clone(),
            fleet: fleet.to_owned(),
            rng,
            initial_backoff: INITIAL_BACKOFF,
            state: Mutex::default(),
            wake: Notify::new(),
        })
    }

    /// Shortens the retry backoff for tests.
    #[cfg(test)]
    pub const fn with_fast_retries(mut self) -> Self {
        self.initial_backoff = Duration::from_millis(2);
        self
    }

    /// Queues an event if the webhook subscribes to its kind. Counts it as dropped if the queue is
    /// full.
    pub fn enqueue(&self, event: &FleetEvent) {
        if !self.events.contains(&event.event) {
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
            tokio::select! {
                () = stop.cancelled() => return,
                () = delivery => {}
            }
        }
    }

    /// Retries until the event is accepted or the retry period ends.
    async fn deliver(&self, event: &FleetEvent) {
        let (missed, sequence) = {
            let mut state = self.state.lock();
            state.sequence += 1;
            (std::mem::take(&mut state.missed), state.sequence)
        };
        let id = format!("{}-{}-{sequence}", event.event, event.at);
        let message = WebhookPayload { id, fleet: &self.fleet, event, missed };
        let Ok(body) = serde_json::to_vec(&message) else { return };
        let (start, mut backoff) = (Instant::now(), self.initial_backoff);
        let (webhook, mut is_first_failure) = (&self.client.name, true);
        loop {
            let Err(error) = self.client.post(&message.id, &body).await else { return };
            if start.elapsed() > RETRY_PERIOD {
                tracing::warn!(
                    webhook,
                    error,
                    "webhook delivery failed for an hour; dropping the event"
                );
                self.state.lock().missed += missed + 1;
                return;
            }
            if std::mem::take(&mut is_first_failure) {
                tracing::warn!(webhook, error, "webhook delivery failed; retrying");
            } else {
                tracing::debug!(webhook, error, "webhook delivery failed again");
            }
            tokio::time::sleep(self.rng.jitter(backoff)).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }
}

impl WebhookClient {
    /// Makes one delivery attempt. Rereads the key, because its file may have changed.
    async fn post(&self, id: &str, body: &[u8]) -> Result<(), String> {
        let path = &self.secret_file;
        let key =
            tokio::fs::read(path).await.map_err(|error| format!("{}: {error}", path.display()))?;
        let key = key.trim_ascii();
        if key.is_empty() {
            return Err(format!("{} is empty", path.display()));
        }
        let request = self
            .http
            .post(self.url.clone())
            .header(reqwest::header::CONTENT_TYPE, "application/json")
            .header("trued-delivery", id)
            .header(SIGNATURE_HEADER, signature(key, clock::now() / 1_000, body))
            .body(body.to_vec());
        let response = request.send().await.map_err(describe_error)?;
        if response.status().is_success() {
            Ok(())
        } else {
            Err(format!("the receiver returned {}", response.status()))
        }
    }
}

#[cfg(test)]
mod tests;
