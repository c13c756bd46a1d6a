//! Routes that create and list forks.

use axum::http::{Method, StatusCode, header};
use serde::Deserialize;
use trued_model::id::RepositoryId;
use utoipa::ToSchema;

use super::context::Context;
use super::inputs;
use super::links::{full_name, split_name};
use super::reply::{self, Reply};
use super::repositories::{RepositoryDetailsJson, RepositoryJson};
use super::request::{DEFAULT_PAGE_SIZE, counting_range};
use super::routes::{Action, REPOSITORY_PATH, Route};
use crate::authorize::Access;
use crate::service::{ContentError, ForkedRefs, NewFork};

/// GitHub also takes this field in the query, where its MCP server sends it.
const ORGANIZATION: &str = "organization";

pub(super) fn routes() -> Vec<Route> {
    // The session authorizes the new name.
    let creation = Action::repository(Access::Read, create);
    vec![
        Route::read("/forks", list)
            .named("list_forks", "List the readable forks of a repository")
            .query(&["page", "per_page", "after"])
            .fixed(&[("sort", "oldest")])
            .lists::<RepositoryJson>(),
        Route::new(Method::POST, &format!("{REPOSITORY_PATH}/forks"), creation)
            .named("create_fork", "Fork a repository")
            .query(&[ORGANIZATION])
            .accepts::<CreateFork>()
            .returns::<RepositoryDetailsJson>(202),
    ]
}

#[derive(Deserialize, ToSchema)]
pub(super) struct CreateFork {
    /// The owner of the fork. Defaults to the user's name.
    organization: Option<String>,
    /// Defaults to the name of the source, without its owner.
    name: Option<String>,
    /// Whether to copy only the default branch, and no tags.
    default_branch_only: Option<bool>,
    /// The only branch to copy, which becomes the default branch.
    branch: Option<String>,
}

impl CreateFork {
    /// Applies the defaults.
    pub(super) fn resolve(self, source: &str, user: &str) -> Result<NewFork, ContentError> {
        let refs = match (self.branch, self.default_branch_only.unwrap_or(false)) {
            (None, false) => ForkedRefs::All,
            (None, true) => ForkedRefs::DefaultBranch,
            (Some(branch), false) => ForkedRefs::Branch(inputs::branch(branch)?),
            (Some(_), true) => {
                let message = "give either branch or default_branch_only, not both";
                return Err(ContentError::Invalid(message.to_owned()));
            }
        };
        let owner = self.organization.as_deref().unwrap_or(user);
        let name = self.name.as_deref().unwrap_or_else(|| split_name(source).1);
        Ok(NewFork { name: full_name(owner, name), refs })
    }
}

async fn create(context: Context) -> Result<Reply, ContentError> {
    let session = &context.session;
    let mut body: CreateFork = context.body().await?;
    body.organization = inputs::query_or_body(&context.request, ORGANIZATION, body.organization)?;
    if body.organization.is_none() {
        session.require_named_user().await?;
    }
    let fork = body.resolve(session.name(), session.user())?;
    let ancestry = session.ancestry_of_child(session.describe().await?).await?;
    let info = session.fork(fork).await?;
    let created = RepositoryDetailsJson::new(&context.request, info, Some(ancestry));
    // Clients expect GitHub's status, although the fork is already complete.
    let reply = reply::written(StatusCode::ACCEPTED, &session.account(), &created)?;
    Ok(reply::with_header(reply, header::LOCATION, &created.repository.url.to_string()))
}

async fn list(context: Context) -> Result<Reply, ContentError> {
    let request = &context.request;
    let page = request.page(DEFAULT_PAGE_SIZE)?;
    let after = request.cursor(page)?.map(|id| id.parse().map(RepositoryId)).transpose();
    let after =
        after.map_err(|_| ContentError::Invalid("after must come from a link".to_owned()))?;
    let range = request.scan_range(page);
    let found = context.session.forks(after, range, counting_range(page).limit).await?;
    let (found, links) = request.finish_scan(page, found, |info| info.id.to_string())?;
    let items: Vec<_> = found.into_iter().map(|info| RepositoryJson::new(request, info)).collect();
    reply::json(request, &context.session.account(), &items, links.as_deref())
}
