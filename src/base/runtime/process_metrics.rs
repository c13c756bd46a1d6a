//! The metrics that every process exports, whatever its role.

use crate::memory::MemoryBudget;
use crate::telemetry::metrics::{MetricSet as _, Registry};

/// Returns a new registry that has the metrics of the process's memory budget.
pub fn registry() -> Registry {
    let registry = Registry::default();
    MemoryBudget::process().metrics().add_to(&registry);
    registry
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_budget_is_exported() {
        let text = registry().text();
        assert!(text.contains("trued_client_memory_bytes "), "{text}");
    }
}
