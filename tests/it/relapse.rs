//! A copy that somebody damages again each time that it was mended.

use crate::busy::impatient;
use crate::seats::Over;
use crate::support::damage::add_a_reference;
use crate::support::door::Passes;
use crate::support::engine::Engine;
use crate::support::fleet::Fleet;
use crate::support::source::small;
use crate::support::up::are_whole;
use crate::support::{history, secs, until};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const SETTINGS: &str = "[goals]\nschedule = \"*/2 * * * * *\"\n[observe]\nperiod = \"2s\"\n";

#[test]
fn a_copy_that_is_spoilt_after_each_repair_gets_the_write_lock_and_then_a_person_and_holds_up_no_other() {
    let directory = tempfile::tempdir().expect("a directory");
    let engine = Engine::sqlite(directory.path());
    let mut fleet = Fleet::start(directory.path(), &engine.url, 2, SETTINGS);
    let door = fleet.add_agent_behind_door(3);
    fleet.all_online();
    impatient(&fleet);
    fleet.start_worker();
    let sources = directory.path().join("sources");
    let [spoilt, other] = ["spoilt", "other"].map(|name| {
        fleet.done(&["repo", "import", small(&sources, name, 2).to_str().expect("text")]);
        fleet.copies(name).into_iter().find(|copy| copy.fileserver == "fs-3").expect("a copy").path
    });
    // The question whether it is mended waits at the door until the writer has had its turn.
    door.set(Passes::Slowly);
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _ended = Over(&over);
        scope.spawn(|| {
            while !over.load(Ordering::Relaxed) {
                add_a_reference(&spoilt);
                door.push_ended();
                std::thread::sleep(Duration::from_millis(100));
            }
        });
        assert!(add_a_reference(&other));
        until("it is stuck", secs(300), || {
            let is_stuck = fleet.json(&["status"])["backlog"]["stuck"] == 1;
            if is_stuck { Ok(()) } else { Err(fleet.done_or_open(&["why", "spoilt"])) }
        });
    });
    assert_eq!(are_whole(&fleet.copies("other"), &sources.join("other")), Ok(()));
    let (shown, story) = (fleet.json(&["repo", "show", "spoilt"]), fleet.done_or_open(&["why", "spoilt"]));
    let mut ended = history::attempts(&engine.url);
    ended.retain(|one| shown["id"] == one.repository && one.repair == "resync" && one.outcome == "succeeded");
    let locked: Vec<bool> = ended.iter().map(|one| one.write_lock).collect();
    println!("{story}");
    assert_eq!((locked.iter().position(|one| *one), locked.len()), (Some(5), 12), "{locked:?}");
    assert!(shown["pushes_wait"].is_null(), "the lock was let go: {shown:#}");
    assert!(story.contains("stuck") && story.contains("does not have the definitive checksum"));
}
