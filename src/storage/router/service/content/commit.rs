//! Adds a commit to a branch: one that edits files, which the router builds, or a merge, which a
//! replica builds.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use trued_model::branch_rules::RuleVerdict;
use trued_model::fleet::ObjectFormat;
use trued_model::wire::content::{
    Answer, Commit, ContentQuery, GitBytes, MergeMethod, MergeResult, NewCommit, ObjectName,
    ObjectQuery, Page, TreeEntry,
};
use trued_model::wire::push::RefName;
use trued_runtime::body::ByteStream;
use trued_runtime::memory::Reservation;

use super::refs::{RefWrite, ref_command};
use super::tree_edit::{self, BuiltCommit, Directories, FileEdit};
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

/// Edits of files that become one commit.
#[derive(Debug, Clone)]
pub struct CommitRequest {
    /// A short name. `None` is the default branch.
    pub branch: Option<GitBytes>,
    pub expected_head: Option<String>,
    pub commit: NewCommit,
    pub changes: Vec<FileEdit>,
}

/// A commit that a quorum has stored.
#[derive(Debug, Clone)]
pub struct Committed {
    pub commit: Commit,
    /// The short name.
    pub branch: GitBytes,
    /// The files that were written, in the order of their paths.
    pub files: Vec<TreeEntry>,
}

/// What a replica says about `HEAD`.
pub(super) struct Head {
    /// The short name of the default branch, which need not exist.
    pub(super) branch: Option<GitBytes>,
    pub(super) format: ObjectFormat,
}

impl ContentSession {
    /// Commits to an existing branch, or makes the root commit of a repository without branches.
    pub async fn commit(&self, request: CommitRequest) -> Result<Committed, ContentError> {
        self.id()?;
        let CommitRequest { branch, expected_head, commit, mut changes } = request;
        validate::commit(&commit)?;
        validate::sort_edits(&mut changes)?;
        attributes::check_size(&changes)?;
        let changes: Arc<[FileEdit]> = changes.into();
        let branch = match branch {
            Some(branch) => branch,
            None => self.head().await?.branch.ok_or_else(|| {
                ContentError::Invalid("the repository has no default branch: name one".to_owned())
            })?,
        };

        let mut write = self.begin_write(&full_name(&branch), expected_head.as_deref()).await?;
        loop {
            let parent = self.find_parent(&write, &branch).await?;
            write.check_expected(parent.as_deref())?;
            let (built, _memory) = self.build(parent.clone(), &changes, &commit).await?;
            let BuiltCommit { commit: written, files, pack, .. } = built;
            if write.try_push(parent.as_deref(), Some(&written.id), Some(pack.into())).await? {
                return Ok(Committed { commit: written, branch, files });
            }
        }
    }

    /// Merges `head` into the branch with the short name `base`. Returns `None` if the branch
    /// already contains it, or if a squash would change no file.
    pub async fn merge(
        &self,
        base: &GitBytes,
        head: &ObjectName,
        method: MergeMethod,
        commit: NewCommit,
        expected_head: Option<&str>,
    ) -> Result<Option<Commit>, ContentError> {
        let id = self.id()?;
        validate::commit(&commit)?;
        validate::name_length(&head.0)?;
        let name = full_name(base);
        let rules = self.backend.push_coordinator.rules_for(id).await?;
        let mut write = self.begin_write(&name, expected_head).await?;
        loop {
            let old = write
                .read()
                .await?
                .ok_or_else(|| ContentError::NotFound("Base does not exist".to_owned()))?;
            write.check_expected(Some(&old))?;
            // A merge is expensive, and a rule that denies it does so for any new value.
            let update = ref_command(&name, Some(&old), Some(&"1".repeat(old.len())));
            if let RuleVerdict::Denied(message) = rules.check(self.user(), &update) {
                return Err(ContentError::Rejected(message));
            }

            let query = ContentQuery::Objects(ObjectQuery::Merge {
                base: GitBytes::from(old.as_str()),
                head: head.clone(),
                method,
                commit: commit.clone(),
            });
            let reply = self.query_or(&query, "Head does not exist").await?;
            let merged = match reply.answer {
                Answer::Merge(MergeResult::Merged(merged)) => merged,
                Answer::Merge(MergeResult::UpToDate) => return Ok(None),
                Answer::Merge(MergeResult::Conflict(paths)) => {
                    return Err(ContentError::MergeConflict(paths));
                }
                _ => return Err(ContentError::unexpected_answer()),
            };
            let pack = self.buffer(reply.data).await?;
            if write.try_push(Some(&old), Some(&merged.id), Some(pack)).await? {
                return Ok(Some(*merged));
            }
        }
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
            if branch.0 == b"HEAD" || branch.0.starts_with(b"heads/") {
                let message = format!("{branch} is ambiguous as a branch: use a name such as main");
                return Err(ContentError::Invalid(message));
            }
            return Ok(None);
        }
        // A concurrent root commit may have created this very branch between the queries.
        write.read().await?.map(Some).ok_or_else(|| branch_not_found(branch))
    }

    /// The reservation covers the trees in the pack. That of the request's body covers the files.
    async fn build(
        &self,
        parent: Option<String>,
        edits: &Arc<[FileEdit]>,
        commit: &NewCommit,
    ) -> Result<(BuiltCommit, Reservation), ContentError> {
        let directories = match &parent {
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
            let built = tree_edit::build_commit(&directories, &edits, commit, parent)?;
            let check = attributes::check_query(&directories, &edits, &built);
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
        Ok((built, memory))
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
        let format = ObjectFormat::ALL.iter().find(|format| format.hex_len() == commit.len());
        format
            .and_then(|format| Directories::split(*format, directories, data))
            .ok_or_else(ContentError::unexpected_answer)
    }

    /// Buffers the data of a reply. The agent limits its size, and so does the client's share.
    async fn buffer(&self, mut data: ByteStream) -> Result<Bytes, ContentError> {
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

fn full_name(branch: &GitBytes) -> RefName {
    RefName([BRANCH_PREFIX, branch.0.as_slice()].concat())
}

fn branch_not_found(branch: &GitBytes) -> ContentError {
    ContentError::NotFound(format!("Branch {branch} not found"))
}
