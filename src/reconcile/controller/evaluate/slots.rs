//! Limits concurrent evaluations, with separate slots for built-in goals and for the operator's
//! cheap and expensive ones. A goal therefore waits only for goals of its own class.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use trued_revisions::pacing::EXPENSIVE_AFTER;

/// Slots of each of the operator's two classes. Together they can take half of the connections that
/// the database reserves for merges.
const OPERATOR_SLOTS: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SlotClass {
    BuiltIn,
    /// Includes the goals whose cost is not known yet.
    Cheap,
    Expensive,
}

pub(super) struct EvaluationSlots {
    builtin: Arc<Semaphore>,
    cheap: Arc<Semaphore>,
    expensive: Arc<Semaphore>,
}

impl EvaluationSlots {
    pub(super) fn new(builtin: usize) -> Self {
        Self {
            builtin: Arc::new(Semaphore::new(builtin)),
            cheap: Arc::new(Semaphore::new(OPERATOR_SLOTS)),
            expensive: Arc::new(Semaphore::new(OPERATOR_SLOTS)),
        }
    }

    pub(super) async fn acquire(&self, class: SlotClass) -> Option<OwnedSemaphorePermit> {
        let slots = match class {
            SlotClass::BuiltIn => &self.builtin,
            SlotClass::Cheap => &self.cheap,
            SlotClass::Expensive => &self.expensive,
        };
        Arc::clone(slots).acquire_owned().await.ok()
    }

    /// Runs `work` in a slot of `class`. Cheap work that proves expensive moves to a slot of that
    /// class. If none is free, it is cancelled and the result is `None`.
    pub(super) async fn run<T>(
        &self,
        class: SlotClass,
        slot: &mut OwnedSemaphorePermit,
        mut work: impl Future<Output = T> + Unpin,
    ) -> Option<T> {
        if class == SlotClass::Cheap {
            if let Ok(result) = tokio::time::timeout(EXPENSIVE_AFTER, &mut work).await {
                return Some(result);
            }
            *slot = Arc::clone(&self.expensive).try_acquire_owned().ok()?;
        }
        Some(work.await)
    }
}
