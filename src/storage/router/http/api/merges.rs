//! The route that merges a revision into a branch, or previews that.

use axum::http::{Method, StatusCode};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use trued_model::wire::content::{Conflict, ConflictSide, MergePreview};
use utoipa::ToSchema;

use super::commits::{CommitJson, FileDiff};
use super::context::Context;
use super::edits::bodies::MergeBranch;
use super::edits::signer;
use super::objects::path_base64;
use super::reply::{self, Reply};
use super::routes::{Payload, Route};
use crate::service::ContentError;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::write(Method::POST, "/merges", merge)
            .named("merge", "Merge a revision into a branch, or preview that")
            .accepts::<MergeBranch>()
            .returns::<PreviewJson>(200)
            .returns::<CommitJson>(201)
            .responds(204, Payload::Empty),
    ]
}

#[derive(Serialize, ToSchema)]
#[schema(as = MergePreview)]
#[expect(clippy::struct_excessive_bools, reason = "these are the fields of the JSON")]
struct PreviewJson {
    /// Whether there is no conflict.
    mergeable: bool,
    /// Whether the merge would create no commit.
    up_to_date: bool,
    /// The `expected_head` for a resolution.
    base_sha: String,
    /// The `head` for a resolution.
    head_sha: String,
    /// The changes to the base, with conflict markers. Blobs that the merge creates are not stored.
    files: Vec<FileDiff>,
    /// Whether more files would change.
    files_truncated: bool,
    conflicts: Vec<ConflictJson>,
    /// Whether more paths conflict.
    conflicts_truncated: bool,
}

impl From<MergePreview> for PreviewJson {
    fn from(MergePreview { base, head, changes, conflicts }: MergePreview) -> Self {
        let files = changes.map(|changes| changes.files);
        Self {
            mergeable: conflicts.is_none(),
            up_to_date: files.is_none(),
            base_sha: base,
            head_sha: head,
            files_truncated: files.as_ref().is_some_and(|files| files.has_more),
            files: files.into_iter().flat_map(|files| files.items).map(Into::into).collect(),
            conflicts_truncated: conflicts.as_ref().is_some_and(|all| all.has_more),
            conflicts: conflicts.into_iter().flat_map(|all| all.items).map(Into::into).collect(),
        }
    }
}

/// A side is null if it has no file at the path.
#[derive(Serialize, ToSchema)]
#[schema(as = Conflict)]
struct ConflictJson {
    path: String,
    /// The exact path, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    path_base64: Option<String>,
    /// Git's description.
    reason: String,
    merge_base: Option<SideJson>,
    base: Option<SideJson>,
    head: Option<SideJson>,
}

impl From<Conflict> for ConflictJson {
    fn from(Conflict { path, sides, reason }: Conflict) -> Self {
        let [merge_base, base, head] = sides.map(|side| side.map(SideJson::from));
        Self {
            path: path.to_string(),
            path_base64: path_base64(&path),
            reason,
            merge_base,
            base,
            head,
        }
    }
}

#[derive(Serialize, ToSchema)]
#[schema(as = ConflictSide)]
struct SideJson {
    sha: String,
    mode: &'static str,
    /// Absent for a submodule, and beyond the size limits.
    #[serde(skip_serializing_if = "Option::is_none")]
    content: Option<String>,
    /// `utf-8` or `base64`.
    #[serde(skip_serializing_if = "Option::is_none")]
    encoding: Option<&'static str>,
}

impl From<ConflictSide> for SideJson {
    fn from(ConflictSide { mode, id, content }: ConflictSide) -> Self {
        let encoded = content.map(|bytes| match String::from_utf8(bytes.0) {
            Ok(text) => (text, "utf-8"),
            Err(error) => (STANDARD.encode(error.as_bytes()), "base64"),
        });
        let (content, encoding) = encoded.unzip();
        Self { sha: id, mode: mode.as_str(), content, encoding }
    }
}

async fn merge(context: Context) -> Result<Reply, ContentError> {
    let body: MergeBranch = context.body().await?;
    let is_preview = body.dry_run.unwrap_or(false);
    let (request, commit) = body.into_request(signer(&context))?;
    if is_preview {
        let (preview, _memory) = context.session.preview_merge(request).await?;
        return context.json(&PreviewJson::from(preview));
    }
    let Some(merged) = context.session.merge(request, commit).await? else {
        return Ok(reply::empty(StatusCode::NO_CONTENT));
    };
    let created = CommitJson::new(&context.url, merged);
    reply::written(StatusCode::CREATED, &context.session.account(), &created)
}
