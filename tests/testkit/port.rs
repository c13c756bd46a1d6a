//! Allocates fixed ports that components can bind again after a restart.

use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::sync::Mutex;
use tokio::net::TcpSocket;

/// The ports to allocate, which lie below the kernel's ephemeral range.
const PORTS: Range<u16> = 20_000..32_000;
/// A process reserves a block of ports against other processes by listening on its first port.
const BLOCK_SIZE: u16 = 32;

/// The blocks that this process holds until it exits.
struct Reservation {
    guards: Vec<TcpListener>,
    unused: Range<u16>,
}

impl Reservation {
    fn add_block(&mut self) {
        let mut blocks: Vec<u16> = PORTS.step_by(BLOCK_SIZE.into()).collect();
        // Starting at a different block in each process avoids the ports of one that just exited,
        // whose children may still be running.
        let start = std::process::id() as usize % blocks.len();
        blocks.rotate_left(start);
        let reserve = |first| Some((first, TcpListener::bind((Ipv4Addr::LOCALHOST, first)).ok()?));
        let (first, guard) = blocks.into_iter().find_map(reserve).expect("no free block of ports");
        self.guards.push(guard);
        self.unused = first + 1..first + BLOCK_SIZE;
    }
}

/// Returns an unused port. No test receives it again while this process runs, so a restarted
/// component finds it free.
pub fn free_port() -> u16 {
    static RESERVATION: Mutex<Reservation> =
        Mutex::new(Reservation { guards: Vec::new(), unused: 0..0 });
    let mut reservation = RESERVATION.lock().expect("mutex poisoned");
    loop {
        if let Some(port) = reservation.unused.find(|port| is_free(*port)) {
            return port;
        }
        reservation.add_block();
    }
}

/// Checks a port by binding without listening. A child forked by another test inherits our sockets
/// until it execs, and an inherited listener would block the port's next user.
pub fn is_free(port: u16) -> bool {
    let socket = TcpSocket::new_v4().expect("create socket");
    socket.set_reuseaddr(true).expect("set SO_REUSEADDR");
    socket.bind((Ipv4Addr::LOCALHOST, port).into()).is_ok()
}
