//! Checks that routers and agents stream large transfers without buffering them.
//! `TRUED_TEST_MEBIBYTES` sets the size (1,024 for a full run).

use std::path::Path;
use std::time::Instant;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_client_with, output_text};
use trued_testkit::process::Process;
use trued_testkit::secs;
use trued_testkit::source::{heavy, small};

const SETTINGS: &str = "[goals]\nschedule = \"0 0 0 1 1 *\"\n[router]\nanonymous_reads = true\n\
     anonymous_writes = true\n[push]\nmax_object_size = \"10GiB\"\n";
/// Allowed memory growth per process, in MiB, for buffers and allocator overhead.
const MAX_GROWTH_MIB: u64 = 48;

/// Returns a process's peak RSS since the last reset, in MiB. It can fall a little, because the
/// kernel records it lazily.
fn peak(process: &Process) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid()))
        .expect("read process status");
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("missing VmHWM");
    let kib: u64 = line.trim().trim_end_matches(" kB").parse().expect("parse VmHWM");
    kib / 1024
}

fn reset_peak(process: &Process) {
    std::fs::write(format!("/proc/{}/clear_refs", process.pid()), "5").expect("reset peak RSS");
}

fn mebibytes() -> usize {
    std::env::var("TRUED_TEST_MEBIBYTES").ok().and_then(|text| text.parse().ok()).unwrap_or(64)
}

#[test]
#[ignore = "runs with --full"]
fn large_push_and_clone_use_bounded_memory() {
    let mebibytes = mebibytes();
    let directory = tempfile::tempdir().expect("create directory");
    let engine = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 3, SETTINGS);
    let source = small(&directory.path().join("sources"), "thing", 1);
    fleet.run_ok(&["repo", "import", source.to_str().expect("text")]);
    let router = fleet.add_router("rt-1", &[]).git;
    let url = format!("http://{router}/thing.git");
    let large = heavy(directory.path(), "large", mebibytes << 20);
    let assert_streams = |what: &str, work_dir: &Path, arguments: &[&str]| {
        let all: Vec<&Process> = fleet.routers.iter().chain(&fleet.agents).collect();
        for process in &all {
            reset_peak(process);
        }
        let before: Vec<u64> = all.iter().map(|process| peak(process)).collect();
        let started = Instant::now();
        let output = git_client_with(Path::new("git"), secs(1_200), work_dir, arguments);
        assert!(output.status.success(), "{}", output_text(&output));
        let took = started.elapsed();
        let growth: Vec<u64> =
            all.iter().zip(before).map(|(one, before)| peak(one).saturating_sub(before)).collect();
        println!(
            "{what} of {mebibytes} MiB took {took:.1?}; router and agent memory grew by \
             {growth:?} MiB"
        );
        assert!(growth.iter().all(|growth| *growth < MAX_GROWTH_MIB), "{growth:?}");
    };
    assert_streams("a push", &large, &["push", "-q", &url, "main:refs/heads/large"]);
    assert_streams(
        "a clone",
        directory.path(),
        &["clone", "-q", "--bare", "--single-branch", "-b", "large", &url, "clone"],
    );
    let tip = git(&large, &["rev-parse", "main"]);
    assert_eq!(git(&directory.path().join("clone"), &["rev-parse", "large"]), tip);
}

#[test]
#[ignore = "runs with --full"]
fn large_import_uses_bounded_memory() {
    let directory = tempfile::tempdir().expect("create directory");
    let engine = TestDatabase::sqlite(directory.path());
    let fleet = TestFleet::start(directory.path(), &engine.url, 2, SETTINGS);
    let large = heavy(directory.path(), "large", mebibytes() << 20);
    fleet.run_ok(&["repo", "create", "warm-up"]);

    let controller = fleet.controller.as_ref().expect("a controller");
    reset_peak(controller);
    let before = peak(controller);
    fleet.run_ok(&["repo", "import", large.to_str().expect("text")]);
    let growth = peak(controller).saturating_sub(before);
    assert!(growth < MAX_GROWTH_MIB, "the controller grew by {growth} MiB");
    // The command gets neither credentials nor a database.
    assert_eq!(fleet.json(&["inventory", "verify"])["compared"], 4);
}
