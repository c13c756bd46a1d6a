//! Queueing and delivery of events for one webhook.

use trued_runtime::clock;
use trued_config::WebhookConfig;
use trued_model::rng::Rng;
use trued_model::event::{FleetEvent, FleetEventKind};
use trued_model::hmac::{hex, hmac};
use serde::Serialize;
use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Name of the header that carries the timestamp and the HMAC of the timestamp and body.
pub const SIGNATURE_HEADER: &str = "trued-signature";

/// Maximum queued events. Each is at most a few kilobytes.
const QUEUE_CAPACITY: usize = 1_000;
/// Request timeout. The constants below are the bounds of the exponential backoff.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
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

#[derive(Default)]
struct QueueState {
    events: VecDeque<FleetEvent>,
    missed: u64,
    sequence: u64,
}

/// Delivery queue of one webhook.
pub struct WebhookQueue {
    name: String,
    url: reqwest::Url,
    secret_file: PathBuf,
    events: Vec<FleetEventKind>,
    fleet: String,
    http: reqwest::Client,
    rng: Arc<Rng>,
    initial_backoff: Duration,
    state: Mutex<QueueState>,
    wake: Notify,
}

/// `t=SECONDS,v1=SUM`: HMAC-SHA256 over `SECONDS.BODY`.
#[must_use]
pub fn signature(key: &[u8], seconds: i64, body: &[u8]) -> String {
    let signed = [seconds.to_string().as_bytes(), b".", body].concat();
    format!("t={seconds},v1={}", hex(&hmac(key, &signed)))
}

impl WebhookQueue {
    /// Creates an empty queue.
    ///
    /// # Errors
    /// Fails if the URL is invalid or the HTTP client cannot be built.
    pub fn new(webhook: &WebhookConfig, fleet: &str, rng: Arc<Rng>) -> Result<Self, String> {
        let http = reqwest::Client::builder()
            .timeout(REQUEST_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .build()
            .map_err(|error| format!("webhooks.{}: {error}", webhook.name))?;
        Ok(Self {
            url: webhook.url.parse().map_err(|error| format!("webhooks.{}.url: {error}", webhook.name))?,
            name: webhook.name.clone(),
            secret_file: webhook.secret_file.clone(),
            events: webhook.events.clone(),
            fleet: fleet.to_owned(),
            http,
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
        let mut state = self.state();
        if state.events.len() < QUEUE_CAPACITY {
            state.events.push_back(event.clone());
            self.wake.notify_one();
        } else {
            state.missed += 1;
        }
    }

    fn state(&self) -> std::sync::MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Delivers events sequentially until stopped.
    pub async fn run(&self, stop: CancellationToken) {
        loop {
            let next = self.state().events.pop_front();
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
    async fn deliver(&self, what: &FleetEvent) {
        let (missed, sequence) = {
            let mut state = self.state();
            state.sequence += 1;
            (std::mem::take(&mut state.missed), state.sequence)
        };
        let id = format!("{}-{}-{sequence}", what.event, what.at);
        let message = WebhookPayload { id, fleet: &self.fleet, event: what, missed };
        let Ok(body) = serde_json::to_vec(&message) else { return };
        let (start, mut backoff) = (Instant::now(), self.initial_backoff);
        loop {
            let Err(error) = self.post(&message.id, &body).await else { return };
            if start.elapsed() > RETRY_PERIOD {
                tracing::warn!(webhook = self.name, error, "webhook delivery failed for an hour; dropping the event");
                self.state().missed += missed + 1;
                return;
            }
            tracing::debug!(webhook = self.name, error, "webhook delivery failed; retrying");
            tokio::time::sleep(self.rng.jitter(backoff)).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    /// Makes one delivery attempt. Rereads the key, because its file may have changed.
    async fn post(&self, id: &str, body: &[u8]) -> Result<(), String> {
        let path = &self.secret_file;
        let key = tokio::fs::read(path).await.map_err(|error| format!("{}: {error}", path.display()))?;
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
        // The URL is also a secret.
        let response = request.send().await.map_err(|error| error.without_url().to_string())?;
        if response.status().is_success() { Ok(()) } else { Err(format!("the receiver returned {}", response.status())) }
    }
}
