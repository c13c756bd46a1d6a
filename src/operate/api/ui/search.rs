//! The search page: finds repositories, fileservers, goals and components by name.

use super::filters;
use super::layout::{PageLayout, PageResult, page, url_encode, url_with_query};
use crate::auth::UiUser;
use crate::error::ApiError;
use askama::Template;
use axum::extract::{Query, State};
use serde::Deserialize;
use trued_admin::access::components;
use trued_admin::content::repositories;
use trued_admin::fleet::fileservers;
use trued_admin::reconciliation::goals;
use trued_admin::{Admin, lookup};
use trued_api_types::RepositoryQuery;
use trued_model::grant::Role;

/// Maximum number of results of each kind.
const MAX_RESULTS: usize = 20;
/// Maximum characters of the search text.
const MAX_TEXT_CHARS: usize = 300;

/// The text in the search box.
#[derive(Debug, Deserialize)]
pub struct SearchParams {
    #[serde(default)]
    q: String,
}

#[derive(Template)]
#[template(path = "search.html")]
struct SearchPage {
    layout: PageLayout,
    text: String,
    groups: Vec<ResultGroup>,
}

/// The results of one kind.
struct ResultGroup {
    title: &'static str,
    links: Vec<Link>,
    /// URL of a longer list, if results were omitted.
    more: Option<String>,
}

struct Link {
    name: String,
    url: String,
}

impl ResultGroup {
    /// Selects the names that contain `text`, ignoring case. Each links to `prefix` followed by the
    /// name.
    fn containing(
        text: &str,
        title: &'static str,
        prefix: &str,
        names: impl Iterator<Item = String>,
    ) -> Self {
        let text = text.to_lowercase();
        let mut names = names.filter(|name| name.to_lowercase().contains(&text));
        let links = names.by_ref().take(MAX_RESULTS).map(|name| link(prefix, name)).collect();
        // Without its last separator, the prefix is the path of the full list.
        let list_path = prefix.rsplit_once(['/', '#']).map(|(path, _)| path.to_owned());
        let more = if names.next().is_some() { list_path } else { None };
        Self { title, links, more }
    }
}

fn link(prefix: &str, name: String) -> Link {
    let url = format!("{prefix}{}", url_encode(&name));
    Link { name, url }
}

/// `GET /search?q=`
pub async fn show(
    State(admin): State<Admin>,
    user: UiUser,
    Query(params): Query<SearchParams>,
) -> PageResult {
    // No name has control characters.
    let text: String =
        params.q.trim().chars().filter(|c| !c.is_control()).take(MAX_TEXT_CHARS).collect();
    let groups = if text.is_empty() { Vec::new() } else { search(&admin, &text).await? };
    page(&SearchPage { layout: PageLayout::new("/search", &user), text, groups })
}

/// Returns a group for each kind of object that has results.
async fn search(admin: &Admin, text: &str) -> Result<Vec<ResultGroup>, ApiError> {
    let servers = fileservers::list(admin).await?.fileservers;
    let goals = goals::list(admin).await?.goals;
    let members = components::list(admin).await?.components;
    let repository_group = find_repositories(admin, text).await?;

    let server_names = servers.into_iter().map(|server| server.name);
    let goal_names = goals.into_iter().map(|goal| goal.row.name);
    // An agent is listed as its fileserver.
    let component_names =
        members.into_iter().filter(|member| member.role != Role::Agent).map(|member| member.name);
    let mut groups = vec![
        repository_group,
        ResultGroup::containing(text, "Fileservers", "/fileservers/", server_names),
        ResultGroup::containing(text, "Goals", "/goals/", goal_names),
        ResultGroup::containing(text, "Components", "/fileservers#component-", component_names),
    ];
    groups.retain(|group| !group.links.is_empty());
    Ok(groups)
}

/// Finds the repository with this name or ID, and those whose names start with `prefix`. Reads one
/// short range of the name index.
async fn find_repositories(admin: &Admin, prefix: &str) -> Result<ResultGroup, ApiError> {
    let exact = lookup::look_up_repository(admin, prefix).await?.map(|repository| repository.name);
    // The additional row reveals whether results are omitted.
    let limit = i64::try_from(MAX_RESULTS + 1).ok();
    let query = RepositoryQuery { after: prefix.to_owned(), limit, ..RepositoryQuery::default() };
    let following = repositories::list(admin, query).await?.repositories;

    let longer = following
        .into_iter()
        .map(|row| row.name)
        .filter(|name| name.starts_with(prefix) && Some(name) != exact.as_ref());
    let mut names: Vec<String> = exact.iter().cloned().chain(longer).collect();
    let truncated = names.len() > MAX_RESULTS;
    names.truncate(MAX_RESULTS);

    let more = names
        .last()
        .filter(|_| truncated)
        .map(|last| url_with_query("/repositories", &[("name", prefix), ("after", last.as_str())]));
    let links = names.into_iter().map(|name| link("/repositories/", name)).collect();
    Ok(ResultGroup { title: "Repositories", links, more })
}
