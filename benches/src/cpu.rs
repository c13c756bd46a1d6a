//! Measures the CPU time of this process and of a local PostgreSQL server.
//!
//! PostgreSQL uses one process per connection and per parallel worker. Both running and exited
//! processes are counted, so the server must have no other users. The kernel's resolution is 10 ms,
//! so short operations must be repeated.

use crate::statistics;
use nix::time::{ClockId, clock_getcpuclockid};
use nix::unistd::Pid;
use std::time::Duration;
use trued_db::{Database, Result};
use trued_model::ByteSize;

/// The kernel's clock tick.
const TICK: Duration = Duration::from_millis(10);

// Indexes into the result of `parse_stat`; see proc_pid_stat(5).
const PARENT_PID: usize = 1;
/// `utime`, followed by `stime`.
const OWN_TICKS: usize = 11;
/// `cutime`, followed by `cstime`.
const REAPED_TICKS: usize = 13;

#[derive(Debug, Clone, Copy)]
pub struct CpuTimes {
    pub process: Duration,
    /// Zero for a database in this process, and `None` for a remote one.
    pub server: Option<Duration>,
}

/// Reads the CPU time of this process and the database.
#[derive(Debug, Clone, Copy)]
pub struct CpuClock {
    server: ServerLocation,
}

/// Where the database runs, relative to this process.
#[derive(Debug, Clone, Copy)]
enum ServerLocation {
    InProcess,
    /// A local server, identified by the postmaster's PID.
    Local(i32),
    Remote,
}

/// Parses the fields of `/proc/PID/stat` that follow the second field, the program name.
fn parse_stat(text: &str, program: &str) -> Option<Vec<u64>> {
    let (before, after) = text.rsplit_once(") ")?;
    let named = program.is_empty() || before.ends_with(&format!("({program}"));
    named.then(|| after.split_whitespace().map(|word| word.parse().unwrap_or(0)).collect())
}

fn read_stat(pid: &str, program: &str) -> Option<Vec<u64>> {
    parse_stat(&std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?, program)
}

/// Sums two adjacent tick fields into a duration.
fn sum_ticks(fields: &[u64], at: usize) -> Duration {
    let sum: u64 = fields.iter().skip(at).take(2).sum();
    TICK * u32::try_from(sum).unwrap_or(u32::MAX)
}

impl CpuClock {
    pub async fn for_database(db: &Database) -> Result<Self> {
        let Some(backend) = statistics::backend_pid(db).await? else {
            return Ok(Self { server: ServerLocation::InProcess });
        };
        let parent = read_stat(&backend.to_string(), "postgres")
            .and_then(|fields| fields.get(PARENT_PID).copied());
        let parent = parent.and_then(|pid| i32::try_from(pid).ok());
        Ok(Self { server: parent.map_or(ServerLocation::Remote, ServerLocation::Local) })
    }

    pub fn cpu_times(self) -> CpuTimes {
        let process =
            read_stat("self", "").map_or(Duration::ZERO, |fields| sum_ticks(&fields, OWN_TICKS));
        let server = match self.server {
            ServerLocation::InProcess => Some(Duration::ZERO),
            ServerLocation::Remote => None,
            ServerLocation::Local(pid) => server_cpu_time(pid),
        };
        CpuTimes { process, server }
    }
}

/// CPU time of this process's running threads with the given name. Exited threads are not counted.
pub fn thread_cpu_time(name: &str) -> Duration {
    let threads = std::fs::read_dir("/proc/self/task").into_iter().flatten();
    let texts =
        threads.filter_map(|entry| std::fs::read_to_string(entry.ok()?.path().join("stat")).ok());
    texts
        .filter_map(|text| parse_stat(&text, name))
        .map(|fields| sum_ticks(&fields, OWN_TICKS))
        .sum()
}

pub fn resident_bytes() -> ByteSize {
    read_memory_bytes("self", "VmRSS:")
}

pub fn peak_resident_bytes() -> ByteSize {
    read_memory_bytes("self", "VmHWM:")
}

/// Reads a size from `/proc/PID/status`, or 0 if it is missing.
pub(crate) fn read_memory_bytes(pid: &str, key: &str) -> ByteSize {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = text.lines().find(|line| line.starts_with(key)).unwrap_or_default();
    ByteSize::kib(line.split_whitespace().nth(1).and_then(|word| word.parse().ok()).unwrap_or(0))
}

/// A running process, as `/proc` shows it.
struct Process {
    pid: u32,
    parent: u32,
    /// CPU time, including that of exited threads.
    own: Duration,
    /// CPU time of reaped descendants.
    reaped: Duration,
}

fn processes() -> Vec<Process> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten();
    let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok());
    let read = |pid: u32| {
        let fields = read_stat(&pid.to_string(), "")?;
        let parent = u32::try_from(*fields.get(PARENT_PID)?).ok()?;
        let [own, reaped] = [OWN_TICKS, REAPED_TICKS].map(|at| sum_ticks(&fields, at));
        Some(Process { pid, parent, own, reaped })
    };
    pids.filter_map(read).collect()
}

/// IDs of a process's running children.
pub(crate) fn children(parent: u32) -> Vec<u32> {
    processes().iter().filter(|child| child.parent == parent).map(|child| child.pid).collect()
}

/// CPU time of a process and of its running and reaped descendants.
pub(crate) fn tree_cpu_time(root: u32) -> Duration {
    let mut others = processes();
    let mut pending: Vec<_> = others.extract_if(.., |process| process.pid == root).collect();
    let mut total = Duration::ZERO;
    while let Some(process) = pending.pop() {
        // A clock counts nanoseconds, which a request of a few milliseconds needs.
        let clock = clock_getcpuclockid(Pid::from_raw(process.pid.cast_signed()));
        let own = clock.and_then(ClockId::now).map_or(process.own, Duration::from);
        total += own + process.reaped;
        pending.extend(others.extract_if(.., |child| child.parent == process.pid));
    }
    total
}

/// CPU time of this process and of the children that it has reaped.
pub(crate) fn own_and_reaped_cpu_time() -> Duration {
    let fields = read_stat("self", "").unwrap_or_default();
    sum_ticks(&fields, OWN_TICKS) + sum_ticks(&fields, REAPED_TICKS)
}

/// CPU time of the server's exited and running processes.
fn server_cpu_time(pid: i32) -> Option<Duration> {
    let root = u32::try_from(pid).ok()?;
    let reaped = || Some(sum_ticks(&read_stat(&pid.to_string(), "postgres")?, REAPED_TICKS));
    between_exits(reaped, || tree_cpu_time(root))
}

/// Repeats `scan` until `reaped` is the same before and after it. A child that exits during a scan
/// can be missed, and its whole lifetime would be charged to the next interval.
fn between_exits(
    mut reaped: impl FnMut() -> Option<Duration>,
    mut scan: impl FnMut() -> Duration,
) -> Option<Duration> {
    const MAX_SCANS: usize = 100;
    (0..MAX_SCANS).find_map(|_| {
        let before = reaped()?;
        let total = scan();
        (reaped()? == before).then_some(total)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_during_which_a_child_exits_is_repeated() {
        let mut reaped = [0, 400, 400, 400].into_iter().map(Duration::from_secs);
        let mut scans = [1, 401].into_iter().map(Duration::from_secs);
        let total = between_exits(|| reaped.next(), || scans.next().unwrap());
        assert_eq!(total, Some(Duration::from_secs(401)));
    }

    #[test]
    fn parses_stat_with_spaces_and_parentheses_in_name() {
        let text = "7 (a (b) c) S 1 7 7 0 -1 4194560 1 2 3 4 150 25 300 40 20 0";
        let found = parse_stat(text, "").unwrap();
        assert_eq!(found[1], 1);
        assert_eq!(sum_ticks(&found, OWN_TICKS), TICK * 175);
        assert_eq!(sum_ticks(&found, REAPED_TICKS), TICK * 340);
        assert!(parse_stat(text, "postgres").is_none());
    }
}
