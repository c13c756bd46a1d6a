//! The agent protocol, which is all that the agent and its RPC client share. [`calls`] declares
//! each call, and the other modules have its requests and responses. All connections use mutual
//! TLS.
//!
//! **Ref listings** start with `HEAD <oid>` or `HEAD ref:<target>`. Each ref follows as `<oid>
//! <name>` or `ref:<target> <name>`, sorted bytewise by name. Every line ends with a newline. Names
//! are raw bytes.
//!
//! **Long-running operations** respond with 200 immediately and then send one JSON
//! [`StreamMessage`] at least every second. The last line is `done` or `error`; a stream that ends
//! without either was interrupted. Disconnecting cancels the operation.
//!
//! **Deadlines**: a request may carry its remaining timeout in [`read::DEADLINE_HEADER`]. An
//! expired request is rejected before any work starts.
//!
//! **Errors** are an [`RpcError`] with a 4xx or 5xx status.

pub mod batch;
pub mod calls;
pub mod content;
mod description;
pub mod lfs;
pub mod push;
pub mod query;
pub mod read;
pub mod route;
pub mod scope;

mod copy;
mod error;
mod fork;
mod import;
mod inventory;
mod maintenance;
mod progress;
mod removal;
mod revocations;
mod status;
mod stored_replicas;
mod trust;

pub use copy::{
    CopyResponse, Manifest, ManifestBase, ManifestFile, ReplicaIdentity, ReplicateRequest,
    ResyncRequest, SalvageRequest,
};
pub use description::{DescriptionUpdate, MAX_DESCRIPTION_BYTES, description_digest};
pub use error::{RpcError, RpcErrorCode};
pub use fork::{ForkRequest, ForkResponse};
pub use import::{ImportRequest, ImportResponse, PackResponse};
pub use inventory::{
    InventoryEntry, InventoryPage, QuarantineEntry, QuarantinePage, StoredVersion,
};
pub use maintenance::{
    ChecksumRequest, ChecksumResponse, PackStats, PruneRequest, PruneResponse, RepackResponse,
    ScrubRequest, VerifyResponse,
};
pub use progress::{OperationProgress, StreamMessage};
pub use removal::{
    PurgeRequest, PurgeResponse, PurgeTarget, QuarantineRequest, QuarantineResponse,
};
pub use revocations::{
    LogPosition, MAX_REVOCATION_BYTES, REVOCATIONS_PER_CALL, RevocationExchange,
    RevocationLogStatus, RevocationPage,
};
pub use status::{AgentStatus, ReadinessReport};
pub use stored_replicas::{ContentsPage, EpochsResponse, StoredReplica};
pub use trust::{KeyList, SignedKeyList, TrustedComponents};
