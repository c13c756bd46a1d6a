//! Repairs and maintenance: creates, verifies, rebuilds, repacks and removes replicas.
//!
//! Callers have already checked the grant and epoch, and hold the repository's write lock for any
//! change. New replicas are built in staging and installed atomically. Replaced or corrupt replicas
//! are quarantined, never deleted.

mod commit_graph;
mod fetch;
mod foreign_packs;
mod fork;
mod import;
mod lfs;
mod manifest;
pub(crate) mod merging;
pub(crate) mod paused_git;
mod peer;
mod prune;
mod quarantine;
mod ref_backups;
mod ref_writer;
mod repack;
mod replicate;
mod resync;
mod salvage;
mod scrub;
mod small_copy;
mod staging;
mod verify;

pub use fork::fork;
pub(crate) use import::staged_import_packs;
pub use import::{import_finish, import_pack};
pub use lfs::{check_lfs, copy_lfs};
pub use manifest::{open_file, pin};
pub use prune::prune;
pub use quarantine::{list_quarantined, purge, quarantine};
pub use repack::geometric::{has_too_many_packs, merge_small_packs};
pub use repack::repack;
pub use replicate::{reject_existing, replicate};
pub use resync::resync;
pub use salvage::{add_backup_pack, salvage};
pub use scrub::{routine_scrub, scrub};
pub use small_copy::SmallCopies;
pub use verify::verify;

#[cfg(test)]
mod tests;
