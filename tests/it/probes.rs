//! Every component can be scraped and probed on any address, and `trued config check` rejects what
//! startup rejects.

use crate::router::http_get;
use std::process::Output;
use trued_testkit::fleet::TestFleet;
use trued_testkit::port::free_port;
use trued_testkit::process::{Process, trued};
use trued_testkit::{secs, wait_until};

pub fn wait_for_response(port: u16, path: &str, expected: &[&str]) -> String {
    let mut response = String::new();
    wait_until(&format!("{path} contains {expected:?}"), secs(60), || {
        response = http_get(&format!("127.0.0.1:{port}"), path);
        let is_complete = expected.iter().all(|text| response.contains(text));
        if is_complete { Ok(()) } else { Err(response.clone()) }
    });
    response
}

#[test]
fn every_component_serves_probes_on_any_address() {
    let directory = tempfile::tempdir().expect("create directory");
    let url = format!("sqlite:{}", directory.path().join("trued.db").display());
    let [controller, worker, router, agent] = std::array::from_fn(|_| free_port());
    let settings =
        format!("telemetry.metrics_listen = '0.0.0.0:{controller}'\nheartbeat.interval = '1s'\n");
    let listen_on =
        |port| ("TRUED_TELEMETRY__METRICS_LISTEN".to_owned(), format!("0.0.0.0:{port}"));
    let mut fleet = TestFleet::start(directory.path(), &url, 0, &settings);
    fleet.agent_environment.push(listen_on(agent));
    fleet.add_configured_agent(1);
    fleet.environment.push(listen_on(worker));
    fleet.start_worker();
    // `add_router` would replace the metrics address.
    let credentials = directory.path().join("rt-1.json");
    let created = fleet.run_ok(&["component", "add", "router", "rt-1"]);
    std::fs::write(&credentials, created).expect("written");
    let mut command = trued();
    command.args(["router", "--listen", "127.0.0.1:0", "--database-url", &url, "--credentials"]);
    command.arg(credentials).env("TRUED_TELEMETRY__METRICS_LISTEN", format!("0.0.0.0:{router}"));
    let _router = Process::start(&mut command);

    for (port, metric) in [
        (controller, "trued_fileservers{"),
        (worker, "trued_database_up 1"),
        (router, "trued_router_reads_running 0"),
        (agent, "trued_agent_ready 1"),
    ] {
        wait_for_response(port, "/livez", &["200 OK"]);
        wait_for_response(port, "/readyz", &["200 OK"]);
        wait_for_response(port, "/metrics", &["200 OK", metric]);
        wait_for_response(port, "/api/v1/status", &["404 Not Found"]);
    }
    let traffic = "trued_fileserver_requests_total{fileserver=\"fs-1\"";
    let metrics = wait_for_response(agent, "/metrics", &[traffic, "trued_agent_disk_free_bytes"]);
    assert!(!metrics.contains("trued_database_up"), "an agent has no database: {metrics}");

    std::fs::remove_file(directory.path().join("fs-1/fleet.json")).expect("removed");
    wait_for_response(agent, "/readyz", &["503", "the root directory is gone"]);
    wait_for_response(agent, "/metrics", &["trued_agent_ready 0"]);
    wait_for_response(agent, "/livez", &["200 OK"]);
}

#[test]
#[ignore = "runs with --full"]
fn check_and_startup_report_the_same_error() {
    let directory = tempfile::tempdir().expect("create directory");
    let file = directory.path().join("trued.toml");
    let run = |arguments: &[&str]| -> Output {
        let mut command = trued();
        command.current_dir(directory.path()).arg("--config").arg(&file).args(arguments);
        command.output().expect("runs")
    };
    for (role, setting, expected) in [
        ("controller", "http.listen = '0.0.0.0:7080'", "requires http.certificate"),
        ("controller", "telemetry.metrics_listen = '0.0.0.0:7080'", "both use port 7080"),
        ("worker", "redis.url = 'redis://host/not-a-number'", "invalid Redis URL"),
        ("router", "redis.routing_map = true", "redis.url is empty"),
        ("router", "router.certificate = '/nonexistent'", "must be set together"),
        ("router", "ssh.host_keys = ['/nonexistent']", "ssh.host_keys"),
        ("router", "ssh.user_ca_file = '/nonexistent'", "/nonexistent"),
        ("router", "jwt.issuers_file = '/nonexistent'", "jwt.issuers_file"),
        ("controller", "jwt.issuers_file = '/nonexistent'", "jwt.issuers_file"),
        ("router", "push.pre_receive_hook = '/nonexistent'", "push.pre_receive_hook"),
        ("agent", "agent.fsck = 'nonsense=ignore'", "agent.fsck is invalid"),
    ] {
        std::fs::write(&file, setting).expect("written");
        let checked = run(&["config", "check"]);
        let printed = String::from_utf8_lossy(&checked.stderr);
        assert_eq!(checked.status.code(), Some(2), "{setting}: {printed}");
        assert!(printed.contains(expected), "{setting}: {printed}");

        let mut start = vec![if role == "controller" { "serve" } else { role }];
        start.extend(["--credentials", "credentials.json"]);
        if role == "agent" {
            start.extend(["--root", "root", "--listen", "127.0.0.1:0"]);
        }
        for arguments in [&start[..], &["up"], &["config", "check", role]] {
            let output = run(arguments);
            assert_eq!(String::from_utf8_lossy(&output.stderr), printed, "{arguments:?}");
            assert_eq!(output.status.code(), Some(2), "{setting}: {arguments:?}");
        }
        // Hosts may share the file without sharing the paths in it.
        let other = if role == "agent" { "router" } else { "agent" };
        assert!(run(&["config", "check", other]).status.success(), "{setting}");
    }
    assert_eq!(std::fs::read_dir(directory.path()).expect("list directory").count(), 1);
}

#[test]
fn check_with_connect_writes_to_the_stores() {
    let store = tempfile::tempdir().expect("create directory");
    let check = || {
        let mut command = trued();
        command.args(["config", "check", "--connect"]).env("TRUED_BACKUP__URL", store.path());
        command.output().expect("runs")
    };
    let output = check();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(printed.contains("backup.url accepts writes"), "{output:?}");
    assert_eq!(std::fs::read_dir(store.path()).expect("list directory").count(), 0);

    // Permissions do not stop root, but a directory in the object's place does.
    std::fs::create_dir_all(store.path().join("trued-config-check/x")).expect("create directory");
    let output = check();
    assert_eq!(output.status.code(), Some(5), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("cannot write to backup.url"));

    std::fs::remove_dir_all(store.path()).expect("removed");
    assert_eq!(check().status.code(), Some(5));
    assert!(!store.path().exists());
}
