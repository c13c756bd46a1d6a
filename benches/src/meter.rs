//! Measures resource usage per operation, from CPU time and database statistics.

use super::cpu::{CpuClock, CpuTimes};
use super::ms;
use crate::statistics;
use serde::Serialize;
use std::time::Duration;
use trued_db::{Database, Result};

/// Counter values at the start of a measurement.
#[derive(Debug, Clone, Copy)]
pub struct ResourceMeter {
    cpu: CpuClock,
    cpu_times: CpuTimes,
    counts: statistics::DatabaseStatistics,
}

/// Resource usage per operation, including all concurrent activity.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct ResourceUsage {
    /// Database transactions. Not available on `SQLite`.
    pub transactions: Option<f64>,
    /// Statements, if the server loads `pg_stat_statements`.
    pub statements: Option<f64>,
    /// Bytes written to the write-ahead log. Not available on `SQLite`.
    pub log_bytes: Option<f64>,
    /// CPU time of this process: controller, workers, fake agents and `SQLite`.
    pub cpu_ms: f64,
    /// CPU time of the database, if it is a separate local process.
    pub database_cpu_ms: Option<f64>,
}

/// Divides two integers as floats. A divisor below 1 counts as 1.
#[allow(clippy::cast_precision_loss, reason = "only used for display")]
pub fn ratio(numerator: i64, denominator: i64) -> f64 {
    numerator as f64 / denominator.max(1) as f64
}

impl ResourceMeter {
    pub async fn start(db: &Database) -> Result<Self> {
        let cpu = CpuClock::for_database(db).await?;
        Ok(Self { cpu, cpu_times: cpu.cpu_times(), counts: statistics::counts(db).await? })
    }

    /// Returns the usage since the start, divided by the number of operations.
    pub async fn per_operation(&self, db: &Database, operations: i64) -> Result<ResourceUsage> {
        let CpuTimes { process, server } = self.cpu.cpu_times();
        let now = statistics::counts(db).await?;
        let counted = |after: Option<i64>, before: Option<i64>| {
            after.zip(before).map(|(after, before)| ratio(after - before, operations))
        };
        let time = |after: Duration, before: Duration| {
            ms(after.saturating_sub(before)) / ratio(operations.max(1), 1)
        };
        let in_process = self.cpu_times.server == Some(Duration::ZERO);
        Ok(ResourceUsage {
            transactions: counted(now.transactions, self.counts.transactions),
            statements: counted(now.statements, self.counts.statements),
            log_bytes: counted(now.log_bytes, self.counts.log_bytes),
            cpu_ms: time(process, self.cpu_times.process),
            database_cpu_ms: server
                .zip(self.cpu_times.server)
                .filter(|_| !in_process)
                .map(|(after, before)| time(after, before)),
        })
    }
}
