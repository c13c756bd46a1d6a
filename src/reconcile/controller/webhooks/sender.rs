//! Delivers one queue of a webhook from the outbox, at least once.
//!
//! A lease selects the controller that sends. An event is deleted only after the receiver accepts
//! it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Map, Value, json};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use trued_db::route_leases;
use trued_db::webhook_events::deliveries::{self, WebhookEvent};
use trued_db::webhook_events::subscriptions;
use trued_model::backoff::Backoff;
use trued_model::checksum::RefTarget;
use trued_model::event::{EventQueue, FleetEventKind, GoalFilter};
use trued_model::wire::push::RefCommand;
use trued_runtime::periodic::Ticker;
use trued_runtime::telemetry::with_causes;

use super::client::DeliveryError;
use super::{WebhookClient, WebhookDispatcher};
use crate::lease::LeaderLease;

/// Polling interval while no delivery finishes.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time after which another controller takes over from a dead one.
const LEASE_TTL: Duration = Duration::from_secs(10);
/// Maximum concurrent deliveries from one queue.
const MAX_IN_FLIGHT: u8 = 16;
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_mins(1));

#[derive(Clone)]
pub(super) struct QueueSender {
    pub(super) dispatcher: Arc<WebhookDispatcher>,
    pub(super) client: WebhookClient,
    pub(super) queue: EventQueue,
    /// The kinds in `queue` that the webhook wants.
    pub(super) kinds: Vec<FleetEventKind>,
    pub(super) filter: GoalFilter,
}

impl QueueSender {
    /// Subscribes the webhook, and delivers its events whenever this controller holds the lease.
    pub(super) async fn run(self, stop: CancellationToken) {
        let db = &self.dispatcher.database;
        let name = &self.client.name;
        let holder = &self.dispatcher.holder;
        let mut lease =
            LeaderLease::new(db, &subscriptions::lease_name(name, self.queue), holder, LEASE_TTL);
        // Repeated, so that the subscription returns after a database restore.
        let subscribe = async {
            let mut ticker = Ticker::immediate(&stop);
            while ticker.tick(LEASE_TTL / 2).await {
                if let Err(error) =
                    subscriptions::subscribe(db, name, &self.kinds, &self.filter).await
                {
                    self.log_database_error(&error);
                }
            }
        };
        let deliver = async {
            let mut ticker = Ticker::immediate(&stop);
            while ticker.tick(LEASE_TTL / 5).await {
                if lease.ensure_held().await {
                    lease.run_while_held(self.deliver_due()).await;
                }
            }
        };
        stop.run_until_cancelled(futures::future::join(subscribe, deliver)).await;
        lease.release().await;
    }

    /// Starts deliveries as they become due. Dropping the future aborts them.
    async fn deliver_due(&self) {
        let limit = if self.queue == EventQueue::Fleet { 1 } else { MAX_IN_FLIGHT };
        let mut tasks = JoinSet::new();
        let mut in_flight: HashMap<i64, AbortHandle> = HashMap::new();
        loop {
            // Before the query, which may otherwise return an event that was just delivered.
            in_flight.retain(|_, task| !task.is_finished());
            let db = &self.dispatcher.database;
            let name = &self.client.name;
            let due = deliveries::due(db, name, self.queue, limit)
                .await
                .inspect_err(|error| self.log_database_error(error))
                .unwrap_or_default();
            for event in due {
                if in_flight.len() < usize::from(limit) {
                    in_flight
                        .entry(event.id)
                        .or_insert_with(|| tasks.spawn(self.clone().deliver(event)));
                }
            }
            tokio::select! {
                Some(_) = tasks.join_next() => while tasks.try_join_next().is_some() {},
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Makes one attempt and records its outcome.
    async fn deliver(self, event: WebhookEvent) {
        let db = &self.dispatcher.database;
        // A cached route may still list a replica that missed the push.
        if let Some(repository) = event.repository_id {
            route_leases::wait_for_outdated(db, repository).await;
        }
        let recorded = match self.post(&event).await {
            Ok(()) => match deliveries::acknowledge(db, &event).await {
                Ok(()) => return,
                failed => failed,
            },
            Err(error) => {
                let error = error.to_string();
                if event.failures == 0 {
                    let webhook = &self.client.name;
                    let repository = event.repository.as_deref();
                    tracing::warn!(webhook, repository, error, "webhook delivery failed; retrying");
                }
                let delay = self.dispatcher.rng.jitter(backoff(event.failures));
                deliveries::defer(db, &event, &error, delay).await
            }
        };
        if let Err(error) = recorded {
            self.log_database_error(&error);
        }
        // Holding the slot bounds the rate of failures, however many repositories have events.
        sleep(BACKOFF.first).await;
    }

    async fn post(&self, event: &WebhookEvent) -> Result<(), DeliveryError> {
        // Row IDs can repeat after a database restore, but not with the same time.
        let id = format!("{}-{}-{}", event.event, event.created_at.as_millis(), event.id);
        let body = match &event.payload {
            Some(payload) => self.stored_body(&id, payload)?,
            None => self.push_body(&id, event)?,
        };
        self.client.post(&id, body.as_bytes()).await
    }

    fn stored_body(&self, id: &str, payload: &str) -> Result<String, DeliveryError> {
        let mut body: Map<String, Value> =
            serde_json::from_str(payload).map_err(DeliveryError::InvalidPayload)?;
        body.insert("id".to_owned(), json!(id));
        body.insert("fleet".to_owned(), json!(self.dispatcher.fleet));
        Ok(Value::Object(body).to_string())
    }

    fn push_body(&self, id: &str, event: &WebhookEvent) -> Result<String, DeliveryError> {
        let commands: Vec<RefCommand> =
            serde_json::from_str(&event.commands).map_err(DeliveryError::InvalidRefUpdates)?;
        let describe = |target| match target {
            RefTarget::Object(id) => id,
            RefTarget::Symbolic(name) => format!("ref: {name}"),
        };
        let to_json = |RefCommand { name, old, new }| {
            let old = old.map(describe);
            let new = new.map(describe);
            json!({ "name": name, "old": old, "new": new })
        };

        let body = json!({
            "id": id,
            "fleet": self.dispatcher.fleet,
            "event": FleetEventKind::Push,
            "at": event.created_at,
            "repository": event.repository,
            "repository_id": event.repository_id,
            "push_id": event.push_id,
            "version": event.version,
            "pusher": event.pusher,
            "refs": commands.into_iter().map(to_json).collect::<Vec<_>>(),
            "truncated": event.truncated,
        });
        Ok(body.to_string())
    }

    fn log_database_error(&self, error: &trued_db::DatabaseError) {
        // The pool monitor reports an outage, and a goal reports the delayed events.
        tracing::debug!(
            webhook = self.client.name,
            error = with_causes(error),
            "failed to access the outbox"
        );
    }
}

/// Returns the delay after an attempt that follows `failures` failed ones.
fn backoff(failures: i64) -> Duration {
    BACKOFF.delay(u32::try_from(failures.max(0)).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_a_minute() {
        let seconds = [0, 1, 5, 6, i64::MAX].map(|failures| backoff(failures).as_secs());
        assert_eq!(seconds, [1, 2, 32, 60, 60]);
    }
}
