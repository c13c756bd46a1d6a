//! Bounds the log lines that clients can cause, so that a flood neither fills the disk nor hides
//! the requests of other addresses.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::networks::host_network;

const WINDOW: Duration = Duration::from_mins(1);
const LINES_PER_ADDRESS: u32 = 100;
/// Also bounds the number of addresses that are tracked.
const LINES_IN_TOTAL: u32 = 1_000;

/// Limits one kind of log line to 100 per minute for each address, and 1,000 in total. Declare it
/// as a `static` beside the log statement.
#[derive(Debug, Default)]
pub struct LogLimit(Mutex<Window>);

#[derive(Debug, Default)]
struct Window {
    started: Option<Instant>,
    lines: u32,
    lines_by_address: BTreeMap<IpAddr, u32>,
    /// Lines dropped since the last one that was logged.
    suppressed: u64,
}

impl LogLimit {
    pub const fn new() -> Self {
        let window =
            Window { started: None, lines: 0, lines_by_address: BTreeMap::new(), suppressed: 0 };
        Self(Mutex::new(window))
    }

    /// Returns `None` if the line must be dropped. Otherwise returns the number of lines that were
    /// dropped since the last one, for the line's `suppressed` field.
    pub fn allow(&self, address: IpAddr) -> Option<u64> {
        let network = host_network(address);
        let mut window = self.0.lock();
        if window.started.is_none_or(|started| started.elapsed() >= WINDOW) {
            let suppressed = window.suppressed;
            *window = Window { started: Some(Instant::now()), suppressed, ..Window::default() };
        }
        let own_lines = window.lines_by_address.get(&network).copied().unwrap_or(0);
        if own_lines >= LINES_PER_ADDRESS || window.lines >= LINES_IN_TOTAL {
            window.suppressed += 1;
            return None;
        }
        window.lines += 1;
        window.lines_by_address.insert(network, own_lines + 1);
        Some(std::mem::take(&mut window.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    fn address(number: u32) -> IpAddr {
        Ipv4Addr::from_bits(number).into()
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_is_counted_and_hides_no_other_address() {
        let limit = LogLimit::new();
        assert_eq!((0..2_500).filter_map(|_| limit.allow(address(1))).count(), 100);
        assert_eq!(limit.allow(address(2)), Some(2_400));
        assert_eq!(limit.allow(address(1)), None);
        tokio::time::advance(WINDOW).await;
        assert_eq!(limit.allow(address(1)), Some(1));
    }

    #[tokio::test(start_paused = true)]
    async fn many_addresses_share_a_total() {
        let limit = LogLimit::new();
        assert_eq!((0..5_000).filter_map(|number| limit.allow(address(number))).count(), 1_000);
        assert_eq!(limit.0.lock().lines_by_address.len(), 1_000);
    }
}
