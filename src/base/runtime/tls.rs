//! Server-side TLS with a certificate and key that are reloaded when their files change.
//!
//! If the files are unusable, for example during a renewal or with a mismatched key, the previous
//! certificate stays in use. Client certificates are not used. Authorization is up to the server.

use crate::periodic::Ticker;
use crate::shutdown::wait_for_reload;
use parking_lot::{Mutex, RwLock};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_util::sync::CancellationToken;
use trued_model::Timestamp;

/// Maximum number of bytes read from a file.
const MAX_FILE_BYTES: u64 = 1 << 20;
/// Interval between checks for changed files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// An error in loading a certificate.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("cannot read {path}: {cause}")]
    Unreadable { path: String, cause: std::io::Error },
    /// The file does not contain the expected PEM item.
    #[error("{path} contains no PEM-encoded {item}")]
    MissingPem { path: String, item: &'static str },
    /// The certificate or key is invalid, or they do not match.
    #[error("cannot use the certificate in {certificate} with the key in {key}: {cause}")]
    Invalid { certificate: String, key: String, cause: tokio_rustls::rustls::Error },
}

/// A server certificate that is reloaded from its files.
pub struct ServerCertificate {
    chain: PathBuf,
    key: PathBuf,
    /// Contents of both files at the last check.
    last_contents: Mutex<PemFiles>,
    loaded: RwLock<Loaded>,
}

/// The certificate in use.
struct Loaded {
    config: Arc<ServerConfig>,
    expires_at: Option<Timestamp>,
}

impl std::fmt::Debug for ServerCertificate {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Certificate {{ {} }}", self.chain.display())
    }
}

/// The raw contents of the certificate file and the key file.
#[derive(PartialEq, Eq)]
struct PemFiles {
    certificate: Vec<u8>,
    key: Vec<u8>,
}

impl ServerCertificate {
    /// Loads the certificate and key.
    pub fn open(certificate: &Path, key: &Path) -> Result<Self, TlsError> {
        let files = PemFiles { certificate: read_pem_file(certificate)?, key: read_pem_file(key)? };
        let loaded = RwLock::new(load(certificate, key, &files)?);
        Ok(Self {
            chain: certificate.to_owned(),
            key: key.to_owned(),
            last_contents: Mutex::new(files),
            loaded,
        })
    }

    /// Reloads the certificate if a file has changed. Returns whether a new certificate is now in
    /// use.
    pub fn reload(&self) -> bool {
        match self.load_if_changed() {
            Ok(None) => false,
            Ok(Some(loaded)) => {
                *self.loaded.write() = loaded;
                tracing::info!(path = %self.chain.display(), "certificate reloaded");
                true
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    "certificate reload failed; keeping the previous certificate"
                );
                false
            }
        }
    }

    fn load_if_changed(&self) -> Result<Option<Loaded>, TlsError> {
        let files =
            PemFiles { certificate: read_pem_file(&self.chain)?, key: read_pem_file(&self.key)? };
        let mut last_contents = self.last_contents.lock();
        if files == *last_contents {
            return Ok(None);
        }
        // Store the contents first, so that invalid files are reported only once.
        *last_contents = files;
        load(&self.chain, &self.key, &last_contents).map(Some)
    }

    /// Checks the files periodically until `stop` is cancelled.
    pub async fn watch(self: Arc<Self>, stop: CancellationToken) {
        let mut ticker = Ticker::delayed(&stop);
        while ticker.tick_on(wait_for_reload(RELOAD_INTERVAL)).await {
            let certificate = Arc::clone(&self);
            // `reload` logs its failures, and the panic hook reports a panic.
            let _ = crate::blocking::run(move || certificate.reload()).await;
        }
    }

    /// Returns the configuration for the next handshake.
    pub(crate) fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.loaded.read().config)
    }

    /// Returns when the first certificate of the chain in use expires, if any can be parsed.
    pub fn expires_at(&self) -> Option<Timestamp> {
        self.loaded.read().expires_at
    }
}

pub(crate) fn read_pem_file(path: &Path) -> Result<Vec<u8>, TlsError> {
    let mut text = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut text))
        .map_err(|cause| TlsError::Unreadable { path: path.display().to_string(), cause })?;
    Ok(text)
}

fn load(certificate: &Path, key: &Path, files: &PemFiles) -> Result<Loaded, TlsError> {
    let missing =
        |path: &Path, item| TlsError::MissingPem { path: path.display().to_string(), item };
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&files.certificate).collect();
    let chain = match parsed {
        Ok(chain) if !chain.is_empty() => chain,
        _ => return Err(missing(certificate, "certificate")),
    };
    let secret =
        PrivateKeyDer::from_pem_slice(&files.key).map_err(|_| missing(key, "private key"))?;
    let parsed = chain.iter().filter_map(|der| x509_parser::parse_x509_certificate(der).ok());
    let seconds = parsed.map(|(_, certificate)| certificate.validity().not_after.timestamp());
    let expires_at = seconds.min().map(Timestamp::from_secs);

    let mut server_config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|config| config.with_no_client_auth().with_single_cert(chain, secret))
        .map_err(|cause| TlsError::Invalid {
            certificate: certificate.display().to_string(),
            key: key.display().to_string(),
            cause,
        })?;
    server_config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Loaded { config: Arc::new(server_config), expires_at })
}
