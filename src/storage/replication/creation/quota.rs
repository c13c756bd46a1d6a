//! Limits how many repositories one user may create by pushing. Each router counts in memory.

use super::CreateError;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;
use tokio::time::Instant;

const WINDOW: Duration = Duration::from_hours(1);
/// Maximum number of recorded creations, 32 bytes each. Beyond it, the oldest expire early.
const MAX_CREATIONS: usize = 100_000;

/// The creations of the last hour.
#[derive(Debug)]
pub struct CreationQuota {
    per_hour: usize,
    hasher: RandomState,
    /// Oldest first.
    creations: Mutex<VecDeque<Creation>>,
}

/// Stores hashes, so that its size does not depend on the names.
#[derive(Debug)]
struct Creation {
    at: Instant,
    user: u64,
    repository: u64,
}

impl CreationQuota {
    /// Allows each user `per_hour` creations in any hour.
    pub fn new(per_hour: usize) -> Self {
        Self { per_hour, hasher: RandomState::new(), creations: Mutex::default() }
    }

    /// Records a creation, or fails at the limit. Retries for the same name count once.
    pub(super) fn charge(&self, user: &str, name: &str, now: Instant) -> Result<(), CreateError> {
        let user = self.hasher.hash_one(user);
        let repository = self.hasher.hash_one(name);
        let mut creations = self.creations.lock();
        while creations.front().is_some_and(|oldest| oldest.at + WINDOW <= now) {
            creations.pop_front();
        }

        let own = || creations.iter().filter(|creation| creation.user == user);
        if own().any(|creation| creation.repository == repository) {
            return Ok(());
        }
        if own().count() >= self.per_hour {
            return Err(CreateError::QuotaExceeded(self.per_hour));
        }

        if creations.len() >= MAX_CREATIONS {
            creations.pop_front();
        }
        creations.push_back(Creation { at: now, user, repository });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_each_user_within_a_sliding_hour() {
        let quota = CreationQuota::new(2);
        let start = Instant::now();
        for (user, name, minute, allowed) in [
            ("ann", "a", 0, true),
            ("ann", "b", 30, true),
            ("ann", "c", 59, false),
            ("ann", "b", 59, true),
            ("bob", "c", 59, true),
            ("ann", "d", 60, true),
            ("ann", "e", 61, false),
        ] {
            let result = quota.charge(user, name, start + Duration::from_mins(minute));
            assert_eq!(result.is_ok(), allowed, "{user} {name} {minute}");
        }
    }

    #[test]
    fn memory_is_bounded() {
        let quota = CreationQuota::new(1);
        let at = Instant::now();
        let others = (0..MAX_CREATIONS).map(|_| Creation { at, user: 0, repository: 0 });
        quota.creations.lock().extend(others);
        quota.charge("ann", "a", at).unwrap();
        assert_eq!(quota.creations.lock().len(), MAX_CREATIONS);
    }
}
