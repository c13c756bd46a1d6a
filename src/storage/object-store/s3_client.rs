//! The HTTP client for S3. It replaces that of [`object_store`], which would ignore
//! `outbound.ca_file` and limit the total duration of a download.

use crate::content_md5::ContentMd5;
use chrono::DateTime;
use http_body_util::BodyExt as _;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService,
};
use object_store::{ClientOptions, RetryError};
use reqwest::StatusCode;
use reqwest::header::HeaderMap;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use trued_model::Timestamp;
use trued_runtime::clock;
use trued_runtime::http::{TrustedRoots, client_builder};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Limits the time until the response starts, including the upload of one part, and each later gap.
const READ_TIMEOUT: Duration = Duration::from_mins(2);
/// The region for which [`object_store`] signs if none is set.
const DEFAULT_REGION: &str = "us-east-1";

#[derive(Debug)]
pub(crate) struct Bucket {
    pub(crate) client: AmazonS3,
    /// For the requests that `client` lacks.
    pub(crate) http: reqwest::Client,
    /// Set by any response to `client` that mentions a delete marker, which only a versioned bucket
    /// has.
    pub(crate) has_delete_markers: Arc<AtomicBool>,
}

/// Returns a bucket that sends only requests which all S3 stores understand.
pub(crate) fn open(settings: AmazonS3Builder, roots: &TrustedRoots) -> anyhow::Result<Bucket> {
    // Only the scheme matters: it loads the system's certificate authorities.
    let http = client_builder(&"https://s3.invalid".parse()?, roots)?
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(READ_TIMEOUT)
        .build()?;

    // Only a built bucket reveals its credentials. The requests that fetch them stay as they are.
    let plain =
        S3Client { http: http.clone(), content_md5: None, has_delete_markers: Arc::default() };
    let credentials =
        Arc::clone(settings.clone().with_http_connector(plain).build()?.credentials());
    let region = settings.get_config_value(&AmazonS3ConfigKey::Region);
    let content_md5 = ContentMd5 {
        credentials: Arc::clone(&credentials),
        region: region.unwrap_or_else(|| DEFAULT_REGION.to_owned()),
    };
    let has_delete_markers = Arc::default();
    let connector = S3Client {
        http: http.clone(),
        content_md5: Some(content_md5),
        has_delete_markers: Arc::clone(&has_delete_markers),
    };
    let client = settings
        .with_credentials(credentials)
        .with_http_connector(connector)
        // Not every store has `DeleteObjects`, and the library would send it for a single key too.
        .with_disable_bulk_delete(true)
        .build()?;
    Ok(Bucket { client, http, has_delete_markers })
}

#[derive(Debug, Clone)]
struct S3Client {
    http: reqwest::Client,
    content_md5: Option<ContentMd5>,
    has_delete_markers: Arc<AtomicBool>,
}

/// Says how Object Lock protects an object. A response about the object has it as an extension.
#[derive(Debug, Clone)]
pub(crate) struct ObjectLock(pub(crate) String);

impl ObjectLock {
    fn of(headers: &HeaderMap, now: Timestamp) -> Option<Self> {
        let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        if header("x-amz-object-lock-legal-hold") == Some("ON") {
            return Some(Self("Object Lock has a legal hold on it".to_owned()));
        }
        let until = header("x-amz-object-lock-retain-until-date")?;
        let has_ended = DateTime::parse_from_rfc3339(until)
            .is_ok_and(|until| until.timestamp_millis() <= now.as_millis());
        (!has_ended).then(|| Self(format!("Object Lock retains it until {until}")))
    }
}

impl HttpConnector for S3Client {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for S3Client {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if let Some(content_md5) = &self.content_md5 {
            let unsent =
                |error: anyhow::Error| HttpError::new_boxed(HttpErrorKind::Request, error.into());
            content_md5.add_to(&mut request).await.map_err(unsent)?;
        }
        let request = request.map(reqwest::Body::wrap).try_into().map_err(classify)?;
        let mut response = self.http.execute(request).await.map_err(classify)?;
        let status = response.status();
        let headers = std::mem::take(response.headers_mut());
        let body = reqwest::Body::from(response).map_err(classify);

        let mut converted = HttpResponse::new(HttpResponseBody::new(body));
        *converted.status_mut() = status;
        if let Some(lock) = ObjectLock::of(&headers, clock::now()) {
            converted.extensions_mut().insert(lock);
        }
        if headers.get("x-amz-delete-marker").is_some_and(|value| value == "true") {
            self.has_delete_markers.store(true, Ordering::Relaxed);
        }
        *converted.headers_mut() = headers;
        Ok(converted)
    }
}

/// Sets the error kind from which [`object_store`] decides whether a retry is safe.
fn classify(error: reqwest::Error) -> HttpError {
    let kind = if error.is_builder() {
        HttpErrorKind::InvalidRequest
    } else if error.is_connect() {
        HttpErrorKind::Connect
    } else {
        HttpErrorKind::Interrupted
    };
    HttpError::new_boxed(kind, trued_runtime::http::describe_error(error).into())
}

/// Whether the store lacks a feature that the request used. Some stores say so with status 400.
pub(crate) fn is_not_implemented(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::NotImplemented { .. })
        || status(error) == Some(StatusCode::NOT_IMPLEMENTED)
        || response(error)
            .and_then(RetryError::body)
            .is_some_and(|body| body.contains("NotImplemented"))
}

/// Whether the store responded that it will not do what was requested, however often it is asked.
pub(crate) fn is_refusal(error: &object_store::Error) -> bool {
    status(error).is_some_and(is_refusing_status)
}

pub(crate) fn is_refusing_status(status: StatusCode) -> bool {
    match status {
        StatusCode::NOT_FOUND | StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => {
            false
        }
        StatusCode::NOT_IMPLEMENTED => true,
        other => other.is_client_error(),
    }
}

/// Whether the store says that the bucket exists and lacks the key. A response to `HEAD` cannot.
pub(crate) fn is_no_such_key(error: &object_store::Error) -> bool {
    let body = response(error).and_then(RetryError::body);
    body.is_some_and(|body| body.contains("<Code>NoSuchKey</Code>"))
}

fn status(error: &object_store::Error) -> Option<StatusCode> {
    response(error).and_then(RetryError::status)
}

fn response(error: &object_store::Error) -> Option<&RetryError> {
    let mut causes = std::iter::successors(error.source(), |&cause| Error::source(cause));
    causes.find_map(|cause| cause.downcast_ref())
}
