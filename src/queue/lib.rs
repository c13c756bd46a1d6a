//! The work queue: notifications, and a custom apalis backend over the attempts table.
//!
//! The database stores every attempt, so the queue holds nothing that must survive. A notification
//! only wakes workers, which then claim attempts by priority. Workers also poll the database every
//! few seconds, so lost, duplicate or late notifications are harmless.
//!
//! No other module uses apalis or Redis types. Retries, schedules, heartbeats and acknowledgements
//! are implemented in SQL instead of by apalis. Redis carries notifications and triggers between
//! processes. Without it, polling finds the same work later.

mod backend;
mod feeder;
mod trigger;
mod redis_transport;
mod outbox;
mod notifications;
mod run;

#[cfg(test)]
mod tests;

pub use trigger::{ReconcileTrigger, EvaluationRequest};
pub use redis_transport::{RedisTransport, RedisTransportError, RedisSettings};
pub use outbox::{DeliveryCounts, TransportStatus, Outbox};
pub use notifications::{NotificationListener, AttemptNotifier};
pub use run::{AttemptHandler, WorkerPoolConfig, run};
