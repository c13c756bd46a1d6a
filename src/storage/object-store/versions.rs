//! Deletes the noncurrent versions that a versioned bucket keeps of deleted and replaced objects.
//!
//! Only a purge does this. Otherwise the versions protect the store, and a lifecycle rule expires
//! them. [`object_store`] has no such requests, but signs URLs for them.

use crate::monitor::PROBE_KEY;
use crate::s3_client::{self, Bucket};
use crate::{CONCURRENT_DELETIONS, StoreError};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::ObjectStoreExt as _;
use object_store::path::Path;
use object_store::signer::{SignedUrlOptions, Signer as _};
use reqwest::Method;
use serde::Deserialize;
use std::sync::atomic::Ordering;
use std::time::Duration;
use trued_runtime::http::describe_error;

/// As long as S3 accepts the signature of any other request.
const URL_TTL: Duration = Duration::from_mins(15);

/// The versions of the objects in one store.
#[derive(Debug)]
pub(crate) struct Versions {
    pub(crate) bucket: Bucket,
    /// The store's prefix in the bucket.
    pub(crate) root: String,
}

/// A response to `ListObjectVersions`, without its delete markers, which have no content.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Page {
    #[serde(default, rename = "Version")]
    versions: Vec<Version>,
    is_truncated: bool,
    next_key_marker: Option<String>,
    next_version_id_marker: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Version {
    /// Includes the store's prefix.
    key: String,
    #[serde(rename = "VersionId")]
    id: String,
    is_latest: bool,
}

/// The response of a store that works.
enum Answer<T> {
    Accepted(T),
    /// The store lacks the feature, or a policy or a lock forbids the request. Has the reason.
    Refused(String),
}

impl Versions {
    /// See [`Store::delete_old_versions`](crate::Store::delete_old_versions).
    pub(crate) async fn delete_old(
        &self,
        prefix: &str,
        progress: &(dyn Fn() + Send + Sync),
    ) -> Result<(), StoreError> {
        let refused = |reason| StoreError::DeletionRefused {
            key: format!("the noncurrent versions of {prefix}"),
            reason,
        };
        let old = match self.list_old(prefix, progress).await? {
            Answer::Accepted(old) => old,
            Answer::Refused(reason) if self.may_be_versioned().await? => {
                return Err(refused(format!(
                    "cannot list them: {reason}; grant s3:ListBucketVersions"
                )));
            }
            Answer::Refused(_) => return Ok(()),
        };

        let deletions = stream::iter(old).map(|version| self.delete(version));
        let mut deletions = deletions.buffer_unordered(CONCURRENT_DELETIONS).boxed();
        let mut kept = 0_usize;
        let mut first_reason = None;
        while let Some(answer) = deletions.try_next().await? {
            if let Answer::Refused(reason) = answer {
                kept += 1;
                first_reason.get_or_insert(reason);
            }
            progress();
        }
        first_reason.map_or(Ok(()), |reason| {
            Err(refused(format!(
                "it keeps {kept}: {reason}; grant s3:DeleteObjectVersion, or wait until their \
                 locks end or they expire"
            )))
        })
    }

    async fn list_old(
        &self,
        prefix: &str,
        progress: &(dyn Fn() + Send + Sync),
    ) -> Result<Answer<Vec<Version>>, StoreError> {
        let prefix = String::from(self.path(prefix));
        let is_selected = |key: &str| {
            key.strip_prefix(&prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        let mut old = Vec::new();
        let mut markers = Vec::new();
        loop {
            let mut query = vec![("versions", String::new()), ("prefix", prefix.clone())];
            query.append(&mut markers);
            let body = match self.send(Method::GET, &Path::default(), query).await? {
                Answer::Accepted(body) => body,
                Answer::Refused(reason) => return Ok(Answer::Refused(reason)),
            };
            let page: Page = quick_xml::de::from_str(&body).map_err(|error| {
                StoreError::Unavailable(format!("the list of versions is unreadable: {error}"))
            })?;
            progress();

            let noncurrent = page.versions.into_iter().filter(|version| !version.is_latest);
            old.extend(noncurrent.filter(|version| is_selected(&version.key)));
            if !page.is_truncated {
                return Ok(Answer::Accepted(old));
            }
            let Some(key) = page.next_key_marker.filter(|key| !key.is_empty()) else {
                return Ok(Answer::Refused("the list has no next page".to_owned()));
            };
            markers.push(("key-marker", key));
            let id = page.next_version_id_marker.filter(|id| !id.is_empty());
            markers.extend(id.map(|id| ("version-id-marker", id)));
        }
    }

    async fn delete(&self, version: Version) -> Result<Answer<String>, StoreError> {
        let path = Path::parse(version.key).map_err(object_store::Error::from)?;
        self.send(Method::DELETE, &path, vec![("versionId", version.id)]).await
    }

    /// Needs no permission beyond those of other work. A bucket whose versioning is enabled or
    /// suspended answers every deletion with a delete marker, even if the key is unused.
    async fn may_be_versioned(&self) -> Result<bool, StoreError> {
        let has_delete_markers = || self.bucket.has_delete_markers.load(Ordering::Relaxed);
        if has_delete_markers() {
            return Ok(true);
        }
        match self.bucket.client.delete(&self.path(PROBE_KEY)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(has_delete_markers()),
            Err(error) if s3_client::is_refusal(&error) => Ok(true),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the body of the response.
    async fn send(
        &self,
        method: Method,
        path: &Path,
        query: Vec<(&'static str, String)>,
    ) -> Result<Answer<String>, StoreError> {
        let options = SignedUrlOptions::new().with_query(query);
        let Bucket { client, http, .. } = &self.bucket;
        let url = client.signed_url_opts(method.clone(), path, URL_TTL, &options).await?;
        let unavailable = |error| StoreError::Unavailable(describe_error(error));
        let response = http.request(method, url).send().await.map_err(unavailable)?;
        let status = response.status();
        // The body of an error can repeat the signed URL, so it is not shown.
        if status.is_success() {
            Ok(Answer::Accepted(response.text().await.map_err(unavailable)?))
        } else if s3_client::is_refusing_status(status) {
            Ok(Answer::Refused(format!("status {status}")))
        } else {
            Err(StoreError::Unavailable(format!("a request for versions got status {status}")))
        }
    }

    fn path(&self, key: &str) -> Path {
        Path::from(format!("{}/{key}", self.root))
    }
}
