//! The repository list, and the repository page with replicas, open findings, mirror state,
//! backups and the push log.

use super::super::auth::UiUser;
use super::super::error::ApiError;
use super::attempts::SubjectNames;
use super::fileserver::summarize_goals;
use super::filters;
use super::layout::{PageLayout, PageResult, page, parse_query, url_encode, url_with_query};
use askama::Template;
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse, Redirect, Response};
use serde::Deserialize;
use trued_admin::{Admin, push_log, repositories, why};
use trued_api_types::{BacklogRow, PushList, RepositoryDetails, RepositorySummary, SubjectReport};

/// Rows per page.
const PAGE_SIZE: i64 = 50;
/// Pushes per page.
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
    layout: PageLayout,
    query: RepositoryListParams,
    rows: Vec<RepositorySummary>,
    next: Option<String>,
}

/// `GET /repositories?name=&which=&after=`
///
/// # Errors
/// Fails on a database error.
pub async fn list(
    State(admin): State<Admin>,
    user: UiUser,
    Query(params): Query<RepositoryListParams>,
) -> Result<Response, ApiError> {
    let removed = params.which == "removed";
    let name = if removed { "" } else { params.name.trim() };
    if !name.is_empty()
        && params.after.is_empty()
        && repositories::look_up(&admin, name).await?.is_some()
    {
        return Ok(Redirect::to(&format!("/repositories/{}", url_encode(name))).into_response());
    }
    let under_replicated = params.which == "under-replicated";
    // In a list sorted by name, the names with this prefix directly follow it.
    let after = if params.after.is_empty() && !under_replicated { name } else { &params.after };
    let query = serde_json::json!({ "after": after, "limit": PAGE_SIZE, "under_replicated": under_replicated, "removed": removed });
    let mut list = repositories::list(&admin, parse_query(query)?).await?;
    let all = list.repositories.len();
    list.repositories.retain(|row| row.name.starts_with(name));
    let after = list.next.filter(|_| under_replicated || list.repositories.len() == all);
    let next_url = |after: String| {
        url_with_query(
            "/repositories",
            &[("name", name), ("which", &params.which), ("after", &after)],
        )
    };
    let page = page(&RepositoriesPage {
        layout: PageLayout::new("/repositories", &user),
        next: after.map(next_url),
        rows: list.repositories,
        query: params,
    });
    Ok(page?.into_response())
}

/// Pagination of the push log.
#[derive(Debug, Deserialize)]
pub struct PushLogParams {
    before: Option<i64>,
}

#[derive(Template)]
#[template(path = "repository.html")]
struct RepositoryPage {
    layout: PageLayout,
    healthy: usize,
    open: Vec<BacklogRow>,
    unknown: String,
    names: SubjectNames,
    pushes: PushList,
    repository: RepositoryDetails,
    report: SubjectReport,
}

/// `GET /repositories/{name}?before=`
///
/// # Errors
/// Fails if the repository does not exist, or on a database error.
pub async fn show(
    State(admin): State<Admin>,
    user: UiUser,
    Path(name): Path<String>,
    Query(params): Query<PushLogParams>,
) -> PageResult {
    let id = repositories::find(&admin, &name).await?.id;
    let query = parse_query(serde_json::json!({ "subject": format!("repository:{id}") }))?;
    let mut report = why::show(&admin, query).await?;
    let repository = report
        .repository
        .take()
        .ok_or_else(|| ApiError::not_found("the repository was removed during the request"))?;
    let query = serde_json::json!({ "before": params.before, "limit": MAX_PUSHES_SHOWN });
    let pushes = push_log::page(&admin, Some(id), parse_query(query)?).await?;
    let (open, unknown) = summarize_goals(&report);
    let healthy = repository.replicas.iter().filter(|replica| replica.is_healthy()).count();
    page(&RepositoryPage {
        layout: PageLayout::new("/repositories", &user),
        healthy,
        open,
        unknown,
        names: SubjectNames::load(&admin, &report.attempts).await?,
        pushes,
        repository,
        report,
    })
}
