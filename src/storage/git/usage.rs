//! Measures the CPU time and memory of a process and its descendants through `/proc`.
//!
//! `/proc` truncates CPU times to clock ticks of 10 ms, which hides most git processes. The precise
//! total is added when a process is reaped.

use std::fs::read_to_string;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::process::Pid;
use trued_model::ByteSize;

/// Maximum number of processes to sample. Git starts only a few children.
pub(super) const MAX_PROCESSES: usize = 64;

/// Resources used by a git process and its descendants.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ResourceUsage {
    /// User and system CPU time.
    pub cpu: Duration,
    /// Resident memory, excluding mapped files such as packs, which the kernel can reclaim.
    pub memory: ByteSize,
}

tokio::task_local! {
    static METER: Arc<UsageMeter>;
}

/// Adds up the usage of several git processes.
///
/// A process is sampled while its output is awaited, and before it is reaped or terminated. It can
/// exit too soon for its memory to be sampled.
#[derive(Debug, Default)]
pub struct UsageMeter {
    cpu_micros: AtomicU64,
    peak_memory: AtomicU64,
}

impl UsageMeter {
    /// Meters every git process that `work` starts, except in tasks that it spawns.
    pub fn scope<F: Future>(self: &Arc<Self>, work: F) -> impl Future<Output = F::Output> + use<F> {
        METER.scope(Arc::clone(self), work)
    }

    /// Returns the meter of the enclosing [`Self::scope`].
    pub fn current() -> Option<Arc<Self>> {
        METER.try_with(Arc::clone).ok()
    }

    /// Adds the usage of work that another program did instead of git.
    pub fn add(&self, usage: ResourceUsage) {
        let micros = u64::try_from(usage.cpu.as_micros()).unwrap_or(0);
        self.cpu_micros.fetch_add(micros, Ordering::Relaxed);
        self.peak_memory.fetch_max(usage.memory.as_u64(), Ordering::Relaxed);
    }

    /// Returns the total CPU time, and the highest sampled memory of any one process tree.
    pub fn total(&self) -> ResourceUsage {
        ResourceUsage {
            cpu: Duration::from_micros(self.cpu_micros.load(Ordering::Relaxed)),
            memory: ByteSize::new(self.peak_memory.load(Ordering::Relaxed)),
        }
    }
}

/// A process whose usage is added to a [`UsageMeter`].
#[derive(Debug)]
pub(super) struct MeteredProcess {
    meter: Arc<UsageMeter>,
    process: Pid,
    /// CPU time that the meter already includes.
    counted: Duration,
}

impl MeteredProcess {
    /// Returns `None` outside [`UsageMeter::scope`].
    pub(super) fn new(process: Pid) -> Option<Self> {
        METER
            .try_with(|meter| Self { meter: Arc::clone(meter), process, counted: Duration::ZERO })
            .ok()
    }

    /// Updates the meter. The process must not have been reaped, because its ID may be reused.
    pub(super) fn sample(&mut self) {
        let usage = measure(self.process);
        self.meter.peak_memory.fetch_max(usage.memory.as_u64(), Ordering::Relaxed);
        self.record_cpu(usage.cpu);
    }

    /// Raises the CPU time of the process to `total`.
    pub(super) fn record_cpu(&mut self, total: Duration) {
        let added = total.saturating_sub(self.counted);
        self.counted += added;
        let micros = u64::try_from(added.as_micros()).unwrap_or(0);
        self.meter.cpu_micros.fetch_add(micros, Ordering::Relaxed);
    }
}

/// Returns the CPU time so far, including that of exited children, and the current memory.
pub(super) fn measure(process: Pid) -> ResourceUsage {
    let mut ticks = 0;
    let mut pages = 0;
    let mut pending = vec![process.as_raw_nonzero().get()];
    for _ in 0..MAX_PROCESSES {
        let Some(pid) = pending.pop() else { break };
        // A process that has just exited has no files, and counts as zero.
        let read = |name: &str| read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default();
        ticks += parse_ticks(&read("stat")).unwrap_or(0);
        pages += parse_private_pages(&read("statm")).unwrap_or(0);
        let children = read(&format!("task/{pid}/children"));
        pending.extend(children.split_whitespace().filter_map(|child| child.parse::<i32>().ok()));
    }

    let millis = ticks.saturating_mul(1_000) / rustix::param::clock_ticks_per_second().max(1);
    let memory = ByteSize::new(pages * rustix::param::page_size() as u64);
    ResourceUsage { cpu: Duration::from_millis(millis), memory }
}

/// Sums the user and system ticks of a process and its exited children. These fields follow the
/// command name; see `proc(5)`.
fn parse_ticks(stat: &str) -> Option<u64> {
    // The command name is in parentheses, and may itself contain spaces and parentheses.
    let (_, fields) = stat.rsplit_once(')')?;
    // Fields 14 to 17 are `utime`, `stime`, `cutime` and `cstime`. `fields` starts at field 3.
    let ticks =
        fields.split_whitespace().skip(11).take(4).map(|number| number.parse::<u64>().unwrap_or(0));
    Some(ticks.sum())
}

/// Returns the resident pages that are not shared, from `/proc/PID/statm`; see `proc(5)`.
fn parse_private_pages(statm: &str) -> Option<u64> {
    let mut fields = statm.split_whitespace().skip(1).map(|field| field.parse::<u64>().ok());
    let resident = fields.next()??;
    let shared = fields.next()??;
    Some(resident.saturating_sub(shared))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::{Signal, kill_process_group};
    use std::os::unix::process::CommandExt as _;
    use std::process::Child;

    #[test]
    fn parses_ticks_after_arbitrary_command_name() {
        let stat = "17785 (a) b) S 17784 17785 17785 0 -1 4194560 16563 656574 1 87 \
                    7 18 1182 666 20 0 1 0 60447";
        assert_eq!(parse_ticks(stat), Some(7 + 18 + 1182 + 666));
        assert_eq!(parse_ticks("nothing"), None);
    }

    #[test]
    fn counts_child_cpu_time_but_not_sleep() {
        // Both scripts eventually exit on their own.
        let spawn = |script: &str| {
            let mut shell = std::process::Command::new("sh");
            shell.args(["-c", script]).process_group(0).spawn().unwrap()
        };
        let busy = spawn("(i=0; while [ $i -lt 5000000 ]; do i=$((i+1)); done) & wait");
        let idle = spawn("sleep 20 & wait");
        let pid = |child: &Child| Pid::from_raw(i32::try_from(child.id()).unwrap()).unwrap();
        while measure(pid(&busy)).cpu < Duration::from_millis(300) {
            std::thread::yield_now();
        }
        assert!(measure(pid(&idle)).cpu < Duration::from_millis(200));
        for mut child in [busy, idle] {
            let _ = kill_process_group(pid(&child), Signal::KILL);
            child.wait().unwrap();
        }
    }
}
