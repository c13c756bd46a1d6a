//! Push events reach their receiver in order, whichever component fails.

use crate::push::{clone_with_commit, wait_for_identical_refs};
use serde_json::{Value, json};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex};
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_client, git_client_ok, output_text};
use trued_testkit::port::free_port;
use trued_testkit::source::small;
use trued_testkit::{secs, wait_until};

const SETTINGS: &str = "[goals]\nschedule = \"*/30 * * * * *\"\n[push]\nlease = \"3s\"\n\
                        [router]\nanonymous_reads = true\nanonymous_writes = true\n";

#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum Mode {
    #[default]
    Accepting,
    /// Closes the connection without a response.
    Down,
    /// Keeps the connection open without a response.
    Hung,
}

/// A CI system that fetches every announced commit, and always rejects the repository `poison`.
#[derive(Default)]
struct Receiver {
    mode: Mutex<Mode>,
    /// Every request about the repository `thing`, and how it was treated.
    requests: Mutex<Vec<(Mode, Value)>>,
}

impl Receiver {
    fn serve(&self, listener: &TcpListener, clone: &Path, url: &str) {
        let mut hung = Vec::new();
        for mut stream in listener.incoming().flatten() {
            let Some(event) = read_event(&stream) else { continue };
            let mut respond = |status: &str| {
                let head = "content-length: 0\r\nconnection: close";
                let _ = write!(stream, "HTTP/1.1 {status}\r\n{head}\r\n\r\n");
            };
            if event["repository"] == "poison" {
                respond("422 Unprocessable Entity");
                continue;
            }
            let mode = *self.mode.lock().unwrap();
            match mode {
                Mode::Accepting => {
                    let commit = event["refs"][0]["new"].as_str().expect("a commit");
                    git_client_ok(clone, &["fetch", "-q", url, commit]);
                    respond("200 OK");
                }
                Mode::Down => {}
                Mode::Hung => hung.push(stream),
            }
            self.requests.lock().unwrap().push((mode, event));
        }
    }

    fn set(&self, mode: Mode) {
        *self.mode.lock().unwrap() = mode;
    }

    fn wait_for(&self, mode: Mode, commit: &str, fleet: &TestFleet) {
        wait_until(&format!("{commit} is announced while {mode:?}"), secs(90), || {
            let requests = self.requests.lock().unwrap();
            let found = requests
                .iter()
                .any(|(treated, event)| *treated == mode && event["refs"][0]["new"] == commit);
            if found { Ok(()) } else { Err(format!("{requests:?}\n{}", fleet.logs())) }
        });
    }
}

/// Reads a request and verifies its signature. Returns `None` if the sender was killed meanwhile.
pub fn read_event(stream: &TcpStream) -> Option<Value> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let header = |prefix: &str| head.iter().find_map(|line| line.strip_prefix(prefix));
    let mut body = vec![0; header("content-length: ")?.parse().ok()?];
    reader.read_exact(&mut body).ok()?;
    let signature = header("trued-signature: ").expect("a signature");
    let seconds = signature[2..].split(',').next()?.parse().expect("a timestamp");
    assert_eq!(signature, trued_controller::webhooks::signature(b"s3cret", seconds, &body));
    let event: Value = serde_json::from_slice(&body).expect("JSON");
    assert_eq!(event["id"].as_str(), header("trued-delivery: "));
    Some(event)
}

fn commit(work_dir: &Path, message: &str) -> String {
    git(work_dir, &["commit", "-q", "--allow-empty", "-m", message]);
    git(work_dir, &["rev-parse", "HEAD"])
}

fn push(work_dir: &Path, message: &str) -> String {
    let id = commit(work_dir, message);
    git_client_ok(work_dir, &["push", "-q", "origin", "one"]);
    id
}

/// Pushes a new commit through the first router, which is killed at `point`.
fn push_into_crash(fleet: &TestFleet, work_dir: &Path, point: &str) -> String {
    let id = commit(work_dir, point);
    std::fs::write(fleet.failpoints_file(), point).expect("written");
    let url = format!("http://{}/thing.git", fleet.router_address(1));
    wait_until("the router reaches the failpoint", secs(60), || {
        let output = git_client(work_dir, &["push", "-q", &url, "one"]);
        assert!(!output.status.success(), "the router should exit at {point}");
        if fleet.failpoints_file().exists() { Err(output_text(&output)) } else { Ok(()) }
    });
    id
}

fn wait_for_refusal(fleet: &TestFleet, webhook: &str) {
    let command = ["webhook", "unsubscribe", webhook, "--reason", "a test", "--dry-run"];
    wait_until("a configured webhook cannot be unsubscribed", secs(60), || {
        let text = output_text(&fleet.run(&command));
        if text.contains("still delivers") { Ok(()) } else { Err(text) }
    });
}

#[test]
fn no_push_event_is_lost_whatever_fails() {
    let directory = tempfile::tempdir().expect("create directory");
    let dir = directory.path();
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind port");
    let key = dir.join("key");
    std::fs::write(&key, "s3cret\n").expect("written");
    let webhook = |name: &str, port: u16| {
        format!(
            "[webhooks.{name}]\nurl = \"http://127.0.0.1:{port}/hidden\"\nsecret_file = \"{}\"\n\
             events = [\"push\"]\n",
            key.display()
        )
    };
    let ci = webhook("ci", listener.local_addr().expect("an address").port());
    let dead = webhook("dead", free_port());
    let database = TestDatabase::sqlite(dir);
    let mut fleet = TestFleet::start(dir, &database.url, 3, &format!("{SETTINGS}{ci}{dead}"));
    fleet.policy().schedule(&["pushes-finish"], 5);
    fleet.policy().set_goal("events-delivered", &["param.after=1s"]);
    fleet.start_worker();
    for name in ["thing", "poison"] {
        let source = small(&dir.join("sources"), name, 2);
        fleet.run_ok(&["repo", "import", source.to_str().expect("text")]);
    }
    fleet.add_router("rt-1", &[]);
    let router = fleet.add_router("rt-2", &[]).git;
    let url = format!("http://{router}/thing.git");
    let work_dir = clone_with_commit(dir, &url, "one");
    git_client_ok(dir, &["init", "-q", "--bare", "ci.git"]);
    let receiver = Arc::new(Receiver::default());
    let server = Arc::clone(&receiver);
    let clone = dir.join("ci.git");
    std::thread::spawn(move || server.serve(&listener, &clone, &url));
    wait_for_refusal(&fleet, "ci");
    wait_for_refusal(&fleet, "dead");

    // Neither the dead webhook nor the rejected repository blocks these events.
    git_client_ok(&work_dir, &["push", "-q", &format!("http://{router}/poison.git"), "one"]);
    let first = push(&work_dir, "first");
    receiver.wait_for(Mode::Accepting, &first, &fleet);

    // An aborted push has no event. The next push recovers it.
    push_into_crash(&fleet, &work_dir, "push.quorum-voted");
    fleet.restart_router(1);
    fleet.routers[0].wait_until_ready(secs(60));
    receiver.set(Mode::Down);
    let retried = push(&work_dir, "retried");
    receiver.wait_for(Mode::Down, &retried, &fleet);

    // The controller dies during a delivery, and pushes continue without it.
    receiver.set(Mode::Hung);
    receiver.wait_for(Mode::Hung, &retried, &fleet);
    fleet.controller.as_mut().expect("running").kill();
    let unattended = push(&work_dir, "unattended");
    let recovered = push_into_crash(&fleet, &work_dir, "push.commits-acknowledged");
    fleet.kill_worker(0);
    receiver.set(Mode::Accepting);
    fleet.start_controller();
    receiver.wait_for(Mode::Accepting, &recovered, &fleet);

    // An agent dies during the commit.
    wait_for_identical_refs(|| fleet.replicas("thing"), 3);
    std::fs::write(fleet.failpoints_file(), "push.committing").expect("written");
    let degraded = push(&work_dir, "degraded");
    receiver.wait_for(Mode::Accepting, &degraded, &fleet);

    // Repeated deliveries are identical and adjacent.
    let mut events: Vec<Value> =
        receiver.requests.lock().unwrap().iter().map(|(_, event)| event.clone()).collect();
    events.dedup();
    let commits = [first, retried, unattended, recovered, degraded];
    assert_eq!(events.len(), commits.len(), "{events:#?}");
    let mut old = None;
    for (event, new) in events.iter().zip(&commits) {
        assert_eq!(event["refs"], json!([{ "name": "refs/heads/one", "old": old, "new": new }]));
        assert_eq!(event["event"], "push");
        assert_eq!(event["repository"], "thing");
        assert_eq!(event["pusher"], "anonymous");
        assert_eq!(event["truncated"], false);
        old = Some(new);
    }
    for field in ["version", "push_id"] {
        let values = events.iter().map(|event| event[field].as_i64().expect("a number"));
        assert!(values.is_sorted_by(|left, right| left < right), "{events:#?}");
    }

    wait_until("the goal reports both webhooks", secs(60), || {
        let text = fleet.run_unchecked(&[
            "goal",
            "evaluate",
            "--dry-run",
            "events-delivered",
            "-o",
            "json",
        ]);
        assert!(!text.contains("/hidden"), "the URL is a secret: {text}");
        let reported = text.contains("poison is undelivered: the receiver returned 422")
            && text.contains("webhook dead");
        if reported { Ok(()) } else { Err(text) }
    });
    assert_only_an_operator_discards_events(&mut fleet, &dead, &work_dir);
}

/// Restarts the controller without the webhook `dead`, which has six undelivered events.
fn assert_only_an_operator_discards_events(fleet: &mut TestFleet, section: &str, work_dir: &Path) {
    let file = fleet.directory.join("trued.toml");
    let settings = std::fs::read_to_string(&file).expect("read");
    std::fs::write(&file, settings.replace(section, "")).expect("written");
    fleet.restart_exited();
    let controller = fleet.controller.as_mut().expect("running");
    controller.signal("TERM");
    controller.wait_for_exit(secs(60));
    fleet.start_controller();
    push(work_dir, "unconfigured");
    let command = ["webhook", "unsubscribe", "dead", "--reason", "a test"];
    wait_until("the lease is released", secs(60), || {
        let text = output_text(&fleet.run(&[&command[..], &["--dry-run"]].concat()));
        if text.contains("events discarded: 7") { Ok(()) } else { Err(text) }
    });
    assert!(fleet.run_ok(&command).contains("is unsubscribed; events discarded: 7"));
    assert!(fleet.run_ok(&command).contains("is not subscribed"));
}
