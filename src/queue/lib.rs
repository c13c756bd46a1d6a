//! The work queue: notifications, and a custom apalis backend over the attempts table.
//!
//! The database stores every attempt, so the queue holds nothing that must survive. A notification
//! only wakes workers, which then claim attempts by priority. Workers also poll the database every
//! few seconds, so lost, duplicate or late notifications are harmless.
//!
//! No other crate uses apalis or Redis types. Retries, schedules, heartbeats and acknowledgements
//! are implemented in SQL instead of by apalis. Redis carries notifications and triggers between
//! processes. Without it, polling finds the same work later. Routers also cache routes in Redis.

mod feeder;
mod notifications;
mod outbox;
mod redis_cache;
mod redis_transport;
mod run;
mod trigger;

#[cfg(test)]
mod tests;

pub use notifications::{AttemptNotifier, NotificationListener};
pub use outbox::{DeliveryCounts, Outbox, TransportStatus};
pub use redis_cache::RedisCache;
pub use redis_transport::{RedisSettings, RedisTransport, RedisTransportError};
pub use run::{AttemptHandler, WorkerPoolConfig, run};
pub use trigger::{EvaluationRequest, ReconcileTrigger};
