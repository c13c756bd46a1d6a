//! Router settings.

use super::ConfigReader;
use crate::layers::ConfigError;
use crate::value;
use trued_model::hidden_refs::HiddenRefs;
use trued_model::wire::read::CloneFilter;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// The `router.*` keys.
#[derive(Debug, Clone)]
pub struct RouterConfig {
    /// Listen address for Git clients.
    pub listen: SocketAddr,
    /// TLS certificate file.
    pub certificate: Option<PathBuf>,
    /// TLS private key file.
    pub certificate_key: Option<PathBuf>,
    /// Address of the health and metrics endpoints.
    pub metrics_listen: Option<SocketAddr>,
    /// Public base URL of the routers. Empty if unset.
    pub url: String,
    /// The router's rack. Empty if unset.
    pub rack: String,
    /// Maximum concurrent requests.
    pub max_concurrent_requests: usize,
    /// Maximum time to the first byte of a read.
    pub deadline: Duration,
    /// Timeout for one replica while others remain to be tried.
    pub per_try_timeout: Duration,
    /// Load average at which a fileserver becomes the last choice.
    pub max_load_average: u32,
    /// How long reads are served from the route cache while the database is down.
    pub route_cache_max_stale: Duration,
    /// Number of repositories in the route cache.
    pub route_cache_capacity: usize,
    /// Allowed partial clone filters.
    pub filters: Vec<CloneFilter>,
    /// Refs hidden from Git clients.
    pub hidden_refs: HiddenRefs,
    /// How long a client may accept no response data before it is disconnected.
    pub send_timeout: Duration,
    /// Whether anonymous clients may read.
    pub anonymous_reads: bool,
    /// Whether anonymous clients may also push.
    pub anonymous_writes: bool,
    /// Replication factor for repositories created by their first push. 0 disables automatic
    /// creation.
    pub auto_create_replicas: u32,
    /// Path of the token file.
    pub token_file: Option<PathBuf>,
    /// URL of the external authorizer. Empty if there is none.
    pub authorizer: String,
    /// How long authorizer responses are cached.
    pub authorizer_cache: Duration,
    /// How long running clones may continue during shutdown.
    pub shutdown_grace: Duration,
}

impl RouterConfig {
    /// Returns the base URL of a router that is bound to the given address.
    #[must_use]
    pub fn base_url(&self, bound_address: SocketAddr) -> String {
        let scheme = if self.certificate.is_some() { "https" } else { "http" };
        format!("{scheme}://{bound_address}")
    }
}

impl ConfigReader<'_> {
    pub(super) fn router(&self) -> Result<RouterConfig, ConfigError> {
        let text = |key: &str| self.layers.text(key);
        Ok(RouterConfig {
            listen: self.parse_with("router.listen", value::address)?,
            certificate: self.file("router.certificate"),
            certificate_key: self.file("router.certificate_key"),
            metrics_listen: self.parse_optional("router.pages", value::address)?,
            url: text("router.url").trim_end_matches('/').to_owned(),
            rack: text("router.rack"),
            max_concurrent_requests: self.count("router.requests")? as usize,
            deadline: self.duration("router.deadline")?,
            per_try_timeout: self.duration("router.patience")?,
            max_load_average: self.count("router.overload")?,
            route_cache_max_stale: self.duration("router.sql_away")?,
            route_cache_capacity: self.count("router.remembered")? as usize,
            filters: self.parse_with("router.filters", value::filters)?,
            hidden_refs: HiddenRefs::parse(&text("router.hide_refs")),
            send_timeout: self.duration("router.send_timeout")?,
            anonymous_reads: self.parse_with("router.anonymous_reads", value::boolean)?,
            anonymous_writes: self.parse_with("router.anonymous_writes", value::boolean)?,
            auto_create_replicas: self.count("router.creates")?,
            token_file: self.file("router.token_file"),
            authorizer: text("router.authorizer"),
            authorizer_cache: self.duration("router.authorizer_cache")?,
            shutdown_grace: self.duration("router.shutdown_grace")?,
        })
    }
}
