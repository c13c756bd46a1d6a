//! Routes with which an admin changes, renames, deletes, undeletes and purges a repository.

use axum::http::{Method, StatusCode};
use serde::Deserialize;
use serde::de::IgnoredAny;
use trued_model::id::RepositoryId;
use utoipa::ToSchema;

use super::context::Context;
use super::inputs;
use super::links::{full_name, split_name};
use super::reply::{self, Reply};
use super::repositories::{RepositoryDetailsJson, check_visibility};
use super::routes::{Action, Payload, REPOSITORY_PATH, Route};
use crate::authorize::Access;
use crate::service::{ContentError, Description};

pub(super) fn routes() -> Vec<Route> {
    let undeletion = Action::name(Access::Admin, undelete);
    vec![
        Route::admin(Method::PATCH, "", update)
            .named("update_repository", "Change the name, the description or the default branch")
            .keyed()
            .accepts::<UpdateRepository>()
            .tolerates(inputs::FORGE_SETTINGS)
            .returns::<RepositoryDetailsJson>(200),
        Route::admin(Method::POST, "/transfer", transfer)
            .named("transfer_repository", "Give a repository another owner")
            .accepts::<TransferRepository>()
            .returns::<RepositoryDetailsJson>(202),
        Route::admin(Method::DELETE, "", delete)
            .named("delete_repository", "Delete a repository")
            .responds(204, Payload::Empty),
        Route::new(Method::POST, &format!("{REPOSITORY_PATH}/undelete"), undeletion)
            .named("undelete_repository", "Restore a deleted repository")
            .accepts::<UndeleteRepository>()
            .returns::<RepositoryDetailsJson>(200),
        Route::admin(Method::POST, "/purge-unreachable", purge)
            .named("purge_unreachable", "Delete the objects that no ref reaches")
            .responds(202, Payload::Empty),
    ]
}

#[derive(Default, Deserialize, ToSchema)]
struct UpdateRepository {
    /// An existing branch.
    default_branch: Option<String>,
    /// Without the owner.
    name: Option<String>,
    /// An empty one removes it.
    description: Option<String>,
    /// Must be the current value.
    private: Option<bool>,
    /// Must be the current value.
    visibility: Option<String>,
}

#[derive(Deserialize, ToSchema)]
struct TransferRepository {
    new_owner: String,
    /// The default is the current name.
    new_name: Option<String>,
}

#[derive(Deserialize, ToSchema)]
struct UndeleteRepository {
    /// Needed if several deleted repositories had the name.
    id: Option<i64>,
}

async fn update(context: Context) -> Result<Reply, ContentError> {
    let changes = context.body().await?;
    change(&context, None, changes, StatusCode::OK).await
}

async fn transfer(context: Context) -> Result<Reply, ContentError> {
    let TransferRepository { new_owner, new_name } = context.body().await?;
    let changes = UpdateRepository { name: new_name, ..UpdateRepository::default() };
    // Clients expect GitHub's status, although the transfer is already complete.
    change(&context, Some(&new_owner), changes, StatusCode::ACCEPTED).await
}

/// Checks every change before it makes the first.
async fn change(
    context: &Context,
    owner: Option<&str>,
    changes: UpdateRepository,
    status: StatusCode,
) -> Result<Reply, ContentError> {
    let UpdateRepository { default_branch, name, description, private, visibility } = changes;
    let session = &context.session;
    session.require_admin("change a repository")?;
    check_visibility(&context.request, private, visibility.as_deref())?;
    let description = description.map(Description::new).transpose()?;
    let (old_owner, old_name) = split_name(session.name());
    let name = full_name(owner.unwrap_or(old_owner), name.as_deref().unwrap_or(old_name));
    let rename = session.plan_rename(&name).await?;
    // A read that failed after the write would report it as failed.
    let mut info = session.describe().await?;
    let ancestry = session.ancestry(&info).await?;

    let default_branch = default_branch.map(inputs::branch).transpose()?;
    let is_repeat = session.is_repeat().await?;
    if let Some(branch) = default_branch {
        session.set_default_branch(&branch.to_string()).await?;
        info.default_branch = Some(branch);
    }
    if let Some(description) = description {
        // A repeat must not undo a later edit, but completes a try that was cut off before this.
        if !is_repeat || info.description.is_none() {
            session.set_description(&description).await?;
        }
        info.description = description.as_str().map(str::to_owned);
    }
    if let Some(rename) = rename {
        session.rename(rename).await?;
        info.name = name;
    }
    let details = RepositoryDetailsJson::new(&context.request, info, ancestry);
    reply::written(status, &session.account(), &details)
}

async fn delete(context: Context) -> Result<Reply, ContentError> {
    // Refuses every field.
    context.body::<IgnoredAny>().await?;
    context.session.remove().await?;
    Ok(reply::empty(StatusCode::NO_CONTENT))
}

async fn undelete(context: Context) -> Result<Reply, ContentError> {
    let UndeleteRepository { id } = context.body().await?;
    let info = context.session.undelete(id.map(RepositoryId)).await?;
    let ancestry = context.session.ancestry(&info).await.ok().flatten();
    let details = RepositoryDetailsJson::new(&context.request, info, ancestry);
    reply::written(StatusCode::OK, &context.session.account(), &details)
}

async fn purge(context: Context) -> Result<Reply, ContentError> {
    context.body::<IgnoredAny>().await?;
    context.session.purge_unreachable().await?;
    Ok(reply::empty(StatusCode::ACCEPTED))
}
