//! Routes that read trees and blobs.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::Serialize;
use trued_model::ByteSize;
use trued_model::wire::content::{
    Answer, ContentQuery, FileMode, GitBytes, ObjectQuery, TreeEntry, TreePath,
};
use trued_runtime::body::ByteStream;
use utoipa::ToSchema;

use super::context::{Context, interrupted};
use super::errors::unexpected_answer;
use super::links::Link;
use super::placeholders::NodePlaceholders;
use super::reply::{self, JSON_TYPE, RAW_TEXT_TYPE, RAW_TYPE, Reply};
use super::request::{ApiRequest, Media};
use super::routes::{Payload, Route};
use crate::service::ContentError;

/// Bytes that are held back to tell text from binary data.
const SNIFFED_SIZE: ByteSize = ByteSize::mib(1);
/// The end of a [`BlobJson`], after the characters of its content.
const BLOB_END: &[u8] = b"\"}";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::read("/git/trees/{tree_sha}", show_tree)
            .named("get_tree", "Get a tree, by its ID, a revision or REVISION:PATH")
            .query(&["recursive"])
            .returns::<TreeJson>(200),
        Route::read("/git/blobs/{file_sha}", show_blob)
            .named("get_blob", "Get a blob of any size")
            .returns::<BlobJson>(200)
            .responds(200, Payload::Bytes(RAW_TYPE)),
    ]
}

#[derive(Serialize, ToSchema)]
#[schema(as = Tree)]
struct TreeJson {
    sha: String,
    url: Link,
    #[serde(rename = "tree")]
    entries: Vec<TreeItem>,
    /// Whether entries are missing.
    truncated: bool,
}

#[derive(Serialize, ToSchema)]
struct TreeItem {
    path: String,
    /// The exact path, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    path_base64: Option<String>,
    mode: &'static str,
    /// `blob`, `tree` or `commit`.
    #[serde(rename = "type")]
    kind: &'static str,
    sha: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    size: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    url: Option<Link>,
}

impl TreeItem {
    fn new(repository: &Link, entry: TreeEntry) -> Self {
        let url = object_url(repository, &entry);
        let (path, path_base64) = match String::from_utf8(entry.path.0) {
            Ok(path) => (path, None),
            Err(error) => {
                let path = GitBytes(error.into_bytes());
                (path.to_string(), path_base64(&path))
            }
        };
        Self {
            path,
            path_base64,
            mode: entry.mode.as_str(),
            kind: match entry.mode {
                FileMode::Directory => "tree",
                FileMode::Submodule => "commit",
                _ => "blob",
            },
            size: entry.size.map(ByteSize::as_u64),
            url,
            sha: entry.id,
        }
    }
}

#[derive(Serialize, ToSchema)]
#[schema(as = Blob)]
struct BlobJson {
    sha: String,
    size: u64,
    url: Link,
    /// Always `base64`.
    encoding: &'static str,
    #[serde(flatten)]
    placeholders: NodePlaceholders,
    // Must be last, because the stream is inserted before the end.
    content: &'static str,
}

/// Returns the exact form of a path that a JSON string cannot hold.
pub(super) fn path_base64(path: &TreePath) -> Option<String> {
    str::from_utf8(&path.0).is_err().then(|| STANDARD.encode(&path.0))
}

/// Returns `None` for a submodule, whose commit is in another repository.
pub(super) fn object_url(repository: &Link, entry: &TreeEntry) -> Option<Link> {
    match entry.mode {
        FileMode::Submodule => None,
        FileMode::Directory => Some(repository.join("git/trees", &entry.id)),
        _ => Some(repository.join("git/blobs", &entry.id)),
    }
}

/// Streams the bytes of the blob `id`.
pub(super) fn raw(
    request: &ApiRequest,
    content_type: &str,
    id: &str,
    size: ByteSize,
    data: ByteStream,
) -> Reply {
    let bytes = reply::streamed(content_type, Some(size.as_u64()), data);
    reply::conditional(request, &format!("\"{id}\""), bytes)
}

/// Like [`raw`], with the raw media type, and a charset if the blob starts as UTF-8 text.
pub(super) async fn raw_media(
    context: &Context,
    id: &str,
    size: ByteSize,
    mut data: ByteStream,
) -> Result<Reply, ContentError> {
    let wanted = size.min(SNIFFED_SIZE).as_usize();
    let mut memory = context.session.account().empty();
    let mut start = Vec::new();
    while start.len() < wanted {
        let block = data.try_next().await.map_err(interrupted)?.ok_or_else(unexpected_answer)?;
        start.extend_from_slice(&block);
        memory.grow_to(start.capacity())?;
    }
    let is_cut = start.len() < size.as_usize();
    let is_utf8 =
        str::from_utf8(&start).err().is_none_or(|end| is_cut && end.error_len().is_none());
    let content_type = if is_utf8 && !start.contains(&0) { RAW_TEXT_TYPE } else { RAW_TYPE };
    let data = stream::iter([Ok(memory.attach(start))]).chain(data).boxed();
    Ok(raw(&context.request, content_type, id, size, data))
}

/// Streams the JSON of the blob `id`.
pub(super) fn encoded(
    repository: &Link,
    id: &str,
    size: ByteSize,
    data: ByteStream,
) -> Result<Reply, ContentError> {
    let url = repository.join("git/blobs", id);
    let blob = BlobJson {
        sha: id.to_owned(),
        size: size.as_u64(),
        placeholders: NodePlaceholders(url.clone()),
        url,
        encoding: "base64",
        content: "",
    };
    let mut start = serde_json::to_vec(&blob).map_err(|error| reply::unserializable(&error))?;
    start.truncate(start.len() - BLOB_END.len());
    let length = (start.len() + BLOB_END.len()) as u64 + size.as_u64().div_ceil(3) * 4;
    let body = stream::iter([Ok(Bytes::from(start))])
        .chain(reply::encode_base64(data))
        .chain(stream::iter([Ok(Bytes::from_static(BLOB_END))]));
    Ok(reply::streamed(JSON_TYPE, Some(length), body.boxed()))
}

async fn show_tree(context: Context) -> Result<Reply, ContentError> {
    let recursive = context.request.has("recursive");
    // A ref name contains no colon.
    let argument = context.request.argument.as_slice();
    let colon = argument.iter().position(|byte| *byte == b':').unwrap_or(argument.len());
    let tree = GitBytes(argument[..colon].to_vec());
    let path = GitBytes(argument.get(colon + 1..).unwrap_or_default().to_vec());
    let query = ContentQuery::Objects(ObjectQuery::Tree { tree, path, recursive });
    let Answer::Tree { id, entries, is_truncated } = context.ask(query).await? else {
        return Err(unexpected_answer());
    };
    context.json(&TreeJson {
        url: context.url.join("git/trees", &id),
        sha: id,
        entries: entries.into_iter().map(|entry| TreeItem::new(&context.url, entry)).collect(),
        truncated: is_truncated,
    })
}

async fn show_blob(context: Context) -> Result<Reply, ContentError> {
    let query = ContentQuery::Objects(ObjectQuery::Blob { blob: context.argument() });
    let (Answer::Blob { id, size }, data) = context.open(query).await? else {
        return Err(unexpected_answer());
    };
    if context.request.media() == Media::Raw {
        return raw_media(&context, &id, size, data).await;
    }
    let json = encoded(&context.url, &id, size, data)?;
    Ok(reply::conditional(&context.request, &format!("\"{id}.json\""), json))
}
