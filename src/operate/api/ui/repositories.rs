//! The repository list, and the repository page with replicas, open findings, branches, commits,
//! forks, mirror state, backups and the push log.

use super::attempts::SubjectNames;
use super::fileserver::{open_findings, unknown_goals};
use super::filters;
use super::layout::{PageLayout, PageResult, page, url_encode, url_with_query};
use crate::auth::UiUser;
use crate::error::ApiError;
use askama::Template;
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse, Redirect, Response};
use serde::Deserialize;
use trued_admin::content::overview::{self, ContentOverview};
use trued_admin::content::{forks, push_log, repositories};
use trued_admin::reconciliation::why;
use trued_admin::{Admin, lookup};
use trued_api_types::{
    PageQuery, PushList, PushLogQuery, RepositoryDetails, RepositoryList, RepositoryQuery,
    RepositorySummary, SubjectQuery, SubjectReport,
};
use trued_db::report::rows::BacklogRow;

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
pub async fn list(
    State(admin): State<Admin>,
    user: UiUser,
    Query(params): Query<RepositoryListParams>,
) -> Result<Response, ApiError> {
    let removed = params.which == "removed";
    let name = if removed { "" } else { params.name.trim() };
    if !name.is_empty()
        && params.after.is_empty()
        && lookup::look_up_repository(&admin, name).await?.is_some()
    {
        return Ok(Redirect::to(&format!("/repositories/{}", url_encode(name))).into_response());
    }

    let under_replicated = params.which == "under-replicated";
    // In a list sorted by name, the names with this prefix directly follow it.
    let after = if params.after.is_empty() && !under_replicated { name } else { &params.after };
    let query = RepositoryQuery {
        after: after.to_owned(),
        limit: Some(PAGE_SIZE),
        under_replicated,
        removed,
    };
    let mut list = repositories::list(&admin, query).await?;

    let fetched = list.repositories.len();
    list.repositories.retain(|row| row.name.starts_with(name));
    // A page sorted by name has passed the last match once it contains another name. The
    // under-replicated list is sorted by ID, so any later page can have matches.
    let may_have_more = under_replicated || list.repositories.len() == fetched;
    let next_cursor = list.next.filter(|_| may_have_more);
    let next_url = |after: String| {
        url_with_query(
            "/repositories",
            &[("name", name), ("which", &params.which), ("after", &after)],
        )
    };

    let html = page(&RepositoriesPage {
        layout: PageLayout::new("/repositories", &user),
        next: next_cursor.map(next_url),
        rows: list.repositories,
        query: params,
    })?;
    Ok(html.into_response())
}

/// Pagination of the push log and the forks.
#[derive(Debug, Deserialize)]
pub struct RepositoryParams {
    before: Option<i64>,
    #[serde(default)]
    after: String,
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
    forks: RepositoryList,
    /// `None` for a removed repository.
    content: Option<ContentOverview>,
    repository: RepositoryDetails,
    report: SubjectReport,
}

/// `GET /repositories/{name}?before=&after=`
pub async fn show(
    State(admin): State<Admin>,
    user: UiUser,
    Path(name): Path<String>,
    Query(params): Query<RepositoryParams>,
) -> PageResult {
    let id = lookup::find_repository(&admin, &name).await?.id;
    let query = SubjectQuery { subject: format!("repository:{id}") };
    let mut report = why::show(&admin, query).await?;
    let repository = report
        .repository
        .take()
        .ok_or_else(|| ApiError::not_found("the repository was removed during the request"))?;

    let query = PushLogQuery {
        before: params.before,
        limit: Some(MAX_PUSHES_SHOWN),
        ..PushLogQuery::default()
    };
    let pushes = push_log::page(&admin, Some(id), query).await?;
    let query = PageQuery { after: params.after, limit: Some(PAGE_SIZE) };
    let forks = forks::page(&admin, id, &query).await?;

    let content = match repository.removed_at {
        None => Some(overview::read(&admin, &repository.name).await),
        Some(_) => None,
    };

    let healthy = repository.replicas.iter().filter(|replica| replica.is_healthy()).count();
    page(&RepositoryPage {
        layout: PageLayout::new("/repositories", &user),
        healthy,
        open: open_findings(&report),
        unknown: unknown_goals(&report),
        names: SubjectNames::load(&admin, &report.attempts).await?,
        pushes,
        forks,
        content,
        repository,
        report,
    })
}
