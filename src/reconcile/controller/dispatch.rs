//! The dispatch loop: once per `dispatch.interval`, turns the most urgent findings that the limits
//! allow into attempts.
//!
//! A round reads only the head of each priority class, so it costs the same with ten findings as
//! with 350,000. It calls the pure [`schedule`] function, stores the decisions, and notifies the
//! queue. Usage of each limit is derived from the live attempts read in that round.

use std::collections::BTreeMap;

use tokio::time::Instant;
use trued_db::engine::backpressure;
use trued_db::reconcile::{attempts, findings};
use trued_db::topology::fileservers;
use trued_model::Timestamp;
use trued_model::attempt::{Attempt, Plan};
use trued_model::circuit_breaker::CircuitBreaker;
use trued_model::exception::ExceptionKind;
use trued_model::finding::{Deferral, Finding};
use trued_model::fleet::Fileserver;
use trued_model::id::{AttemptId, FindingId};
use trued_planner::scheduler::{Decision, SchedulerInput, schedule};
use trued_planner::view::FleetView;
use trued_runtime::telemetry::traces;

use crate::ControllerContext;
use crate::evaluate::flood;
use crate::metrics::add;
use budgets::Budgets;
use circuit_breakers::monitor::{BreakerMonitor, Screened, hold_blocked};
use holds::GoalHolds;
use outflow::OutflowCache;
use placement_rules::{CheckedFindings, PlacementRules};
use recent_sources::RecentSources;
use selector::{Classes, FindingSelector};
use start_counter::StartCounter;

mod budgets;
pub mod circuit_breakers;
mod fleet_view;
mod holds;
mod notifications;
mod oscillation;
mod outflow;
mod pacing;
pub(crate) mod placement_rules;
mod recent_sources;
mod selector;
mod start_counter;
mod upkeep;

pub(crate) use pacing::run;

/// Result of one dispatch round.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct RoundStats {
    pub(super) considered: usize,
    /// Attempts created.
    pub(super) started: usize,
    /// Findings whose deferral reason changed.
    pub(super) deferred: u64,
    /// Attempts other than maintenance that were live when the round began.
    live: usize,
}

/// State carried between rounds. Everything except `last_started` and `recent_sources` is derived
/// from the database.
#[derive(Debug, Default)]
pub(super) struct DispatchState {
    breakers: BreakerMonitor,
    selector: FindingSelector,
    outflow: OutflowCache,
    holds: GoalHolds,
    rules: PlacementRules,
    recent_sources: RecentSources,
    last_started: usize,
    starts: StartCounter,
}

impl DispatchState {
    /// Does what real time would between two simulated rounds: expires the sums of transfers and
    /// finishes the queries of placement rules. Returns whether a rule has new results.
    pub(super) async fn catch_up(&mut self) -> bool {
        self.outflow = OutflowCache::default();
        self.rules.finish_queries().await
    }

    /// Drops cached state while another controller dispatches. The cache would miss the attempts
    /// that it starts and the findings that it holds for a pause that ends meanwhile.
    pub(super) fn invalidate(&mut self) {
        self.starts = StartCounter::default();
        self.holds = GoalHolds::default();
        self.rules = PlacementRules::default();
    }
}

/// Runs one dispatch round.
pub(super) async fn round(
    shared: &ControllerContext,
    state: &mut DispatchState,
) -> trued_db::Result<RoundStats> {
    let db = &shared.database;
    shared.definitions.refresh().await?;
    upkeep::reap_attempts(shared).await?;
    let fileservers = fileservers::all(db).await?;
    let breakers = state.breakers.refresh(shared, &fileservers).await?;
    upkeep::promote(db).await?;
    state.holds.refresh(db, &shared.definitions.current()).await?;
    let running = attempts::live(db).await?;
    let summary = decide(shared, state, fileservers, &breakers, &running).await?;
    state.last_started = summary.started;
    let kinds = running.iter().map(|attempt| attempt.plan.step.properties().scheduling);
    Ok(RoundStats { live: kinds.filter(|kind| !kind.is_maintenance()).count(), ..summary })
}

/// Selects ready findings, schedules them, and stores the decisions.
async fn decide(
    shared: &ControllerContext,
    state: &mut DispatchState,
    fileservers: Vec<Fileserver>,
    breakers: &[CircuitBreaker],
    running: &[Attempt],
) -> trued_db::Result<RoundStats> {
    let db = &shared.database;
    let exceptions = trued_db::policy::exceptions::of_kind(db, ExceptionKind::Limit).await?;
    let definitions = shared.definitions.current();
    let overrides = definitions.temporary_limits(&exceptions);
    let limits = definitions.limits(&overrides);
    // Backpressure scales down the fleet-wide attempt limit.
    let fleet_in_flight = backpressure::scaled_limit(limits.fleet_in_flight(), shared.rate());

    let at_attempt_limit = running.len() >= fleet_in_flight as usize;
    let classes = if at_attempt_limit { Classes::LastReplicaOnly } else { Classes::All };
    // Maintenance would compete with the statement that writes the flood.
    let excluded = if flood::in_progress(db).await? {
        definitions.repairs.preemptible_names()
    } else {
        Vec::new()
    };
    let size = selector::batch_size_after(state.last_started);
    let mut selected =
        state.selector.select(db, size, classes, &excluded, shared.rng.next()).await?;
    let budgets = Budgets::load(db, shared.definitions.current()).await?;
    if budgets.defer_exhausted(db, &selected).await? > 0 {
        // The deferred findings may have hidden others that can start.
        selected = state.selector.select(db, size, classes, &excluded, shared.rng.next()).await?;
    }
    state.rules.add_waiting(shared, &mut selected).await?;
    let selected = state.holds.hold(db, selected).await?;
    let goals = shared.definitions.current();
    let selected = notifications::defer_unheard(db, &goals, selected).await?;
    let checked = state.rules.check(shared, &fileservers, selected, Instant::now());
    let CheckedFindings { findings: selected, rule_results, .. } =
        checked.record(db, &fileservers).await?;
    if selected.is_empty() {
        return Ok(RoundStats::default());
    }

    let considered = selected.len();
    let time = crate::clock_check::check(shared).await?;
    let now = time.now;
    let load_fleet = fleet_view::load(shared, fileservers, &selected, running, &mut state.outflow);
    let (fleet, started) = tokio::try_join!(load_fleet, state.starts.counts(db, now))?;
    let recent_sources = state.recent_sources.counts(Instant::now());
    let mut fleet = FleetView { recent_sources, rule_results, ..fleet };
    let selected = state.rules.relational.admit(shared, &mut fleet, selected);
    let Screened { unblocked: mut ready, held } =
        hold_blocked(shared, selected, &fleet, breakers).await?;
    if !time.allows_deletions() {
        // The clock may have stepped since the breakers were checked.
        let repairs = shared.repairs();
        ready.retain(|finding| {
            let repair = finding.repair.as_ref().and_then(|name| repairs.get(name));
            repair.is_none_or(|repair| !repair.step.may_delete())
        });
    }
    if ready.is_empty() {
        return Ok(RoundStats { considered, deferred: held, ..RoundStats::default() });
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
    let decisions = state.rules.relational.withhold(shared, &input, schedule(&input));
    let decisions = group_decisions(decisions, &ready);
    let stored = store_decisions(shared, state, &budgets, decisions, &fleet, now).await?;
    Ok(RoundStats { considered, deferred: stored.deferred + held, ..stored })
}

/// Cancels the attempts that must yield, creates the new ones and records the deferrals.
async fn store_decisions(
    shared: &ControllerContext,
    state: &mut DispatchState,
    budgets: &Budgets,
    decisions: RoundDecisions,
    fleet: &FleetView,
    now: Timestamp,
) -> trued_db::Result<RoundStats> {
    let db = &shared.database;
    let RoundDecisions { planned, deferred, yielding } = decisions;
    for attempt in yielding {
        let cancelled = attempts::preempt(db, attempt).await?;
        add(&shared.metrics.cancelled, u64::from(cancelled));
    }

    let planned = oscillation::hold_oscillating(shared, planned, fleet, now).await?;
    let planned = budgets.charge(db, planned, now).await?;
    let created =
        if planned.is_empty() { Vec::new() } else { attempts::enqueue(db, &planned).await? };
    let deferred = if deferred.is_empty() { 0 } else { findings::defer(db, &deferred).await? };

    if !created.is_empty() {
        state.recent_sources.record(planned.iter().filter_map(|(_, plan)| plan.source_id));
        add(&shared.metrics.enqueued, created.len() as u64);
        let ids: Vec<_> = created.iter().map(|(attempt, _)| *attempt).collect();
        shared.notifier.notify(&ids);
        start_traces(shared, &created, &planned);
    }
    Ok(RoundStats { started: created.len(), deferred, ..RoundStats::default() })
}

/// Starts a trace for each new attempt, beginning with its finding's wait time.
fn start_traces(
    shared: &ControllerContext,
    created: &[(AttemptId, FindingId)],
    planned: &[(Finding, Plan)],
) {
    let findings: BTreeMap<_, _> =
        planned.iter().map(|(finding, _)| (finding.id, finding)).collect();
    for (attempt, finding_id) in created {
        if let Some(finding) = findings.get(finding_id) {
            traces::emit_attempt_root(&shared.fleet_id, *attempt, finding);
        }
    }
}

/// A round's decisions, grouped for writing.
#[derive(Default)]
struct RoundDecisions {
    planned: Vec<(Finding, Plan)>,
    deferred: Vec<findings::DeferredFinding>,
    /// Attempts that must yield to a more urgent finding.
    yielding: Vec<AttemptId>,
}

fn group_decisions(decisions: Vec<Decision>, ready: &[Finding]) -> RoundDecisions {
    let mut decided = RoundDecisions::default();
    let mut queues: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for decision in decisions {
        let Some(finding) = ready.get(decision.finding()) else { continue };
        match decision {
            Decision::Start { plan, .. } => decided.planned.push((finding.clone(), plan)),
            Decision::Defer { deferral, until: None, .. } => {
                let queue = (&finding.goal, finding.priority_class);
                queues.entry(queue).or_default().push((finding, deferral));
            }
            Decision::Defer { deferral, until, .. } => {
                decided.deferred.push(findings::DeferredFinding {
                    id: finding.id,
                    deferral,
                    until,
                });
            }
            Decision::Preempt { attempt, .. } => decided.yielding.push(attempt),
        }
    }
    decided.deferred.extend(queues.values().filter_map(|waiting| queue_deferral(waiting)));
    decided
}

/// Returns the limit that most findings of a queue wait for, unless it is already stored. The first
/// of them stores it, so that it disappears soon after the queue moves again.
fn queue_deferral(waiting: &[(&Finding, Deferral)]) -> Option<findings::DeferredFinding> {
    let mut by_limit: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for (finding, deferral) in waiting {
        by_limit.entry(deferral.to_string()).or_default().push((finding, deferral));
    }
    let most = by_limit.into_values().max_by_key(Vec::len)?;
    let &(first, deferral) = most.first()?;
    let is_stored = most.iter().any(|(finding, _)| finding.deferral.as_ref() == Some(deferral));
    (!is_stored).then(|| findings::DeferredFinding {
        id: first.id,
        deferral: deferral.clone(),
        until: None,
    })
}

#[cfg(test)]
mod tests {

    use trued_db::scratch::ScratchDatabase;

    use trued_db::testing::postgres;
    use trued_model::finding::FindingState;

    use super::*;

    /// Inserts a held finding as left by a dispatcher that exited before the pause ended.
    const INSERT_HELD_FINDING: &str = r#"
        INSERT INTO findings
               (goal, subject, repository_id, repair, priority_class, priority, hints, evidence,
                opened_at, opened_evaluation, state, next_at, deferral)
        VALUES ('g', 'repository:1', 1, 're-replicate', 0, 1, '{}', '{}', 1, 1, 'held', 1,
                '{"why": "paused", "by": "anna", "until": null, "reason": "a rack moves"}')"#;

    async fn assert_releases_expired_pause(scratch: ScratchDatabase) {
        let db = scratch.database();
        let mut state = DispatchState::default();
        let definitions = trued_revisions::Definitions::builtin(trued_goals::SqlEngine::Sqlite);
        state.holds.refresh(db, &definitions).await.unwrap();
        state.invalidate();
        trued_db::testing::query(db, INSERT_HELD_FINDING).execute().await.unwrap();
        state.holds.refresh(db, &definitions).await.unwrap();
        let finding = trued_db::testing::findings_of(db, RepositoryId(1)).await.unwrap().remove(0);
        assert_eq!(finding.state, FindingState::Ready);
        assert_eq!(finding.deferral, None);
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
