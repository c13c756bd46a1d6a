//! Builds a merge or a squash, and its pack, in a scratch object directory. The replica gets the
//! objects only if the router pushes them.

use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use trued_model::ByteSize;
use trued_model::wire::RpcError;
use trued_model::wire::content::{
    Answer, GitBytes, MAX_PAGE_SIZE, MergeMethod, MergeResult, NewCommit, Paged,
};
use trued_model::wire::read::FailureKind;

use super::budget::Budget;
use super::process::{Process, interrupted};
use super::revisions::Root;
use super::scratch::{Contents, Scratch};
use super::{
    Answered, MAX_PATH_LEN, QueryContext, QueryError, Stop, attributes, clean_clone, history,
};
use crate::disk;
use crate::space::Reservation;

const MAX_PACK_BYTES: usize = 64 << 20;
/// Maximum size of the objects that git writes. They include files with conflict markers.
const MAX_SCRATCH_BYTES: ByteSize = ByteSize::mib(256);
/// Disk space that a merge reserves before it starts.
const INITIAL_SPACE: ByteSize = ByteSize::mib(1);
const MEASURE_INTERVAL: Duration = Duration::from_millis(250);
const TOO_LARGE: Stop = Stop::TooLarge("the merge is too large; merge with git and push");

pub(super) async fn merge(
    context: QueryContext<'_>,
    budget: &mut Budget,
    base: Root,
    head: String,
    method: MergeMethod,
    commit: &NewCommit,
) -> Result<Answered, Stop> {
    if history::merge_base(context, &base.commit, &head).await? == head {
        return Ok(Answer::Merge(MergeResult::UpToDate).into());
    }
    let space = context.store.reserve(INITIAL_SPACE).map_err(|error| no_space(&error))?;
    let sides = [base.commit, head];
    let attributes = attributes::of_merge(context, budget, &sides).await?;
    let inputs = Inputs { sides, base_tree: base.tree, has_attributes: attributes.is_some() };
    let scratch = Scratch::create(context, Contents::Merge(attributes.unwrap_or_default())).await?;
    tokio::select! {
        built = build(context, budget, &scratch, inputs, method, commit) => built,
        stop = watch_size(scratch.path(), space) => Err(stop),
    }
}

struct Inputs {
    /// The base and the head.
    sides: [String; 2],
    base_tree: String,
    has_attributes: bool,
}

async fn build(
    context: QueryContext<'_>,
    budget: &mut Budget,
    scratch: &Scratch,
    Inputs { sides, base_tree, has_attributes }: Inputs,
    method: MergeMethod,
    commit: &NewCommit,
) -> Result<Answered, Stop> {
    let options = "merge-tree --write-tree -z --name-only --no-messages --end-of-options";
    let mut git = start(context, scratch, options, &sides)?;
    let tree = git.text(0).await?;
    let mut conflicts = Paged { items: Vec::new(), has_more: false };
    while let Some(path) = git.next_field(0, MAX_PATH_LEN).await? {
        let path = GitBytes(path);
        let fits = conflicts.items.len() < MAX_PAGE_SIZE && path.0.len() <= MAX_PATH_LEN;
        if !fits || !budget.try_add(&path)? {
            conflicts.has_more = true;
            return Ok(Answer::Merge(MergeResult::Conflict(conflicts)).into());
        }
        conflicts.items.push(path);
    }
    // Some conflicts between renamed directories have no path.
    let exit = git.exit().await?;
    match exit.code {
        Some(0) => {}
        Some(1) => return Ok(Answer::Merge(MergeResult::Conflict(conflicts)).into()),
        _ => return Err(git.failure(&exit).into()),
    }

    let parents = match method {
        MergeMethod::Merge => &sides[..],
        MergeMethod::Squash if tree == base_tree => {
            return Ok(Answer::Merge(MergeResult::UpToDate).into());
        }
        MergeMethod::Squash => &sides[..1],
    };

    if has_attributes {
        let objects = attributes::Objects { context, directory: Some(scratch.path()) };
        clean_clone::check_merge(objects, budget, &sides[0], &sides[1], &tree).await?;
    }

    // The push checks the commit, with the fleet's severities.
    let mut git = start(context, scratch, "hash-object -t commit -w --literally --stdin", &[])?;
    git.write(&commit.encode(&tree, parents)).await?;
    git.close_input();
    let id = git.text(b'\n').await?;
    git.finish().await?;

    let blocks = pack(context, budget, scratch, &id, parents).await?;
    let commit = commit.clone().into_commit(id, tree, parents.to_vec());
    budget.add(&commit)?;
    let answer = Answer::Merge(MergeResult::Merged(Box::new(commit)));
    Ok(Answered { answer, data: stream::iter(blocks).map(Ok).boxed() })
}

/// Packs what the parents do not reach. The scratch directory may have less: git does not write an
/// object that this replica has, although no ref reaches it and other replicas may lack it.
/// The head of a squash is no parent, so its files are packed, and it may vanish before the push.
async fn pack(
    context: QueryContext<'_>,
    budget: &mut Budget,
    scratch: &Scratch,
    id: &str,
    parents: &[String],
) -> Result<Vec<Bytes>, Stop> {
    // A sparse walk would pack all files of a moved directory. Git would reuse stored bytes without
    // checking them, so damage would fail the push instead of this read, which can fail over.
    // Without a search for deltas, the output reaches its limit before git has read everything.
    let options = "pack-objects --revs --stdout --quiet --no-sparse --no-reuse-object --window=0 \
        --no-use-bitmap-index --threads=1";
    let mut git = start(context, scratch, options, &[])?;
    git.write(format!("{id}\n^{}\n", parents.join("\n^")).as_bytes()).await?;
    git.close_input();

    let mut blocks = Vec::new();
    let mut size = 0;
    loop {
        let block = git.block().await?;
        if block.is_empty() {
            return Ok(blocks);
        }
        size += block.len();
        if size > MAX_PACK_BYTES {
            return Err(TOO_LARGE);
        }
        budget.add_data(block.len())?;
        blocks.push(Bytes::from(block));
    }
}

/// Reserves space for the growing directory, and returns when it may not grow further.
async fn watch_size(directory: &Path, mut space: Reservation) -> Stop {
    let mut recorded = ByteSize::ZERO;
    loop {
        tokio::time::sleep(MEASURE_INTERVAL).await;
        let directory = directory.to_owned();
        let size = disk::blocking(move || Ok(disk::usage(&directory))).await.unwrap_or(recorded);
        if size > MAX_SCRATCH_BYTES {
            return TOO_LARGE;
        }
        if let Err(error) = space.reserve_and_record(size.saturating_sub(recorded)) {
            return no_space(&error).into();
        }
        recorded = recorded.max(size);
    }
}

fn no_space(error: &RpcError) -> QueryError {
    tracing::debug!(%error, "cannot reserve space for a merge");
    QueryError::new(FailureKind::Overloaded, "the fileserver has no space for a merge; try again")
}

/// Starts a git that writes objects to `scratch`, and also reads those of the replica.
fn start(
    context: QueryContext<'_>,
    scratch: &Scratch,
    options: &str,
    commits: &[String],
) -> Result<Process, QueryError> {
    let repository = std::path::absolute(context.repository)
        .map_err(|error| interrupted(format!("cannot locate the replica: {error}")))?;
    let mut arguments: Vec<OsString> =
        vec![repository.into(), "-C".into(), scratch.work_tree().into()];
    arguments.extend(options.split(' ').map(OsString::from));
    arguments.extend(commits.iter().map(OsString::from));
    let command = context
        .command("-c core.fsync=none --work-tree=. --git-dir", arguments)
        .env("GIT_OBJECT_DIRECTORY", scratch.path().into());
    Process::start(context, command)
}
