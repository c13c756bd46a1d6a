//! Routes that read commits, history and comparisons.

use axum::http::StatusCode;
use serde::Serialize;
use trued_model::wire::content::{
    Answer, ChangeStatus, Changes, Commit, Comparison, ContentQuery, FileChange, GitBytes,
    HistoryFilter, Identity, ObjectName, ObjectQuery, Page,
};
use utoipa::ToSchema;

use super::context::Context;
use super::errors::unexpected_answer;
use super::links::{Link, ObjectLink, split_name};
use super::objects::path_base64;
use super::placeholders::{
    CommitPlaceholders, ComparisonPlaceholders, GitCommitPlaceholders, ParentPlaceholders,
};
use super::reply::{self, DIFF_TYPE, Reply};
use super::request::{ApiRequest, DEFAULT_PAGE_SIZE, Media, Rest, asks_for_count};
use super::routes::{Payload, Route};
use super::{dates, inputs};
use crate::service::{ContentError, Located};

const SHA_TYPE: &str = "application/vnd.github.sha; charset=utf-8";
const FILES_PER_PAGE: usize = 300;
const COMPARED_COMMITS_PER_PAGE: usize = 250;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::read("/git/commits/{commit_sha}", show_object)
            .named("get_git_commit", "Get a commit object")
            .returns::<GitCommit>(200),
        Route::read("/commits", list)
            .named("list_commits", "List the history of a revision")
            .query(&["sha", "path", "author", "committer", "since", "until", "page", "per_page"])
            .lists::<CommitJson>(),
        Route::read("/commits/{ref}", show)
            .named("get_commit", "Get a commit and its changes")
            .query(&["page", "per_page"])
            .returns::<CommitJson>(200)
            .responds(200, Payload::Bytes(SHA_TYPE))
            .serves_diff(),
        Route::read("/compare/{basehead}", compare)
            .named("compare", "Compare two revisions, given as BASE...HEAD")
            .query(&["page", "per_page"])
            .returns::<ComparisonJson>(200)
            .serves_diff(),
    ]
}

#[derive(Serialize, ToSchema)]
pub(super) struct Person {
    name: String,
    email: String,
    /// In UTC.
    date: String,
}

impl From<Identity> for Person {
    fn from(identity: Identity) -> Self {
        Self { name: identity.name, email: identity.email, date: dates::format(identity.time) }
    }
}

#[derive(Serialize, ToSchema)]
struct Parent {
    #[serde(flatten)]
    link: ObjectLink,
    #[serde(flatten)]
    placeholders: ParentPlaceholders,
}

impl Parent {
    fn new(repository: &Link, route: &str, id: String) -> Self {
        let link = ObjectLink::new(repository, route, id);
        Self { placeholders: ParentPlaceholders(link.url.clone()), link }
    }
}

#[derive(Serialize, ToSchema)]
pub(super) struct GitCommit {
    sha: String,
    url: Link,
    author: Person,
    committer: Person,
    message: String,
    tree: ObjectLink,
    parents: Vec<Parent>,
    #[serde(flatten)]
    placeholders: GitCommitPlaceholders,
}

impl GitCommit {
    pub(super) fn new(repository: &Link, commit: Commit) -> Self {
        let parent = |id| Parent::new(repository, "git/commits", id);
        let url = repository.join("git/commits", &commit.id);
        Self {
            placeholders: GitCommitPlaceholders(url.clone()),
            url,
            sha: commit.id,
            author: commit.author.into(),
            committer: commit.committer.into(),
            message: commit.message,
            tree: ObjectLink::new(repository, "git/trees", commit.tree),
            parents: commit.parents.into_iter().map(parent).collect(),
        }
    }
}

#[derive(Serialize, ToSchema)]
#[schema(as = Commit)]
pub(super) struct CommitJson {
    sha: String,
    url: Link,
    commit: GitCommit,
    /// Always null, because there are no accounts. See `commit.author`.
    author: Option<Person>,
    /// Always null. See `commit.committer`.
    committer: Option<Person>,
    parents: Vec<Parent>,
    /// Only for a single commit. Covers all pages of `files`.
    #[serde(skip_serializing_if = "Option::is_none")]
    stats: Option<LineCounts>,
    /// Only for a single commit: the changes since its first parent.
    #[serde(skip_serializing_if = "Option::is_none")]
    files: Option<Vec<ChangedFile>>,
    #[serde(flatten)]
    placeholders: CommitPlaceholders,
}

impl CommitJson {
    pub(super) fn new(repository: &Link, commit: Commit) -> Self {
        let parent = |id| Parent::new(repository, "commits", id);
        let url = repository.join("commits", &commit.id);
        Self {
            sha: commit.id.clone(),
            placeholders: CommitPlaceholders(url.clone()),
            url,
            parents: commit.parents.iter().cloned().map(parent).collect(),
            commit: GitCommit::new(repository, commit),
            author: None,
            committer: None,
            stats: None,
            files: None,
        }
    }
}

#[derive(Serialize, ToSchema)]
struct LineCounts {
    additions: u64,
    deletions: u64,
    total: u64,
}

#[derive(Serialize, ToSchema)]
pub(super) struct FileDiff {
    sha: String,
    filename: String,
    /// The exact path, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    filename_base64: Option<String>,
    /// `added`, `removed`, `modified`, `renamed`, or `changed` for a change of type.
    status: &'static str,
    additions: u64,
    deletions: u64,
    changes: u64,
    /// Absent for a binary file, and beyond the size limits.
    #[serde(skip_serializing_if = "Option::is_none")]
    patch: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous_filename: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous_filename_base64: Option<String>,
}

impl From<FileChange> for FileDiff {
    fn from(change: FileChange) -> Self {
        let (status, previous) = match &change.status {
            ChangeStatus::Added => ("added", None),
            ChangeStatus::Removed => ("removed", None),
            ChangeStatus::Modified => ("modified", None),
            ChangeStatus::TypeChanged => ("changed", None),
            ChangeStatus::Renamed(previous) => ("renamed", Some(previous)),
        };
        Self {
            filename: change.path.to_string(),
            filename_base64: path_base64(&change.path),
            status,
            additions: change.additions,
            deletions: change.deletions,
            changes: change.additions + change.deletions,
            previous_filename: previous.map(ToString::to_string),
            previous_filename_base64: previous.and_then(path_base64),
            sha: change.id,
            patch: change.patch,
        }
    }
}

#[derive(Serialize, ToSchema)]
struct ChangedFile {
    #[serde(flatten)]
    diff: FileDiff,
    /// For a removed file, at the commit before the change.
    contents_url: Link,
    /// The same as `contents_url`.
    blob_url: Link,
    /// Serves the bytes, and needs the same credentials.
    raw_url: Link,
}

impl ChangedFile {
    /// `old` and `new` are the commits before and after the change.
    fn new(repository: &Link, old: &str, new: &str, change: FileChange) -> Self {
        let commit = if change.status == ChangeStatus::Removed { old } else { new };
        let url = repository.join("contents", &change.path.0);
        let contents_url = url.clone().with_query(Some(format!("ref={commit}").into()));
        Self {
            diff: change.into(),
            blob_url: contents_url.clone(),
            contents_url,
            raw_url: url.with_query(Some(format!("ref={commit}&raw=1").into())),
        }
    }

    fn all(repository: &Link, old: &str, new: &str, changes: Changes) -> Vec<Self> {
        let files = changes.files.items.into_iter();
        files.map(|change| Self::new(repository, old, new, change)).collect()
    }
}

#[derive(Serialize, ToSchema)]
#[schema(as = Comparison)]
pub(super) struct ComparisonJson {
    url: Link,
    base_commit: CommitJson,
    merge_base_commit: CommitJson,
    /// `identical`, `ahead`, `behind` or `diverged`.
    status: &'static str,
    ahead_by: u64,
    behind_by: u64,
    total_commits: u64,
    /// Oldest first.
    commits: Vec<CommitJson>,
    /// The changes from the merge base to the head. Empty after the first page.
    files: Vec<ChangedFile>,
    /// Whether more files changed.
    files_truncated: bool,
    #[serde(flatten)]
    placeholders: ComparisonPlaceholders,
}

impl ComparisonJson {
    /// Each commit and file links to the repository that has it.
    fn new(context: &Context, sides: [&Located; 2], comparison: Comparison) -> Self {
        let Comparison { base, head, merge_base, ahead_by, behind_by, commits, changes } =
            comparison;
        let [of_base, repository] = &sides.map(|side| match side.repository() {
            Some(name) => Link::repository(&context.request.base_url, name),
            None => context.url.clone(),
        });
        let [from, to] = sides.map(|side| match side.repository().map(split_name) {
            Some((owner, name)) => format!("{owner}:{name}:"),
            None => String::new(),
        });
        let describe = |commit| CommitJson::new(repository, commit);
        let url = context.url.join("compare", format!("{from}{}...{to}{head}", base.id));
        let old = merge_base.id.clone();
        Self {
            placeholders: ComparisonPlaceholders(url.clone()),
            url,
            base_commit: CommitJson::new(of_base, base),
            merge_base_commit: describe(merge_base),
            status: match (ahead_by, behind_by) {
                (0, 0) => "identical",
                (_, 0) => "ahead",
                (0, _) => "behind",
                _ => "diverged",
            },
            ahead_by,
            behind_by,
            total_commits: ahead_by,
            commits: commits.items.into_iter().map(describe).collect(),
            files_truncated: changes.as_ref().is_some_and(|changes| changes.files.has_more),
            files: changes
                .map_or_else(Vec::new, |all| ChangedFile::all(repository, &old, &head, all)),
        }
    }
}

async fn show_object(context: Context) -> Result<Reply, ContentError> {
    let commit = context.commit(context.argument()).await?;
    context.json(&GitCommit::new(&context.url, commit))
}

async fn show(context: Context) -> Result<Reply, ContentError> {
    let request = &context.request;
    if request.media() == Media::Sha {
        let id = context.commit(context.argument()).await?.id;
        let etag = format!("\"{id}\"");
        let text = reply::buffered(StatusCode::OK, SHA_TYPE, id.into());
        return Ok(reply::conditional(request, &etag, text));
    }
    if request.media() == Media::Diff {
        return diff(&context, ObjectQuery::Diff { base: None, head: context.argument() }).await;
    }

    let page = request.page(FILES_PER_PAGE)?;
    let query = ObjectQuery::Commit { commit: context.argument(), files: Some(page) };
    let answer = context.ask(ContentQuery::Objects(query)).await?;
    let Answer::Commit { commit, changes: Some(changes) } = answer else {
        return Err(unexpected_answer());
    };
    let Changes { file_count, additions, deletions, .. } = changes;
    let has_more = changes.files.has_more;
    // A root commit removes nothing.
    let old = commit.parents.first().cloned().unwrap_or_default();
    let mut described = CommitJson::new(&context.url, *commit);
    described.stats = Some(LineCounts { additions, deletions, total: additions + deletions });
    described.files = Some(ChangedFile::all(&context.url, &old, &described.sha, changes));
    context.json_page(&described, page, Rest::new(has_more, Some(file_count)))
}

async fn diff(context: &Context, query: ObjectQuery<ObjectName>) -> Result<Reply, ContentError> {
    let query = ContentQuery::Objects(query);
    let (Answer::Diff { base, head, size }, data) = context.open(query).await? else {
        return Err(unexpected_answer());
    };
    // Weak, because git's abbreviations of IDs grow with the repository.
    let etag = format!("W/\"{}-{head}.diff\"", base.unwrap_or_default());
    let text = reply::streamed(DIFF_TYPE, Some(size.as_u64()), data);
    Ok(reply::conditional(&context.request, &etag, text))
}

pub(super) fn history_filter(request: &ApiRequest) -> Result<HistoryFilter, ContentError> {
    let time = |name: &str| {
        request.text(name).map(|text| dates::parse(name, &text).map(|(time, _)| time)).transpose()
    };
    Ok(HistoryFilter {
        path: inputs::path(request.bytes("path").unwrap_or_default())?,
        since: time("since")?,
        until: time("until")?,
        author: request.text("author"),
        committer: request.text("committer"),
    })
}

async fn list(context: Context) -> Result<Reply, ContentError> {
    let request = &context.request;
    let page = request.page(DEFAULT_PAGE_SIZE)?;
    let filter = history_filter(request)?;
    let query = ObjectQuery::History { commit: request.revision("sha"), filter, page };
    let history = match context.ask(ContentQuery::Objects(query)).await {
        Ok(Answer::History(history)) => history,
        Ok(_) => return Err(unexpected_answer()),
        Err(missing @ ContentError::NotFound(_)) => {
            let head = context.ask(ContentQuery::Head).await?;
            let is_empty = matches!(head, Answer::Head { is_empty: true, .. });
            return Err(if is_empty { ContentError::Empty } else { missing });
        }
        Err(error) => return Err(error),
    };
    let total =
        if history.has_more { total(&context, page, history.short_length).await? } else { None };
    let commits: Vec<_> =
        history.items.into_iter().map(|commit| CommitJson::new(&context.url, commit)).collect();
    context.json_page(&commits, page, Rest::new(history.has_more, total))
}

/// Returns the length of the requested history, if the client asks for it or counting is cheap.
/// Returns `None` if counting exceeds the time limit.
async fn total(
    context: &Context,
    page: Page,
    short_length: Option<usize>,
) -> Result<Option<usize>, ContentError> {
    let filter = history_filter(&context.request)?;
    match short_length {
        Some(length) if filter == HistoryFilter::default() => return Ok(Some(length)),
        None if !asks_for_count(page) => return Ok(None),
        Some(_) | None => {}
    }
    let commit = context.request.revision("sha");
    let query = ObjectQuery::CommitCount { commit, filter, limit: None };
    match context.ask(ContentQuery::Objects(query)).await {
        Ok(Answer::CommitCount(count)) => Ok(Some(count)),
        Ok(_) => Err(unexpected_answer()),
        Err(ContentError::TooLarge(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Splits `BASE...HEAD`. No ref name contains two dots in a row or ends with one.
pub(super) fn split_range(range: &[u8]) -> Option<(ObjectName, ObjectName)> {
    let dots = range.windows(3).position(|window| window == b"...")?;
    Some((GitBytes(range[..dots].to_vec()), GitBytes(range[dots + 3..].to_vec())))
}

async fn compare(context: Context) -> Result<Reply, ContentError> {
    let request = &context.request;
    let (base, head) = split_range(&request.argument)
        .ok_or_else(|| ContentError::NotFound("a comparison has the form BASE...HEAD".into()))?;
    let base = context.session.locate(base).await?;
    let head = context.session.locate(head).await?;
    let page = request.page(COMPARED_COMMITS_PER_PAGE)?;
    let query = if request.media() == Media::Diff {
        ObjectQuery::Diff { base: Some(base.name.clone()), head: head.name.clone() }
    } else {
        ObjectQuery::Compare { base: base.name.clone(), head: head.name.clone(), page }
    };
    let query = base.supply(head.supply(query).await?).await?;
    if request.media() == Media::Diff {
        return diff(&context, query).await;
    }
    let query = ContentQuery::Objects(query);
    let Answer::Comparison(comparison) = context.ask(query).await? else {
        return Err(unexpected_answer());
    };
    let rest = Rest::new(comparison.commits.has_more, usize::try_from(comparison.ahead_by).ok());
    let described = ComparisonJson::new(&context, [&base, &head], *comparison);
    context.json_page(&described, page, rest)
}
