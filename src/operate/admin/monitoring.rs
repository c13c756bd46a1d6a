//! The state of the fleet as a whole: status, health codes, forecasts and metrics.

pub mod forecasts;
pub mod health_checks;
pub(crate) mod liveness;
pub mod metrics;
pub mod sampler;
pub mod snapshot;
pub mod status;
pub mod trends;
