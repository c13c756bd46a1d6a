//! Fallback versions of rolled-back goals, shared by all libraries in a process. A library that
//! never saw the previous version on disk would otherwise have nothing to roll back to.

use crate::Goal;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

/// The latest fallback version of each goal. Clones share state.
#[derive(Debug, Clone, Default)]
pub struct FallbackVersions(Arc<Mutex<BTreeMap<String, Arc<Goal>>>>);

impl FallbackVersions {
    pub(super) fn put(&self, goal: &Arc<Goal>) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.insert(goal.name.clone(), Arc::clone(goal));
    }

    pub(super) fn get(&self, name: &str) -> Option<Arc<Goal>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(name).cloned()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_empty()
    }
}
