//! Routes that commit edits of files, or a patch.

pub(super) mod bodies;

use axum::http::{Method, StatusCode};
use serde::Serialize;
use trued_model::wire::content::GitBytes;
use trued_runtime::clock;
use utoipa::ToSchema;

use super::commits::GitCommit;
use super::contents::{ContentJson, Revision, trim_leading_slashes};
use super::context::Context;
use super::inputs::{self, EXPECTED_HEAD};
use super::reply::{self, Reply};
use super::routes::Route;
use crate::service::{CommitRequest, Committed, ContentError};
use bodies::{CommitFiles, DeleteFile, PutFile, Signer};

/// The parameter in a file's own `url`, to which some clients write.
const REF: &str = "ref";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::write(Method::PUT, "/contents/{path}", put_file)
            .named("put_file", "Create or replace a file")
            .query(&[REF])
            .accepts::<PutFile>()
            .returns::<FileCommit>(200)
            .returns::<FileCommit>(201),
        Route::write(Method::DELETE, "/contents/{path}", delete_file)
            .named("delete_file", "Delete a file")
            .query(&[EXPECTED_HEAD, REF])
            .accepts::<DeleteFile>()
            .returns::<FileCommit>(200),
        Route::write(Method::POST, "/commits", commit_files)
            .named("commit_files", "Write, copy and delete several files, or apply a patch")
            .accepts::<CommitFiles>()
            .returns::<CreatedCommit>(201),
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
    /// The files that were written, and the directories that were copied.
    files: Vec<ContentJson>,
}

pub(super) fn signer(context: &Context) -> Signer<'_> {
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
    mut request: CommitRequest,
    status: StatusCode,
) -> Result<Reply, ContentError> {
    if let Some(named) = context.request.bytes(REF) {
        let branch = match request.branch {
            Some(branch) => branch,
            None => context.session.default_branch().await?,
        };
        let is_branch = |prefix: &str| named.strip_prefix(prefix.as_bytes()) == Some(&branch.0);
        if !["", "heads/", "refs/heads/"].into_iter().any(is_branch) {
            return Err(ContentError::Invalid(format!(
                "the parameter `{REF}` is not {branch}, to which this would write: set `branch`"
            )));
        }
        request.branch = Some(branch);
    }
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
    request.expected_head =
        inputs::query_or_body(&context.request, EXPECTED_HEAD, request.expected_head)?;
    apply_to_file(&context, request, StatusCode::OK).await
}

async fn commit_files(context: Context) -> Result<Reply, ContentError> {
    let body: CommitFiles = context.body().await?;
    let request = body.into_request(signer(&context))?;
    let created = apply(&context, request).await?;
    reply::written(StatusCode::CREATED, &context.session.account(), &created)
}
