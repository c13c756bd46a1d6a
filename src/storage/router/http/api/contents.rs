//! Routes that read files and directories by path.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use serde::Serialize;
use trued_git::lfs::MAX_POINTER_SIZE;
use trued_model::ByteSize;
use trued_model::wire::content::{
    Answer, ContentQuery, FileMode, GitBytes, ObjectQuery, Page, Paged, TreeEntry, TreePath,
};
use trued_runtime::body::ByteStream;
use utoipa::ToSchema;

use super::context::{Context, collect};
use super::errors::unexpected_answer;
use super::links::{Link, escape};
use super::objects::{object_url, path_base64, raw, raw_media};
use super::placeholders::UNKNOWN_URL;
use super::reply::{BINARY_TYPE, RAW_TYPE, Reply};
use super::request::{ApiRequest, Media, WHOLE_LIST, counting_range, cut_page};
use super::routes::{Payload, Route};
use crate::service::ContentError;

/// The JSON of a larger file omits its content.
const MAX_INLINE_SIZE: ByteSize = ByteSize::mib(1);

pub(super) fn routes() -> Vec<Route> {
    let contents = |path: &str| {
        Route::read(path, show)
            .query(&["ref", "raw", "page", "per_page"])
            .fixed(&[("raw", "1")])
            .returns::<ContentJson>(200)
            .lists::<ContentJson>()
            .responds(200, Payload::Bytes(RAW_TYPE))
    };
    let readme = |path: &str| {
        Route::read(path, show_readme)
            .query(&["ref", "raw"])
            .fixed(&[("raw", "1")])
            .returns::<ContentJson>(200)
            .responds(200, Payload::Bytes(RAW_TYPE))
    };
    vec![
        contents("/contents").named("get_root", "List the root directory"),
        contents("/contents/{path}").named("get_contents", "Get a file or list a directory"),
        readme("/readme").named("get_readme", "Get the README"),
        readme("/readme/{dir}").named("get_directory_readme", "Get the README of a directory"),
    ]
}

#[derive(Serialize, ToSchema)]
#[schema(as = Content)]
pub(super) struct ContentJson {
    /// `file`, `dir`, `symlink` or `submodule`.
    #[serde(rename = "type")]
    kind: &'static str,
    name: String,
    path: String,
    /// The exact path, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    path_base64: Option<String>,
    sha: String,
    size: u64,
    url: Link,
    git_url: Option<Link>,
    /// There are no web pages, so this is `git_url`, or `url` for a submodule.
    html_url: Link,
    #[serde(rename = "_links")]
    links: ContentLinks,
    /// Serves the bytes, and needs the same credentials.
    download_url: Option<Link>,
    /// `base64`, or `none` for a file above 1 MiB, whose `content` is empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    encoding: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none", rename = "content")]
    data: Option<String>,
    /// Where a symbolic link points. Empty above 1 MiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    target: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    submodule_git_url: Option<String>,
    /// The entries of a directory, with the `object` media type.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(no_recursion)]
    entries: Option<Vec<ContentJson>>,
}

/// Repeats `url`, `git_url` and `html_url`.
#[derive(Serialize, ToSchema)]
struct ContentLinks {
    #[serde(rename = "self")]
    own: Link,
    git: Option<Link>,
    html: Link,
}

/// Describes the entries of one revision.
pub(super) struct Revision<'a> {
    repository: &'a Link,
    query: Option<Arc<str>>,
    download_query: Arc<str>,
}

impl<'a> Revision<'a> {
    /// `name` is `None` for the default branch.
    pub(super) fn new(repository: &'a Link, name: Option<&[u8]>) -> Self {
        let query = name.map(|name| format!("ref={}", escape(name)));
        let download_query =
            query.as_ref().map_or("raw=1".into(), |query| format!("{query}&raw=1"));
        Self { repository, query: query.map(Arc::from), download_query: download_query.into() }
    }

    /// The path of `entry` starts at the root.
    pub(super) fn describe(&self, entry: TreeEntry) -> ContentJson {
        let url = self.repository.join("contents", &entry.path.0);
        let own = url.clone().with_query(self.query.clone());
        let git = object_url(self.repository, &entry);
        let html = git.as_ref().unwrap_or(&own).clone();
        let is_blob = entry.mode.is_blob();
        ContentJson {
            kind: match entry.mode {
                FileMode::File | FileMode::Executable => "file",
                FileMode::Symlink => "symlink",
                FileMode::Directory => "dir",
                FileMode::Submodule => "submodule",
            },
            name: String::from_utf8_lossy(file_name(&entry.path)).into_owned(),
            path: entry.path.to_string(),
            path_base64: path_base64(&entry.path),
            size: entry.size.map_or(0, ByteSize::as_u64),
            git_url: git.clone(),
            html_url: html.clone(),
            download_url: is_blob.then(|| url.with_query(Some(Arc::clone(&self.download_query)))),
            url: own.clone(),
            links: ContentLinks { own, git, html },
            sha: entry.id,
            encoding: None,
            data: None,
            target: None,
            submodule_git_url: None,
            entries: None,
        }
    }
}

fn file_name(path: &TreePath) -> &[u8] {
    path.0.rsplit(|byte| *byte == b'/').next().unwrap_or_default()
}

pub(super) fn trim_leading_slashes(path: &[u8]) -> &[u8] {
    &path[path.iter().take_while(|byte| **byte == b'/').count()..]
}

/// Removes the slashes around a path.
fn trim_slashes(path: &[u8]) -> TreePath {
    let path = trim_leading_slashes(path);
    GitBytes(path.strip_suffix(b"/").unwrap_or(path).to_vec())
}

/// Whether the client wants a file's bytes instead of JSON.
fn wants_bytes(request: &ApiRequest) -> bool {
    request.has("raw") || request.media() == Media::Raw
}

fn max_size(request: &ApiRequest) -> ByteSize {
    if wants_bytes(request) { ByteSize::from_i64(i64::MAX) } else { MAX_INLINE_SIZE }
}

async fn show(context: Context) -> Result<Reply, ContentError> {
    let request = &context.request;
    let path = trim_slashes(&request.argument);
    let page = request.page(WHOLE_LIST)?;
    let query = ObjectQuery::Path {
        commit: request.revision("ref"),
        path: path.clone(),
        max_size: max_size(request),
        page: counting_range(page),
    };
    let (answer, data) = context.open(ContentQuery::Objects(query)).await?;
    let Answer::Directory { id, entries, .. } = answer else {
        return file(&context, answer, data).await;
    };
    collect(data, 0).await?;
    directory(
        &context,
        TreeEntry { path, mode: FileMode::Directory, id, size: None },
        entries,
        page,
    )
}

async fn show_readme(context: Context) -> Result<Reply, ContentError> {
    let request = &context.request;
    let query = ObjectQuery::Readme {
        commit: request.revision("ref"),
        directory: trim_slashes(&request.argument),
        max_size: max_size(request),
    };
    let (answer, data) = context.open(ContentQuery::Objects(query)).await?;
    file(&context, answer, data).await
}

fn directory(
    context: &Context,
    own: TreeEntry,
    entries: Paged<TreeEntry>,
    page: Page,
) -> Result<Reply, ContentError> {
    let revision = Revision::new(&context.url, context.request.bytes("ref").as_deref());
    let (entries, rest) = cut_page(page, entries);
    let items: Vec<_> = entries.into_iter().map(|entry| revision.describe(entry)).collect();
    if context.request.media() == Media::Object {
        let object = ContentJson { entries: Some(items), ..revision.describe(own) };
        return context.json_page(&object, page, rest);
    }
    context.json_page(&items, page, rest)
}

/// Serves the blob `id`, or the LFS object that it points to.
async fn download(context: &Context, id: &str, blob: Vec<u8>) -> Result<Reply, ContentError> {
    let request = &context.request;
    if let Some((object, data)) = context.session.open_lfs(&blob).await? {
        return Ok(raw(request, BINARY_TYPE, &object.oid.to_string(), object.size, data));
    }
    let size = ByteSize::from_usize(blob.len());
    Ok(raw(request, BINARY_TYPE, id, size, stream::iter([Ok(Bytes::from(blob))]).boxed()))
}

async fn file(context: &Context, answer: Answer, data: ByteStream) -> Result<Reply, ContentError> {
    let Answer::File { entry, has_data, submodule_url, .. } = answer else {
        return Err(unexpected_answer());
    };
    let size = entry.size.filter(|_| has_data).unwrap_or(ByteSize::ZERO);
    if has_data && wants_bytes(&context.request) {
        // The raw media type gives the pointer of an LFS file.
        if !context.request.has("raw") {
            return raw_media(context, &entry.id, size, data).await;
        }
        if entry.mode.is_regular() && size <= MAX_POINTER_SIZE {
            return download(context, &entry.id, collect(data, size.as_usize()).await?).await;
        }
        return Ok(raw(&context.request, BINARY_TYPE, &entry.id, size, data));
    }

    // The bytes, and their base64 form or the target of a link.
    context.reserve(size.as_usize().saturating_mul(4))?;
    let bytes = collect(data, size.as_usize()).await?;
    let mode = entry.mode;
    let revision = Revision::new(&context.url, context.request.bytes("ref").as_deref());
    let mut described = revision.describe(entry);
    match mode {
        FileMode::Submodule => {
            described.submodule_git_url = submodule_url.or_else(|| Some(UNKNOWN_URL.to_owned()));
        }
        FileMode::Symlink => {
            described.target = Some(String::from_utf8_lossy(&bytes).into_owned());
        }
        _ => {
            described.encoding = Some(if has_data { "base64" } else { "none" });
            described.data = Some(STANDARD.encode(bytes));
        }
    }
    context.json(&described)
}
