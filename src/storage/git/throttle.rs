//! Throttles background git processes. The process runs for a short slice, pauses for a multiple of
//! that time, and stays paused while the machine is overloaded.
//!
//! Pausing uses SIGSTOP, so a paused process consumes only memory. Pauses are capped so that the
//! work always finishes.

use std::time::Duration;

use rustix::process::Signal;
use tokio::time::Instant;

/// Duty cycle of a background git process.
#[derive(Debug, Clone, Copy)]
pub struct GitThrottle {
    /// Length of one running slice.
    pub run_slice: Duration,
    /// Length of a pause as a multiple of the preceding slice.
    pub pause_factor: u32,
    /// The pause continues while the load average, in thousandths, exceeds this value.
    pub max_load: i64,
    /// Limit up to which high load extends a pause.
    pub max_pause: Duration,
}

impl Default for GitThrottle {
    /// Runs one second in three, or one in sixty while the load average exceeds twice the CPU
    /// count.
    fn default() -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        Self {
            run_slice: Duration::from_secs(1),
            pause_factor: 2,
            max_load: i64::try_from(cpus).unwrap_or(1).saturating_mul(2_000),
            max_pause: Duration::from_mins(1),
        }
    }
}

impl GitThrottle {
    /// Runs one second in three, whatever the load. For work that other repairs wait for.
    pub fn steady() -> Self {
        Self { max_load: i64::MAX, ..Self::default() }
    }

    /// Stops and resumes a process through `signal` until dropped. Reports the current state and
    /// the total running time to the callback.
    pub(super) async fn run(self, signal: impl Fn(Signal), on_progress: impl Fn(&str, Duration)) {
        let mut run_time = Duration::ZERO;
        loop {
            let start = Instant::now();
            tokio::time::sleep(self.run_slice).await;
            run_time += start.elapsed();
            on_progress("working", run_time);
            signal(Signal::STOP);
            self.pause(start.elapsed(), run_time, &on_progress).await;
            signal(Signal::CONT);
        }
    }

    async fn pause(
        &self,
        slice: Duration,
        run_time: Duration,
        on_progress: &impl Fn(&str, Duration),
    ) {
        let start = Instant::now();
        tokio::time::sleep(slice.saturating_mul(self.pause_factor)).await;
        while load_average() > self.max_load && start.elapsed() < self.max_pause {
            on_progress("paused: system load is high", run_time);
            tokio::time::sleep(self.run_slice).await;
        }
    }
}

/// Returns the one-minute load average in thousandths, or 0 if it cannot be read.
pub fn load_average() -> i64 {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    parse_load_average(&text).unwrap_or(0)
}

/// Parses the first field of `/proc/loadavg`, which always has two decimal places.
fn parse_load_average(text: &str) -> Option<i64> {
    let (whole, hundredths) = text.split_whitespace().next()?.split_once('.')?;
    let whole: i64 = whole.parse().ok()?;
    let hundredths: i64 = hundredths.parse().ok()?;
    Some(whole * 1000 + hundredths * 10)
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;

    /// Returns the signals sent in the given time, each with its offset in milliseconds.
    async fn signals(throttle: GitThrottle, duration: Duration) -> Vec<(Signal, u128)> {
        let received = Mutex::new(Vec::new());
        let start = Instant::now();
        let record = |signal| received.lock().push((signal, start.elapsed().as_millis()));
        let _ = tokio::time::timeout(duration, throttle.run(record, |_, _| {})).await;
        received.into_inner()
    }

    #[tokio::test]
    async fn pauses_for_multiple_of_run_time() {
        let run_slice = Duration::from_millis(50);
        let max_pause = Duration::from_mins(1);
        let throttle = GitThrottle { run_slice, pause_factor: 2, max_load: i64::MAX, max_pause };
        let received = signals(throttle, Duration::from_millis(400)).await;
        let [(Signal::STOP, stopped), (Signal::CONT, resumed), ..] = received[..] else {
            panic!("{received:?}")
        };
        assert!(stopped >= 50 && resumed - stopped >= 100, "{received:?}");
    }

    #[tokio::test]
    async fn extends_pause_under_load_up_to_limit() {
        let run_slice = Duration::from_millis(20);
        let max_pause = Duration::from_millis(300);
        let received = signals(
            GitThrottle { run_slice, pause_factor: 1, max_load: -1, max_pause },
            Duration::from_secs(2),
        )
        .await;
        let [(Signal::STOP, stopped), (Signal::CONT, resumed), ..] = received[..] else {
            panic!("{received:?}")
        };
        assert!(resumed - stopped >= 300, "{received:?}");
    }

    #[test]
    fn reads_load_average_in_thousandths() {
        assert!(load_average() >= 0);
        assert_eq!(load_average() % 10, 0);
    }
}
