//! The repository list, and the repository page with replicas, open findings, branches, commits,
//! forks, mirror state, backups and the push log.

use super::attempts::SubjectNames;
use super::fileserver::{open_findings, unknown_goals};
use super::filters;
use super::layout::{PageLayout, PageResult, page, url_with_query};
use crate::auth::UiUser;
use crate::error::ApiError;
use askama::Template;
use axum::extract::{Path, Query, State};
use serde::Deserialize;
use trued_admin::content::overview::{self, ContentOverview};
use trued_admin::content::search::{self, Found, Scope, Search, Wanted};
use trued_admin::content::{forks, push_log};
use trued_admin::reconciliation::why;
use trued_admin::{Admin, lookup};
use trued_api_types::{
    PageQuery, PushList, PushLogQuery, RepositoryDetails, RepositoryList, SubjectQuery,
    SubjectReport,
};
use trued_db::report::rows::BacklogRow;

const LISTED_REPOSITORIES: usize = 50;
const LISTED_FORKS: i64 = 50;
/// The values of the filter `which`.
const STATUSES: [&str; 5] = ["under-replicated", "degraded", "read-only", "unavailable", "removed"];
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
    found: Found,
    /// Otherwise the list is sorted by ID.
    is_by_name: bool,
}

impl RepositoriesPage {
    fn page_url(&self, after: &str) -> String {
        let RepositoryListParams { name, which, .. } = &self.query;
        url_with_query("/repositories", &[("name", name), ("which", which), ("after", after)])
    }
}

/// `GET /repositories?name=&which=&after=`
pub async fn list(
    State(admin): State<Admin>,
    user: UiUser,
    Query(params): Query<RepositoryListParams>,
) -> PageResult {
    let text = params.name.trim();
    let scope = match params.which.as_str() {
        "removed" => Scope::Removed,
        "under-replicated" => Scope::Impaired(None),
        which => which.parse().map_or(Scope::Active, |only| Scope::Impaired(Some(only))),
    };
    let label = if text.contains('=') { search::label_in(&admin, text).await? } else { None };
    let wanted = label.unwrap_or(Wanted::NamePart(text));
    let search = Search { wanted, scope, after: &params.after, limit: LISTED_REPOSITORIES };
    let found = search::find(&admin, search).await?;

    let is_by_name = label.is_none() && scope == Scope::Active;
    page(&RepositoriesPage {
        layout: PageLayout::new("/repositories", &user),
        is_by_name,
        found,
        query: params,
    })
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
    let query = PageQuery { after: params.after, limit: Some(LISTED_FORKS) };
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
