//! Checks that port allocation is safe while other tests spawn processes.

use std::net::TcpListener;
use std::process::Command;
use trued_testkit::port::{free_port, is_free};

#[test]
fn port_probe_does_not_leak_into_child_processes() {
    let port = free_port();
    std::thread::scope(|scope| {
        let starting = scope.spawn(|| {
            for _ in 0..200 {
                Command::new("true").status().expect("runs");
            }
        });
        while !starting.is_finished() {
            assert!(is_free(port));
        }
    });
    let _listener = TcpListener::bind(("127.0.0.1", port)).expect("the port should be free");
    assert!(!is_free(port));
}
