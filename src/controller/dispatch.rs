//! The dispatch loop: about once a second, turns the most urgent findings that the limits allow
//! into attempts.
//!
//! A round reads only the head of each priority class, so it costs the same with ten findings as
//! with 350,000. It calls the pure [`admit`] function, stores the decisions, and notifies the
//! queue. Usage of each limit is derived from the live attempts read in that round.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;
use trued_db::{Database, Result, attempts, fileservers, findings, flows, repositories};
use trued_model::attempt::{Attempt, Plan};
use trued_model::circuit_breaker::CircuitBreaker;
use trued_model::finding::{Deferral, Finding};
use trued_model::fleet::Fileserver;
use trued_model::id::{AttemptId, FileserverId, FindingId, RepositoryId};
use trued_model::per_id::PerId;
use trued_model::{DurationMs, Timestamp};
use trued_planner::limits::LimitOverrides;
use trued_planner::scheduler::{Admission, SchedulerInput, admit};
use trued_planner::view::{FleetView, RepositoryView};
use trued_runtime::telemetry::traces;

use super::candidates::CandidateSelector;
use super::lease::LeaderLease;
use super::metrics::{add, set};
use super::paused::PauseTracker;
use super::placement_rules::{CheckedFindings, PlacementRules, placing_repair};
use super::{ControllerContext, backpressure, flood, millis, oscillation};
use crate::circuit_breakers::{self, BreakerMonitor};

/// Time after which another controller takes over from a dead one.
const LEASE_TTL: Duration = Duration::from_secs(5);
/// Debounce delay for triggered rounds. Every finished attempt triggers one.
const DEBOUNCE: Duration = Duration::from_millis(200);
/// Maximum backpressure delay between rounds.
const MAX_BACKPRESSURE_DELAY: Duration = Duration::from_secs(30);
/// Maximum findings promoted to ready per statement, further limited by the batch size. Promotion
/// continues for a fixed time budget, and the rest waits for the next round.
const PROMOTE_BATCH_SIZE: i64 = 250;
/// Time after which a round stops promoting findings.
const PROMOTE_TIME_BUDGET: Duration = Duration::from_millis(10);
/// Maximum lost attempts reclaimed, and obsolete attempts cancelled, per round.
const REAP_BATCH_SIZE: i64 = 1_000;
/// Repositories read by one statement.
const LOAD_BATCH_SIZE: usize = 5_000;

/// Result of one dispatch round.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct RoundStats {
    /// Findings considered.
    pub(super) considered: usize,
    /// Attempts created.
    pub(super) admitted: usize,
    /// Findings whose deferral reason changed.
    pub(super) deferred: u64,
}

impl RoundStats {
    /// Whether workers are outpacing dispatch. If so, the next round starts early, but still leaves
    /// the database idle half of the time. The threshold is low: with eight verifications, scrubs
    /// and repacks each waiting on a fileserver, only two verifications start if the other slots
    /// are taken.
    const fn started_many(&self) -> bool {
        self.admitted > 0 && self.admitted >= self.considered / 16
    }
}

/// Dispatches until stopped.
pub(super) async fn run(shared: Arc<ControllerContext>, stop: CancellationToken) {
    let mut lease = LeaderLease::new(&shared.database, "dispatch", &shared.holder, LEASE_TTL);
    let (mut delay, mut debounce) = (Duration::ZERO, DEBOUNCE);
    let triggered = async |debounce: Duration| {
        tokio::time::sleep(debounce.min(shared.settings.dispatch_interval)).await;
        shared.trigger.dispatch_requested().await;
    };
    let mut state = DispatchState::default();
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            () = tokio::time::sleep(shared.rng.jitter(shared.settings.dispatch_interval) + delay) => {}
            () = triggered(debounce), if delay.is_zero() => {}
        }
        if !lease.ensure_held().await {
            state.invalidate();
            continue;
        }
        let start = Instant::now();
        let span = tracing::debug_span!("dispatch.round");
        let round = tokio::select! {
            () = stop.cancelled() => break,
            round = round(&shared, &mut state).instrument(span) => round,
        };
        add(&shared.metrics.rounds, 1);
        set(&shared.metrics.round_ms, u64::try_from(millis(start.elapsed())).unwrap_or(0));
        shared.metrics.loops.dispatched(start.elapsed());
        delay = backpressure::delay_after(start.elapsed(), shared.rate(), MAX_BACKPRESSURE_DELAY);
        debounce = DEBOUNCE;
        match round {
            Ok(round) => {
                tracing::debug!(?round, "dispatched");
                if round.started_many() {
                    debounce = DEBOUNCE.min(start.elapsed());
                }
            }
            Err(error) => {
                tracing::warn!(error = &error as &dyn std::error::Error, "dispatch round failed");
            }
        }
    }
    lease.release().await;
}

/// State carried between rounds. Everything except the batch size and `recent_sources` is derived
/// from the database.
#[derive(Debug, Default)]
pub(super) struct DispatchState {
    breakers: BreakerMonitor,
    selector: CandidateSelector,
    outflow: OutflowCache,
    paused: PauseTracker,
    rules: PlacementRules,
    recent_sources: RecentSources,
    batch_size: BatchSize,
    starts: StartCounter,
}

impl DispatchState {
    /// Drops cached state while another controller dispatches. The cache would miss the attempts
    /// that it starts and the findings that it holds for a pause that ends meanwhile.
    fn invalidate(&mut self) {
        (self.starts, self.paused) = (StartCounter::default(), PauseTracker::default());
        self.rules = PlacementRules::default();
    }
}

/// Runs one dispatch round.
pub(super) async fn round(
    shared: &ControllerContext,
    state: &mut DispatchState,
) -> trued_db::Result<RoundStats> {
    let (db, start) = (&shared.database, Instant::now());
    reap_attempts(shared).await?;
    let fileservers = fileservers::all(db).await?;
    let breakers = state.breakers.refresh(shared, &fileservers).await?;
    promote(db, state.batch_size).await?;
    state.paused.refresh(db).await?;
    let running = attempts::live(db).await?;
    let round = decide(shared, state, fileservers, &breakers, &running).await?;
    state.batch_size = state.batch_size.after(round.considered, round.admitted, start.elapsed());
    Ok(round)
}

/// Selects ready findings, runs admission, and stores the decisions.
async fn decide(
    shared: &ControllerContext,
    state: &mut DispatchState,
    fileservers: Vec<Fileserver>,
    breakers: &[CircuitBreaker],
    running: &[Attempt],
) -> trued_db::Result<RoundStats> {
    let db = &shared.database;
    let overrides: Vec<(String, i64)> =
        trued_db::limits::all(db).await?.into_iter().map(|row| (row.name, row.value)).collect();
    let definitions = shared.repairs.snapshot();
    let limits = LimitOverrides {
        repairs: &definitions,
        in_flight: shared.settings.max_in_flight,
        overrides: &overrides,
    };
    // Backpressure scales down the fleet-wide attempt limit.
    let fleet_in_flight = backpressure::scaled_limit(limits.fleet_in_flight(), shared.rate());
    let at_attempt_limit = running.len() >= fleet_in_flight as usize;
    let excluded =
        if flood::in_progress(db).await? { definitions.preemptible_names() } else { Vec::new() };
    let mut candidates = state
        .selector
        .select(db, state.batch_size.findings(), at_attempt_limit, &excluded, shared.rng.next())
        .await?;
    state.rules.add_waiting(shared, &mut candidates).await?;
    let candidates = state.paused.hold(db, candidates).await?;
    let CheckedFindings { findings: candidates, rule_results } =
        state.rules.check(shared, &fileservers, candidates, Instant::now());
    if candidates.is_empty() {
        return Ok(RoundStats::default());
    }
    let considered = candidates.len();
    let now = db.now().await?;
    let fleet = load_fleet_view(shared, fileservers, &candidates, running, &mut state.outflow);
    let (fleet, started) = tokio::try_join!(fleet, state.starts.counts(db, now))?;
    let recent_sources = state.recent_sources.counts(Instant::now());
    let fleet = FleetView { recent_sources, rule_results, ..fleet };
    let (ready, held) =
        circuit_breakers::hold_blocked(shared, candidates, &fleet, breakers).await?;
    if ready.is_empty() {
        return Ok(RoundStats { considered, admitted: 0, deferred: held });
    }
    let repairs = limits.repairs();
    let input = SchedulerInput {
        findings: &ready,
        fleet: &fleet,
        running,
        repairs: &repairs,
        started: &started,
        fleet_in_flight,
        now,
        seed: shared.rng.next(),
    };
    let RoundDecisions { admitted, deferred, yielding } = group_decisions(admit(&input), &ready);
    for attempt in yielding {
        let cancelled = attempts::preempt(db, attempt).await?;
        add(&shared.metrics.cancelled, u64::from(cancelled));
    }
    let admitted = oscillation::hold_oscillating(shared, admitted, &fleet, now).await?;
    let created =
        if admitted.is_empty() { Vec::new() } else { attempts::admit(db, &admitted).await? };
    let deferred = if deferred.is_empty() { 0 } else { findings::defer(db, &deferred).await? };
    if !created.is_empty() {
        state.recent_sources.record(admitted.iter().filter_map(|(_, plan)| plan.source_id));
        add(&shared.metrics.admitted, created.len() as u64);
        shared.notifier.notify(&created.iter().map(|(attempt, _)| *attempt).collect::<Vec<_>>());
        start_traces(shared, &created, &admitted);
    }
    Ok(RoundStats { considered, admitted: created.len(), deferred: deferred + held })
}

/// Starts a trace for each new attempt, beginning with its finding's wait time.
fn start_traces(
    shared: &ControllerContext,
    created: &[(AttemptId, FindingId)],
    admitted: &[(Finding, Plan)],
) {
    let findings: BTreeMap<_, _> =
        admitted.iter().map(|(finding, _)| (finding.id, finding)).collect();
    for (attempt, finding) in created {
        if let Some(finding) = findings.get(finding) {
            traces::emit_attempt_root(shared.agents.fleet(), *attempt, finding);
        }
    }
}

/// Promotes due findings to ready within a time budget, so that 50,000 findings due at once do not
/// delay the most urgent ones.
async fn promote(db: &Database, batch_size: BatchSize) -> trued_db::Result<()> {
    let (start, limit) = (
        Instant::now(),
        i64::try_from(batch_size.findings()).unwrap_or(PROMOTE_BATCH_SIZE).min(PROMOTE_BATCH_SIZE),
    );
    while findings::promote_due(db, limit).await? >= limit.unsigned_abs()
        && start.elapsed() < PROMOTE_TIME_BUDGET
    {}
    Ok(())
}

/// Reclaims attempts whose worker is gone and cancels obsolete attempts.
async fn reap_attempts(shared: &ControllerContext) -> trued_db::Result<()> {
    let (lost, obsolete) = attempts::has_lost_or_obsolete(&shared.database).await?;
    let lost = if lost {
        attempts::reap_lost(&shared.database, REAP_BATCH_SIZE).await?
    } else {
        Vec::new()
    };
    add(&shared.metrics.lost, lost.len() as u64);
    for attempt in &lost {
        tracing::warn!(
            target: "trued::event",
            kind = "attempt.lost", attempt = %attempt.id, goal = attempt.goal, subject = %attempt.subject,
            worker = attempt.worker,
            "{} of {} was lost: the worker stopped renewing its lease", attempt.repair, attempt.subject,
        );
    }
    if obsolete {
        add(
            &shared.metrics.cancelled,
            attempts::cancel_obsolete(&shared.database, REAP_BATCH_SIZE).await?,
        );
    }
    Ok(())
}

/// Builds the fleet view, including the repositories of the findings and live attempts. Independent
/// queries run concurrently.
async fn load_fleet_view(
    shared: &ControllerContext,
    fileservers: Vec<Fileserver>,
    ready: &[Finding],
    running: &[Attempt],
    outflow: &mut OutflowCache,
) -> trued_db::Result<FleetView> {
    let db = &shared.database;
    let ids: BTreeSet<RepositoryId> = ready
        .iter()
        .filter_map(|finding| finding.subject.repository())
        .chain(running.iter().filter_map(|attempt| attempt.plan.repository_id))
        .collect();
    let ids: Vec<_> = ids.into_iter().collect();
    // Only repairs that place a new replica need the data on transfers.
    let repairs = shared.repairs.snapshot();
    let needs_flows = ready.iter().any(|finding| placing_repair(&repairs, finding).is_some());
    let unreported = async { if needs_flows { outflow.refresh(db).await } else { Ok(Vec::new()) } };
    let (repositories, unreported) = tokio::try_join!(load_repository_views(db, &ids), unreported)?;
    let mut view = FleetView {
        fileservers: fileservers.into_iter().map(|server| (server.id, server)).collect(),
        repositories,
        arriving: arriving_bytes(running),
        leaving: outflow.bytes(),
        max_utilization: shared.settings.max_utilization,
        ..FleetView::default()
    };
    for (fileserver, bytes) in unreported {
        // Bytes from live attempts, including resyncs, are already counted.
        *view.arriving.slot(fileserver) += bytes;
    }
    Ok(view)
}

/// Loads repositories with their replicas.
async fn load_repository_views(
    db: &Database,
    ids: &[RepositoryId],
) -> trued_db::Result<BTreeMap<RepositoryId, RepositoryView>> {
    let mut views: BTreeMap<RepositoryId, RepositoryView> = BTreeMap::new();
    for chunk in ids.chunks(LOAD_BATCH_SIZE) {
        // In this order, a concurrent push can only make the replica rows newer than their
        // repository.
        let rows = repositories::by_ids(db, chunk).await?;
        let replicas = repositories::replicas_of(db, chunk).await?;
        views.extend(
            rows.into_iter()
                .map(|row| (row.id, RepositoryView { repository: row, replicas: vec![] })),
        );
        for replica in replicas {
            if let Some(entry) = views.get_mut(&replica.repository_id) {
                entry.replicas.push(replica);
            }
        }
    }
    Ok(views)
}

/// Bytes that live attempts are transferring to each fileserver.
fn arriving_bytes(running: &[Attempt]) -> PerId<FileserverId, i64> {
    let mut arriving = PerId::default();
    for plan in
        running.iter().map(|attempt| &attempt.plan).filter(|plan| plan.step.transfers_data())
    {
        if let Some(destination) = plan.destination_id {
            *arriving.slot(destination) += plan.bytes.max(0);
        }
    }
    arriving
}

/// A round's decisions, grouped for writing.
#[derive(Default)]
struct RoundDecisions {
    admitted: Vec<(Finding, Plan)>,
    deferred: Vec<(FindingId, Deferral, Option<Timestamp>)>,
    /// Attempts that must yield to a more urgent finding.
    yielding: Vec<AttemptId>,
}

fn group_decisions(decisions: Vec<Admission>, ready: &[Finding]) -> RoundDecisions {
    let mut decided = RoundDecisions::default();
    for decision in decisions {
        let Some(finding) = ready.get(decision.finding()) else { continue };
        match decision {
            Admission::Admit { plan, .. } => decided.admitted.push((finding.clone(), plan)),
            Admission::Defer { deferral, until, .. } => {
                decided.deferred.push((finding.id, deferral, until));
            }
            Admission::Preempt { attempt, .. } => decided.yielding.push(attempt),
        }
    }
    decided
}

/// Maximum findings per round.
pub(super) const MAX_BATCH_SIZE: usize = 900;
/// Minimum batch size, however slow the database is.
const MIN_BATCH_SIZE: usize = 150;
/// Target duration of a round. It is a third of the latency budget, so an outlier three times as
/// long is still in time.
const TARGET_DURATION: Duration = Duration::from_millis(30);
/// Target duration while nearly all findings are admitted. They then wait only for the next round,
/// and larger rounds cost the database less per attempt.
const THROUGHPUT_TARGET_DURATION: Duration = Duration::from_millis(160);

/// Number of findings that the next round considers.
///
/// The cost per finding varies with the machine, the database engine and the load. A long round
/// delays the most urgent finding of the next one, and a small round leaves capacity unused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BatchSize(usize);

impl Default for BatchSize {
    fn default() -> Self {
        Self(2 * MIN_BATCH_SIZE)
    }
}

impl BatchSize {
    /// The batch size, in findings.
    pub(super) const fn findings(self) -> usize {
        self.0
    }

    /// Returns the batch size for the next round. It shrinks immediately, but at most by half,
    /// because one slow round may be an outlier. It grows by an eighth, and only after a
    /// well-filled round.
    pub(super) fn after(self, considered: usize, started: usize, elapsed: Duration) -> Self {
        let Self(size) = self;
        let target = if started >= considered - considered / 8 {
            THROUGHPUT_TARGET_DURATION
        } else {
            TARGET_DURATION
        };
        let next = if elapsed > target && considered >= MIN_BATCH_SIZE {
            let fits = size as u128 * target.as_micros() / elapsed.as_micros();
            usize::try_from(fits).unwrap_or(size).max(size / 2)
        } else if elapsed <= target && considered >= size / 2 {
            size + size / 8
        } else {
            size
        };
        Self(next.clamp(MIN_BATCH_SIZE, MAX_BATCH_SIZE))
    }
}

const SECOND: DurationMs = 1_000;
/// Window for counting attempt starts, in seconds. It includes the partial first second, so that a
/// per-minute limit is never exceeded.
const WINDOW_SECONDS: i64 = 61;
/// Seconds after which a count is final. Until then, a commit may still be in flight.
const REREAD_SECONDS: i64 = 3;

/// Counts the attempts started in the last minute, by second and repair.
///
/// At 3,000 starts per second a minute has 180,000 rows, and counting them would dominate the
/// round. Each second's count is therefore cached once it is final. All counts come from the
/// database, and a controller that takes over reads the whole minute.
#[derive(Debug, Default)]
pub(super) struct StartCounter {
    seconds: BTreeMap<i64, BTreeMap<String, u32>>,
    /// First second that must be read again.
    reread_from: i64,
}

impl StartCounter {
    /// Returns the starts in the last minute, by repair.
    pub(super) async fn counts(
        &mut self,
        db: &Database,
        now: Timestamp,
    ) -> Result<BTreeMap<String, u32>> {
        let current = now / SECOND;
        let first = current - WINDOW_SECONDS + 1;
        // Discard the cache if the clock went backwards.
        let reread_from =
            if self.reread_from <= current { self.reread_from.max(first) } else { first };
        let new = attempts::started_since(db, reread_from * SECOND).await?;
        self.seconds.retain(|second, _| (first..reread_from).contains(second));
        for (second, repair, count) in new {
            let count = u32::try_from(count).unwrap_or(u32::MAX);
            self.seconds.entry(second).or_default().insert(repair, count);
        }
        self.reread_from = current - REREAD_SECONDS;
        let mut started: BTreeMap<String, u32> = BTreeMap::new();
        for (repair, count) in self.seconds.values().flatten() {
            let total = started.entry(repair.clone()).or_default();
            *total = total.saturating_add(*count);
        }
        Ok(started)
    }
}

/// Recent transfers per source fileserver. Counts halve every minute.
///
/// Live attempts alone are not enough: small transfers finish between two rounds. The counts are
/// only a preference, so they stay in memory and restart at zero when another controller takes
/// over.
#[derive(Debug, Default)]
pub(super) struct RecentSources {
    counts: BTreeMap<FileserverId, u32>,
    decayed_at: Option<Instant>,
}

impl RecentSources {
    pub(super) fn record(&mut self, sources: impl Iterator<Item = FileserverId>) {
        for source in sources {
            *self.counts.entry(source).or_default() += 1;
        }
    }

    /// Applies the decay up to `now` and returns the counts.
    pub(super) fn counts(&mut self, now: Instant) -> PerId<FileserverId, u32> {
        let decayed_at = self.decayed_at.get_or_insert(now);
        let minutes =
            u32::try_from(now.duration_since(*decayed_at).as_secs() / 60).unwrap_or(u32::MAX);
        if minutes > 0 {
            *decayed_at = now;
        }
        let mut counts = PerId::default();
        for (source, count) in &mut self.counts {
            *count = count.checked_shr(minutes).unwrap_or(0);
            *counts.slot(*source) = *count;
        }
        counts
    }
}

/// Minimum query duration for which [`OutflowCache`] keeps the result.
const CACHE_THRESHOLD: Duration = Duration::from_millis(10);
/// Cache TTL as a multiple of the query's duration.
const TTL_FACTOR: u32 = 20;
/// Upper limit on the cache TTL.
const MAX_TTL: Duration = Duration::from_secs(10);

/// Caches the sum of the bytes that are due to be freed on each fileserver.
///
/// Quarantined replicas and those of removed repositories stay on disk for a week. There may be a
/// million, and each sum reads them all. The sums only balance placement and cannot overfill a
/// disk, so slow sums are cached, for no longer than the interval at which fileservers report disk
/// usage. Bytes that arrived since the last report are always queried.
#[derive(Debug, Default)]
pub(super) struct OutflowCache {
    bytes: PerId<FileserverId, i64>,
    expires_at: Option<Instant>,
}

impl OutflowCache {
    /// Refreshes the sums if they have expired. Returns the bytes that arrived on each fileserver
    /// since its last heartbeat.
    pub(super) async fn refresh(
        &mut self,
        db: &Database,
    ) -> trued_db::Result<Vec<(FileserverId, i64)>> {
        let start = Instant::now();
        if self.expires_at.is_some_and(|expires_at| start < expires_at) {
            return flows::unreported_bytes(db).await;
        }
        let all = flows::all(db).await?;
        self.bytes = PerId::default();
        for flow in &all {
            *self.bytes.slot(flow.fileserver_id) = flow.leaving;
        }
        self.expires_at = Some(Instant::now() + cache_ttl(start.elapsed()));
        Ok(all.into_iter().map(|flow| (flow.fileserver_id, flow.landed)).collect())
    }

    /// Bytes due to be freed on each fileserver.
    pub(super) fn bytes(&self) -> PerId<FileserverId, i64> {
        self.bytes.clone()
    }
}

/// Returns the cache TTL for sums that took this long.
fn cache_ttl(elapsed: Duration) -> Duration {
    if elapsed < CACHE_THRESHOLD { Duration::ZERO } else { (elapsed * TTL_FACTOR).min(MAX_TTL) }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use trued_db::scratch::{ScratchDatabase, SyntheticBacklog};
    use trued_db::testing::postgres;
    use trued_db::with_pool;
    use trued_model::finding::FindingState;

    use super::*;

    #[test]
    fn filling_maintenance_slots_counts_as_many_starts() {
        let started =
            |considered, admitted| RoundStats { considered, admitted, deferred: 0 }.started_many();
        assert!(started(3 * 8, 2) && started(30 * 8, 10 * 2));
        assert!(!started(30 * 8, 5) && !started(3, 0));
    }

    /// Inserts a held finding as left by a dispatcher that exited before the pause ended.
    const INSERT_HELD_FINDING: &str = "INSERT INTO findings (goal, subject, repository_id, repair, priority_class, priority, \
         hints, evidence, opened_at, opened_evaluation, state, next_at, deferral) \
         VALUES ('g', 'repository:1', 1, 're-replicate', 0, 1, '{}', '{}', 1, 1, 'held', 1, \
         '{\"why\": \"paused\", \"by\": \"anna\", \"until\": null, \"reason\": \"a rack moves\"}')";

    async fn assert_releases_expired_pause(scratch: ScratchDatabase) {
        let (db, mut state) = (scratch.database(), DispatchState::default());
        state.paused.refresh(db).await.unwrap();
        state.invalidate();
        with_pool!(db, p => sqlx::query(INSERT_HELD_FINDING).execute(p).await.map(drop)).unwrap();
        state.paused.refresh(db).await.unwrap();
        let finding = findings::for_repository(db, RepositoryId(1)).await.unwrap().remove(0);
        assert_eq!((finding.state, finding.deferral), (FindingState::Ready, None));
        scratch.close().await;
    }

    #[tokio::test]
    async fn releases_findings_of_expired_pause_on_sqlite() {
        assert_releases_expired_pause(ScratchDatabase::sqlite().await.unwrap()).await;
    }

    #[tokio::test]
    async fn releases_findings_of_expired_pause_on_postgres() {
        let Some(scratch) = postgres().await else { return };
        assert_releases_expired_pause(scratch).await;
    }

    /// Returns the batch size after `rounds` rounds that admit half of their findings, at a fixed
    /// cost per finding.
    fn converged_size(from: BatchSize, rounds: usize, cost: Duration) -> usize {
        let round = |size: BatchSize, _| {
            let count = size.findings();
            size.after(count, count / 2, cost * u32::try_from(count).unwrap())
        };
        (0..rounds).fold(from, round).findings()
    }

    #[test]
    fn converges_to_target_duration() {
        for (micros, min, max) in [
            (10, MAX_BATCH_SIZE, MAX_BATCH_SIZE),
            (100, 300, 338),
            (200, MIN_BATCH_SIZE, 169),
            (5_000, MIN_BATCH_SIZE, MIN_BATCH_SIZE),
        ] {
            let size = converged_size(BatchSize::default(), 50, Duration::from_micros(micros));
            assert!((min..=max).contains(&size), "{micros} µs each: {size}");
        }
    }

    #[test]
    fn slow_round_at_most_halves_size_and_it_recovers() {
        let slow = BatchSize(MAX_BATCH_SIZE).after(MAX_BATCH_SIZE, 0, Duration::from_secs(5));
        assert_eq!(slow, BatchSize(MAX_BATCH_SIZE / 2));
        assert_eq!(converged_size(slow, 7, Duration::from_micros(10)), MAX_BATCH_SIZE);
    }

    #[test]
    fn high_admission_rate_allows_larger_rounds() {
        let elapsed = Duration::from_millis(100);
        assert_eq!(BatchSize(400).after(400, 360, elapsed), BatchSize(450));
        assert_eq!(BatchSize(400).after(400, 300, elapsed), BatchSize(200));
    }

    #[test]
    fn small_round_leaves_size_unchanged() {
        assert_eq!(BatchSize(400).after(3, 3, Duration::from_millis(1)), BatchSize(400));
        assert_eq!(BatchSize(400).after(3, 0, Duration::from_millis(80)), BatchSize(400));
    }

    async fn start(db: &Database, id: i64, at: Timestamp) {
        with_pool!(db, p => sqlx::query(
            "INSERT INTO attempt_history (id, finding_id, goal, subject, repair, step, number, \
             outcome, plan, bytes, epoch, queued_at, finished_at, message) \
             VALUES ($1, $1, 'g', 'key:k', 'resync', 'resync', 1, 'succeeded', '{}', 0, 1, $2, \
             $2, '')",
        )
        .bind(id).bind(at).execute(p).await.map(drop))
        .unwrap();
    }

    #[tokio::test]
    async fn past_seconds_are_cached_and_expire_after_a_minute() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let (db, mut starts) = (scratch.database(), StartCounter::default());
        let now = 1_000_000_000;
        for (id, age) in [(1, 59_000), (2, 30_000), (3, 100), (4, 80_000)] {
            start(db, id, now - age).await;
        }
        let count = |started: BTreeMap<String, u32>| started.get("resync").copied().unwrap_or(0);
        assert_eq!(count(starts.counts(db, now).await.unwrap()), 3);
        // This second is already cached, so only a new counter reads it.
        start(db, 5, now - 20_000).await;
        start(db, 6, now - 50).await;
        assert_eq!(count(starts.counts(db, now).await.unwrap()), 4);
        assert_eq!(count(StartCounter::default().counts(db, now).await.unwrap()), 5);
        assert_eq!(count(starts.counts(db, now + 10_000).await.unwrap()), 3);
        assert_eq!(
            count(starts.counts(db, now - 10_000).await.unwrap()),
            5,
            "the clock went backwards"
        );
        scratch.close().await;
    }

    #[test]
    fn counts_halve_every_minute() {
        let (mut recent, source, start) =
            (RecentSources::default(), FileserverId(1), Instant::now());
        recent.record(std::iter::repeat_n(source, 16));
        let counts = [0, 59, 60, 180, 9_000]
            .map(|at| recent.counts(start + Duration::from_secs(at)).get(source));
        assert_eq!(counts, [16, 16, 8, 2, 0]);
    }

    #[test]
    fn only_slow_sums_are_cached_and_ttl_is_capped() {
        assert_eq!(cache_ttl(Duration::from_millis(9)), Duration::ZERO);
        assert_eq!(cache_ttl(Duration::from_millis(100)), Duration::from_secs(2));
        assert_eq!(cache_ttl(Duration::from_secs(5)), MAX_TTL);
    }

    #[tokio::test]
    async fn cached_sums_are_reused_until_expiry() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let (db, mut leaving) = (scratch.database(), OutflowCache::default());
        SyntheticBacklog { fileservers: 3, open: 1, due: 9 }.fill(db).await.unwrap();
        assert_eq!(leaving.refresh(db).await.unwrap().len(), 3);
        let mark_leaving = "UPDATE replicas SET state = 'leaving' WHERE fileserver_id = 1";
        with_pool!(db, p => sqlx::query(mark_leaving).execute(p).await.map(drop)).unwrap();
        leaving.expires_at = Some(Instant::now() + MAX_TTL);
        assert_eq!(
            leaving.refresh(db).await.unwrap().len(),
            3,
            "arrived bytes are returned for every fileserver"
        );
        assert_eq!(leaving.bytes().get(FileserverId(1)), 0);
        leaving.expires_at = None;
        leaving.refresh(db).await.unwrap();
        assert!(leaving.bytes().get(FileserverId(1)) > 0);
        scratch.close().await;
    }
}
