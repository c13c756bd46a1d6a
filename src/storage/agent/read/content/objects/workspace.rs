//! A scratch object directory, index and work tree, in which git builds a commit and its pack. The
//! replica gets the objects only if the router pushes them.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use trued_git::GitCommand;
use trued_model::ByteSize;
use trued_model::wire::RpcError;
use trued_model::wire::content::{Commit, GitBytes, NewCommit};
use trued_model::wire::read::FailureKind;

use super::budget::Budget;
use super::process::Process;
use super::scratch::{AttributeFiles, Contents, Scratch};
use super::{QueryContext, QueryError, Stop};
use crate::disk;
use crate::replica::space::Reservation;

const MAX_PACK_BYTES: usize = 64 << 20;
/// Maximum size of the objects that git writes. They include files with conflict markers.
const MAX_SCRATCH_BYTES: ByteSize = ByteSize::mib(256);
/// Disk space that is reserved before git starts.
const INITIAL_SPACE: ByteSize = ByteSize::mib(1);
const MEASURE_INTERVAL: Duration = Duration::from_millis(250);
const TOO_LARGE: Stop = Stop::TooLarge("the commit is too large; make it with git and push");

type Pack = BoxStream<'static, Result<Bytes, QueryError>>;

pub(super) struct Workspace<'a> {
    replica: QueryContext<'a>,
    scratch: Scratch,
    space: Mutex<Reservation>,
}

impl<'a> Workspace<'a> {
    /// The work tree has only `attributes`.
    pub(super) async fn create(
        context: QueryContext<'a>,
        attributes: AttributeFiles,
    ) -> Result<Self, QueryError> {
        let space = context.store.reserve(INITIAL_SPACE).map_err(|error| no_space(&error))?;
        let scratch = Scratch::create(context, Contents::Workspace(attributes)).await?;
        Ok(Self { replica: context, scratch, space: Mutex::new(space) })
    }

    /// Returns the context in which git also reads the new objects.
    pub(super) fn context(&self) -> QueryContext<'_> {
        QueryContext { object_directory: Some(self.scratch.path()), ..self.replica }
    }

    /// Reserves space for the directory while `work` runs, and stops that if it grows too large.
    pub(super) async fn limit<T>(
        &self,
        work: impl Future<Output = Result<T, Stop>>,
    ) -> Result<T, Stop> {
        tokio::select! {
            result = work => result,
            stop = self.watch_size() => Err(stop),
        }
    }

    /// Builds a command that writes to the workspace, and uses its index and work tree.
    pub(super) fn command(&self, options: &str, ids: &[&str]) -> Result<GitCommand, QueryError> {
        let command = self.context().command_in(&self.scratch.work_tree(), options, ids)?;
        Ok(command.env("GIT_INDEX_FILE", self.scratch.path().join("index").into()))
    }

    pub(super) fn start(&self, options: &str, ids: &[&str]) -> Result<Process, QueryError> {
        Process::start(self.replica, self.command(options, ids)?)
    }

    /// Starts a git that writes nothing until it has read all of `input`.
    pub(super) async fn feed(&self, options: &str, input: &[u8]) -> Result<Process, QueryError> {
        let mut git = self.start(options, &[])?;
        git.write(input).await?;
        git.close_input();
        Ok(git)
    }

    pub(super) async fn add(&self, pack: &GitBytes) -> Result<(), QueryError> {
        self.feed("index-pack --stdin --fix-thin --threads=1", &pack.0).await?.finish().await
    }

    /// Fills the index with a tree or a commit.
    pub(super) async fn read_tree(&self, id: &str) -> Result<(), QueryError> {
        self.start("read-tree --end-of-options", &[id])?.finish().await
    }

    /// Returns the ID of the index's tree.
    pub(super) async fn write_tree(&self) -> Result<String, QueryError> {
        read_id(self.start("write-tree", &[])?).await
    }

    /// Writes a commit, and packs what the replica may lack of it.
    pub(super) async fn commit(
        &self,
        budget: &mut Budget,
        commit: &NewCommit,
        tree: String,
        parents: Vec<String>,
    ) -> Result<(Box<Commit>, Pack), Stop> {
        // The push checks the commit, with the fleet's severities.
        let options = "hash-object -t commit -w --literally --stdin";
        let id = read_id(self.feed(options, &commit.encode(&tree, &parents)).await?).await?;
        // In a query with a pack, only the first parent is sure to be the replica's own.
        let stored = if self.replica.object_directory.is_some() { 1 } else { parents.len() };
        let pack = self.pack(budget, &id, &parents[..stored.min(parents.len())]).await?;
        let commit = commit.clone().into_commit(id, tree, parents);
        budget.add(&commit)?;
        Ok((Box::new(commit), pack))
    }

    /// The directory may have less than the pack: git does not write an object that this replica
    /// has, although no ref reaches it and other replicas may lack it. The head of a squash is no
    /// parent, so its files are packed, and it may vanish before the push.
    async fn pack(&self, budget: &mut Budget, id: &str, parents: &[String]) -> Result<Pack, Stop> {
        // A sparse walk would pack all files of a moved directory. Git would reuse stored bytes
        // without checking them, so damage would fail the push instead of this read, which can fail
        // over. Without a search for deltas, the output reaches its limit before git has read
        // everything.
        let options = "pack-objects --revs --stdout --quiet --no-sparse --no-reuse-object \
            --window=0 --no-use-bitmap-index --threads=1";
        let excluded = parents.iter().flat_map(|parent| ["^", parent, "\n"]);
        let input: String = [id, "\n"].into_iter().chain(excluded).collect();
        let git = self.feed(options, input.as_bytes()).await?;
        let blocks = git.buffer(budget, MAX_PACK_BYTES).await?.ok_or(TOO_LARGE)?;
        Ok(stream::iter(blocks).map(Ok).boxed())
    }

    /// Returns when the directory may not grow further.
    async fn watch_size(&self) -> Stop {
        let mut recorded = ByteSize::ZERO;
        loop {
            tokio::time::sleep(MEASURE_INTERVAL).await;
            let directory = self.scratch.path().to_owned();
            let size =
                disk::blocking(move || Ok(disk::usage(&directory))).await.unwrap_or(recorded);
            if size > MAX_SCRATCH_BYTES {
                return TOO_LARGE;
            }
            let reserved = self.space.lock().reserve_and_record(size.saturating_sub(recorded));
            if let Err(error) = reserved {
                return no_space(&error).into();
            }
            recorded = recorded.max(size);
        }
    }
}

async fn read_id(mut git: Process) -> Result<String, QueryError> {
    let id = git.text(b'\n').await?;
    git.finish().await?;
    Ok(id)
}

fn no_space(error: &RpcError) -> QueryError {
    tracing::debug!(%error, "cannot reserve space for a commit");
    QueryError::new(FailureKind::Overloaded, "the fileserver has no space for a commit; try again")
}
