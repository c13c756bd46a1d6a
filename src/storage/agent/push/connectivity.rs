//! Checks that all objects reachable from a push's new ref values exist. Checks all values at once
//! and bisects on failure, so that one bad command does not fail the others.
//!
//! A walk may stop at the history of any existing refs: using fewer of them only lengthens it. Most
//! pushes need one walk that stops at HEAD and at the refs that they update.

use super::commands::{is_branch, new_object};
use super::staged::StagedObjects;
use crate::disk;
use crate::replica::git::{GIT_TIMEOUT, exit_error, process_error};
use crate::replica::ref_cache::RefSource;
use crate::replica::store::ReplicaStore;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use trued_git::{GitError, GitOutput};
use trued_model::id::RepositoryId;
use trued_model::wire::push::{RefCommand, RefSelection, RejectedCommand};
use trued_model::wire::{RpcError, RpcErrorCode};

/// Maximum history walks per push. Values that are unresolved at the limit are rejected unchecked.
const MAX_WALKS: usize = 200;
/// Maximum bytes of the object list of a short walk: about 15,000 objects.
const MAX_SHORT_WALK_BYTES: usize = 1 << 20;
/// Maximum objects in a pack for which a short walk is tried.
const MAX_SHORT_PACK_OBJECTS: u32 = 10_000;
/// Bytes allowed after the object ID in a line of `cat-file --batch-check`.
const MAX_TYPE_SUFFIX_LEN: usize = 32;
/// Git's message for a value with missing objects.
const INCOMPLETE: &str = "missing necessary objects";

/// Returns the commands whose new value is invalid or not fully connected.
pub(super) async fn rejected_commands(
    store: &ReplicaStore,
    id: RepositoryId,
    staged: &StagedObjects,
    commands: &[RefCommand],
    cancel: &CancellationToken,
) -> Result<Vec<RejectedCommand>, RpcError> {
    let oids: BTreeSet<&str> = commands.iter().filter_map(new_object).collect();
    if oids.is_empty() {
        return Ok(Vec::new());
    }

    let tips = current_tips(store, id, staged, commands).await?;
    let check = ConnectivityCheck { store, staged, tips, cancel };
    let new_commits = check.short_walk(&oids).await?;
    let is_new_commit = |oid: &&str| new_commits.as_ref().is_some_and(|new| new.contains(*oid));
    // Every ref may point to a commit, so the types need no check.
    if oids.iter().all(is_new_commit) {
        return Ok(Vec::new());
    }

    let kinds = check.object_types(&oids).await?;
    let present: Vec<&str> = oids.into_iter().filter(|oid| kinds.contains_key(*oid)).collect();
    // A successful short walk has already shown that every value is connected.
    let unchecked = if new_commits.is_some() { &[][..] } else { &present };
    let disconnected = check.find_disconnected(unchecked).await?;

    let rejected_commands = commands.iter().filter_map(|command| {
        let oid = new_object(command)?;
        let reason = match kinds.get(oid) {
            Some(_) if disconnected.contains(oid) => INCOMPLETE.to_owned(),
            Some(kind) if kind != "commit" && is_branch(command) => {
                format!("trying to write non-commit object {oid} to branch '{}'", command.name)
            }
            Some(_) => return None,
            None => INCOMPLETE.to_owned(),
        };
        Some(RejectedCommand { name: command.name.clone(), reason })
    });
    Ok(rejected_commands.collect())
}

/// Returns the objects that HEAD and the commands' refs point to on this replica.
async fn current_tips(
    store: &ReplicaStore,
    id: RepositoryId,
    staged: &StagedObjects,
    commands: &[RefCommand],
) -> Result<Vec<String>, RpcError> {
    let repository = staged.repository.clone();
    let key = store.key.clone();
    let source = RefSource { id, repository, format: staged.format, key };
    let cache = Arc::clone(&store.refs);
    let selection = RefSelection::for_commands(commands);
    disk::blocking(move || {
        let (_, refs) = cache.select(&source, &selection)?;
        Ok(refs.tips())
    })
    .await
}

/// Runs git queries against a replica together with a push's staged objects.
struct ConnectivityCheck<'a> {
    store: &'a ReplicaStore,
    staged: &'a StagedObjects,
    /// The values of some existing refs.
    tips: Vec<String>,
    cancel: &'a CancellationToken,
}

impl ConnectivityCheck<'_> {
    /// Returns the type of each object. Missing objects are omitted.
    async fn object_types(
        &self,
        oids: &BTreeSet<&str>,
    ) -> Result<BTreeMap<String, String>, RpcError> {
        let arguments = ["cat-file", "--batch-check=%(objectname) %(objecttype)"];
        let max_output = oids.iter().map(|oid| oid.len() + MAX_TYPE_SUFFIX_LEN).sum();
        let command = self.staged.git(self.store, &arguments).await?;
        let output = command
            .run(&format_lines(oids.iter().copied()), max_output, GIT_TIMEOUT, self.cancel)
            .await;
        let output = output.map_err(|error| process_error(&error))?;
        self.staged.check_memory(self.store, &output)?;
        if !output.ok() {
            return Err(exit_error(RpcErrorCode::Corrupt, &output));
        }
        let text = String::from_utf8_lossy(&output.stdout);
        let known = text
            .lines()
            .filter_map(|line| line.split_once(' '))
            .filter(|(_, kind)| *kind != "missing");
        Ok(known.map(|(oid, kind)| (oid.to_owned(), kind.to_owned())).collect())
    }

    /// Returns the objects whose history is incomplete.
    async fn find_disconnected(&self, oids: &[&str]) -> Result<BTreeSet<String>, RpcError> {
        let mut disconnected = BTreeSet::new();
        let mut batches = vec![oids];
        let mut walks = 0;
        while let Some(batch) = batches.pop() {
            if batch.is_empty() {
                continue;
            }
            walks += 1;
            if walks <= MAX_WALKS && self.is_connected(batch).await? {
                continue;
            }
            if batch.len() == 1 || walks > MAX_WALKS {
                disconnected.extend(batch.iter().map(|oid| (*oid).to_owned()));
            } else {
                let (left, right) = batch.split_at(batch.len() / 2);
                batches.extend([left, right]);
            }
        }
        Ok(disconnected)
    }

    /// Returns the commits that `oids` add to the history of the known tips. Returns `None` if an
    /// object is missing or the walk is long.
    async fn short_walk(
        &self,
        oids: &BTreeSet<&str>,
    ) -> Result<Option<BTreeSet<String>>, RpcError> {
        if self.staged.object_count > MAX_SHORT_PACK_OBJECTS {
            return Ok(None);
        }
        let output = match self.walk(oids.iter().copied(), &[]).await? {
            Err(GitError::OutputTooLarge(_)) => return Ok(None),
            output => output.map_err(|error| process_error(&error))?,
        };
        // Git appends a space and a name to every object that is not a commit.
        let text = String::from_utf8_lossy(&output.stdout);
        let commits = text.lines().filter(|line| !line.contains(' ')).map(str::to_owned);
        Ok(output.ok().then(|| commits.collect()))
    }

    /// Walks from these objects to the history of the known tips and all branches.
    async fn is_connected(&self, oids: &[&str]) -> Result<bool, RpcError> {
        let output = self.walk(oids.iter().copied(), &["--not", "--branches", "--quiet"]).await?;
        let output = output.map_err(|error| process_error(&error))?;
        self.staged.check_memory(self.store, &output)?;
        Ok(output.ok())
    }

    async fn walk(
        &self,
        oids: impl Iterator<Item = &str>,
        options: &[&str],
    ) -> Result<Result<GitOutput, GitError>, RpcError> {
        let mut input = format_lines(oids);
        input.extend(self.tips.iter().flat_map(|tip| format!("^{tip}\n").into_bytes()));
        let arguments = [&["rev-list", "--objects", "--stdin"], options].concat();
        let command = self.staged.git(self.store, &arguments).await?;
        Ok(command.run(&input, MAX_SHORT_WALK_BYTES, GIT_TIMEOUT, self.cancel).await)
    }
}

fn format_lines<'a>(oids: impl Iterator<Item = &'a str>) -> Vec<u8> {
    oids.flat_map(|oid| [oid, "\n"]).collect::<String>().into_bytes()
}
