//! Waiting for the fleet, and the `--timeout` of commands that do.

use crate::failure::{CliError, Exit, exit_code_of, format_chain};
use crate::output::escape_control_chars;
use std::ops::ControlFlow;
use std::time::Duration;
use tokio::time::Instant;

const MIN_POLL_INTERVAL: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// When to stop waiting, or never.
#[derive(Debug, Clone, Copy)]
pub struct Deadline(Option<Instant>);

impl Deadline {
    /// Counts from now. Without a timeout, the deadline never passes.
    pub fn after(timeout: Option<Duration>) -> Self {
        Self(timeout.and_then(|timeout| Instant::now().checked_add(timeout)))
    }

    pub fn has_passed(self) -> bool {
        self.0.is_some_and(|deadline| Instant::now() >= deadline)
    }
}

/// Repeats `check` until it breaks. It continues with what it waits for, which is printed when it
/// changes. An unreachable API is waited for too, because a controller may be restarting.
pub async fn poll<T, F>(
    subject: &str,
    deadline: Deadline,
    check: impl Fn() -> F,
) -> anyhow::Result<T>
where
    F: Future<Output = anyhow::Result<ControlFlow<T, String>>>,
{
    let mut printed = String::new();
    loop {
        let started = Instant::now();
        let obstacle = match check().await {
            Ok(ControlFlow::Break(value)) => return Ok(value),
            Ok(ControlFlow::Continue(obstacle)) => obstacle,
            Err(error) if is_transient(&error) => format_chain(&error),
            Err(error) => return Err(error),
        };
        if deadline.has_passed() {
            let message = format!("{subject}: timed out: {obstacle}");
            return Err(CliError::new(Exit::TimedOut, message).into());
        }
        if obstacle != printed {
            eprintln!("{subject}: waiting: {}", escape_control_chars(&obstacle));
            printed = obstacle;
        }
        // A slow check must not keep the database busy all the time.
        tokio::time::sleep(started.elapsed().max(MIN_POLL_INTERVAL)).await;
    }
}

/// Awaits a slow request, and says on stderr that it is still running.
pub async fn with_progress<T>(activity: &str, request: impl Future<Output = T>) -> T {
    let started = Instant::now();
    let mut request = Box::pin(request);
    eprintln!("{activity}...");
    loop {
        match tokio::time::timeout(PROGRESS_INTERVAL, &mut request).await {
            Ok(response) => return response,
            Err(_) => eprintln!("still {activity} after {}s...", started.elapsed().as_secs()),
        }
    }
}

fn is_transient(error: &anyhow::Error) -> bool {
    matches!(exit_code_of(error), Exit::Unreachable | Exit::TimedOut)
}
