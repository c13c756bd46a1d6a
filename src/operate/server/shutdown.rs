//! Stops a process gracefully on Ctrl-C or SIGTERM.

use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use trued_config::Config;
use trued_runtime::shutdown::Shutdown;

use crate::{ErrorKind, ServerError, notify};

/// Shutdown timeout for everything except running attempts.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(9);
/// Time to hand attempts back after the grace period. An attempt that runs a subprocess is handed
/// back only after the subprocess exits.
const HAND_BACK_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy)]
pub(crate) struct ShutdownTiming {
    /// How long the process keeps serving while it reports not ready.
    pub drain: Duration,
    /// Time allowed for all tasks to finish after the drain.
    pub timeout: Duration,
}

/// Returns the shutdown timeout of a process that runs a worker.
pub(crate) fn worker_timeout(config: &Config) -> Duration {
    SHUTDOWN_TIMEOUT.max(config.worker.shutdown_grace.saturating_add(HAND_BACK_TIMEOUT))
}

/// Waits for the first signal, which `Startup::run` receives. Then reports not ready for the drain
/// period, which a second signal skips, and waits for all tasks.
pub(crate) async fn run_until_stopped(
    shutdown: &Shutdown,
    timing: ShutdownTiming,
) -> Result<(), ServerError> {
    let stop = shutdown.token();
    let draining = shutdown.draining();
    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        () = draining.cancelled() => {
            notify::stopping(timing.drain + timing.timeout);
            tokio::select! {
                () = tokio::time::sleep(timing.drain) => {}
                () = wait_for_signal() => {}
            }
        }
    }
    if shutdown.finish(timing.timeout).await {
        return Ok(());
    }
    Err(ServerError::new(ErrorKind::TimedOut, "shutdown timed out with tasks still running"))
}

/// Waits for Ctrl-C or SIGTERM.
pub(crate) async fn wait_for_signal() {
    let (Ok(mut interrupt), Ok(mut terminate)) =
        (signal(SignalKind::interrupt()), signal(SignalKind::terminate()))
    else {
        tracing::warn!("cannot install signal handlers; graceful shutdown is unavailable");
        return std::future::pending().await;
    };
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
}
