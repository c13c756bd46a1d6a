//! The state of the fleet as a whole: status, health codes, trends and metrics.

pub mod events;
pub mod health_checks;
pub mod metrics;
pub mod recorder;
pub mod sampler;
pub mod status;
pub mod trends;
