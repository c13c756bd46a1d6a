//! Verifies with git that a replica's objects exist and are intact.

use super::git::{GIT_TIMEOUT, GitContext, MAX_WALK_OUTPUT, exit_error, lines, process_error};
use super::packs;
use crate::disk;
use std::ffi::OsString;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use trued_model::fleet::ObjectFormat;
use trued_model::wire::{RpcError, RpcErrorCode};

/// Allowance for what `cat-file` prints after an object ID: " missing" and a newline.
const BATCH_CHECK_SUFFIX_LEN: usize = 16;
const DRAIN_BUFFER_SIZE: usize = 64 * 1024;

/// Returns the objects that do not exist. Uses one process and does not read object contents.
pub(crate) async fn missing(
    context: GitContext<'_>,
    oids: &[String],
) -> Result<Vec<String>, RpcError> {
    if oids.is_empty() {
        return Ok(Vec::new());
    }
    let max_output = oids.iter().map(|oid| oid.len() + BATCH_CHECK_SUFFIX_LEN).sum();
    let arguments = ["cat-file", "--batch-check=%(objectname)", "--buffer"];
    let output = context.output(&arguments, lines(oids).as_bytes(), max_output).await?;
    if !output.ok() {
        return Err(exit_error(RpcErrorCode::Corrupt, &output));
    }
    let text = String::from_utf8_lossy(&output.stdout);
    let absent = text.lines().filter_map(|line| line.strip_suffix(" missing").map(str::to_owned));
    Ok(absent.collect())
}

/// Checks that every object reachable from `tips` exists.
pub(crate) async fn check_connectivity(
    context: GitContext<'_>,
    tips: &[String],
) -> Result<(), RpcError> {
    walk(context, tips, &["--quiet"]).await
}

/// Like [`check_connectivity`], for files that have just matched their checksums. The walk stops at
/// a commit with a bitmap, because git writes one only if the pack has all that the commit reaches.
pub(crate) async fn check_connectivity_to_bitmaps(
    context: GitContext<'_>,
    tips: &[String],
) -> Result<(), RpcError> {
    // With bitmaps, git looks for a blob only to find its size.
    walk(context, tips, &["--use-bitmap-index", "--disk-usage"]).await
}

async fn walk(context: GitContext<'_>, tips: &[String], options: &[&str]) -> Result<(), RpcError> {
    // A commit-graph could hide missing commits.
    let command = ["-c", "core.commitGraph=false", "rev-list", "--objects", "--stdin"];
    let arguments = [&command, options].concat();
    let output = context.output(&arguments, lines(tips).as_bytes(), MAX_WALK_OUTPUT).await?;
    if output.ok() { Ok(()) } else { Err(exit_error(RpcErrorCode::Corrupt, &output)) }
}

/// Verifies the checksum of every pack, index and loose object, and deletes corrupt derived files.
pub(crate) async fn verify_files(
    context: GitContext<'_>,
    format: ObjectFormat,
) -> Result<(), RpcError> {
    verify_files_except(context, format, Vec::new()).await
}

/// Like [`verify_files`], without hashing the pack files whose names start as in `checked`.
pub(crate) async fn verify_files_except(
    context: GitContext<'_>,
    format: ObjectFormat,
    checked: Vec<String>,
) -> Result<(), RpcError> {
    let path = context.repository.to_path_buf();
    let verify = move || packs::verify_pack_files_except(&path, format, &checked);
    let objects = disk::blocking(verify).await?;
    let loose: Vec<String> = objects.loose_paths().cloned().collect();
    verify_loose(context, &loose).await
}

/// Reads loose objects completely so that their checksums are verified. `files` are paths like
/// `objects/ab/…`.
async fn verify_loose(context: GitContext<'_>, files: &[String]) -> Result<(), RpcError> {
    if files.is_empty() {
        return Ok(());
    }
    let oids: Vec<String> =
        files.iter().map(|file| file.trim_start_matches("objects/").replacen('/', "", 1)).collect();
    let arguments = ["cat-file", "--batch", "--buffer"].map(OsString::from).to_vec();
    let mut git = context
        .git
        .command(Some(context.repository), arguments)
        .spawn()
        .map_err(|error| process_error(&error))?;

    let stdin = git.stdin.take();
    let stdout = git.stdout.take();
    let text = lines(&oids);
    let feed = async {
        if let Some(mut stdin) = stdin {
            // A write fails if git has exited. Its exit status is checked below.
            let _ = stdin.write_all(text.as_bytes()).await;
            let _ = stdin.shutdown().await;
        }
    };
    let drain = async {
        let mut buffer = vec![0; DRAIN_BUFFER_SIZE];
        if let Some(mut stdout) = stdout {
            while let Ok(1..) = stdout.read(&mut buffer).await {}
        }
    };
    // Both must run at once, because git stops reading while its output pipe is full.
    context.cancel.run_until_cancelled(futures::future::join(feed, drain)).await;

    let output =
        git.finish(GIT_TIMEOUT, context.cancel).await.map_err(|error| process_error(&error))?;
    if output.ok() && !output.reports_error() {
        Ok(())
    } else {
        Err(exit_error(RpcErrorCode::Corrupt, &output))
    }
}
