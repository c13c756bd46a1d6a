//! Metrics of the [memory budget](crate::memory), which every process exports.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::register;
use crate::memory::MemoryBudget;

/// The state of one budget. Clones refer to the same values.
#[derive(Debug, Clone, Default)]
pub(crate) struct MemoryMetrics {
    capacity: Gauge,
    used: Gauge,
    unauthenticated: Gauge,
    refusals: Counter,
    displacements: Counter,
}

/// Exports the budget of this process.
pub(super) fn export(registry: &mut Registry) {
    let MemoryMetrics { capacity, used, unauthenticated, refusals, displacements } =
        MemoryBudget::process().metrics();
    register("client_memory_limit_bytes", "The memory budget for clients", registry, capacity);
    register("client_memory_bytes", "Memory reserved for clients", registry, used);
    register(
        "client_memory_unauthenticated_bytes",
        "Memory reserved for connections that are not authenticated",
        registry,
        unauthenticated,
    );
    register("client_memory_refusals", "Refused reservations of memory", registry, refusals);
    register(
        "client_memory_displacements",
        "Unauthenticated connections that were closed to free memory",
        registry,
        displacements,
    );
}

impl MemoryMetrics {
    pub(crate) fn set_capacity(&self, bytes: usize) {
        set(&self.capacity, bytes);
    }

    pub(crate) fn set_usage(&self, authenticated: usize, unauthenticated: usize) {
        set(&self.used, authenticated + unauthenticated);
        set(&self.unauthenticated, unauthenticated);
    }

    pub(crate) fn count_refusal(&self) {
        self.refusals.inc();
    }

    pub(crate) fn count_displacement(&self) {
        self.displacements.inc();
    }
}

fn set(gauge: &Gauge, bytes: usize) {
    gauge.set(i64::try_from(bytes).unwrap_or(i64::MAX));
}
