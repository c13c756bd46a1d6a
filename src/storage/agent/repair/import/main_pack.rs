//! Gives an import the main pack that a repack would, so that its first clones are cheap too.

use std::ffi::OsString;

use tokio_util::sync::CancellationToken;
use trued_git::refs::RefSnapshot;
use trued_model::ByteSize;
use trued_model::fleet::ObjectFormat;
use trued_model::wire::RpcError;

use crate::disk;
use crate::repair::ref_writer;
use crate::repair::repack::{MAIN_PACK_OPTIONS, PACK_SETTINGS};
use crate::repair::staging::StagingDir;
use crate::replica::git::{GitContext, lines};
use crate::replica::store::ReplicaStore;
use crate::replica::{packs, sanitize};

/// A smaller repository is as cheap to walk as its bitmap is to read.
const MIN_BYTES: ByteSize = ByteSize::mib(1);
/// Git prints only the name of the new pack.
const MAX_OUTPUT: usize = 1024;

/// Writes the refs of a staged replica and replaces its uploaded pack, which also proves that the
/// pack was complete. Git syncs the new files. Returns `false` if the uploaded pack stays, and the
/// refs must still be checked and written.
pub(super) async fn write_with_refs(
    store: &ReplicaStore,
    staging: &StagingDir,
    refs: &RefSnapshot,
    format: ObjectFormat,
) -> Result<bool, RpcError> {
    if refs.list.is_empty() {
        return Ok(false);
    }
    let path = staging.path().to_owned();
    let uploaded = disk::blocking(move || packs::scan(&path)).await?;
    if uploaded.bytes() <= MIN_BYTES {
        return Ok(false);
    }
    // The uploaded pack serves until a repack finds the space.
    let Ok(_reservation) = store.reserve(uploaded.bytes()) else { return Ok(false) };

    let arguments = ["pack-objects", "--all", "--delta-base-offset", "-q"].into_iter();
    let arguments = arguments.chain(MAIN_PACK_OPTIONS).chain(["objects/pack/pack"]);
    let mut command =
        store.git.command(Some(staging.path()), arguments.map(OsString::from).collect());
    for (key, value) in PACK_SETTINGS {
        command = command.setting(key, value);
    }
    let context = GitContext {
        git: &store.git,
        repository: staging.path(),
        lock: None,
        cancel: &CancellationToken::new(),
        on_progress: None,
    };
    if ref_writer::write_initial(context, refs, format).await.is_err() {
        return Ok(false);
    }
    // Git may skip a broken ref, but fails if an object that it is given is missing.
    let tips = lines(&refs.tips());
    let output = context.run_command(command, tips.as_bytes(), MAX_OUTPUT).await?;
    if !output.ok() {
        // An import accepts malformed history, which only has to be complete.
        tracing::warn!(reason = output.error_message(), "cannot repack an import");
        let path = staging.path().to_owned();
        return disk::blocking(move || sanitize::remove_temporary(&path).map(|_| false)).await;
    }

    // Packs are named by content, so the new one may be the uploaded one.
    let new = format!("/pack-{}.", String::from_utf8_lossy(&output.stdout).trim());
    let old = uploaded.files.iter().filter(|file| !file.path.contains(&new));
    let old: Vec<_> = old.map(|file| staging.path().join(&file.path)).collect();
    disk::blocking(move || disk::remove_files(&old).map(|()| true)).await
}
