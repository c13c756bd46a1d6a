//! The repository list, and the repository page with replicas, open findings and recent pushes.

use super::super::auth::UiUser;
use super::super::types::{PushList, RepositorySummary, RepositoryDetails, SubjectReport};
use super::super::state::ApiState;
use super::super::{history, error::ApiError, repositories, why};
use super::subject_names::SubjectNames;
use super::fileserver::says;
use super::filters;
use super::layout::{PageLayout, PageResult, asked, url_encode, next, page};
use trued_db::report::BacklogRow;
use askama::Template;
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse, Redirect, Response};
use serde::Deserialize;

/// Rows per page.
const PAGE_SIZE: i64 = 50;
/// Number of pushes shown.
const MAX_PUSHES_SHOWN: i64 = 20;

/// Filter and pagination parameters of the repository list.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct RepositoryListParams {
    name: String,
    which: String,
    after: String,
}

#[derive(Template)]
#[template(path = "repositories.html")]
struct RepositoriesPage {
    frame: PageLayout,
    query: RepositoryListParams,
    rows: Vec<RepositorySummary>,
    next: Option<String>,
}

/// `GET /repositories?name=&which=&after=`
///
/// # Errors
/// Fails on a database error.
pub async fn list(
    State(api): State<ApiState>,
    user: UiUser,
    Query(params): Query<RepositoryListParams>,
) -> Result<Response, ApiError> {
    let removed = params.which == "removed";
    let name = if removed { "" } else { params.name.trim() };
    if !name.is_empty() && repositories::look_up(&api, name).await?.is_some() {
        return Ok(Redirect::to(&format!("/repositories/{}", url_encode(name))).into_response());
    }
    // Names are sorted, so those with this prefix directly follow it.
    let after = if params.after.is_empty() { name } else { &params.after };
    let behind = params.which == "behind";
    let query = serde_json::json!({ "after": after, "limit": PAGE_SIZE, "behind": behind, "removed": removed });
    let mut list = repositories::list(State(api), asked(query)?).await?.0;
    let all = list.repositories.len();
    list.repositories.retain(|row| row.name.starts_with(name));
    let after = list.next.filter(|_| list.repositories.len() == all);
    let next_url =
        |after: String| next("/repositories", &[("name", name), ("which", &params.which), ("after", &after)]);
    let page = page(&RepositoriesPage {
        frame: PageLayout::new("/repositories", &user),
        next: after.map(next_url),
        rows: list.repositories,
        query: params,
    });
    Ok(page?.into_response())
}

#[derive(Template)]
#[template(path = "repository.html")]
struct RepositoryPage {
    frame: PageLayout,
    healthy: usize,
    fully_replicated: bool,
    open: Vec<BacklogRow>,
    unknown: String,
    names: SubjectNames,
    pushes: PushList,
    repository: RepositoryDetails,
    why: SubjectReport,
}

/// `GET /repositories/{name}`
///
/// # Errors
/// Fails if the repository does not exist, or on a database error.
pub async fn show(State(api): State<ApiState>, user: UiUser, Path(name): Path<String>) -> PageResult {
    let id = repositories::find(&api, &name).await?.id;
    let about = asked(serde_json::json!({ "subject": format!("repository:{id}") }))?;
    let mut why = why::show(State(api.clone()), about).await?.0;
    let one = why.repository.take().ok_or_else(|| ApiError::not_found("the repository was removed during the request"))?;
    let query = asked(serde_json::json!({ "limit": MAX_PUSHES_SHOWN }))?;
    let pushes = history::pushes(State(api.clone()), Path(id.to_string()), query).await?.0;
    let (open, unknown) = says(&why);
    let good = one.replicas.iter().filter(|replica| replica.is_healthy()).count();
    page(&RepositoryPage {
        frame: PageLayout::new("/repositories", &user),
        healthy: good,
        fully_replicated: u32::try_from(good).is_ok_and(|good| good >= one.replication_factor),
        open,
        unknown,
        names: SubjectNames::load(&api, &why.attempts).await?,
        pushes,
        repository: one,
        why,
    })
}
