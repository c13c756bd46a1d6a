//! Routes for branches, tags and refs.

use axum::http::{Method, StatusCode};
use serde::{Deserialize, Serialize};
use trued_model::wire::content::{
    Answer, ContentQuery, GitBytes, MAX_PAGE_SIZE, Page, Paged, RefEntry,
};
use trued_model::wire::push::RefName;
use utoipa::ToSchema;

use super::commits::CommitJson;
use super::context::Context;
use super::errors::unexpected_answer;
use super::links::{Link, ObjectLink};
use super::preconditions::{self, EXPECTED_HEAD};
use super::reply::{self, Reply};
use super::request::{DEFAULT_PAGE_SIZE, MAX_COUNTED, Rest, asks_for_count};
use super::routes::{Payload, Route};
use crate::service::ContentError;

const ALL: &[u8] = b"refs/";
const BRANCHES: &[u8] = b"refs/heads/";
const TAGS: &[u8] = b"refs/tags/";
/// The most branches that `?protected` filters.
const MAX_FILTERED: usize = 10_000;

pub(super) fn routes() -> Vec<Route> {
    let ref_list =
        |path: &str| Route::read(path, |context| Box::pin(list_refs(context))).lists::<RefJson>();
    vec![
        Route::read("/branches", |context| Box::pin(list_branches(context)))
            .named("list_branches", "List branches")
            .query(&["protected", "page", "per_page"])
            .lists::<ShortBranch>(),
        Route::read("/branches/{branch}", |context| Box::pin(show_branch(context)))
            .named("get_branch", "Get a branch and its commit")
            .returns::<BranchJson>(200),
        Route::read("/tags", |context| Box::pin(list_tags(context)))
            .named("list_tags", "List tags")
            .query(&["page", "per_page"])
            .lists::<TagJson>(),
        Route::read("/git/ref/{ref}", |context| Box::pin(show_ref(context)))
            .named("get_ref", "Get a ref, such as heads/main")
            .returns::<RefJson>(200),
        ref_list("/git/refs").named("list_refs", "List all refs").query(&["page", "per_page"]),
        Route::read("/git/refs/{ref}", |context| Box::pin(show_or_list_refs(context)))
            .named("get_or_list_refs", "Get a ref, or else the refs that start with the name")
            .query(&["page", "per_page"])
            .returns::<RefJson>(200)
            .lists::<RefJson>(),
        ref_list("/git/matching-refs")
            .named("list_all_matching_refs", "List all refs")
            .query(&["page", "per_page"]),
        ref_list("/git/matching-refs/{ref}")
            .named("list_matching_refs", "List the refs that start with a prefix")
            .query(&["page", "per_page"]),
        Route::write(Method::POST, "/git/refs", |context| Box::pin(create(context)))
            .named("create_ref", "Create a ref")
            .accepts::<CreateRef>()
            .returns::<RefJson>(201),
        Route::write(Method::PATCH, "/git/refs/{ref}", |context| Box::pin(update(context)))
            .named("update_ref", "Move a ref")
            .accepts::<UpdateRef>()
            .returns::<RefJson>(200),
        Route::write(Method::DELETE, "/git/refs/{ref}", |context| Box::pin(delete(context)))
            .named("delete_ref", "Delete a ref")
            .query(&[EXPECTED_HEAD])
            .responds(204, Payload::Empty),
    ]
}

#[derive(Serialize, ToSchema)]
struct ShortBranch {
    name: String,
    commit: ObjectLink,
    /// Whether a branch rule applies.
    protected: bool,
}

#[derive(Serialize, ToSchema)]
#[schema(as = Branch)]
struct BranchJson {
    name: String,
    commit: CommitJson,
    /// Whether a branch rule applies.
    protected: bool,
}

#[derive(Serialize, ToSchema)]
#[schema(as = Tag)]
struct TagJson {
    name: String,
    commit: ObjectLink,
    tarball_url: Link,
    zipball_url: Link,
}

#[derive(Serialize, ToSchema)]
#[schema(as = GitRef)]
struct RefJson {
    #[serde(rename = "ref")]
    name: String,
    url: Link,
    object: RefObject,
}

#[derive(Serialize, ToSchema)]
struct RefObject {
    /// `tag` for an annotated tag, and otherwise `commit`.
    #[serde(rename = "type")]
    kind: &'static str,
    sha: String,
    /// The URL of the commit, also for an annotated tag.
    url: Link,
}

impl RefJson {
    fn new(repository: &Link, entry: RefEntry) -> Self {
        Self {
            name: entry.name.to_string(),
            url: repository.join("git/refs", shorten(&entry.name, ALL)),
            object: RefObject {
                kind: if entry.peeled.is_some() { "tag" } else { "commit" },
                url: repository.join("git/commits", entry.peeled.as_ref().unwrap_or(&entry.id)),
                sha: entry.id,
            },
        }
    }
}

#[derive(Deserialize, ToSchema)]
struct CreateRef {
    /// A full name, such as `refs/heads/main`.
    #[serde(rename = "ref")]
    name: String,
    sha: String,
}

#[derive(Deserialize, ToSchema)]
struct UpdateRef {
    sha: String,
    /// Allows an update that is not a fast-forward.
    force: Option<bool>,
    /// Fails with 409 unless the ref has this value.
    expected_head: Option<String>,
}

/// Octokit sends the parameters of a `DELETE` in its body.
#[derive(Deserialize)]
struct DeleteRef {
    expected_head: Option<String>,
}

fn shorten<'a>(name: &'a RefName, prefix: &[u8]) -> &'a [u8] {
    name.0.strip_prefix(prefix).unwrap_or(name.0.as_slice())
}

fn short_text(name: &RefName, prefix: &[u8]) -> String {
    String::from_utf8_lossy(shorten(name, prefix)).into_owned()
}

/// Returns the ref that the path names below `prefix`.
fn requested(context: &Context, prefix: &[u8]) -> RefName {
    RefName([prefix, context.request.argument.as_slice()].concat())
}

async fn find(context: &Context, prefix: &[u8]) -> Result<RefEntry, ContentError> {
    match context.ask(ContentQuery::Ref(requested(context, prefix))).await? {
        Answer::Ref(entry) => Ok(entry),
        _ => Err(unexpected_answer()),
    }
}

async fn matching(
    context: &Context,
    prefix: &[u8],
    page: Page,
) -> Result<Paged<RefEntry>, ContentError> {
    let prefix = GitBytes(requested(context, prefix).0);
    match context.ask(ContentQuery::Refs { prefix, page }).await? {
        Answer::Refs(refs) => Ok(refs),
        _ => Err(unexpected_answer()),
    }
}

/// Returns a page of refs, and counts them if the client seems to want that.
async fn listed(
    context: &Context,
    prefix: &[u8],
    page: Page,
) -> Result<(Vec<RefEntry>, Rest), ContentError> {
    let limit = if asks_for_count(page) { MAX_COUNTED } else { page.limit };
    let Paged { mut items, has_more } = matching(context, prefix, Page { limit, ..page }).await?;
    let rest = Rest::new(has_more || items.len() > page.limit, (!has_more).then_some(items.len()));
    items.truncate(page.limit);
    Ok((items, rest))
}

async fn short_branches(
    context: &Context,
    entries: Vec<RefEntry>,
) -> Result<Vec<ShortBranch>, ContentError> {
    let names: Vec<_> = entries.iter().map(|entry| entry.name.clone()).collect();
    let protection = context.session.is_protected(&names).await?;
    let branches = std::iter::zip(entries, protection).map(|(entry, protected)| ShortBranch {
        name: short_text(&entry.name, BRANCHES),
        commit: ObjectLink::new(&context.url, "commits", entry.id),
        protected,
    });
    Ok(branches.collect())
}

async fn list_branches(context: Context) -> Result<Reply, ContentError> {
    let page = context.request.page(DEFAULT_PAGE_SIZE)?;
    let Some(wanted) = context.request.text("protected") else {
        let (entries, rest) = listed(&context, BRANCHES, page).await?;
        let branches = short_branches(&context, entries).await?;
        return context.json_page(&branches, page, rest);
    };

    // The filter applies before the paging, because clients stop at an empty page.
    let wanted = wanted.eq_ignore_ascii_case("true");
    let mut selected = Vec::new();
    for skip in (0..MAX_FILTERED).step_by(MAX_PAGE_SIZE) {
        let Paged { items, has_more } =
            matching(&context, BRANCHES, Page { skip, limit: MAX_PAGE_SIZE }).await?;
        let branches = short_branches(&context, items).await?;
        selected.extend(branches.into_iter().filter(|branch| branch.protected == wanted));
        let exceeds_page = selected.len() > page.skip + page.limit;
        if exceeds_page || !has_more {
            let rest = Rest::new(exceeds_page, (!has_more).then_some(selected.len()));
            let shown: Vec<_> = selected.into_iter().skip(page.skip).take(page.limit).collect();
            return context.json_page(&shown, page, rest);
        }
    }
    Err(ContentError::TooLarge(format!("protected filters at most {MAX_FILTERED} branches")))
}

async fn show_branch(context: Context) -> Result<Reply, ContentError> {
    let entry = find(&context, BRANCHES).await?;
    let commit = context.commit(entry.id.as_str().into()).await?;
    let protection = context.session.is_protected(std::slice::from_ref(&entry.name)).await?;
    context.json(&BranchJson {
        name: short_text(&entry.name, BRANCHES),
        commit: CommitJson::new(&context.url, commit),
        protected: protection.contains(&true),
    })
}

async fn list_tags(context: Context) -> Result<Reply, ContentError> {
    let page = context.request.page(DEFAULT_PAGE_SIZE)?;
    let (items, rest) = listed(&context, TAGS, page).await?;
    let tags: Vec<_> = items
        .into_iter()
        .map(|entry| TagJson {
            name: short_text(&entry.name, TAGS),
            tarball_url: context.url.join("tarball", &entry.name.0),
            zipball_url: context.url.join("zipball", &entry.name.0),
            commit: ObjectLink::new(&context.url, "commits", entry.peeled.unwrap_or(entry.id)),
        })
        .collect();
    context.json_page(&tags, page, rest)
}

async fn show_ref(context: Context) -> Result<Reply, ContentError> {
    let entry = find(&context, ALL).await?;
    context.json(&RefJson::new(&context.url, entry))
}

async fn list_refs(context: Context) -> Result<Reply, ContentError> {
    let page = context.request.page(MAX_PAGE_SIZE)?;
    let (refs, rest) = listed(&context, ALL, page).await?;
    ref_page(&context, refs, page, rest)
}

async fn show_or_list_refs(context: Context) -> Result<Reply, ContentError> {
    let missing = match find(&context, ALL).await {
        Ok(entry) => return context.json(&RefJson::new(&context.url, entry)),
        Err(missing @ ContentError::NotFound(_)) => missing,
        Err(error) => return Err(error),
    };
    let page = context.request.page(MAX_PAGE_SIZE)?;
    let (refs, rest) = listed(&context, ALL, page).await?;
    if refs.is_empty() { Err(missing) } else { ref_page(&context, refs, page, rest) }
}

fn ref_page(
    context: &Context,
    refs: Vec<RefEntry>,
    page: Page,
    rest: Rest,
) -> Result<Reply, ContentError> {
    let items: Vec<_> = refs.into_iter().map(|entry| RefJson::new(&context.url, entry)).collect();
    context.json_page(&items, page, rest)
}

async fn create(context: Context) -> Result<Reply, ContentError> {
    let CreateRef { name, sha } = context.body().await?;
    let entry = Box::pin(context.session.create_ref(RefName(name.into_bytes()), &sha)).await?;
    let created = RefJson::new(&context.url, entry);
    reply::written(StatusCode::CREATED, &context.session.account(), &created)
}

async fn update(context: Context) -> Result<Reply, ContentError> {
    let UpdateRef { sha, force, expected_head } = context.conditional_body().await?;
    let name = requested(&context, ALL);
    let force = force.unwrap_or(false);
    let entry =
        Box::pin(context.session.update_ref(name, &sha, force, expected_head.as_deref())).await?;
    reply::written(StatusCode::OK, &context.session.account(), &RefJson::new(&context.url, entry))
}

async fn delete(context: Context) -> Result<Reply, ContentError> {
    let DeleteRef { expected_head } = context.conditional_body().await?;
    let expected = preconditions::of_deletion(&context.request, expected_head)?;
    Box::pin(context.session.delete_ref(requested(&context, ALL), expected.as_deref())).await?;
    Ok(reply::empty(StatusCode::NO_CONTENT))
}
