//! Measures the CPU time of a git process, to distinguish a busy process from a hung one.

use rustix::process::Pid;
use std::path::Path;
use std::time::Duration;

/// Time between samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of processes to sample. Git starts only a few children.
const MAX_PROCESSES: usize = 64;

/// Periodically reports the CPU time of a process and its descendants, until dropped.
pub(super) async fn report_periodically(process: Pid, on_progress: &(dyn Fn(Duration) + Send + Sync)) {
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        on_progress(tree_cpu_time(process));
    }
}

fn tree_cpu_time(process: Pid) -> Duration {
    let (mut ticks, mut pending) = (0, vec![process.as_raw_nonzero().get()]);
    for _ in 0..MAX_PROCESSES {
        let Some(pid) = pending.pop() else { break };
        let proc_dir = Path::new("/proc").join(pid.to_string());
        ticks +=
            std::fs::read_to_string(proc_dir.join("stat")).ok().and_then(|text| parse_ticks(&text)).unwrap_or(0);
        let children = std::fs::read_to_string(proc_dir.join("task").join(pid.to_string()).join("children"));
        pending.extend(
            children.unwrap_or_default().split_whitespace().filter_map(|child| child.parse::<i32>().ok()),
        );
    }
    Duration::from_millis(ticks.saturating_mul(1_000) / rustix::param::clock_ticks_per_second().max(1))
}

/// Sums the user and system ticks of a process and its exited children. These fields follow the
/// command name; see `proc(5)`.
fn parse_ticks(stat: &str) -> Option<u64> {
    let (_, fields) = stat.rsplit_once(')')?;
    let ticks = fields.split_whitespace().skip(11).take(4).map(|number| number.parse::<u64>().unwrap_or(0));
    Some(ticks.sum())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::{Signal, kill_process_group};
    use std::os::unix::process::CommandExt as _;
    use std::process::Child;

    #[test]
    fn parses_ticks_after_arbitrary_command_name() {
        let stat =
            "17785 (a) b) S 17784 17785 17785 0 -1 4194560 16563 656574 1 87 7 18 1182 666 20 0 1 0 60447";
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
        while tree_cpu_time(pid(&busy)) < Duration::from_millis(300) {
            std::thread::yield_now();
        }
        assert!(tree_cpu_time(pid(&idle)) < Duration::from_millis(200));
        for mut child in [busy, idle] {
            let _ = kill_process_group(pid(&child), Signal::KILL);
            child.wait().unwrap();
        }
    }
}
