//! Generates a seeded schedule of faults, and injects and reverts them.
//!
//! Each run first selects a subset of fault kinds, which makes rare combinations more likely.
//! Regardless of the seed, only one fileserver's disk is corrupted at a time, and only for healthy
//! repositories, because more could be unrecoverable.

use super::components::{AGENTS, COMPONENTS, ChaosFleet, DATABASE, FIRST_AGENT, SHARED_SERVICES};
use super::corruption;
use super::database::{self, FleetDatabase};
use super::lfs_copies::{self, Damage};
use super::model::Model;
use super::network::{Link, Network, drop_packets, throttle};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use trued_goals::{Goal, SqlEngine};
use trued_model::goal::SubjectKind;
use trued_testkit::engine::set_clock_error;
use trued_testkit::rng::TestRng;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    Kill,
    /// Graceful shutdown followed by a start, as in an upgrade.
    Restart,
    Stop,
    Partition,
    PacketLoss,
    Delay,
    Throttle,
    FullDisk,
    /// On one fileserver, `git upload-pack` or every Git command hangs.
    GitHangs,
    ReplicaRemoved,
    RootRemoved,
    BitFlipped,
    RefsLost,
    StaleLocks,
    /// Not in [`ALL_KINDS`], because it needs the objects on the fileservers.
    LfsCopyDamaged,
    ClockSkew,
    RedisFlushed,
    RedisFull,
    RedisKilled,
    DatabaseRestarted,
    DatabaseReadOnly,
    /// PostgreSQL is suspended, or another process holds the write lock of SQLite.
    DatabaseHangs,
    /// Not in [`ALL_KINDS`], because the routing map assumes that it does not happen.
    DatabaseClockStepped,
    GoalBroken,
}

const ALL_KINDS: [FaultKind; 22] = [
    FaultKind::Kill,
    FaultKind::Restart,
    FaultKind::Stop,
    FaultKind::Partition,
    FaultKind::PacketLoss,
    FaultKind::Delay,
    FaultKind::Throttle,
    FaultKind::FullDisk,
    FaultKind::GitHangs,
    FaultKind::ReplicaRemoved,
    FaultKind::RootRemoved,
    FaultKind::BitFlipped,
    FaultKind::RefsLost,
    FaultKind::StaleLocks,
    FaultKind::ClockSkew,
    FaultKind::RedisFlushed,
    FaultKind::RedisFull,
    FaultKind::RedisKilled,
    FaultKind::DatabaseRestarted,
    FaultKind::DatabaseReadOnly,
    FaultKind::DatabaseHangs,
    FaultKind::GoalBroken,
];

/// These have no equivalent on SQLite.
const SERVER_KINDS: [FaultKind; 2] = [FaultKind::DatabaseRestarted, FaultKind::DatabaseReadOnly];

pub const BREAKABLE_GOALS: [&str; 4] = [
    "goals/replicas-match.sql",
    "goals/replicas-suffice.sql",
    "goals/replicas-verified.sql",
    "goals/pushes-finish.sql",
];

/// A fault sequence that depends only on the seed, not on how the fleet behaves.
pub struct FaultSchedule {
    rng: TestRng,
    pub kinds: Vec<FaultKind>,
    /// Kinds that were selected but are unavailable on this machine.
    pub unavailable: Vec<FaultKind>,
}

/// One scheduled fault: its kind, a random target selector that each kind interprets, its delay and
/// its duration.
#[derive(Debug, Clone, Copy)]
pub struct ScheduledFault {
    pub kind: FaultKind,
    pub target: u64,
    pub delay: Duration,
    pub duration: Duration,
}

impl FaultSchedule {
    /// Selects each fault kind with probability 2/3, or every kind if `all` is set.
    pub fn generate(seed: u64, all: bool, is_supported: impl Fn(FaultKind) -> bool) -> Self {
        let mut rng = TestRng::new(seed);
        let mut drawn: Vec<FaultKind> =
            ALL_KINDS.into_iter().filter(|_| rng.below(100) < 66 || all).collect();
        if database::engine() == SqlEngine::Sqlite {
            drawn.retain(|kind| !SERVER_KINDS.contains(kind));
        }
        let (mut kinds, unavailable): (Vec<FaultKind>, Vec<FaultKind>) =
            drawn.into_iter().partition(|kind| is_supported(*kind));
        if kinds.is_empty() {
            kinds.push(FaultKind::Kill);
        }
        Self { rng, kinds, unavailable }
    }

    pub fn next(&mut self) -> ScheduledFault {
        // Components fail more often than disks and databases.
        let frequent = [FaultKind::Kill, FaultKind::Stop, FaultKind::Partition];
        let mut kind = self.kinds[self.rng.index(self.kinds.len())];
        if self.rng.below(100) < 25 {
            let preferred = frequent[self.rng.index(frequent.len())];
            kind = if self.kinds.contains(&preferred) { preferred } else { kind };
        }
        let target = self.rng.below(1 << 40);
        let delay = Duration::from_millis(500 + self.rng.below(4_500));
        let max_units = 1 << self.rng.below(5);
        let duration = Duration::from_millis(300 + self.rng.below(max_units) * 1_200);
        ScheduledFault { kind, target, delay, duration }
    }
}

/// Reverts a fault. Called repeatedly until it returns true.
type Undo = Box<dyn FnMut(&mut ChaosFleet) -> bool>;

struct ActiveFault {
    until: Instant,
    node: Option<usize>,
    undo: Undo,
}

/// Tracks active faults.
#[derive(Default)]
pub struct FaultInjector {
    running: Vec<ActiveFault>,
    pub injected: BTreeMap<FaultKind, usize>,
    /// Faults that could not start when scheduled and whose kind has not occurred yet.
    waiting: Vec<ScheduledFault>,
}

impl FaultInjector {
    pub fn count(&self) -> usize {
        self.injected.values().sum()
    }

    /// Reverts expired faults, or every fault if `all` is set.
    pub fn revert(&mut self, fleet: &mut ChaosFleet, all: bool) {
        for mut fault in std::mem::take(&mut self.running) {
            if (!all && fault.until > Instant::now()) || !(fault.undo)(fleet) {
                self.running.push(fault);
            }
        }
        self.mark_faulty_nodes(fleet);
    }

    /// Updates the fleet's set of faulty nodes.
    fn mark_faulty_nodes(&self, fleet: &mut ChaosFleet) {
        fleet.faulty_nodes = self.running.iter().filter_map(|fault| fault.node).collect();
    }

    pub fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    fn is_busy(&self, node: usize) -> bool {
        self.running.iter().any(|fault| fault.node == Some(node))
    }

    /// Injects a fault if possible. The first fault of each kind is retried until it starts,
    /// because some need a healthy fleet.
    pub fn inject(&mut self, fleet: &mut ChaosFleet, model: &Model, step: ScheduledFault) {
        let waiting = std::mem::take(&mut self.waiting);
        for step in waiting.into_iter().chain([step]) {
            let is_first = !self.injected.contains_key(&step.kind);
            if !self.try_inject(fleet, model, step)
                && is_first
                && !self.waiting.iter().any(|fault| fault.kind == step.kind)
            {
                self.waiting.push(step);
            }
        }
    }

    fn try_inject(&mut self, fleet: &mut ChaosFleet, model: &Model, step: ScheduledFault) -> bool {
        let injected = match step.kind {
            FaultKind::Kill
            | FaultKind::Restart
            | FaultKind::Stop
            | FaultKind::Partition
            | FaultKind::PacketLoss
            | FaultKind::Delay
            | FaultKind::Throttle
            | FaultKind::FullDisk
            | FaultKind::GitHangs
            | FaultKind::ClockSkew => self.inject_on_component(fleet, step),
            FaultKind::ReplicaRemoved
            | FaultKind::BitFlipped
            | FaultKind::RefsLost
            | FaultKind::StaleLocks => {
                corruption::corrupt_replica(fleet, model, step).then(|| (None, no_undo()))
            }
            FaultKind::LfsCopyDamaged => {
                let damage = Damage::ALL[index(step.target >> 39, Damage::ALL.len())];
                lfs_copies::damage(fleet, model, damage, step.target).then(|| (None, no_undo()))
            }
            FaultKind::RootRemoved => {
                let n = index(step.target, AGENTS);
                let node = FIRST_AGENT + n;
                let free = !self
                    .running
                    .iter()
                    .any(|fault| fault.node.is_some_and(|node| node >= FIRST_AGENT));
                (free && corruption::wipe_root(fleet, model, n + 1))
                    .then(|| (Some(node), accept_empty(n + 1)))
            }
            // Shared services get one fault at a time.
            kind => {
                let databases = [
                    FaultKind::DatabaseRestarted,
                    FaultKind::DatabaseReadOnly,
                    FaultKind::DatabaseHangs,
                    FaultKind::DatabaseClockStepped,
                ];
                let node = if databases.contains(&kind) { DATABASE } else { SHARED_SERVICES };
                let free = !self.is_busy(node);
                free.then(|| inject_on_shared(fleet, step)).flatten().map(|undo| (Some(node), undo))
            }
        };
        let Some((node, undo)) = injected else { return false };
        let duration = step.duration.max(min_duration(step.kind));
        let target = node.map_or("a replica", |node| name(fleet, node));
        eprintln!(
            "fault: {:?} on {target} for {duration:?}, at {}",
            step.kind,
            trued_runtime::clock::now().as_millis()
        );
        *self.injected.entry(step.kind).or_default() += 1;
        self.running.push(ActiveFault { until: Instant::now() + duration, node, undo });
        self.mark_faulty_nodes(fleet);
        true
    }

    fn inject_on_component(
        &self,
        fleet: &mut ChaosFleet,
        step: ScheduledFault,
    ) -> Option<(Option<usize>, Undo)> {
        let node = match step.kind {
            FaultKind::FullDisk | FaultKind::GitHangs => FIRST_AGENT + index(step.target, AGENTS),
            FaultKind::Delay => {
                *fleet.proxies.keys().nth(index(step.target, fleet.proxies.len()))?
            }
            // The components that share a SQLite file share a host, and so its clock.
            FaultKind::ClockSkew if database::engine() == SqlEngine::Sqlite => {
                FIRST_AGENT + index(step.target, AGENTS)
            }
            _ => index(step.target, COMPONENTS),
        };
        let faulty_agents = self
            .running
            .iter()
            .filter(|fault| fault.node.is_some_and(|at| (FIRST_AGENT..COMPONENTS).contains(&at)));
        if self.is_busy(node) || (node >= FIRST_AGENT && faulty_agents.count() >= 2) {
            return None;
        }
        let undo: Undo = match step.kind {
            FaultKind::Kill => {
                fleet.kill(node);
                Box::new(move |fleet| {
                    fleet.start_component(node);
                    true
                })
            }
            FaultKind::Restart => {
                let mut stopping = fleet.terminate(node);
                Box::new(move |fleet| fleet.restart_if_exited(node, &mut stopping))
            }
            FaultKind::Stop => {
                fleet.process(node).signal("STOP");
                Box::new(move |fleet| {
                    fleet.process(node).signal("CONT");
                    true
                })
            }
            FaultKind::Partition => {
                let links = links(fleet, node, step.target >> 20);
                for link in &links {
                    Network::cut(link, true);
                }
                Box::new(move |_| {
                    for link in &links {
                        Network::cut(link, false);
                    }
                    true
                })
            }
            FaultKind::PacketLoss => {
                // Never select all peers, because cutting each link takes time.
                let random = step.target >> 20;
                let links = links(fleet, node, random / 3 * 3 + 1 + random % 2);
                let stopped = Arc::new(AtomicBool::new(false));
                let mut losing = Some(drop_packets(links, &stopped));
                Box::new(move |_| {
                    stopped.store(true, Ordering::Relaxed);
                    losing.take().is_none_or(|thread| thread.join().is_ok())
                })
            }
            FaultKind::Delay => {
                let millis = [20, 200, 2_000][index(step.target >> 20, 3)];
                fleet.proxies[&node].delay(Duration::from_millis(millis));
                Box::new(move |fleet| {
                    fleet.proxies[&node].delay(Duration::ZERO);
                    true
                })
            }
            FaultKind::Throttle => {
                let stopped = Arc::new(AtomicBool::new(false));
                throttle(fleet.process(node), &stopped);
                Box::new(move |_| {
                    stopped.store(true, Ordering::Relaxed);
                    std::thread::sleep(Duration::from_millis(250));
                    true
                })
            }
            FaultKind::FullDisk => {
                let file = fleet.disk(node - FIRST_AGENT + 1).join("fill");
                corruption::fill_disk(&file);
                Box::new(move |_| std::fs::remove_file(&file).is_ok())
            }
            FaultKind::GitHangs => {
                let n = node - FIRST_AGENT + 1;
                fleet.git.hang(n, ["upload-pack", ""][index(step.target >> 20, 2)]);
                Box::new(move |fleet| {
                    fleet.git.release(n);
                    true
                })
            }
            _ => {
                let clock = fleet.directory.join(format!("{}.clock", fleet.name(node)));
                let jump = ["+3600", "-3600", "+86400", "-40", "+40"][index(step.target >> 20, 5)];
                std::fs::write(&clock, jump).expect("written");
                Box::new(move |_| std::fs::write(&clock, "+0").is_ok())
            }
        };
        Some((Some(node), undo))
    }
}

/// Minimum duration for a fault to be noticed. Clocks are reloaded every second and goals every two
/// seconds, and a router waits four seconds for a replica.
fn min_duration(kind: FaultKind) -> Duration {
    match kind {
        FaultKind::ClockSkew | FaultKind::GoalBroken => Duration::from_secs(3),
        FaultKind::GitHangs | FaultKind::DatabaseClockStepped => Duration::from_secs(6),
        _ => Duration::ZERO,
    }
}

fn no_undo() -> Undo {
    Box::new(|_| true)
}

fn name(fleet: &ChaosFleet, node: usize) -> &str {
    if node < COMPONENTS { fleet.name(node) } else { "all" }
}

pub fn index(number: u64, length: usize) -> usize {
    usize::try_from(number % length as u64).expect("small")
}

/// Selects links from a node to one peer, the databases or everything, in one or both directions.
fn links(fleet: &ChaosFleet, node: usize, random: u64) -> Vec<Link> {
    let here = fleet.network.address(node);
    let out = |other: Option<usize>| {
        let to = other.map_or(fleet.network.hub().to_owned(), |other| fleet.network.address(other));
        Link { from: Some(node), to }
    };
    let back = |other: Option<usize>| Link { from: other, to: here.clone() };
    let others: Vec<Option<usize>> = match random % 3 {
        0 => std::iter::once(None)
            .chain((0..COMPONENTS).filter(|other| *other != node).map(Some))
            .collect(),
        1 => vec![None],
        _ => vec![Some((node + 1 + index(random >> 8, COMPONENTS - 1)) % COMPONENTS)],
    };
    match (random >> 4) % 4 {
        0 => others.into_iter().map(out).collect(),
        1 => others.into_iter().map(back).collect(),
        _ => others.iter().copied().map(out).chain(others.iter().copied().map(back)).collect(),
    }
}

/// Confirms the disk replacement as an operator would, retrying until the command succeeds.
fn accept_empty(n: usize) -> Undo {
    let name = format!("fs-{n}");
    Box::new(move |fleet| {
        let output =
            fleet.run(&["fileserver", "accept-empty", &name, "--yes", "--reason", "a new disk"]);
        output.status.success()
    })
}

/// Injects a fault in a database or goal file.
fn inject_on_shared(fleet: &mut ChaosFleet, step: ScheduledFault) -> Option<Undo> {
    let read_only = |fleet: &mut ChaosFleet, change: &str| {
        fleet.database.server().query("postgres", &format!("ALTER SYSTEM {change}"));
        fleet.database.server().query("postgres", "SELECT pg_reload_conf()");
    };
    Some(match step.kind {
        FaultKind::RedisFlushed => {
            fleet.redis.send("FLUSHALL");
            no_undo()
        }
        FaultKind::RedisFull => {
            fleet.redis.send("CONFIG SET maxmemory 1");
            Box::new(|fleet| fleet.redis.send("CONFIG SET maxmemory 0").is_some())
        }
        FaultKind::RedisKilled => {
            fleet.redis.kill();
            Box::new(|fleet| {
                fleet.redis.start();
                true
            })
        }
        FaultKind::DatabaseRestarted => {
            fleet.database.server().stop();
            Box::new(|fleet| {
                fleet.database.server().launch();
                true
            })
        }
        FaultKind::DatabaseReadOnly => {
            read_only(fleet, "SET default_transaction_read_only = on");
            Box::new(move |fleet| {
                read_only(fleet, "RESET default_transaction_read_only");
                true
            })
        }
        FaultKind::DatabaseHangs => {
            if let FleetDatabase::Sqlite(file) = &fleet.database {
                let mut release = Some(database::block_writers(file)?);
                return Some(Box::new(move |_| {
                    if let Some(release) = release.take() {
                        release();
                    }
                    true
                }));
            }
            fleet.database.server().pause();
            Box::new(|fleet| {
                fleet.database.server().resume();
                true
            })
        }
        FaultKind::DatabaseClockStepped => {
            let hours = [1, -1, 8 * 24, -8 * 24, 365 * 24, -365 * 24][index(step.target >> 20, 6)];
            set_clock_error(&fleet.database_url(), hours * 3_600).ok()?;
            Box::new(|fleet| set_clock_error(&fleet.database_url(), 0).is_ok())
        }
        _ => break_goal(fleet, step.target)?,
    })
}

/// Puts a goal in force that returns every row. Edits that are invalid never reach a fleet.
fn break_goal(fleet: &ChaosFleet, target: u64) -> Option<Undo> {
    let path = BREAKABLE_GOALS[index(target, BREAKABLE_GOALS.len())];
    let original = trued_testkit::goals::builtin(path);
    let header: Vec<&str> = original.lines().take_while(|line| line.starts_with("--")).collect();
    let goal = Goal::parse(path.as_ref(), &original, SqlEngine::Postgres).expect("valid goal");
    let all = if goal.subject == SubjectKind::Replica {
        r"SELECT repository_id, fileserver_id, 500 AS priority, 'all' AS reason
            FROM replicas
           WHERE repository_id > 0;"
    } else {
        r"SELECT id AS repository_id, 500 AS priority, 'all' AS reason
            FROM repositories
           WHERE id > 0;"
    };
    let broken = format!("{}\n{all}\n", header.join("\n"));
    if !try_install(fleet, path, &broken) {
        return None;
    }
    Some(Box::new(move |fleet| try_install(fleet, path, &original)))
}

/// Returns false if the database is unavailable or another revision came first.
fn try_install(fleet: &ChaosFleet, path: &str, text: &str) -> bool {
    let policy = fleet.policy();
    fleet.api_available() && std::panic::catch_unwind(|| policy.install(&[(path, text)])).is_ok()
}

/// Whether this machine supports a fault kind.
pub fn is_supported(kind: FaultKind, is_isolated: bool, has_faketime: bool) -> bool {
    match kind {
        FaultKind::Partition | FaultKind::PacketLoss | FaultKind::FullDisk => is_isolated,
        FaultKind::ClockSkew => has_faketime,
        _ => true,
    }
}
