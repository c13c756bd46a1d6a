//! Checks what a network attacker can do to agent traffic: neither read it nor impersonate an
//! agent.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex};
use trued_model::grant::GRANT_HEADER;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_client_ok};
use trued_testkit::port::free_port;
use trued_testkit::process::trued;
use trued_testkit::up::{assert_healthy, check_healthy};
use trued_testkit::{history, secs, wait_until};

const SETTINGS: &str = "[goals]\nschedule = \"*/30 * * * * *\"\n[heartbeat]\ninterval = \"2s\"\n\
     [router]\nanonymous_reads = true\nanonymous_writes = true\n";
const BRANCH: &str = "confidential-branch";
/// Size of each committed file. It is far above the size of heartbeats and other small calls.
const FILE_BYTES: usize = 256 << 10;

/// The bytes sent in one direction of one connection.
struct RecordedStream {
    is_request: bool,
    bytes: Vec<u8>,
}

/// Records the traffic through any number of pass-through TCP proxies.
#[derive(Clone, Default)]
struct Capture(Arc<Mutex<Vec<RecordedStream>>>);

impl Capture {
    /// Starts a proxy that runs until the test process exits, and returns its address.
    fn proxy_to(&self, server: &str) -> String {
        let address = format!("127.0.0.1:{}", free_port());
        let listener = TcpListener::bind(&address).expect("bind port");
        let capture = self.clone();
        let server = server.to_owned();
        std::thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let Ok(server) = TcpStream::connect(&server) else { continue };
                capture.forward(&client, &server, true);
                capture.forward(&server, &client, false);
            }
        });
        address
    }

    /// Copies and records one direction of a connection in the background.
    fn forward(&self, from: &TcpStream, to: &TcpStream, is_request: bool) {
        let [mut from, mut to] = [from, to].map(|stream| stream.try_clone().expect("clone socket"));
        let _ = to.set_nodelay(true);
        let streams = Arc::clone(&self.0);
        std::thread::spawn(move || {
            let index = {
                let mut streams = streams.lock().expect("mutex poisoned");
                streams.push(RecordedStream { is_request, bytes: Vec::new() });
                streams.len() - 1
            };
            let mut buffer = vec![0; 64 << 10];
            while let Ok(length @ 1..) = from.read(&mut buffer) {
                streams.lock().expect("mutex poisoned")[index].bytes.extend(&buffer[..length]);
                if to.write_all(&buffer[..length]).is_err() {
                    break;
                }
            }
            let _ = to.shutdown(Shutdown::Write);
        });
    }

    /// Returns the number of bytes sent to the servers and the number received from them.
    fn totals(&self) -> [usize; 2] {
        let streams = self.0.lock().expect("mutex poisoned");
        [true, false].map(|is_request| {
            let matching = streams.iter().filter(|stream| stream.is_request == is_request);
            matching.map(|stream| stream.bytes.len()).sum()
        })
    }

    /// Runs an operation and checks that the proxies carried at least `uploads` files to the
    /// servers and `downloads` files from them.
    fn assert_carries(&self, what: &str, [uploads, downloads]: [usize; 2], run: impl FnOnce()) {
        let before = self.totals();
        run();
        // The last replica may still be receiving a push when the client returns.
        wait_until(&format!("the proxies have carried the {what}"), secs(30), || {
            let after = self.totals();
            let sent = after[0] - before[0];
            let received = after[1] - before[1];
            let is_carried = sent >= uploads * FILE_BYTES && received >= downloads * FILE_BYTES;
            if is_carried { Ok(()) } else { Err(format!("{sent} bytes sent, {received} received")) }
        });
    }

    fn contains(&self, needle: &[u8]) -> bool {
        let streams = self.0.lock().expect("mutex poisoned");
        streams.iter().any(|stream| stream.bytes.windows(needle.len()).any(|bytes| bytes == needle))
    }
}

/// Commits an incompressible file and returns a sample of it. zlib stores such data unchanged, so
/// the sample also occurs in packs.
fn commit_file(work_dir: &Path, name: &str) -> Vec<u8> {
    let mut content = vec![0; FILE_BYTES];
    blake3::Hasher::new().update(name.as_bytes()).finalize_xof().fill(&mut content);
    std::fs::write(work_dir.join(name), &content).expect("write file");
    git(work_dir, &["add", name]);
    git(work_dir, &["commit", "-q", "-m", name]);
    content[100..116].to_vec()
}

/// Waits until a repair has succeeded and the repository has `count` replicas that match `source`.
fn wait_for_repair(fleet: &TestFleet, repair: &str, source: &Path, count: usize) {
    wait_until(&format!("{repair} succeeds"), secs(120), || {
        let replicas = fleet.replicas("thing");
        let succeeded = history::attempts(&fleet.database_url)
            .iter()
            .any(|attempt| attempt.repair == repair && attempt.outcome == "succeeded");
        if succeeded && replicas.len() == count {
            check_healthy(&replicas, source)
        } else {
            Err(fleet.run_unchecked(&["why", "thing"]))
        }
    });
}

#[test]
fn agent_traffic_reveals_no_refs_objects_or_grants() {
    let directory = tempfile::tempdir().expect("create directory");
    let dir = directory.path();
    let mut fleet = TestFleet::start(dir, &TestDatabase::sqlite(dir).url, 0, SETTINGS);
    let agents = Capture::default();
    let clients = Capture::default();
    let add_agent = |fleet: &mut TestFleet, n: usize| {
        let address = format!("127.0.0.1:{}", free_port());
        fleet.add_agent_at(n, &address, &agents.proxy_to(&address));
    };
    for n in 1..=3 {
        add_agent(&mut fleet, n);
    }
    fleet.wait_until_countable();
    let url = format!("http://{}/thing.git", clients.proxy_to(&fleet.add_router("rt-1", &[]).git));
    fleet.start_worker();
    git(dir, &["init", "-q", "-b", BRANCH, "thing"]);
    let source = dir.join("thing");
    let push = || drop(git_client_ok(&source, &["push", "-q", &url, BRANCH]));

    let imported = commit_file(&source, "imported");
    agents.assert_carries("import", [3, 0], || {
        fleet.run_ok(&["repo", "import", source.to_str().expect("text")]);
    });
    assert_healthy(&fleet.replicas("thing"), &source, 3);
    let pushed = commit_file(&source, "pushed");
    agents.assert_carries("push", [3, 0], push);
    agents.assert_carries("clone", [0, 2], || {
        git_client_ok(dir, &["clone", "-q", "--bare", &url, "clone"]);
    });

    // A resync gets the objects of a missed push with `git fetch`.
    fleet.agents[2].kill();
    let missed = commit_file(&source, "missed");
    push();
    agents.assert_carries("resync", [0, 1], || {
        fleet.restart_agent(3);
        wait_for_repair(&fleet, "resync", &source, 3);
    });

    add_agent(&mut fleet, 4);
    fleet.wait_until_countable();
    agents.assert_carries("re-replication", [0, 3], || {
        fleet.run_ok(&["repo", "set", "thing", "--replicas", "4"]);
        wait_for_repair(&fleet, "re-replicate", &source, 4);
    });

    for (what, needle) in [
        ("ref name", BRANCH.as_bytes()),
        ("pack header", b"PACK\0\0\0\x02".as_slice()),
        ("imported file", imported.as_slice()),
        ("pushed file", pushed.as_slice()),
        ("resynced file", missed.as_slice()),
    ] {
        // This router serves plain HTTP, which shows that the search finds unencrypted data.
        assert!(clients.contains(needle), "the {what} is missing from the router's traffic");
        assert!(!agents.contains(needle), "the {what} was sent unencrypted");
    }
    let grant_prefix = URL_SAFE_NO_PAD.encode(r#"{"fleet":"#);
    for needle in [GRANT_HEADER, grant_prefix.as_str(), "/v1/repositories/"] {
        assert!(!agents.contains(needle.as_bytes()), "{needle} was sent unencrypted");
    }
}

#[test]
fn impersonated_agent_is_refused() {
    let directory = tempfile::tempdir().expect("create directory");
    let dir = directory.path();
    let mut fleet = TestFleet::start(dir, &TestDatabase::sqlite(dir).url, 1, SETTINGS);
    // The different capacity identifies this agent's status.
    fleet.add_agent_in(2, 2, "7GiB".to_owned());
    fleet.wait_until_countable();
    let show = |name: &str| fleet.json(&["fileserver", "show", name]);
    let before = show("fs-1");
    assert_ne!(before["capacity"], show("fs-2")["capacity"]);

    let impostor = fleet.endpoint(2);
    let mut set_url = trued();
    set_url.args(["fileserver", "set", "fs-1", "--agent-url", &impostor.url, "--url", &fleet.url]);
    let output = set_url.output().expect("run trued");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    wait_until("the fileserver is offline", secs(60), || {
        let shown = show("fs-1");
        for field in ["capacity", "empty_since"] {
            assert_eq!(shown[field], before[field], "the impostor's {field} was recorded");
        }
        if shown["health"] == "offline" { Ok(()) } else { Err(shown.to_string()) }
    });
    let mismatch = format!("key {} is not registered for this fileserver", impostor.keys[0]);
    wait_until("the controller logs the key mismatch", secs(30), || {
        let logs = fleet.logs();
        let is_logged =
            logs.lines().any(|line| line.contains("fs-1 is offline") && line.contains(&mismatch));
        if is_logged { Ok(()) } else { Err(logs) }
    });
    assert!(fleet.logs().contains("agent is running, but authentication failed"));
    assert_eq!(show("fs-2")["health"], "online");
}
