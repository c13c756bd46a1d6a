//! Binds and serves the HTTP listeners. The API needs a certificate to listen beyond loopback, so
//! that tokens are never sent in clear text.
//!
//! Callers pass the source of the address (a flag, variable or config line) for use in error
//! messages.

use super::state::ApiState;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use trued_runtime::listener::{self, ListenerSettings, TrustedProxies, UploadLimit};
use trued_runtime::shutdown::Shutdown;
use trued_runtime::tls::ServerCertificate;

/// Longest pause in a request body. Git may count objects for minutes, but that happens before the
/// request starts.
const MAX_UPLOAD_PAUSE: Duration = Duration::from_mins(2);

/// Failure to bind a listen address.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// The API was given a non-loopback address without TLS.
    #[error(
        "{given} is set to {address}, which is not loopback: this requires http.certificate and \
         http.certificate_key so that tokens are encrypted"
    )]
    NoCertificate {
        address: SocketAddr,
        /// The flag, variable or config key that supplied the address.
        given: String,
    },
    /// Another process is using the port.
    #[error("{address} is already in use; set another address with {given}")]
    InUse {
        address: SocketAddr,
        /// The flag, variable or config key that supplied the address.
        given: String,
    },
    /// The operating system rejected the bind.
    #[error("cannot listen on {address} (from {given}): {cause}")]
    Refused {
        address: SocketAddr,
        /// The flag, variable or config key that supplied the address.
        given: String,
        cause: std::io::Error,
    },
}

/// Rejects a non-loopback API address without TLS, with [`ListenError::NoCertificate`].
pub fn check_api(address: SocketAddr, given: &str, has_tls: bool) -> Result<(), ListenError> {
    if has_tls || address.ip().is_loopback() {
        return Ok(());
    }
    Err(ListenError::NoCertificate { address, given: given.to_owned() })
}

/// Binds the API address after [`check_api`].
pub async fn bind_api(
    address: SocketAddr,
    given: &str,
    has_tls: bool,
) -> Result<TcpListener, ListenError> {
    check_api(address, given, has_tls)?;
    bind_anywhere(address, given).await
}

/// Binds an address without requiring TLS beyond loopback.
pub async fn bind_anywhere(address: SocketAddr, given: &str) -> Result<TcpListener, ListenError> {
    let given = || given.to_owned();
    TcpListener::bind(address).await.map_err(|cause| match cause.kind() {
        std::io::ErrorKind::AddrInUse => ListenError::InUse { address, given: given() },
        _ => ListenError::Refused { address, given: given(), cause },
    })
}

/// Serves the API until shutdown and completes in-flight requests. Uses TLS if a certificate is
/// given.
pub async fn serve(
    listener: TcpListener,
    certificate: Option<Arc<ServerCertificate>>,
    trusted_proxies: TrustedProxies,
    api: ApiState,
    tasks: Shutdown,
) {
    let upload = Some(UploadLimit { max_pause: MAX_UPLOAD_PAUSE, ..UploadLimit::default() });
    let settings = ListenerSettings { upload, trusted_proxies, ..ListenerSettings::default() };
    listener::serve(listener, certificate.into(), settings, super::router(api), tasks).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn api_requires_tls_beyond_loopback() {
        let address = "0.0.0.0:0".parse().unwrap();
        let message = bind_api(address, "--listen", false).await.unwrap_err().to_string();
        assert!(message.contains("this requires http.certificate"), "{message}");
        assert!(bind_api(address, "--listen", true).await.is_ok());
    }

    #[tokio::test]
    async fn reports_port_in_use() {
        let taken = bind_anywhere("127.0.0.1:0".parse().unwrap(), "--listen").await.unwrap();
        let address = taken.local_addr().unwrap();
        let error = bind_anywhere(address, "telemetry.metrics_listen").await.unwrap_err();
        assert_eq!(
            error.to_string(),
            format!(
                "{address} is already in use; set another address with telemetry.metrics_listen"
            )
        );
    }
}
