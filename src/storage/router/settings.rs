//! The settings of a router.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use trued_model::hidden_refs::HiddenRefs;
use trued_model::permissions::Access;
use trued_model::settings::format::{
    address, base_url, boolean, count, duration, hidden_refs, http_url, list, optional, parsed,
    path, positive_duration, size, size_at_least, ssh_url, text,
};
use trued_model::settings_section;
use trued_model::units::ByteSize;
use trued_model::wire::read::CloneFilter;
use trued_object_store::StoreUrl;
use trued_runtime::listener::TrustedProxies;
use trued_runtime::memory::{self, MemoryBudget};

use crate::web_origin::WebOrigin;

/// A smaller budget would refuse ordinary requests.
const MIN_CLIENT_MEMORY: ByteSize = ByteSize::mib(64);

settings_section! {
    /// The `[router]` section.
    pub struct RouterSettings {
        /// Listen address for Git clients. Git sends credentials unencrypted over plain HTTP, so
        /// set `router.certificate`, use a TLS-terminating proxy, or listen on a trusted network.
        #[format(address())]
        listen: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 7070)),

        /// PEM file with the router's TLS certificate and intermediate certificates. Clients must
        /// then use TLS 1.2 or 1.3. Reloaded within seconds of a change. If empty, the router
        /// serves plain HTTP.
        #[format(optional(path()))]
        certificate: Option<PathBuf> = None,

        /// PEM file with the private key of `router.certificate`. May be the same file.
        #[format(optional(path()))]
        certificate_key: Option<PathBuf> = None,

        /// Addresses or CIDR blocks of reverse proxies in front of the router. For requests from
        /// these addresses, per-client limits use the rightmost address in `X-Forwarded-For` that
        /// is not a proxy. List only proxies that append to that header.
        #[format(TrustedProxies::format())]
        trusted_proxies: TrustedProxies = TrustedProxies::default(),

        /// Public base URL of the routers, such as `https://git.example`, shown by `repo show`. If
        /// empty, no clone URL is shown except under `trued up`. A router that allows anonymous
        /// access on loopback accepts only loopback names and this URL's host in the Host header.
        #[format(base_url())]
        url: String = String::new(),

        /// Exact origins, such as `https://app.example`, whose web pages may use Git, LFS and the
        /// content API. A page has anonymous access unless it sends a token. Empty disables CORS.
        #[format(list("origins", parsed("an origin")))]
        cors_origins: Vec<WebOrigin> = Vec::new(),

        /// Rack that this router is in. Reads prefer a healthy replica in the same rack. If empty,
        /// no rack is preferred.
        #[format(text())]
        rack: String = String::new(),

        /// Maximum concurrent requests per router. Further requests are rejected immediately with a
        /// retry hint. One user at one address can use up to 89%.
        #[format(count(1..=65_536))]
        max_concurrent_requests: usize = 2_048,

        /// Memory for everything that a router buffers for its clients, on all listeners. One user
        /// at one address can use up to 78%. Further requests are rejected with a retry hint. Set
        /// the service's `MemoryMax` to three times this size.
        #[format(size_at_least(MIN_CLIENT_MEMORY))]
        client_memory: ByteSize = ByteSize::new(memory::DEFAULT_CAPACITY as u64),

        /// Maximum time to the first byte of a read, across all retries. The default exceeds the
        /// time that a read can queue at an agent.
        #[format(positive_duration())]
        deadline: Duration = Duration::from_secs(15),

        /// Maximum time to the first byte from one replica while others remain to be tried. Git
        /// responds in milliseconds, or in a second with a million refs.
        #[format(positive_duration())]
        per_try_timeout: Duration = Duration::from_secs(4),

        /// Whether a ref listing that is slower than 99% of recent ones is also sent to another
        /// replica. This hides a frozen fileserver and adds at most 2% to the listings, plus two
        /// per second.
        #[format(boolean())]
        hedge_listings: bool = true,

        /// Load average at which a fileserver is used for reads only if no other replica is
        /// available.
        #[format(count(1..=10_000))]
        max_load_average: i64 = 32,

        /// Allowed partial clone filters. The default omits `sparse:oid`, which walks every tree.
        /// Empty disables partial clones.
        #[format(list("filter kinds", parsed("a filter kind")))]
        filters: Vec<CloneFilter> = vec![
            CloneFilter::BlobNone,
            CloneFilter::BlobLimit,
            CloneFilter::Tree,
            CloneFilter::ObjectType,
            CloneFilter::Combine,
        ],

        /// Refs hidden from Git clients, as in git's `transfer.hideRefs`: prefixes such as
        /// `refs/pull`. A leading `!` exposes a prefix again, and the last match wins. Hidden refs
        /// are not advertised, and pushes to them are rejected. The API can still update them.
        #[format(hidden_refs())]
        hide_refs: HiddenRefs = HiddenRefs::default(),

        /// Whether anonymous clients may read every repository.
        #[format(boolean())]
        anonymous_reads: bool = false,

        /// Whether anonymous clients may read and push to every repository. Intended for
        /// single-user machines.
        #[format(boolean())]
        anonymous_writes: bool = false,

        /// Whether the first authorized push to a new name creates the repository, with the
        /// replication factor from `policy.toml`.
        #[format(boolean())]
        auto_create: bool = false,

        /// Repositories that one user may create by pushing in any hour. Each router counts
        /// separately, in memory. Anonymous clients count as one user.
        #[format(count(1..=100_000))]
        auto_create_per_hour: usize = 100,

        /// URL of an external service that authorizes reads and pushes: 2xx allows, 403 and 404
        /// deny, and 401 asks for credentials. It receives clients' credentials, so use `https://`
        /// unless it is on loopback. Empty disables it. To let a forge authorize reads of its
        /// mirrors, and nothing else, use its Git URL:
        /// `…/{repository}.git/info/refs?service=git-upload-pack`.
        #[format(http_url())]
        authorizer: String = String::new(),

        /// How long authorizer responses are cached. A clone makes two or three requests. Revoked
        /// access remains usable for this long. 0s disables the cache.
        #[format(duration())]
        authorizer_cache: Duration = Duration::from_secs(10),

        /// How long after the authorizer last allowed a read the same credentials may still read
        /// that repository while the authorizer is down. It never applies after a denial.
        #[format(duration())]
        authorizer_grace: Duration = Duration::ZERO,

        /// How long running clones may continue during a router's shutdown.
        #[format(duration())]
        shutdown_grace: Duration = Duration::from_secs(30),
    }
    internal {
        /// How long a client may accept no response data before the router disconnects it.
        send_timeout: Duration = Duration::from_mins(5),

        /// The budget that `client_memory` sizes. The whole process shares it.
        memory: MemoryBudget = MemoryBudget::process(),
    }
}

impl RouterSettings {
    /// Returns the access of clients without credentials. If they have any, a router on loopback
    /// checks `Host` and `Origin`.
    pub const fn anonymous_access(&self) -> Option<Access> {
        if self.anonymous_writes {
            Some(Access::Write)
        } else if self.anonymous_reads {
            Some(Access::Read)
        } else {
            None
        }
    }

    /// Returns the base URL of a router that is bound to the given address.
    pub fn base_url(&self, bound_address: SocketAddr) -> String {
        let scheme = if self.certificate.is_some() { "https" } else { "http" };
        format!("{scheme}://{bound_address}")
    }
}

settings_section! {
    /// The `[ssh]` section.
    pub struct SshSettings {
        /// Listen address for Git clients that use SSH. Empty disables SSH. If the key is not set,
        /// `trued up` uses a free loopback port and reuses it on each start.
        #[format(optional(address()))]
        listen: Option<SocketAddr> = None,

        /// Public base URL for SSH, such as `ssh://git@git.example`, shown by `repo show`. If
        /// empty, no SSH URL is shown except under `trued up`.
        #[format(ssh_url())]
        url: String = String::new(),

        /// Private key files without a passphrase, such as the host keys of a previous server. All
        /// routers need the same keys. If empty, routers share an Ed25519 and an ECDSA key through
        /// the database.
        #[format(list("paths", path()))]
        host_keys: Vec<PathBuf> = Vec::new(),

        /// File of certificate authorities whose OpenSSH user certificates are accepted: one public
        /// key per line, after optional `read=PATTERN` and `write=PATTERN` words. Reloaded when it
        /// changes. Empty accepts no certificates. See `docs/reference/ssh-authentication.md`.
        /// Errors prevent startup. On reload, invalid lines are skipped and an unreadable file
        /// trusts no CA.
        #[format(optional(path()))]
        user_ca_file: Option<PathBuf> = None,

        /// File of revoked user keys, CA keys and certificates: one public key, SHA256 fingerprint
        /// or `id: KEY_ID` per line. Reloaded when it changes. Empty revokes nothing. Errors
        /// prevent startup. On reload, valid lines apply, and earlier revocations remain for as
        /// long as the file has an error.
        #[format(optional(path()))]
        revoked_keys_file: Option<PathBuf> = None,
    }
}

settings_section! {
    /// The `[route_cache]` section.
    #[derive(Copy)]
    pub struct RouteCacheSettings {
        /// How long reads are served from the route cache while the database is down. A majority of
        /// the replicas must respond. The router sees a rename, a removal or a revocation only if
        /// it has reached those replicas. 0s disables this. Pushes always need the database.
        #[format(duration())]
        max_stale: Duration = Duration::from_mins(5),
    }
}

settings_section! {
    /// The `[lfs]` section.
    pub struct LfsSettings {
        /// An external store for Git LFS objects, instead of the fileservers: an existing directory
        /// or `s3://BUCKET/PREFIX`. Routers, controllers and workers must all name the same one.
        #[format(optional(parsed("a path or a URL")))]
        url: Option<StoreUrl> = None,

        /// Maximum size of an LFS object that a Git client uploads; 0 means no limit. Imports,
        /// mirrors and restores are exempt.
        #[format(size())]
        max_object_size: ByteSize = ByteSize::gib(10),
    }
}
