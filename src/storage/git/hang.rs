//! Tells a hung process from a slow one through `/proc`.
//!
//! Elapsed time and CPU time both depend on the load. But however slow git is, one of its threads
//! is running, waiting for a CPU or waiting for the disk.

use std::fs::{read_dir, read_to_string};
use std::time::Duration;

use rustix::process::Pid;

use super::usage::MAX_PROCESSES;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// A process is hung once idle samples outnumber the others by this many. Counting samples instead
/// of time ignores a pause of the whole machine.
const IDLE_SAMPLES: u32 = 40;

/// Returns once the process and its descendants have been idle for ten seconds.
pub(super) async fn wait_until_hung(process: Option<Pid>) {
    let mut idle_samples = 0;
    while idle_samples < IDLE_SAMPLES {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        if process.and_then(is_idle) == Some(true) {
            idle_samples += 1;
        } else {
            idle_samples = idle_samples.saturating_sub(1);
        }
    }
}

/// Returns `None` if that is unknown, for example because the kernel lists no children.
fn is_idle(process: Pid) -> Option<bool> {
    let mut pending = vec![process.as_raw_nonzero().to_string()];
    for _ in 0..MAX_PROCESSES {
        let Some(pid) = pending.pop() else { return Some(true) };
        for thread in read_dir(format!("/proc/{pid}/task")).ok()? {
            let thread = thread.ok()?.path();
            let stat = read_to_string(thread.join("stat")).ok()?;
            // The state follows the command name; see `proc(5)`.
            let (_, state) = stat.rsplit_once(") ")?;
            if state.starts_with(['R', 'D']) {
                return Some(false);
            }
            let children = read_to_string(thread.join("children")).ok()?;
            pending.extend(children.split_whitespace().map(str::to_owned));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::{Signal, kill_process_group};
    use std::os::unix::process::CommandExt as _;

    #[test]
    fn a_process_is_idle_only_while_its_children_are() {
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", "(ulimit -t 60; while :; do :; done) & wait"]);
        let mut child = shell.process_group(0).spawn().unwrap();
        let pid = Pid::from_child(&child);
        while crate::usage::measure(pid).cpu < Duration::from_millis(50) {
            std::thread::yield_now();
        }
        assert_eq!(is_idle(pid), Some(false));
        kill_process_group(pid, Signal::STOP).unwrap();
        while is_idle(pid) == Some(false) {
            std::thread::yield_now();
        }
        assert_eq!(is_idle(pid), Some(true));
        kill_process_group(pid, Signal::KILL).unwrap();
        child.wait().unwrap();
    }
}
