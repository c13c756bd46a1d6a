//! Measures what a fleet costs while it has no clients.

use super::{FleetShape, MEASURED, SPARES};
use crate::herd::fleet::LocalFleet;
use crate::meter::{ResourceMeter, ratio};
use crate::pushes::Figure;
use crate::{cpu, ms, statistics};
use anyhow::ensure;
use std::time::{Duration, Instant};
use trued_db::Database;

/// The system calls that look at files, as patterns for `perf`. A few concern sockets or pipes.
const FILE_CALLS: [&str; 7] =
    ["*stat*", "openat*", "*access*", "getdents64", "read", "pread64", "close"];

pub(super) async fn measure(
    fleet: &LocalFleet,
    db: &Database,
    shape: &FleetShape,
) -> anyhow::Result<Vec<Figure>> {
    eprintln!("idling");
    statistics::enable_statement_counts(db).await;
    // A start evaluates every goal.
    tokio::time::sleep(shape.duration / 2).await;
    let agent = fleet.agent_pid(MEASURED)?;
    let meter = ResourceMeter::start(db).await?;
    let cpu_before = cpu::tree_cpu_time(agent);
    let started = Instant::now();
    let (calls, ()) =
        tokio::join!(file_call_rate(agent, shape.duration), tokio::time::sleep(shape.duration));
    let calls = calls.inspect_err(|error| eprintln!("cannot count calls with perf: {error:#}"));
    let agent_cpu = cpu::tree_cpu_time(agent).saturating_sub(cpu_before);
    let usage = meter.per_operation(db, 1).await?;
    let seconds = started.elapsed().as_secs_f64();
    let rate = |total: f64| total / seconds;

    let memory = |pid: u32| cpu::read_memory_bytes(&pid.to_string(), "RssAnon:").as_i64();
    let added_memory = memory(agent) - memory(fleet.agent_pid(SPARES[0])?);
    Ok(Figure::available([
        ("idle agent: file-system calls/s", calls.ok()),
        ("idle agent: CPU, ms/s", Some(rate(ms(agent_cpu)))),
        ("idle agent: memory bytes per replica", Some(ratio(added_memory, shape.replicas.into()))),
        ("idle database: statements/s", usage.statements.map(rate)),
        ("idle database: CPU, ms/s", usage.database_cpu_ms.map(rate)),
    ]))
}

/// Counts the calls of a process and its new children. `strace` would slow them down.
async fn file_call_rate(pid: u32, duration: Duration) -> anyhow::Result<f64> {
    let events = FILE_CALLS.map(|call| format!("syscalls:sys_enter_{call}")).join(",");
    let seconds = duration.as_secs_f64();
    let mut perf = tokio::process::Command::new("perf");
    perf.args(["stat", "-x,", "-e", &events, "-p", &pid.to_string()]);
    let output = perf.args(["--", "sleep", &seconds.to_string()]).output().await?;
    let report = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{report}");
    let counts = report.lines().filter_map(|line| line.split(',').next()?.parse::<f64>().ok());
    Ok(counts.sum::<f64>() / seconds)
}
