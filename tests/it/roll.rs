//! `trued fileserver roll` restarts a fleet without a failed client operation.

use crate::clients::Clients;
use rustix::fs::{CWD, Mode, mkfifoat};
use serde_json::json;
use std::path::{Path, PathBuf};
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::process::{Process, trued};
use trued_testkit::source::small;
use trued_testkit::{secs, wait_until};

/// With a yearly schedule, every evaluation in the test is an early one.
const SETTINGS: &str = "[goals]\nschedule = \"0 0 0 1 1 *\"\n[heartbeat]\ninterval = \"1s\"\n\
                        [router]\nanonymous_reads = true\nanonymous_writes = true\n";

/// Logs the fileserver, and ends like an `ssh` that lost its connection. The test restarts the
/// agent later, as a slow reboot would. Fails for a fileserver that has a marker file.
const SCRIPT: &str = "echo {name} >>\"$0\"; test -e \"$0.{name}\" && exit 1; exit 255";

fn log_path(fleet: &TestFleet) -> PathBuf {
    fleet.directory.join("rolled")
}

fn rolled(fleet: &TestFleet) -> String {
    std::fs::read_to_string(log_path(fleet)).unwrap().trim().replace('\n', " ")
}

fn start_roll(fleet: &TestFleet) -> Process {
    start_script(fleet, SCRIPT)
}

fn start_script(fleet: &TestFleet, script: &str) -> Process {
    let mut command = trued();
    command.args(["--url", &fleet.url, "fileserver", "roll", "--", "sh", "-c", script]);
    Process::start(command.arg(log_path(fleet)))
}

/// Restarts an agent once the roll waits for that, and calls `while_stopped` in between.
fn reboot(fleet: &mut TestFleet, roll: &mut Process, number: usize, while_stopped: impl FnOnce()) {
    roll.wait_for_output(&format!("fs-{number}: exit code 255"), secs(180));
    let agent = &mut fleet.agents[number - 1];
    agent.signal("TERM");
    agent.wait_for_exit(secs(90));
    while_stopped();
    fleet.restart_agent(number);
}

/// Like [`reboot`] for fs-1, whose first scan blocks on a FIFO until the roll has reported it.
fn reboot_with_slow_scan(fleet: &mut TestFleet, roll: &mut Process, while_stopped: impl FnOnce()) {
    let replica = fleet.replicas("thing").into_iter().map(|replica| replica.path).min().unwrap();
    let fifo = replica.ancestors().nth(3).unwrap().join("00/07/7.seen");
    let mut writer = None;
    reboot(fleet, roll, 1, || {
        while_stopped();
        std::fs::create_dir_all(fifo.parent().unwrap()).unwrap();
        mkfifoat(CWD, &fifo, Mode::RWXU).unwrap();
        writer = Some(std::fs::File::options().read(true).write(true).open(&fifo).unwrap());
    });
    roll.wait_for_output("fs-1: waiting: the agent is scanning its disk: 50 %", secs(180));
    assert_eq!(rolled(fleet), "fs-1");
    std::fs::remove_file(fifo).unwrap();
    drop(writer);
}

fn assert_finished(fleet: &TestFleet, roll: &mut Process, intents: &[&str]) {
    assert_eq!(roll.wait_for_exit(secs(180)), Some(0), "{}", roll.logs());
    let list = fleet.json(&["fileserver", "list"]);
    for (index, intent) in intents.iter().enumerate() {
        let server = &list["fileservers"][index];
        assert_eq!(server["intent"], *intent, "{server}");
        assert_eq!(server["labels"], json!({}), "{server}");
        assert!(server["maintenance"].is_null(), "{server}");
    }
}

fn import(fleet: &TestFleet, directory: &Path) {
    let source = small(&directory.join("sources"), "thing", 2);
    fleet.run_ok(&["repo", "import", source.to_str().unwrap()]);
}

fn skip_all(fleet: &TestFleet) {
    fleet.run_ok(&["fileserver", "label", "fs-1", "fs-2", "fs-3", "roll-skip"]);
}

/// A command that cannot start leaves no lease. The operator then takes over its fileserver.
fn fail_and_skip_the_rest(fleet: &TestFleet) {
    let roll = ["fileserver", "roll", "--", "/nonexistent"];
    let first = || fleet.json(&["fileserver", "list"])["fileservers"][0].clone();
    assert_eq!(fleet.run(&roll).status.code(), Some(1));
    assert!(first()["maintenance"].is_null(), "{}", first());
    assert_eq!(first()["labels"]["roll-quiesced"], "");

    fleet.run_ok(&["fileserver", "quiesce", "fs-1", "--reason", "bad RAM"]);
    skip_all(fleet);
    let report = fleet.run_ok(&roll);
    assert!(report.contains("rolled 0 fileservers"), "{report}");
    assert!(report.contains("skipped fs-1, which stays quiesced"), "{report}");
    assert_eq!(first()["labels"], json!({}), "no later roll returns it to service");
    fleet.run_ok(&["fileserver", "serve", "fs-1"]);
}

/// SIGTERM ends the command's children too. The resumed roll then obeys a skip while it waits.
fn interrupt_and_skip_the_rest(fleet: &TestFleet) {
    let script = "sleep 600 & echo $! >\"$0.pid\"; echo {name} sleeps; wait";
    let mut interrupted = start_script(fleet, script);
    // The roll's own log of the command has a semicolon after these words.
    interrupted.wait_for_output("fs-1 sleeps\n", secs(180));
    interrupted.signal("TERM");
    assert_eq!(interrupted.wait_for_exit(secs(60)), Some(1), "{}", interrupted.logs());
    let pid = std::fs::read_to_string(fleet.directory.join("rolled.pid")).unwrap();
    wait_until("the command's child has ended", secs(60), || {
        match std::fs::read_to_string(format!("/proc/{}/stat", pid.trim())) {
            Ok(stat) if !stat.contains(") Z ") => Err(stat),
            _ => Ok(()),
        }
    });

    let release = ["fileserver", "ok-to-stop", "fs-1", "--release"];
    fleet.run_ok(&release);
    fleet.run_ok(&["fileserver", "ok-to-stop", "fs-1", "--wait", "--reason", "new fans"]);
    let preview = fleet.run(&["fileserver", "roll", "--dry-run", "--", "true"]);
    assert_eq!(preview.status.code(), Some(4));
    assert!(String::from_utf8_lossy(&preview.stdout).contains("blocked by repository thing"));

    let mut waiting = start_script(fleet, script);
    waiting.wait_for_output("new fans", secs(60));
    skip_all(fleet);
    assert_eq!(waiting.wait_for_exit(secs(60)), Some(0), "{}", waiting.logs());
    assert!(waiting.logs().contains("rolled 0 fileservers"), "{}", waiting.logs());
    fleet.run_ok(&release);
    fleet.run_ok(&["fileserver", "serve", "fs-1"]);
}

#[test]
#[ignore = "runs with --full"]
fn no_push_or_clone_fails_during_a_roll() {
    let directory = tempfile::tempdir().unwrap();
    let engine = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 3, SETTINGS);
    fleet.start_worker();
    import(&fleet, directory.path());
    let url = format!("http://{}/thing.git", fleet.add_router("rt-1", &[]).git);
    Clients::run(directory.path(), &[url], |clients| {
        let mut roll = start_roll(&fleet);
        reboot_with_slow_scan(&mut fleet, &mut roll, || clients.wait_for_progress());
        for number in 2..=3 {
            reboot(&mut fleet, &mut roll, number, || clients.wait_for_progress());
        }
        assert_finished(&fleet, &mut roll, &["serve"; 3]);
    });
    assert_eq!(rolled(&fleet), "fs-1 fs-2 fs-3");
}

#[test]
fn roll_splits_a_rack_stops_at_a_failure_and_resumes() {
    let directory = tempfile::tempdir().unwrap();
    let engine = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 1, SETTINGS);
    // The first rack has two of the three replicas.
    fleet.add_agent_in(2, 1, "100GiB".to_owned());
    fleet.add_agent_in(3, 2, "100GiB".to_owned());
    fleet.wait_until_countable();
    fleet.start_worker();
    import(&fleet, directory.path());
    fail_and_skip_the_rest(&fleet);
    interrupt_and_skip_the_rest(&fleet);

    fleet.run_ok(&["fileserver", "quiesce", "fs-3"]);
    let marker = directory.path().join("rolled.fs-2");
    std::fs::write(&marker, "").unwrap();

    let mut failing = start_roll(&fleet);
    reboot(&mut fleet, &mut failing, 1, || {});
    assert_eq!(failing.wait_for_exit(secs(180)), Some(1), "{}", failing.logs());
    assert_eq!(rolled(&fleet), "fs-1 fs-2");

    std::fs::remove_file(&marker).unwrap();
    let mut resumed = start_roll(&fleet);
    resumed.wait_for_output("resuming with 2 fileservers left", secs(60));
    // Releasing saves the wait for the failed roll's lease to expire.
    fleet.run_ok(&["fileserver", "ok-to-stop", "fs-2", "--release"]);
    for number in [2, 3] {
        reboot(&mut fleet, &mut resumed, number, || {});
    }
    assert_finished(&fleet, &mut resumed, &["serve", "serve", "quiesce"]);
    assert_eq!(rolled(&fleet), "fs-1 fs-2 fs-2 fs-3");
}
