//! Binds the `metrics_listen` addresses, and provides an agent's readiness and metrics.

use std::net::SocketAddr;

use tokio::net::TcpListener;
use trued_agent::StatusHandle;
use trued_api::ListenError;
use trued_api::probes::Probe;
use trued_config::ConfigLayers;
use trued_runtime::telemetry::metrics;

/// Binds `address`, the value of `key`, if it is set.
pub(crate) async fn bind(
    layers: &ConfigLayers,
    key: &str,
    address: Option<SocketAddr>,
) -> Result<Option<TcpListener>, ListenError> {
    let Some(address) = address else { return Ok(None) };
    trued_api::bind_anywhere(address, &layers.describe_source(key, None)).await.map(Some)
}

/// An agent is ready while it serves and passes its self-test.
pub(crate) struct AgentProbe(pub StatusHandle);

impl Probe for AgentProbe {
    fn problem(&self) -> Option<String> {
        match self.0.get() {
            Some(status) => status.self_test_error,
            None => Some("the agent is starting".to_owned()),
        }
    }

    fn metrics(&self) -> String {
        metrics::agent::text(self.0.get().as_ref())
    }
}
