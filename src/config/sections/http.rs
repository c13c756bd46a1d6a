//! API settings.

use super::ConfigReader;
use crate::layers::ConfigError;
use crate::value;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// The `http.*` keys.
#[derive(Debug, Clone)]
pub struct HttpConfig {
    /// API listen address.
    pub listen: SocketAddr,
    /// TLS certificate file.
    pub certificate: Option<PathBuf>,
    /// TLS private key file.
    pub certificate_key: Option<PathBuf>,
    /// Whether local requests without a token get the admin role.
    pub trusts_loopback: bool,
    /// How long the API keeps serving during shutdown.
    pub shutdown_delay: Duration,
}

impl ConfigReader<'_> {
    pub(super) fn http(&self) -> Result<HttpConfig, ConfigError> {
        Ok(HttpConfig {
            listen: self.parse_with("http.listen", value::address)?,
            certificate: self.file("http.certificate"),
            certificate_key: self.file("http.certificate_key"),
            trusts_loopback: self.layers.text("http.loopback") == "admin",
            shutdown_delay: self.duration("http.drain")?,
        })
    }
}
