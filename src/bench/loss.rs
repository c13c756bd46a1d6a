//! A loss from its beginning to its end: fileservers fall silent, and the real controller and workers make good what
//! was on them, against agents in memory.
//!
//! The times that matter count from the beginning of the evaluation that first finds the damage: what comes before is
//! the grace, and the schedule. Everything runs as shipped unless told otherwise.

use super::agents::{self, Crowd, Manner};
use super::apart::Apart;
use super::meter::{Each, Meter, ratio};
use super::{enrolment, ms, processor};
use crate::controller::Settings;
use crate::database::evaluations::{self, EvaluationRow};
use crate::database::{Database, Engine, fileservers, sample};
use crate::fleet::Agents;
use crate::goal::Goal;
use crate::goal::session::{Rechecks, Source};
use crate::goal::shipped;
use crate::model::Millis;
use crate::model::chance::Chance;
use crate::model::finding::Subject;
use crate::model::id::FileserverId;
use crate::queue::{Nudge, Reminders};
use crate::repair::library;
use crate::shutdown::Shutdown;
use crate::telemetry::metrics::loops::LoopMetrics;
use crate::worker::{self, Programs, Recheck, Worker};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The goal that finds too few copies.
const GOAL: &str = "replicas-suffice";
/// Goals that always have work: some 230 attempts a second at 38 million, which is one processor.
const UPKEEP: [&str; 3] = ["replicas-verified.sql", "replicas-scrubbed.sql", "replicas-packed.sql"];
/// Time between two looks.
const LOOK: Duration = Duration::from_millis(250);
/// Between two lines that say how far it is.
const TELLING: Duration = Duration::from_secs(30);
/// For the controller to hear of all agents.
const HEARING: Duration = Duration::from_mins(2);
/// For its first look at the goal: beside it all copies are counted, as never again for half a day.
const SETTLING: Duration = Duration::from_mins(15);

/// What is lost, and how the rest works.
#[derive(Debug, Clone)]
pub struct Loss {
    /// So many fileservers fall silent …
    pub fileservers: usize,
    /// … or all of so many racks, if any.
    pub racks: usize,
    /// They answer again after this; none: never.
    pub back_after: Option<Duration>,
    /// Time offline after which copies no longer count.
    pub grace: Duration,
    /// When goals are evaluated; none: as shipped.
    pub schedule: Option<cron::Schedule>,
    /// Attempts that workers do at once.
    pub concurrency: usize,
    /// How agents answer.
    pub manner: Manner,
    /// Without the repairs' limits.
    pub lifted: bool,
    /// Whether copies are verified, scrubbed and packed meanwhile.
    pub upkeep: bool,
    /// Longest time to look on.
    pub within: Duration,
}

/// One evaluation of the goal after the loss.
#[derive(Debug, Clone, Serialize)]
pub struct Look {
    /// Seconds from the first one's beginning.
    pub after_s: f64,
    /// How long it took, to its last row.
    pub took_ms: Millis,
    /// Rows returned.
    pub findings: i64,
    /// New ones.
    pub opened: i64,
    /// No longer returned.
    pub closed: i64,
    /// Returned with another reason, priority or evidence.
    pub changed: i64,
    /// Why it did not finish; then it changed nothing.
    pub error: Option<String>,
}

/// Processors' time of each part, in milliseconds.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Parts {
    /// The controller, and `SQLite` for all.
    pub controller: f64,
    /// The worker.
    pub worker: f64,
    /// PostgreSQL, where it is on this machine.
    pub database: Option<f64>,
    /// Agents in memory: no fleet has them.
    pub agents: f64,
}

/// How it went. Seconds count from the beginning of the first evaluation that found damage.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Story {
    /// From the silence to that evaluation: grace and schedule.
    pub waited_s: Option<f64>,
    /// Until the first repair was started.
    pub first_repair_s: Option<f64>,
    /// Until all findings stood in the backlog.
    pub backlog_s: Option<f64>,
    /// Until nothing was missing any more: every repair was done, or what was lost had returned.
    pub done_s: Option<f64>,
    /// Repairs done.
    pub attempts: i64,
    /// Attempts that did their work, of each goal: what else went on.
    pub of_goals: BTreeMap<String, i64>,
    /// Attempts of all goals that ended otherwise: stale, failed or given up.
    pub in_vain: i64,
    /// Repairs a second, from the first one's start.
    pub attempts_per_s: f64,
    /// What each has cost, everything included. None: no repair was done.
    pub each: Option<Each>,
    /// What all of it has cost.
    pub whole: Each,
    /// Whose processors' time that was.
    pub parts: Parts,
    /// The most that controller, worker and agents together had in memory.
    pub memory_bytes: u64,
    /// Brakes that held.
    pub brakes: BTreeSet<String>,
    /// The goal's evaluations.
    pub evaluations: Vec<Look>,
}

/// Who does not run among the controller's threads.
struct Others {
    agents: Apart,
    worker: Apart,
}

/// Runs it over a sample, which is first made what it was: it may have lost others before.
///
/// # Errors
/// When the database holds no sample, or fails.
pub async fn run(db: &Database, loss: &Loss, say: impl Fn(&str)) -> anyhow::Result<Story> {
    sample::restore(db).await?;
    let shutdown = Shutdown::new();
    let goals = tempfile::tempdir()?;
    shipped::write_shipped(goals.path())?;
    for name in UPKEEP.iter().filter(|_| !loss.upkeep) {
        std::fs::remove_file(goals.path().join(name))?;
    }
    let others = Others { agents: Apart::new("bench-agents")?, worker: Apart::new("bench-worker")? };
    let told = async {
        let (own, manner, tasks) = (apart(db).await?, loss.manner, shutdown.clone());
        let crowd = others.agents.run(async move { agents::gather(&own, manner, &tasks).await }).await?;
        join(db, loss, goals.path(), &shutdown, &others.worker).await?;
        heard(db).await?;
        say("every agent was heard");
        settled(db).await?;
        say("the fleet was looked at as it is");
        watch(db, loss, &crowd, &others, say).await
    };
    let told = told.await;
    shutdown.finish(Duration::from_secs(30)).await;
    told
}

/// A server's connections belong to the threads that opened them; a file has none.
async fn apart(db: &Database) -> crate::database::Result<Database> {
    match db.engine() {
        Engine::Sqlite => Ok(db.clone()),
        Engine::Postgres => Database::open(db.url()).await,
    }
}

/// The controller, and a worker on threads of its own.
async fn join(
    db: &Database,
    loss: &Loss,
    goals: &std::path::Path,
    shutdown: &Shutdown,
    threads: &Apart,
) -> anyhow::Result<()> {
    let (reminders, nudge) = (Reminders::in_process(), Nudge::new());
    let repairs = Arc::new(if loss.lifted { super::lifted()? } else { library::shipped()? });
    // More would only stand in the queue, where each round of dispatch reads them.
    let busy = u32::try_from(2 * loss.concurrency).unwrap_or(u32::MAX).max(1);
    let settings = Settings {
        schedule: loss.schedule.clone().or(Settings::default().schedule),
        grace: loss.grace,
        in_flight: if loss.lifted { busy } else { Settings::default().in_flight },
        ..Settings::default()
    };
    let controller = super::controller(db, goals, &repairs, settings, &reminders, &nudge).await?;
    let worker = Worker {
        name: "bench".into(),
        settings: worker::Settings { concurrency: loss.concurrency, ..worker::Settings::default() },
        database: apart(db).await?,
        agents: Agents::new(&enrolment())?,
        repairs: repairs.into(),
        recheck: Arc::new(Asking::new(Source::new(db.url())?)?),
        programs: Programs::new(false),
        reminders,
        nudge,
        metrics: LoopMetrics::default(),
        chance: Arc::new(Chance::new(2)),
    };
    shutdown.spawn_once(controller.run(shutdown.token()));
    if loss.concurrency > 0 {
        let tasks = shutdown.clone();
        let begun = async move {
            tasks.spawn_once(worker.run(tasks.token()));
            Ok(())
        };
        threads.run(begun).await?;
    }
    Ok(())
}

/// Asks shipped goals again.
struct Asking {
    rechecks: Rechecks,
    goals: BTreeMap<String, Arc<Goal>>,
}

impl Asking {
    fn new(source: Source) -> anyhow::Result<Self> {
        let goals = shipped::shipped(source.engine())?
            .into_iter()
            .map(|goal| (goal.name.clone(), Arc::new(goal)))
            .collect();
        Ok(Self { rechecks: Rechecks::new(source), goals })
    }
}

impl Recheck for Asking {
    fn holds<'a>(&'a self, goal: &'a str, subject: &'a Subject) -> BoxFuture<'a, Option<bool>> {
        async move { self.rechecks.holds(self.goals.get(goal)?, subject).await.ok() }.boxed()
    }
}

async fn heard(db: &Database) -> anyhow::Result<()> {
    let deadline = Instant::now() + HEARING;
    while fileservers::all(db).await?.iter().any(|one| one.seen_at.is_none()) {
        anyhow::ensure!(Instant::now() < deadline, "agents in memory were not heard within {HEARING:?}");
        tokio::time::sleep(LOOK).await;
    }
    Ok(())
}

/// Until the goal was evaluated over the fleet as it is.
async fn settled(db: &Database) -> anyhow::Result<()> {
    let deadline = Instant::now() + SETTLING;
    loop {
        let last = evaluations::history(db, GOAL, i64::MAX, 1).await?.pop();
        if last.as_ref().is_some_and(|look| look.error.is_none()) {
            return Ok(());
        }
        let why = last.and_then(|look| look.error).unwrap_or_else(|| "it did not end".to_owned());
        anyhow::ensure!(Instant::now() < deadline, "{GOAL} was not evaluated within {SETTLING:?}: {why}");
        tokio::time::sleep(LOOK).await;
    }
}

/// The fileservers that fall silent: the first ones, or those of the first racks.
async fn lost(db: &Database, loss: &Loss) -> anyhow::Result<BTreeSet<FileserverId>> {
    let all = fileservers::all(db).await?;
    let racks: BTreeSet<_> = all.iter().map(|one| one.rack_id).collect();
    let racks: BTreeSet<_> = racks.into_iter().take(loss.racks).collect();
    if loss.racks > 0 {
        return Ok(all.iter().filter(|one| racks.contains(&one.rack_id)).map(|one| one.id).collect());
    }
    let mut ids: Vec<_> = all.iter().map(|one| one.id).collect();
    ids.sort_unstable();
    Ok(ids.into_iter().take(loss.fileservers).collect())
}

async fn watch(
    db: &Database,
    loss: &Loss,
    crowd: &Crowd,
    others: &Others,
    say: impl Fn(&str),
) -> anyhow::Result<Story> {
    sample::count_statements(db).await;
    let (meter, before) = (Meter::begin(db).await?, (others.worker.spent(), others.agents.spent()));
    let (began, silent_at) = (Instant::now(), db.now().await?);
    let ids = lost(db, loss).await?;
    say(&format!("{} fileservers fall silent", ids.len()));
    crowd.darken(ids);
    let (mut story, mut silent, mut first) = (Story::default(), true, None);
    let (mut looked, mut told) = (Duration::ZERO, Instant::now());
    let most = kept(db)?;
    while began.elapsed() < loss.within && !is_over(&story, loss) {
        // Looking is to cost a twentieth of what is looked at, at the most.
        tokio::time::sleep(LOOK.max(looked * 20)).await;
        let look = Instant::now();
        if silent && loss.back_after.is_some_and(|after| began.elapsed() >= after) {
            say("they answer again");
            crowd.darken(BTreeSet::new());
            silent = false;
        }
        let brakes = crate::database::brakes::all(db).await?;
        story.brakes.extend(brakes.into_iter().filter(|brake| brake.holds).map(|brake| brake.name));
        let looks: Vec<_> = evaluations::history(db, GOAL, i64::MAX, 100).await?;
        let looks: Vec<_> = looks.into_iter().filter(|look| look.began_at >= silent_at).collect();
        // One that did not finish met the damage as well. Where none did, all is told from the return on.
        let met = |look: &&EvaluationRow| look.opened > 0 || look.error.is_some();
        first = first.or_else(|| looks.iter().rev().find(met).map(|look| look.began_at));
        if first.is_none() && !silent {
            first = Some(db.now().await?);
        }
        if let Some(first) = first {
            let moments = Moments { silent_at, first, now: db.now().await? };
            note_looks(&mut story, moments, looks, most);
            // While the backlog is written, to count it again and again would be in its way.
            if story.backlog_s.is_some() || !silent {
                note_repairs(&mut story, moments, &sample::progress(db, GOAL, first).await?, !silent);
            }
        }
        if silent && loss.back_after.is_some() {
            // What is repaired by now is not all: the others of a rack are found silent a few seconds later.
            story.done_s = None;
        }
        if told.elapsed() >= TELLING {
            say(&format!("after {} s: {} repairs done", began.elapsed().as_secs(), story.attempts));
            told = Instant::now();
        }
        // Until the backlog is there, each look is a time that is told.
        looked = if story.backlog_s.is_some() { look.elapsed() } else { Duration::ZERO };
    }
    story.each = (story.attempts > 0).then_some(meter.each(db, story.attempts).await?);
    story.whole = meter.each(db, 1).await?;
    let worker = ms(others.worker.spent().saturating_sub(before.0));
    let agents = ms(others.agents.spent().saturating_sub(before.1));
    let controller = (story.whole.cpu_ms - worker - agents).max(0.0);
    story.parts = Parts { controller, worker, database: story.whole.database_cpu_ms, agents };
    story.memory_bytes = processor::peak();
    story.of_goals = sample::done(db, silent_at).await?.into_iter().collect();
    story.in_vain = sample::in_vain(db, silent_at).await?;
    Ok(story)
}

/// Where those that were lost return, what follows shows in the evaluation after the end.
fn is_over(story: &Story, loss: &Loss) -> bool {
    let after = |done: f64| story.evaluations.iter().any(|look| look.after_s > done);
    story.done_s.is_some_and(|done| loss.back_after.is_none() || after(done))
}

/// Findings that are kept of the goal.
fn kept(db: &Database) -> anyhow::Result<i64> {
    let goal = super::goals::chosen(db, &[])?.into_iter().find(|goal| goal.name == GOAL);
    Ok(goal.and_then(|goal| i64::try_from(goal.max_rows).ok()).unwrap_or(i64::MAX))
}

/// By the database's clock.
#[derive(Clone, Copy)]
struct Moments {
    silent_at: Millis,
    /// When the first evaluation that met the damage began.
    first: Millis,
    now: Millis,
}

impl Moments {
    fn seconds(self, at: Millis) -> f64 {
        ratio(at - self.first, 1_000)
    }
}

fn note_looks(story: &mut Story, at: Moments, looks: Vec<EvaluationRow>, most: i64) {
    story.waited_s = Some(ratio(at.first - at.silent_at, 1_000));
    // Of a flood the most urgent are there, and may be repaired, before the others.
    let opened: i64 = looks.iter().map(|look| look.opened).sum();
    let whole = looks.iter().any(|look| look.opened > 0 && opened >= look.findings.min(most));
    story.backlog_s = story.backlog_s.or_else(|| whole.then(|| at.seconds(at.now)));
    let look = |look: EvaluationRow| Look {
        after_s: at.seconds(look.began_at),
        took_ms: look.took_ms,
        findings: look.findings,
        opened: look.opened,
        closed: look.closed,
        changed: look.changed,
        error: look.error,
    };
    story.evaluations = looks.into_iter().rev().map(look).collect();
}

fn note_repairs(story: &mut Story, at: Moments, progress: &sample::Progress, back: bool) {
    story.first_repair_s = progress.started_at.map(|started| at.seconds(started));
    story.attempts = progress.succeeded;
    if let Some(started) = progress.started_at {
        story.attempts_per_s = 1_000.0 * ratio(progress.succeeded, at.now - started);
    }
    if progress.open == 0 && (progress.succeeded > 0 || back) {
        story.done_s = story.done_s.or_else(|| Some(at.seconds(at.now)));
    }
}
