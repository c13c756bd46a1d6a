//! The HTTP client for S3. It replaces that of [`object_store`], which would ignore
//! `outbound.ca_file` and limit the total duration of a download.

use http_body_util::BodyExt as _;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService,
};
use object_store::{ClientOptions, RetryError};
use std::error::Error;
use std::time::Duration;
use trued_runtime::http::{TrustedRoots, client_builder};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Limits the time until the response starts, including the upload of one part, and each later gap.
const READ_TIMEOUT: Duration = Duration::from_mins(2);

#[derive(Debug, Clone)]
pub(crate) struct S3Client(reqwest::Client);

impl S3Client {
    pub(crate) fn new(roots: &TrustedRoots) -> anyhow::Result<Self> {
        // Only the scheme matters: it loads the system's certificate authorities.
        let builder = client_builder(&"https://s3.invalid".parse()?, roots)?;
        Ok(Self(builder.connect_timeout(CONNECT_TIMEOUT).read_timeout(READ_TIMEOUT).build()?))
    }
}

impl HttpConnector for S3Client {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for S3Client {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let request = request.map(reqwest::Body::wrap).try_into().map_err(classify)?;
        let mut response = self.0.execute(request).await.map_err(classify)?;
        let status = response.status();
        let headers = std::mem::take(response.headers_mut());
        let body = reqwest::Body::from(response).map_err(classify);

        let mut converted = HttpResponse::new(HttpResponseBody::new(body));
        *converted.status_mut() = status;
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
        || response(error).is_some_and(|response| {
            response.status() == Some(reqwest::StatusCode::NOT_IMPLEMENTED)
                || response.body().is_some_and(|body| body.contains("NotImplemented"))
        })
}

/// Whether the store says that the bucket exists and lacks the key. A response to `HEAD` cannot.
pub(crate) fn is_no_such_key(error: &object_store::Error) -> bool {
    let body = response(error).and_then(RetryError::body);
    body.is_some_and(|body| body.contains("<Code>NoSuchKey</Code>"))
}

fn response(error: &object_store::Error) -> Option<&RetryError> {
    let mut causes = std::iter::successors(error.source(), |&cause| Error::source(cause));
    causes.find_map(|cause| cause.downcast_ref())
}
