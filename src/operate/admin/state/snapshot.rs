//! The parts of the fleet's status that are too slow to read for every request.
//!
//! In a small or healthy fleet, requests read each part from the database. A part is reused only
//! while it is expensive, and only until it expires. An error is never stored, and an expired part
//! is never returned in place of one.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;
use trued_db::report::rows::RepositoryCounts;
use trued_db::report::{self, BacklogCounts, availability};
use trued_db::topology::drains::{self, DrainBlocker, ReplicaUsage};
use trued_db::{Database, Result};
use trued_model::id::FileserverId;
use trued_model::{ByteSize, Timestamp};
use trued_runtime::clock;
use trued_runtime::periodic::Ticker;
use trued_runtime::telemetry::with_causes;

/// How long a count of findings, or a background sample of the metrics, is reused.
pub(crate) const MAX_SAMPLE_AGE: Duration = Duration::from_secs(15);

/// The background refresh continues for this long after the last request that needed it.
const DEMAND_TIMEOUT: Duration = Duration::from_mins(5);

/// From this many findings on, their counts are reused.
const LARGE_BACKLOG: i64 = 20_000;

/// How long a large fileserver's byte total is reused. Computing it reads all its replica rows.
const MAX_USAGE_AGE: Duration = Duration::from_mins(1);

/// Number of a draining fileserver's repositories that are examined for blockers.
const BLOCKER_WINDOW: i64 = 2_000;

/// If the scan for drain blockers takes longer than this, its result is reused for
/// [`BLOCKER_AGE_FACTOR`] times the scan's duration, up to [`MAX_BLOCKER_AGE`].
const SLOW_SCAN_THRESHOLD: Duration = Duration::from_millis(50);
const BLOCKER_AGE_FACTOR: u32 = 20;
const MAX_BLOCKER_AGE: Duration = Duration::from_mins(1);

/// A request counts repositories by itself only below this number of unhealthy replicas.
const MAX_INLINE_REPLICAS: i64 = 2_000;

/// The pause between background counts of repositories: a multiple of the count's duration, with a
/// minimum.
const COUNT_PAUSE_FACTOR: u32 = 9;
const MIN_COUNT_PAUSE: Duration = Duration::from_secs(5);

/// The latest reading of each expensive part of the status.
#[derive(Debug, Default)]
pub struct StatusSnapshot(Mutex<Parts>);

#[derive(Debug, Default)]
struct Parts {
    /// Whether background tasks keep `backlog` and `repositories` up to date.
    is_refreshed: bool,
    /// When a request last needed the background refresh.
    demanded_at: Timestamp,
    backlog: Option<Reading<BacklogCounts>>,
    findings_by_fileserver: Option<Reading<BTreeMap<FileserverId, i64>>>,
    /// Valid until the next background count replaces or discards it.
    repositories: Option<RepositoryCounts>,
    usage: BTreeMap<FileserverId, Reading<ReplicaUsage>>,
    blockers: BTreeMap<FileserverId, Reading<Vec<DrainBlocker>>>,
}

/// The result of a query, and the period in which it may be reused.
#[derive(Debug)]
struct Reading<T> {
    value: T,
    /// Has a start, so that setting the clock back expires the reading.
    valid: Range<Timestamp>,
}

impl<T: Clone> Reading<T> {
    fn new(value: T, at: Timestamp, max_age: Duration) -> Self {
        Self { value, valid: at..at + max_age }
    }

    fn current(&self) -> Option<T> {
        self.valid.contains(&clock::now()).then(|| self.value.clone())
    }
}

impl StatusSnapshot {
    /// Declares that background tasks call [`Self::count_backlog`] and
    /// [`Self::run_repository_counts`] from now on.
    pub(crate) fn start_refreshing(&self) {
        self.0.lock().is_refreshed = true;
    }

    pub(crate) fn is_refreshed(&self) -> bool {
        self.0.lock().is_refreshed
    }

    /// Keeps the background refresh running, because the client is likely to poll.
    pub(crate) fn record_demand(&self) {
        self.0.lock().demanded_at = clock::now();
    }

    pub(crate) fn is_in_demand(&self) -> bool {
        clock::now().since(self.0.lock().demanded_at) < DEMAND_TIMEOUT
    }

    /// Counts open findings by state. For a large backlog the counts may be a few seconds old.
    pub(crate) async fn backlog(&self, db: &Database) -> Result<BacklogCounts> {
        match self.large_backlog() {
            Some(counts) => Ok(counts),
            None => self.count_backlog(db).await,
        }
    }

    fn large_backlog(&self) -> Option<BacklogCounts> {
        let mut parts = self.0.lock();
        if !parts.is_refreshed || parts.backlog.as_ref()?.value.total() < LARGE_BACKLOG {
            return None;
        }
        parts.demanded_at = clock::now();
        parts.backlog.as_ref()?.current()
    }

    /// Counts open findings by state now, and stores the result.
    pub(crate) async fn count_backlog(&self, db: &Database) -> Result<BacklogCounts> {
        let at = clock::now();
        let counts = report::backlog::counts(db).await?;
        self.0.lock().backlog = Some(Reading::new(counts.clone(), at, MAX_SAMPLE_AGE));
        Ok(counts)
    }

    /// Counts open findings by fileserver ID. Large counts may be a few seconds old.
    pub(crate) async fn findings_by_fileserver(
        &self,
        db: &Database,
    ) -> Result<BTreeMap<FileserverId, i64>> {
        let stored = self.0.lock().findings_by_fileserver.as_ref().and_then(Reading::current);
        if let Some(counts) = stored {
            return Ok(counts);
        }
        let at = clock::now();
        let counts: BTreeMap<_, _> =
            report::backlog::by_fileserver(db).await?.into_iter().collect();
        let is_large = counts.values().sum::<i64>() >= LARGE_BACKLOG;
        self.0.lock().findings_by_fileserver =
            is_large.then(|| Reading::new(counts.clone(), at, MAX_SAMPLE_AGE));
        Ok(counts)
    }

    /// Counts repositories by availability, exactly and at once while few replicas are unhealthy.
    /// Otherwise returns the latest background count, or `None` (unknown) if there is none.
    pub(crate) async fn repository_counts(
        &self,
        db: &Database,
    ) -> Result<Option<RepositoryCounts>> {
        if self.is_refreshed() && !availability::is_cheap_to_count(db, MAX_INLINE_REPLICAS).await? {
            return Ok(self.0.lock().repositories.clone());
        }
        availability::count(db).await.map(Some)
    }

    /// Counts repositories whenever that is too slow for a request, until `stop` is cancelled.
    pub(crate) async fn run_repository_counts(&self, db: &Database, stop: &CancellationToken) {
        let mut pause = MIN_COUNT_PAUSE;
        let mut ticker = Ticker::immediate(stop);
        while ticker.tick(pause).await {
            let started = Instant::now();
            stop.run_until_cancelled(self.count_repositories(db)).await;
            pause = MIN_COUNT_PAUSE.max(started.elapsed() * COUNT_PAUSE_FACTOR);
        }
    }

    /// Replaces the stored count. A failure or a recovered fleet discards it, so that it cannot be
    /// mistaken for the state of a later incident.
    async fn count_repositories(&self, db: &Database) {
        let counts = match availability::is_cheap_to_count(db, MAX_INLINE_REPLICAS).await {
            Ok(true) => Ok(None),
            Ok(false) => availability::count(db).await.map(Some),
            Err(error) => Err(error),
        };
        self.0.lock().repositories = counts.unwrap_or_else(|error| {
            tracing::debug!(
                error = with_causes(&error),
                "failed to count repositories by availability"
            );
            None
        });
    }

    /// Returns what a fileserver stores. For a large one, the bytes are scaled from an earlier
    /// total, because drain watchers poll every second.
    pub(crate) async fn usage(&self, db: &Database, id: FileserverId) -> Result<ReplicaUsage> {
        let Some(replicas) = drains::approximate_replica_count(db, id).await? else {
            return drains::replica_usage(db, id).await;
        };
        let stored = self.0.lock().usage.get(&id).and_then(Reading::current);
        if let Some(earlier) = stored {
            // The product of bytes and replicas can overflow 64 bits.
            let bytes = i128::from(earlier.bytes.as_u64()) * i128::from(replicas)
                / i128::from(earlier.replicas.max(1));
            return Ok(ReplicaUsage {
                replicas,
                bytes: ByteSize::from_i64(i64::try_from(bytes).unwrap_or(i64::MAX)),
            });
        }
        let at = clock::now();
        let usage = drains::replica_usage(db, id).await?;
        self.0.lock().usage.insert(id, Reading::new(usage, at, MAX_USAGE_AGE));
        Ok(usage)
    }

    /// Returns up to `limit` findings that block a drain. The result of a slow scan is reused,
    /// because drain watchers poll every second.
    pub(crate) async fn blockers(
        &self,
        db: &Database,
        id: FileserverId,
        ignored_repairs: &[&str],
        limit: i64,
    ) -> Result<Vec<DrainBlocker>> {
        let stored = self.0.lock().blockers.get(&id).and_then(Reading::current);
        if let Some(found) = stored {
            return Ok(found);
        }

        let started = clock::now();
        let found = drains::blockers(db, id, ignored_repairs, BLOCKER_WINDOW, limit).await?;
        let finished = clock::now();
        let reading =
            Reading::new(found.clone(), finished, max_blocker_age(finished.since(started)));
        self.0.lock().blockers.insert(id, reading);
        Ok(found)
    }
}

fn max_blocker_age(scan_time: Duration) -> Duration {
    if scan_time < SLOW_SCAN_THRESHOLD {
        Duration::ZERO
    } else {
        scan_time.saturating_mul(BLOCKER_AGE_FACTOR).min(MAX_BLOCKER_AGE)
    }
}

#[cfg(test)]
mod tests;
