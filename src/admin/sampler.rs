//! Samples metrics from the database. Reads only cheap tables, at most once every few seconds
//! regardless of the scrape rate.
//!
//! In a controller, samples are refreshed in the background while scrapes keep arriving, because
//! counting a large backlog can exceed the scrape timeout.

use super::availability::AvailabilityCounter;
use super::state::Admin;
use super::top::RankingCache;
use super::{health_checks, status};
use crate::drains::DrainHistory;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use trued_api_types::FleetStatus;
use trued_db::drains::DrainBlocker;
use trued_db::report::BacklogCounts;
use trued_db::{
    Database, DatabaseError, Result, candidates, drains, fileservers, goals, maintenance, pauses,
    report,
};
use trued_model::finding::FindingState;
use trued_model::fleet::{Availability, Health, Intent};
use trued_model::goal::{GoalState, GoalStatus};
use trued_model::id::FileserverId;
use trued_model::{DurationMs, Timestamp};
use trued_queue::DeliveryCounts;
use trued_runtime::clock;
use trued_runtime::telemetry::metrics::Metrics;

/// Samples younger than this are reused.
const MIN_SAMPLE_INTERVAL: DurationMs = 2_000;

/// Interval of the background refresh. Its samples are used for up to [`MAX_SAMPLE_AGE`], and it
/// continues for [`REFRESH_IDLE_TIMEOUT`] after the last scrape.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
const MAX_SAMPLE_AGE: DurationMs = 15_000;
const REFRESH_IDLE_TIMEOUT: DurationMs = 300_000;

/// From this many findings on, backlog requests get the count from the background refresh.
const LARGE_BACKLOG: i64 = 20_000;

/// Cache lifetime of a large fileserver's byte total, which requires reading all its replica rows.
const USAGE_CACHE_TTL: DurationMs = 60_000;

/// Number of a draining fileserver's repositories that are examined for blockers.
const BLOCKER_WINDOW: i64 = 2_000;

/// If the scan for drain blockers takes longer than this, the result is cached for
/// [`BLOCKER_CACHE_FACTOR`] times the scan's duration, up to [`MAX_BLOCKER_CACHE_TTL`].
const SLOW_SCAN_THRESHOLD: Duration = Duration::from_millis(50);
const BLOCKER_CACHE_FACTOR: u32 = 20;
const MAX_BLOCKER_CACHE_TTL: Duration = Duration::from_mins(1);

/// How long scrapes still succeed while the database is reachable but sampling fails.
const FAILURE_GRACE_PERIOD: DurationMs = 60_000;

/// How long scrapes get the previous sample while a refresh is running, for example waiting on a
/// table lock.
const MAX_REFRESH_STALL: DurationMs = 300_000;

/// Attempts are counted with this delay, because an open transaction may still commit an older
/// timestamp.
const COMMIT_DELAY: DurationMs = 2_000;

/// Metrics sampled from the database, with cursors and caches.
#[derive(Debug, Default)]
pub struct MetricsSampler {
    metrics: Metrics,
    sample_state: Mutex<SampleState>,
    /// Whether the background refresh is running.
    background_refresh: AtomicBool,
    last_request_at: AtomicI64,
    /// When the sample state was last locked.
    last_locked_at: AtomicI64,
    backlog_cache: parking_lot::Mutex<Option<(Timestamp, BacklogCounts)>>,
    /// Open findings per fileserver and the time of the count, while the backlog is large.
    fileserver_findings_cache: parking_lot::Mutex<(Timestamp, BTreeMap<i64, i64>)>,
    /// Cached totals of large fileservers: time, replica count and bytes.
    usage_cache: parking_lot::Mutex<BTreeMap<FileserverId, (Timestamp, i64, i64)>>,
    /// Cached drain blockers per fileserver, with their expiry.
    blocker_cache: parking_lot::Mutex<BTreeMap<FileserverId, (Instant, Vec<DrainBlocker>)>>,
    /// Schedule of goals that define none, if known.
    pub(super) default_schedule: Option<cron::Schedule>,
    /// Counts repositories by availability.
    pub(super) availability: AvailabilityCounter,
    /// Traffic rankings of a busy fleet.
    pub(super) rankings: RankingCache,
    /// Drain progress history, used for forecasts.
    pub(super) drain_history: DrainHistory,
}

/// State carried between samples, so that counters advance only by what is new.
#[derive(Debug, Default)]
struct SampleState {
    sampled_at: Timestamp,
    /// Since when sampling has been failing although the database is reachable.
    failing_since: Option<Timestamp>,
    goals: BTreeSet<String>,
    last_evaluation_id: Option<i64>,
    attempts_counted_until: Option<Timestamp>,
    drift: Option<i64>,
    deliveries: DeliveryCounts,
}

impl SampleState {
    /// Tolerates brief sampling failures, for example during a reconnect. The scrape then gets the
    /// previous sample and current in-process metrics.
    fn tolerate_failure(&mut self, read: Result<()>, now: Timestamp) -> Result<()> {
        let Err(error) = read else {
            self.failing_since = None;
            return Ok(());
        };
        if (0..FAILURE_GRACE_PERIOD).contains(&(now - *self.failing_since.get_or_insert(now))) {
            tracing::debug!(
                error = &error as &dyn std::error::Error,
                "failed to sample metrics from the database"
            );
            return Ok(());
        }
        Err(error)
    }
}

impl MetricsSampler {
    /// Creates a sampler that updates `metrics`, with the given default goal schedule.
    #[must_use]
    pub fn new(metrics: Metrics, default_schedule: cron::Schedule) -> Self {
        Self { metrics, default_schedule: Some(default_schedule), ..Self::default() }
    }

    /// Refreshes samples in the background until shutdown.
    pub async fn run_refresh_loop(&self, admin: &Admin) {
        tokio::select! {
            () = Box::pin(self.refresh_until_stopped(admin)) => {}
            () = Box::pin(self.availability.run(&admin.db)) => {}
        }
    }

    async fn refresh_until_stopped(&self, admin: &Admin) {
        self.background_refresh.store(true, Ordering::Relaxed);
        loop {
            tokio::select! {
                () = admin.stopping.cancelled() => return,
                () = tokio::time::sleep(REFRESH_INTERVAL) => {}
            }
            let in_demand =
                clock::now() - self.last_request_at.load(Ordering::Relaxed) < REFRESH_IDLE_TIMEOUT;
            if !in_demand || admin.db.health().is_down() {
                continue;
            }
            let mut sample_state = self.sample_state.lock().await;
            self.last_locked_at.store(clock::now(), Ordering::Relaxed);
            if let Err(error) = self.refresh(admin, &mut sample_state).await {
                tracing::debug!(
                    error = &error as &dyn std::error::Error,
                    "failed to sample metrics from the database"
                );
            }
        }
    }

    /// Returns all metrics as text, sampling again if the last sample is stale.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn text(&self, admin: &Admin) -> Result<String> {
        self.last_request_at.store(clock::now(), Ordering::Relaxed);
        let background_refresh = self.background_refresh.load(Ordering::Relaxed);
        let mut sample_state = match self.sample_state.try_lock() {
            Ok(sample_state) => sample_state,
            // A refresh is in progress.
            Err(_) if background_refresh => return self.previous_sample(clock::now()),
            Err(_) => self.sample_state.lock().await,
        };
        self.last_locked_at.store(clock::now(), Ordering::Relaxed);
        self.export_process_metrics(admin, &mut sample_state);
        // Database metrics are as old as the last successful sample. A negative age (clock set
        // back) counts as stale.
        let (age, fresh) = (
            clock::now() - sample_state.sampled_at,
            if background_refresh { MAX_SAMPLE_AGE } else { MIN_SAMPLE_INTERVAL },
        );
        if !(0..fresh).contains(&age) && !admin.db.health().is_down() {
            let read = self.refresh(admin, &mut sample_state).await;
            sample_state.tolerate_failure(read, clock::now())?;
        }
        Ok(self.metrics.text().unwrap_or_default())
    }

    /// Returns the previous sample, but only for a limited time, so that a stuck refresh triggers
    /// an alert.
    fn previous_sample(&self, now: Timestamp) -> Result<String> {
        if now - self.last_locked_at.load(Ordering::Relaxed) < MAX_REFRESH_STALL {
            return Ok(self.metrics.text().unwrap_or_default());
        }
        let cause = "metrics sampling has not finished for five minutes: check for table locks";
        Err(DatabaseError::InvalidData(cause.to_owned()))
    }

    /// Counts open findings by state. For a large backlog the counts may be a few seconds old.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn backlog(&self, db: &Database) -> Result<BacklogCounts> {
        let now = clock::now();
        let last = self.backlog_cache.lock().clone();
        if let Some((at, counts)) = last.filter(|_| self.background_refresh.load(Ordering::Relaxed))
            && counts.total() >= LARGE_BACKLOG
        {
            // Keep the background refresh running: the client is likely to poll.
            self.last_request_at.store(now, Ordering::Relaxed);
            if (0..MAX_SAMPLE_AGE).contains(&(now - at)) {
                return Ok(counts);
            }
        }
        self.count_backlog(db).await
    }

    /// Counts open findings by fileserver ID. Large counts may be a few seconds old.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn findings_by_fileserver(&self, db: &Database) -> Result<BTreeMap<i64, i64>> {
        let now = clock::now();
        let (at, counts) = self.fileserver_findings_cache.lock().clone();
        if counts.values().sum::<i64>() >= LARGE_BACKLOG
            && (0..MAX_SAMPLE_AGE).contains(&(now - at))
        {
            return Ok(counts);
        }
        let counts: BTreeMap<_, _> =
            report::backlog::by_fileserver(db).await?.into_iter().collect();
        *self.fileserver_findings_cache.lock() = (now, counts.clone());
        Ok(counts)
    }

    /// Returns a fileserver's replica count and bytes. For a large fileserver the bytes are scaled
    /// from a cached total, because drain watchers poll every second.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn usage(&self, db: &Database, id: FileserverId) -> Result<(i64, i64)> {
        let Some(replica_count) = drains::approximate_replica_count(db, id).await? else {
            return drains::replica_usage(db, id).await;
        };
        let now = clock::now();
        let last = self.usage_cache.lock().get(&id).copied();
        if let Some((at, usage, bytes)) = last
            && (0..USAGE_CACHE_TTL).contains(&(now - at))
        {
            let bytes = i128::from(bytes) * i128::from(replica_count) / i128::from(usage.max(1));
            return Ok((replica_count, i64::try_from(bytes).unwrap_or(i64::MAX)));
        }
        let (usage, bytes) = drains::replica_usage(db, id).await?;
        self.usage_cache.lock().insert(id, (now, usage, bytes));
        Ok((usage, bytes))
    }

    /// Returns up to `limit` findings that block a drain. Slow results are cached, because drain
    /// watchers poll every second.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn blocking(
        &self,
        db: &Database,
        id: FileserverId,
        ignored_repairs: &[&str],
        limit: i64,
    ) -> Result<Vec<DrainBlocker>> {
        let started = Instant::now();
        let last = self.blocker_cache.lock().get(&id).cloned();
        if let Some((until, found)) = last
            && started < until
        {
            return Ok(found);
        }
        let found = drains::blockers(db, id, ignored_repairs, BLOCKER_WINDOW, limit).await?;
        self.blocker_cache
            .lock()
            .insert(id, (Instant::now() + blocker_cache_ttl(started.elapsed()), found.clone()));
        Ok(found)
    }

    async fn count_backlog(&self, db: &Database) -> Result<BacklogCounts> {
        let at = clock::now();
        let counts = report::backlog::counts(db).await?;
        *self.backlog_cache.lock() = Some((at, counts.clone()));
        Ok(counts)
    }

    async fn refresh(&self, admin: &Admin, sample_state: &mut SampleState) -> Result<()> {
        self.sample(admin, sample_state).await?;
        sample_state.sampled_at = clock::now();
        Ok(())
    }

    async fn sample(&self, admin: &Admin, sample_state: &mut SampleState) -> Result<()> {
        let db = &admin.db;
        let now = db.now().await?;
        let states = goals::states(db).await?;
        let pauses = pauses::all(db).await?;
        let paused_goals = pauses.iter().filter(|pause| pause.goal().is_some()).count();
        self.metrics.set_goal_counts(
            states.iter().filter(|goal| goal.file_error.is_some()).count(),
            paused_goals,
        );
        self.export_goals(&states, sample_state);
        let goal_codes = &health_checks::goal_codes(admin);
        for goal in &states {
            self.metrics.set_goal_muted(
                &goal.goal,
                health_checks::muted::is_goal_muted(&goal.goal, &pauses, goal_codes),
            );
        }
        super::goals::export_severities(&self.metrics, &(admin.hooks.goals)(), &states);
        let (mut all, drains) = (fileservers::all(db).await?, drains::all(db).await?);
        for retired in all.extract_if(.., |item| item.intent == Intent::Retire) {
            self.metrics.remove_fileserver(&retired.name, &retired.rack);
        }
        for health in Health::ALL {
            let count = all
                .iter()
                .filter(|item| {
                    item.health == *health && !health_checks::is_retired_or_lost(item, &drains)
                })
                .count();
            self.metrics.set_fileserver_count(*health, i64::try_from(count).unwrap_or(i64::MAX));
        }
        for item in &all {
            self.metrics.set_disk_usage(&item.name, &item.rack, item.disk_used, item.capacity);
        }
        for (name, count) in maintenance::locks_removed(db).await? {
            self.metrics.set_locks_removed(&name, count);
        }
        let backlog = self.count_backlog(db).await?;
        for state in FindingState::ALL {
            self.metrics.set_backlog_size(*state, backlog.of(*state));
        }
        self.metrics
            .set_backlog_age(backlog.oldest.map_or(0, |oldest| (now - oldest).max(0) / 1_000));
        let db_error = db.health().problem();
        let assessed = Box::pin(status::assess(admin, &backlog, &all, db_error.as_deref())).await?;
        self.export_status(&assessed);
        let drift = candidates::background_scan::total_drift(db).await?;
        self.metrics.count_scan_drift(
            u64::try_from(drift - sample_state.drift.unwrap_or(drift)).unwrap_or_default(),
        );
        sample_state.drift = Some(drift);
        self.count_evaluations(db, sample_state).await?;
        self.count_attempts(db, sample_state, now - COMMIT_DELAY).await
    }

    /// Exports the values that `trued status` shows.
    fn export_status(&self, status: &FleetStatus) {
        for code in health_checks::ALL {
            self.metrics.set_health_code(code, status.health.codes.iter().any(|item| item == code));
        }
        for count in &status.roles {
            self.metrics.set_component_counts(count.role, count.up, count.total() - count.up);
        }
        for availability in Availability::ALL {
            let count = status.repositories.as_ref().map(|counts| counts.of(*availability));
            self.metrics.set_repository_count(*availability, count);
        }
        self.metrics.set_forecasts(
            status.forecasts.iter().filter_map(|item| Some((item.goal.as_str(), item.seconds?))),
        );
    }

    /// Exports each goal's state and removes the series of deleted goals, which would otherwise
    /// persist.
    fn export_goals(&self, states: &[GoalStatus], sample_state: &mut SampleState) {
        for goal in states {
            self.metrics.set_goal_status(
                &goal.goal,
                goal.state,
                goal.findings,
                goal.file_error.is_some(),
            );
        }
        let goals: BTreeSet<String> = states.iter().map(|goal| goal.goal.clone()).collect();
        for removed_goal in sample_state.goals.difference(&goals) {
            self.metrics.remove_goal(removed_goal);
        }
        sample_state.goals = goals;
    }

    /// Adds new evaluations to the counters.
    ///
    /// Counters start at the first sample; earlier evaluations belong to a previous process.
    async fn count_evaluations(&self, db: &Database, sample_state: &mut SampleState) -> Result<()> {
        let Some(mut last) = sample_state.last_evaluation_id else {
            sample_state.last_evaluation_id = Some(report::tally::last_evaluation_id(db).await?);
            return Ok(());
        };
        for tally in report::tally::evaluations_after(db, last).await? {
            last = last.max(tally.last);
            let met = tally.total - tally.unmet - tally.unknown;
            for (state, count) in [
                (GoalState::Met, met),
                (GoalState::Unmet, tally.unmet),
                (GoalState::Unknown, tally.unknown),
            ] {
                self.metrics.count_evaluations(
                    &tally.goal,
                    state,
                    u64::try_from(count).unwrap_or_default(),
                );
            }
        }
        sample_state.last_evaluation_id = Some(last);
        Ok(())
    }

    /// Updates the metrics that need no database query.
    fn export_process_metrics(&self, admin: &Admin, sample_state: &mut SampleState) {
        let db_health = admin.db.health();
        self.metrics.set_database_status(db_health.problem().is_none(), db_health.round_trip);
        self.metrics.set_rate_ratio(admin.rate_percent.load(Ordering::Relaxed));
        if let Some(problem) = db_health.problem().filter(|_| db_health.is_down()) {
            tracing::debug!(error = problem, "skipping database metrics");
            self.metrics.set_health_code("DATABASE_DOWN", true);
        }
        if let Some(outbox) = &admin.outbox {
            self.count_notifications(outbox.delivery_counts(), sample_state);
            self.metrics.set_redis_up(admin.redis_error().is_none());
        }
    }

    fn count_notifications(&self, deliveries: DeliveryCounts, sample_state: &mut SampleState) {
        self.metrics.count_notifications("sent", deliveries.sent - sample_state.deliveries.sent);
        self.metrics.count_notifications("lost", deliveries.lost - sample_state.deliveries.lost);
        sample_state.deliveries = deliveries;
    }

    async fn count_attempts(
        &self,
        db: &Database,
        sample_state: &mut SampleState,
        until: Timestamp,
    ) -> Result<()> {
        if let Some(from) = sample_state.attempts_counted_until {
            for ended in report::tally::finished_between(db, from, until).await? {
                let count = u64::try_from(ended.count).unwrap_or_default();
                self.metrics.count_attempts(&ended.repair, &ended.outcome, count);
            }
        }
        sample_state.attempts_counted_until = Some(until);
        Ok(())
    }
}

/// Returns how long to cache a result that took this long to compute.
fn blocker_cache_ttl(elapsed: Duration) -> Duration {
    if elapsed < SLOW_SCAN_THRESHOLD {
        Duration::ZERO
    } else {
        (elapsed * BLOCKER_CACHE_FACTOR).min(MAX_BLOCKER_CACHE_TTL)
    }
}

#[cfg(test)]
mod tests;
