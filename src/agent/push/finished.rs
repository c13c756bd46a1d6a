//! Remembers the outcomes of finished pushes, for callers that missed the response.
//!
//! Entries pin no objects and do not count towards the session limit. They are limited in age and
//! number; the oldest are evicted first.

use super::aborted_error;
use super::sessions::FinishTarget;
use trued_model::id::RepositoryId;
use trued_model::wire::RpcError;
use trued_model::wire::push::FinishResponse;
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// How long an outcome is kept.
const RETENTION: Duration = Duration::from_mins(2);
/// Maximum number of entries: a few megabytes, enough for 130 pushes per second over the retention
/// time.
const MAX_ENTRIES: usize = 16_384;

/// The outcome of one push.
#[derive(Debug)]
pub(super) struct FinishedPush {
    pub(super) id: RepositoryId,
    pub(super) ingest: String,
    pub(super) epoch: i64,
    /// `None` if the push ended without a commit or abort request.
    pub(super) response: Option<Box<FinishResponse>>,
}

/// Recent outcomes in order of completion.
#[derive(Debug, Default)]
pub(super) struct FinishedPushes {
    entries: Mutex<VecDeque<(Instant, FinishedPush)>>,
}

impl FinishedPushes {
    pub(super) fn insert(&self, push: FinishedPush, now: Instant) {
        let mut entries = self.lock();
        if entries.len() >= MAX_ENTRIES {
            entries.pop_front();
        }
        entries.push_back((now, push));
    }

    pub(super) fn evict_expired(&self, now: Instant) {
        let mut entries = self.lock();
        while entries.front().is_some_and(|(since, _)| now.duration_since(*since) > RETENTION) {
            entries.pop_front();
        }
    }

    /// Returns the outcome for a repeated or late finish request, or `None` if the push is unknown.
    pub(super) fn lookup(
        &self,
        id: RepositoryId,
        ingest: &str,
        epoch: i64,
    ) -> Option<Result<FinishTarget, RpcError>> {
        let entries = self.lock();
        let is_match = |push: &FinishedPush| push.id == id && push.ingest == ingest && push.epoch == epoch;
        let (_, push) = entries.iter().rev().find(|(_, push)| is_match(push))?;
        Some(push.response.clone().map(FinishTarget::Finished).ok_or_else(aborted_error))
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<(Instant, FinishedPush)>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_oldest_by_count_and_age() {
        let (finished, start) = (FinishedPushes::default(), Instant::now());
        let id = RepositoryId(7);
        let insert = |number: usize, now| {
            finished.insert(FinishedPush { id, ingest: number.to_string(), epoch: 1, response: None }, now);
        };
        let contains = |number: usize| finished.lookup(id, &number.to_string(), 1).is_some();
        for number in 0..=MAX_ENTRIES {
            insert(number, start);
        }
        assert_eq!([0, 1, MAX_ENTRIES].map(contains), [false, true, true]);
        insert(MAX_ENTRIES + 1, start + RETENTION);
        finished.evict_expired(start + RETENTION + Duration::from_secs(1));
        assert_eq!([MAX_ENTRIES, MAX_ENTRIES + 1].map(contains), [false, true]);
    }
}
