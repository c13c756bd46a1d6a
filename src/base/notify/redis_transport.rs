//! Redis transport for notifications and triggers between processes.
//!
//! Each fleet uses a list of attempt IDs, capped at the window size, from which idle workers pop,
//! and a channel that carries dispatch triggers and events to controllers. Messages may be
//! flushed, lost, duplicated or late. Senders and receivers reconnect with capped, jittered backoff
//! and block no other work: a process that cannot reach Redis polls the database.
//!
//! The blocking pop uses a dedicated connection without a response timeout. A timeout would fire
//! during the wait and leave the connection unusable.

use super::send_buffer::{MessageBatch, SendBuffer};
use super::{AttemptNotifier, ReconcileTrigger, RedisSettings};
use futures::StreamExt as _;
use redis::aio::{MultiplexedConnection, PubSub};
use redis::{
    AsyncConnectionConfig, Client, ConnectionAddr, ConnectionInfo, IntoConnectionInfo as _,
    RedisError, RedisResult, TlsCertificates,
};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use trued_model::backoff::Backoff;
use trued_model::rng::Rng;
use trued_runtime::http::TrustedRoots;
use trued_runtime::periodic::Ticker;

/// Older notifications are dropped, and polling finds their attempts.
const MAX_NOTIFICATIONS: usize = 2_000;
/// Timeout for connecting and for non-blocking commands.
pub(super) const TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a blocking pop. A dead peer is detected after twice this time.
const POP_TIMEOUT: Duration = Duration::from_secs(5);
/// Extra IDs to drain per wakeup. The worker claims all it can anyway, so they would only cause
/// useless wakeups.
const POP_BATCH: usize = 255;
/// Minimum interval between batches, which limits the send rate of a busy process.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
/// Interval between health checks while there is nothing to send.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Expiry of the list, so that the list of a decommissioned fleet is deleted.
const LIST_LIFETIME: Duration = Duration::from_hours(1);
/// Expiry of the key that health checks write. Nothing reads it.
const HEALTH_KEY_LIFETIME: Duration = Duration::from_mins(1);
/// Pauses between reconnections, before jitter.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(4));

/// An error in configuring or using Redis.
#[derive(Debug, thiserror::Error)]
pub enum RedisTransportError {
    #[error("invalid Redis URL: {0}")]
    Url(String),
    #[error("cannot read the Redis password from {path}: {reason}")]
    Password { path: PathBuf, reason: String },
    /// Redis or the network returned an error.
    #[error("{0}")]
    Unavailable(String),
}

impl From<RedisError> for RedisTransportError {
    fn from(error: RedisError) -> Self {
        Self::Unavailable(error.to_string())
    }
}

/// The Redis transport of one process. Clones share the send buffer.
#[derive(Clone)]
pub struct RedisTransport {
    info: ConnectionInfo,
    password_file: Option<PathBuf>,
    list: String,
    channel: String,
    /// Random ID used to ignore this process's own triggers.
    sender: String,
    send_buffer: SendBuffer,
    rng: Arc<Rng>,
}

impl RedisTransport {
    /// Validates the settings without connecting.
    pub fn new(
        settings: &RedisSettings,
        roots: &TrustedRoots,
        fleet: &str,
        rng: Arc<Rng>,
    ) -> Result<Self, RedisTransportError> {
        let invalid = |error: RedisError| RedisTransportError::Url(error.to_string());
        let redis = Self {
            info: connection_info(&settings.url, roots).map_err(invalid)?,
            password_file: settings.password_file.clone(),
            // Processes of different versions share these keys, so their names cannot change.
            list: format!("trued:{fleet}:reminders"),
            channel: format!("trued:{fleet}:nudges"),
            sender: format!("{:016x}", rng.next()),
            send_buffer: SendBuffer::new(MAX_NOTIFICATIONS),
            rng,
        };
        // Report an unreadable password file now instead of at the first connection.
        redis.build_client()?;
        Ok(redis)
    }

    /// Checks once that Redis accepts writes.
    pub async fn check_writable(&self) -> Result<(), RedisTransportError> {
        let mut connection = self.connect(Some(TIMEOUT)).await?;
        Ok(self.deliver(&mut connection, MessageBatch::default()).await?)
    }

    /// Returns the send buffer that this transport sends from.
    pub fn send_buffer(&self) -> &SendBuffer {
        &self.send_buffer
    }

    /// Sends the send buffer's contents and monitors Redis until `stop` is cancelled.
    pub async fn send(self, stop: CancellationToken) {
        let mut failures = 0;
        let mut pause = Duration::ZERO;
        let mut ticker = Ticker::immediate(&stop);
        while ticker.tick(pause).await {
            let session = self.send_until_error(&mut failures);
            let Some(error) = stop.run_until_cancelled(session).await else { return };
            if self.send_buffer.mark_down(&error.to_string()) {
                tracing::warn!(
                    %error,
                    "Redis is unavailable; workers fall back to polling the database"
                );
            }
            pause = self.count_failure(&mut failures);
        }
    }

    async fn send_until_error(&self, failures: &mut u32) -> RedisTransportError {
        let mut connection = match self.connect(Some(TIMEOUT)).await {
            Ok(connection) => connection,
            Err(failure) => return failure,
        };
        loop {
            // A timeout yields an empty batch, which serves as the health check.
            let batch = tokio::time::timeout(HEALTH_CHECK_INTERVAL, self.send_buffer.take())
                .await
                .unwrap_or_default();
            let count = batch.ids.len();
            if let Err(error) = self.deliver(&mut connection, batch).await {
                self.send_buffer.record_delivery(0, count);
                return error.into();
            }
            self.send_buffer.record_delivery(count, 0);
            *failures = 0;
            if self.send_buffer.mark_up() {
                tracing::info!("connected to Redis");
            }
            tokio::time::sleep(BATCH_INTERVAL).await;
        }
    }

    /// Sends a batch. An empty batch only checks that Redis accepts writes.
    async fn deliver(
        &self,
        connection: &mut MultiplexedConnection,
        batch: MessageBatch,
    ) -> RedisResult<()> {
        let mut pipe = redis::pipe();
        let trigger_messages = encode_triggers(&self.sender, &batch);
        if !batch.ids.is_empty() {
            let window = isize::try_from(self.send_buffer.window()).unwrap_or(isize::MAX);
            pipe.cmd("RPUSH").arg(&self.list).arg(Vec::from(batch.ids)).ignore();
            pipe.cmd("LTRIM").arg(&self.list).arg(-window).arg(-1).ignore();
            pipe.cmd("EXPIRE").arg(&self.list).arg(LIST_LIFETIME.as_secs()).ignore();
        } else if trigger_messages.is_empty() {
            let key = format!("{}:alive", self.list);
            pipe.cmd("SET").arg(key).arg(1).arg("EX").arg(HEALTH_KEY_LIFETIME.as_secs()).ignore();
        }
        for trigger in trigger_messages {
            pipe.cmd("PUBLISH").arg(&self.channel).arg(trigger).ignore();
        }
        pipe.query_async(connection).await
    }

    /// Pops IDs while a local worker is idle and wakes the workers, until `stop` is cancelled.
    pub async fn receive_notifications(
        self,
        notifications: AttemptNotifier,
        stop: CancellationToken,
    ) {
        let mut failures = 0;
        let mut pause = Duration::ZERO;
        let mut ticker = Ticker::immediate(&stop);
        while ticker.tick(pause).await {
            let session = self.pop_until_error(&notifications, &mut failures);
            let Some(error) = stop.run_until_cancelled(session).await else { return };
            tracing::debug!(%error, "cannot receive notifications from other processes");
            pause = self.count_failure(&mut failures);
        }
    }

    async fn pop_until_error(
        &self,
        notifications: &AttemptNotifier,
        failures: &mut u32,
    ) -> RedisTransportError {
        let mut connection = match self.connect(None).await {
            Ok(connection) => connection,
            Err(failure) => return failure,
        };
        loop {
            // A busy worker leaves the notification to an idle one.
            notifications.wait_for_idle_listener().await;
            let popped = tokio::time::timeout(2 * POP_TIMEOUT, self.pop(&mut connection)).await;
            match popped {
                Ok(Ok(true)) => notifications.wake_from_remote(),
                Ok(Ok(false)) => {}
                Ok(Err(error)) => return error.into(),
                Err(_) => {
                    return RedisTransportError::Unavailable("blocking pop timed out".to_owned());
                }
            }
            *failures = 0;
        }
    }

    /// Waits for an attempt ID and discards a batch of further ones. Returns `false` on timeout.
    async fn pop(&self, connection: &mut MultiplexedConnection) -> RedisResult<bool> {
        let first: Option<(String, i64)> = redis::cmd("BLPOP")
            .arg(&self.list)
            .arg(POP_TIMEOUT.as_secs())
            .query_async(connection)
            .await?;
        if first.is_none() {
            return Ok(false);
        }
        let _: Option<Vec<i64>> =
            redis::cmd("LPOP").arg(&self.list).arg(POP_BATCH).query_async(connection).await?;
        Ok(true)
    }

    /// Relays dispatch triggers and events from other processes to the local controller, until
    /// `stop` is cancelled.
    pub async fn receive_triggers(self, trigger: ReconcileTrigger, stop: CancellationToken) {
        let mut failures = 0;
        let mut pause = Duration::ZERO;
        let mut ticker = Ticker::immediate(&stop);
        while ticker.tick(pause).await {
            let session = self.listen_until_error(&trigger, &mut failures);
            let Some(error) = stop.run_until_cancelled(session).await else { return };
            tracing::debug!(%error, "cannot receive triggers from other processes");
            pause = self.count_failure(&mut failures);
        }
    }

    async fn listen_until_error(
        &self,
        trigger: &ReconcileTrigger,
        failures: &mut u32,
    ) -> RedisTransportError {
        let timed_out =
            || RedisTransportError::Unavailable("trigger subscription timed out".to_owned());
        let connection = match tokio::time::timeout(TIMEOUT, self.subscribe()).await {
            Ok(Ok(connection)) => connection,
            Ok(Err(failure)) => return failure,
            Err(_) => return timed_out(),
        };

        let (mut sink, mut messages) = connection.split();
        loop {
            match tokio::time::timeout(POP_TIMEOUT, messages.next()).await {
                Ok(Some(message)) => {
                    if let Ok(text) = message.get_payload::<String>() {
                        handle_message(trigger, &text, &self.sender);
                    }
                }
                Ok(None) => {
                    return RedisTransportError::Unavailable(
                        "Redis closed the connection".to_owned(),
                    );
                }
                // Only a ping tells a quiet channel from a dead connection.
                Err(_) => match tokio::time::timeout(TIMEOUT, sink.ping::<redis::Value>()).await {
                    Ok(Ok(_)) => {}
                    Ok(Err(error)) => return error.into(),
                    Err(_) => return timed_out(),
                },
            }
            *failures = 0;
        }
    }

    async fn subscribe(&self) -> Result<PubSub, RedisTransportError> {
        let mut connection = self.build_client()?.get_async_pubsub().await?;
        connection.subscribe(&self.channel).await?;
        Ok(connection)
    }

    pub(super) async fn connect(
        &self,
        response_timeout: Option<Duration>,
    ) -> Result<MultiplexedConnection, RedisTransportError> {
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(TIMEOUT))
            .set_response_timeout(response_timeout);
        Ok(self.build_client()?.get_multiplexed_async_connection_with_config(&config).await?)
    }

    /// Builds a client with the current contents of the password file. Does not connect.
    fn build_client(&self) -> Result<Client, RedisTransportError> {
        let mut info = self.info.clone();
        if let Some(path) = &self.password_file {
            let text = std::fs::read_to_string(path).map_err(|error| {
                RedisTransportError::Password { path: path.clone(), reason: error.to_string() }
            })?;
            // A service manager passes an empty file if no password is set.
            let password = text.trim_end_matches(['\r', '\n']);
            if !password.is_empty() {
                let settings = info.redis_settings().clone().set_password(password);
                info = info.set_redis_settings(settings);
            }
        }
        Client::open(info).map_err(|error| RedisTransportError::Url(error.to_string()))
    }

    /// Increments `failures` and returns the pause before reconnecting.
    fn count_failure(&self, failures: &mut u32) -> Duration {
        let pause = self.rng.jitter(BACKOFF.delay(*failures));
        *failures += 1;
        pause
    }
}

/// Parses `url`. A `rediss://` server is verified against `roots`.
fn connection_info(url: &str, roots: &TrustedRoots) -> RedisResult<ConnectionInfo> {
    let info = url.into_connection_info()?;
    if !matches!(info.addr(), ConnectionAddr::TcpTls { .. }) {
        return Ok(info);
    }
    let root_cert = Some(roots.to_pem().into_bytes());
    let client = Client::build_with_tls(info, TlsCertificates { client_tls: None, root_cert })?;
    Ok(client.get_connection_info().clone())
}

/// Encodes triggers as channel messages. Each is the sender ID, followed by an event or by nothing
/// for a dispatch round.
fn encode_triggers(sender: &str, batch: &MessageBatch) -> Vec<String> {
    let mut messages = Vec::new();
    if batch.dispatch {
        messages.push(sender.to_owned());
    }
    messages.extend(batch.events.iter().map(|event| format!("{sender} {event}")));
    messages
}

/// Fires the local trigger for a message from another process. Ignores events that only a newer
/// version knows.
fn handle_message(trigger: &ReconcileTrigger, line: &str, own_id: &str) {
    let mut fields = line.split(' ');
    if fields.next() == Some(own_id) {
        return;
    }
    match fields.next().map(str::parse) {
        None => trigger.dispatch_locally(),
        Some(Ok(event)) => trigger.raise_locally(event),
        Some(Err(_)) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(url: &str) -> RedisSettings {
        RedisSettings { url: url.to_owned(), ..RedisSettings::default() }
    }

    fn redis(settings: &RedisSettings) -> Result<RedisTransport, RedisTransportError> {
        RedisTransport::new(settings, &TrustedRoots::default(), "fleet", Arc::new(Rng::new(1)))
    }

    #[test]
    fn rejects_invalid_url() {
        assert!(redis(&settings("redis://127.0.0.1:1/0")).is_ok());
        assert!(redis(&settings("rediss://127.0.0.1:1")).is_ok(), "TLS is built in");
        for invalid in ["http://127.0.0.1", "redis://", "redis"] {
            assert!(
                matches!(redis(&settings(invalid)), Err(RedisTransportError::Url(_))),
                "{invalid}"
            );
        }
    }

    #[test]
    fn reads_password_file_without_trailing_newline() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("password");
        let with =
            RedisSettings { password_file: Some(path.clone()), ..settings("redis://127.0.0.1:1") };
        assert!(matches!(redis(&with), Err(RedisTransportError::Password { .. })));
        std::fs::write(&path, "se cret\n").unwrap();
        let client = redis(&with).unwrap().build_client().unwrap();
        let settings = client.get_connection_info().redis_settings();
        assert_eq!(settings.password(), Some("se cret"));
        std::fs::write(&path, "\n").unwrap();
        let client = redis(&with).unwrap().build_client().unwrap();
        assert_eq!(client.get_connection_info().redis_settings().password(), None);
    }

    #[tokio::test]
    async fn triggers_reach_other_processes_only() {
        use futures::FutureExt as _;
        use trued_model::goal::GoalEvent;
        let events = [GoalEvent::ReplicaStale, GoalEvent::InventoryDrift].into();
        let batch = MessageBatch { dispatch: true, events, ..MessageBatch::default() };
        let deliver = |lines: &[String], own_id: &str| {
            let trigger = ReconcileTrigger::new();
            for line in lines {
                handle_message(&trigger, line, own_id);
            }
            (trigger.dispatch_requested().now_or_never(), trigger.next_events().now_or_never())
        };
        let lines = encode_triggers("me", &batch);
        assert_eq!(deliver(&lines, "me"), (None, None));
        assert_eq!(deliver(&lines, "you"), (Some(()), Some(batch.events)));
        assert_eq!(deliver(&["me future-event".to_owned()], "you"), (None, None));
    }

    // Notifying never blocks: the buffer accepts messages and reports that the transport is down.
    #[tokio::test]
    async fn unreachable_redis_is_reported_with_reason() {
        let redis = redis(&settings("redis://127.0.0.1:1")).unwrap();
        let send_buffer = redis.send_buffer().clone();
        let stop = CancellationToken::new();
        let notifications = AttemptNotifier::with_send_buffer(Some(send_buffer.clone()));
        notifications.notify(&[trued_model::id::AttemptId(7)]);
        let sending = redis.send(stop.clone());
        let reported = async {
            while !matches!(send_buffer.transport_status(), crate::TransportStatus::Down { .. }) {
                tokio::task::yield_now().await;
            }
            stop.cancel();
        };
        tokio::time::timeout(Duration::from_secs(10), async { tokio::join!(sending, reported) })
            .await
            .unwrap();
        let crate::TransportStatus::Down { reason, .. } = send_buffer.transport_status() else {
            panic!()
        };
        assert!(reason.contains("refused"), "{reason}");
    }
}
