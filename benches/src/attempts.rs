//! Measures the overhead of a no-op attempt: dispatch, notification, claim, recheck and recording.
//!
//! Uses the real dispatch loop and queue with repair limits lifted. Two workers recheck each
//! subject against a built-in goal, as real workers do, and record the result. The backlog is kept
//! full.

use super::agents::{self, AgentBehaviour};
use super::meter::{ResourceMeter, ResourceUsage, ratio};
use anyhow::Context as _;
use futures::FutureExt as _;
use serde::Serialize;
use std::io::{Read as _, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};
use trued_controller::{ControllerSettings, HeartbeatConfig};
use trued_db::synthetic_fleet::{self, SyntheticFleet};
use trued_db::{Database, attempts};
use trued_goals::builtin;
use trued_goals::session::{GoalEvaluator, RecheckBatcher};
use trued_goals::value::ParamValue;
use trued_model::attempt::{AttemptEvent, AttemptOutcome, Step};
use trued_model::rng::Rng;
use trued_queue::{
    AttemptHandler, AttemptNotifier, ReconcileTrigger, RedisSettings, RedisTransport,
    WorkerPoolConfig,
};
use trued_runtime::shutdown::Shutdown;

/// Number of workers.
const WORKERS: usize = 2;
/// Default concurrent attempts per worker. Higher values did not increase throughput.
pub const CONCURRENCY: u16 = 64;
/// Attempts completed before measuring starts.
const WARMUP_ATTEMPTS: i64 = 100;
/// Maximum wait for the warm-up attempts.
const WARMUP_TIMEOUT: Duration = Duration::from_mins(1);
/// Interval between progress checks.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Completed attempts after which repaired findings become due again. A timer would let a small
/// backlog run dry.
const REFILL_AFTER: i64 = 200;

/// A goal without a query, which never runs. Without this file the controller would consider the
/// goal removed and close the benchmark's findings.
const PLACEHOLDER_GOAL: (&str, &str) = ("bench.sql", "-- goal: bench\n");

/// The goal rechecked before each attempt.
const RECHECK_GOAL: &str = "replicas-verified";

/// Benchmark parameters.
#[derive(Debug, Clone)]
pub struct AttemptBenchOptions {
    /// Number of findings kept open.
    pub open: i64,
    /// Duration of the measurement.
    pub duration: Duration,
    /// Concurrent attempts per worker.
    pub concurrency: u16,
    /// Redis URL for notifications. `None` keeps them in-process.
    pub redis: Option<String>,
}

/// Benchmark result.
#[derive(Debug, Clone, Serialize)]
pub struct AttemptCost {
    /// Open findings.
    pub open: i64,
    /// Completed attempts.
    pub attempts: i64,
    /// Attempts per second.
    pub per_second: f64,
    /// Redis commands per attempt, or `None` without Redis.
    pub redis_commands: Option<f64>,
    /// Other resource usage per attempt.
    pub per_attempt: ResourceUsage,
}

/// Fills an empty database and runs the benchmark.
///
/// # Errors
/// Fails on a database or Redis error.
pub async fn measure(db: &Database, options: &AttemptBenchOptions) -> anyhow::Result<AttemptCost> {
    let fleet = SyntheticFleet {
        repositories: options.open,
        fileservers: 64,
        racks: 64,
        replication_factor: 1,
        stale_per_million: 0,
        seed: 1,
    };
    fleet.create(db, |_| {}).await?;
    synthetic_fleet::insert_ready_findings(db, 0, options.open).await?;
    synthetic_fleet::enable_statement_counts(db).await;
    let (shutdown, goals, completed) =
        (Shutdown::new(), tempfile::tempdir()?, Arc::new(AtomicI64::new(0)));
    std::fs::write(goals.path().join(PLACEHOLDER_GOAL.0), PLACEHOLDER_GOAL.1)?;
    let measured = async {
        start_components(db, options, goals.path(), &shutdown, &completed).await?;
        measure_throughput(db, options, &completed).await
    };
    let measured = measured.await;
    shutdown.finish(Duration::from_secs(20)).await;
    measured
}

/// Starts the agents, the workers, and a controller without goals.
async fn start_components(
    db: &Database,
    options: &AttemptBenchOptions,
    goals: &std::path::Path,
    shutdown: &Shutdown,
    completed: &Arc<AtomicI64>,
) -> anyhow::Result<()> {
    let rng = Arc::new(Rng::new(1));
    let (notifier, trigger) = create_channels(options.redis.clone(), &rng, shutdown)?;
    agents::spawn(db, AgentBehaviour::default(), shutdown).await?;
    let heartbeat =
        HeartbeatConfig { online: Duration::from_hours(1), ..HeartbeatConfig::default() };
    let settings =
        ControllerSettings { scan_batch_size: 0, heartbeat, ..ControllerSettings::default() };
    let repairs = Arc::new(super::unlimited_repairs()?);
    let controller = super::controller(db, goals, &repairs, settings, &notifier, &trigger).await?;
    shutdown.spawn_once(controller.run(shutdown.token()));
    for number in 0..WORKERS {
        let workers = WorkerPoolConfig {
            name: format!("bench-{number}"),
            fleet: "bench".to_owned(),
            concurrency: options.concurrency.into(),
            lease_ms: 60_000,
            steps: Step::ALL.to_vec(),
            poll_interval: Duration::from_secs(1),
        };
        let (work, db, notifier) =
            (no_op_handler(db.clone(), &trigger, completed)?, db.clone(), notifier.clone());
        let (rng, stop) = (Arc::clone(&rng), shutdown.token());
        shutdown.spawn_once(async move {
            trued_queue::run(workers, db, &notifier, work, rng, stop).await;
        });
    }
    Ok(())
}

/// Creates the notification and trigger channels, in-process or through Redis.
fn create_channels(
    url: Option<String>,
    rng: &Arc<Rng>,
    shutdown: &Shutdown,
) -> anyhow::Result<(AttemptNotifier, ReconcileTrigger)> {
    let Some(url) = url else {
        return Ok((AttemptNotifier::in_process(), ReconcileTrigger::new()));
    };
    let settings = RedisSettings { url, password_file: None, window: 2_000 };
    let redis =
        RedisTransport::new(&settings, &format!("bench-{}", std::process::id()), Arc::clone(rng))?;
    let outbox = Some(redis.outbox().clone());
    let (notifier, trigger) =
        (AttemptNotifier::with_outbox(outbox.clone()), ReconcileTrigger::with_outbox(outbox));
    shutdown.spawn_once(redis.clone().send(shutdown.token()));
    shutdown.spawn_once(redis.clone().receive_notifications(notifier.clone(), shutdown.token()));
    shutdown.spawn_once(redis.receive_triggers(trigger.clone(), shutdown.token()));
    Ok((notifier, trigger))
}

/// Builds a handler that rechecks the finding and records success without doing any work.
fn no_op_handler(
    db: Database,
    trigger: &ReconcileTrigger,
    completed: &Arc<AtomicI64>,
) -> anyhow::Result<AttemptHandler> {
    let source = GoalEvaluator::new(db.url())?;
    let goal =
        builtin::builtin_goals(source.engine())?.into_iter().find(|goal| goal.name == RECHECK_GOAL);
    let mut goal = goal.with_context(|| format!("no built-in goal named {RECHECK_GOAL}"))?;
    // Make every replica due.
    goal.params.insert("age".to_owned(), ParamValue::Integer(0));
    let shared = Arc::new((
        db,
        trigger.clone(),
        Arc::clone(completed),
        RecheckBatcher::new(source),
        Arc::new(goal),
    ));
    Ok(Arc::new(move |attempt| {
        let shared = Arc::clone(&shared);
        async move {
            let (db, trigger, completed, rechecks, goal) = &*shared;
            if rechecks.is_violated(goal, &attempt.subject).await != Ok(true) {
                return;
            }
            let message = "nothing to do".to_owned();
            let outcome =
                AttemptOutcome { event: AttemptEvent::Succeed, message, bytes: 0, blame: None };
            if matches!(
                attempts::finish(db, attempt.id, attempt.epoch, &outcome, 0).await,
                Ok(true)
            ) {
                completed.fetch_add(1, Ordering::Relaxed);
                trigger.dispatch();
            }
        }
        .boxed()
    }))
}

async fn measure_throughput(
    db: &Database,
    options: &AttemptBenchOptions,
    completed: &AtomicI64,
) -> anyhow::Result<AttemptCost> {
    let done = || completed.load(Ordering::Relaxed);
    let warming = Instant::now();
    // The first rounds wait for agent heartbeats.
    while done() < WARMUP_ATTEMPTS && warming.elapsed() < WARMUP_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
        synthetic_fleet::reopen_repaired(db).await?;
    }
    anyhow::ensure!(done() > 0, "no attempt finished within {WARMUP_TIMEOUT:?}");
    let (meter, commands) =
        (ResourceMeter::start(db).await?, redis_commands(options.redis.as_deref()));
    let (start, first) = (Instant::now(), done());
    let mut refilled = first;
    synthetic_fleet::reopen_repaired(db).await?;
    while start.elapsed() < options.duration {
        tokio::time::sleep(POLL_INTERVAL).await;
        if done() - refilled >= REFILL_AFTER.min(options.open / 2) {
            refilled = done();
            synthetic_fleet::reopen_repaired(db).await?;
        }
    }
    let (elapsed, attempts) = (start.elapsed(), done() - first);
    let commands = redis_commands(options.redis.as_deref()).zip(commands);
    Ok(AttemptCost {
        open: options.open,
        attempts,
        per_second: ratio(attempts, 1) / elapsed.as_secs_f64(),
        redis_commands: commands.map(|(after, before)| ratio(after - before, attempts)),
        per_attempt: meter.per_operation(db, attempts).await?,
    })
}

/// Reads the number of commands that Redis has processed. Returns `None` without Redis or if the
/// query fails.
fn redis_commands(url: Option<&str>) -> Option<i64> {
    let address = url?.strip_prefix("redis://")?;
    let (password, address) = match address.rsplit_once('@') {
        Some((userinfo, address)) => (Some(userinfo.trim_start_matches(':')), address),
        None => (None, address),
    };
    let mut stream = std::net::TcpStream::connect(address.trim_end_matches('/')).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(1))).ok()?;
    let login = password.map_or_else(String::new, |password| format!("AUTH {password}\r\n"));
    stream.write_all(format!("{login}INFO stats\r\nQUIT\r\n").as_bytes()).ok()?;
    let mut text = String::new();
    stream.take(65_536).read_to_string(&mut text).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("total_commands_processed:"))?;
    line.trim().parse().ok()
}
