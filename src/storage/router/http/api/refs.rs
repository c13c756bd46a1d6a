//! Routes for branches, tags and refs.

use axum::http::{Method, StatusCode};
use serde::{Deserialize, Serialize};
use trued_model::wire::content::{
    Answer, ContentQuery, GitBytes, MAX_PAGE_SIZE, ObjectKind, Page, Paged, RefEntry,
};
use trued_model::wire::push::RefName;
use utoipa::ToSchema;

use super::commits::CommitJson;
use super::context::Context;
use super::errors::unexpected_answer;
use super::inputs::{self, EXPECTED_HEAD};
use super::links::{Link, ObjectLink};
use super::placeholders::{BranchPlaceholders, NodePlaceholders};
use super::reply::{self, Reply};
use super::request::{
    DEFAULT_PAGE_SIZE, Rest, WHOLE_LIST, asks_for_count, counting_range, cut_page,
};
use super::routes::{Payload, Route};
use super::tags::TargetObject;
use crate::service::{ContentError, RefValue};

const ALL: &[u8] = b"refs/";
const BRANCHES: &[u8] = b"refs/heads/";
const TAGS: &[u8] = b"refs/tags/";
/// The most branches that `?protected` filters.
const MAX_FILTERED: usize = 10_000;

pub(super) fn routes() -> Vec<Route> {
    let ref_list = |path: &str| Route::read(path, list_refs).lists::<RefJson>();
    vec![
        Route::read("/branches", list_branches)
            .named("list_branches", "List branches")
            .query(&["protected", "page", "per_page"])
            .lists::<ShortBranch>(),
        Route::read("/branches/{branch}", show_branch)
            .named("get_branch", "Get a branch and its commit")
            .returns::<BranchJson>(200),
        Route::read("/tags", list_tags)
            .named("list_tags", "List tags")
            .query(&["page", "per_page"])
            .lists::<TagJson>(),
        Route::read("/git/ref/{ref}", show_ref)
            .named("get_ref", "Get a ref, such as heads/main")
            .returns::<RefJson>(200),
        ref_list("/git/refs").named("list_refs", "List all refs").query(&["page", "per_page"]),
        Route::read("/git/refs/{ref}", show_or_list_refs)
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
        Route::write(Method::POST, "/git/refs", create)
            .named("create_ref", "Create a ref")
            .accepts::<CreateRef>()
            .returns::<RefJson>(201),
        Route::write(Method::PATCH, "/git/refs/{ref}", update)
            .named("update_ref", "Move a ref")
            .accepts::<UpdateRef>()
            .returns::<RefJson>(200),
        Route::write(Method::DELETE, "/git/refs/{ref}", delete)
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
    #[serde(flatten)]
    placeholders: BranchPlaceholders,
}

#[derive(Serialize, ToSchema)]
#[schema(as = Tag)]
struct TagJson {
    name: String,
    commit: ObjectLink,
    tarball_url: Link,
    zipball_url: Link,
    #[serde(flatten)]
    placeholders: NodePlaceholders,
}

#[derive(Serialize, ToSchema)]
#[schema(as = GitRef)]
struct RefJson {
    #[serde(rename = "ref")]
    name: String,
    url: Link,
    object: TargetObject,
    #[serde(flatten)]
    placeholders: NodePlaceholders,
}

impl RefJson {
    fn new(repository: &Link, entry: RefEntry) -> Self {
        let kind = if entry.peeled.is_some() { ObjectKind::Tag } else { ObjectKind::Commit };
        let url = repository.join("git/refs", shorten(&entry.name, ALL));
        Self {
            name: entry.name.to_string(),
            placeholders: NodePlaceholders(url.clone()),
            url,
            object: TargetObject::new(repository, kind, entry.id),
        }
    }
}

#[derive(Deserialize, ToSchema)]
struct CreateRef {
    /// A full name, such as `refs/heads/main`.
    #[serde(rename = "ref")]
    name: String,
    sha: Option<String>,
    /// Replaces `sha`: a revision, which may be `OWNER:BRANCH` in a fork or a parent.
    source: Option<String>,
}

#[derive(Deserialize, ToSchema)]
struct UpdateRef {
    sha: Option<String>,
    /// Replaces `sha`: a revision, which may be `OWNER:BRANCH` in a fork or a parent.
    source: Option<String>,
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
    ask_for_refs(context, ContentQuery::Refs { prefix, page }).await
}

async fn ask_for_refs(
    context: &Context,
    query: ContentQuery,
) -> Result<Paged<RefEntry>, ContentError> {
    match context.ask(query).await? {
        Answer::Refs(refs) => Ok(refs),
        _ => Err(unexpected_answer()),
    }
}

/// Returns a page of refs, and counts them if they are few.
async fn listed(
    context: &Context,
    prefix: &[u8],
    page: Page,
) -> Result<(Vec<RefEntry>, Rest), ContentError> {
    Ok(cut_page(page, matching(context, prefix, counting_range(page)).await?))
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
    let wanted: bool = wanted
        .to_ascii_lowercase()
        .parse()
        .map_err(|_| ContentError::Invalid("protected must be true or false".to_owned()))?;
    let mut selected = Vec::new();
    for skip in (0..MAX_FILTERED).step_by(MAX_PAGE_SIZE) {
        let Paged { items, has_more } =
            matching(&context, BRANCHES, Page { skip, limit: MAX_PAGE_SIZE }).await?;
        let branches = short_branches(&context, items).await?;
        selected.extend(branches.into_iter().filter(|branch| branch.protected == wanted));
        let exceeds_page = selected.len() > page.skip + page.limit;
        if (exceeds_page && !asks_for_count(page)) || !has_more {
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
        placeholders: BranchPlaceholders(context.url.join("branches", &context.request.argument)),
    })
}

async fn list_tags(context: Context) -> Result<Reply, ContentError> {
    let page = context.request.page(DEFAULT_PAGE_SIZE)?;
    let query = ContentQuery::Tags { page: counting_range(page) };
    let (items, rest) = cut_page(page, ask_for_refs(&context, query).await?);
    let tags: Vec<_> = items
        .into_iter()
        .map(|entry| TagJson {
            name: short_text(&entry.name, TAGS),
            tarball_url: context.url.join("tarball", &entry.name.0),
            zipball_url: context.url.join("zipball", &entry.name.0),
            placeholders: NodePlaceholders(context.url.clone()),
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
    let page = context.request.page(WHOLE_LIST)?;
    let (refs, rest) = listed(&context, ALL, page).await?;
    ref_page(&context, refs, page, rest)
}

async fn show_or_list_refs(context: Context) -> Result<Reply, ContentError> {
    let missing = match find(&context, ALL).await {
        Ok(entry) => return context.json(&RefJson::new(&context.url, entry)),
        Err(missing @ ContentError::NotFound(_)) => missing,
        Err(error) => return Err(error),
    };
    let page = context.request.page(WHOLE_LIST)?;
    let (refs, rest) = listed(&context, ALL, page).await?;
    let is_missing = refs.is_empty() && page.skip == 0;
    if is_missing { Err(missing) } else { ref_page(&context, refs, page, rest) }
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

fn value(sha: Option<String>, source: Option<String>) -> Result<RefValue, ContentError> {
    match (sha, source) {
        (Some(id), None) => Ok(RefValue::Object(id)),
        (None, Some(name)) => Ok(RefValue::Revision(GitBytes(name.into_bytes()))),
        _ => Err(ContentError::Invalid("give either `sha` or `source`".to_owned())),
    }
}

async fn create(context: Context) -> Result<Reply, ContentError> {
    let CreateRef { name, sha, source } = context.body().await?;
    let entry = context.session.create_ref(RefName(name.into_bytes()), value(sha, source)?).await?;
    let created = RefJson::new(&context.url, entry);
    reply::written(StatusCode::CREATED, &context.session.account(), &created)
}

async fn update(context: Context) -> Result<Reply, ContentError> {
    let UpdateRef { sha, source, force, expected_head } = context.body().await?;
    let name = requested(&context, ALL);
    let force = force.unwrap_or(false);
    let entry = context
        .session
        .update_ref(name, value(sha, source)?, force, expected_head.as_deref())
        .await?;
    reply::written(StatusCode::OK, &context.session.account(), &RefJson::new(&context.url, entry))
}

async fn delete(context: Context) -> Result<Reply, ContentError> {
    let DeleteRef { expected_head } = context.body().await?;
    let expected = inputs::query_or_body(&context.request, EXPECTED_HEAD, expected_head)?;
    context.session.delete_ref(requested(&context, ALL), expected.as_deref()).await?;
    Ok(reply::empty(StatusCode::NO_CONTENT))
}
