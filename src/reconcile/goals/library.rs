//! Reads goal files and decides whether they are valid.

use std::collections::BTreeMap;

use trued_model::attempt::RepairSignature;

pub use super::builtin::builtin_goals;
pub use check::{CheckedGoal, check, check_repair, check_variant};
pub use directory::{is_goal_file, read_text};

mod check;
mod directory;
mod repairs;

/// The known repairs and the subject kind and step of each.
pub type RepairSubjects = BTreeMap<String, RepairSignature>;

#[cfg(test)]
mod tests;
