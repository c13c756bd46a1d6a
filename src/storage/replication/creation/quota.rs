//! Limits how many repositories one user may create. Each router counts in memory.

use super::CreateError;
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::Instant;

const WINDOW: Duration = Duration::from_hours(1);
/// Maximum number of recorded creations, 40 bytes each. Beyond it, the oldest expire early.
const MAX_CREATIONS: usize = 100_000;

/// The recent creations.
#[derive(Debug)]
pub struct CreationQuota {
    per_window: usize,
    window: Duration,
    hasher: RandomState,
    /// Oldest first.
    creations: Mutex<VecDeque<Creation>>,
}

/// Stores hashes, so that its size does not depend on the names.
#[derive(Debug)]
struct Creation {
    at: Instant,
    account: u64,
    repository: Option<u64>,
}

/// What is counted of a user. The limit applies to each account separately.
#[derive(Debug, Clone, Copy, Hash)]
pub(super) enum Account<'a> {
    Creations(&'a str),
    /// Forks that would have been free, but were refused after their replicas were written.
    RefusedForks(&'a str),
    Lookups(IpAddr),
}

impl CreationQuota {
    /// Allows each user `per_hour` creations in any hour.
    pub fn new(per_hour: usize) -> Self {
        Self::over(WINDOW, per_hour)
    }

    /// Allows `per_window` in any period of that length.
    pub fn over(window: Duration, per_window: usize) -> Self {
        Self { per_window, window, hasher: RandomState::new(), creations: Mutex::default() }
    }

    /// Counts that a client has asked for a name that may have to be created, unless it just has.
    /// Returns `false` at the limit.
    pub fn allows_lookup(&self, address: IpAddr, name: &str) -> bool {
        self.charge(Account::Lookups(address), Some(name), Instant::now()).is_ok()
    }

    /// Takes back what [`Self::allows_lookup`] has counted, for a name that exists.
    pub fn refund_lookup(&self, address: IpAddr, name: &str) {
        let account = self.hasher.hash_one(Account::Lookups(address));
        let repository = Some(self.hasher.hash_one(name));
        let is_other =
            |other: &Creation| other.account != account || other.repository != repository;
        self.creations.lock().retain(is_other);
    }

    /// Fails if the account is at the limit.
    pub(super) fn check(&self, account: Account<'_>, now: Instant) -> Result<(), CreateError> {
        self.require_room(&self.recent(now), self.hasher.hash_one(account))
    }

    /// Records a creation, or fails at the limit. Attempts with the same `name` count once, so give
    /// it only if a retry continues the earlier attempt.
    pub(super) fn charge(
        &self,
        account: Account<'_>,
        name: Option<&str>,
        now: Instant,
    ) -> Result<(), CreateError> {
        let account = self.hasher.hash_one(account);
        let repository = name.map(|name| self.hasher.hash_one(name));
        let mut creations = self.recent(now);
        let is_same = |other: &Creation| other.account == account && other.repository == repository;
        if name.is_some() && creations.iter().any(is_same) {
            return Ok(());
        }
        self.require_room(&creations, account)?;

        if creations.len() >= MAX_CREATIONS {
            creations.pop_front();
        }
        creations.push_back(Creation { at: now, account, repository });
        Ok(())
    }

    fn recent(&self, now: Instant) -> MutexGuard<'_, VecDeque<Creation>> {
        let mut creations = self.creations.lock();
        while creations.front().is_some_and(|oldest| oldest.at + self.window <= now) {
            creations.pop_front();
        }
        creations
    }

    fn require_room(&self, recent: &VecDeque<Creation>, account: u64) -> Result<(), CreateError> {
        if recent.iter().filter(|creation| creation.account == account).count() >= self.per_window {
            return Err(CreateError::QuotaExceeded(self.per_window));
        }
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
            let result = quota.charge(
                Account::Creations(user),
                Some(name),
                start + Duration::from_mins(minute),
            );
            assert_eq!(result.is_ok(), allowed, "{user} {name} {minute}");
        }
    }

    #[test]
    fn memory_is_bounded() {
        let quota = CreationQuota::new(1);
        let at = Instant::now();
        let others = (0..MAX_CREATIONS).map(|_| Creation { at, account: 0, repository: None });
        quota.creations.lock().extend(others);
        quota.charge(Account::Creations("ann"), None, at).unwrap();
        assert_eq!(quota.creations.lock().len(), MAX_CREATIONS);
    }
}
