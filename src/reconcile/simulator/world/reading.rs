//! Estimates how much the goals that read whole repositories read every day.
//!
//! Their steps change no placement, so a world does not run them. Instead, all such work is marked
//! as done, and the clock advances until a goal returns a subject again. That is its period.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use trued_db::simulation::Spread;
use trued_goals::Goal;
use trued_goals::schedule::intervals;
use trued_model::id::RepositoryId;
use trued_model::step::Step;
use trued_model::{ByteSize, Timestamp};

use super::World;

/// The periods that are tried, in hours. A longer one reads under 4% of the fleet a day. The first
/// finds a goal that selects by recent use, which a world lets fade, and counts as an hour.
const PERIODS: [u32; 14] = [0, 1, 2, 3, 6, 12, 24, 48, 72, 120, 168, 240, 336, 720];
/// Makes "older than a day" true after a day.
const MARGIN: Duration = Duration::from_mins(1);
/// More than a sample has replicas.
const MAX_ROWS: u64 = 100_000;

/// A goal with a step that [`bytes_read`] knows.
pub(crate) struct Reader {
    pub(crate) goal: Goal,
    pub(crate) step: Step,
}

/// Returns what one attempt reads, or `None` if the step reads nothing in full.
pub(crate) fn bytes_read(step: Step) -> Option<fn(&Spread) -> ByteSize> {
    match step {
        Step::Scrub | Step::Repack | Step::VerifyBackup => Some(|repository| repository.bytes),
        Step::ScrubLfs => Some(Spread::all_lfs_bytes),
        _ => None,
    }
}

/// Returns the bytes that are read of each repository in a day, as judged from the time `start`.
/// Leaves the world unfit for work.
pub(super) async fn daily_bytes(
    world: &mut World,
    readers: &[Reader],
    start: Timestamp,
    repositories: &BTreeMap<RepositoryId, Spread>,
) -> trued_db::Result<BTreeMap<RepositoryId, u64>> {
    let mut daily = BTreeMap::new();
    if readers.is_empty() {
        return Ok(daily);
    }
    world.scratch.set_clock(start).await?;
    world.scratch.finish_maintenance().await?;
    for Reader { goal, step } in readers {
        let shortest = intervals(goal, start).into_iter().min();
        let paced = shortest.filter(|_| goal.triggers.is_empty()).unwrap_or_default();
        let min_hours = (paced.as_secs() / 3_600).max(1);
        let mut seen = HashSet::new();
        for hours in PERIODS {
            world.scratch.set_clock(start + Duration::from_hours(hours.into()) + MARGIN).await?;
            let rows = match world.controller.evaluator().collect(goal, MAX_ROWS).await {
                Ok((rows, _)) => rows,
                Err(error) => {
                    world.skipped.insert(goal.name.clone(), error.message);
                    break;
                }
            };
            for row in rows.into_iter().filter(|row| seen.insert(row.subject.clone())) {
                let repository = row.subject.repository().and_then(|id| repositories.get(&id));
                if let Some((repository, size)) = repository.zip(bytes_read(*step)) {
                    let hours = min_hours.max(hours.into());
                    let bytes = size(repository).as_u64().saturating_mul(24) / hours;
                    *daily.entry(repository.id).or_default() += bytes;
                }
            }
        }
    }
    Ok(daily)
}
