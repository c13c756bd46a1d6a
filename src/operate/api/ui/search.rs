//! The search page: finds repositories, fileservers, goals and components by name or label.

use super::filters;
use super::layout::{PageLayout, PageResult, page, repository_url, url_encode, url_with_query};
use crate::auth::UiUser;
use crate::error::ApiError;
use askama::Template;
use axum::extract::{Query, State};
use serde::Deserialize;
use trued_admin::access::components;
use trued_admin::content::search::{self, Scope, Search, Wanted};
use trued_admin::fleet::fileservers;
use trued_admin::reconciliation::goals;
use trued_admin::{Admin, lookup};
use trued_api_types::FileserverSummary;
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
    /// Whether the search ran out of time.
    is_limited: bool,
}

struct Link {
    name: String,
    url: String,
}

impl ResultGroup {
    /// Each name links to `prefix` followed by the name.
    fn of_names(
        title: &'static str,
        prefix: &str,
        mut names: impl Iterator<Item = String>,
    ) -> Self {
        let link = |name: String| Link { url: format!("{prefix}{}", url_encode(&name)), name };
        let links = names.by_ref().take(MAX_RESULTS).map(link).collect();
        // Without its last separator, the prefix is the path of the full list.
        let list_path = prefix.rsplit_once(['/', '#']).map(|(path, _)| path.to_owned());
        let more = if names.next().is_some() { list_path } else { None };
        Self { title, links, more, is_limited: false }
    }

    /// `text` makes the list of repositories continue the search.
    async fn of_repositories(
        admin: &Admin,
        title: &'static str,
        search: Search<'_>,
        text: &str,
    ) -> Result<Self, ApiError> {
        let found = search::find(admin, search).await?;
        let rows = found.list.repositories.into_iter();
        let links = rows.map(|row| Link { name: row.name, url: repository_url(row.id) }).collect();
        let name = ("name", text);
        let which = ("which", if search.scope == Scope::Removed { "removed" } else { "" });
        let url =
            |after: String| url_with_query("/repositories", &[name, which, ("after", &after)]);
        Ok(Self { title, links, more: found.list.next.map(url), is_limited: found.is_limited })
    }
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
    let groups = if text.is_empty() { Vec::new() } else { find_all(&admin, &text).await? };
    page(&SearchPage { layout: PageLayout::new("/search", &user), text, groups })
}

/// Returns a group for each kind of object that has results, or may have.
async fn find_all(admin: &Admin, text: &str) -> Result<Vec<ResultGroup>, ApiError> {
    let part = text.to_lowercase();
    let has_part = |name: &String| name.to_lowercase().contains(&part);
    let has_label = |server: &FileserverSummary| {
        let labels = server.labels.formatted().into_iter();
        labels.chain(server.labels.0.keys().cloned()).any(|label| label.to_lowercase() == part)
    };
    let servers = fileservers::list(admin).await?.fileservers.into_iter();
    let servers = servers.filter(|server| has_part(&server.name) || has_label(server));
    let goals = goals::list(admin).await?.goals.into_iter().map(|goal| goal.row.name);
    // An agent is listed as its fileserver.
    let members = components::list(admin).await?.components.into_iter();
    let members = members.filter(|member| member.role != Role::Agent).map(|member| member.name);

    let mut groups = find_repositories(admin, text).await?;
    groups.extend([
        ResultGroup::of_names("Fileservers", "/fileservers/", servers.map(|server| server.name)),
        ResultGroup::of_names("Goals", "/goals/", goals.filter(has_part)),
        ResultGroup::of_names("Components", "/fileservers#component-", members.filter(has_part)),
    ]);
    groups.retain(|group| group.is_limited || !group.links.is_empty());
    Ok(groups)
}

async fn find_repositories(admin: &Admin, text: &str) -> Result<Vec<ResultGroup>, ApiError> {
    let by_name = Search {
        wanted: Wanted::NamePart(text),
        scope: Scope::Active,
        after: "",
        limit: MAX_RESULTS,
    };
    let mut named = ResultGroup::of_repositories(admin, "Repositories", by_name, text).await?;

    // The index finds a whole name or an ID however large the fleet is.
    let name = search::name_in(admin, text);
    let exact = lookup::look_up_repository(admin, &name).await?;
    let removed = Search { scope: Scope::Removed, ..by_name };
    let title = "Removed repositories";
    let mut removed = ResultGroup::of_repositories(admin, title, removed, text).await?;
    if let Some(exact) = exact {
        let group = if exact.removed_at.is_none() { &mut named } else { &mut removed };
        let url = repository_url(exact.id);
        group.links.retain(|link| link.url != url);
        group.links.insert(0, Link { name: exact.name, url });
    }
    let is_limited = named.is_limited;
    let mut groups = vec![named];
    if is_limited {
        let from_prefix = Search { after: &name, ..by_name };
        groups.push(
            ResultGroup::of_repositories(
                admin,
                "Repositories from this prefix on",
                from_prefix,
                text,
            )
            .await?,
        );
    }

    // The list takes only a text with `=` for a label.
    let label = if text.contains('=') { text.to_owned() } else { format!("{text}=") };
    if let Some(wanted) = search::label_in(admin, text).await? {
        let by_label = Search { wanted, ..by_name };
        let title = "Repositories with this label";
        groups.push(ResultGroup::of_repositories(admin, title, by_label, &label).await?);
    }
    groups.push(removed);
    Ok(groups)
}
