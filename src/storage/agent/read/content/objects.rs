//! Answers an [`ObjectQuery`] once its ref names are resolved: with git, unless the pack checker
//! can read the [small file](small_file) or print [the same output](plumbing).
//!
//! Git's arguments are only object IDs, paths after `--`, and the values of fixed options. Its
//! output is parsed as it arrives, so the size of an object or a diff does not determine the
//! agent's memory. The caller limits the time by dropping the future.

mod apply;
mod archive;
mod attributes;
mod budget;
mod changes;
mod clean_clone;
mod diff;
mod files;
mod gitmodules;
mod grep;
mod history;
mod lfs;
mod merge;
mod new_tree;
mod plumbing;
mod process;
mod raw_diff;
mod reader;
mod revisions;
mod scratch;
mod small_file;
mod tag;
#[cfg(test)]
mod tests;
mod tree;
mod workspace;

use std::ffi::OsString;
use std::path::Path;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use serde::Serialize;
use trued_git::{Git, GitCommand};
use trued_model::ByteSize;
use trued_model::fleet::ObjectFormat;
use trued_model::hidden_refs::HiddenRefs;
use trued_model::wire::content::{Answer, MAX_PAGE_SIZE, Missing, ObjectQuery, Page, Paged};
use trued_model::wire::read::{FailureKind, GitFailure};
use trued_runtime::memory::Account;

use self::budget::Budget;
use self::merge::Merge;
use self::process::Process;
use self::reader::ObjectReader;
use self::workspace::Workspace;
use crate::replica::store::ReplicaStore;

/// Maximum length of a path, in bytes. Linux cannot check out a quarter of that.
const MAX_PATH_LEN: usize = 16 << 10;
/// The share of git's memory limit that a query gets is not smaller than this.
const MIN_GIT_MEMORY: ByteSize = ByteSize::mib(256);

/// An object's name, without ref names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Resolved {
    pub start: Start,
    pub steps: Vec<Step>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) enum Start {
    /// The value of a ref. The replica is damaged if it lacks this object.
    Ref(String),
    /// A full ID from the client.
    Id(String),
    /// The first digits of the ID of a commit that a visible ref reaches.
    Abbreviation(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) enum Step {
    /// `~N`
    Ancestor(u32),
    /// `^N`
    Parent(u32),
}

/// The replica that a query reads, and the resources that it may use.
#[derive(Clone, Copy)]
pub(crate) struct QueryContext<'a> {
    pub git: &'a Git,
    pub repository: &'a Path,
    pub format: ObjectFormat,
    pub hidden_refs: &'a HiddenRefs,
    /// Provides scratch directories, and their disk space.
    pub store: &'a ReplicaStore,
    /// The client's share of the memory budget.
    pub account: &'a Account,
    /// Replaces the replica's object directory, and has that as an alternate.
    pub object_directory: Option<&'a Path>,
}

pub(crate) struct Answered {
    pub answer: Answer,
    /// What follows the answer's line. Its first block is ready at once. It owns git and the
    /// answer's memory reservation.
    pub data: BoxStream<'static, Result<Bytes, QueryError>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum QueryError {
    /// An ID from the client is absent. Another replica may have it.
    Unknown,
    Failed(GitFailure),
}

/// Why a query ends early.
#[derive(Debug)]
enum Stop {
    NotFound(Missing),
    TooLarge(&'static str),
    Error(QueryError),
}

pub(crate) async fn answer(
    context: QueryContext<'_>,
    query: &ObjectQuery<Resolved>,
) -> Result<Answered, QueryError> {
    if let Some(answered) = small_file::answer(context, query).await {
        return Ok(answered);
    }
    let mut budget = Budget::new(context.account);
    match dispatch(context, &mut budget, query).await {
        Ok(Answered { answer, data }) => Ok(Answered { answer, data: budget.attach(data) }),
        Err(Stop::NotFound(missing)) => Ok(Answer::NotFound(missing).into()),
        Err(Stop::TooLarge(message)) => Ok(Answer::TooLarge(message.to_owned()).into()),
        Err(Stop::Error(error)) => Err(error),
    }
}

/// The workspace ends with the query, so no data that follows the answer may come from git.
async fn with_packs(
    context: QueryContext<'_>,
    budget: &mut Budget,
    mut query: &ObjectQuery<Resolved>,
) -> Result<Answered, Stop> {
    let workspace = Workspace::create(context, Vec::new()).await?;
    let work = async {
        // A call of `dispatch` for each pack would overflow the stack.
        while let ObjectQuery::WithPack { pack, query: inner } = query {
            workspace.add(pack).await?;
            query = inner;
        }
        Box::pin(dispatch(workspace.context(), budget, query)).await
    };
    workspace.limit(work).await
}

async fn dispatch(
    context: QueryContext<'_>,
    budget: &mut Budget,
    query: &ObjectQuery<Resolved>,
) -> Result<Answered, Stop> {
    let mut reader = ObjectReader::new(context);
    // The reader keeps the whole limit, because git cannot stream a blob that is a delta.
    let limit = context.git.memory_limit().map(|limit| memory_share(limit, query));
    let git = context.git.clone().with_memory_limit(limit);
    let replica = context;
    let context = QueryContext { git: &git, ..context };
    match query {
        ObjectQuery::WithPack { .. } => Box::pin(with_packs(replica, budget, query)).await,
        ObjectQuery::Reachable { commits } => {
            Ok(Answer::Commits(revisions::reachable(context, reader, commits).await?).into())
        }
        ObjectQuery::LfsPointers { commit, known } => {
            let id = revisions::commit(context, &mut reader, commit).await?;
            reader.finish().await?;
            Ok(lfs::pointers(context, budget, id, known).await?.into())
        }
        ObjectQuery::Path { commit, path, max_size, page } => {
            let root = revisions::root(context, &mut reader, commit).await?;
            files::path(reader, budget, root, path, *max_size, *page).await
        }
        ObjectQuery::Readme { commit, directory, max_size } => {
            let root = revisions::root(context, &mut reader, commit).await?;
            files::readme(reader, root, directory, *max_size).await
        }
        ObjectQuery::Blob { blob } => {
            let object = revisions::object(context, &mut reader, blob).await?;
            files::blob(reader, object).await
        }
        ObjectQuery::CheckEdits { parent, attribute_files, edits } => {
            let parent = revisions::optional_commit(context, &mut reader, parent.as_ref()).await?;
            let parent = parent.as_deref();
            let check =
                clean_clone::check_edits(context, budget, reader, parent, attribute_files, edits);
            check.await?;
            Ok(Answer::Clean.into())
        }
        ObjectQuery::Directories { commit, paths } => {
            let root = revisions::root(context, &mut reader, commit).await?;
            files::directories(reader, budget, root, paths).await
        }
        ObjectQuery::Tag { tag } => {
            let object = revisions::unpeeled(context, &mut reader, tag).await?;
            Ok(tag::read(reader, budget, object).await?.into())
        }
        ObjectQuery::Tree { tree, path, recursive } => {
            let root = revisions::tree(context, &mut reader, tree).await?;
            let id = files::find_directory(&mut reader, &root, path).await?.id;
            reader.finish().await?;
            Ok(tree::list(context, budget, id, *recursive).await?.into())
        }
        ObjectQuery::Commit { commit, files } => {
            let id = revisions::commit(context, &mut reader, commit).await?;
            reader.finish().await?;
            Ok(history::commit(context, budget, &id, *files).await?.into())
        }
        ObjectQuery::History { commit, filter, page } => {
            let id = revisions::commit(context, &mut reader, commit).await?;
            reader.finish().await?;
            Ok(Answer::History(history::log(context, budget, &id, filter, *page).await?).into())
        }
        ObjectQuery::CommitCount { commit, filter, limit } => {
            let id = revisions::commit(context, &mut reader, commit).await?;
            reader.finish().await?;
            let count = history::count_commits(context, &id, filter, *limit).await?;
            Ok(Answer::CommitCount(count).into())
        }
        ObjectQuery::Compare { base, head, page } => {
            let base = revisions::commit(context, &mut reader, base).await?;
            let head = revisions::commit(context, &mut reader, head).await?;
            reader.finish().await?;
            Ok(history::compare(context, budget, &base, head, *page).await?.into())
        }
        ObjectQuery::Archive { commit, format, stem } => {
            let id = revisions::commit(context, &mut reader, commit).await?;
            reader.finish().await?;
            Ok(archive::archive(context, id, *format, stem).await?)
        }
        ObjectQuery::Diff { base, head } => {
            let base = revisions::optional_commit(context, &mut reader, base.as_ref()).await?;
            let head = revisions::commit(context, &mut reader, head).await?;
            diff::diff(context, budget, reader, base, head).await
        }
        ObjectQuery::Grep { commit, search } => {
            let id = revisions::commit(context, &mut reader, commit).await?;
            reader.finish().await?;
            Ok(grep::grep(context, budget, id, search).await?.into())
        }
        ObjectQuery::Entries { paths } => {
            Ok(files::entries(context, budget, reader, paths).await?.into())
        }
        ObjectQuery::CheckTree { parent, tree, objects } => {
            let parent = revisions::optional_commit(context, &mut reader, parent.as_ref()).await?;
            reader.finish().await?;
            new_tree::check(context, budget, parent, tree, objects).await?;
            Ok(Answer::Clean.into())
        }
        ObjectQuery::Apply { parent, patch, commit } => {
            let parent = revisions::optional_commit(context, &mut reader, parent.as_ref()).await?;
            reader.finish().await?;
            apply::apply(context, budget, parent, &patch.0, commit).await
        }
        ObjectQuery::Merge { base, head, method, resolution, commit } => {
            let merge = Merge::new(context, reader, base, head, *method).await?;
            merge.commit(context, budget, resolution, commit).await
        }
        ObjectQuery::Preview { base, head, method, resolution } => {
            let merge = Merge::new(context, reader, base, head, *method).await?;
            Ok(Answer::Preview(Box::new(merge.preview(context, budget, resolution).await?)).into())
        }
    }
}

/// Returns the part of git's memory limit that a query may use. Diffs, merges and archives hold all
/// their paths in memory, so a tree of a few objects with billions of paths uses all that it gets.
fn memory_share(limit: ByteSize, query: &ObjectQuery<Resolved>) -> ByteSize {
    // An archive also holds each blob that is a delta, and its base.
    let divisor = if matches!(query, ObjectQuery::Archive { .. }) { 4 } else { 8 };
    ByteSize::new(limit.as_u64() / divisor).max(MIN_GIT_MEMORY).min(limit)
}

impl QueryContext<'_> {
    /// Builds a command from fixed `options`, which spaces separate, and further `arguments`.
    fn command<T: Into<OsString>>(
        self,
        options: &str,
        arguments: impl IntoIterator<Item = T>,
    ) -> GitCommand {
        let options = options.split(' ').map(OsString::from);
        let arguments: Vec<_> = options.chain(arguments.into_iter().map(Into::into)).collect();
        // Changed-path filters hash other bytes differently on x86 and ARM, and copies keep them.
        let is_ascii = arguments.iter().all(|argument| argument.is_ascii());
        let mut command = self.git.command(Some(self.repository), arguments);
        if !is_ascii {
            command = command.setting("commitGraph.readChangedPaths", "false");
        }
        if let Some(directory) = self.object_directory {
            command = command.env("GIT_OBJECT_DIRECTORY", directory.into());
        }
        command
    }

    /// Like [`Self::command`], for a git that runs in a work tree.
    fn command_in(
        self,
        work_tree: &Path,
        options: &str,
        arguments: &[&str],
    ) -> Result<GitCommand, QueryError> {
        let repository = std::path::absolute(self.repository)
            .map_err(|error| process::interrupted(format!("cannot locate the replica: {error}")))?;
        let mut all: Vec<OsString> = vec![repository.into(), "-C".into(), work_tree.into()];
        all.extend(options.split(' ').chain(arguments.iter().copied()).map(OsString::from));
        Ok(self.command("-c core.fsync=none --work-tree=. --git-dir", all))
    }

    fn start(self, options: &str, arguments: &[&str]) -> Result<Process, QueryError> {
        Process::start(self, self.command(options, arguments))
    }

    fn is_id(self, text: &str) -> bool {
        text.len() == self.format.hex_len() && is_hex(text)
    }
}

impl From<Answer> for Answered {
    fn from(answer: Answer) -> Self {
        Self { answer, data: stream::empty().boxed() }
    }
}

impl QueryError {
    fn new(kind: FailureKind, reason: impl Into<String>) -> Self {
        Self::Failed(GitFailure { kind, reason: reason.into() })
    }

    /// No replica can answer the query. The client gets the reason.
    fn refused(reason: impl Into<String>) -> Self {
        Self::new(FailureKind::InvalidRequest, reason)
    }

    /// An object is missing or unreadable, or git's output about it makes no sense.
    pub(crate) fn damaged(reason: impl Into<String>) -> Self {
        Self::new(FailureKind::Transfer, reason)
    }
}

impl From<QueryError> for Stop {
    fn from(error: QueryError) -> Self {
        Self::Error(error)
    }
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// Splits a path, or returns `None` if no tree can contain it. A final `/` is ignored.
fn components(path: &[u8]) -> Option<Vec<&[u8]>> {
    if path.len() > MAX_PATH_LEN || path.contains(&0) {
        return None;
    }
    let mut names: Vec<_> = path.split(|byte| *byte == b'/').collect();
    names.pop_if(|name| name.is_empty());
    names.iter().all(|name| !matches!(*name, b"" | b"." | b"..")).then_some(names)
}

fn page_size(page: Page) -> usize {
    page.limit.min(MAX_PAGE_SIZE)
}

/// Makes a page from its items and, if there is one, the item after them.
fn paged<T>(mut items: Vec<T>, page: Page) -> Paged<T> {
    let has_more = items.len() > page_size(page);
    items.truncate(page_size(page));
    Paged { items, has_more }
}
