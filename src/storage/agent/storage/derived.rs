//! Derived files: commit-graphs, multi-pack-indexes, bitmaps, reverse indexes and cruft pack
//! timestamps.
//!
//! Git reads these files without verifying their checksums, so a corrupt one can fail any command
//! on a replica whose objects are intact. They store no repository content: a corrupt one is
//! deleted, and a later repack recreates it.

use super::{disk, packs};
use std::fs;
use std::path::Path;
use trued_git::io_error::read_error;
use trued_model::fleet::ObjectFormat;
use trued_model::wire::{RpcError, RpcErrorCode};

const GRAPH: &str = "objects/info/commit-graph";
const SPLIT_GRAPH: &str = "objects/info/commit-graphs";

/// Deletes derived files that fail their checksum and returns their paths, relative to
/// `repository`. Blocks.
pub(super) fn remove_corrupt(
    repository: &Path,
    format: ObjectFormat,
) -> Result<Vec<String>, RpcError> {
    let mut removed = Vec::new();
    for name in derived_pack_files(repository).chain([GRAPH.to_owned()]) {
        let path = repository.join(&name);
        if path.is_file() && !packs::has_valid_checksum(&path, format)? {
            fs::remove_file(&path)
                .map_err(|error| disk::io_error("cannot delete", &path, &error))?;
            removed.push(name);
        }
    }

    let split = repository.join(SPLIT_GRAPH);
    if split.is_dir() {
        match check_split_graph(&split, format) {
            Err(error) if error.code == RpcErrorCode::Corrupt => {
                disk::remove_tree(&split)?;
                removed.push(SPLIT_GRAPH.to_owned());
            }
            result => result?,
        }
    }

    for file in &removed {
        tracing::warn!(repository = %repository.display(), file, "deleted a corrupt derived file");
    }
    Ok(removed)
}

/// Deletes the single and split commit-graphs. Blocks.
pub(super) fn remove_commit_graph(repository: &Path) -> Result<(), RpcError> {
    disk::remove_tree(&repository.join(SPLIT_GRAPH))?;
    disk::remove_files(&[repository.join(GRAPH)])
}

/// Lists the derived files in the pack directory, relative to `repository`. Skips unreadable
/// entries.
fn derived_pack_files(repository: &Path) -> impl Iterator<Item = String> {
    let entries = fs::read_dir(repository.join("objects/pack")).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| is_derived(name))
        .map(|name| format!("objects/pack/{name}"))
}

fn is_derived(name: &str) -> bool {
    name == "multi-pack-index"
        || matches!(name.split_once('.'), Some((_, "bitmap" | "rev" | "mtimes")))
}

/// The chain file has no checksum. It is valid if every line names a valid graph file.
fn check_split_graph(directory: &Path, format: ObjectFormat) -> Result<(), RpcError> {
    let chain = fs::read_to_string(directory.join("commit-graph-chain"))
        .map_err(|error| read_error("cannot read the commit-graph chain", &error))?;
    for hash in chain.trim_end_matches('\n').split('\n') {
        packs::verify_checksum(&directory.join(format!("graph-{hash}.graph")), format)?;
    }
    Ok(())
}
