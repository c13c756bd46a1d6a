//! Reports what a slow startup is waiting for, every ten seconds.
//!
//! Without output, a user cannot distinguish a slow start from a hung one. This module never aborts
//! the start.

use std::time::Duration;

use tokio::time::Instant;

/// Delay before the first report and between reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Steps shorter than this are not reported.
const MIN_REPORTED_DURATION: Duration = Duration::from_secs(1);

/// Timer for the progress reports of one startup.
#[derive(Debug)]
pub struct StartupProgress {
    started_at: Instant,
    next_report: Instant,
    report: fn(&str),
}

impl StartupProgress {
    /// Starts the timer. Reports are passed to `report`.
    pub fn begin(report: fn(&str)) -> Self {
        let started_at = Instant::now();
        Self { started_at, next_report: started_at + REPORT_INTERVAL, report }
    }

    /// Returns whether a report is due and, if so, schedules the next one.
    pub fn is_due(&mut self) -> bool {
        let now = Instant::now();
        let due = now >= self.next_report;
        if due {
            self.next_report = now + REPORT_INTERVAL;
        }
        due
    }

    pub fn line(&self, description: &str) -> String {
        format!(
            "not ready after {} s: waiting for {description}",
            self.started_at.elapsed().as_secs()
        )
    }

    /// Reports that startup is waiting for `description`.
    pub fn report(&self, description: &str) {
        (self.report)(&self.line(description));
    }

    /// Awaits a startup step and reports it periodically while it is slow.
    pub async fn during<T>(&mut self, description: &str, step: impl Future<Output = T>) -> T {
        let mut step = std::pin::pin!(step);
        // Do not blame a step that has only just started.
        let earliest = Instant::now() + MIN_REPORTED_DURATION;
        loop {
            tokio::select! {
                biased;
                done = &mut step => return done,
                () = tokio::time::sleep_until(self.next_report.max(earliest)) => {
                    if self.is_due() {
                        self.report(description);
                    }
                }
            }
        }
    }
}

/// Describes what startup is waiting for once all components are running.
pub fn describe_pending(offline: &[&str], write_error: Option<&str>) -> String {
    let offline_text = match offline {
        [] => None,
        [server] => Some(format!("fileserver {server} to be online")),
        many => Some(format!("fileservers {} to be online", many.join(", "))),
    };
    let write_error = write_error.map(|error| format!("the database to accept writes ({error})"));
    let all: Vec<_> = offline_text.into_iter().chain(write_error).collect();
    all.join(", and for ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn describes_pending_conditions() {
        assert_eq!(describe_pending(&["fs-2"], None), "fileserver fs-2 to be online");
        assert_eq!(
            describe_pending(&["fs-1", "fs-2"], Some("database or disk is full")),
            "fileservers fs-1, fs-2 to be online, and for the database to accept writes (database \
             or disk is full)"
        );
    }

    #[tokio::test]
    async fn reports_every_ten_seconds() {
        let mut progress = StartupProgress::begin(|_| ());
        assert!(!progress.is_due());
        let ten = Duration::from_secs(10);
        progress.started_at -= ten;
        progress.next_report -= ten;
        assert!(progress.is_due());
        assert_eq!(progress.line("the database"), "not ready after 10 s: waiting for the database");
        assert!(!progress.is_due());
        assert_eq!(progress.during("nothing", std::future::ready(7)).await, 7);
    }
}
