//! The dispatch loop: about once a second, the most urgent findings that limits allow become
//! attempts.
//!
//! A round reads the heads of the lanes (see `heads`), never the backlog, so it costs the
//! same with ten findings as with 350,000. It decides by `finding::admit`, which is pure,
//! writes what was decided, and reminds the queue. Limits are derived from live attempts, read
//! in the round.

use super::braking;
use super::braking::Braking;
use super::heads::Heads;
use super::leaving::Leaving;
use super::metrics::{add, set};
use super::paused::Paused;
use super::recent_sources::RecentSources;
use super::right::Right;
use super::room::Room;
use super::starts::Starts;
use super::{Shared, flood, millis, pressure, undoing};
use crate::database::{self, Database, attempts, fileservers, findings, repositories};
use crate::finding::{Admission, Facts, admit};
use crate::model::Millis;
use crate::model::attempt::{Attempt, Plan};
use crate::model::brake::Brake;
use crate::model::finding::{Deferral, Finding};
use crate::model::fleet::Fileserver;
use crate::model::id::{AttemptId, FileserverId, FindingId, RepositoryId};
use crate::model::per_id::PerId;
use crate::repair::limits::Limits;
use crate::repair::view::{FleetView, RepositoryView};
use crate::telemetry::traces;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

/// A controller that dies leaves dispatching to another after this long.
const LEASE: Duration = Duration::from_secs(5);
/// Rounds that are only wanted are this far apart at most: each attempt that ends wants one.
const GAP: Duration = Duration::from_millis(200);
/// The longest rest between two rounds while the database is slow.
const LONGEST_REST: Duration = Duration::from_secs(30);
/// Findings that become ready at a time, if the round has room for so many, and how long it goes on with it: the rest comes
/// next round.
const DUE: i64 = 250;
const DUE_FOR: Duration = Duration::from_millis(10);
/// Attempts taken from lost workers in one round, and as many cancelled: the rest comes next round.
const LOST: i64 = 1_000;
/// Repositories read by one statement.
const IDS: usize = 5_000;

/// What one round did.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Round {
    /// Findings that were looked at.
    pub(super) looked_at: usize,
    /// Attempts made.
    pub(super) admitted: usize,
    /// Findings whose reason to wait changed.
    pub(super) deferred: u64,
}

impl Round {
    /// Workers are quicker than rounds then: the next one comes soon, and half of the time is still the database's own.
    /// Of the heads of eight that wait on a fileserver for a verification, a scrub and a repack, two verifications start where
    /// the others have their places already: that is many.
    const fn started_many(&self) -> bool {
        self.admitted > 0 && self.admitted >= self.looked_at / 16
    }
}

/// Dispatches until stopped.
pub(super) async fn run(shared: Arc<Shared>, stop: CancellationToken) {
    let mut right = Right::new(&shared.database, "dispatch", &shared.holder, LEASE);
    let (mut rest, mut gap) = (Duration::ZERO, GAP);
    let wanted = async |gap: Duration| {
        tokio::time::sleep(gap.min(shared.settings.dispatch)).await;
        shared.nudge.dispatch_wanted().await;
    };
    let mut kept = Kept::default();
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            () = tokio::time::sleep(shared.chance.around(shared.settings.dispatch) + rest) => {}
            () = wanted(gap), if rest.is_zero() => {}
        }
        if !right.held().await {
            kept.give_way();
            continue;
        }
        let began = Instant::now();
        let span = tracing::debug_span!("dispatch.round");
        let round = tokio::select! {
            () = stop.cancelled() => break,
            round = round(&shared, &mut kept).instrument(span) => round,
        };
        add(&shared.metrics.rounds, 1);
        set(&shared.metrics.round_ms, u64::try_from(millis(began.elapsed())).unwrap_or(0));
        shared.metrics.loops.dispatched(began.elapsed());
        rest = pressure::rest(began.elapsed(), shared.pace(), LONGEST_REST);
        gap = GAP;
        match round {
            Ok(round) => {
                tracing::debug!(?round, "dispatched");
                if round.started_many() {
                    gap = GAP.min(began.elapsed());
                }
            }
            Err(error) => {
                tracing::warn!(error = &error as &dyn std::error::Error, "a dispatch round failed");
            }
        }
    }
    right.release().await;
}

/// What a dispatcher keeps from one round to the next. Only `room` and `recent_sources` are not derived from SQL.
#[derive(Debug, Default)]
pub(super) struct Kept {
    braking: Braking,
    heads: Heads,
    leaving: Leaving,
    paused: Paused,
    recent_sources: RecentSources,
    room: Room,
    starts: Starts,
}

impl Kept {
    /// Another one dispatches: what it starts, and what it holds for a pause that ends meanwhile, is not seen from here.
    fn give_way(&mut self) {
        (self.starts, self.paused) = (Starts::default(), Paused::default());
    }
}

/// One round.
pub(super) async fn round(shared: &Shared, kept: &mut Kept) -> database::Result<Round> {
    let (db, began) = (&shared.database, Instant::now());
    tidy(shared).await?;
    let fileservers = fileservers::all(db).await?;
    let brakes = kept.braking.look(shared, &fileservers).await?;
    promote(db, kept.room).await?;
    kept.paused.look(db).await?;
    let running = attempts::live(db).await?;
    let round = decide(shared, kept, fileservers, &brakes, &running).await?;
    kept.room = kept.room.after(round.looked_at, round.admitted, began.elapsed());
    Ok(round)
}

/// Looks at what is ready, decides about it, and writes what was decided.
async fn decide(
    shared: &Shared,
    kept: &mut Kept,
    fileservers: Vec<Fileserver>,
    brakes: &[Brake],
    running: &[Attempt],
) -> database::Result<Round> {
    let db = &shared.database;
    let set: Vec<(String, i64)> =
        database::limits::all(db).await?.into_iter().map(|row| (row.name, row.value)).collect();
    let written = shared.repairs.now();
    let limits = Limits { repairs: &written, in_flight: shared.settings.in_flight, set: &set };
    // As many attempts in the whole fleet as the database's pace allows.
    let fleet_in_flight = pressure::share(limits.fleet_in_flight(), shared.pace());
    let full = running.len() >= fleet_in_flight as usize;
    let aside = if flood::any(db).await? { written.yielding() } else { Vec::new() };
    let found = kept.heads.look(db, kept.room.findings(), full, &aside, shared.chance.next()).await?;
    let found = kept.paused.hold(db, found).await?;
    if found.is_empty() {
        return Ok(Round::default());
    }
    let looked_at = found.len();
    let now = db.now().await?;
    let fleet = view(shared, fileservers, &found, running, &mut kept.leaving);
    let (fleet, started) = tokio::try_join!(fleet, kept.starts.look(db, now))?;
    let fleet = FleetView { recent_sources: kept.recent_sources.counts(Instant::now()), ..fleet };
    let (ready, held) = braking::hold(shared, found, &fleet, brakes).await?;
    if ready.is_empty() {
        return Ok(Round { looked_at, admitted: 0, deferred: held });
    }
    let repairs = limits.repairs();
    let facts = Facts {
        findings: &ready,
        fleet: &fleet,
        running,
        repairs: &repairs,
        started: &started,
        fleet_in_flight,
        now,
        seed: shared.chance.next(),
    };
    let Decided { admitted, deferred, yielding } = split(admit(&facts), &ready);
    for repository in yielding {
        let cancelled = attempts::yield_repository(db, repository, &written.yielding()).await?;
        add(&shared.metrics.cancelled, u64::from(cancelled));
    }
    let admitted = undoing::without(shared, admitted, now).await?;
    let made = if admitted.is_empty() { Vec::new() } else { attempts::admit(db, &admitted).await? };
    let deferred = if deferred.is_empty() { 0 } else { findings::defer(db, &deferred).await? };
    if !made.is_empty() {
        kept.recent_sources.record(admitted.iter().filter_map(|(_, plan)| plan.source_id));
        add(&shared.metrics.admitted, made.len() as u64);
        shared.reminders.remind(&made.iter().map(|(attempt, _)| *attempt).collect::<Vec<_>>());
        trace(shared, &made, &admitted);
    }
    Ok(Round { looked_at, admitted: made.len(), deferred: deferred + held })
}

/// Each attempt is a trace, which begins with the wait of its finding.
fn trace(shared: &Shared, made: &[(AttemptId, FindingId)], admitted: &[(Finding, Plan)]) {
    let findings: BTreeMap<_, _> = admitted.iter().map(|(finding, _)| (finding.id, finding)).collect();
    for (attempt, finding) in made {
        if let Some(finding) = findings.get(finding) {
            traces::begins(shared.agents.fleet(), *attempt, finding);
        }
    }
}

/// Whatever is due becomes ready, for a bounded time: fifty thousand that are due at the same second do not hold up
/// the most urgent of them.
async fn promote(db: &Database, room: Room) -> database::Result<()> {
    let (began, many) = (Instant::now(), i64::try_from(room.findings()).unwrap_or(DUE).min(DUE));
    while findings::promote_due(db, many).await? >= many.unsigned_abs() && began.elapsed() < DUE_FOR {}
    Ok(())
}

/// Attempts whose worker is gone, and those that nobody needs any more.
async fn tidy(shared: &Shared) -> database::Result<()> {
    let (lost, obsolete) = attempts::anything_over(&shared.database).await?;
    let lost = if lost { attempts::take_lost(&shared.database, LOST).await? } else { Vec::new() };
    add(&shared.metrics.lost, lost.len() as u64);
    for attempt in &lost {
        tracing::warn!(
            target: "trued::event",
            kind = "attempt.lost", attempt = %attempt.id, goal = attempt.goal, subject = %attempt.subject,
            worker = attempt.worker,
            "{} of {} was lost: its worker stopped renewing its lease", attempt.repair, attempt.subject,
        );
    }
    if obsolete {
        add(&shared.metrics.cancelled, attempts::cancel_obsolete(&shared.database, LOST).await?);
    }
    Ok(())
}

/// The fleet, and the repositories that findings and live attempts are about. What does not need each other is read
/// side by side.
async fn view(
    shared: &Shared,
    fileservers: Vec<Fileserver>,
    ready: &[Finding],
    running: &[Attempt],
    leaving: &mut Leaving,
) -> database::Result<FleetView> {
    let db = &shared.database;
    let ids: BTreeSet<RepositoryId> = ready
        .iter()
        .filter_map(|finding| finding.subject.repository())
        .chain(running.iter().filter_map(|attempt| attempt.plan.repository_id))
        .collect();
    let ids: Vec<_> = ids.into_iter().collect();
    let asks = ready.iter().any(|finding| places(shared, finding));
    let landed = async { if asks { leaving.look(db).await } else { Ok(Vec::new()) } };
    let (repositories, landed) = tokio::try_join!(known(db, &ids), landed)?;
    let mut view = FleetView {
        fileservers: fileservers.into_iter().map(|one| (one.id, one)).collect(),
        repositories,
        arriving: arriving(running),
        leaving: leaving.bytes(),
        fill_limit: shared.settings.fill_limit,
        ..FleetView::default()
    };
    for (fileserver, bytes) in landed {
        // What live attempts bring is counted already, resyncs included.
        *view.arriving.slot(fileserver) += bytes;
    }
    Ok(view)
}

/// Repositories with their replicas.
async fn known(
    db: &Database,
    ids: &[RepositoryId],
) -> database::Result<BTreeMap<RepositoryId, RepositoryView>> {
    let mut known: BTreeMap<RepositoryId, RepositoryView> = BTreeMap::new();
    for some in ids.chunks(IDS) {
        // In this order, a concurrent push can only make the replica rows newer than their repository.
        let rows = repositories::by_ids(db, some).await?;
        let replicas = repositories::replicas_of(db, some).await?;
        known.extend(
            rows.into_iter().map(|row| (row.id, RepositoryView { repository: row, replicas: vec![] })),
        );
        for replica in replicas {
            if let Some(one) = known.get_mut(&replica.repository_id) {
                one.replicas.push(replica);
            }
        }
    }
    Ok(known)
}

/// Whether a finding's repair chooses a place: for the others nobody asks what is under way.
fn places(shared: &Shared, finding: &Finding) -> bool {
    let repairs = shared.repairs.now();
    let repair = finding.repair.as_deref().and_then(|name| repairs.get(name));
    repair.is_some_and(|repair| repair.step.begins_copy())
}

/// Bytes that live attempts bring to each fileserver.
fn arriving(running: &[Attempt]) -> PerId<FileserverId, i64> {
    let mut arriving = PerId::default();
    for plan in running.iter().map(|attempt| &attempt.plan).filter(|plan| plan.step.brings_bytes()) {
        if let Some(here) = plan.destination_id {
            *arriving.slot(here) += plan.bytes.max(0);
        }
    }
    arriving
}

/// What is to be written of a round's decisions.
#[derive(Default)]
struct Decided {
    admitted: Vec<(Finding, Plan)>,
    deferred: Vec<(FindingId, Deferral, Option<Millis>)>,
    /// Repositories whose attempt only reads, and is in the way of a more urgent finding.
    yielding: Vec<RepositoryId>,
}

fn split(decisions: Vec<Admission>, ready: &[Finding]) -> Decided {
    let mut decided = Decided::default();
    for decision in decisions {
        let Some(finding) = ready.get(decision.finding()) else { continue };
        match decision {
            Admission::Admit { plan, .. } => decided.admitted.push((finding.clone(), plan)),
            Admission::Defer { deferral, until, .. } => decided.deferred.push((finding.id, deferral, until)),
            Admission::Yield { .. } => decided.yielding.extend(finding.subject.repository()),
        }
    }
    decided
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::on_writer;
    use crate::database::scratch::Scratch;
    use crate::database::tests::postgres;
    use crate::model::finding::FindingState;

    #[test]
    fn a_round_that_filled_the_free_places_of_upkeep_started_many() {
        let started = |looked_at, admitted| Round { looked_at, admitted, deferred: 0 }.started_many();
        assert!(started(3 * 8, 2) && started(30 * 8, 10 * 2));
        assert!(!started(30 * 8, 5) && !started(3, 0));
    }

    /// As a dispatcher leaves it that ended before the pause did.
    const HELD: &str = "INSERT INTO findings (goal, subject, repository_id, repair, lane, priority, hints, evidence, \
               opened_at, opened_evaluation, state, next_at, deferral) \
        VALUES ('g', 'repository:1', 1, 're-replicate', 0, 1, '{}', '{}', 1, 1, 'held', 1, \
                '{\"why\": \"paused\", \"by\": \"anna\", \"until\": null, \"reason\": \"a rack moves\"}')";

    async fn is_let_go(scratch: Scratch) {
        let (db, mut kept) = (scratch.database(), Kept::default());
        kept.paused.look(db).await.unwrap();
        kept.give_way();
        on_writer!(db, p => sqlx::query(HELD).execute(p).await.map(drop)).unwrap();
        kept.paused.look(db).await.unwrap();
        let finding = findings::of_repository(db, RepositoryId(1)).await.unwrap().remove(0);
        assert_eq!((finding.state, finding.deferral), (FindingState::Ready, None));
        scratch.close().await;
    }

    #[tokio::test]
    async fn what_another_dispatcher_held_for_a_pause_that_is_over_is_let_go_on_sqlite() {
        is_let_go(Scratch::sqlite().await.unwrap()).await;
    }

    #[tokio::test]
    async fn what_another_dispatcher_held_for_a_pause_that_is_over_is_let_go_on_postgres() {
        let Some(scratch) = postgres().await else { return };
        is_let_go(scratch).await;
    }
}
