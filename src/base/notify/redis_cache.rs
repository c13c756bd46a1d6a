//! Expiring values in Redis, for request paths that have a fallback. Every failure is a miss.
//!
//! Requests never connect. After a failure they skip Redis until the owner reconnects, so a frozen
//! server delays few of them.

use super::redis_transport::{RedisTransport, TIMEOUT};
use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{Cmd, FromRedisValue};
use std::time::Duration;

/// Timeout of one command.
const COMMAND_TIMEOUT: Duration = Duration::from_millis(50);
/// Values are truncated to this many bytes when they are read.
const MAX_VALUE_BYTES: usize = 64 << 10;

/// A key-value client for one fleet.
pub struct RedisCache {
    transport: RedisTransport,
    prefix: String,
    connection: Mutex<Option<MultiplexedConnection>>,
}

impl RedisCache {
    /// Creates a disconnected client that uses the transport's address and credentials.
    pub fn new(transport: RedisTransport, fleet: &str) -> Self {
        Self { transport, prefix: format!("trued:{fleet}:"), connection: Mutex::new(None) }
    }

    /// Connects, unless the current connection works.
    pub async fn reconnect(&self) {
        if self.run::<String>(&redis::cmd("PING")).await.is_some() {
            return;
        }
        // The notification transport reports the outage.
        let connected = self.transport.connect(Some(TIMEOUT)).await;
        *self.connection.lock() = connected.ok();
    }

    /// Returns the value, which is empty for a missing key, or `None` if Redis is unavailable.
    pub async fn get(&self, key: &str) -> Option<Vec<u8>> {
        // Unlike GET, GETRANGE bounds the size of the reply.
        let mut command = redis::cmd("GETRANGE");
        command.arg(format!("{}{key}", self.prefix)).arg(0).arg(MAX_VALUE_BYTES - 1);
        self.run(&command).await
    }

    /// Stores a value that Redis deletes after `lifetime`. Does nothing if Redis is unavailable.
    pub async fn set(&self, key: &str, value: &[u8], lifetime: Duration) {
        let millis = u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX);
        let mut command = redis::cmd("SET");
        command.arg(format!("{}{key}", self.prefix)).arg(value).arg("PX").arg(millis);
        self.run::<()>(&command).await;
    }

    async fn run<T: FromRedisValue>(&self, command: &Cmd) -> Option<T> {
        let mut connection = self.connection.lock().clone()?;
        let query = command.query_async::<T>(&mut connection);
        let reply = tokio::time::timeout(COMMAND_TIMEOUT, query).await;
        if let Ok(Err(error)) = &reply {
            tracing::debug!(%error, "Redis cache command failed");
        }
        let reply = reply.ok().and_then(Result::ok);
        if reply.is_none() {
            *self.connection.lock() = None;
        }
        reply
    }
}
