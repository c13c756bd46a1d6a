//! The ports that tests are given are theirs, whatever other tests do meanwhile.

use crate::support::port::{free_port, is_free};
use std::net::TcpListener;
use std::process::Command;

#[test]
fn asking_whether_a_port_is_free_does_not_take_it_while_processes_are_started() {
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
    let _listener = TcpListener::bind(("127.0.0.1", port)).expect("it is free");
    assert!(!is_free(port));
}
