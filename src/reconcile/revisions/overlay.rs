//! Combines the built-in files and the operator's into the files that a revision stores.

use trued_model::revision::{DefinitionFiles, RevisionFiles};

use crate::definitions::policy::tuned_paths;
use crate::files::{DefinitionName, by_name};

/// Drops the operator's exact copies of built-in definitions, so that upgrades keep updating them.
/// Keeps one that the policy tunes, which is then an error: its values would silently lose.
pub(crate) fn overlay(builtin: DefinitionFiles, operator: &DefinitionFiles) -> RevisionFiles {
    let shipped = by_name(&builtin);
    let own = by_name(operator);
    let tuned = tuned_paths(operator);
    let mut operator = operator.clone();
    operator.retain(|path, _| {
        tuned.contains(path)
            || DefinitionName::of(path).is_none_or(|name| own.get(&name) != shipped.get(&name))
    });
    RevisionFiles { builtin, operator }
}
