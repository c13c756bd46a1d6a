//! Which scans in a query plan are worth reporting, on either engine.

use trued_model::goal_check::TableScan;

/// Tables that grow with the fleet or over time. Scanning one takes seconds, on every evaluation.
pub(super) const LARGE_TABLES: [&str; 5] =
    ["repositories", "replicas", "finding_history", "attempt_history", "audit_log"];

/// Row count from which any table is considered large.
pub(super) const LARGE_ROW_COUNT: i64 = 100_000;

/// Deduplicates scanned tables and adds their row counts from the fleet's counters.
pub(super) fn table_scans(tables: Vec<String>, counters: &[(String, i64)]) -> Vec<TableScan> {
    let rows = |table: &str| counters.iter().find(|(name, _)| name == table).map(|(_, rows)| *rows);
    let mut scans: Vec<_> =
        tables.into_iter().map(|table| TableScan { rows: rows(&table), table }).collect();
    scans.sort();
    scans.dedup();
    scans
}
