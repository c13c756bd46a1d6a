//! The dispatch loop: about once a second, turns the most urgent findings that the limits allow
//! into attempts.
//!
//! A round reads only the head of each priority class, so it costs the same with ten findings as
//! with 350,000. It calls the pure [`admit`] function, stores the decisions, and notifies the
//! queue. Usage of each limit is derived from the live attempts read in that round.

use super::breaker_monitor;
use super::breaker_monitor::BreakerMonitor;
use super::candidates::CandidateSelector;
use super::outflow::OutflowCache;
use super::metrics::{add, set};
use super::paused::PauseTracker;
use super::recent_sources::RecentSources;
use super::lease::LeaderLease;
use super::batch_size::BatchSize;
use super::starts::StartCounter;
use super::{ControllerContext, flood, millis, backpressure, oscillation};
use trued_db::{Database, attempts, fileservers, findings, repositories};
use trued_planner::scheduler::{Admission, SchedulerInput, admit};
use trued_model::Millis;
use trued_model::attempt::{Attempt, Plan};
use trued_model::circuit_breaker::CircuitBreaker;
use trued_model::finding::{Deferral, Finding};
use trued_model::fleet::Fileserver;
use trued_model::id::{AttemptId, FileserverId, FindingId, RepositoryId};
use trued_model::per_id::PerId;
use trued_planner::limits::LimitOverrides;
use trued_planner::view::{FleetView, RepositoryView};
use trued_runtime::telemetry::traces;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

/// Time after which another controller takes over from a dead one.
const LEASE_TTL: Duration = Duration::from_secs(5);
/// Debounce delay for triggered rounds. Every finished attempt triggers one.
const DEBOUNCE: Duration = Duration::from_millis(200);
/// Maximum backpressure delay between rounds.
const MAX_BACKPRESSURE_DELAY: Duration = Duration::from_secs(30);
/// Maximum findings promoted to ready per statement, further limited by the batch size. Promotion
/// continues for a fixed time budget, and the rest waits for the next round.
const PROMOTE_BATCH_SIZE: i64 = 250;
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
    recent_sources: RecentSources,
    batch_size: BatchSize,
    starts: StartCounter,
}

impl DispatchState {
    /// Drops cached state while another controller dispatches. The cache would miss the attempts
    /// that it starts and the findings that it holds for a pause that ends meanwhile.
    fn invalidate(&mut self) {
        (self.starts, self.paused) = (StartCounter::default(), PauseTracker::default());
    }
}

/// Runs one dispatch round.
pub(super) async fn round(shared: &ControllerContext, state: &mut DispatchState) -> trued_db::Result<RoundStats> {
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
    let limits = LimitOverrides { repairs: &definitions, in_flight: shared.settings.max_in_flight, overrides: &overrides };
    // Backpressure scales down the fleet-wide attempt limit.
    let fleet_in_flight = backpressure::scaled_limit(limits.fleet_in_flight(), shared.rate());
    let full = running.len() >= fleet_in_flight as usize;
    let excluded = if flood::in_progress(db).await? { definitions.preemptible_names() } else { Vec::new() };
    let candidates = state.selector.select(db, state.batch_size.findings(), full, &excluded, shared.rng.next()).await?;
    let candidates = state.paused.hold(db, candidates).await?;
    if candidates.is_empty() {
        return Ok(RoundStats::default());
    }
    let considered = candidates.len();
    let now = db.now().await?;
    let fleet = fleet_view(shared, fileservers, &candidates, running, &mut state.outflow);
    let (fleet, started) = tokio::try_join!(fleet, state.starts.counts(db, now))?;
    let fleet = FleetView { recent_sources: state.recent_sources.counts(Instant::now()), ..fleet };
    let (ready, held) = breaker_monitor::hold_blocked(shared, candidates, &fleet, breakers).await?;
    if ready.is_empty() {
        return Ok(RoundStats { considered, admitted: 0, deferred: held });
    }
    let repairs = limits.repairs();
    let facts = SchedulerInput {
        findings: &ready,
        fleet: &fleet,
        running,
        repairs: &repairs,
        started: &started,
        fleet_in_flight,
        now,
        seed: shared.rng.next(),
    };
    let RoundDecisions { admitted, deferred, yielding } = group_decisions(admit(&facts), &ready);
    for repository in yielding {
        let cancelled = attempts::preempt(db, repository, &definitions.preemptible_names()).await?;
        add(&shared.metrics.cancelled, u64::from(cancelled));
    }
    let admitted = oscillation::hold_oscillating(shared, admitted, now).await?;
    let created = if admitted.is_empty() { Vec::new() } else { attempts::admit(db, &admitted).await? };
    let deferred = if deferred.is_empty() { 0 } else { findings::defer(db, &deferred).await? };
    if !created.is_empty() {
        state.recent_sources.record(admitted.iter().filter_map(|(_, plan)| plan.source_id));
        add(&shared.metrics.admitted, created.len() as u64);
        shared.notifier.notify(&created.iter().map(|(attempt, _)| *attempt).collect::<Vec<_>>());
        trace(shared, &created, &admitted);
    }
    Ok(RoundStats { considered, admitted: created.len(), deferred: deferred + held })
}

/// Starts a trace for each new attempt, beginning with its finding's wait time.
fn trace(shared: &ControllerContext, created: &[(AttemptId, FindingId)], admitted: &[(Finding, Plan)]) {
    let findings: BTreeMap<_, _> = admitted.iter().map(|(finding, _)| (finding.id, finding)).collect();
    for (attempt, finding) in created {
        if let Some(finding) = findings.get(finding) {
            traces::begins(shared.agents.fleet(), *attempt, finding);
        }
    }
}

/// Promotes due findings to ready within a time budget, so that 50,000 findings due at once do not
/// delay the most urgent ones.
async fn promote(db: &Database, batch_size: BatchSize) -> trued_db::Result<()> {
    let (start, limit) = (Instant::now(), i64::try_from(batch_size.findings()).unwrap_or(PROMOTE_BATCH_SIZE).min(PROMOTE_BATCH_SIZE));
    while findings::promote_due(db, limit).await? >= limit.unsigned_abs() && start.elapsed() < PROMOTE_TIME_BUDGET {}
    Ok(())
}

/// Reclaims attempts whose worker is gone and cancels obsolete attempts.
async fn reap_attempts(shared: &ControllerContext) -> trued_db::Result<()> {
    let (lost, obsolete) = attempts::has_lost_or_obsolete(&shared.database).await?;
    let lost = if lost { attempts::reap_lost(&shared.database, REAP_BATCH_SIZE).await? } else { Vec::new() };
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
        add(&shared.metrics.cancelled, attempts::cancel_obsolete(&shared.database, REAP_BATCH_SIZE).await?);
    }
    Ok(())
}

/// Builds the fleet view, including the repositories of the findings and live attempts. Independent
/// queries run concurrently.
async fn fleet_view(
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
    let needs_flows = ready.iter().any(|finding| needs_placement(shared, finding));
    let landed = async { if needs_flows { outflow.refresh(db).await } else { Ok(Vec::new()) } };
    let (repositories, landed) = tokio::try_join!(repository_views(db, &ids), landed)?;
    let mut fleet_view = FleetView {
        fileservers: fileservers.into_iter().map(|server| (server.id, server)).collect(),
        repositories,
        arriving: arriving(running),
        leaving: outflow.bytes(),
        fill_limit: shared.settings.max_utilization,
        ..FleetView::default()
    };
    for (fileserver, bytes) in landed {
        // Bytes from live attempts, including resyncs, are already counted.
        *fleet_view.arriving.slot(fileserver) += bytes;
    }
    Ok(fleet_view)
}

/// Loads repositories with their replicas.
async fn repository_views(
    db: &Database,
    ids: &[RepositoryId],
) -> trued_db::Result<BTreeMap<RepositoryId, RepositoryView>> {
    let mut repository_views: BTreeMap<RepositoryId, RepositoryView> = BTreeMap::new();
    for chunk in ids.chunks(LOAD_BATCH_SIZE) {
        // In this order, a concurrent push can only make the replica rows newer than their
        // repository.
        let rows = repositories::by_ids(db, chunk).await?;
        let replicas = repositories::replicas_of(db, chunk).await?;
        repository_views.extend(
            rows.into_iter().map(|row| (row.id, RepositoryView { repository: row, replicas: vec![] })),
        );
        for replica in replicas {
            if let Some(entry) = repository_views.get_mut(&replica.repository_id) {
                entry.replicas.push(replica);
            }
        }
    }
    Ok(repository_views)
}

/// Whether the finding's repair places a new replica. Other repairs do not need the data on
/// transfers.
fn needs_placement(shared: &ControllerContext, finding: &Finding) -> bool {
    let repairs = shared.repairs.snapshot();
    let repair = finding.repair.as_deref().and_then(|name| repairs.get(name));
    repair.is_some_and(|repair| repair.step.creates_replica())
}

/// Bytes that live attempts are transferring to each fileserver.
fn arriving(running: &[Attempt]) -> PerId<FileserverId, i64> {
    let mut arriving = PerId::default();
    for plan in running.iter().map(|attempt| &attempt.plan).filter(|plan| plan.step.transfers_data()) {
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
    deferred: Vec<(FindingId, Deferral, Option<Millis>)>,
    /// Repositories whose read-only attempt must yield to a more urgent finding.
    yielding: Vec<RepositoryId>,
}

fn group_decisions(decisions: Vec<Admission>, ready: &[Finding]) -> RoundDecisions {
    let mut decided = RoundDecisions::default();
    for decision in decisions {
        let Some(finding) = ready.get(decision.finding()) else { continue };
        match decision {
            Admission::Admit { plan, .. } => decided.admitted.push((finding.clone(), plan)),
            Admission::Defer { deferral, until, .. } => decided.deferred.push((finding.id, deferral, until)),
            Admission::Preempt { .. } => decided.yielding.extend(finding.subject.repository()),
        }
    }
    decided
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_db::with_pool;
    use trued_db::scratch::ScratchDatabase;
    use trued_db::testing::postgres;
    use trued_model::finding::FindingState;

    #[test]
    fn filling_maintenance_slots_counts_as_many_starts() {
        let started = |considered, admitted| RoundStats { considered, admitted, deferred: 0 }.started_many();
        assert!(started(3 * 8, 2) && started(30 * 8, 10 * 2));
        assert!(!started(30 * 8, 5) && !started(3, 0));
    }

    /// Inserts a held finding as left by a dispatcher that exited before the pause ended.
    const INSERT_HELD_FINDING: &str = "INSERT INTO findings (goal, subject, repository_id, repair, lane, priority, hints, evidence, \
               opened_at, opened_evaluation, state, next_at, deferral) \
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
}
