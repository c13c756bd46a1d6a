//! Metrics of a router's SSH server. Reads and pushes are counted with those over HTTP.

use super::{OutcomeLabels, register};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// Metrics of an SSH server. Clones share their values.
#[derive(Debug, Clone)]
pub struct SshMetrics {
    connections: Gauge,
    logins: Family<OutcomeLabels, Counter>,
    commands: Family<OutcomeLabels, Counter>,
}

impl SshMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        Self {
            connections: register(
                "router_ssh_connections",
                "Open SSH connections",
                registry,
                <_>::default(),
            ),
            logins: register(
                "router_ssh_logins",
                "SSH logins by outcome",
                registry,
                <_>::default(),
            ),
            commands: register(
                "router_ssh_commands",
                "Completed SSH commands by outcome",
                registry,
                <_>::default(),
            ),
        }
    }

    /// Adjusts the number of open connections.
    pub fn adjust_connections(&self, change: i64) {
        self.connections.inc_by(change);
    }

    /// Counts a connection that authenticated, or that closed before it did.
    pub fn count_login(&self, outcome: &'static str) {
        self.logins.get_or_create(&OutcomeLabels { outcome: outcome.into() }).inc();
    }

    /// Counts a completed or refused command.
    pub fn count_command(&self, outcome: &'static str) {
        self.commands.get_or_create(&OutcomeLabels { outcome: outcome.into() }).inc();
    }
}
