//! How this process reaches other servers.

use std::path::PathBuf;

use trued_model::settings::format::{optional, path};
use trued_model::settings_section;
use trued_runtime::http::{Proxies, TrustedRoots};
use trued_runtime::networks::Networks;

settings_section! {
    /// The `[outbound]` section.
    pub struct OutboundSettings {
        /// PEM file with certificate authorities to trust, in addition to those of the system, for
        /// every TLS connection to another service, and from commands to the API. PostgreSQL uses
        /// it unless its URL has `sslrootcert`. Read at startup.
        #[format(optional(path()))]
        ca_file: Option<PathBuf> = None,

        /// Addresses or CIDR blocks that the LFS links of every mirror's or import's upstream may
        /// point to. Other loopback, link-local and private addresses are refused, unless they are
        /// the upstream's own. For a proxy, see `docs/how-to/use-a-proxy.md`.
        #[format(Networks::format())]
        allowed_networks: Networks = Networks::default(),
    }
    internal {
        /// The system's certificate authorities, and those in `ca_file` once it is loaded.
        roots: TrustedRoots = TrustedRoots::default(),

        /// Proxies for upstreams, from the environment. As in git, only `no_proxy` exempts
        /// loopback.
        proxies: Proxies = Proxies::default(),
    }
}

impl OutboundSettings {
    /// Reads `ca_file`, if it is set, into `roots`.
    pub fn load_roots(&mut self) -> anyhow::Result<()> {
        if let Some(path) = &self.ca_file {
            self.roots = TrustedRoots::with_ca_file(path)?;
        }
        Ok(())
    }
}
