//! Reports the progress of work that no agent reports on. An attempt whose progress does not change
//! until its deadline fails as stalled.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;
use tokio::time::Instant;
use trued_model::ByteSize;
use trued_model::wire::OperationProgress;
use trued_rpc::CallControl;

pub(super) type ProgressSender = watch::Sender<Option<OperationProgress>>;

/// Reports work that has no size. `phase` must differ from the previous one to count as progress.
pub(super) fn report_phase(progress: &ProgressSender, phase: String) {
    let update = OperationProgress { phase, bytes: ByteSize::ZERO, total: ByteSize::ZERO };
    progress.send_replace(Some(update));
}

/// Returns a function that adds transferred bytes to the attempt's progress.
pub(super) fn progress_reporter(
    control: &CallControl,
    phase: &'static str,
) -> impl Fn(u64) + Send + Sync + use<> {
    let progress = control.progress.clone();
    let started = Instant::now();
    let transferred = AtomicU64::new(0);
    move |bytes| {
        // The time makes work that transfers nothing count as progress.
        let phase = format!("{phase} ({} s)", started.elapsed().as_secs());
        let bytes = ByteSize::new(transferred.fetch_add(bytes, Ordering::Relaxed) + bytes);
        progress.send_replace(Some(OperationProgress { phase, bytes, total: ByteSize::ZERO }));
    }
}
