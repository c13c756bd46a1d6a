//! Tests `SIGHUP`, as sent by `systemctl reload`, and recovery from panics in long-running loops.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::{secs, wait_until};

#[test]
fn sighup_reports_settings_needing_restart() {
    let directory = tempfile::tempdir().expect("create directory");
    let dir = directory.path();
    let engine = TestDatabase::sqlite(dir);
    let mut fleet = TestFleet::start(dir, &engine.url, 3, "");
    fleet.start_worker();
    fleet.workers[0].wait_until_ready(secs(60));
    fleet.add_router("rt-1", &[]);

    let edit = |file: &str, change: fn(&str) -> String| {
        let file = dir.join(file);
        let text = std::fs::read_to_string(&file).expect("read file");
        std::fs::write(&file, change(&text)).expect("written");
    };
    edit("trued.toml", |text| format!("{text}[worker]\nconcurrency = 3\n"));
    for component in fleet.controller.iter_mut().chain(&mut fleet.workers).chain(&mut fleet.routers)
    {
        component.signal("HUP");
        component
            .wait_for_output("these changes require a restart: worker.concurrency\n", secs(20));
    }
    fleet.agents[0].signal("HUP");
    fleet.agents[0].wait_for_output("no settings have changed since startup", secs(20));

    edit("trued.toml", |text| text.replace("concurrency", "concurency"));
    let worker = &mut fleet.workers[0];
    worker.signal("HUP");
    worker.wait_for_output("unknown key worker.concurency", secs(20));
    assert!(!worker.has_exited(), "{}", worker.logs());
}

#[test]
#[ignore = "runs with --full"]
fn accept_and_sighup_loops_survive_panics() {
    let directory = tempfile::tempdir().expect("create directory");
    let dir = directory.path();
    let mut fleet = TestFleet::start(dir, &TestDatabase::sqlite(dir).url, 1, "");
    let arm_panic =
        |at: &str| std::fs::write(dir.join("points"), format!("{at} panic")).expect("written");
    let api = fleet.url.trim_start_matches("http://").to_owned();
    let assert_survives = |point: &str, check: &dyn Fn() -> Result<(), String>| {
        arm_panic(point);
        wait_until(point, secs(30), || {
            let responded = check();
            if fleet.failpoints_file().exists() {
                Err("the failpoint was not reached".to_owned())
            } else {
                responded
            }
        });
    };
    assert_survives("client.accepted", &|| check_liveness(&api).map_err(|error| error.to_string()));
    assert_survives("client.accepted", &|| fleet.check_agent(1));
    arm_panic("sighup.received");
    let agent = &mut fleet.agents[0];
    agent.signal("HUP");
    agent.wait_for_output("the SIGHUP loop panicked", secs(20));
    wait_until("the next SIGHUP is handled", secs(30), || {
        agent.signal("HUP");
        if agent.logs().contains("no settings have changed") { Ok(()) } else { Err(agent.logs()) }
    });
}

fn check_liveness(address: &str) -> std::io::Result<()> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(secs(10)))?;
    write!(stream, "GET /livez HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    if response.contains("200 OK") { Ok(()) } else { Err(std::io::Error::other(response)) }
}
