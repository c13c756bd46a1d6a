//! Sizes the send buffer of a socket.
//!
//! An auto-tuned buffer grows to megabytes and accepts data only when a third is free, so a slow
//! reader would hold kernel memory and appear stalled. But a small buffer limits the speed of a
//! distant reader, and wakes the sender so often that a clone costs a third more. So every buffer
//! starts small, and a few grow once their reader has proved to be fast.

use std::os::fd::AsFd;
use std::time::Duration;

use rustix::net::sockopt::set_socket_send_buffer_size;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// Sizes in bytes. Linux limits each to `net.core.wmem_max`, and then doubles it.
pub(super) const SMALL: usize = 256 << 10;
const LARGE: usize = 2 << 20;
/// A reader is fast if it accepts a large buffer's worth within this time.
const FAST: Duration = Duration::from_secs(1);

/// Limits the large buffers of this process.
static LARGE_BUFFERS: Semaphore = Semaphore::const_new(16);

pub(super) struct SendBuffer {
    since: Instant,
    /// Bytes written since then.
    written: usize,
    large: Option<SemaphorePermit<'static>>,
}

impl SendBuffer {
    pub(super) fn new() -> Self {
        Self { since: Instant::now(), written: 0, large: None }
    }

    pub(super) const fn is_large(&self) -> bool {
        self.large.is_some()
    }

    /// Call this between responses, so that an idle connection does not keep a large buffer.
    pub(super) fn reset(&mut self, socket: impl AsFd) {
        self.written = 0;
        self.large.take_if(|_| set_socket_send_buffer_size(socket, SMALL).is_ok());
    }

    pub(super) fn record_write(&mut self, socket: impl AsFd, bytes: usize) {
        if self.written == 0 {
            self.since = Instant::now();
        }
        self.written += bytes;
        if self.written < LARGE {
            return;
        }
        if self.large.is_none() && self.since.elapsed() <= FAST {
            let permit = LARGE_BUFFERS.try_acquire().ok();
            self.large = permit.filter(|_| set_socket_send_buffer_size(socket, LARGE).is_ok());
        }
        self.written = 0;
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_few_fast_readers_get_a_large_buffer() {
        let (socket, _peer) = UnixStream::pair().unwrap();
        let mut slow = SendBuffer::new();
        for _ in 0..8 {
            tokio::time::advance(FAST * 2).await;
            slow.record_write(&socket, LARGE / 2);
        }
        assert!(slow.large.is_none());

        let fast = |_| {
            let mut buffer = SendBuffer::new();
            buffer.record_write(&socket, LARGE);
            buffer
        };
        let mut buffers: Vec<_> = (0..20).map(fast).collect();
        assert!((1..=16).contains(&buffers.iter().filter(|it| it.large.is_some()).count()));
        buffers[0].reset(&socket);
        assert!(fast(0).large.is_some());
    }
}
