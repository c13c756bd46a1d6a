//! Writes commit-graphs with changed-path filters, which let history by path skip most commits.

use std::ffi::OsString;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use trued_model::wire::{RpcError, RpcErrorCode};

use crate::disk;
use crate::replica::git::{GitContext, exit_error};

/// Limits the work of one write. Git keeps the old filters, so later repacks add the rest.
const MAX_NEW_FILTERS: u32 = 50_000;
/// A few crafted trees can take git years to compare.
pub(super) const FILTER_TIMEOUT: Duration = Duration::from_mins(2);

/// Replaces the graph with one of all reachable commits. Adds no filter if that fails or exceeds
/// `filter_timeout`. The caller excludes other writers of the graph.
pub(super) async fn write(
    context: GitContext<'_>,
    filter_timeout: Duration,
    code: RpcErrorCode,
) -> Result<(), RpcError> {
    let cancel = context.cancel.child_token();
    let bounded = GitContext { cancel: &cancel, ..context };
    let mut with_filters = pin!(bounded.run_checked(arguments(MAX_NEW_FILTERS), b"", code));
    let result = if let Ok(result) = tokio::time::timeout(filter_timeout, &mut with_filters).await {
        result
    } else {
        cancel.cancel();
        with_filters.await
    };
    if result.is_ok() || context.cancel.is_cancelled() {
        return result;
    }

    let lock = context.repository.join("objects/info/commit-graph.lock");
    disk::blocking(move || disk::remove_files(&[lock])).await?;
    context.run_checked(arguments(0), b"", code).await
}

/// Like [`write`], but only copies the filters that the graph in another object directory has. Git
/// trusts that graph, so the caller must have verified it.
pub(super) async fn write_from(
    context: GitContext<'_>,
    objects: Option<PathBuf>,
    code: RpcErrorCode,
) -> Result<(), RpcError> {
    let mut command = context.git.command(Some(context.repository), arguments(0));
    if let Some(objects) = objects {
        command = command.env("GIT_ALTERNATE_OBJECT_DIRECTORIES", objects.into());
    }
    let output = context.run_command(command, b"", 0).await?;
    if output.ok() { Ok(()) } else { Err(exit_error(code, &output)) }
}

fn arguments(max_new_filters: u32) -> Vec<OsString> {
    let limit = format!("--max-new-filters={max_new_filters}");
    ["commit-graph", "write", "--reachable", "--no-progress", "--changed-paths", &limit]
        .map(OsString::from)
        .to_vec()
}
