//! An S3 bucket in this process, with the variants and faults that `minio` cannot be made to show.
//!
//! It is as strict as all providers together: it has no bulk delete, rejects `x-amz-checksum-*`,
//! and requires a signed `Content-MD5` on each upload and trued's `User-Agent` on each request.

use crate::http::serve_http;
use axum::extract::{DefaultBodyLimit, Query};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use md5::{Digest as _, Md5};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::{Arc, Mutex, MutexGuard};

const METADATA: [(&str, &str); 2] =
    [("etag", "\"1\""), ("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT")];

/// Small, so that clients need several pages.
const VERSIONS_PER_PAGE: usize = 2;
/// The version ID of every object in `objects`.
const CURRENT_VERSION: &str = "current";

type Parameters = BTreeMap<String, String>;

/// Serves the bucket `trued` until the test's runtime ends.
pub struct FakeBucket {
    endpoint: String,
    state: Arc<Mutex<BucketState>>,
}

/// The content of a [`FakeBucket`], and how it behaves.
#[derive(Default)]
pub struct BucketState {
    /// The status of every response.
    pub rejects_all: Option<StatusCode>,
    /// The status of the response to every `PUT` and `POST`.
    pub rejects_writes: Option<StatusCode>,
    /// The status of the response to every part of a multipart upload.
    pub rejects_parts: Option<StatusCode>,
    /// The status and error code of the response to every conditional write.
    pub rejects_conditions: Option<(StatusCode, &'static str)>,
    /// The status of the response to every `DELETE`.
    pub rejects_deletions: Option<StatusCode>,
    /// The status with which a conditional write, a completion or a deletion reports success.
    pub misreports_success: Option<StatusCode>,
    /// A header of Object Lock that every object has. As in S3, a deletion still hides the object.
    pub lock: Option<(&'static str, &'static str)>,
    /// Whether replaced and deleted objects remain in `old_versions`.
    pub is_versioned: bool,
    /// The status of the response to every listing of versions.
    pub rejects_version_listings: Option<StatusCode>,
    /// The status of the response to every `DELETE` of a version.
    pub rejects_version_deletions: Option<StatusCode>,
    pub objects: BTreeMap<String, Bytes>,
    /// The noncurrent versions, by key and version ID.
    pub old_versions: BTreeMap<(String, String), Bytes>,
    /// Counts the objects ever written, all of which a locked bucket would keep.
    pub versions: usize,
    pub requests: usize,
    uploads: BTreeMap<String, BTreeMap<u32, Bytes>>,
}

impl FakeBucket {
    pub async fn serve() -> Self {
        let state = Arc::new(Mutex::new(BucketState::default()));
        let served = Arc::clone(&state);
        let handler = move |method: Method,
                            uri: Uri,
                            Query(query): Query<Parameters>,
                            headers: HeaderMap,
                            body: Bytes| {
            let key = uri.path().strip_prefix("/trued/").unwrap_or_default();
            let response = served.lock().unwrap().respond(&method, key, &query, &headers, body);
            std::future::ready(response)
        };
        let routes = axum::Router::new().fallback(handler).layer(DefaultBodyLimit::disable());
        Self { endpoint: format!("http://{}", serve_http(routes).await), state }
    }

    /// Returns the `AWS_*` variables with which a client reaches it.
    pub fn environment(&self) -> Vec<(&'static str, String)> {
        super::environment(&self.endpoint)
    }

    pub fn state(&self) -> MutexGuard<'_, BucketState> {
        self.state.lock().unwrap()
    }
}

impl BucketState {
    fn respond(
        &mut self,
        method: &Method,
        key: &str,
        query: &Parameters,
        headers: &HeaderMap,
        body: Bytes,
    ) -> Response {
        self.requests += 1;
        if let Some(status) = self.rejection(method, query) {
            return status.into_response();
        }
        if let Err(code) = check_headers(method, headers, &body) {
            return error(StatusCode::BAD_REQUEST, code);
        }
        if let Some(id) = query.get("uploadId") {
            return self.continue_upload(method, key, id, query, body);
        }

        let is_conditional = headers.contains_key("if-none-match");
        if let Some((status, code)) = self.rejects_conditions.filter(|_| is_conditional) {
            return error(status, code);
        }
        match method.as_str() {
            "GET" if query.contains_key("versions") => self.list_versions(query).into_response(),
            "GET" if key.is_empty() => self.list(query).into_response(),
            "GET" | "HEAD" => self.get(key),
            "PUT" if headers.contains_key("x-amz-copy-source") => {
                error(StatusCode::NOT_IMPLEMENTED, "NotImplemented")
            }
            "PUT" if is_conditional && self.objects.contains_key(key) => {
                error(StatusCode::PRECONDITION_FAILED, "PreconditionFailed")
            }
            "PUT" => {
                self.store(key, body);
                if is_conditional { self.success("") } else { METADATA.into_response() }
            }
            "POST" if query.contains_key("uploads") => {
                let id = self.requests.to_string();
                let result = format!("<Result><UploadId>{id}</UploadId></Result>");
                self.uploads.insert(id, BTreeMap::new());
                result.into_response()
            }
            "DELETE" if query.contains_key("versionId") => {
                if query["versionId"] == CURRENT_VERSION {
                    self.objects.remove(key);
                }
                self.old_versions.remove(&(key.to_owned(), query["versionId"].clone()));
                StatusCode::NO_CONTENT.into_response()
            }
            "DELETE" if self.is_versioned => {
                self.make_noncurrent(key);
                (StatusCode::NO_CONTENT, [("x-amz-delete-marker", "true")]).into_response()
            }
            // Google Cloud Storage reports a missing key, unlike Amazon S3.
            "DELETE" => match self.objects.remove(key) {
                Some(_) => self.success(""),
                None => error(StatusCode::NOT_FOUND, "NoSuchKey"),
            },
            _ => error(StatusCode::NOT_IMPLEMENTED, "NotImplemented"),
        }
    }

    fn rejection(&self, method: &Method, query: &Parameters) -> Option<StatusCode> {
        self.rejects_all
            .or(self.rejects_writes.filter(|_| matches!(method.as_str(), "PUT" | "POST")))
            .or(self.rejects_parts.filter(|_| query.contains_key("partNumber")))
            .or(self.rejects_deletions.filter(|_| method == Method::DELETE))
            .or(self.rejects_version_listings.filter(|_| query.contains_key("versions")))
            .or(self.rejects_version_deletions.filter(|_| query.contains_key("versionId")))
    }

    fn continue_upload(
        &mut self,
        method: &Method,
        key: &str,
        id: &str,
        query: &Parameters,
        body: Bytes,
    ) -> Response {
        let Some(mut parts) = self.uploads.remove(id) else {
            return error(StatusCode::NOT_FOUND, "NoSuchUpload");
        };
        match method.as_str() {
            "PUT" => {
                parts.insert(query["partNumber"].parse().unwrap(), body);
                self.uploads.insert(id.to_owned(), parts);
                METADATA.into_response()
            }
            "POST" => {
                self.store(key, parts.into_values().collect::<Vec<_>>().concat().into());
                self.success("<Result><ETag>1</ETag></Result>")
            }
            _ => StatusCode::NO_CONTENT.into_response(),
        }
    }

    fn make_noncurrent(&mut self, key: &str) {
        if let Some(content) = self.objects.remove(key).filter(|_| self.is_versioned) {
            self.old_versions.insert((key.to_owned(), format!("v+{}", self.requests)), content);
        }
    }

    fn store(&mut self, key: &str, content: Bytes) {
        self.make_noncurrent(key);
        self.objects.insert(key.to_owned(), content);
        self.versions += 1;
    }

    fn success(&self, body: &'static str) -> Response {
        (self.misreports_success.unwrap_or(StatusCode::OK), METADATA, body).into_response()
    }

    fn get(&self, key: &str) -> Response {
        let Some(content) = self.objects.get(key) else {
            return error(StatusCode::NOT_FOUND, "NoSuchKey");
        };
        let mut response = (METADATA, content.clone()).into_response();
        response.headers_mut().insert("content-length", content.len().into());
        if let Some((name, value)) = self.lock {
            response.headers_mut().insert(name, value.parse().unwrap());
        }
        response
    }

    /// Lists one page, without support for a delimiter.
    fn list(&self, query: &Parameters) -> String {
        let prefix = query.get("prefix").map_or("", String::as_str);
        let mut listing = String::new();
        for (key, content) in self.objects.iter().filter(|(key, _)| key.starts_with(prefix)) {
            let size = content.len();
            let time = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
            write!(listing, "<Contents><Key>{key}</Key><Size>{size}</Size>{time}</Contents>")
                .unwrap();
        }
        format!("<ListBucketResult>{listing}</ListBucketResult>")
    }

    /// Lists one page. As in S3, delete markers come between the versions.
    fn list_versions(&self, query: &Parameters) -> String {
        let parameter = |name: &str| query.get(name).map_or("", String::as_str);
        let after = (parameter("key-marker"), parameter("version-id-marker"));
        let old = self.old_versions.keys().map(|(key, id)| (key.as_str(), id.as_str()));
        let current = self.objects.keys().map(|key| (key.as_str(), CURRENT_VERSION));
        let mut versions: Vec<_> = old.chain(current).collect();
        versions.retain(|version| version.0.starts_with(parameter("prefix")) && *version > after);
        versions.sort_unstable();

        let is_truncated = versions.len() > VERSIONS_PER_PAGE;
        versions.truncate(VERSIONS_PER_PAGE);
        let mut listing = format!("<IsTruncated>{is_truncated}</IsTruncated>");
        if let Some((key, id)) = versions.last().filter(|_| is_truncated) {
            write!(listing, "<NextKeyMarker>{key}</NextKeyMarker>").unwrap();
            write!(listing, "<NextVersionIdMarker>{id}</NextVersionIdMarker>").unwrap();
        }
        for (key, id) in versions {
            let entry = |id: &str, is_latest: bool| {
                format!(
                    "<Key>{key}</Key><VersionId>{id}</VersionId><IsLatest>{is_latest}</IsLatest>"
                )
            };
            if !self.objects.contains_key(key) {
                write!(listing, "<DeleteMarker>{}</DeleteMarker>", entry("marker", true)).unwrap();
            }
            write!(listing, "<Version>{}</Version>", entry(id, id == CURRENT_VERSION)).unwrap();
        }
        format!("<ListVersionsResult>{listing}</ListVersionsResult>")
    }
}

/// Returns the error code for headers that some provider rejects.
fn check_headers(method: &Method, headers: &HeaderMap, body: &[u8]) -> Result<(), &'static str> {
    let header = |name: &str| headers.get(name).map_or("", |value| value.to_str().unwrap());
    if header("user-agent") != concat!("trued/", env!("CARGO_PKG_VERSION")) {
        return Err("UnknownUserAgent");
    }
    if headers.keys().any(|name| name.as_str().starts_with("x-amz-checksum-")) {
        return Err("UnsupportedHeader");
    }
    if method == Method::PUT && !headers.contains_key("x-amz-copy-source") {
        if header("content-md5") != STANDARD.encode(Md5::digest(body)) {
            return Err("BadDigest");
        }
        if !header("authorization").contains("content-md5") {
            return Err("HeadersNotSigned");
        }
    }
    Ok(())
}

fn error(status: StatusCode, code: &str) -> Response {
    (status, format!("<Error><Code>{code}</Code></Error>")).into_response()
}
