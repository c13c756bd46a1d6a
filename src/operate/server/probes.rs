//! Provides an agent's readiness and metrics on `telemetry.metrics_listen`.

use trued_agent::AgentHandle;
use trued_agent::metrics::AgentMetrics;
use trued_api::probes::Probe;
use trued_controller::metrics::TrafficMetrics;
use trued_runtime::process_metrics;

/// An agent is ready once it has caught up, and then while it passes its self-test.
pub(crate) struct AgentProbe(pub AgentHandle);

impl Probe for AgentProbe {
    fn problem(&self) -> Option<String> {
        self.0.get().and_then(|status| status.self_test_error).or_else(|| self.0.waiting_for())
    }

    fn metrics(&self) -> String {
        let registry = process_metrics::registry();
        let agent: AgentMetrics = registry.register();
        let traffic: TrafficMetrics = registry.register();
        if let Some(status) = self.0.get() {
            agent.set(&status);
            traffic.set(&status.fileserver, status.traffic);
        }
        self.0.add_metrics_to(&registry);
        registry.text()
    }
}

#[cfg(test)]
mod tests;
