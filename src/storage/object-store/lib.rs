//! Directory and S3 storage for backups and Git LFS objects.
//!
//! A write is atomic: an object appears complete and synced, or not at all. Transfers are streamed.
//! Keys are `/`-separated paths that trued builds itself, never from a name that a client chose.
//!
//! An object is reported as missing only by a store that is there. A directory or bucket that has
//! vanished is [unavailable](StoreError::Unavailable), and is never recreated.

mod content_md5;
mod digest;
mod directory;
pub mod lfs;
mod monitor;
mod s3_client;
#[cfg(test)]
mod tests;
mod versions;

pub use digest::verify;
pub use trued_model::digest::{Digest, Sha256Hash};

use bytes::Bytes;
use directory::Directory;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use monitor::{PROBE_KEY, StoreHealth};
use object_store::aws::AmazonS3Builder;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    GetOptions, GetRange, ObjectStore, ObjectStoreExt as _, PutMode, RetryConfig, WriteMultipart,
};
use s3_client::ObjectLock;
use std::fmt;
use std::io;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt as _;
use tokio_util::io::ReaderStream;
use trued_model::ByteSize;
use trued_model::digest::DigestBuilder;
use trued_runtime::body::ByteStream;
use trued_runtime::http::TrustedRoots;
use versions::Versions;

/// Smallest part that S3 accepts in a multipart upload.
const MIN_PART_BYTES: u64 = 5 << 20;
/// Part size for an upload of unknown length, which may then have up to 156 GiB.
const DEFAULT_PART_BYTES: u64 = 16 << 20;
/// A directory is written chunk by chunk, so its parts are no larger than a chunk from the network.
const DIRECTORY_PART_BYTES: u64 = 64 << 10;
/// Bytes per read from a directory. Each read is a task on the blocking pool.
const READ_BYTES: usize = 64 << 10;
/// Bytes that the HTTP client buffers for one request to S3.
const S3_BUFFER_SIZE: ByteSize = ByteSize::mib(1);
/// Most parts that S3 accepts in one upload.
const MAX_PARTS: u64 = 10_000;
/// Parts of one upload that may be in flight before its stream is paused.
const CONCURRENT_PARTS: usize = 2;
const S3_MAX_RETRIES: usize = 5;
const S3_RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const CONCURRENT_DELETIONS: usize = 8;

/// The location of a store: an absolute directory path or `s3://BUCKET[/PREFIX]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreUrl {
    /// A directory. Processes on several machines need a shared filesystem.
    Directory(PathBuf),
    /// A key prefix in an S3 bucket.
    S3 {
        bucket: String,
        /// The prefix without surrounding slashes. May be empty.
        prefix: String,
    },
}

impl StoreUrl {
    /// Returns the length of the parts in which an object of this size is uploaded.
    fn part_bytes(&self, size: ByteSize) -> u64 {
        match self {
            Self::Directory(_) => DIRECTORY_PART_BYTES,
            Self::S3 { .. } => size.as_u64().div_ceil(MAX_PARTS).max(MIN_PART_BYTES),
        }
    }

    /// Returns the most bytes that the upload of an object of this size buffers.
    pub fn upload_memory(&self, size: ByteSize) -> usize {
        // One part is filled while another is sent. The first is a vector, which may have doubled.
        let bytes = size.as_u64().saturating_mul(2).min(self.part_bytes(size) * 3);
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// Returns the most bytes that the download of an object of this size buffers, beyond the
    /// chunk that it returns.
    pub fn download_memory(&self, size: ByteSize) -> usize {
        match self {
            Self::Directory(_) => size.as_usize().min(READ_BYTES),
            Self::S3 { .. } => size.min(S3_BUFFER_SIZE).as_usize(),
        }
    }
}

impl FromStr for StoreUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(location) = text.strip_prefix("s3://") {
            let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
            let prefix = prefix.trim_matches('/');
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
            if !bucket.is_empty() && bucket.chars().all(is_allowed) && Path::parse(prefix).is_ok() {
                return Ok(Self::S3 { bucket: bucket.to_owned(), prefix: prefix.to_owned() });
            }
        } else {
            let path = text.strip_prefix("file://").unwrap_or(text);
            if path.starts_with('/') {
                return Ok(Self::Directory(path.into()));
            }
        }
        Err("expected an absolute directory path or s3://BUCKET/PREFIX".to_owned())
    }
}

impl fmt::Display for StoreUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => path.display().fmt(f),
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

/// Why a store operation failed.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// No object has this key.
    #[error("{0} does not exist")]
    NotFound(String),
    /// A create-only write found an object with this key.
    #[error("{0} already exists")]
    AlreadyExists(String),
    /// The store works, but a policy or a lock keeps the object.
    #[error("the store refuses to delete {key}: {reason}")]
    DeletionRefused { key: String, reason: String },
    /// The content does not have the expected size or hash.
    #[error("{0}")]
    Mismatch(String),
    /// The stream that supplied the content failed.
    #[error("cannot read the content: {0}")]
    Source(io::Error),
    /// The store is unreachable or rejected the request. The object's state is unknown.
    #[error("object store request failed: {0}")]
    Unavailable(String),
}

impl From<object_store::Error> for StoreError {
    /// The library reports a missing bucket like a missing object, so its `NotFound` proves nothing
    /// until `Connection::found` has confirmed it.
    fn from(error: object_store::Error) -> Self {
        match error {
            object_store::Error::AlreadyExists { path, .. } => Self::AlreadyExists(path),
            other => Self::Unavailable(other.to_string()),
        }
    }
}

impl From<io::Error> for StoreError {
    /// Converts the error of a content stream. Recovers a [`StoreError`] that the stream wrapped.
    fn from(error: io::Error) -> Self {
        error.downcast::<Self>().unwrap_or_else(Self::Source)
    }
}

/// Turns a [refused deletion](StoreError::DeletionRefused) into success, for work that must go on
/// although the object stays.
pub fn tolerate_refusal(deleted: Result<(), StoreError>) -> Result<(), StoreError> {
    match deleted {
        Err(StoreError::DeletionRefused { .. }) => Ok(()),
        other => other,
    }
}

/// An object in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredObject {
    /// The full key, relative to the store.
    pub key: String,
    pub size: ByteSize,
}

/// A directory or an S3 prefix. Cheap to clone.
///
/// Every operation fails with [`StoreError::Unavailable`] if the store does. Streams report errors
/// as [`io::Error`]s that `StoreError::from` converts back.
#[derive(Debug, Clone)]
pub struct Store {
    backend: Backend,
    /// `None` for a directory.
    versions: Option<Arc<Versions>>,
    url: StoreUrl,
    health: Arc<StoreHealth>,
}

#[derive(Debug, Clone)]
enum Backend {
    Directory(PathBuf),
    S3(Arc<dyn ObjectStore>),
}

impl Backend {
    async fn connect(&self) -> Result<Connection, StoreError> {
        Ok(match self {
            Self::Directory(path) => Connection::Directory(Directory::open(path).await?),
            Self::S3(bucket) => Connection::S3(Arc::clone(bucket)),
        })
    }
}

/// A store for the duration of one operation.
enum Connection {
    Directory(Directory),
    S3(Arc<dyn ObjectStore>),
}

impl Connection {
    /// Checks that the directory or bucket is there.
    async fn check_present(&self) -> Result<(), StoreError> {
        match self {
            Self::Directory(directory) => directory.check_unchanged().await,
            // Unlike a request for an object, a listing succeeds only if the bucket exists.
            Self::S3(bucket) => {
                bucket.list(Some(&PROBE_KEY.into())).try_next().await?;
                Ok(())
            }
        }
    }

    /// Converts the result of a request to S3 for one object. Returns `None` if the bucket is there
    /// and the object is not.
    async fn found<T>(&self, result: object_store::Result<T>) -> Result<Option<T>, StoreError> {
        match result {
            Err(error) if s3_client::is_no_such_key(&error) => Ok(None),
            Err(object_store::Error::NotFound { .. }) => self.check_present().await.map(|()| None),
            other => Ok(Some(other?)),
        }
    }
}

impl Store {
    /// Opens a store without contacting it, so it need not be available yet. S3 takes its endpoint,
    /// region and credentials from the `AWS_*` environment variables or from the instance's role.
    pub fn open(url: &StoreUrl, roots: &TrustedRoots) -> anyhow::Result<Self> {
        Self::open_with(url, roots, AmazonS3Builder::from_env())
    }

    fn open_with(
        url: &StoreUrl,
        roots: &TrustedRoots,
        s3_settings: AmazonS3Builder,
    ) -> anyhow::Result<Self> {
        let (backend, versions) = match url {
            StoreUrl::Directory(path) => (Backend::Directory(path.clone()), None),
            StoreUrl::S3 { bucket, prefix } => {
                let retry = RetryConfig {
                    max_retries: S3_MAX_RETRIES,
                    retry_timeout: S3_RETRY_TIMEOUT,
                    ..RetryConfig::default()
                };
                let settings = s3_settings.with_bucket_name(bucket).with_retry(retry);
                let bucket = s3_client::open(settings, roots)?;
                let objects = PrefixStore::new(bucket.client.clone(), prefix.as_str());
                let versions = Versions { bucket, root: prefix.clone() };
                (Backend::S3(Arc::new(objects)), Some(Arc::new(versions)))
            }
        };
        Ok(Self { backend, versions, url: url.clone(), health: Arc::default() })
    }

    /// Returns the store's location, which contains no secret.
    pub const fn url(&self) -> &StoreUrl {
        &self.url
    }

    async fn connect(&self) -> Result<Connection, StoreError> {
        self.check_not_hung()?;
        self.backend.connect().await
    }

    /// Returns where the filesystem of a directory store is mounted, or `None` for S3.
    pub async fn mount_point(&self) -> Result<Option<PathBuf>, StoreError> {
        match self.connect().await? {
            Connection::Directory(directory) => directory.mount_point().await.map(Some),
            Connection::S3(_) => Ok(None),
        }
    }

    /// Writes a small object, replacing any existing one.
    pub async fn put(&self, key: &str, content: Bytes) -> Result<(), StoreError> {
        self.note_write(self.write(key, content, PutMode::Overwrite).await)
    }

    /// Writes a small object only if the key is unused. An S3 store without conditional writes is
    /// asked first instead, which does not exclude a concurrent writer.
    ///
    /// # Errors
    /// Returns [`StoreError::AlreadyExists`] if the key has other content.
    pub async fn create(&self, key: &str, content: Bytes) -> Result<(), StoreError> {
        let Err(error) = self.write(key, content.clone(), PutMode::Create).await else {
            return Ok(());
        };
        // A write whose response is lost fails, or its retry finds the key in use. After any other
        // error of a directory, the object may be there without being synced.
        let may_be_stored =
            matches!(error, StoreError::AlreadyExists(_)) || matches!(self.backend, Backend::S3(_));
        if may_be_stored && self.note_write(self.has(key, &content).await)? {
            return Ok(());
        }
        self.note_write(Err(error))
    }

    async fn write(&self, key: &str, content: Bytes, mode: PutMode) -> Result<(), StoreError> {
        let bucket = match self.connect().await? {
            Connection::Directory(directory) => {
                return directory.write(key, stream::iter([Ok(content)]).boxed(), mode).await;
            }
            Connection::S3(bucket) => bucket,
        };

        let path = Path::from(key);
        let is_conditional = mode == PutMode::Create;
        match bucket.put_opts(&path, content.clone().into(), mode.into()).await {
            Err(error) if is_conditional && s3_client::is_not_implemented(&error) => {
                if self.size(key).await?.is_some() {
                    return Err(StoreError::AlreadyExists(key.to_owned()));
                }
                bucket.put(&path, content.into()).await?
            }
            result => result?,
        };
        Ok(())
    }

    /// Writes a stream and returns its digest. Buffers at most [`StoreUrl::upload_memory`] bytes.
    ///
    /// # Errors
    /// Returns [`StoreError::Mismatch`] if the content differs from `expected`, and
    /// [`StoreError::Source`] if the stream fails. An existing object is then unchanged.
    pub async fn upload(
        &self,
        key: &str,
        body: ByteStream,
        expected: Option<Digest>,
    ) -> Result<Digest, StoreError> {
        let connection = self.connect().await?;
        let mut digest = DigestBuilder::default();
        let body = match expected {
            Some(expected) => verify(body, expected),
            None => body.inspect_ok(|chunk| digest.update(chunk)).boxed(),
        };

        let sent = match connection {
            Connection::Directory(directory) => {
                directory.write(key, body, PutMode::Overwrite).await.map(|()| None)
            }
            Connection::S3(bucket) => {
                let part_bytes =
                    expected.map_or(DEFAULT_PART_BYTES, |digest| self.url.part_bytes(digest.size));
                send_to_bucket(bucket.as_ref(), &key.into(), body, part_bytes).await
            }
        };
        let unfinished = self.note_write(sent)?;
        let digest = expected.unwrap_or_else(|| digest.finish());

        // If the response to the completion is lost, its retry finds no such upload.
        if let Some(parts) = unfinished
            && let Err(error) = parts.finish().await
            && self.read_back(key, digest).await.is_err()
        {
            return self.note_write(Err(error.into()));
        }
        Ok(digest)
    }

    /// Fails unless the object has this digest. Its size alone could be that of an older object.
    async fn read_back(&self, key: &str, digest: Digest) -> Result<(), StoreError> {
        let (_, body) = self.download(key, 0).await?;
        let mut body = verify(body, digest);
        while body.try_next().await?.is_some() {}
        Ok(())
    }

    /// Copies an object within the store, without reading it: by a hard link, or on the S3 server.
    /// Returns `false` if that failed, as it does beyond 5 GiB on S3. Stream the object then.
    pub async fn try_copy(&self, from: &str, to: &str) -> Result<bool, StoreError> {
        let copied = match self.connect().await? {
            Connection::Directory(directory) => directory.link(from, to).await,
            Connection::S3(bucket) => {
                bucket.copy(&from.into(), &to.into()).await.map_err(StoreError::from)
            }
        };
        Ok(copied.inspect_err(|error| tracing::debug!(%error, "cannot copy in the store")).is_ok())
    }

    /// Returns an object's size, or `None` if it does not exist.
    pub async fn size(&self, key: &str) -> Result<Option<ByteSize>, StoreError> {
        let connection = self.connect().await?;
        Ok(match &connection {
            Connection::Directory(directory) => directory.read(key, 0).await?.map(|(size, _)| size),
            Connection::S3(bucket) => {
                let metadata = connection.found(bucket.head(&key.into()).await).await?;
                metadata.map(|metadata| ByteSize::new(metadata.size))
            }
        })
    }

    /// Reads a whole object into memory.
    ///
    /// # Errors
    /// Returns [`StoreError::NotFound`], or [`StoreError::Mismatch`] if it exceeds `limit`.
    pub async fn read(&self, key: &str, limit: ByteSize) -> Result<Bytes, StoreError> {
        let too_large =
            || StoreError::Mismatch(format!("{key} is larger than {} bytes", limit.as_u64()));
        let (size, mut body) = self.download(key, 0).await?;
        if size > limit {
            return Err(too_large());
        }
        let mut content = Vec::with_capacity(size.as_usize());
        while let Some(chunk) = body.try_next().await? {
            // The store may send more than it announced.
            if content.len() + chunk.len() > limit.as_usize() {
                return Err(too_large());
            }
            content.extend_from_slice(&chunk);
        }
        Ok(content.into())
    }

    /// Returns whether an object exists and has exactly this content.
    pub async fn has(&self, key: &str, content: &[u8]) -> Result<bool, StoreError> {
        match self.read(key, ByteSize::from_usize(content.len())).await {
            Ok(stored) => Ok(stored == content),
            Err(StoreError::NotFound(_) | StoreError::Mismatch(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns an object's total size and its content from `offset`, which must be 0 or
    /// less than the size. Use [`verify`] to check the content.
    pub async fn download(
        &self,
        key: &str,
        offset: u64,
    ) -> Result<(ByteSize, ByteStream), StoreError> {
        let not_found = || StoreError::NotFound(key.to_owned());
        let connection = self.connect().await?;
        let (size, body) = match &connection {
            Connection::Directory(directory) => {
                let (size, file) = directory.read(key, offset).await?.ok_or_else(not_found)?;
                let file =
                    tokio::fs::File::from_std(file).take(size.as_u64().saturating_sub(offset));
                let body = ReaderStream::with_capacity(file, size.as_usize().clamp(1, READ_BYTES));
                (size, body.map_err(|error| StoreError::Unavailable(error.to_string())).boxed())
            }
            Connection::S3(bucket) => {
                let range = (offset > 0).then_some(GetRange::Offset(offset));
                let options = GetOptions { range, ..GetOptions::default() };
                let object = bucket.get_opts(&key.into(), options).await;
                let object = connection.found(object).await?.ok_or_else(not_found)?;
                (ByteSize::new(object.meta.size), object.into_stream().err_into().boxed())
            }
        };
        Ok((size, body.map_err(io::Error::other).boxed()))
    }

    /// Lists all objects below a prefix of whole path segments, in no particular order.
    pub fn list(&self, prefix: &str) -> BoxStream<'static, Result<StoredObject, StoreError>> {
        let store = self.clone();
        let prefix = prefix.to_owned();
        let listing = async move {
            let objects = match store.connect().await? {
                Connection::Directory(directory) => return Ok(directory.list(prefix)),
                Connection::S3(bucket) => bucket.list(Some(&prefix.into())),
            };
            let objects = objects.err_into().map_ok(|object| StoredObject {
                key: object.location.into(),
                size: ByteSize::new(object.size),
            });
            Ok::<_, StoreError>(objects.boxed())
        };
        stream::once(listing).try_flatten().boxed()
    }

    /// Returns the sorted names of the path segments directly below `prefix` that have children.
    pub async fn subdirectories(&self, prefix: &str) -> Result<Vec<String>, StoreError> {
        let mut names = match self.connect().await? {
            Connection::Directory(directory) => directory.subdirectories(prefix).await?,
            Connection::S3(bucket) => {
                let listing = bucket.list_with_delimiter(Some(&prefix.into())).await?;
                listing.common_prefixes.iter().filter_map(Path::filename).map(Into::into).collect()
            }
        };
        names.sort();
        Ok(names)
    }

    /// Deletes an object. A missing object is not an error.
    ///
    /// # Errors
    /// Returns [`StoreError::DeletionRefused`] if a bucket keeps the object.
    pub async fn delete(&self, key: &str) -> Result<(), StoreError> {
        let connection = self.connect().await?;
        let deleted = match &connection {
            Connection::Directory(directory) => directory.delete(key).await.map(drop),
            Connection::S3(bucket) => delete_from_bucket(&connection, bucket.as_ref(), key).await,
        };
        self.note_deletion(deleted)
    }

    /// Deletes all objects below a prefix of whole path segments, and returns their total size.
    /// After a failure, some may already be gone.
    pub async fn delete_prefix(&self, prefix: &str) -> Result<ByteSize, StoreError> {
        if let Connection::Directory(directory) = self.connect().await? {
            return directory.delete(prefix).await;
        }
        let deletions = self.list(prefix).map_ok(|object| {
            let store = self.clone();
            async move { store.delete(&object.key).await.map(|()| object.size) }
        });
        let mut deletions = deletions.try_buffer_unordered(CONCURRENT_DELETIONS).boxed();
        let mut deleted = ByteSize::ZERO;
        while let Some(size) = deletions.try_next().await? {
            deleted += size;
        }
        Ok(deleted)
    }

    /// Permanently deletes what a versioned bucket keeps of the deleted and replaced objects at or
    /// below a prefix of whole path segments. Calls `progress` after each request.
    ///
    /// # Errors
    /// Returns [`StoreError::DeletionRefused`] if any such version remains, or may remain.
    pub async fn delete_old_versions(
        &self,
        prefix: &str,
        progress: &(dyn Fn() + Send + Sync),
    ) -> Result<(), StoreError> {
        let Some(versions) = &self.versions else { return Ok(()) };
        self.check_not_hung()?;
        versions.delete_old(prefix, progress).await
    }
}

async fn delete_from_bucket(
    connection: &Connection,
    bucket: &dyn ObjectStore,
    key: &str,
) -> Result<(), StoreError> {
    let path = Path::from(key);
    let refused = |reason: String| StoreError::DeletionRefused { key: key.to_owned(), reason };

    // S3 accepts the deletion of a locked object, but only hides it behind a delete marker.
    let options = GetOptions { head: true, ..GetOptions::default() };
    let Some(mut object) = connection.found(bucket.get_opts(&path, options).await).await? else {
        return Ok(());
    };
    if let Some(ObjectLock(reason)) = object.extensions.remove::<ObjectLock>() {
        return Err(refused(reason));
    }

    let Err(error) = bucket.delete(&path).await else { return Ok(()) };
    // The response may have been lost, or another process was faster.
    if connection.found(bucket.head(&path).await).await?.is_none() {
        return Ok(());
    }
    Err(if s3_client::is_refusal(&error) { refused(error.to_string()) } else { error.into() })
}

/// Uploads to S3, with one request if `body` is smaller than a part. Otherwise returns the
/// multipart upload, which the caller must finish.
async fn send_to_bucket(
    bucket: &dyn ObjectStore,
    path: &Path,
    mut body: BoxStream<'_, io::Result<Bytes>>,
    part_bytes: u64,
) -> Result<Option<WriteMultipart>, StoreError> {
    let part_bytes = usize::try_from(part_bytes).unwrap_or(usize::MAX);
    let mut first_part = Vec::new();
    while first_part.len() < part_bytes {
        let Some(chunk) = body.try_next().await? else {
            bucket.put(path, first_part.into()).await?;
            return Ok(None);
        };
        first_part.extend_from_slice(&chunk);
    }

    let upload = bucket.put_multipart(path).await?;
    let mut parts = WriteMultipart::new_with_chunk_size(upload, part_bytes);
    parts.put(first_part.into());
    let written = async {
        while let Some(chunk) = body.try_next().await? {
            // Copying releases the network buffer, which may be much larger than the chunk.
            parts.write(&chunk);
            parts.wait_for_capacity(CONCURRENT_PARTS).await?;
        }
        Ok::<(), StoreError>(())
    };
    if let Err(error) = written.await {
        // The original error matters more than a failure to clean up.
        let _ = parts.abort().await;
        return Err(error);
    }
    Ok(Some(parts))
}
