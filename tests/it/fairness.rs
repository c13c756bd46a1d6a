//! Checks that a client that holds all the connections, requests and memory that it can does not
//! stop other clients.

use crate::push::wait_for_identical_refs;
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::RouterAddresses;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_client, output_text};
use trued_testkit::process::Process;
use trued_testkit::source::small;
use trued_testkit::{secs, wait_until};

/// Both clients are anonymous, so only their addresses distinguish them.
const SETTINGS: &str = "[router]\nanonymous_reads = true\nanonymous_writes = true\n\
     max_concurrent_requests = 128\n[heartbeat]\ninterval = \"2s\"\ntimeout = \"5s\"\n";
/// More connections than the router accepts with these settings.
const ROUTER_FLOOD: usize = 600;
/// More connections than an agent accepts.
const AGENT_FLOOD: usize = 4_110;

/// Connects from 127.0.0.2 and sends `data`. The server may close the connection at any time.
fn attack(to: &str, data: &str) -> TcpStream {
    let socket = rustix::net::socket_with(
        AddressFamily::INET,
        SocketType::STREAM,
        SocketFlags::CLOEXEC,
        None,
    )
    .expect("create socket");
    rustix::net::bind(&socket, &SocketAddr::from(([127, 0, 0, 2], 0))).expect("bind");
    let _ = rustix::net::connect(&socket, &to.parse::<SocketAddr>().expect("address"));
    let mut stream = TcpStream::from(socket);
    let _ = stream.write_all(data.as_bytes());
    stream
}

/// Returns a request whose body stops after `start`.
fn stalled_request(host: &str, service: &str, start: &str) -> String {
    format!(
        "POST /thing.git/git-{service} HTTP/1.1\r\nHost: {host}\r\nContent-Length: 100000\r\n\
         Content-Type: application/x-git-{service}-request\r\n\r\n{start}"
    )
}

/// Sends a GET request as the attacker and returns the raw response.
fn get(host: &str, path: &str) -> String {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    let mut response = String::new();
    let _ = attack(host, &request).read_to_string(&mut response);
    response
}

fn expect_text(text: String, expected: &str) -> Result<(), String> {
    if text.contains(expected) { Ok(()) } else { Err(text) }
}

/// Returns each fileserver's health and the time of its last change.
fn health(fleet: &TestFleet) -> Vec<(String, i64)> {
    let state = |name: &str| {
        let shown = fleet.json(&["fileserver", "show", name]);
        (shown["health"].to_string(), shown["health_since"].as_i64().expect("health_since"))
    };
    ["fs-1", "fs-2", "fs-3"].map(state).into()
}

fn raise_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    assert!(maximum.is_none_or(|files| files >= 16_000), "this test needs `ulimit -Hn 16000`");
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("raise file limit");
}

fn peak_memory_mib(process: &Process) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid())).expect("read");
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("VmHWM");
    line.trim().trim_end_matches(" kB").parse::<u64>().expect("number") >> 10
}

/// Returns a POST request that lacks the last byte of its body.
fn unfinished(host: &str, path: &str, content_type: &str, body: &str) -> String {
    format!(
        "POST {path} HTTP/1.1\r\nHost: {host}\r\nContent-Type: {content_type}\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len() + 1
    )
}

#[test]
#[ignore = "runs with --full"]
fn unfinished_requests_keep_the_router_and_the_controller_below_one_gibibyte() {
    raise_file_limit();
    let directory = tempfile::tempdir().expect("create directory");
    let store = tempfile::tempdir().expect("create directory");
    let engine = TestDatabase::sqlite(directory.path());
    let settings = format!(
        "[router]\nanonymous_reads = true\nanonymous_writes = true\n[lfs]\nurl = \"{}\"\n",
        store.path().display()
    );
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 3, &settings);
    let source = small(directory.path(), "thing", 1);
    fleet.run_ok(&["repo", "import", source.to_str().expect("text")]);
    let RouterAddresses { git: router, metrics, .. } = fleet.add_router("rt-1", &[]);

    let command = format!("{} {} refs/heads/{}", "0".repeat(40), "1".repeat(40), "x".repeat(4_000));
    let commands = format!("{:04x}{command}", command.len() + 4).repeat(1_000);
    let content_type = "application/x-git-receive-pack-request";
    let push = unfinished(&router, "/thing.git/git-receive-pack", content_type, &commands);
    let mut held: Vec<_> = (0..20).map(|_| attack(&router, &push)).collect();
    let path = "/thing.git/info/lfs/objects/batch";
    let batch = unfinished(&router, path, "application/json", &" ".repeat(255 << 10));
    held.extend((0..5_000).map(|_| attack(&router, &batch)));

    let url = format!("http://{router}/thing.git");
    git(&source, &["commit", "-q", "--allow-empty", "-m", "new"]);
    for arguments in [["clone", "-q", &url, "../clone"], ["push", "-q", &url, "main"]] {
        let output = git_client(&source, &arguments);
        assert!(output.status.success(), "{}\n{}", output_text(&output), fleet.logs());
    }
    let exported = get(&metrics, "/metrics");
    assert!(exported.contains("trued_client_memory_refusals_total"), "{exported}");
    assert!(!exported.contains("trued_client_memory_refusals_total 0"), "{exported}");
    let peak = peak_memory_mib(&fleet.routers[0]);
    assert!(peak < 1_024, "the router reached {peak} MiB");
    held.clear();

    let api = fleet.url.trim_start_matches("http://");
    let form = "x".repeat((1 << 20) - 1);
    let login = unfinished(api, "/login", "application/x-www-form-urlencoded", &form);
    held.extend((0..1_100).map(|_| attack(api, &login)));
    fleet.run_ok(&["repo", "list"]);
    let peak = peak_memory_mib(fleet.controller.as_ref().expect("controller"));
    assert!(peak < 1_024, "the controller reached {peak} MiB");
}

#[test]
#[ignore = "runs with --full"]
fn greedy_client_does_not_stop_others_at_any_stage() {
    raise_file_limit();
    let directory = tempfile::tempdir().expect("create directory");
    let engine = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 3, SETTINGS);
    let source = small(directory.path(), "thing", 1);
    fleet.run_ok(&["repo", "import", source.to_str().expect("text")]);
    let RouterAddresses { git: router, metrics, .. } = fleet.add_router("rt-1", &[]);
    let url = format!("http://{router}/thing.git");
    let health_before = health(&fleet);
    // On a busy machine, a push may finish without its slowest replica.
    fleet.start_worker();
    // Git connects from 127.0.0.1 and gets one try.
    let clone_and_push = |stage: &str| {
        git(&source, &["commit", "-q", "--allow-empty", "-m", stage]);
        let clone = format!("../{stage}");
        for arguments in [["clone", "-q", &url, &clone], ["push", "-q", &url, "main"]] {
            let output = git_client(&source, &arguments);
            assert!(output.status.success(), "{stage}: {}\n{}", output_text(&output), fleet.logs());
        }
        wait_for_identical_refs(|| fleet.replicas("thing"), 3);
    };

    let command = format!("{} {} refs/heads/x\0report-status\n", "0".repeat(40), "1".repeat(40));
    let start = format!("{:04x}{command}0000PACK", command.len() + 4);
    let push = stalled_request(&router, "receive-pack", &start);
    let mut held: Vec<_> = (0..57).map(|_| attack(&router, &push)).collect();
    wait_until("agents reject the attacker's pushes", secs(30), || {
        held.push(attack(&router, &push));
        expect_text(get(&metrics, "/metrics"), "trued_push_tries_total{outcome=\"over-share\"}")
    });
    clone_and_push("stalled-pushes");

    let fetch = stalled_request(&router, "upload-pack", "0032want ");
    wait_until("the router rejects the attacker's requests", secs(30), || {
        held.extend((0..32).map(|_| attack(&router, &fetch)));
        expect_text(
            get(&router, "/thing.git/info/refs?service=git-upload-pack"),
            "anonymous at 127.0.0.2 has reached its share of router.max_concurrent_requests; try",
        )
    });
    clone_and_push("stalled-fetches");

    let keep_alive = format!("GET / HTTP/1.1\r\nHost: {router}\r\n\r\n");
    held.extend((0..ROUTER_FLOOD).map(|_| attack(&router, &keep_alive)));
    clone_and_push("idle-connections");

    // Half of these send nothing, and half the first byte of a request or a TLS handshake.
    held.extend((0..ROUTER_FLOOD).map(|n| attack(&router, ["", "G"][n % 2])));
    for agent in 1..=3 {
        held.extend((0..AGENT_FLOOD).map(|n| attack(fleet.address(agent), ["", "\x16"][n % 2])));
    }
    clone_and_push("silent-connections");

    let codes = fleet.json(&["status"])["health"]["codes"].to_string();
    assert!(!codes.contains("SATURATED") && !codes.contains("REQUESTS_FAILING"), "{codes}");
    assert_eq!(health(&fleet), health_before, "{}", fleet.logs());
    assert!(!fleet.logs().contains("marked offline"), "{}", fleet.logs());
    drop(held);
}
