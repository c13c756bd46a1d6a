//! Binds the configured addresses and loads their certificates.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use tokio::net::TcpListener;
use trued_api::{ListenError, listen};
use trued_config::{Config, ConfigLayers};
use trued_runtime::tls::ServerCertificate;

use crate::ServerError;

/// The sockets of a controller.
#[derive(Debug)]
pub(crate) struct ApiListener {
    pub listener: TcpListener,
    /// TLS certificate, or `None` for plain HTTP.
    pub certificate: Option<Arc<ServerCertificate>>,
    /// The socket for `telemetry.metrics_listen`, if that is set.
    pub metrics_listener: Option<TcpListener>,
    /// The socket for `join.listen`, if that is set.
    pub join_listener: Option<TcpListener>,
    /// URL at which local commands reach the API.
    pub url: String,
}

impl ApiListener {
    /// Fails if `http.listen` is not a loopback address and there is no certificate.
    pub(crate) async fn open(layers: &ConfigLayers, config: &Config) -> anyhow::Result<Self> {
        let settings = &config.http;
        let certificate = api_certificate(config)?;
        let listen_source = layers.describe_source("http.listen", Some("--listen"));
        let listener =
            listen::bind_api(settings.listen, &listen_source, certificate.is_some()).await?;
        let scheme = if certificate.is_some() { "https" } else { "http" };
        let url = local_url(scheme, listener.local_addr()?);
        let metrics_listener =
            bind_if_set(layers, "telemetry.metrics_listen", config.telemetry.metrics_listen)
                .await?;
        let join_listener = bind_if_set(layers, "join.listen", config.join.listen).await?;
        Ok(Self { listener, certificate, metrics_listener, join_listener, url })
    }
}

/// Binds `address`, the value of `key`, if it is set.
pub(crate) async fn bind_if_set(
    layers: &ConfigLayers,
    key: &str,
    address: Option<SocketAddr>,
) -> Result<Option<TcpListener>, ListenError> {
    let Some(address) = address else { return Ok(None) };
    trued_api::bind_anywhere(address, &layers.describe_source(key, None)).await.map(Some)
}

pub(crate) fn api_certificate(config: &Config) -> anyhow::Result<Option<Arc<ServerCertificate>>> {
    let http = &config.http;
    load_certificate("http", http.certificate.as_deref(), http.certificate_key.as_deref())
}

/// Loads the TLS certificate from `SECTION.certificate` and `SECTION.certificate_key`. Returns
/// `None` if neither is set.
pub(crate) fn load_certificate(
    section: &str,
    certificate: Option<&Path>,
    key: Option<&Path>,
) -> anyhow::Result<Option<Arc<ServerCertificate>>> {
    let (certificate, key) = match (certificate, key) {
        (None, None) => return Ok(None),
        (Some(certificate), Some(key)) => (certificate, key),
        _ => {
            let message =
                format!("{section}.certificate and {section}.certificate_key must be set together");
            return Err(ServerError::invalid(message).into());
        }
    };
    let opened = ServerCertificate::open(certificate, key)
        .map_err(|error| ServerError::invalid(error.to_string()))?;
    Ok(Some(Arc::new(opened)))
}

/// Returns the local URL of a listener. A wildcard address maps to loopback.
fn local_url(scheme: &str, address: SocketAddr) -> String {
    let local_ip = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        other => other,
    };
    format!("{scheme}://{}", SocketAddr::new(local_ip, address.port()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_address_maps_to_loopback() {
        let url_for = |text: &str| local_url("https", text.parse().unwrap());
        assert_eq!(url_for("0.0.0.0:7080"), "https://127.0.0.1:7080");
        assert_eq!(url_for("[::]:7080"), "https://[::1]:7080");
        assert_eq!(url_for("10.0.0.5:7080"), "https://10.0.0.5:7080");
        assert_eq!(local_url("http", "127.0.0.1:7080".parse().unwrap()), "http://127.0.0.1:7080");
    }
}
