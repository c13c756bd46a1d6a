//! The active repair definitions. Files can be reloaded at run time, and all components in a
//! process share one set.

use super::RepairSet;
use parking_lot::RwLock;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Shared handle to the active repair definitions.
#[derive(Debug, Clone, Default)]
pub struct RepairRegistry {
    repairs: Arc<RwLock<Arc<RepairSet>>>,
    deleted: Arc<RwLock<BTreeSet<String>>>,
    load_error: Arc<RwLock<Option<String>>>,
}

impl RepairRegistry {
    /// Returns a snapshot of the definitions. Use one snapshot for related decisions.
    pub fn snapshot(&self) -> Arc<RepairSet> {
        Arc::clone(&self.repairs.read())
    }

    /// Returns the names of repairs that are new or changed in `found`.
    pub fn changed_names(&self, found: &RepairSet) -> Vec<String> {
        let active = self.snapshot();
        let is_changed = |name: &&String| active.by_name.get(*name) != found.by_name.get(*name);
        found.by_name.keys().filter(is_changed).cloned().collect()
    }

    /// Returns the names of repairs whose files were deleted.
    pub fn deleted(&self) -> BTreeSet<String> {
        self.deleted.read().clone()
    }

    /// Returns whether `found` matches the active set, ignoring repairs already recorded as
    /// deleted.
    pub fn is_up_to_date(&self, found: &RepairSet) -> bool {
        self.changed_names(found).is_empty()
            && self.deleted() == missing_names(&self.snapshot(), found)
    }

    /// Activates the definitions in `found`. A repair whose file was deleted remains until restart,
    /// because findings and goals refer to it.
    pub fn update(&self, found: &RepairSet) {
        let mut active = self.repairs.write();
        let mut next = RepairSet::clone(&active);
        next.by_name.extend(found.by_name.clone());
        *self.deleted.write() = missing_names(&next, found);
        *active = Arc::new(next);
    }

    /// Returns the latest load error, or `None` if the files on disk are active.
    pub fn load_error(&self) -> Option<String> {
        self.load_error.read().clone()
    }

    /// Records the latest load error for health reporting.
    pub fn set_load_error(&self, load_error: Option<String>) {
        *self.load_error.write() = load_error;
    }
}

impl From<Arc<RepairSet>> for RepairRegistry {
    fn from(repairs: Arc<RepairSet>) -> Self {
        Self { repairs: Arc::new(RwLock::new(repairs)), ..Self::default() }
    }
}

/// Returns the names in `all` that are absent from `found`.
fn missing_names(all: &RepairSet, found: &RepairSet) -> BTreeSet<String> {
    all.by_name.keys().filter(|name| !found.by_name.contains_key(*name)).cloned().collect()
}
