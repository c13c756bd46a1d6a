//! The requests of the Git service.

use std::net::IpAddr;
use std::sync::Arc;

use trued_db::serving::routing::Route;
use trued_model::mirror::MirroredPrefix;
use trued_model::wire::read::ReadService;
use trued_runtime::body::ByteStream;
use trued_runtime::fair_share::LimitReached;
use trued_runtime::memory::Account;

use super::context::RequestContext;
use super::{ContentCall, LfsCall, LfsRequest};
use crate::authorize::{Access, ClientCredentials};
use crate::route_cache::DatabaseDown;
use crate::target::{GitEndpoint, GitProgram};

/// One request of Git's stateless protocol.
pub struct GitRequest {
    /// The repository name as the client gave it, decoded and without surrounding slashes.
    pub name: String,
    /// The client's credentials, if it presented any.
    pub credentials: Option<ClientCredentials>,
    /// The client's IPv4 address or IPv6 network.
    pub address: IpAddr,
    /// The memory of the client's connection. The service assigns it to the authorized user.
    pub connection: Account,
    /// The requested protocol: `version=0`, `version=1` or `version=2`.
    pub protocol: Option<&'static str>,
    /// A signed routing override, not yet verified.
    pub route_override: Option<String>,
    pub call: GitCall,
}

/// A request whose client has the access that it requires.
pub(super) struct AuthorizedRequest {
    pub(super) context: RequestContext,
    /// The result of the lookup. `None` if the repository does not exist.
    pub(super) route: Result<Option<Arc<Route>>, DatabaseDown>,
    /// Set for a read of a name that no repository has, below a mirrored prefix.
    pub(super) prefix: Option<MirroredPrefix>,
    /// Whether the client may read only the upstream. `route` is then `None`.
    pub(super) is_upstream_only: bool,
    pub(super) call: GitCall,
    /// Set for a push that must be refused. Git shows the reason only in a status report.
    pub(super) shed: Option<LimitReached>,
}

/// Returns the highest version in a `Git-Protocol` header or a `GIT_PROTOCOL` variable. No other
/// part of the value is forwarded to git.
pub(crate) fn requested_protocol(value: &str) -> Option<&'static str> {
    let known = ["version=2", "version=1", "version=0"];
    known.into_iter().find(|version| value.split(':').any(|parameter| parameter == *version))
}

/// An operation on a repository.
pub enum GitCall {
    /// The advertisement of `upload-pack`. Before protocol 2 it starts with `# service=`.
    AdvertiseFetch,
    /// One request to `upload-pack` or `upload-archive`.
    Read {
        service: ReadService,
        body: ByteStream,
        /// Whether `body` is gzip-compressed.
        gzip: bool,
    },
    /// The advertisement of `receive-pack`, which starts with `# service=`.
    AdvertisePush,
    /// A push: commands, options and the pack, uncompressed. The stream must end with the pack.
    Push(ByteStream),
    Lfs(LfsRequest),
    Content(ContentCall),
}

impl GitCall {
    /// Returns the access that the operation requires.
    pub(crate) const fn access(&self) -> Access {
        match self {
            Self::AdvertiseFetch | Self::Read { .. } => Access::Read,
            Self::AdvertisePush | Self::Push(_) => Access::Write,
            Self::Lfs(request) => request.call.access(),
            Self::Content(call) => call.access,
        }
    }

    /// Returns whether a forge would understand the operation, and it only reads.
    pub(super) const fn is_relayable(&self) -> bool {
        matches!(
            self,
            Self::AdvertiseFetch
                | Self::Read { service: ReadService::UploadPack, .. }
                | Self::Lfs(LfsRequest { token: None, call: LfsCall::Batch(Access::Read, _), .. })
        )
    }

    /// Returns whether backpressure limits the operation. An LFS upload would hold its slot for
    /// minutes to write one row.
    pub(super) const fn is_write(&self) -> bool {
        match self {
            Self::AdvertiseFetch | Self::Read { .. } | Self::AdvertisePush | Self::Lfs(_) => false,
            Self::Push(_) => true,
            Self::Content(call) => call.is_write,
        }
    }

    /// Returns the operation without its body.
    pub(super) const fn endpoint(&self) -> GitEndpoint {
        match self {
            Self::AdvertiseFetch => GitEndpoint::Advertisement(GitProgram::UploadPack),
            Self::Read { service: ReadService::UploadPack, .. } => {
                GitEndpoint::Request(GitProgram::UploadPack)
            }
            Self::Read { service: ReadService::UploadArchive, .. } => {
                GitEndpoint::Request(GitProgram::UploadArchive)
            }
            Self::AdvertisePush => GitEndpoint::Advertisement(GitProgram::ReceivePack),
            Self::Push(_) => GitEndpoint::Request(GitProgram::ReceivePack),
            Self::Lfs(_) => GitEndpoint::Lfs,
            Self::Content(_) | Self::Read { service: ReadService::Content, .. } => {
                GitEndpoint::Content
            }
        }
    }
}
