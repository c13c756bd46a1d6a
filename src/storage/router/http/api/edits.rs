//! Routes that create commits: edits of files, and merges.

pub(super) mod bodies;

use axum::http::{Method, StatusCode};
use serde::Serialize;
use trued_model::wire::content::{GitBytes, MergeMethod};
use trued_runtime::clock;
use utoipa::ToSchema;

use super::commits::{CommitJson, GitCommit};
use super::contents::{ContentJson, Revision, trim_leading_slashes};
use super::context::Context;
use super::inputs::{self, EXPECTED_HEAD};
use super::reply::{self, Reply};
use super::routes::{Payload, Route};
use crate::service::{CommitRequest, Committed, ContentError};
use bodies::{CommitFiles, DeleteFile, MergeBranch, PutFile, Signer};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::write(Method::PUT, "/contents/{path}", put_file)
            .named("put_file", "Create or replace a file")
            .accepts::<PutFile>()
            .returns::<FileCommit>(200)
            .returns::<FileCommit>(201),
        Route::write(Method::DELETE, "/contents/{path}", delete_file)
            .named("delete_file", "Delete a file")
            .query(&[EXPECTED_HEAD])
            .accepts::<DeleteFile>()
            .returns::<FileCommit>(200),
        Route::write(Method::POST, "/commits", commit_files)
            .named("commit_files", "Write and delete several files in one commit")
            .accepts::<CommitFiles>()
            .returns::<CreatedCommit>(201),
        Route::write(Method::POST, "/merges", merge)
            .named("merge", "Merge or squash a revision into a branch")
            .accepts::<MergeBranch>()
            .returns::<CommitJson>(201)
            .responds(204, Payload::Empty),
    ]
}

#[derive(Serialize, ToSchema)]
struct FileCommit {
    /// Null after a deletion.
    content: Option<ContentJson>,
    commit: GitCommit,
}

#[derive(Serialize, ToSchema)]
struct CreatedCommit {
    #[serde(flatten)]
    commit: GitCommit,
    /// The files that were written.
    files: Vec<ContentJson>,
}

fn signer(context: &Context) -> Signer<'_> {
    Signer { user: context.session.user(), now: clock::now() }
}

fn file_path(context: &Context) -> GitBytes {
    GitBytes(trim_leading_slashes(&context.request.argument).to_vec())
}

async fn apply(context: &Context, request: CommitRequest) -> Result<CreatedCommit, ContentError> {
    let Committed { commit, branch, files } = context.session.commit(request).await?;
    // The short name could resolve to another ref, such as `HEAD`.
    let branch = [b"refs/heads/".as_slice(), branch.0.as_slice()].concat();
    let revision = Revision::new(&context.url, Some(branch.as_slice()));
    Ok(CreatedCommit {
        commit: GitCommit::new(&context.url, commit),
        files: files.into_iter().map(|entry| revision.describe(entry)).collect(),
    })
}

async fn apply_to_file(
    context: &Context,
    request: CommitRequest,
    status: StatusCode,
) -> Result<Reply, ContentError> {
    let CreatedCommit { commit, mut files } = apply(context, request).await?;
    reply::written(status, &context.session.account(), &FileCommit { content: files.pop(), commit })
}

async fn put_file(context: Context) -> Result<Reply, ContentError> {
    let body: PutFile = context.body().await?;
    let status = if body.replaces() { StatusCode::OK } else { StatusCode::CREATED };
    let request = body.into_request(file_path(&context), signer(&context))?;
    apply_to_file(&context, request, status).await
}

async fn delete_file(context: Context) -> Result<Reply, ContentError> {
    let body: DeleteFile = context.body().await?;
    let mut request = body.into_request(file_path(&context), signer(&context))?;
    request.expected_head = inputs::expected_head(&context.request, request.expected_head)?;
    apply_to_file(&context, request, StatusCode::OK).await
}

async fn commit_files(context: Context) -> Result<Reply, ContentError> {
    let body: CommitFiles = context.body().await?;
    let request = body.into_request(signer(&context))?;
    let created = apply(&context, request).await?;
    reply::written(StatusCode::CREATED, &context.session.account(), &created)
}

async fn merge(context: Context) -> Result<Reply, ContentError> {
    let MergeBranch { base, head, merge_method, commit_message, expected_head, author, committer } =
        context.body().await?;
    let method = merge_method.unwrap_or_default();
    let message = commit_message.unwrap_or_else(|| match method {
        MergeMethod::Merge => format!("Merge {head} into {base}"),
        MergeMethod::Squash => format!("Squash {head} into {base}"),
    });
    let commit = signer(&context).commit(message, author, committer)?;
    let base = inputs::branch(base)?;
    let head = GitBytes(head.into_bytes());
    let merging = context.session.merge(&base, &head, method, commit, expected_head.as_deref());
    let Some(merged) = merging.await? else {
        return Ok(reply::empty(StatusCode::NO_CONTENT));
    };
    let created = CommitJson::new(&context.url, merged);
    reply::written(StatusCode::CREATED, &context.session.account(), &created)
}
