//! Repositories that are pushed to all the time, while a copy gets what it missed: beside the pushes where that can work, and
//! under a write lock of seconds where it cannot; and while copies are moved and taken away, and parts die.

use crate::push::{equal, equal_copies, work};
use crate::removal::goals_without_patience;
use crate::router::{again, client, done, said};
use crate::seats::Over;
use crate::support::door::{Door, Passes};
use crate::support::engine::Engine;
use crate::support::fleet::Fleet;
use crate::support::source::{git, git_passes, heavy, small};
use crate::support::{history, promised, secs, until};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Output;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const SETTINGS: &str =
    "[goals]\nschedule = \"*/2 * * * * *\"\n[router]\nanonymous_reads = true\nanonymous_writes = true\n";

/// What a pusher reads while the write lock is held.
const LOCKED: &str = "its copies are being brought to the same state";

/// What an attempt says that pushes outran.
const OUTRUN: &str = "the next evaluation looks again";

/// Somebody who pushes one commit after the other.
struct Robot<'a> {
    here: PathBuf,
    /// Of each repository, in turns.
    urls: Vec<String>,
    /// Told of each push that ends.
    door: Option<&'a Door>,
    /// Without a rest; otherwise about one a second.
    hurries: AtomicBool,
    over: AtomicBool,
    pushes: Mutex<Pushes>,
}

/// What became of its pushes.
#[derive(Debug, Default)]
struct Pushes {
    /// The last commit that was acknowledged, by address.
    tips: BTreeMap<String, String>,
    acknowledged: usize,
    /// When the first push was refused for the write lock, and when the next one after the last such stood.
    locked: Option<Instant>,
    unlocked: Option<Instant>,
    /// What failed for any other reason than that somebody was to try again.
    wrong: Vec<String>,
}

impl Pushes {
    fn note(&mut self, url: &str, commit: &str, output: &Output) {
        let words = said(output);
        if output.status.success() {
            self.tips.insert(url.to_owned(), commit.to_owned());
            self.acknowledged += 1;
            if self.locked.is_some() && self.unlocked.is_none() {
                self.unlocked = Some(Instant::now());
            }
        } else if words.contains(LOCKED) {
            self.locked.get_or_insert_with(Instant::now);
            self.unlocked = None;
        } else if !words.contains("try again") {
            self.wrong.push(words);
        }
    }
}

impl Robot<'_> {
    fn push_on(&self) {
        let mut tip = git(&self.here, &["rev-parse", "HEAD"]);
        for url in self.urls.iter().cycle() {
            if self.over.load(Ordering::Relaxed) {
                break;
            }
            // Without a work tree: a push in two processes.
            tip = git(&self.here, &["commit-tree", &format!("{tip}^{{tree}}"), "-p", &tip, "-m", "more"]);
            let to = format!("{tip}:refs/heads/busy");
            let output = again(|| client(&self.here, &["push", "-q", url, &to]));
            self.pushes.lock().expect("no panic").note(url, &tip, &output);
            if let Some(door) = self.door {
                door.push_ended();
            }
            if !self.hurries.load(Ordering::Relaxed) {
                std::thread::sleep(Duration::from_millis(700));
            }
        }
    }

    fn seen<T>(&self, look: impl Fn(&Pushes) -> T) -> T {
        look(&self.pushes.lock().expect("no panic"))
    }
}

/// What did not help is tried again soon, so that a test sees the end of it.
pub fn impatient(fleet: &Fleet) {
    let file = fleet.directory.join("repairs/resync.toml");
    let text = std::fs::read_to_string(&file).expect("a repair");
    let edited = text.replace("= \"10s\"", "= \"1s\"").replace("= \"1h\"", "= \"1s\"");
    assert_ne!(edited, text);
    std::fs::write(&file, edited).expect("written");
}

/// Whether the copy behind the door is in sync.
fn is_in_sync(fleet: &Fleet) -> bool {
    fleet.copies("thing").iter().any(|copy| copy.fileserver == "fs-3" && copy.in_sync)
}

/// A push passes the copy behind the door by; from then on `passes` holds there.
fn miss_a_push(fleet: &Fleet, door: &Door, passes: Passes) {
    door.set(Passes::Nothing);
    until("a copy misses a push", secs(60), || {
        if is_in_sync(fleet) { Err("it is in sync".to_owned()) } else { Ok(()) }
    });
    door.set(passes);
}

/// How many attempts to bring it up to date pushes have outrun.
fn outrun(fleet: &Fleet) -> usize {
    let story = fleet.json(&["why", "thing"]);
    let attempts = story["attempts"].as_array().expect("attempts");
    let is_outrun = |one: &&serde_json::Value| {
        one["repair"] == "resync" && one["message"].as_str().is_some_and(|words| words.contains(OUTRUN))
    };
    attempts.iter().filter(is_outrun).count()
}

#[test]
fn a_copy_is_resynced_beside_pushes_and_under_a_lock_of_seconds_where_they_outrun_it() {
    let directory = tempfile::tempdir().expect("a directory");
    let engine = Engine::sqlite(directory.path());
    let mut fleet = Fleet::start(directory.path(), &engine.url, 2, SETTINGS);
    let door = fleet.add_agent_behind_door(3);
    fleet.all_online();
    impatient(&fleet);
    fleet.start_worker();
    let source = small(&directory.path().join("sources"), "thing", 2);
    fleet.done(&["repo", "import", source.to_str().expect("text")]);
    let (router, _) = fleet.add_router("rt-1", &[]);
    let place = directory.path().join("clients");
    std::fs::create_dir(&place).expect("a directory");
    let url = format!("http://{router}/thing.git");
    let robot = Robot {
        here: work(&place, &url, "one"),
        urls: vec![url],
        door: Some(&door),
        hurries: AtomicBool::new(false),
        over: AtomicBool::new(false),
        pushes: Mutex::default(),
    };
    std::thread::scope(|scope| {
        let ended = Over(&robot.over);
        scope.spawn(|| robot.push_on());

        miss_a_push(&fleet, &door, Passes::All);
        let before = robot.seen(|pushes| pushes.acknowledged);
        until("it has what it missed", secs(120), || {
            if is_in_sync(&fleet) { Ok(()) } else { Err(fleet.done(&["why", "thing"])) }
        });
        until("pushes went on", secs(60), || {
            let count = robot.seen(|pushes| pushes.acknowledged);
            if count > before { Ok(()) } else { Err(format!("{count} were acknowledged")) }
        });
        assert!(robot.seen(|pushes| pushes.locked.is_none()), "no lock was needed: {:?}", robot.pushes);

        // Its attempts would count towards the lock below.
        until("what it missed is no finding any more", secs(60), || {
            let backlog = fleet.json(&["backlog", "--goal", "replicas-match"]);
            let none = backlog["findings"].as_array().is_some_and(Vec::is_empty);
            if none { Ok(()) } else { Err(backlog.to_string()) }
        });

        // Its references are so many that others push while they are looked at, each time.
        robot.hurries.store(true, Ordering::Relaxed);
        let before = outrun(&fleet);
        miss_a_push(&fleet, &door, Passes::Slowly);
        until("pushes were refused, and stand again", secs(600), || {
            let unlocked = robot.seen(|pushes| pushes.unlocked.is_some());
            if unlocked { Ok(()) } else { Err(fleet.done(&["why", "thing"])) }
        });
        let in_vain = outrun(&fleet) - before;
        assert!(in_vain >= 5, "the lock came after {in_vain} attempts\n{}", fleet.done(&["why", "thing"]));
        until("it matches", secs(60), || {
            if is_in_sync(&fleet) { Ok(()) } else { Err(fleet.done(&["why", "thing"])) }
        });
        drop(ended);
    });
    door.set(Passes::All);
    let pushes = robot.pushes.into_inner().expect("no panic");
    let (locked, unlocked) = (pushes.locked.expect("it was locked"), pushes.unlocked.expect("and is not"));
    let lasted = unlocked.duration_since(locked);
    println!("{} pushes were acknowledged, and refused for {lasted:?}", pushes.acknowledged);
    assert!(lasted < promised(secs(20)), "pushes were refused for {lasted:?}");
    assert!(pushes.wrong.is_empty(), "{:#?}", pushes.wrong);
    fleet.met(120);
    let all = equal(|| fleet.copies("thing"), 3);
    for tip in pushes.tips.values() {
        assert!(all.contains(&format!("{tip} refs/heads/busy")), "{tip} is lost: {all}");
    }
}

// Case 5: elsewhere thousands of repositories took no pushes any more after such a blip.
#[test]
fn a_fileserver_that_is_silent_for_half_a_minute_costs_no_push_and_no_copy() {
    let directory = tempfile::tempdir().expect("a directory");
    let engine = Engine::sqlite(directory.path());
    let mut fleet = Fleet::start(directory.path(), &engine.url, 4, &SETTINGS.replace("*/2", "*/10"));
    fleet.start_worker();
    let source = small(&directory.path().join("sources"), "thing", 2);
    fleet.done(&["repo", "import", source.to_str().expect("text")]);
    let url = format!("http://{}/thing.git", fleet.add_router("rt-1", &[]).0);
    let silent = fleet.copies("thing").remove(0).fileserver;
    let agent = &fleet.agents[silent["fs-".len()..].parse::<usize>().expect("a number") - 1];
    agent.signal("STOP");
    let began = Instant::now();
    for third in 1..=3 {
        done(&source, &["push", "-q", &url, &format!("main:refs/heads/meanwhile-{third}")]);
        std::thread::sleep(secs(10 * third).saturating_sub(began.elapsed()));
    }
    agent.signal("CONT");
    until("it is back in service", promised(secs(10)), || {
        let shown = fleet.json(&["fileserver", "show", &silent]);
        if shown["health"] == "online" && shown["counts"] == true { Ok(()) } else { Err(shown.to_string()) }
    });
    assert_eq!(equal(|| fleet.copies("thing"), 3).matches("meanwhile").count(), 3);
    let ended = history::attempts(&engine.url);
    assert!(ended.iter().all(|one| ["resync", "verify"].contains(&one.repair.as_str())), "{ended:#?}");
    assert_eq!(fleet.copies("thing").len(), 3);
}

/// How many repositories are moved about.
const MANY: usize = 6;

/// How many live copies of all repositories are on a fileserver.
fn held(fleet: &Fleet, fileserver: &str) -> usize {
    let copies = (0..MANY).flat_map(|n| fleet.copies(&format!("r{n}")));
    copies.filter(|copy| copy.fileserver == fileserver && copy.state == "live").count()
}

/// Waits until it is so. Meanwhile the worker, the fileserver that is worked on, and the router are killed amid the work and
/// started again, as long as there is some. Returns how many died.
fn amid_deaths(fleet: &mut Fleet, what: &str, is_so: impl Fn(&Fleet) -> bool) -> usize {
    let mut deaths = 0;
    for part in 0..3 {
        let mut place = None;
        until(what, secs(240), || {
            let live = fleet.json(&["attempts"]);
            let running = live["attempts"].as_array().expect("attempts").iter().find(|one| {
                one["state"] == "running"
                    && ["replicate", "move", "remove"].iter().any(|step| one["step"] == *step)
            });
            let name = running.and_then(|one| one["destination"].as_str());
            place = name.and_then(|name| name.strip_prefix("fs-")?.parse::<usize>().ok());
            if place.is_some() || is_so(fleet) { Ok(()) } else { Err(format!("{live:#}\n{}", fleet.said())) }
        });
        let Some(place) = place else { break };
        match part {
            0 => fleet.kill_worker(0),
            1 => fleet.restart_agent(place),
            _ => fleet.restart_router(1),
        }
        deaths += 1;
    }
    println!("{deaths} died: {what}");
    fleet.all_answer();
    until(what, secs(240), || if is_so(fleet) { Ok(()) } else { Err(fleet.said()) });
    deaths
}

#[test]
fn nothing_acknowledged_is_lost_while_copies_are_moved_and_removed_and_parts_die() {
    let directory = tempfile::tempdir().expect("a directory");
    let engine = Engine::sqlite(directory.path());
    let goals = goals_without_patience(directory.path());
    let goals = format!("[goals]\ndirectory = \"{}\"\n", goals.display());
    let settings =
        SETTINGS.replace("[goals]\n", &goals) + "[worker]\nlease = \"6s\"\n[observe]\nperiod = \"2s\"\n";
    let mut fleet = Fleet::start(directory.path(), &engine.url, 0, &settings);
    for n in 1..=3 {
        fleet.add_agent_in(n, n, "32MiB".to_owned());
    }
    fleet.all_online();
    fleet.start_worker();
    let sources = directory.path().join("sources");
    for n in 0..MANY {
        heavy(&sources, &format!("r{n}"), 1 << 20);
    }
    fleet.done(&["repo", "import", sources.to_str().expect("text")]);
    // So that there is time to die amid a copy.
    for repair in ["re-replicate", "rebalance"] {
        fleet.limit(&format!("{repair}.bytes_per_second"), "512KiB");
    }
    let (router, _) = fleet.add_router("rt-1", &[]);
    let robot = Robot {
        here: small(directory.path(), "here", 1),
        urls: (0..MANY).map(|n| format!("http://{router}/r{n}.git")).collect(),
        door: None,
        hurries: AtomicBool::new(false),
        over: AtomicBool::new(false),
        pushes: Mutex::default(),
    };
    std::thread::scope(|scope| {
        let ended = Over(&robot.over);
        scope.spawn(|| robot.push_on());
        fleet.add_agent_in(4, 4, "32MiB".to_owned());
        let mut deaths =
            amid_deaths(&mut fleet, "a new disk takes some of the others'", |fleet| held(fleet, "fs-4") > 0);
        fleet.done(&["fileserver", "evacuate", "fs-1", "--reason", "a test"]);
        deaths += amid_deaths(&mut fleet, "a fileserver is emptied", |fleet| held(fleet, "fs-1") == 0);
        fleet.done(&["fileserver", "serve", "fs-1", "--reason", "a test"]);
        let copies = |fleet: &Fleet| fleet.copies("r0").iter().filter(|copy| copy.state == "live").count();
        fleet.done(&["repo", "set-replicas", "r0", "4"]);
        deaths += amid_deaths(&mut fleet, "there is one more copy", |fleet| copies(fleet) == 4);
        // A removal is over before anybody has seen it run: its worker ends by itself, after the intent.
        std::fs::write(fleet.points(), "removal.marked").expect("written");
        fleet.done(&["repo", "set-replicas", "r0", "3"]);
        until("the worker dies amid a removal", secs(240), || {
            if fleet.workers[0].is_gone() { Ok(()) } else { Err(fleet.said()) }
        });
        fleet.revive();
        deaths += amid_deaths(&mut fleet, "it is taken away", |fleet| copies(fleet) == 3);
        assert!(deaths > 0, "nothing died amid the work");
        drop(ended);
    });
    let pushes = robot.pushes.into_inner().expect("no panic");
    println!("{} pushes were acknowledged", pushes.acknowledged);
    assert_eq!(pushes.tips.len(), MANY, "each repository was pushed to: {:#?}", pushes.wrong);
    for (n, url) in robot.urls.iter().enumerate() {
        let mut all = String::new();
        until("its copies are equal", secs(240), || {
            all = equal_copies(&fleet.copies(&format!("r{n}")), 3)?;
            Ok(())
        });
        let now = all.lines().find_map(|line| line.split_once(" refs/heads/busy")).expect("a branch").0;
        // One whose outcome nobody heard may stand behind it.
        let is_there = git_passes(&robot.here, &["merge-base", "--is-ancestor", &pushes.tips[url], now]);
        assert!(is_there, "r{n}: {} was acknowledged and is lost: {all}", pushes.tips[url]);
    }
}
