//! The metrics that an agent serves itself, derived from the status that it reports to controllers.

use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use trued_model::wire::AgentStatus;

use super::register;
use super::traffic::TrafficMetrics;

/// Encodes an agent's metrics as OpenMetrics text. `None` means that the agent is not serving.
#[must_use]
pub fn text(status: Option<&AgentStatus>) -> String {
    let mut registry = Registry::with_prefix("trued");
    super::memory::export(&mut registry);
    let is_ready = status.is_some_and(|status| status.self_test_error.is_none());
    register("agent_ready", "1 while the agent passes its self-test", &mut registry, gauge())
        .set(i64::from(is_ready));
    if let Some(status) = status {
        add_status(status, &mut registry);
    }
    let mut text = String::new();
    // Writing to a string cannot fail.
    let _ = encode(&mut text, &registry);
    text
}

fn add_status(status: &AgentStatus, registry: &mut Registry) {
    register("agent_disk_capacity_bytes", "Usable disk capacity", registry, gauge())
        .set(status.capacity);
    register("agent_disk_used_bytes", "Disk space used", registry, gauge()).set(status.disk_used);
    register("agent_disk_free_bytes", "Disk space for new replicas", registry, gauge())
        .set(status.disk_free);
    register("agent_git_processes", "Running git processes", registry, gauge())
        .set(status.processes);
    register("agent_saturated", "1 while a limit delays clients", registry, gauge())
        .set(i64::from(status.saturation.is_some()));
    let traffic = TrafficMetrics::default();
    traffic.set(&status.fileserver, status.traffic.clone());
    registry.register_collector(Box::new(traffic));
}

fn gauge() -> Gauge {
    Gauge::default()
}
