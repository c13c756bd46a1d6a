//! Checks that all objects reachable from a push's new ref values exist. Checks all values at once
//! and bisects on failure, so that one bad command does not fail the others.

use super::super::objects::{GIT_TIMEOUT, exit_error, process_error};
use super::ingest::StagedObjects;
use crate::store::ReplicaStore;
use std::collections::{BTreeMap, BTreeSet};
use tokio_util::sync::CancellationToken;
use trued_model::checksum::RefTarget;
use trued_model::wire::push::{RefCommand, RejectedCommand};
use trued_model::wire::{RpcError, RpcErrorCode};

/// Maximum history walks per push. Values that are unresolved at the limit are rejected unchecked.
const MAX_WALKS: usize = 200;
/// Git's message for a value with missing objects.
const INCOMPLETE: &str = "missing necessary objects";

/// Returns the commands whose new value is invalid or not fully connected.
pub(super) async fn rejected_commands(
    store: &ReplicaStore,
    ingested: &StagedObjects,
    commands: &[RefCommand],
    cancel: &CancellationToken,
) -> Result<Vec<RejectedCommand>, RpcError> {
    let check = ConnectivityCheck { store, ingested, cancel };
    let oids: BTreeSet<&str> = commands.iter().filter_map(new_object).collect();
    let kinds = check.object_types(&oids).await?;
    let present: Vec<&str> = oids.into_iter().filter(|oid| kinds.contains_key(*oid)).collect();
    let disconnected = check.find_disconnected(&present).await?;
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

fn new_object(command: &RefCommand) -> Option<&str> {
    match &command.new {
        Some(RefTarget::Object(oid)) => Some(oid),
        _ => None,
    }
}

fn is_branch(command: &RefCommand) -> bool {
    command.name.0 == b"HEAD" || command.name.0.starts_with(b"refs/heads/")
}

/// Runs git queries against a replica together with a push's staged objects.
struct ConnectivityCheck<'a> {
    store: &'a ReplicaStore,
    ingested: &'a StagedObjects,
    cancel: &'a CancellationToken,
}

impl ConnectivityCheck<'_> {
    /// Returns the type of each object. Missing objects are omitted.
    async fn object_types(
        &self,
        oids: &BTreeSet<&str>,
    ) -> Result<BTreeMap<String, String>, RpcError> {
        if oids.is_empty() {
            return Ok(BTreeMap::new());
        }
        let arguments = ["cat-file", "--batch-check=%(objectname) %(objecttype)"];
        let max_output = oids.iter().map(|oid| oid.len() + 32).sum();
        let command = self.ingested.git(self.store, &arguments);
        let output = command
            .run(&format_lines(oids.iter().copied()), max_output, GIT_TIMEOUT, self.cancel)
            .await;
        let output = output.map_err(|error| process_error(&error))?;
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
        let (mut disconnected, mut batches, mut walks) = (BTreeSet::new(), vec![oids], 0);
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

    /// Walks from these objects to the history that existing refs already reach.
    async fn is_connected(&self, oids: &[&str]) -> Result<bool, RpcError> {
        let arguments = ["rev-list", "--objects", "--stdin", "--not", "--all", "--quiet"];
        let command = self.ingested.limited_git(self.store, &arguments);
        let output = command
            .run(&format_lines(oids.iter().copied()), 1 << 20, GIT_TIMEOUT, self.cancel)
            .await;
        let output = output.map_err(|error| process_error(&error))?;
        self.ingested.check_memory(&output)?;
        Ok(output.ok())
    }
}

fn format_lines<'a>(oids: impl Iterator<Item = &'a str>) -> Vec<u8> {
    oids.fold(Vec::new(), |mut text, oid| {
        text.extend_from_slice(oid.as_bytes());
        text.push(b'\n');
        text
    })
}
