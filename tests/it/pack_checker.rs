//! The agent's pack checker as a real process: it is confined, and its death harms no push.

use crate::probes::wait_for_response;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use std::path::PathBuf;
use std::process::Command;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_client_ok};
use trued_testkit::port::free_port;
use trued_testkit::process::signal;
use trued_testkit::source::small;
use trued_testkit::{secs, wait_until};

/// The timeouts keep a busy test machine from looking like a failed fileserver.
const SETTINGS: &str = "[router]\nanonymous_reads = true\nanonymous_writes = true\n\
     per_try_timeout = \"30s\"\ndeadline = \"60s\"\n\
     [heartbeat]\ninterval = \"1s\"\ntimeout = \"30s\"\n";

/// One agent with one repository. The fleet has no worker, so no repair starts git.
struct Fixture {
    fleet: TestFleet,
    source: PathBuf,
    url: String,
    metrics_port: u16,
    _directory: tempfile::TempDir,
}

impl Fixture {
    fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let database = TestDatabase::sqlite(directory.path());
        let metrics_port = free_port();
        let mut fleet = TestFleet::start(directory.path(), &database.url, 0, SETTINGS);
        let address = format!("127.0.0.1:{metrics_port}");
        fleet.agent_environment.push(("TRUED_TELEMETRY__METRICS_LISTEN".to_owned(), address));
        fleet.add_configured_agent(1);
        fleet.wait_until_countable();
        let source = small(directory.path(), "thing", 2);
        fleet.policy().set(&["replication.minimum=1"]);
        fleet.run_ok(&["repo", "import", source.to_str().unwrap(), "--replicas", "1"]);
        let url = format!("http://{}/thing.git", fleet.add_router("rt-1", &[]).git);
        Self { fleet, source, url, metrics_port, _directory: directory }
    }

    fn push(&self, content: &[u8]) {
        std::fs::write(self.source.join("file"), content).unwrap();
        git(&self.source, &["commit", "-q", "-a", "--allow-empty", "-m", "more"]);
        git_client_ok(&self.source, &["push", "-q", &self.url, "main"]);
    }

    /// Returns the ID of the agent's only pack checker.
    fn checker(&self) -> i32 {
        let agent = self.fleet.agents[0].pid().to_string();
        let found = Command::new("pgrep").args(["-P", &agent, "-x", "trued-pack"]).output();
        String::from_utf8(found.unwrap().stdout).unwrap().trim().parse().unwrap()
    }

    fn wait_for_pushes(&self, outcome: &str, count: usize) {
        let labels = format!("task=\"push\",outcome=\"{outcome}\"");
        let line = format!("trued_agent_pack_checker_requests_total{{{labels}}} {count}\n");
        wait_for_response(self.metrics_port, "/metrics", &[&line]);
    }
}

fn read_proc(pid: i32, file: &str) -> String {
    std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default()
}

fn wait_for_exit(pid: i32) {
    wait_until("the pack checker has exited", secs(30), || {
        let line = read_proc(pid, "cmdline");
        if line.is_empty() { Ok(()) } else { Err(line) }
    });
}

#[test]
#[ignore = "runs with --full"]
fn checker_is_confined_and_replaced_and_ends_with_its_agent() {
    let mut fixture = Fixture::start();
    fixture.push(b"first");
    let idle = fixture.checker();
    assert_eq!(read_proc(idle, "environ"), "");
    let limits = read_proc(idle, "limits");
    let data = limits.lines().find(|line| line.starts_with("Max data size")).unwrap();
    assert!(data.contains(&(256 << 20).to_string()), "{limits}");

    signal(idle, "KILL");
    wait_for_exit(idle);
    fixture.push(b"second");
    fixture.wait_for_pushes("done", 2);

    // The pack is tiny, so the checker receives it and then crashes while inflating it.
    let one_page = Rlimit { current: Some(4096), maximum: Some(4096) };
    prlimit(Pid::from_raw(fixture.checker()), Resource::Data, one_page).unwrap();
    fixture.push(&vec![b'x'; 4 << 20]);
    fixture.wait_for_pushes("failed", 1);
    fixture.push(b"fourth");
    git(&fixture.fleet.replicas("thing")[0].path, &["fsck", "--full", "--strict"]);

    let orphan = fixture.checker();
    fixture.fleet.agents[0].kill();
    wait_for_exit(orphan);
}
