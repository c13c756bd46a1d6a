//! Derived files: commit-graphs, multi-pack-indexes, bitmaps, reverse indexes and cruft pack
//! timestamps.
//!
//! Git reads these files without verifying their checksums, so a corrupt one can fail any command
//! on a replica whose objects are intact. They store no repository content: a corrupt one is
//! deleted, and a later repack recreates it.

use super::file_checksums;
use crate::disk::{self, pack_files};
use std::fs;
use std::path::Path;
use trued_git::io_error::read_error;
use trued_model::ByteSize;
use trued_model::fleet::ObjectFormat;
use trued_model::wire::{ManifestFile, RpcError, RpcErrorCode};

const GRAPH: &str = "objects/info/commit-graph";
const SPLIT_GRAPH: &str = "objects/info/commit-graphs";
pub(crate) const GRAPH_CHAIN: &str = "objects/info/commit-graphs/commit-graph-chain";
pub(crate) const MULTI_PACK_INDEX: &str = "objects/pack/multi-pack-index";

/// Whether a manifest path names the multi-pack index or a file of the commit-graph. Unlike object
/// files, these may be replaced or deleted while a transfer has pinned the replica.
pub(crate) fn is_index_path(path: &str) -> bool {
    let layer = path.strip_prefix(SPLIT_GRAPH).and_then(|name| name.strip_prefix("/graph-"));
    [GRAPH, GRAPH_CHAIN, MULTI_PACK_INDEX].contains(&path)
        || layer.and_then(|name| name.strip_suffix(".graph")).is_some_and(pack_files::is_hash)
}

/// Lists the readable files that [`is_index_path`] accepts. Blocks.
pub(crate) fn list_indexes(repository: &Path) -> Vec<ManifestFile> {
    let split = disk::read_names(&repository.join(SPLIT_GRAPH)).unwrap_or_default();
    let split = split.into_iter().map(|name| format!("{SPLIT_GRAPH}/{name}"));
    let paths = split.chain([GRAPH, MULTI_PACK_INDEX].map(str::to_owned));
    let with_size = |path: String| {
        let metadata =
            fs::symlink_metadata(repository.join(&path)).ok().filter(fs::Metadata::is_file)?;
        Some(ManifestFile { path, bytes: ByteSize::new(metadata.len()) })
    };
    paths.filter(|path| is_index_path(path)).filter_map(with_size).collect()
}

/// Deletes derived files that fail their checksum and returns their paths, relative to
/// `repository`. Blocks.
pub(crate) fn remove_corrupt(
    repository: &Path,
    format: ObjectFormat,
) -> Result<Vec<String>, RpcError> {
    remove_corrupt_graph_and(repository, format, derived_pack_files(repository))
}

/// Deletes the commit-graph if it fails its checksums. Blocks.
pub(crate) fn remove_corrupt_graph(
    repository: &Path,
    format: ObjectFormat,
) -> Result<(), RpcError> {
    remove_corrupt_graph_and(repository, format, std::iter::empty()).map(drop)
}

fn remove_corrupt_graph_and(
    repository: &Path,
    format: ObjectFormat,
    others: impl Iterator<Item = String>,
) -> Result<Vec<String>, RpcError> {
    let mut removed = Vec::new();
    for name in others.chain([GRAPH.to_owned()]) {
        let path = repository.join(&name);
        if path.is_file() && !file_checksums::has_valid_checksum(&path, format)? {
            fs::remove_file(&path)
                .map_err(|error| disk::io_error("cannot delete", &path, &error))?;
            removed.push(name);
        }
    }

    let split = repository.join(SPLIT_GRAPH);
    // Git leaves the directory empty when it replaces a chain with a single file.
    if split.is_dir() && !disk::read_names(&split).is_ok_and(|names| names.is_empty()) {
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
pub(crate) fn remove_commit_graph(repository: &Path) -> Result<(), RpcError> {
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
        file_checksums::verify_checksum(&directory.join(format!("graph-{hash}.graph")), format)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_index_paths() {
        let layer = format!("{SPLIT_GRAPH}/graph-{}.graph", "a".repeat(40));
        for good in [GRAPH, GRAPH_CHAIN, MULTI_PACK_INDEX, layer.as_str()] {
            assert!(is_index_path(good), "{good}");
            assert!(!is_index_path(&format!("{good}.lock")), "{good}");
        }
        assert!(!is_index_path("objects/info/alternates"));
        assert!(!is_index_path(&format!("{SPLIT_GRAPH}/graph-/../../../../x.graph")));
    }
}
