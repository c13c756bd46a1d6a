//! Ports for parts that are told where to listen, and that listen there again after their death.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU16, Ordering};
use tokio::net::TcpSocket;

/// How many ports a process of tests has to itself, the first of which says so.
const PORTS: u16 = 400;

/// A port that nothing listens on just now, from a range apart from the one that the kernel gives out. A part that is down
/// for a while finds its own free again: no other test of this process or another is given it before all others were.
pub fn free_port() -> u16 {
    static OURS: OnceLock<(u16, TcpListener)> = OnceLock::new();
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let (first, _) = OURS.get_or_init(|| {
        let mut firsts = (0..30).map(|range| 20_000 + range * PORTS);
        let held = |first| Some((first, TcpListener::bind((Ipv4Addr::LOCALHOST, first)).ok()?));
        firsts.find_map(held).expect("a range of ports that no other tests have")
    });
    let next = || first + 1 + NEXT.fetch_add(1, Ordering::Relaxed) % (PORTS - 1);
    std::iter::repeat_with(next).take(PORTS.into()).find(|port| is_free(*port)).expect("a free port")
}

/// Whether nothing listens there. It is asked without listening: a process that another test starts at that moment has every
/// socket of ours until its program is loaded, and one that listens would keep the port from whoever is given it.
pub fn is_free(port: u16) -> bool {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("an option of every socket");
    socket.bind((Ipv4Addr::LOCALHOST, port).into()).is_ok()
}
