//! The goals and repairs in force, and how they change.
//!
//! The database holds numbered revisions, each a complete set of built-in and operator's files. A
//! change is first [reviewed](review()), which writes nothing, and then [applied](apply()) in one
//! transaction. Every process follows the latest revision through [`ActiveDefinitions`].

mod active;
mod apply;
mod definitions;
mod directory;
mod exceptions;
mod files;
mod fixtures;
mod gate;
mod goal_budget;
mod meaning;
mod overlay;
pub mod pacing;
mod preview;
mod review;
mod strict_rules;
mod summary;
mod windows;

#[cfg(any(test, feature = "test-util"))]
pub mod testing;
#[cfg(test)]
mod tests;

pub use active::{ActiveDefinitions, sql_engine};
pub use apply::{
    ApplyError, Author, BuiltinUpdate, ConfirmationError, apply, builtins_are_outdated,
    check_confirmation, store_builtins, store_recovered,
};
pub use definitions::Definitions;
pub use definitions::policy::{
    Policy, ROUTING_RULES, SetError, effective_values, set_values, tuned_paths, upgrade_mutes,
    upgrade_policy,
};
pub use directory::{
    DirectoryError, read_data, read_directory, read_file, read_subdirectories, write_directory,
};
pub use files::{builtin_files, changes, data_tables, effective_files};
pub use preview::{Lowered, count_lowered};
pub use review::{Proposal, review};
