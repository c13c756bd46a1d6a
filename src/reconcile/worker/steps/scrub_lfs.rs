//! The scrub-lfs step: reads the objects that were checked longest ago.

use super::lfs::{StoreErrors, live_directory, parse_oid, record_condition, wait_for_store};
use super::progress::progress_reporter;
use super::{StepContext, StepResult};
use crate::outcome::StepOutcome;
use trued_db::storage::lfs;
use trued_model::ByteSize;
use trued_model::humanize::format_count;
use trued_model::lfs::LfsState;

/// Objects that one scrub reads. The goal returns the repository again while others are overdue.
const SCRUB_OBJECTS: i64 = 1_000;
/// A scrub starts no further object after this many bytes.
const SCRUB_BYTES: ByteSize = ByteSize::gib(8);

pub(super) async fn run(step: StepContext<'_>) -> StepResult {
    let StepContext { worker, control, .. } = step;
    wait_for_store(worker)?;
    let id = step.repository()?;
    let live = live_directory(worker, id)?;
    let progress = progress_reporter(control, "reading LFS objects");

    let mut errors = StoreErrors::default();
    let mut bytes = ByteSize::ZERO;
    let mut checked = 0_usize;
    let mut damaged = 0_usize;
    for record in lfs::oldest(&worker.database, id, LfsState::Intact, SCRUB_OBJECTS).await? {
        if bytes >= SCRUB_BYTES {
            break;
        }
        let oid = parse_oid(&record)?;
        match live.check(oid, &progress).await {
            Ok(condition) => {
                let state = record_condition(worker, id, &record, condition).await?;
                bytes += record.size;
                checked += 1;
                damaged += usize::from(state.is_damaged());
            }
            Err(error) => errors.add(oid, &error)?,
        }
    }

    errors.finish()?;
    let message = format!("{} checked: {damaged} damaged", format_count(checked, "LFS object"));
    Ok(StepOutcome::Succeeded { message, bytes })
}
