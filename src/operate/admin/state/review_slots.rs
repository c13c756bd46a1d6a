//! The slots in which plans and reviews of changes run.

use crate::error::AdminError;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};

const MAX_CONCURRENT_REVIEWS: usize = 2;

/// Longer than a simulation, so that a plan outlasts the one that it waits for.
const SLOT_TIMEOUT: Duration = Duration::from_mins(3);

/// Limits concurrent reviews and simulations, which run whole goal queries on the live database.
///
/// Changes have their own slots, so that plans, which any viewer may start, cannot delay them.
#[derive(Debug)]
pub struct ReviewSlots {
    plans: Semaphore,
    changes: Semaphore,
}

impl Default for ReviewSlots {
    fn default() -> Self {
        Self {
            plans: Semaphore::new(MAX_CONCURRENT_REVIEWS),
            changes: Semaphore::new(MAX_CONCURRENT_REVIEWS),
        }
    }
}

impl ReviewSlots {
    pub(crate) async fn for_plan(&self) -> Result<SemaphorePermit<'_>, AdminError> {
        acquire(&self.plans).await.ok_or_else(|| busy("plans and queries are running"))
    }

    /// Waits for a slot to review and simulate an operator's change.
    pub(crate) async fn for_change(&self) -> Result<SemaphorePermit<'_>, AdminError> {
        acquire(&self.changes).await.ok_or_else(|| busy("changes are being reviewed"))
    }
}

/// Waits for a slot, in order of arrival.
async fn acquire(slots: &Semaphore) -> Option<SemaphorePermit<'_>> {
    tokio::time::timeout(SLOT_TIMEOUT, slots.acquire()).await.ok()?.ok()
}

fn busy(what: &str) -> AdminError {
    AdminError::unavailable(format!("too many {what}")).hint("try again in a few minutes")
}
