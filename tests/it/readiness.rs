//! Restarting agents one at a time is safe if each waits for the previous one's `/readyz`.

use crate::clients::Clients;
use crate::probes::wait_for_response;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::port::free_port;
use trued_testkit::secs;
use trued_testkit::source::small;

/// On an overloaded machine, the default heartbeat timeout would mark running agents offline.
const SETTINGS: &str = "[goals]\nschedule = \"0 0 0 1 1 *\"\n\
                        [heartbeat]\ninterval = \"1s\"\ntimeout = \"30s\"\n\
                        [router]\nanonymous_reads = true\nanonymous_writes = true\n";

/// Stops an agent gracefully, and starts it again once it has missed pushes. Returns the port of
/// its probes.
fn restart(fleet: &mut TestFleet, number: usize, clients: &Clients) -> u16 {
    let agent = &mut fleet.agents[number - 1];
    agent.signal("TERM");
    assert_eq!(agent.wait_for_exit(secs(60)), Some(0), "{}", agent.logs());
    clients.wait_for_progress();

    let port = free_port();
    fleet.agent_environment =
        vec![("TRUED_TELEMETRY__METRICS_LISTEN".to_owned(), format!("127.0.0.1:{port}"))];
    fleet.restart_agent(number);
    port
}

#[test]
#[ignore = "runs with --full"]
fn no_client_fails_during_a_restart_gated_on_readiness() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let mut fleet = TestFleet::start(root, &TestDatabase::sqlite(root).url, 3, SETTINGS);
    let router = fleet.add_router("rt-1", &[]).git;
    let source = small(&root.join("sources"), "thing", 2);
    fleet.run_ok(&["repo", "import", source.to_str().unwrap()]);
    let urls = [format!("http://{router}/thing.git")];

    Clients::run(root, &urls, |clients| {
        // The second restart leaves a quorum only if the first agent has caught up.
        for number in 1..=2 {
            let port = restart(&mut fleet, number, clients);
            if number == 1 {
                // Nothing catches up without a worker.
                wait_for_response(port, "/readyz", &["503", "stale replica"]);
                fleet.start_worker();
            }
            wait_for_response(port, "/readyz", &["200 OK"]);
            let logs = fleet.agents[number - 1].logs();
            assert!(!logs.contains("without having caught up"), "{logs}");
        }
    });
}
