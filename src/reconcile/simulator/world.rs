//! One simulation: a controller without loops, instant agents, and a clock that jumps from one
//! event to the next.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::Instant;
use trued_controller::SteppedController;
use trued_db::reconcile::{attempts, circuit_breakers, goals};
use trued_db::simulation::{SimulationDatabase, Spread, spreads};
use trued_db::topology::fileservers;
use trued_db::{Database, DatabaseError};
use trued_goals::session::GoalEvaluator;
use trued_model::attempt::{Attempt, AttemptEvent, AttemptOutcome};
use trued_model::circuit_breaker::{PARTITIONED, REBUILT, START};
use trued_model::finding::{Deferral, Finding, FindingState, Subject};
use trued_model::fleet::Fileserver;
use trued_model::id::{FindingId, RepositoryId};
use trued_model::step::Step;
use trued_model::{ByteSize, Timestamp};
use trued_planner::RepairSet;
use trued_revisions::{ActiveDefinitions, Definitions};

use super::ledger::{Action, Effect, Kind, Ledger};
use super::redundancy::Redundancy;
use super::weights::Weights;
use super::{Simulator, steps};
use reading::Reader;

pub(super) mod reading;

/// Rate of a transfer that no bandwidth limit applies to.
pub(super) const ASSUMED_RATE: ByteSize = ByteSize::mib(100);
/// Time from the start of a lone small attempt to the round that its end triggers, as measured.
const TURNOVER: Duration = Duration::from_millis(300);
/// Small attempts that a fileserver is assumed to complete per `dispatch.interval`.
const FULL_BATCH: u32 = 128;
/// Delays are skipped until this time. It is less than a day, so that no daily budget is renewed.
const HORIZON: Duration = Duration::from_hours(22);
/// Jumps of an idle clock. The first outlasts retries, and the second the usual grace periods.
const JUMPS: [Duration; 2] = [Duration::from_mins(2), Duration::from_mins(61)];
/// Work that ends this long after the horizon is still followed by the jumps.
const FOLLOW_UP: Duration = Duration::from_mins(45);
/// Step of the clock while findings wait for a rate limit or for further evaluations.
const SHORT_WAIT: Duration = Duration::from_secs(5);
const MAX_SHORT_WAITS: u32 = 100;
/// While attempts keep starting, goals are evaluated after this many rounds.
const ROUNDS_PER_EVALUATION: u32 = 25;
/// Backoff of a finding that the simulation is done with.
const NEVER: Duration = Duration::from_hours(24 * 365);
const ACTOR: &str = "plan";

/// A finding that was left open.
#[derive(Debug)]
pub(super) struct Blocked {
    pub(super) goal: String,
    pub(super) subject: Subject,
    pub(super) reason: String,
    /// Whether it waits only for a fileserver to return.
    pub(super) is_outage: bool,
}

/// What happened in a world.
#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) ledger: Ledger,
    pub(super) blocked: Vec<Blocked>,
    /// Reasons of the circuit breakers that tripped, by name.
    pub(super) approvals: BTreeMap<String, String>,
    pub(super) skipped: BTreeMap<String, String>,
    /// False if real time ran out first.
    pub(super) has_settled: bool,
    /// As they were at the start.
    pub(super) fileservers: Vec<Fileserver>,
    /// With the limits that operators have set.
    pub(super) repairs: RepairSet,
    pub(super) fleet_in_flight: u32,
    pub(super) interval: Duration,
    pub(super) weights: Weights,
    pub(super) redundancy: Redundancy,
    /// The repositories that are left at the end.
    pub(super) spreads: BTreeMap<RepositoryId, Spread>,
    /// Bytes that the [`Reader`]s read of each in a day.
    pub(super) read_daily: BTreeMap<RepositoryId, u64>,
}

struct Running {
    attempt: Attempt,
    takes: Duration,
    ends_at: Timestamp,
}

pub(super) struct World {
    pub(super) scratch: SimulationDatabase,
    pub(super) controller: SteppedController,
    /// The simulated goals, in their SQLite variants.
    pub(super) definitions: Arc<Definitions>,
    /// Each repository stands for itself, except during [`Self::settle`].
    weights: Weights,
    pub(super) now: Timestamp,
    /// With the limits that operators have set.
    repairs: RepairSet,
    fleet_in_flight: u32,
    /// Simulated time, without the jumps over delays.
    worked: Duration,
    /// Whether the clock has made a longer jump than the one that outlasts retries.
    has_skipped_grace: bool,
    running: Vec<Running>,
    pub(super) ledger: Ledger,
    harmless: BTreeSet<String>,
    /// Goals that still evaluate.
    goals: BTreeSet<String>,
    /// Repositories that changed since all goals were evaluated.
    touched: BTreeSet<RepositoryId>,
    /// Findings that get no further attempt, with the reason if a worker would refuse it.
    finished: BTreeMap<FindingId, Option<String>>,
    /// Circuit breakers that stay as they are, because the change did not trip them.
    unapproved: BTreeSet<String>,
    approvals: BTreeMap<String, String>,
    /// Why a goal could not be simulated, by its name.
    pub(super) skipped: BTreeMap<String, String>,
}

impl World {
    pub(super) async fn new(
        simulator: &Simulator,
        scratch: SimulationDatabase,
        live: &Definitions,
        goals: BTreeSet<String>,
    ) -> trued_db::Result<Self> {
        let db = scratch.database();
        trued_db::policy::fleet_settings::set_factors(db, live.policy.replication).await?;
        let harmless = trued_db::reconcile::programs::harmless(db).await?;
        let mut definitions = live.on_sqlite();
        let (goals, missing): (BTreeSet<_>, BTreeSet<_>) =
            goals.into_iter().partition(|name| definitions.goals.contains_key(name));
        definitions.goals.retain(|name, _| goals.contains(name));
        // The wait for a window is skipped and reported. Moving the clock by up to a week instead
        // would renew budgets, and blame the change for whatever else falls due by then.
        for goal in definitions.goals.values_mut().filter(|goal| goal.window.is_some()) {
            Arc::make_mut(goal).window = None;
        }
        let digests = definitions
            .goals
            .iter()
            .map(|(name, goal)| (name.clone(), trued_goals::overrides::effective_digest(goal)));
        let digests = digests.collect();
        scratch.keep_goals(&digests).await?;

        let active = ActiveDefinitions::fixed(definitions);
        let definitions = active.current();
        let source =
            GoalEvaluator::new(db.url()).map_err(|error| DatabaseError::Rejected(error.message))?;
        let settings = simulator.settings.clone();
        let controller = SteppedController::new(ACTOR, settings, db.clone(), source, active);

        let tripped = circuit_breakers::all(db).await?.into_iter().filter(|row| row.tripped);
        let mut unapproved: BTreeSet<_> = tripped.map(|row| row.name).collect();
        unapproved.extend([START, PARTITIONED, REBUILT].map(str::to_owned));
        let now = db.now().await?;

        let overrides = definitions.temporary_limits(&trued_db::policy::exceptions::all(db).await?);
        let limits = definitions.limits(&overrides);
        let repairs = limits.repairs();
        let fleet_in_flight = limits.fleet_in_flight();
        Ok(Self {
            scratch,
            controller,
            definitions,
            weights: Weights::default(),
            now,
            repairs,
            fleet_in_flight,
            worked: Duration::ZERO,
            has_skipped_grace: false,
            running: Vec::new(),
            ledger: Ledger::default(),
            harmless,
            goals,
            touched: BTreeSet::new(),
            finished: BTreeMap::new(),
            unapproved,
            approvals: BTreeMap::new(),
            skipped: missing
                .into_iter()
                .map(|name| (name, "it has no variant for SQLite".to_owned()))
                .collect(),
        })
    }

    pub(super) fn database(&self) -> &Database {
        self.scratch.database()
    }

    /// Runs until nothing more happens within the horizon, or until `deadline` in real time.
    pub(super) async fn settle(
        mut self,
        weights: Weights,
        readers: &[Reader],
        deadline: Instant,
    ) -> trued_db::Result<Outcome> {
        self.weights = weights;
        let fileservers = fileservers::all(self.database()).await?;
        let mut redundancy = Redundancy::new(self.spreads().await?.values());
        let start = self.now;
        let horizon = start + HORIZON;
        let mut jumps = JUMPS.iter();
        self.scratch.apply_zones().await?;
        self.skip(Duration::ZERO).await?;
        let has_settled = loop {
            let actions = self.ledger.actions.len();
            let is_done = self.work(deadline).await?;
            redundancy.observe(self.spreads().await?.values());
            if !is_done {
                break false;
            }
            if self.ledger.actions.len() > actions && self.now < horizon + FOLLOW_UP {
                jumps = JUMPS.iter();
            }
            let jump = match jumps.next() {
                Some(jump) => *jump,
                None if self.now < horizon => horizon.since(self.now),
                None => break true,
            };
            self.skip(jump).await?;
        };
        self.into_outcome(fileservers, readers, start, redundancy, has_settled).await
    }

    async fn spreads(&self) -> trued_db::Result<BTreeMap<RepositoryId, Spread>> {
        let ids: Vec<_> = self.scratch.names().await?.into_keys().collect();
        let spreads = spreads(self.database(), &ids).await?;
        Ok(spreads.into_iter().map(|spread| (spread.id, spread)).collect())
    }

    /// Jumps over idle time, and evaluates all goals.
    pub(super) async fn skip(&mut self, jump: Duration) -> trued_db::Result<()> {
        self.now += jump;
        self.has_skipped_grace |= jump > JUMPS[0];
        self.scratch.set_clock(self.now).await?;
        self.scratch.shift_traffic(jump).await?;
        // A rule can depend on the time.
        self.controller.sweep_rules().await?;
        self.evaluate_all().await
    }

    /// Works until only a delay could bring more work. Returns `false` at the deadline.
    pub(super) async fn work(&mut self, deadline: Instant) -> trued_db::Result<bool> {
        let mut rounds = 0;
        let mut short_waits = 0;
        while Instant::now() < deadline {
            self.start_attempts().await?;
            if !self.running.is_empty() && rounds < ROUNDS_PER_EVALUATION {
                self.finish_next().await?;
                rounds += 1;
                short_waits = 0;
            } else if rounds > 0 {
                self.evaluate_all().await?;
                rounds = 0;
            } else if !self.approve_breakers().await? {
                if short_waits == MAX_SHORT_WAITS || !self.wait_briefly().await? {
                    return Ok(true);
                }
                short_waits += 1;
            }
        }
        Ok(false)
    }

    async fn advance(&mut self, by: Duration) -> trued_db::Result<()> {
        self.now += by;
        self.worked += by;
        self.scratch.set_clock(self.now).await
    }

    /// Lets a little time pass if that helps a finding, and returns whether it does.
    async fn wait_briefly(&mut self) -> trued_db::Result<bool> {
        let mut is_waiting = false;
        let mut unconfirmed = BTreeSet::new();
        for finding in self.scratch.findings().await? {
            if self.finished.contains_key(&finding.id) || !self.goals.contains(&finding.goal) {
                continue;
            }
            match &finding.deferral {
                Some(Deferral::CoolingDown { until: None }) => {
                    unconfirmed.insert(finding.goal);
                }
                Some(Deferral::CoolingDown { .. }) => {}
                Some(deferral) => is_waiting |= deferral.is_transient(),
                None => is_waiting |= finding.state == FindingState::Ready,
            }
        }
        if !is_waiting && unconfirmed.is_empty() {
            return Ok(false);
        }
        self.advance(SHORT_WAIT).await?;
        self.evaluate(unconfirmed).await?;
        Ok(true)
    }

    async fn evaluate_all(&mut self) -> trued_db::Result<()> {
        // An evaluation judges only the attempts that ended before it began.
        self.advance(Duration::from_millis(500)).await?;
        self.touched.clear();
        self.controller.invalidate_caches();
        self.evaluate(self.goals.clone()).await?;
        self.approve_breakers().await.map(drop)
    }

    async fn evaluate(&mut self, names: BTreeSet<String>) -> trued_db::Result<()> {
        for name in self.controller.evaluate(names).await {
            let status = goals::state(self.database(), &name).await?;
            let error = status.and_then(|status| status.error).unwrap_or_default();
            self.goals.remove(&name);
            self.skipped.insert(name, error);
        }
        Ok(())
    }

    /// Approves the circuit breakers that have tripped, and returns whether there were any.
    async fn approve_breakers(&mut self) -> trued_db::Result<bool> {
        let mut names = Vec::new();
        for breaker in circuit_breakers::all(self.database()).await? {
            if breaker.tripped && !self.unapproved.contains(&breaker.name) {
                self.approvals.entry(breaker.name.clone()).or_insert(breaker.reason);
                names.push(breaker.name);
            }
        }
        if names.is_empty() {
            return Ok(false);
        }
        let approved = circuit_breakers::approve(self.database(), &names, ACTOR, ACTOR).await?;
        Ok(!approved.is_empty())
    }

    async fn start_attempts(&mut self) -> trued_db::Result<()> {
        self.controller.dispatch().await?;

        let steps: Vec<_> = Step::ALL.iter().map(|step| step.as_str()).collect();
        let lease = Duration::from_mins(1);
        let claimed = attempts::claim(self.database(), ACTOR, 20_000, lease, &steps).await?;
        let mut outdated = BTreeSet::new();
        for attempt in claimed {
            if self.is_still_violated(&attempt).await {
                let interval = self.controller.settings().dispatch.interval;
                let minimum = self.repairs.get(&attempt.repair).map_or(interval, |repair| {
                    let own = &repair.throttle;
                    let fleet = self.fleet_in_flight;
                    overhead([own.per_fileserver, own.per_rack, own.in_flight, fleet], interval)
                });
                let takes = transfer_time(&attempt).max(minimum);
                self.running.push(Running { attempt, takes, ends_at: self.now + takes });
            } else {
                self.end(&attempt, AttemptEvent::MarkStale, SHORT_WAIT).await?;
                outdated.insert(attempt.goal);
            }
        }
        self.evaluate(outdated).await
    }

    /// The worker's recheck. Only a repository that changed since the evaluation needs it.
    async fn is_still_violated(&self, attempt: &Attempt) -> bool {
        let is_touched =
            attempt.assignment.repository_id.is_some_and(|id| self.touched.contains(&id));
        match self.definitions.goals.get(&attempt.goal) {
            Some(goal) if is_touched => {
                let evaluator = self.controller.evaluator();
                evaluator.recheck(goal, &attempt.subject).await.unwrap_or(true)
            }
            _ => true,
        }
    }

    /// Advances to the end of the next attempt. Those that are nearly done end with it, which saves
    /// a round for each.
    async fn finish_next(&mut self) -> trued_db::Result<()> {
        let Some(next) = self.running.iter().map(|running| running.ends_at).min() else {
            return Ok(());
        };
        self.advance(next.since(self.now)).await?;
        let now = self.now;
        let (ended, running): (Vec<_>, Vec<_>) = std::mem::take(&mut self.running)
            .into_iter()
            .partition(|running| running.ends_at.since(now) <= running.takes / 8);
        self.running = running;
        // Dispatch may have cancelled some.
        let live = attempts::live(self.database()).await?;
        let live: BTreeSet<_> = live.iter().map(|attempt| attempt.id).collect();
        let mut placing = Vec::new();
        for ended in ended.into_iter().filter(|ended| live.contains(&ended.attempt.id)) {
            let attempt = &ended.attempt;
            if self.finished.contains_key(&attempt.finding_id)
                || attempt.assignment.repository_id.is_some_and(|id| self.ledger.is_contested(id))
            {
                self.give_up(attempt, None).await?;
            } else if attempt.assignment.step.changes_placement() {
                placing.push(ended);
            } else {
                // The effect is unknown, so the goal would keep returning the subject.
                self.give_up(attempt, None).await?;
                self.record(&ended, Effect::new(self.unknown_effect(attempt)));
            }
        }
        for batch in placing.chunks(FULL_BATCH as usize) {
            self.perform(batch).await?;
        }
        Ok(())
    }

    fn unknown_effect(&self, attempt: &Attempt) -> Kind {
        let repair = self.definitions.repairs.get(&attempt.repair);
        match repair.and_then(|repair| repair.program.as_ref()) {
            Some(program) if self.harmless.contains(program) => Kind::HarmlessProgram,
            Some(_) => Kind::Program,
            None if attempt.assignment.step.only_reports() => Kind::Notified,
            None => Kind::Deleted,
        }
    }

    /// Performs attempts together, so that they share statements as those of a worker do.
    async fn perform(&mut self, batch: &[Running]) -> trued_db::Result<()> {
        let attempts: Vec<_> = batch.iter().map(|ended| &ended.attempt).collect();
        let results = steps::perform_all(self.database(), &attempts).await?;
        let mut succeeded = Vec::new();
        let mut growth = BTreeMap::new();
        for (ended, result) in batch.iter().zip(results) {
            let attempt = &ended.attempt;
            let effect = match result {
                Err(DatabaseError::Rejected(reason)) => {
                    self.give_up(attempt, Some(reason)).await?;
                    continue;
                }
                result => result?,
            };
            if let Some(fileserver) = attempt.assignment.destination_id {
                let weight = self.weights.of(attempt.subject.repository());
                effect.add_to(growth.entry(fileserver).or_default(), weight);
            }
            self.record(ended, effect);
            succeeded.push(attempt);
        }
        let end = |attempt| self.end(attempt, AttemptEvent::Succeed, Duration::ZERO);
        let endings: Vec<_> = succeeded.into_iter().map(end).collect();
        try_join_all(endings).await?;
        for (fileserver, growth) in growth {
            self.scratch.change_disk_use(fileserver, growth).await?;
        }
        Ok(())
    }

    fn record(&mut self, Running { attempt, takes, .. }: &Running, effect: Effect) {
        let repository = attempt.assignment.repository_id;
        self.touched.extend(repository);
        let goal = attempt.goal.clone();
        let action = Action {
            attempt: attempt.clone(),
            effect,
            weight: self.weights.of(attempt.subject.repository()),
            took: *takes,
            ended_after: self.worked,
            is_delayed: self.has_skipped_grace,
        };
        if let Some((other, id)) = self.ledger.record(action).zip(repository)
            && !(self.definitions.is_shipped(&goal) && self.definitions.is_shipped(&other))
        {
            self.ledger.add_conflict([&goal, &other], id);
        }
    }

    async fn give_up(&mut self, attempt: &Attempt, reason: Option<String>) -> trued_db::Result<()> {
        self.finished.entry(attempt.finding_id).or_insert(reason);
        self.end(attempt, AttemptEvent::MarkStale, NEVER).await
    }

    async fn end(
        &self,
        attempt: &Attempt,
        event: AttemptEvent,
        backoff: Duration,
    ) -> trued_db::Result<()> {
        let transferred =
            event == AttemptEvent::Succeed && attempt.assignment.step.transfers_data();
        let bytes = if transferred { attempt.assignment.bytes } else { ByteSize::ZERO };
        let outcome = AttemptOutcome { event, message: "simulated".to_owned(), bytes, blame: None };
        attempts::finish(self.database(), attempt.id, attempt.epoch, &outcome, backoff).await?;
        Ok(())
    }

    async fn into_outcome(
        mut self,
        fileservers: Vec<Fileserver>,
        readers: &[Reader],
        start: Timestamp,
        redundancy: Redundancy,
        has_settled: bool,
    ) -> trued_db::Result<Outcome> {
        let mut blocked = Vec::new();
        for finding in self.scratch.findings().await? {
            let other = opponent(&finding).map(str::to_owned);
            let other = other.or_else(|| self.ledger.factor_opponent(&finding));
            if let Some((other, id)) = other.zip(finding.subject.repository()) {
                self.ledger.add_conflict([&finding.goal, &other], id);
            }
            let reason = match (self.finished.get(&finding.id), &finding.deferral) {
                (Some(refusal), _) => refusal.clone(),
                (None, Some(Deferral::Notified)) => None,
                (None, Some(deferral)) if !deferral.is_transient() => Some(deferral.to_string()),
                (None, _) if finding.ineffective > 0 => {
                    Some("the repair does not satisfy the goal".to_owned())
                }
                (None, _) => None,
            };
            if let Some(reason) = reason {
                let Finding { goal, subject, deferral, .. } = finding;
                let is_outage =
                    matches!(deferral, Some(Deferral::NoSource | Deferral::FileserverDown { .. }));
                blocked.push(Blocked { goal, subject, reason, is_outage });
            }
        }

        let spreads = self.spreads().await?;
        let read_daily = reading::daily_bytes(&mut self, readers, start, &spreads).await?;
        Ok(Outcome {
            redundancy,
            spreads,
            read_daily,
            repairs: self.repairs,
            fleet_in_flight: self.fleet_in_flight,
            interval: self.controller.settings().dispatch.interval,
            ledger: self.ledger,
            blocked,
            approvals: self.approvals,
            skipped: self.skipped,
            has_settled,
            fileservers,
            weights: self.weights,
        })
    }
}

/// Returns the goal that undoes a finding's repairs, or that forbids every place that its own goal
/// allows.
fn opponent(finding: &Finding) -> Option<&str> {
    let other = match finding.deferral.as_ref()? {
        Deferral::Undone { by } => by.as_str(),
        deferral @ Deferral::NoDestination { .. } => {
            let is_move = finding.subject.fileserver().is_some();
            deferral.excluding_rules().find(|rule| is_move && *rule != finding.goal)?
        }
        _ => return None,
    };
    (other != finding.goal).then_some(other)
}

/// Returns the least time that an attempt takes under its concurrency limits. Concurrent attempts
/// share a fileserver's CPU, so tighter limits make each one faster.
///
/// This depends on the limits rather than on the running attempts, because a sample has too few.
pub(super) fn overhead(limits: [u32; 4], interval: Duration) -> Duration {
    let together = limits.into_iter().filter(|limit| *limit > 0).fold(FULL_BATCH, u32::min);
    (interval * together / FULL_BATCH).max(TURNOVER.min(interval))
}

fn transfer_time(attempt: &Attempt) -> Duration {
    let assignment = &attempt.assignment;
    if !assignment.step.transfers_data() || assignment.source_id.is_none() {
        return Duration::ZERO;
    }
    let rate = ByteSize::from_i64(assignment.bytes_per_second).nonzero().unwrap_or(ASSUMED_RATE);
    Duration::from_millis(assignment.bytes.as_u64().saturating_mul(1_000) / rate.as_u64())
}
