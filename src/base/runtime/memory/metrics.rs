//! Metrics of the memory budget, which every process exports.

use crate::telemetry::metrics::gauge_value;

crate::metrics! {
    pub(crate) struct MemoryMetrics {
        #[metric("client_memory_limit_bytes", "The memory budget for clients")]
        capacity: Gauge,
        #[metric("client_memory_bytes", "Memory reserved for clients")]
        used: Gauge,
        #[metric(
            "client_memory_unauthenticated_bytes",
            "Memory reserved for connections that are not authenticated",
        )]
        unauthenticated: Gauge,
        #[metric("client_memory_refusals", "Refused reservations of memory")]
        refusals: Counter,
        #[metric(
            "client_memory_displacements",
            "Unauthenticated connections that were closed to free memory",
        )]
        displacements: Counter,
    }
}

impl MemoryMetrics {
    pub(super) fn set_capacity(&self, bytes: usize) {
        self.capacity.set(gauge_value(bytes));
    }

    pub(super) fn set_usage(&self, authenticated: usize, unauthenticated: usize) {
        self.used.set(gauge_value(authenticated + unauthenticated));
        self.unauthenticated.set(gauge_value(unauthenticated));
    }

    pub(super) fn count_refusal(&self) {
        self.refusals.inc();
    }

    pub(super) fn count_displacement(&self) {
        self.displacements.inc();
    }
}
