//! Request smuggling tests: HTTP requests whose length a reverse proxy and the server could
//! interpret differently.

use crate::router::clone_url;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;
use tokio_rustls::rustls::ClientConfig;
use trued_testkit::mtls::{self, client_config, read_credentials};
use trued_testkit::secs;
use trued_testkit::up::LocalFleet;

/// Sends a raw request and reads until the connection closes or is idle for the given time.
fn send_raw(
    address: &str,
    tls: Option<&Arc<ClientConfig>>,
    idle_timeout: Duration,
    request: &str,
) -> String {
    let stream = TcpStream::connect(address).expect("connect");
    stream.set_read_timeout(Some(idle_timeout)).expect("set");
    match tls {
        Some(config) => exchange(mtls::wrap(stream, config), request),
        None => exchange(stream, request),
    }
}

fn exchange(mut stream: impl Read + Write, request: &str) -> String {
    stream.write_all(request.as_bytes()).expect("sent");
    let mut received = Vec::new();
    let mut buffer = [0; 4096];
    while let Ok(length @ 1..) = stream.read(&mut buffer) {
        received.extend(&buffer[..length]);
    }
    String::from_utf8_lossy(&received).into_owned()
}

/// A second request, which gets its own response if the server parses it.
const SMUGGLED: &str = "GET /thing.git/info/refs?service=git-upload-pack HTTP/1.1\r\n\
     Host: localhost\r\nConnection: close\r\n\r\n";

/// Sends an empty chunked body with the given framing headers, then the smuggled request. Returns
/// the response count and the raw output.
fn count_responses(
    address: &str,
    tls: Option<&Arc<ClientConfig>>,
    idle_timeout: Duration,
    framing: &str,
) -> (usize, String) {
    let head =
        format!("POST /thing.git/git-upload-pack HTTP/1.1\r\nHost: localhost\r\n{framing}\r\n");
    let received = send_raw(address, tls, idle_timeout, &format!("{head}0\r\n\r\n{SMUGGLED}"));
    (received.matches("HTTP/1.1 ").count(), received)
}

#[test]
fn raw_requests_are_framed_and_addressed_strictly() {
    let up = LocalFleet::quiet(&["--fileservers", "1"]);
    up.policy().set(&["replication.minimum=1"]);
    up.run_ok(&["repo", "create", "thing", "--replicas", "1"]);
    let router = clone_url(&up, "thing");
    let address = router.trim_start_matches("http://").split('/').next().expect("missing host");
    ambiguous_request_framing_is_rejected(&up, &router);
    expect_100_continue_is_honoured(address);
    local_fleet_rejects_rebound_hosts(address);
}

fn ambiguous_request_framing_is_rejected(up: &LocalFleet, router: &str) {
    let listed = up.json(&["fileserver", "list"]);
    let name = listed["fileservers"][0]["name"].as_str().expect("missing name").to_owned();
    let agent =
        up.json(&["fileserver", "show", &name])["url"].as_str().expect("missing url").to_owned();
    let keys = up.data().join("keys");
    let config = client_config(&read_credentials(&keys, "worker"), &read_credentials(&keys, &name));
    for (url, tls) in [(router, None), (agent.as_str(), Some(&config))] {
        let address = url.split('/').nth(2).expect("missing host");
        let (plain, received) =
            count_responses(address, tls, secs(30), "Transfer-Encoding: chunked\r\n");
        assert_eq!(plain, 2, "unambiguous pipelined requests should both be served: {received}");
        for ambiguous in [
            "Content-Length: 0\r\nContent-Length: 4\r\n",
            "Content-Length: +4\r\n",
            "Transfer-Encoding: chunked, identity\r\n",
            "Transfer-Encoding : chunked\r\n",
        ] {
            let (count, received) = count_responses(address, tls, secs(3), ambiguous);
            assert!(count <= 1, "{ambiguous:?} at {address}: two requests were read:\n{received}");
            let rejected = received.is_empty() || received.starts_with("HTTP/1.1 400");
            assert!(rejected, "{ambiguous:?} at {address}:\n{received}");
        }
        // The standard says which header wins here. The connection must then close, in case a proxy
        // used the other.
        for doubled in [
            "Content-Length: 4\r\nTransfer-Encoding: chunked\r\n",
            "Transfer-Encoding: chunked\r\nContent-Length: 4\r\n",
        ] {
            let (count, received) = count_responses(address, tls, secs(3), doubled);
            assert!(count <= 1, "{doubled:?} at {address}: two requests were read:\n{received}");
        }
    }
}

fn expect_100_continue_is_honoured(address: &str) {
    let mut stream = TcpStream::connect(address).expect("connect");
    stream.set_read_timeout(Some(secs(30))).expect("set");
    let head = "POST /thing.git/git-receive-pack HTTP/1.1\r\nHost: localhost\r\n\
         Expect: 100-continue\r\n\
         Content-Length: 4\r\nContent-Type: application/x-git-receive-pack-request\r\n\
         Connection: close\r\n\r\n";
    stream.write_all(head.as_bytes()).expect("sent");
    let mut received = [0; 25];
    stream.read_exact(&mut received).expect("read 100 Continue");
    assert_eq!(String::from_utf8_lossy(&received), "HTTP/1.1 100 Continue\r\n\r\n");
    // Git sends this probe to check that it may push.
    stream.write_all(b"0000").expect("sent");
    let mut rest = String::new();
    stream.read_to_string(&mut rest).expect("read response");
    assert!(rest.starts_with("HTTP/1.1 200"), "{rest}");
}

fn local_fleet_rejects_rebound_hosts(address: &str) {
    for (host, status) in [("evil.example", "HTTP/1.1 403"), (address, "HTTP/1.1 200")] {
        let request = format!(
            "GET /thing.git/info/refs?service=git-receive-pack HTTP/1.1\r\nHost: {host}\r\n\
             Connection: close\r\n\r\n"
        );
        let received = send_raw(address, None, secs(30), &request);
        assert!(received.starts_with(status), "{host}: {received}");
    }
}
