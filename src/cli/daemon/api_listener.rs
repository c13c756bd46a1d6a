//! Binds the API listener and loads TLS certificates.

use super::super::failure::CliError;
use trued_config::{Config, ConfigLayers};
use trued_api::listen;
use trued_runtime::tls::ServerCertificate;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::net::TcpListener;

/// The API's bound socket and TLS settings.
#[derive(Debug)]
pub struct ApiListener {
    /// The bound socket.
    pub listener: TcpListener,
    /// TLS certificate, or `None` for plain HTTP.
    pub certificate: Option<Arc<ServerCertificate>>,
    /// URL at which local commands reach the API.
    pub url: String,
}

impl ApiListener {
    /// Binds the configured address.
    ///
    /// # Errors
    /// Fails if binding fails, or if the address is not loopback and there is no certificate.
    pub async fn open(layers: &ConfigLayers, config: &Config) -> anyhow::Result<Self> {
        let settings = &config.http;
        let files = (settings.certificate.as_ref(), settings.certificate_key.as_ref());
        let certificate = certificate("http", files)?;
        let listen_source = layers.describe_source("http.listen", Some("--listen"));
        let listener = listen::bind_api(settings.listen, &listen_source, certificate.is_some()).await?;
        let url = url(listener.local_addr()?, certificate.is_some());
        Ok(Self { listener, certificate, url })
    }
}

/// Loads the TLS certificate from `SECTION.certificate` and `SECTION.certificate_key`. Returns
/// `None` if neither is set.
///
/// # Errors
/// Fails if only one is set, or if the files are unreadable or do not match.
pub fn certificate(
    section: &str,
    files: (Option<&PathBuf>, Option<&PathBuf>),
) -> anyhow::Result<Option<Arc<ServerCertificate>>> {
    let (certificate, key) = match files {
        (None, None) => return Ok(None),
        (Some(certificate), Some(key)) => (certificate, key),
        _ => {
            let message = format!(
                "{section}.certificate and {section}.certificate_key must be set together"
            );
            return Err(CliError::usage(message).into());
        }
    };
    let opened = ServerCertificate::open(certificate, key);
    Ok(Some(Arc::new(opened.map_err(|error| CliError::usage(error.to_string()))?)))
}

/// Returns the local URL of a listener. A wildcard address maps to loopback.
fn url(address: SocketAddr, uses_tls: bool) -> String {
    let local_ip = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        other => other,
    };
    let scheme = if uses_tls { "https" } else { "http" };
    format!("{scheme}://{}", SocketAddr::new(local_ip, address.port()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_address_maps_to_loopback() {
        let url_for = |text: &str| url(text.parse().unwrap(), true);
        assert_eq!(url_for("0.0.0.0:7080"), "https://127.0.0.1:7080");
        assert_eq!(url_for("[::]:7080"), "https://[::1]:7080");
        assert_eq!(url_for("10.0.0.5:7080"), "https://10.0.0.5:7080");
        assert_eq!(url("127.0.0.1:7080".parse().unwrap(), false), "http://127.0.0.1:7080");
    }
}
