//! The read protocol between routers and agents: request headers, response frames and failure
//! reports.

use crate::checksum::Checksum;
use crate::keyword_enum;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The caller's remaining timeout for the first byte, in milliseconds. Each hop forwards a smaller
/// value.
pub const DEADLINE_HEADER: &str = "trued-deadline-ms";

/// Space-separated filter kinds that a fetch may use. If absent, no filters are allowed.
pub const FILTERS_HEADER: &str = "trued-filters";

/// Refs to omit from advertisements, as encoded by
/// [`crate::hidden_refs::HiddenRefs::to_header`].
pub const HIDE_REFS_HEADER: &str = "trued-hide-refs";

/// Requests a response made of [`Frame`]s. Without this header the response is plain Git smart
/// HTTP.
pub const FRAMED_HEADER: &str = "trued-framed";

/// The [`RefState`] that the router expects, as JSON. The agent refuses to list other refs unless
/// they result from a later push.
pub const REFS_HEADER: &str = "trued-refs";

/// Marks a worker's read, which bypasses the fetch cache and the client quotas.
pub const REPAIR_HEADER: &str = "trued-repair";

/// After more than this many bytes of git output, the router closes the connection instead of
/// reusing it, and the agent waits for that. If the agent closed first, its kernel could discard
/// the tail before a slow client needs it.
pub const ROUTER_CLOSES_AFTER: usize = 256 * 1024;

/// A version of a repository and the checksum of its refs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefState {
    /// The number of committed batches of pushes, starting at 1.
    pub version: i64,
    /// The checksum of all refs at that version.
    pub checksum: Checksum,
}

/// What a replica knows, for a router that has no database to ask.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionResponse {
    #[serde(flatten)]
    pub refs: RefState,
    /// The version of the repository's record, which rises with a rename or removal. 0 if the
    /// replica has none.
    #[serde(default)]
    pub record_version: i64,
}

/// The protocol of a read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ReadService {
    /// Clones, fetches and ref listings.
    #[default]
    UploadPack,
    /// `git archive --remote`.
    UploadArchive,
    /// A [`ContentQuery`](super::content::ContentQuery).
    Content,
}

impl ReadService {
    /// Returns the last segment of the service's URL.
    pub const fn name(self) -> &'static str {
        match self {
            Self::UploadPack => "git-upload-pack",
            Self::UploadArchive => "git-upload-archive",
            Self::Content => "content",
        }
    }

    /// Returns the content type of requests.
    pub const fn request_type(self) -> &'static str {
        match self {
            Self::UploadPack => "application/x-git-upload-pack-request",
            Self::UploadArchive => "application/x-git-upload-archive-request",
            Self::Content => "application/json",
        }
    }

    /// Returns the content type of responses.
    pub const fn result_type(self) -> &'static str {
        match self {
            Self::UploadPack => "application/x-git-upload-pack-result",
            Self::UploadArchive => "application/x-git-upload-archive-result",
            Self::Content => "application/octet-stream",
        }
    }
}

/// One unit of a framed response: a tag byte, a big-endian 64-bit length and the payload.
///
/// A complete response ends with exactly one [`Frame::Exit`]. This distinguishes a git failure from
/// a lost connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// Bytes to forward to the client.
    Data(Bytes),
    /// Git's result, encoded as JSON.
    Exit(Result<(), GitFailure>),
}

impl Frame {
    /// Maximum payload length in bytes.
    pub const MAX_PAYLOAD: usize = 4 << 20;

    /// The payload length that is cheapest to relay. With the frame's header and HTTP's chunk
    /// framing it fits in 64 KiB: four TLS records, one write and one read.
    pub const FULL_PAYLOAD: usize = (64 << 10) - 64;

    /// A longer payload is relayed without copying, and may be split on the way.
    const LONG_PAYLOAD: usize = 2 * Self::FULL_PAYLOAD;

    /// Encodes the frame. Each piece of a body becomes an HTTP chunk, and each chunk wakes a task
    /// in the router. That costs more than copying a payload, unless it is a long one.
    pub fn encode(self) -> impl Iterator<Item = Bytes> {
        let (tag, payload) = match self {
            Self::Data(data) => (b'D', data),
            Self::Exit(result) => (b'X', serde_json::to_vec(&result).unwrap_or_default().into()),
        };
        let mut first = [&[tag][..], &(payload.len() as u64).to_be_bytes()].concat();
        let second = if Self::is_long(tag, payload.len()) {
            Some(payload)
        } else {
            first.extend_from_slice(&payload);
            None
        };
        std::iter::once(first.into()).chain(second)
    }

    /// Whether a frame that starts so may be passed on in pieces.
    pub const fn is_long(tag: u8, length: usize) -> bool {
        tag == b'D' && length > Self::LONG_PAYLOAD
    }

    /// Decodes a frame. Returns `None` for an unknown tag or an invalid payload.
    pub fn decode(tag: u8, payload: Bytes) -> Option<Self> {
        match tag {
            b'D' => Some(Self::Data(payload)),
            b'X' => serde_json::from_slice(&payload).ok().map(Self::Exit),
            _ => None,
        }
    }
}

/// Looks up objects in a replica, whether or not a ref reaches them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InspectRequest {
    /// IDs of the objects to look for.
    pub objects: Vec<String>,
    /// Old and new object IDs of the ref updates to classify.
    pub updates: Vec<(String, String)>,
}

/// The response to an [`InspectRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InspectResponse {
    /// The objects that the replica lacks.
    pub missing: Vec<String>,
    /// For each update, whether the new commit lacks the old one in its history. `None` if either
    /// is missing or not a commit, or if the time ran out.
    pub forced: Vec<Option<bool>>,
}

/// A read that git did not complete. It never marks the fileserver offline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GitFailure {
    pub kind: FailureKind,
    /// Git's standard error, or the agent's reason for stopping git.
    pub reason: String,
}

/// How a read failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FailureKind {
    /// The request body was incomplete, too large or invalid gzip.
    BadBody,
    /// No replica can serve the request: it is invalid, or exceeds the memory limit of git.
    InvalidRequest,
    /// Git rejected the request in the protocol, for example for an unknown object. Healthy
    /// replicas can disagree: they keep different unreachable objects, and a push does not reach
    /// all of them at the same instant.
    Rejected,
    /// The replica lacks an object that a content query names by its ID. Another replica may have
    /// it. Clients ask for such objects routinely, so this is no evidence against the replica.
    UnknownObject,
    /// The replica's refs are unreadable, or differ from those in [`REFS_HEADER`].
    WrongRefs,
    /// Git was killed, timed out or ran out of resources.
    Interrupted,
    /// Git stopped running without waiting for a CPU or a disk. No request can cause that.
    Hung,
    /// Admission control shed the request. Another replica may have capacity.
    Overloaded,
    /// Git accepted the request and failed while producing the pack or archive, or it fails
    /// whatever the request is.
    Transfer,
    /// Any other non-zero exit.
    Other,
}

/// A router's report that a replica may be corrupt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "evidence", rename_all = "kebab-case")]
pub enum FailureReport {
    /// Another replica served the same request. The agent flags its replica for verification.
    ServedElsewhere,
    /// The request may be at fault. The agent flags its replica only if a read test fails too.
    Inconclusive,
}

keyword_enum!(
    /// A partial clone filter kind, using git's name.
    CloneFilter, "filter" {
        /// Omit all blobs.
        BlobNone = "blob:none",
        /// Omit blobs above a size.
        BlobLimit = "blob:limit",
        /// Omit trees beyond a depth.
        Tree = "tree",
        /// Include only paths matching a sparse-checkout list stored in the repository.
        SparseOid = "sparse:oid",
        /// Include only objects of one type.
        ObjectType = "object:type",
        /// A combination of filters, each of which must be allowed.
        Combine = "combine",
    }
);

impl CloneFilter {
    /// Formats filters as a header value.
    pub fn join(filters: &[Self]) -> String {
        filters.iter().map(|filter| filter.as_str()).collect::<Vec<_>>().join(" ")
    }

    /// Parses a header value, ignoring unknown filters.
    pub fn split(header: &str) -> Vec<Self> {
        header.split_whitespace().filter_map(|word| word.parse().ok()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_is_a_tag_a_length_and_a_payload() {
        let pieces = |payload: Bytes| Frame::Data(payload).encode().collect::<Vec<_>>();
        assert_eq!(pieces("NAK".into()), ["D\0\0\0\0\0\0\0\x03NAK"]);
        let long = Bytes::from(vec![1; 1 << 18]);
        assert_eq!(pieces(long.clone()), ["D\0\0\0\0\0\x04\0\0".into(), long]);
    }

    #[test]
    fn filter_header_round_trips_and_ignores_unknown_values() {
        assert_eq!(CloneFilter::split(&CloneFilter::join(CloneFilter::ALL)), CloneFilter::ALL);
        assert_eq!(
            CloneFilter::split("blob:none  -c core.x=y tree"),
            [CloneFilter::BlobNone, CloneFilter::Tree]
        );
        assert!(CloneFilter::split("").is_empty());
    }
}
