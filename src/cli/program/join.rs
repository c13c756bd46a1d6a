//! Joining the parts of one process: what each is handed, and which tasks it runs.

use super::super::args::Global;
use super::super::enrolment;
use super::super::failure::Failure;
use super::super::settings;
use super::asking;
use super::files::{self, Asking, Directories, Files, Over, Shared};
use super::listening::Listening;
use super::repairs::{self, Watched};
use super::route::{self, Routing};
use crate::clock::Told;
use crate::config::Config;
use crate::controller::{self, Controller, Pace};
use crate::database::fleet::Fleet;
use crate::database::{Database, parts};
use crate::fleet::Agents;
use crate::goal::library::Fallbacks;
use crate::goal::session::{Rechecks, Source};
use crate::goal::setting::Setting;
use crate::http;
use crate::model::chance::Chance;
use crate::model::grant::Enrolment;
use crate::queue::{Nudge, Post, Redis, RedisSettings, Reminders};
use crate::repair::Current;
use crate::router::authorize::Access;
use crate::shutdown::{Shutdown, look_again};
use crate::telemetry::metrics::Metrics;
use crate::telemetry::metrics::loops::LoopMetrics;
use crate::telemetry::metrics::router::RouterMetrics;
use crate::webhook::Teller;
use crate::worker::{self, Worker};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;

mod api;

/// What all parts of one process share.
pub struct Base {
    config: Config,
    db: Database,
    fleet: Fleet,
    source: Source,
    repairs: Current,
    goals: Shared,
    configured: Arc<Vec<Setting>>,
    fallbacks: Fallbacks,
    directories: Directories,
    files: Arc<tokio::sync::Mutex<Files>>,
    watches_goals: AtomicBool,
    pace: Arc<AtomicU32>,
    kept: AtomicBool,
    redis: Option<Redis>,
    sender: Mutex<Option<Redis>>,
    reminders: Reminders,
    nudge: Nudge,
    loops: LoopMetrics,
    chance: Arc<Chance>,
    /// The database's, for what agents are shown.
    clock: Told,
}

/// What a controller with the API needs beside.
pub struct Controlling<'a> {
    /// Who it is.
    pub enrolment: &'a Enrolment,
    /// Where the API answers.
    pub listening: Listening,
    /// What is read at `/metrics`.
    pub metrics: Metrics,
}

impl Base {
    /// Loads goals and repairs.
    ///
    /// # Errors
    /// When directories are missing, or the database's URL will not do for goals.
    pub async fn new(
        _: &Global,
        config: Config,
        db: Database,
        fleet: Fleet,
        directories: Directories,
    ) -> anyhow::Result<Self> {
        if let Some(file) = &config.database_password_file {
            db.follow_password(file.clone());
        }
        let clock = clock_of(&db).await;
        let source = asking::source(&config, &db).await?;
        let repairs = repairs::first(&directories, &db).await?;
        let goals = Shared::default();
        let chance = Arc::new(Chance::new(enrolment::seed()?));
        let redis = redis(&config, &fleet.fleet_id, &chance)?;
        let post = redis.as_ref().map(|redis| redis.post().clone());
        let configured = config.goals.settings.iter().cloned().map(settings::setting).collect();
        let configured: Arc<Vec<Setting>> = Arc::new(configured);
        let fallbacks = Fallbacks::default();
        let over = Over { db: db.clone(), configured: Arc::clone(&configured), fallbacks: fallbacks.clone() };
        let files =
            Files::open(&directories.goals, source.clone(), repairs.clone(), goals.clone(), over).await?;
        Ok(Self {
            config,
            db,
            fleet,
            source,
            repairs,
            goals,
            configured,
            fallbacks,
            directories,
            files: Arc::new(tokio::sync::Mutex::new(files)),
            watches_goals: AtomicBool::new(false),
            kept: AtomicBool::new(false),
            pace: Arc::new(AtomicU32::new(controller::pressure::FULL)),
            sender: Mutex::new(redis.clone()),
            redis,
            reminders: Reminders::carried_by(post.clone()),
            nudge: Nudge::carried_by(post),
            loops: LoopMetrics::default(),
            chance,
            clock,
        })
    }

    /// Starts a controller and the API.
    ///
    /// # Errors
    /// When the enrolment's key is none.
    pub async fn control(&self, shutdown: &Shutdown, with: Controlling<'_>) -> anyhow::Result<()> {
        let agents = Agents::new(with.enrolment)?.by(&self.clock);
        let library = files::load(&self.directories.goals, self.source.clone(), &self.repairs.now()).await?;
        let library = library.with(&self.fallbacks);
        let controller = Controller {
            name: with.enrolment.part.name.clone(),
            settings: self.controller_settings(),
            database: self.db.clone(),
            source: self.source.clone(),
            goals: library,
            repairs: self.repairs.clone(),
            agents,
            reminders: self.reminders.clone(),
            nudge: self.nudge.clone(),
            metrics: Arc::new(controller::Metrics { loops: self.loops.clone(), ..Default::default() }),
            pace: Arc::clone(&self.pace),
            chance: Arc::clone(&self.chance),
        };
        let api = self.api(shutdown, with.enrolment, with.metrics.with_loops(&self.loops))?;
        let ahead = api.clone();
        shutdown.spawn("metrics", move |_| {
            let ahead = ahead.clone();
            async move { ahead.sampler.keep(&ahead).await }
        });
        self.watch_goals(shutdown, Some(self.db.clone()));
        self.send(shutdown);
        if let Some(redis) = self.redis.clone() {
            let nudge = self.nudge.clone();
            shutdown.spawn("nudges", move |stop| redis.clone().hear_nudges(nudge.clone(), stop));
        }
        let (webhooks, fleet) = (self.config.webhooks.clone(), self.fleet.fleet_id.clone());
        let holder = format!("{}-{:016x}", with.enrolment.part.name, self.chance.next());
        let chance = Arc::clone(&self.chance);
        let teller = Teller { database: self.db.clone(), webhooks, fleet, holder, chance };
        teller.start(shutdown).map_err(Failure::usage)?;
        shutdown.spawn_once(controller.run(shutdown.token()));
        let Listening { listener, certificate, .. } = with.listening;
        shutdown.spawn_once(http::serve(listener, certificate, api, shutdown.clone()));
        tell_seen(&self.db, shutdown, &with.enrolment.part.id, &self.clock);
        Ok(())
    }

    /// Starts a worker.
    ///
    /// # Errors
    /// When the enrolment's key is none.
    pub fn work(&self, shutdown: &Shutdown, enrolment: &Enrolment) -> anyhow::Result<()> {
        let lease = Duration::from_millis(u64::try_from(self.config.worker.lease).unwrap_or_default());
        let worker = Worker {
            name: enrolment.part.name.clone(),
            settings: worker::Settings {
                concurrency: self.config.worker.concurrency,
                lease,
                renew: lease / 3,
                sweep: self.config.queue.sweep,
                grace: self.config.worker.shutdown_grace,
                ..worker::Settings::default()
            },
            database: self.db.clone(),
            agents: Agents::new(enrolment)?.by(&self.clock),
            repairs: self.repairs.clone(),
            recheck: Arc::new(Asking {
                rechecks: Rechecks::new(self.source.clone()),
                goals: self.goals.clone(),
            }),
            programs: worker::Programs::new(self.config.worker.exec),
            reminders: self.reminders.clone(),
            nudge: self.nudge.clone(),
            metrics: self.loops.clone(),
            chance: Arc::clone(&self.chance),
        };
        self.watch_goals(shutdown, None);
        self.send(shutdown);
        if let Some(redis) = self.redis.clone() {
            let reminders = self.reminders.clone();
            shutdown.spawn("reminders", move |stop| redis.clone().hear_reminders(reminders.clone(), stop));
        }
        shutdown.spawn_once(worker.run(shutdown.token()));
        tell_seen(&self.db, shutdown, &enrolment.part.id, &self.clock);
        Ok(())
    }

    /// Shows the pages of a part that has no API.
    pub fn show(&self, shutdown: &Shutdown, listener: TcpListener) {
        let part = http::part::Part {
            db: self.db.clone(),
            post: self.post(),
            leaving: shutdown.leaving(),
            stopping: shutdown.token(),
            metrics: Arc::new(Metrics::default().with_loops(&self.loops)),
            without_sql: None,
        };
        shutdown.spawn_once(async move {
            if let Err(error) = http::part::serve(listener, part).await {
                tracing::warn!(error = &error as &dyn std::error::Error, "the pages ended");
            }
        });
    }

    /// Looks after the database, and carries reminders and nudges out, once for all parts of the process.
    fn send(&self, shutdown: &Shutdown) {
        if !self.kept.swap(true, Ordering::Relaxed) {
            look_after(&self.db, shutdown);
        }
        let redis = self.sender.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(redis) = redis {
            shutdown.spawn("Redis", move |stop| redis.clone().send(stop));
        }
    }

    /// Watches goal and repair files once for all parts of the process: rechecks and the API see the newest ones.
    /// `keeper`: where the texts of repairs are kept.
    fn watch_goals(&self, shutdown: &Shutdown, keeper: Option<Database>) {
        if self.watches_goals.swap(true, Ordering::Relaxed) {
            return;
        }
        let (files, poll) = (Arc::clone(&self.files), self.config.goals.poll);
        let (directories, current) = (self.directories.clone(), self.repairs.clone());
        shutdown.spawn("files", move |stop| {
            let mut repairs = Watched::new(directories.clone(), current.clone(), keeper.clone());
            let files = Arc::clone(&files);
            async move {
                loop {
                    repairs.keep().await;
                    tokio::select! {
                        () = stop.cancelled() => return,
                        () = look_again(poll) => {}
                    }
                    repairs.look().await;
                    if let Err(error) = files.lock().await.look().await {
                        tracing::warn!(error, "goal files could not be read; what runs goes on");
                    }
                }
            }
        });
    }

    fn controller_settings(&self) -> controller::Settings {
        let config = &self.config;
        let length =
            |time: crate::model::Millis| Duration::from_millis(u64::try_from(time).unwrap_or_default());
        controller::Settings {
            schedule: Some(config.goals.schedule.clone()),
            reload: config.goals.poll,
            parallel: config.goals.parallel,
            dispatch: config.dispatch.period,
            in_flight: config.dispatch.in_flight,
            fill_limit: config.fleet.fill_limit,
            grace: length(config.fleet.grace),
            rack_grace: length(config.fleet.rack_grace),
            configured: self.configured.to_vec(),
            pace: Pace { online: config.observe.period, timeout: config.observe.timeout, ..Pace::default() },
            audit_slice: config.audit.slice.into(),
            audit_period: config.audit.period,
            retention: controller::Retention {
                findings: config.retention.findings,
                attempts: config.retention.attempts,
                routine: config.retention.routine,
                evaluations: config.retention.evaluations,
                pushes: config.retention.pushes,
                audit: config.retention.audit,
                ..controller::Retention::default()
            },
            pressure: controller::pressure::Bounds {
                round_trip: config.pressure.round_trip,
                lag: config.pressure.lag,
            },
        }
    }

    fn post(&self) -> Option<Post> {
        self.redis.as_ref().map(|redis| redis.post().clone())
    }

    /// Starts a router; `anybody`: what everybody may.
    ///
    /// # Errors
    /// When the enrolment's key is none, or its files cannot be read.
    pub fn route(
        &self,
        shutdown: &Shutdown,
        enrolment: &Enrolment,
        listener: TcpListener,
        anybody: Option<Access>,
        counted: RouterMetrics,
    ) -> anyhow::Result<()> {
        let authorizer = route::authorizer(&self.config.router, anybody)?;
        let with = Routing {
            config: &self.config,
            db: self.db.clone(),
            fleet: &self.fleet,
            enrolment,
            nudge: self.nudge.clone(),
            post: self.post(),
            counted,
            clock: &self.clock,
        };
        with.start(shutdown, listener, None, authorizer)?;
        tell_seen(&self.db, shutdown, &enrolment.part.id, &self.clock);
        Ok(())
    }
}

/// Looks after the database until all else has ended: what attempts end with is written in the grace of a stop, and it may
/// come back meanwhile.
pub fn look_after(db: &Database, shutdown: &Shutdown) {
    let db = db.clone();
    shutdown.spawn_last("database", move |stop| {
        let db = db.clone();
        async move { db.keep(stop).await }
    });
}

/// How often a part says that it is there. Whether it was withdrawn it asks each second: agents refuse it soon, and what it
/// takes up after that fails.
const TOLD: Duration = Duration::from_secs(30);

/// A clock that was told the database's time, if that says it.
pub async fn clock_of(db: &Database) -> Told {
    let clock = Told::default();
    set(&clock, db).await;
    clock
}

async fn set(clock: &Told, db: &Database) {
    if let Ok(now) = db.now().await {
        clock.tell(now);
    }
}

/// Says that a part has started, and then now and again that it is there, and keeps its clock right. One that was withdrawn
/// ends its process.
pub fn tell_seen(db: &Database, shutdown: &Shutdown, id: &str, clock: &Told) {
    let (db, id, clock, process) = (db.clone(), id.to_owned(), clock.clone(), shutdown.clone());
    shutdown.spawn("presence", move |_| be_seen(db.clone(), id.clone(), clock.clone(), process.clone()));
}

async fn be_seen(db: Database, id: String, clock: Told, process: Shutdown) {
    let (mut started, mut told, stop) = (true, None::<Instant>, process.token());
    loop {
        if told.is_none_or(|at| at.elapsed() >= TOLD) {
            told = Some(Instant::now());
            if let Err(error) = parts::seen(&db, &id, started).await {
                tracing::debug!(error = &error as &dyn std::error::Error, "a part could not be seen");
            } else {
                started = false;
            }
            set(&clock, &db).await;
        }
        if parts::is_withdrawn(&db, &id).await.unwrap_or(false) {
            tracing::error!(part = id, "this part was withdrawn from the fleet: its process ends");
            process.begin();
            return;
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(Duration::from_secs(1)) => {}
        }
    }
}

/// Redis, if the configuration names one.
pub(in crate::cli) fn redis(
    config: &Config,
    fleet: &str,
    chance: &Arc<Chance>,
) -> anyhow::Result<Option<Redis>> {
    let queue = &config.queue;
    if queue.redis.is_empty() {
        return Ok(None);
    }
    let settings = RedisSettings {
        url: queue.redis.clone(),
        password_file: queue.redis_password_file.clone(),
        window: queue.window,
    };
    let redis = Redis::new(&settings, fleet, Arc::clone(chance));
    Ok(Some(redis.map_err(|problem| Failure::usage(problem.to_string()).hint("queue.redis names it"))?))
}
