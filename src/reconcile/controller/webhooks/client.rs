//! Signs requests and posts them to a webhook.

use std::path::PathBuf;
use std::time::Duration;

use trued_model::hmac::hmac;
use trued_runtime::clock;
use trued_runtime::http::{client_builder, describe_error};

use super::WebhookSettingsError;
use crate::WebhookSettings;

/// Name of the header that carries the timestamp and the HMAC of the timestamp and body.
pub(super) const SIGNATURE_HEADER: &str = "trued-signature";

/// Timeout for one delivery attempt.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a delivery attempt failed. The outbox stores the message, so it includes the cause.
#[derive(Debug, thiserror::Error)]
pub(super) enum DeliveryError {
    #[error("invalid payload in the event: {0}")]
    InvalidPayload(serde_json::Error),
    #[error("invalid ref updates in the event: {0}")]
    InvalidRefUpdates(serde_json::Error),
    #[error("{}: {error}", path.display())]
    UnreadableKey { path: PathBuf, error: std::io::Error },
    #[error("{} is empty", path.display())]
    EmptyKey { path: PathBuf },
    /// Described without the URL, which may contain a secret.
    #[error("{0}")]
    NoResponse(String),
    #[error("the receiver returned {0}")]
    Rejected(reqwest::StatusCode),
}

/// Signs and posts requests to one webhook.
#[derive(Clone)]
pub(super) struct WebhookClient {
    pub(super) name: String,
    url: reqwest::Url,
    secret_file: PathBuf,
    http: reqwest::Client,
}

/// Returns the signature header `t=SECONDS,v1=SUM`, where `SUM` is the HMAC-SHA256 of
/// `SECONDS.BODY`.
pub fn signature(key: &[u8], seconds: i64, body: &[u8]) -> String {
    let signed = [seconds.to_string().as_bytes(), b".", body].concat();
    format!("t={seconds},v1={}", hex::encode(hmac(key, &signed)))
}

impl WebhookClient {
    pub(super) fn new(webhook: &WebhookSettings) -> Result<Self, WebhookSettingsError> {
        let invalid = |suffix: &str, error: &dyn std::fmt::Display| WebhookSettingsError {
            key: format!("{}{suffix}", webhook.name),
            reason: error.to_string(),
        };
        let url = reqwest::Url::parse(&webhook.url).map_err(|error| invalid(".url", &error))?;
        let http = client_builder(&url, &webhook.roots)
            .and_then(|builder| Ok(builder.timeout(REQUEST_TIMEOUT).build()?))
            .map_err(|error| invalid("", &error))?;
        Ok(Self { name: webhook.name.clone(), url, secret_file: webhook.secret_file.clone(), http })
    }

    /// Makes one delivery attempt. Rereads the key, because its file may have changed.
    pub(super) async fn post(&self, id: &str, body: &[u8]) -> Result<(), DeliveryError> {
        let path = &self.secret_file;
        let key = tokio::fs::read(path)
            .await
            .map_err(|error| DeliveryError::UnreadableKey { path: path.clone(), error })?;
        let key = key.trim_ascii();
        if key.is_empty() {
            return Err(DeliveryError::EmptyKey { path: path.clone() });
        }

        let request = self
            .http
            .post(self.url.clone())
            .header(reqwest::header::CONTENT_TYPE, "application/json")
            .header("trued-delivery", id)
            .header(SIGNATURE_HEADER, signature(key, clock::now().as_secs(), body))
            .body(body.to_vec());
        let response =
            request.send().await.map_err(describe_error).map_err(DeliveryError::NoResponse)?;
        if response.status().is_success() {
            Ok(())
        } else {
            Err(DeliveryError::Rejected(response.status()))
        }
    }
}
