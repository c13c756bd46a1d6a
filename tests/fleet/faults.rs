//! What goes wrong: a program of faults drawn from a seed, each begun here and undone here.
//!
//! A run draws first which kinds there are at all: rare pairs meet more often so than where everything happens at once.
//! Whatever a seed says, one fileserver's disk is damaged at a time, and nothing that is not whole: nobody could repair more.

use super::damage;
use super::network::{Link, Network, hobble, lose};
use super::parts::{AGENTS, DATABASE, FIRST_AGENT, Fleet, PARTS, PROXIED, SHARED, older};
use crate::support::chance::Chance;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Kill,
    /// Asked to end, and started again when it has: an upgrade.
    Restart,
    Stop,
    Cut,
    Lossy,
    Delay,
    Hobble,
    FullDisk,
    CopyRemoved,
    RootRemoved,
    BitFlipped,
    ReferencesLost,
    StaleLocks,
    Clock,
    RedisFlushed,
    RedisFull,
    RedisKilled,
    DatabaseRestarted,
    DatabaseReadOnly,
    DatabaseHangs,
    GoalBroken,
    Older,
}

const ALL: [Kind; 22] = [
    Kind::Kill,
    Kind::Restart,
    Kind::Stop,
    Kind::Cut,
    Kind::Lossy,
    Kind::Delay,
    Kind::Hobble,
    Kind::FullDisk,
    Kind::CopyRemoved,
    Kind::RootRemoved,
    Kind::BitFlipped,
    Kind::ReferencesLost,
    Kind::StaleLocks,
    Kind::Clock,
    Kind::RedisFlushed,
    Kind::RedisFull,
    Kind::RedisKilled,
    Kind::DatabaseRestarted,
    Kind::DatabaseReadOnly,
    Kind::DatabaseHangs,
    Kind::GoalBroken,
    Kind::Older,
];

/// Faults from a seed alone: whatever the fleet does, the same follow each other.
pub struct Program {
    chance: Chance,
    pub kinds: Vec<Kind>,
    /// Drawn too, and not to be had here.
    pub lacking: Vec<Kind>,
}

/// The next fault: what, on whom (a number that each kind reads its own way), after how long, and for how long.
#[derive(Debug, Clone, Copy)]
pub struct Step {
    pub kind: Kind,
    pub whom: u64,
    pub after: Duration,
    pub lasts: Duration,
}

impl Program {
    /// Draws which kinds there are: each in two runs of three, or all of them.
    pub fn draw(seed: u64, all: bool, possible: impl Fn(Kind) -> bool) -> Self {
        let mut chance = Chance::new(seed);
        let drawn: Vec<Kind> = ALL.into_iter().filter(|_| chance.below(100) < 66 || all).collect();
        let (mut kinds, lacking): (Vec<Kind>, Vec<Kind>) =
            drawn.into_iter().partition(|kind| possible(*kind));
        if kinds.is_empty() {
            kinds.push(Kind::Kill);
        }
        Self { chance, kinds, lacking }
    }

    pub fn next(&mut self) -> Step {
        // Parts fail more often than disks and databases.
        let frequent = [Kind::Kill, Kind::Stop, Kind::Cut];
        let mut kind = self.kinds[self.chance.index(self.kinds.len())];
        if self.chance.below(100) < 25 {
            let wished = frequent[self.chance.index(frequent.len())];
            kind = if self.kinds.contains(&wished) { wished } else { kind };
        }
        let whom = self.chance.below(1 << 40);
        let after = Duration::from_millis(500 + self.chance.below(4_500));
        let longest = 1 << self.chance.below(5);
        let lasts = Duration::from_millis(300 + self.chance.below(longest) * 1_200);
        Step { kind, whom, after, lasts }
    }
}

/// What ends a fault: true when it has ended, else it is asked again.
type Undo = Box<dyn FnMut(&mut Fleet) -> bool>;

struct Running {
    until: Instant,
    place: Option<usize>,
    undo: Undo,
}

/// Faults that are under way.
#[derive(Default)]
pub struct Faults {
    running: Vec<Running>,
    pub begun: BTreeMap<Kind, usize>,
    /// Of kinds that were not yet: those that could not be when it was their turn.
    waiting: Vec<Step>,
}

impl Faults {
    pub fn count(&self) -> usize {
        self.begun.values().sum()
    }

    /// Ends those whose time is over, or all.
    pub fn end(&mut self, fleet: &mut Fleet, all: bool) {
        for mut one in std::mem::take(&mut self.running) {
            if (!all && one.until > Instant::now()) || !(one.undo)(fleet) {
                self.running.push(one);
            }
        }
        self.tell(fleet);
    }

    /// Says where something is wrong.
    fn tell(&self, fleet: &mut Fleet) {
        fleet.troubled = self.running.iter().filter_map(|one| one.place).collect();
    }

    pub fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    fn is_busy(&self, place: usize) -> bool {
        self.running.iter().any(|one| one.place == Some(place))
    }

    /// Begins one, where it may be now. The first of each kind waits until it may: some need a fleet that is well.
    pub fn begin(&mut self, fleet: &mut Fleet, damage: &mut damage::Damage, step: Step) {
        let waiting = std::mem::take(&mut self.waiting);
        for step in waiting.into_iter().chain([step]) {
            let is_first = !self.begun.contains_key(&step.kind);
            if !self.begins(fleet, damage, step)
                && is_first
                && !self.waiting.iter().any(|one| one.kind == step.kind)
            {
                self.waiting.push(step);
            }
        }
    }

    fn begins(&mut self, fleet: &mut Fleet, damage: &mut damage::Damage, step: Step) -> bool {
        let begun = match step.kind {
            Kind::Kill
            | Kind::Restart
            | Kind::Stop
            | Kind::Cut
            | Kind::Lossy
            | Kind::Delay
            | Kind::Hobble
            | Kind::FullDisk
            | Kind::Clock
            | Kind::Older => self.on_part(fleet, step),
            Kind::CopyRemoved | Kind::BitFlipped | Kind::ReferencesLost | Kind::StaleLocks => {
                damage.of_a_copy(fleet, step).then(|| (None, done()))
            }
            Kind::RootRemoved => {
                let n = index(step.whom, AGENTS);
                let place = FIRST_AGENT + n;
                let free =
                    !self.running.iter().any(|one| one.place.is_some_and(|place| place >= FIRST_AGENT));
                (free && damage.of_a_root(fleet, n + 1)).then(|| (Some(place), accept_empty(n + 1)))
            }
            // What all share: one thing at a time.
            kind => {
                let databases = [Kind::DatabaseRestarted, Kind::DatabaseReadOnly, Kind::DatabaseHangs];
                let place = if databases.contains(&kind) { DATABASE } else { SHARED };
                let free = !self.is_busy(place);
                free.then(|| shared(fleet, step)).flatten().map(|undo| (Some(place), undo))
            }
        };
        let Some((place, undo)) = begun else { return false };
        let lasts = step.lasts.max(noticed_after(step.kind));
        let whom = place.map_or("a copy", |place| name(fleet, place));
        let pushes = damage.common.acknowledged.load(Ordering::Relaxed);
        eprintln!(
            "fault: {:?} of {whom} for {lasts:?}, at {}, after {pushes} pushes",
            step.kind,
            trued::clock::now()
        );
        *self.begun.entry(step.kind).or_default() += 1;
        self.running.push(Running { until: Instant::now() + lasts, place, undo });
        self.tell(fleet);
        true
    }

    fn on_part(&self, fleet: &mut Fleet, step: Step) -> Option<(Option<usize>, Undo)> {
        let place = match step.kind {
            Kind::FullDisk => FIRST_AGENT + index(step.whom, AGENTS),
            Kind::Delay => PROXIED[index(step.whom, PROXIED.len())],
            _ => index(step.whom, PARTS),
        };
        let away =
            self.running.iter().filter(|one| one.place.is_some_and(|at| (FIRST_AGENT..PARTS).contains(&at)));
        if self.is_busy(place) || (place >= FIRST_AGENT && away.count() >= 2) {
            return None;
        }
        let undo: Undo = match step.kind {
            Kind::Kill => {
                fleet.kill(place);
                Box::new(move |fleet| {
                    fleet.begin(place);
                    true
                })
            }
            Kind::Restart => {
                let mut ending = fleet.ask_to_end(place);
                Box::new(move |fleet| fleet.begin_after(place, &mut ending))
            }
            Kind::Stop => {
                fleet.process(place).signal("STOP");
                Box::new(move |fleet| {
                    fleet.process(place).signal("CONT");
                    true
                })
            }
            Kind::Cut => {
                let links = links(fleet, place, step.whom >> 20);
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
            Kind::Lossy => {
                // Never to everybody: cutting takes time, too.
                let dice = step.whom >> 20;
                let links = links(fleet, place, dice / 3 * 3 + 1 + dice % 2);
                let over = Arc::new(AtomicBool::new(false));
                let mut losing = Some(lose(links, &over));
                Box::new(move |_| {
                    over.store(true, Ordering::Relaxed);
                    losing.take().is_none_or(|thread| thread.join().is_ok())
                })
            }
            Kind::Delay => {
                fleet.proxies[&place].delay([20, 200, 2_000][index(step.whom >> 20, 3)]);
                Box::new(move |fleet| {
                    fleet.proxies[&place].delay(0);
                    true
                })
            }
            Kind::Older => {
                fleet.kill(place);
                fleet.begin_older(place);
                Box::new(move |fleet| {
                    fleet.kill(place);
                    fleet.begin(place);
                    true
                })
            }
            Kind::Hobble => {
                let over = Arc::new(AtomicBool::new(false));
                hobble(fleet.process(place), &over);
                Box::new(move |_| {
                    over.store(true, Ordering::Relaxed);
                    std::thread::sleep(Duration::from_millis(250));
                    true
                })
            }
            Kind::FullDisk => {
                let file = fleet.disk(place - FIRST_AGENT + 1).join("fill");
                damage::fill(&file);
                Box::new(move |_| std::fs::remove_file(&file).is_ok())
            }
            _ => {
                let clock = fleet.directory.join(format!("{}.clock", fleet.name(place)));
                let jump = ["+3600", "-3600", "+86400", "-40", "+40"][index(step.whom >> 20, 5)];
                std::fs::write(&clock, jump).expect("written");
                Box::new(move |_| std::fs::write(&clock, "+0").is_ok())
            }
        };
        Some((Some(place), undo))
    }
}

/// What is over before anybody looks is no fault: clocks are read anew each second, goals every other.
fn noticed_after(kind: Kind) -> Duration {
    match kind {
        Kind::Clock | Kind::GoalBroken => Duration::from_secs(3),
        _ => Duration::ZERO,
    }
}

fn done() -> Undo {
    Box::new(|_| true)
}

fn name(fleet: &Fleet, place: usize) -> &str {
    if place < PARTS { fleet.name(place) } else { "all" }
}

pub fn index(number: u64, length: usize) -> usize {
    usize::try_from(number % length as u64).expect("small")
}

/// A part and another one, or the databases, or everybody; both ways or one.
fn links(fleet: &Fleet, place: usize, dice: u64) -> Vec<Link> {
    let here = fleet.network.address(place);
    let out = |other: Option<usize>| {
        let to = other.map_or(fleet.network.hub().to_owned(), |other| fleet.network.address(other));
        Link { from: Some(place), to }
    };
    let back = |other: Option<usize>| Link { from: other, to: here.clone() };
    let others: Vec<Option<usize>> = match dice % 3 {
        0 => std::iter::once(None).chain((0..PARTS).filter(|other| *other != place).map(Some)).collect(),
        1 => vec![None],
        _ => vec![Some((place + 1 + index(dice >> 8, PARTS - 1)) % PARTS)],
    };
    match (dice >> 4) % 4 {
        0 => others.into_iter().map(out).collect(),
        1 => others.into_iter().map(back).collect(),
        _ => others.iter().copied().map(out).chain(others.iter().copied().map(back)).collect(),
    }
}

/// An operator says that the new disk is right, as soon as somebody asks.
fn accept_empty(n: usize) -> Undo {
    let name = format!("fs-{n}");
    Box::new(move |fleet| {
        let asked = fleet.run(&["fileserver", "accept-empty", &name, "--yes", "--reason", "a new disk"]);
        asked.status.success()
    })
}

/// Faults of databases and files.
fn shared(fleet: &mut Fleet, step: Step) -> Option<Undo> {
    let read_only = |fleet: &Fleet, change: &str| {
        fleet.postgres.ask("postgres", &format!("ALTER SYSTEM {change}"));
        fleet.postgres.ask("postgres", "SELECT pg_reload_conf()");
    };
    Some(match step.kind {
        Kind::RedisFlushed => {
            fleet.redis.ask("FLUSHALL");
            done()
        }
        Kind::RedisFull => {
            fleet.redis.ask("CONFIG SET maxmemory 1");
            Box::new(|fleet| fleet.redis.ask("CONFIG SET maxmemory 0").is_some())
        }
        Kind::RedisKilled => {
            fleet.redis.kill();
            Box::new(|fleet| {
                fleet.redis.start();
                true
            })
        }
        Kind::DatabaseRestarted => {
            fleet.postgres.stop();
            Box::new(|fleet| {
                fleet.postgres.again();
                true
            })
        }
        Kind::DatabaseReadOnly => {
            read_only(fleet, "SET default_transaction_read_only = on");
            Box::new(move |fleet| {
                read_only(fleet, "RESET default_transaction_read_only");
                true
            })
        }
        Kind::DatabaseHangs => {
            fleet.postgres.pause(true);
            Box::new(|fleet| {
                fleet.postgres.pause(false);
                true
            })
        }
        _ => edit(fleet, step.whom)?,
    })
}

/// Somebody edits a goal, and not well.
fn edit(fleet: &Fleet, whom: u64) -> Option<Undo> {
    let goals = fleet.directory.join("goals");
    let name = ["replicas-match", "replicas-suffice", "replicas-verified", "writes-settle"][index(whom, 4)];
    let file = goals.join(format!("{name}.sql"));
    let good = std::fs::read_to_string(&file).ok()?;
    match (whom >> 8) % 4 {
        0 => std::fs::write(&file, &good[..good.len() / 2]).ok()?,
        1 => std::fs::remove_file(&file).ok()?,
        2 => std::fs::write(&file, "<<<<<<< ours\n").ok()?,
        _ => {
            let header: Vec<&str> = good.lines().take_while(|line| line.starts_with("--")).collect();
            let header: Vec<&str> =
                header.into_iter().filter(|line| !line.starts_with("-- recheck")).collect();
            let all = if good.contains("-- subject:    replica\n") {
                "SELECT repository_id, fileserver_id, 500 AS priority, 'all' AS reason FROM replicas;"
            } else {
                "SELECT id AS repository_id, 500 AS priority, 'all' AS reason FROM repositories;"
            };
            std::fs::write(&file, format!("{}\n{all}\n", header.join("\n"))).ok()?;
        }
    }
    Some(Box::new(move |_| std::fs::write(&file, &good).is_ok()))
}

/// Whether a kind can be had on this machine.
pub fn possible(kind: Kind, is_apart: bool, has_clocks: bool) -> bool {
    match kind {
        Kind::Cut | Kind::Lossy | Kind::FullDisk => is_apart,
        Kind::Older => older().is_some(),
        Kind::Clock => has_clocks,
        _ => true,
    }
}
