//! Downloads Git LFS objects from an upstream, with the batch API and basic transfers.
//!
//! `.lfsconfig` is ignored, because anyone who can push could use it to choose the server.

mod pointers;

pub use pointers::find_pointers;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, bail};
use reqwest::header::{ACCEPT, CONTENT_TYPE};
use reqwest::{Method, RequestBuilder, Response, StatusCode, Url};
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;
use trued_object_store::lfs::LfsObject;
use trued_runtime::body::ByteStream;
use trued_runtime::clock;

use crate::throttle::{Throttled, WaitBudget};
use crate::url::Location;
use crate::{MAX_REDIRECTS, QUERY_TIMEOUT, Upstream, body_stream, read_body, redirect_target};

const MEDIA_TYPE: &str = "application/vnd.git-lfs+json";
/// Objects per batch request. Forges reject more.
const BATCH_SIZE: usize = 100;
/// Age at which a batch's remaining download links are requested again, because links expire.
const BATCH_LIFETIME: Duration = Duration::from_mins(1);
/// Maximum size of a JSON response in bytes.
const MAX_RESPONSE: usize = 4 << 20;
/// The exit status of a shell that does not know a command.
const COMMAND_NOT_FOUND: i32 = 127;
/// Headers that an action may not set, because they select the server or delimit the request.
const RESERVED_HEADERS: [&str; 4] =
    ["host", "proxy-authorization", "content-length", "transfer-encoding"];

/// A URL with the headers that authorize requests to it. Both may be secret.
#[derive(Deserialize)]
struct Action {
    href: String,
    header: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
struct BatchResponse {
    objects: Vec<BatchObject>,
}

#[derive(Deserialize)]
struct BatchObject {
    oid: String,
    actions: Option<BatchActions>,
    error: Option<BatchError>,
}

#[derive(Deserialize)]
struct BatchActions {
    download: Option<Action>,
}

#[derive(Deserialize)]
struct BatchError {
    code: u16,
}

/// A download link was rejected, which is how servers treat an expired one.
#[derive(Debug, thiserror::Error)]
#[error("the download returned {0}")]
struct LinkRejected(StatusCode);

/// The state of [`Upstream::download_lfs`].
#[derive(Default)]
struct DownloadProgress {
    /// Number of objects at the start of the list that are stored or missing.
    finished: usize,
    missing: Vec<LfsObject>,
    waits: WaitBudget,
}

impl Upstream {
    /// Downloads LFS objects one at a time and passes each to `store`, which must verify its size
    /// and hash. Returns the objects that the upstream lacks: all of them if it has no LFS server.
    ///
    /// If the server limits the rate, waits as it asks and continues with new links.
    ///
    /// # Errors
    /// Fails if a request or `store` fails, or the server asks for too long a wait. The objects
    /// stored until then are complete.
    pub async fn download_lfs<F: Future<Output = anyhow::Result<()>>>(
        &self,
        objects: &[LfsObject],
        mut store: impl FnMut(LfsObject, ByteStream) -> F,
    ) -> anyhow::Result<Vec<LfsObject>> {
        let mut progress = DownloadProgress::default();
        let download = async {
            while progress.finished < objects.len() {
                let remaining = &objects[progress.finished..];
                let batch = &remaining[..remaining.len().min(BATCH_SIZE)];
                if let Err(error) = self.download_batch(batch, &mut store, &mut progress).await {
                    // Any error other than throttling ends the download.
                    let throttled = error.downcast::<Throttled>()?;
                    let wait = progress.waits.spend(throttled)?;
                    let seconds = wait.as_secs();
                    tracing::warn!(upstream = %self.url, "{throttled}; waiting {seconds} s");
                    tokio::time::sleep(wait).await;
                }
            }
            Ok(progress.missing)
        };
        let finished = self.options.cancel.run_until_cancelled(download).await;
        finished.context("the download was cancelled")?
    }

    /// Requests links for `batch` and downloads them. Returns early if the links may have expired,
    /// but not before it has finished one object.
    async fn download_batch<F: Future<Output = anyhow::Result<()>>>(
        &self,
        batch: &[LfsObject],
        store: &mut impl FnMut(LfsObject, ByteStream) -> F,
        progress: &mut DownloadProgress,
    ) -> anyhow::Result<()> {
        let links = self.request_links(batch).await?;
        let expiry = Instant::now() + BATCH_LIFETIME;
        for (index, object) in batch.iter().enumerate() {
            let context = || format!("cannot copy LFS object {}", object.oid);
            let opened = match links.get(&object.oid.to_string()) {
                Some(link) => self.open_link(link).await,
                None => Ok(None),
            };
            match opened {
                Ok(Some(body)) => store(*object, body).await.with_context(context)?,
                Ok(None) => progress.missing.push(*object),
                // A fresh link cannot have expired, so the rejection of the first is final.
                Err(error) if index > 0 && error.is::<LinkRejected>() => break,
                Err(error) => return Err(error.context(context())),
            }
            progress.finished += 1;
            progress.waits = WaitBudget::default();
            if Instant::now() > expiry {
                break;
            }
        }
        Ok(())
    }

    /// Returns the LFS server's address, or `None` if the SSH server does not support LFS.
    async fn lfs_endpoint(&self) -> anyhow::Result<Option<Action>> {
        let server = match &self.url.location {
            Location::Ssh(server) => server,
            Location::Http(url) => {
                let path = url.path().trim_end_matches('/');
                let path = path.strip_suffix(".git").unwrap_or(path);
                let mut url = url.clone();
                url.set_path(&format!("{path}.git/info/lfs"));
                return Ok(Some(Action { href: url.into(), header: None }));
            }
        };

        let command = self.ssh(&server.ssh_arguments("git-lfs-authenticate", Some("download")));
        let output = command.run(b"", MAX_RESPONSE, QUERY_TIMEOUT, &self.options.cancel).await?;
        if output.code == Some(COMMAND_NOT_FOUND) {
            return Ok(None);
        }
        self.check_output(&output).context("git-lfs-authenticate failed")?;
        // A parse error could quote the token.
        let endpoint = serde_json::from_slice(&output.stdout).ok();
        endpoint.map(Some).context("git-lfs-authenticate returned an invalid response")
    }

    /// Calls the batch API. Returns the download links by object ID, for the objects that exist.
    async fn request_links(&self, batch: &[LfsObject]) -> anyhow::Result<BTreeMap<String, Action>> {
        let mut links = BTreeMap::new();
        let Some(endpoint) = self.lfs_endpoint().await? else { return Ok(links) };
        let url = format!("{}/objects/batch", endpoint.href.trim_end_matches('/'));
        let url = Url::parse(&url).context("the LFS server's URL is invalid")?;

        let objects: Vec<_> = batch
            .iter()
            .map(|entry| json!({"oid": entry.oid.to_string(), "size": entry.size}))
            .collect();
        let body = json!({"operation": "download", "transfers": ["basic"], "objects": objects});
        let request = self.request(Method::POST, &url).await?.header(ACCEPT, MEDIA_TYPE);
        let request = request.header(CONTENT_TYPE, MEDIA_TYPE).body(body.to_string());
        let response = self.send_action(request, &url, &endpoint).await?;
        match response.status() {
            StatusCode::OK => {}
            StatusCode::NOT_FOUND | StatusCode::NOT_IMPLEMENTED => return Ok(links),
            status => bail!("the upstream's LFS server returned {status}"),
        }

        let body = read_body(response, MAX_RESPONSE).await?;
        let response: Option<BatchResponse> = serde_json::from_slice(&body).ok();
        for object in response.context("the upstream's LFS response is invalid")?.objects {
            match (object.error, object.actions.and_then(|actions| actions.download)) {
                // The object does not exist, was removed, or is invalid for the server.
                (Some(BatchError { code: 404 | 410 | 422 }), _) | (None, None) => {}
                (Some(BatchError { code }), _) => {
                    bail!(
                        "the upstream returned {code} for LFS object {}",
                        self.redact(&object.oid)
                    )
                }
                (None, Some(link)) => {
                    links.insert(object.oid, link);
                }
            }
        }
        Ok(links)
    }

    /// Starts a download, possibly from another host. Returns `None` if the object does not exist.
    async fn open_link(&self, link: &Action) -> anyhow::Result<Option<ByteStream>> {
        let mut url = Url::parse(&link.href).context("the download link is invalid")?;
        for _ in 0..=MAX_REDIRECTS {
            let request = self.request(Method::GET, &url).await?;
            let response = self.send_action(request, &url, link).await?;
            match (redirect_target(&response), response.status()) {
                (Some(target), _) => url = target,
                (None, StatusCode::OK) => return Ok(Some(body_stream(response))),
                (None, StatusCode::NOT_FOUND | StatusCode::GONE) => return Ok(None),
                (None, status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)) => {
                    bail!(LinkRejected(status))
                }
                (None, status) => bail!("the download returned {status}"),
            }
        }
        bail!("the download redirects more than {MAX_REDIRECTS} times")
    }

    /// Sends a request of an action. Fails with [`Throttled`] if it should be repeated later.
    async fn send_action(
        &self,
        request: RequestBuilder,
        url: &Url,
        action: &Action,
    ) -> anyhow::Result<Response> {
        let response = self.send(self.authorize_action(request, url, action)).await?;
        Throttled::check(response.status(), response.headers(), clock::now())?;
        Ok(response)
    }

    /// Adds the action's headers if `url` has the action's origin. Adds the upstream's credentials
    /// if `url` has the upstream's origin and the action supplies none.
    fn authorize_action(
        &self,
        mut request: RequestBuilder,
        url: &Url,
        action: &Action,
    ) -> RequestBuilder {
        let mut is_authorized = false;
        if Url::parse(&action.href).is_ok_and(|href| href.origin() == url.origin()) {
            for (name, value) in action.header.iter().flatten() {
                is_authorized |= name.eq_ignore_ascii_case("authorization");
                if !RESERVED_HEADERS.contains(&name.to_ascii_lowercase().as_str()) {
                    request = request.header(name, value);
                }
            }
        }
        match &self.url.location {
            Location::Http(own) if !is_authorized && own.origin() == url.origin() => {
                self.authorize(request)
            }
            _ => request,
        }
    }
}
