//! What reads, pushes and repairs share: the [`store`] of replicas, their refs and packs, the locks
//! and caches around them, and the means to run git in them.

pub(crate) mod base;
pub(crate) mod derived;
pub(crate) mod fencing;
pub(crate) mod fetch_cache;
pub(crate) mod file_checksums;
pub(crate) mod git;
pub(crate) mod git_dir;
pub(crate) mod index_relay;
pub(crate) mod inventory;
pub(crate) mod lfs;
pub(crate) mod loose_refs;
pub(crate) mod metadata;
pub(crate) mod object_sizes;
pub(crate) mod objects;
pub(crate) mod pack_checker;
pub(crate) mod pack_moves;
pub(crate) mod packs;
pub(crate) mod peer_connector;
pub(crate) mod pins;
pub(crate) mod record;
pub(crate) mod ref_cache;
pub(crate) mod ref_check;
pub(crate) mod sanitize;
pub(crate) mod shared_files;
pub(crate) mod space;
pub(crate) mod staging_gc;
pub(crate) mod store;
pub(crate) mod transfer_pins;
