//! Repositories and what they contain: refs, pushes, LFS objects, mirrors and backups.

pub mod adopt;
pub mod backups;
pub mod compare;
pub mod forks;
pub mod imports;
pub mod interrupted;
pub mod lfs;
pub mod lfs_store;
pub mod mirrors;
pub mod overview;
pub mod populate;
pub mod purges;
pub mod push_log;
pub mod recovery;
pub mod refs;
pub mod removals;
pub mod repositories;
pub mod rewind;
pub mod search;
pub(crate) mod strict_rules;
mod upload_body;

const BRANCH_PREFIX: &str = "refs/heads/";
