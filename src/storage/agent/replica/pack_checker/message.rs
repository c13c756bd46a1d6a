//! The messages between an agent and its pack checker. Both run the same executable, so the format
//! has no version.
//!
//! A message consists of the lengths of its header and body as big-endian `u32`, a JSON header, and
//! a binary body. Each request has one response.

use std::io::{self, Read};
use std::path::PathBuf;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use trued_model::wire::push::LfsPointer;
use trued_pack::{BlobMode, CommitPair, HashKind, NewPack, Push, TipChanges};

use super::DeclineReason;

const MAX_HEADER_BYTES: usize = 1 << 20;
/// Exceeds the largest pack that [`trued_pack`] writes, with its index.
pub(super) const MAX_BODY_BYTES: usize = 32 << 20;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Request {
    /// The absolute path of a replica's `objects` directory.
    pub(super) objects: PathBuf,
    pub(super) hash: HashKind,
    pub(super) task: Task,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Task {
    /// The body is the pushed pack.
    Accept {
        push: Push,
        /// As in [`Task::Ancestry`]. They do not affect whether the push is accepted.
        pairs: Vec<CommitPair>,
        /// Set if the answer needs the new LFS pointers.
        tip_changes: Option<TipChanges>,
    },
    LfsPointers {
        /// The object directory of a staged push.
        staged: Option<PathBuf>,
        tip_changes: TipChanges,
    },
    /// The stems of the packs, oldest first.
    Merge(Vec<String>),
    Peel(Vec<String>),
    ReadFile {
        commit: String,
        path: Vec<u8>,
        max_size: usize,
    },
    Ancestry {
        /// The object directory of a staged push.
        staged: Option<PathBuf>,
        pairs: Vec<CommitPair>,
    },
    /// The bodies of the rest and of their answers are in `postcard`'s format.
    PlanFetch,
    Recode,
    FindWholePack,
    Plumbing,
}

impl Task {
    pub(super) const fn name(&self) -> &'static str {
        match self {
            Self::Accept { .. } => "push",
            Self::LfsPointers { .. } => "lfs",
            Self::Merge(_) => "merge",
            Self::Peel(_) => "peel",
            Self::ReadFile { .. } => "file",
            Self::Ancestry { .. } => "ancestry",
            Self::PlanFetch => "fetch",
            Self::Recode => "recode",
            Self::FindWholePack => "fork",
            Self::Plumbing => "query",
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Response {
    pub(super) answer: Answer,
    /// The child's CPU time since its previous response.
    pub(super) cpu: Duration,
    /// The child's private resident memory without its cache, in bytes.
    pub(super) memory: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Answer {
    Declined(DeclineReason, String),
    /// The body is the answer.
    Encoded,
    Accepted {
        /// `None` if the push needs no pack.
        pack: Option<PackSummary>,
        ancestors: Vec<Option<bool>>,
        lfs_pointers: Vec<LfsPointer>,
    },
    LfsPointers(Vec<LfsPointer>),
    Merged(PackSummary),
    Peeled(Vec<Option<String>>),
    /// The body is the file's content.
    File {
        mode: BlobMode,
        id: String,
    },
    Ancestors(Vec<Option<bool>>),
}

/// Describes a body that is a pack, followed by its index.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PackSummary {
    pub(super) name: String,
    pub(super) pack_bytes: usize,
    pub(super) objects: u32,
}

impl PackSummary {
    pub(super) fn of(new: &NewPack) -> Self {
        Self { name: new.name.clone(), pack_bytes: new.pack.len(), objects: new.objects }
    }

    /// Returns `None` if this is malformed.
    pub(super) fn into_pack(self, mut body: Vec<u8>) -> Option<NewPack> {
        let Self { name, pack_bytes, objects } = self;
        // The name becomes part of a path.
        let is_safe = name.strip_prefix("pack-")?.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_safe || pack_bytes > body.len() {
            return None;
        }
        let index = body.split_off(pack_bytes);
        Some(NewPack { name, pack: body, index, objects })
    }
}

/// Builds a message in one buffer, so that one write wakes the receiver once.
pub(super) fn encode(header: &impl Serialize, body: &[&[u8]]) -> io::Result<Vec<u8>> {
    let header = serde_json::to_vec(header)?;
    let body_bytes: usize = body.iter().map(|part| part.len()).sum();
    let mut message = Vec::with_capacity(2 * size_of::<u32>() + header.len() + body_bytes);
    for length in [header.len(), body_bytes] {
        message.extend(u32::try_from(length).map_err(io::Error::other)?.to_be_bytes());
    }
    message.extend(header);
    for part in body {
        message.extend_from_slice(part);
    }
    Ok(message)
}

/// Reads the header and body of a message.
pub(super) fn read<T: DeserializeOwned>(from: &mut impl Read) -> io::Result<(T, Vec<u8>)> {
    let mut header = vec![0; read_length(from, MAX_HEADER_BYTES)?];
    let mut body = vec![0; read_length(from, MAX_BODY_BYTES)?];
    from.read_exact(&mut header)?;
    from.read_exact(&mut body)?;
    Ok((serde_json::from_slice(&header)?, body))
}

fn read_length(from: &mut impl Read, max: usize) -> io::Result<usize> {
    let mut bytes = [0; size_of::<u32>()];
    from.read_exact(&mut bytes)?;
    let length = usize::try_from(u32::from_be_bytes(bytes)).ok().filter(|length| *length <= max);
    length.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the message is too long"))
}
