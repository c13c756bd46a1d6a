//! Allocates fixed ports that components can bind again after a restart.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU16, Ordering};
use tokio::net::TcpSocket;

/// Size of each test process's port range. The process binds the first port to reserve the range.
const RANGE_SIZE: u16 = 400;

/// Returns an unused port outside the kernel's ephemeral range. It is not handed out again until
/// the whole range has been used, so a restarted component finds it free.
pub fn free_port() -> u16 {
    static RESERVED_RANGE: OnceLock<(u16, TcpListener)> = OnceLock::new();
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let (first, _) = RESERVED_RANGE.get_or_init(|| {
        let mut range_starts = (0..30).map(|range| 20_000 + range * RANGE_SIZE);
        let try_reserve =
            |first| Some((first, TcpListener::bind((Ipv4Addr::LOCALHOST, first)).ok()?));
        range_starts.find_map(try_reserve).expect("no free port range")
    });
    let next = || first + 1 + NEXT.fetch_add(1, Ordering::Relaxed) % (RANGE_SIZE - 1);
    std::iter::repeat_with(next)
        .take(RANGE_SIZE.into())
        .find(|port| is_free(*port))
        .expect("no free port")
}

/// Checks a port by binding without listening. A child forked by another test inherits our sockets
/// until it execs, and an inherited listener would block the port's next user.
pub fn is_free(port: u16) -> bool {
    let socket = TcpSocket::new_v4().expect("create socket");
    socket.set_reuseaddr(true).expect("set SO_REUSEADDR");
    socket.bind((Ipv4Addr::LOCALHOST, port).into()).is_ok()
}
