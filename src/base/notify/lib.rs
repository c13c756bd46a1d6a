//! Notifications and triggers that wake workers and controllers, within a process or over Redis.
//!
//! Nothing here must survive. The database stores all work and every loop also polls it, so a lost,
//! duplicate or late message only changes when the work is found. No other crate uses Redis types.
//! Routers also cache routes in Redis, and treat every failure as a miss.

mod notifications;
mod redis_cache;
mod redis_transport;
mod send_buffer;
mod settings;
mod trigger;

pub use notifications::{AttemptNotifier, NotificationListener};
pub use redis_cache::RedisCache;
pub use redis_transport::{RedisTransport, RedisTransportError};
pub use send_buffer::{DeliveryCounts, SendBuffer, TransportStatus};
pub use settings::RedisSettings;
pub use trigger::{EvaluationRequest, ReconcileTrigger};
