//! The state of the fleet as a whole: status, health codes, trends and metrics.

pub mod health_checks;
pub mod health_events;
pub mod metrics;
pub mod sampler;
pub mod status;
pub mod trends;
