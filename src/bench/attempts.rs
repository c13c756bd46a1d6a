//! What an attempt costs that does nothing: dispatched, reminded of, claimed, rechecked, done, recorded.
//!
//! The dispatch loop and the queue are the real ones, with the limits of repairs lifted; two workers have
//! a handler that asks a shipped goal about the subject, as workers do, and writes the ending. The backlog is kept full.

use super::agents::{self, Manner};
use super::meter::{Each, Meter, ratio};
use crate::controller::{Pace, Settings};
use crate::database::sample::{self, Sample};
use crate::database::{Database, attempts};
use crate::goal::session::{Rechecks, Source};
use crate::goal::shipped;
use crate::goal::value::Value;
use crate::model::attempt::{AttemptEvent, Ending, Step};
use crate::model::chance::Chance;
use crate::queue::{self, Handler, Nudge, Redis, RedisSettings, Reminders, Workers};
use crate::shutdown::Shutdown;
use anyhow::Context as _;
use futures::FutureExt as _;
use serde::Serialize;
use std::io::{Read as _, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

/// Workers that share the work.
const WORKERS: usize = 2;
/// Attempts that each does at once unless told otherwise. With more, no more were done in a second.
pub const CONCURRENCY: u16 = 64;
/// Attempts that end before measuring begins, and the longest time to wait for them.
const WARM: i64 = 100;
const WARMING: Duration = Duration::from_mins(1);
/// Time between two looks at what was done.
const LOOK: Duration = Duration::from_millis(10);
/// What was repaired is made due again when so many have ended: by the clock, a small backlog would run dry in between.
const REFILL: i64 = 200;

/// A goal that never runs, since it has no query. Without its file the controller would take it for one that is gone, and
/// close its findings, which are all that there is to do.
const GOAL: (&str, &str) = ("bench.sql", "-- goal: bench\n");

/// The goal that is asked before each attempt.
const RECHECKED: &str = "replicas-verified";

/// What is measured.
#[derive(Debug, Clone)]
pub struct Ask {
    /// Findings that are open all the time.
    pub open: i64,
    /// For so long.
    pub length: Duration,
    /// Attempts that each worker does at once.
    pub concurrency: u16,
    /// A Redis that carries reminders; none: they stay in the process.
    pub redis: Option<String>,
}

/// What attempts cost.
#[derive(Debug, Clone, Serialize)]
pub struct Cost {
    /// Open findings.
    pub open: i64,
    /// Attempts that ended.
    pub attempts: i64,
    /// A second.
    pub per_second: f64,
    /// Commands that Redis processed for each; none: there is no Redis.
    pub redis_commands: Option<f64>,
    /// What else each has cost.
    pub each: Each,
}

/// Fills an empty database and lets attempts be made.
///
/// # Errors
/// When the engine fails, or Redis cannot be used.
pub async fn measure(db: &Database, ask: &Ask) -> anyhow::Result<Cost> {
    let fleet = Sample { repositories: ask.open, fileservers: 64, racks: 64, wanted: 1, stale: 0, seed: 1 };
    fleet.make(db, |_| {}).await?;
    sample::ready(db, 0, ask.open).await?;
    sample::count_statements(db).await;
    let (shutdown, goals, ended) = (Shutdown::new(), tempfile::tempdir()?, Arc::new(AtomicI64::new(0)));
    std::fs::write(goals.path().join(GOAL.0), GOAL.1)?;
    let measured = async {
        begin(db, ask, goals.path(), &shutdown, &ended).await?;
        watch(db, ask, &ended).await
    };
    let measured = measured.await;
    shutdown.finish(Duration::from_secs(20)).await;
    measured
}

/// Agents, a controller without goals, and workers.
async fn begin(
    db: &Database,
    ask: &Ask,
    goals: &std::path::Path,
    shutdown: &Shutdown,
    ended: &Arc<AtomicI64>,
) -> anyhow::Result<()> {
    let chance = Arc::new(Chance::new(1));
    let (reminders, nudge) = carried(ask.redis.clone(), &chance, shutdown)?;
    agents::gather(db, Manner::default(), shutdown).await?;
    let pace = Pace { online: Duration::from_hours(1), ..Pace::default() };
    let settings = Settings { audit_slice: 0, pace, ..Settings::default() };
    let repairs = Arc::new(super::lifted()?);
    let controller = super::controller(db, goals, &repairs, settings, &reminders, &nudge).await?;
    shutdown.spawn_once(controller.run(shutdown.token()));
    for number in 0..WORKERS {
        let workers = Workers {
            name: format!("bench-{number}"),
            concurrency: ask.concurrency.into(),
            lease_ms: 60_000,
            steps: Step::ALL.to_vec(),
            sweep: Duration::from_secs(1),
        };
        let (work, db, reminders) = (worker(db.clone(), &nudge, ended)?, db.clone(), reminders.clone());
        let (chance, stop) = (Arc::clone(&chance), shutdown.token());
        shutdown.spawn_once(async move { queue::run(workers, db, &reminders, work, chance, stop).await });
    }
    Ok(())
}

/// Reminders and nudges: within the process, or by Redis.
fn carried(
    url: Option<String>,
    chance: &Arc<Chance>,
    shutdown: &Shutdown,
) -> anyhow::Result<(Reminders, Nudge)> {
    let Some(url) = url else { return Ok((Reminders::in_process(), Nudge::new())) };
    let settings = RedisSettings { url, password_file: None, window: 2_000 };
    let redis = Redis::new(&settings, &format!("bench-{}", std::process::id()), Arc::clone(chance))?;
    let post = Some(redis.post().clone());
    let (reminders, nudge) = (Reminders::carried_by(post.clone()), Nudge::carried_by(post));
    shutdown.spawn_once(redis.clone().send(shutdown.token()));
    shutdown.spawn_once(redis.clone().hear_reminders(reminders.clone(), shutdown.token()));
    shutdown.spawn_once(redis.hear_nudges(nudge.clone(), shutdown.token()));
    Ok((reminders, nudge))
}

/// Rechecks, does nothing, and records.
fn worker(db: Database, nudge: &Nudge, ended: &Arc<AtomicI64>) -> anyhow::Result<Handler> {
    let source = Source::new(db.url())?;
    let goal = shipped::shipped(source.engine())?.into_iter().find(|goal| goal.name == RECHECKED);
    let mut goal = goal.with_context(|| format!("no goal {RECHECKED} is shipped"))?;
    // Every copy is due.
    goal.params.insert("age".to_owned(), Value::Integer(0));
    let shared = Arc::new((db, nudge.clone(), Arc::clone(ended), Rechecks::new(source), Arc::new(goal)));
    Ok(Arc::new(move |attempt| {
        let shared = Arc::clone(&shared);
        async move {
            let (db, nudge, ended, rechecks, goal) = &*shared;
            if rechecks.holds(goal, &attempt.subject).await != Ok(true) {
                return;
            }
            let message = "nothing to do".to_owned();
            let ending = Ending { event: AttemptEvent::Succeed, message, bytes: 0, blame: None };
            if matches!(attempts::finish(db, attempt.id, attempt.epoch, &ending, 0).await, Ok(true)) {
                ended.fetch_add(1, Ordering::Relaxed);
                nudge.dispatch();
            }
        }
        .boxed()
    }))
}

async fn watch(db: &Database, ask: &Ask, ended: &AtomicI64) -> anyhow::Result<Cost> {
    let done = || ended.load(Ordering::Relaxed);
    let warming = Instant::now();
    // The first rounds wait for agents to be heard.
    while done() < WARM && warming.elapsed() < WARMING {
        tokio::time::sleep(LOOK).await;
        sample::again(db).await?;
    }
    anyhow::ensure!(done() > 0, "no attempt ended within {WARMING:?}");
    let (meter, commands) = (Meter::begin(db).await?, redis_commands(ask.redis.as_deref()));
    let (began, first) = (Instant::now(), done());
    let mut refilled = first;
    sample::again(db).await?;
    while began.elapsed() < ask.length {
        tokio::time::sleep(LOOK).await;
        if done() - refilled >= REFILL.min(ask.open / 2) {
            refilled = done();
            sample::again(db).await?;
        }
    }
    let (took, attempts) = (began.elapsed(), done() - first);
    let commands = redis_commands(ask.redis.as_deref()).zip(commands);
    Ok(Cost {
        open: ask.open,
        attempts,
        per_second: ratio(attempts, 1) / took.as_secs_f64(),
        redis_commands: commands.map(|(after, before)| ratio(after - before, attempts)),
        each: meter.each(db, attempts).await?,
    })
}

/// Commands that Redis has processed, by its own count; none: there is no Redis, or it does not say.
fn redis_commands(url: Option<&str>) -> Option<i64> {
    let place = url?.strip_prefix("redis://")?;
    let (password, place) = match place.rsplit_once('@') {
        Some((who, place)) => (Some(who.trim_start_matches(':')), place),
        None => (None, place),
    };
    let mut stream = std::net::TcpStream::connect(place.trim_end_matches('/')).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(1))).ok()?;
    let login = password.map_or_else(String::new, |password| format!("AUTH {password}\r\n"));
    stream.write_all(format!("{login}INFO stats\r\nQUIT\r\n").as_bytes()).ok()?;
    let mut text = String::new();
    stream.take(65_536).read_to_string(&mut text).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("total_commands_processed:"))?;
    line.trim().parse().ok()
}
