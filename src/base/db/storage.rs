//! What the fleet stores: repositories, their replicas, LFS objects, backups and mirrors.
//!
//! A transaction that changes replicas first locks their repository's row. An attempt's write also
//! checks its epoch there, so a superseded attempt changes nothing.

pub mod backups;
pub mod bases;
pub mod guards;
pub mod inventory;
pub mod lfs;
pub mod maintenance;
pub mod mirrors;
pub mod object_expiries;
pub mod owners;
pub mod prunes;
pub mod purges;
pub mod quarantine;
pub mod records;
pub mod ref_counts;
pub mod removals;
pub mod removed_replicas;
pub mod replicas;
pub mod repositories;
pub mod restores;
pub mod scrubs;
