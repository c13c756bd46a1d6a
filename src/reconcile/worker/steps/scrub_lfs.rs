//! The scrub-lfs step: reads the objects that were checked longest ago.

use super::lfs::{StoreErrors, parse_oid, record_condition, wait_for_store};
use super::progress::progress_reporter;
use super::{StepContext, StepResult, lfs_copies};
use crate::outcome::StepOutcome;
use trued_db::storage::lfs::{self, LfsRecord};
use trued_model::ByteSize;
use trued_model::humanize::format_count;
use trued_model::lfs::LfsState;
use trued_object_store::lfs::LfsDirectory;
use trued_replication::lfs::LiveStore;

/// Objects that one scrub reads. The goal returns the repository again while others are overdue.
const SCRUB_OBJECTS: i64 = 1_000;
/// A scrub starts no further object after this many bytes.
const SCRUB_BYTES: ByteSize = ByteSize::gib(8);

pub(super) async fn run(step: StepContext<'_>) -> StepResult {
    let StepContext { worker, .. } = step;
    let store = wait_for_store(worker).await?;
    let id = step.repository()?;
    let mut due = lfs::oldest(&worker.database, id, LfsState::Intact, SCRUB_OBJECTS).await?;
    let mut bytes = ByteSize::ZERO;
    due.retain(|record| {
        let has_room = bytes < SCRUB_BYTES;
        bytes += if has_room { record.size } else { ByteSize::ZERO };
        has_room
    });
    let damaged = match store {
        LiveStore::External(store) => scrub_external(step, &store.directory(id), &due).await?,
        LiveStore::Fileservers { .. } => lfs_copies::scrub(step, &due).await?,
    };
    let message = format!("{} checked: {damaged} damaged", format_count(due.len(), "LFS object"));
    Ok(StepOutcome::Succeeded { message, bytes })
}

/// Returns the number of damaged objects.
async fn scrub_external(
    step: StepContext<'_>,
    live: &LfsDirectory,
    due: &[LfsRecord],
) -> Result<usize, StepOutcome> {
    let StepContext { worker, control, .. } = step;
    let id = step.repository()?;
    let progress = progress_reporter(control, "reading LFS objects");
    let mut errors = StoreErrors::default();
    let mut damaged = 0_usize;
    for record in due {
        let oid = parse_oid(record)?;
        match live.check(oid, &progress).await {
            Ok(condition) => {
                let state = record_condition(worker, id, record, condition).await?;
                damaged += usize::from(state.is_damaged());
            }
            Err(error) => errors.add(oid, &error)?,
        }
    }
    errors.finish().map(|()| damaged)
}
