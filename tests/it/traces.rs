//! Checks that traces propagate across processes and reach an OTLP collector.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use trued_testkit::source::heavy;
use trued_testkit::up::LocalFleet;
use trued_testkit::{secs, wait_until};

/// The span fields that this test needs.
#[derive(Debug, Clone, PartialEq)]
struct Span {
    trace: Vec<u8>,
    id: Vec<u8>,
    parent: Vec<u8>,
    name: String,
}

/// Starts an OTLP collector that runs until the test process exits.
fn collector() -> (String, Arc<Mutex<Vec<Span>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind port");
    let address = format!("http://{}", listener.local_addr().expect("read local address"));
    let received: Arc<Mutex<Vec<Span>>> = Arc::default();
    let all = Arc::clone(&received);
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let all = Arc::clone(&all);
            std::thread::spawn(move || while handle_request(&stream, &all).is_some() {});
        }
    });
    (address, received)
}

/// Handles one request. Returns `None` when the connection closes.
fn handle_request(mut stream: &TcpStream, all: &Mutex<Vec<Span>>) -> Option<()> {
    let mut reader = BufReader::new(stream);
    let mut line = String::new();
    let mut length = 0;
    reader.read_line(&mut line).ok().filter(|read| *read > 0)?;
    assert!(line.starts_with("POST /v1/traces "), "{line}");
    while line.trim() != "" {
        line.clear();
        reader.read_line(&mut line).ok()?;
        if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().expect("parse content length");
        }
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body).ok()?;
    all.lock().expect("mutex poisoned").extend((0..body.len()).filter_map(|at| span(&body[at..])));
    stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").ok()
}

/// Tries to decode a span at the start of `bytes`: trace ID (field 1, 16 bytes), span ID (2, 8
/// bytes), parent (4) and name (5).
fn span(bytes: &[u8]) -> Option<Span> {
    let (trace, rest) = bytes.strip_prefix(&[0x0a, 16])?.split_at_checked(16)?;
    let (id, rest) = rest.strip_prefix(&[0x12, 8])?.split_at_checked(8)?;
    let (parent, rest) = match rest.strip_prefix(&[0x22, 8]) {
        Some(rest) => rest.split_at_checked(8)?,
        None => (&[][..], rest),
    };
    let (length, rest) = rest.strip_prefix(&[0x2a])?.split_first()?;
    let name = String::from_utf8(rest.get(..usize::from(*length))?.to_vec()).ok()?;
    Some(Span { trace: trace.to_vec(), id: id.to_vec(), parent: parent.to_vec(), name })
}

/// Whether the span's ancestors have these names, from its parent up to the root.
fn has_ancestors(all: &[Span], from: &Span, names: &[&str]) -> bool {
    let Some((name, ancestors)) = names.split_first() else { return from.parent.is_empty() };
    all.iter()
        .filter(|candidate| {
            candidate.trace == from.trace && candidate.id == from.parent && candidate.name == *name
        })
        .any(|candidate| has_ancestors(all, candidate, ancestors))
}

#[test]
fn trace_links_finding_to_git_processes() {
    let (address, received) = collector();
    let directory = tempfile::tempdir().expect("create directory");
    let file = directory.path().join("trued.toml");
    std::fs::write(&file, format!("[telemetry]\notlp = \"{address}\"\n")).expect("written");
    let up = LocalFleet::quiet(&["--fileservers", "4", "--config", file.to_str().expect("text")]);
    // A small replica is copied without git.
    let source = heavy(&up.sources(), "traced", 2 << 20);
    up.run_ok(&["repo", "import", source.to_str().expect("text")]);
    up.run_ok(&["repo", "set", "traced", "--replicas", "4"]);
    up.wait_until_goals_met(secs(90));
    wait_until("a git span is linked to a finding", secs(30), || {
        let all = received.lock().expect("mutex poisoned").clone();
        let ancestors = ["agent.request", "attempt.run", "finding.wait"];
        let found = all
            .iter()
            .any(|candidate| candidate.name == "git" && has_ancestors(&all, candidate, &ancestors));
        if found { Ok(()) } else { Err(format!("{all:#?}")) }
    });
}
