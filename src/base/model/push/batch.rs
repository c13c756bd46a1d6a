//! Decides which pushes may share one vote and one commit.
//!
//! Every member of a batch is validated against the same committed refs. That equals some serial
//! order only if no member can observe another's changes, so members must use unrelated refs. A
//! push that does not fit is validated again for the next batch. No result ever depends on a batch
//! that may still abort.

use std::collections::BTreeSet;

use super::{HEAD, RefListing, has_path_conflict};
use crate::checksum::RefTarget;
use crate::wire::push::{RefCommand, RefName};

/// The ref updates of the pushes that commit together.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PushBatch {
    /// The refs that the members read or write.
    names: BTreeSet<Vec<u8>>,
    updates: Vec<RefCommand>,
}

impl PushBatch {
    /// Adds a push and returns `true`, unless it depends on a member. The first push always fits.
    ///
    /// `requested` holds the client's commands, and `updates` those that [`super::decide`] accepted
    /// against `current`.
    pub fn try_add(
        &mut self,
        requested: &[RefCommand],
        updates: &[RefCommand],
        current: &RefListing,
    ) -> bool {
        // A command for a symbolic ref applies to its target, so it uses both names.
        let names: Vec<RefName> = requested
            .iter()
            .flat_map(|command| [Some(command.name.clone()), current.resolve(&command.name)])
            .flatten()
            .collect();

        let is_used =
            |name: &RefName| self.names.contains(&name.0) || has_path_conflict(&self.names, name);
        if !self.updates.is_empty()
            && (self.updates.iter().chain(updates).any(affects_other_refs)
                || names.iter().any(is_used))
        {
            return false;
        }

        self.names.extend(names.into_iter().map(|name| name.0));
        self.updates.extend_from_slice(updates);
        true
    }

    /// Returns the updates of all members.
    pub fn updates(&self) -> &[RefCommand] {
        &self.updates
    }
}

/// Whether the update changes `HEAD` or a symbolic ref, which decide how other names are treated.
fn affects_other_refs(update: &RefCommand) -> bool {
    let is_symbolic = |value: &RefTarget| matches!(value, RefTarget::Symbolic(_));
    update.name.0 == HEAD || update.old.iter().chain(&update.new).any(is_symbolic)
}
