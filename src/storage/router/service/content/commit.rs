//! Adds a commit to a branch: one that edits files, which the router builds, or one that applies a
//! patch, which a replica builds.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use trued_model::fleet::ObjectFormat;
use trued_model::wire::content::{
    Answer, ChangeStatus, Commit, ContentQuery, GitBytes, MAX_EDITS, NewCommit, ObjectName,
    ObjectQuery, Page, TreeEntry,
};
use trued_model::wire::push::{RefCommand, RefName};
use trued_runtime::body::ByteStream;

use super::once::Written;
use super::packs::{format_of, one_block};
use super::refs::{RefWrite, already_exists};
use super::tree_edit::{self, BuiltCommit, Directories, EditAction, FileEdit};
use super::validate::{self, BRANCH_PREFIX};
use super::{ContentError, ContentSession, attributes};
use crate::service::GitError;

/// Input in bytes up to which a commit is built in about a millisecond, without a blocking thread.
const MAX_INLINE_BYTES: usize = 32 << 10;
/// Memory per byte of the trees that are edited: their entries, their new form, and the pack.
const TREE_COPIES: usize = 8;
/// Memory in bytes for each directory of an edited path, which may become a new tree.
const MEMORY_PER_COMPONENT: usize = 1 << 10;
/// Memory in bytes for the tables of the compressor.
const COMPRESSOR_MEMORY: usize = 512 << 10;

#[derive(Debug, Clone)]
pub enum CommitChanges {
    Files(Vec<FileEdit>),
    /// Input of `git apply`.
    Patch(Vec<u8>),
}

/// Changes that become one commit.
#[derive(Debug, Clone)]
pub struct CommitRequest {
    /// A short name. `None` is the default branch.
    pub branch: Option<GitBytes>,
    pub expected_head: Option<String>,
    /// Creates the branch from this revision.
    pub start_point: Option<ObjectName>,
    pub commit: NewCommit,
    pub changes: CommitChanges,
}

/// A commit that a quorum has stored.
#[derive(Debug, Clone)]
pub struct Committed {
    pub commit: Commit,
    /// The short name.
    pub branch: GitBytes,
    /// The written files and the copied directories, in the order of their paths.
    pub files: Vec<TreeEntry>,
}

/// Changes that have been validated, and may be applied several times.
enum Checked {
    Files(Arc<[FileEdit]>),
    Patch(GitBytes),
}

impl Checked {
    fn new(changes: CommitChanges) -> Result<Self, ContentError> {
        match changes {
            CommitChanges::Files(mut edits) => {
                validate::sort_edits(&mut edits)?;
                attributes::check_size(&edits)?;
                Ok(Self::Files(edits.into()))
            }
            CommitChanges::Patch(patch) => {
                validate::patch(&patch)?;
                Ok(Self::Patch(GitBytes(patch)))
            }
        }
    }
}

/// A commit that is ready to be pushed. The pack holds its memory.
struct Unpushed {
    commit: Commit,
    files: Vec<TreeEntry>,
    pack: Bytes,
}

/// What a replica says about `HEAD`.
pub(super) struct Head {
    /// The short name of the default branch, which need not exist.
    pub(super) branch: Option<GitBytes>,
    pub(super) format: ObjectFormat,
}

impl ContentSession {
    /// Commits to an existing or a new branch, or makes the root commit of a repository without
    /// branches.
    pub async fn commit(&self, request: CommitRequest) -> Result<Committed, ContentError> {
        self.id()?;
        let CommitRequest { branch, expected_head, start_point, commit, changes } = request;
        validate::commit(&commit)?;
        let changes = Checked::new(changes)?;
        let write = async {
            let branch = match branch {
                Some(branch) => branch,
                None => self.default_branch().await?,
            };
            let mut write = self.begin_write(&full_name(&branch), expected_head.as_deref()).await?;
            loop {
                let parent = match &start_point {
                    Some(start) => Some(self.find_start(&write, &branch, start).await?),
                    None => self.find_parent(&write, &branch).await?,
                };
                write.check_expected(parent.as_deref())?;
                let Unpushed { commit, files, pack } = match &changes {
                    Checked::Files(edits) => self.build(parent.clone(), edits, &commit).await?,
                    Checked::Patch(patch) => self.apply(parent.as_deref(), patch, &commit).await?,
                };
                let old = parent.as_deref().filter(|_| start_point.is_none());
                if write.try_push(old, Some(&commit.id), Some(one_block(pack))).await? {
                    return Ok(Committed { commit, branch, files });
                }
            }
        };
        let mut committed = match self.once(write).await? {
            Written::Now(committed) => committed,
            Written::Earlier(update) => self.describe_earlier(&update, &changes).await?,
        };
        // A repeat finds them in another order.
        committed.files.sort_by(|one, other| one.path.0.cmp(&other.path.0));
        Ok(committed)
    }

    async fn describe_earlier(
        &self,
        update: &RefCommand,
        changes: &Checked,
    ) -> Result<Committed, ContentError> {
        let commit = self.earlier_commit(update).await?;
        let id = GitBytes::from(commit.id.as_str());
        let mut paths = Vec::new();
        if let Checked::Files(edits) = changes {
            let written = edits.iter().filter(|edit| edit.action != EditAction::Delete);
            paths.extend(written.map(|edit| edit.path.clone()));
        } else {
            let mut page = Page { skip: 0, limit: MAX_EDITS };
            loop {
                let query = ObjectQuery::Commit { commit: id.clone(), files: Some(page) };
                let Answer::Commit { changes: Some(changes), .. } =
                    self.query(&ContentQuery::Objects(query)).await?.answer
                else {
                    return Err(ContentError::unexpected_answer());
                };
                let files = changes.files.items.into_iter();
                let written = files.filter(|file| file.status != ChangeStatus::Removed);
                paths.extend(written.map(|file| file.path));
                if !changes.files.has_more {
                    break;
                }
                page.skip += page.limit;
            }
        }
        let found = self.find_entries(paths.into_iter().map(|path| (id.clone(), path)).collect());
        let files = found.await?.into_iter().flatten().collect();
        let branch = update.name.0.strip_prefix(BRANCH_PREFIX).unwrap_or_default();
        Ok(Committed { commit, branch: GitBytes(branch.to_vec()), files })
    }

    /// Returns the ID of a commit.
    pub(super) async fn find_commit(
        &self,
        name: ObjectName,
        not_found: &str,
    ) -> Result<String, ContentError> {
        validate::name_length(&name.0)?;
        let query = ContentQuery::Objects(ObjectQuery::Commit { commit: name, files: None });
        match self.query_or(&query, not_found).await?.answer {
            Answer::Commit { commit, .. } => Ok(commit.id),
            _ => Err(ContentError::unexpected_answer()),
        }
    }

    /// Returns the parent for the first commit of a new branch.
    async fn find_start(
        &self,
        write: &RefWrite<'_>,
        branch: &GitBytes,
        start: &ObjectName,
    ) -> Result<String, ContentError> {
        check_new_branch(branch)?;
        if write.read().await?.is_some() {
            return Err(already_exists());
        }
        self.find_commit(start.clone(), "The start point does not exist").await
    }

    /// Returns the short name of the default branch, which need not exist.
    pub async fn default_branch(&self) -> Result<GitBytes, ContentError> {
        self.head().await?.branch.ok_or_else(|| {
            ContentError::Invalid("the repository has no default branch: name one".to_owned())
        })
    }

    pub(super) async fn head(&self) -> Result<Head, ContentError> {
        let Answer::Head { branch, format, .. } = self.query(&ContentQuery::Head).await?.answer
        else {
            return Err(ContentError::unexpected_answer());
        };
        let short = branch.as_ref().and_then(|name| name.0.strip_prefix(BRANCH_PREFIX));
        Ok(Head { branch: short.map(|name| GitBytes(name.to_vec())), format })
    }

    /// Returns the branch's commit, or `None` if the repository has no branches.
    async fn find_parent(
        &self,
        write: &RefWrite<'_>,
        branch: &GitBytes,
    ) -> Result<Option<String>, ContentError> {
        if let Some(parent) = write.read().await? {
            return Ok(Some(parent));
        }
        let prefix = GitBytes(BRANCH_PREFIX.to_vec());
        let any_branch = ContentQuery::Refs { prefix, page: Page { skip: 0, limit: 1 } };
        let Answer::Refs(branches) = self.query(&any_branch).await?.answer else {
            return Err(ContentError::unexpected_answer());
        };
        if branches.items.is_empty() {
            return check_new_branch(branch).map(|()| None);
        }
        // A concurrent root commit may have created this very branch between the queries.
        write.read().await?.map(Some).ok_or_else(|| branch_not_found(branch))
    }

    async fn apply(
        &self,
        parent: Option<&str>,
        patch: &GitBytes,
        commit: &NewCommit,
    ) -> Result<Unpushed, ContentError> {
        let parent = parent.map(GitBytes::from);
        let query = ObjectQuery::Apply { parent, patch: patch.clone(), commit: commit.clone() };
        let reply = self.query(&ContentQuery::Objects(query)).await?;
        let Answer::Applied { commit, files } = reply.answer else {
            return Err(ContentError::unexpected_answer());
        };
        Ok(Unpushed { commit: *commit, files, pack: self.buffer(reply.data).await? })
    }

    /// This reserves memory for the trees in the pack. That of the request's body covers the files.
    async fn build(
        &self,
        parent: Option<String>,
        edits: &Arc<[FileEdit]>,
        commit: &NewCommit,
    ) -> Result<Unpushed, ContentError> {
        let copies = self.find_copies(edits).await?;
        let directories = match &parent {
            Some(parent) if edits.iter().any(FileEdit::replaces_root) => {
                Directories::empty(format_of(parent)?)
            }
            Some(parent) => self.read_directories(parent, edits).await?,
            None => Directories::empty(self.head().await?.format),
        };
        let tree_bytes = directories.bytes();
        let components: usize = edits.iter().map(FileEdit::depth).sum();
        let memory = self.account.reserve(
            TREE_COPIES * tree_bytes + MEMORY_PER_COMPONENT * components + COMPRESSOR_MEMORY,
        )?;
        let file_bytes: usize = edits.iter().map(FileEdit::bytes).sum();

        let edits = Arc::clone(edits);
        let commit = commit.clone();
        let work = move || {
            let built = tree_edit::build_commit(&directories, &edits, &copies, commit, parent)?;
            let check = attributes::check_query(&directories, &edits, &built)?;
            Ok::<_, ContentError>((built, check, memory))
        };
        let bytes = tree_bytes + file_bytes + MEMORY_PER_COMPONENT * components;
        let (built, check, memory) = if bytes <= MAX_INLINE_BYTES {
            work()?
        } else {
            trued_runtime::blocking::run(work)
                .await
                .map_err(|error| GitError::Failed(format!("cannot build the commit: {error}")))??
        };
        if let Some(check) = check
            && self.query(&check).await?.answer != Answer::Clean
        {
            return Err(ContentError::unexpected_answer());
        }
        let BuiltCommit { commit, files, pack, .. } = built;
        Ok(Unpushed { commit, files, pack: memory.attach(pack) })
    }

    async fn read_directories(
        &self,
        commit: &str,
        edits: &[FileEdit],
    ) -> Result<Directories, ContentError> {
        let paths = edits.iter().map(|edit| edit.path.clone()).collect();
        let query =
            ContentQuery::Objects(ObjectQuery::Directories { commit: commit.into(), paths });
        let reply = self.query(&query).await?;
        let Answer::Directories { directories, .. } = reply.answer else {
            return Err(ContentError::unexpected_answer());
        };
        let data = self.buffer(reply.data).await?;
        Directories::split(format_of(commit)?, directories, data)
            .ok_or_else(ContentError::unexpected_answer)
    }

    /// Buffers the data of a reply. The agent limits its size, and so does the client's share.
    pub(super) async fn buffer(&self, mut data: ByteStream) -> Result<Bytes, ContentError> {
        let mut memory = self.account.empty();
        let mut buffer = Vec::new();
        while let Some(block) = data.next().await {
            let block = block.map_err(|_| {
                ContentError::Unavailable("a fileserver failed during the read: try again".into())
            })?;
            // A vector doubles its capacity.
            memory.grow_to(2 * (buffer.len() + block.len()))?;
            buffer.extend_from_slice(&block);
        }
        Ok(memory.attach(buffer))
    }
}

fn check_new_branch(branch: &GitBytes) -> Result<(), ContentError> {
    if branch.0 == b"HEAD" || branch.0.starts_with(b"heads/") {
        let message = format!("{branch} is ambiguous as a branch: use a name such as main");
        return Err(ContentError::Invalid(message));
    }
    Ok(())
}

pub(super) fn full_name(branch: &GitBytes) -> RefName {
    RefName([BRANCH_PREFIX, branch.0.as_slice()].concat())
}

fn branch_not_found(branch: &GitBytes) -> ContentError {
    ContentError::NotFound(format!("Branch {branch} not found"))
}
