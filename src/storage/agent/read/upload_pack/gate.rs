//! Holds git before it builds a pack, and writes the messages that the client sees meanwhile.
//!
//! Only a request that finds no free slot gets a gate, which is a `packObjectsHook` that waits on a
//! socket. At that point negotiation has ended and the side band is open, which is the only
//! position where every Git client accepts messages.

use std::io;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use trued_git::{GitCommand, pktline};
use trued_model::traffic::{Dimension, ExceededQuota, Resource};

use crate::traffic::admission::ShedReason;

/// Signals its arrival on descriptor 3, reads a thread count, and runs `git pack-objects`, whose
/// command line git appends.
pub(super) const HOOK: &str =
    r#"echo >&3 && read threads <&3 && set -- "$@" --threads="$threads" && exec 3>&- && exec"#;

/// An empty packet on the data band.
pub(super) const KEEPALIVE: Bytes = Bytes::from_static(pktline::KEEPALIVE);

/// The agent's end of the gate.
#[derive(Debug)]
pub(super) struct Gate(UnixStream);

impl Gate {
    /// Adds a gate to an `upload-pack` command.
    pub(super) fn install(command: GitCommand) -> io::Result<(GitCommand, Self)> {
        let (ours, theirs) = StdUnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let command = command.setting("uploadpack.packObjectsHook", HOOK).pass_fd(3, theirs.into());
        Ok((command, Self(UnixStream::from_std(ours)?)))
    }

    /// Waits until git reaches the gate. Returns `false` if git exits without building a pack.
    /// Cancel safe.
    pub(super) async fn arrival(&mut self) -> bool {
        matches!(self.0.read(&mut [0]).await, Ok(1))
    }

    /// Lets git continue with this many threads.
    pub(super) async fn open(mut self, threads: usize) {
        // A write fails when git has exited. Its exit status carries the reason.
        let _ = self.0.write_all(format!("{threads}\n").as_bytes()).await;
    }
}

/// Builds the progress packet that explains a wait. It names no user or address, because clients
/// with identical requests share it.
pub(super) fn waiting_packet(
    quota: Option<ExceededQuota>,
    ahead: usize,
    waited: Duration,
) -> Bytes {
    let cause = cause(quota);
    let seconds = waited.as_secs();
    let text = format!("trued: waiting for capacity ({seconds} s, {ahead} ahead): {cause}\n");
    // Band 2 carries progress messages.
    pktline::packet(format!("\x02{text}").as_bytes())
}

/// Explains why a request was shed.
pub(super) fn shed_message(quota: Option<ExceededQuota>, reason: ShedReason) -> String {
    format!("trued: request rejected: {}, and {reason}; try again later", cause(quota))
}

fn cause(quota: Option<ExceededQuota>) -> String {
    let Some(ExceededQuota { dimension, resource }) = quota else {
        return "the fileserver is busy".to_owned();
    };
    let holder = match dimension {
        Dimension::Repository => "this repository",
        Dimension::User => "this user",
        Dimension::Address => "this client address",
    };
    let resource = if resource == Resource::Cpu { "CPU" } else { resource.as_str() };
    format!("{holder} is over its {resource} quota")
}
