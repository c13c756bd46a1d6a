//! The whole fleet under a seeded program of faults, with clients that remember every change that was acknowledged.
//!
//! Two controllers, two workers, two routers, six agents in three racks, PostgreSQL and Redis, as processes with networks,
//! disks and clocks of their own. Nothing that was acknowledged may be missing, old or changed by anybody else, at any time;
//! when faults stop, every goal is met within [`EVALUATIONS`], copies are equal and sound, and nothing is left over.
//!
//! `script/fleet SEED=… MINUTES=…` runs it for as long as one likes; the suite takes a new seed each time. It is a program
//! of its own since it keeps two processors busy: beside it, other tests would miss their deadlines.

#![allow(
    clippy::expect_used,
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    missing_docs,
    reason = "tests"
)]

mod clients;
mod damage;
mod disks;
mod faults;
mod ledger;
mod network;
mod parts;
#[allow(dead_code, reason = "tests/it uses the rest")]
#[path = "../support/mod.rs"]
mod support;

use crate::support::{secs, until};
use clients::{Client, Common, SHARED};
use damage::{Damage, WANTED};
use faults::{Faults, Program};
use parts::{AGENTS, Fleet, PARTS, ROUTERS};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Evaluations of each goal, at five seconds each, within which all is met when faults have stopped.
const EVALUATIONS: u64 = 36;
/// A run of this length meets every kind of fault that it drew.
const LONG: Duration = secs(20 * 60);
/// Unless `TRUED_TEST_CLIENTS` says otherwise.
const CLIENTS: u64 = 6;

/// A goal, a parameter of it, what that is as shipped, and here.
type Hurried = (&'static str, &'static str, &'static str, &'static str);
/// Scrubs, packings and removals of spare copies meet faults again and again: only while these last, or all would never rest.
const UPKEEP: [Hurried; 3] = [
    ("replicas-scrubbed", "age", "30d", "30s"),
    ("replicas-packed", "rest", "10m", "90s"),
    ("replicas-not-excess", "patience", "1h", "30s"),
];
/// A copy that was begun and that nobody wants any more, since an older one is back, is forgotten within the run.
const UNFINISHED: Hurried = ("changes-finish", "after", "1h", "30s");

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

#[test]
fn nothing_acknowledged_is_lost_whatever_fails() {
    if network::runs_inside("nothing_acknowledged_is_lost_whatever_fails") {
        return;
    }
    let seed = number("TRUED_TEST_SEED").unwrap_or_else(|| trued::clock::now().unsigned_abs() % 1_000_000);
    let lasts = secs(number("TRUED_TEST_FLEET").unwrap_or(30));
    let all = std::env::var_os("TRUED_TEST_ALL_FAULTS").is_some();
    println!("TRUED_TEST_SEED={seed}");
    let directory = tempfile::tempdir().expect("a directory");
    let clocks = support::process::faketime();
    let mut program =
        Program::draw(seed, all, |kind| faults::possible(kind, network::is_inside(), clocks.is_some()));
    println!("faults of this run: {:?}; not to be had here: {:?}", program.kinds, program.lacking);
    let clocks = clocks.filter(|_| program.kinds.contains(&faults::Kind::Clock));
    let stale_reads = seed.is_multiple_of(2);
    let Some(mut fleet) = Fleet::start(directory.path(), clocks, stale_reads) else {
        return eprintln!("skipped: no PostgreSQL or no Redis is installed");
    };
    let repositories = if lasts >= LONG { 12 } else { 8 };
    for n in 0..repositories {
        fleet.done(&["repo", "create", &format!("r{n}"), "--wanted", &WANTED.to_string()]);
    }
    hurry(&fleet, &UPKEEP, true);
    hurry(&fleet, &[UNFINISHED], true);
    let routers = (0..ROUTERS).map(|router| fleet.clone_url(router, "{}")).collect();
    let roots = (1..=AGENTS).map(|n| fleet.disk(n).join("root")).collect();
    let common = Common::new(routers, roots, repositories, stale_reads);
    // Until then fewer than all have a say in a push.
    all_whole(&fleet, &common, secs(120));
    let many = usize::try_from(number("TRUED_TEST_CLIENTS").unwrap_or(CLIENTS)).expect("few");
    let mut clients: Vec<Client> =
        (0..many).map(|n| Client::new(&common, n, directory.path(), seed)).collect();
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        let faults = std::thread::scope(|scope| {
            let pushing: Vec<_> = clients.iter_mut().map(|client| scope.spawn(|| client.run())).collect();
            let stop = StopAtEnd(&common);
            let faults = break_on(&mut fleet, &common, &mut program, lasts);
            drop(stop);
            for one in pushing {
                one.join().expect("a client");
            }
            faults
        });
        // The figures are told whatever comes of it.
        let healing = std::panic::AssertUnwindSafe(|| heals(&mut fleet, &common, &clients, faults.count()));
        if std::panic::catch_unwind(healing).is_err() {
            common.tell(format!("the fleet did not heal: see above; {}", unfinished(&fleet)));
        }
        faults
    }));
    if let Some(place) = std::env::var_os("TRUED_TEST_LOGS") {
        fleet.write_logs(std::path::Path::new(&place));
    }
    let faults = result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    let never: Vec<_> = program.kinds.iter().filter(|kind| !faults.begun.contains_key(kind)).collect();
    if lasts >= LONG && !never.is_empty() {
        common.tell(format!("these faults never were: {never:?}"));
    }
    sum_up(&common, &faults, seed);
}

/// The figures; what is wrong fails the test.
fn sum_up(common: &Common, faults: &Faults, seed: u64) {
    let wrong = common.wrong.lock().expect("no panic while held");
    let count = |number: &std::sync::atomic::AtomicU64| number.load(Ordering::Relaxed);
    let (reads, failed) = (count(&common.reads), count(&common.failed_reads));
    println!("faults by kind: {:?}", faults.begun);
    println!(
        "refused: {}, unknown: {}, reads: {reads}, of these failed: {failed}",
        count(&common.refused),
        count(&common.unknown)
    );
    let acknowledged = count(&common.acknowledged);
    println!("acknowledged: {acknowledged}, faults: {}, lost: {}, seed: {seed}", faults.count(), wrong.len());
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert!(acknowledged > 0 && faults.count() > 0, "nothing was shown");
}

/// Clients end however this ends.
struct StopAtEnd<'a>(&'a Common);

impl Drop for StopAtEnd<'_> {
    fn drop(&mut self) {
        self.0.over.store(true, Ordering::SeqCst);
    }
}

/// Has goals ask for what they ask in hours or weeks within seconds, or as they are shipped again.
fn hurry(fleet: &Fleet, goals: &[Hurried], is_on: bool) {
    for (goal, parameter, shipped, soon) in goals {
        let file = fleet.directory.join(format!("goals/{goal}.sql"));
        let text = std::fs::read_to_string(&file).expect("a goal");
        let (from, to) = if is_on { (shipped, soon) } else { (soon, shipped) };
        let changed = text.replace(&format!("{parameter} = {from}"), &format!("{parameter} = {to}"));
        assert_ne!(changed, text, "{goal} has another {parameter}");
        std::fs::write(&file, changed).expect("written");
    }
}

/// The program of faults, until its time is over; all are ended then.
fn break_on(fleet: &mut Fleet, common: &Common, program: &mut Program, lasts: Duration) -> Faults {
    let (mut faults, mut damage, began) = (Faults::default(), Damage::none(common), Instant::now());
    while began.elapsed() < lasts {
        let step = program.next();
        let next = Instant::now() + step.after;
        damage.look(fleet);
        while Instant::now() < next {
            std::thread::sleep(Duration::from_millis(100));
            faults.end(fleet, false);
        }
        for fallen in fleet.fallen() {
            common.tell(fallen);
        }
        faults.begin(fleet, &mut damage, step);
    }
    until("all faults can be ended", secs(120), || {
        faults.end(fleet, true);
        if faults.is_empty() { Ok(()) } else { Err("one goes on".to_owned()) }
    });
    faults
}

fn all_whole(fleet: &Fleet, common: &Common, within: Duration) {
    until("every copy is whole", within, || {
        (0..common.repositories).try_for_each(|repository| damage::whole(fleet, repository).map(drop))
    });
}

/// After the last fault: whole copies, goals met, references as the ledger allows, and nothing left over.
fn heals(fleet: &mut Fleet, common: &Common, clients: &[Client], faults: usize) {
    let began = Instant::now();
    let within = secs(5 * EVALUATIONS);
    for fallen in fleet.all_started() {
        common.tell(fallen);
    }
    fleet.all_count();
    all_whole(fleet, common, within);
    println!("whole after {:?}", began.elapsed());
    hurry(fleet, &UPKEEP, false);
    let asked = trued::clock::now();
    until("every goal is met", within, || fleet.met_since(asked));
    println!("every goal is met after {:?}", began.elapsed());
    // What was repaired since has changed nothing.
    all_whole(fleet, common, secs(30));
    for repository in 0..common.repositories {
        hold(fleet, common, clients, repository);
    }
    let open = "SELECT (SELECT count(*) FROM pushes WHERE state = 'open') + (SELECT count(*) FROM attempts) \
                + (SELECT count(*) FROM repositories WHERE write_lock_until > (SELECT now FROM clock))";
    until("nothing is left open", secs(30), || match fleet.postgres.ask("trued", open).as_str() {
        "0" => Ok(()),
        other => Err(other.to_owned()),
    });
    for place in (0..PARTS).rev() {
        fleet.process(place).signal("TERM");
        let code = fleet.process(place).ends(secs(30));
        if code != Some(0) {
            common.tell(format!("{} ended with {code:?}", fleet.name(place)));
        }
    }
    // None lasts longer than a minute, whatever the clock of its holder said.
    let leases = "SELECT count(*) FROM leases WHERE until > (SELECT now FROM clock) + 60000";
    let leases = fleet.postgres.ask("trued", leases);
    if leases != "0" {
        common.tell(format!("{leases} leases go on"));
    }
    for left in disks::left(&common.roots, faults) {
        common.tell(left);
    }
    for part in fleet.told_secrets() {
        common.tell(format!("the key of {part} stands in a log"));
    }
    let left = std::process::Command::new("pgrep").args(["-x", "git"]).output().expect("pgrep runs");
    if network::is_inside() && !left.stdout.is_empty() {
        common.tell(format!("git is left: {}", String::from_utf8_lossy(&left.stdout)));
    }
}

/// What is being done about findings that are still open, and what was: the last lines of a run are all that some logs keep.
fn unfinished(fleet: &Fleet) -> String {
    let attempts = "(SELECT goal, subject, state, progress FROM attempts LIMIT 10) UNION ALL \
                    (SELECT goal, subject, outcome, left(message, 200) FROM attempt_history \
                      WHERE finding_id IN (SELECT id FROM findings) ORDER BY id DESC LIMIT 10)";
    format!("attempts: {}", fleet.postgres.ask("trued", attempts))
}

/// What the copies of a repository hold in the end, against everything that clients know.
fn hold(fleet: &Fleet, common: &Common, clients: &[Client], repository: usize) {
    let copy = fleet.copies(&format!("r{repository}")).remove(0);
    let text = crate::support::source::references(&copy.path);
    let stands = |reference: &str| {
        // The first line is HEAD, which names the first branch pushed.
        let line = text.lines().skip(1).find(|line| line.split(' ').nth(1) == Some(reference));
        line.and_then(|line| line.split(' ').next()).map(ToOwned::to_owned)
    };
    for client in clients {
        for ((_, reference), register) in client.registers.iter().filter(|((of, _), _)| *of == repository) {
            let value = stands(reference);
            if !register.possible().contains(&value) {
                common.tell(format!("r{repository} {reference} ends as {value:?}: {register:?}"));
            }
        }
    }
    let chain = common.chains[repository].lock().expect("no panic while held");
    let seen = common.seen[repository].lock().expect("no panic while held");
    let last = stands(SHARED);
    let mut wrong = ledger::faults_of_chain(&chain, &last);
    wrong.extend(ledger::old_reads(&chain, &last, &seen, common.stale_reads));
    for wrong in wrong {
        common.tell(format!("r{repository} {SHARED}: {wrong}"));
    }
}
