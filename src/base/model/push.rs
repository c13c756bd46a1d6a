//! The push protocol's rules: selecting voters, validating commands, forming batches, computing the
//! resulting refs, counting votes and recovering in-doubt pushes.
//!
//! These are pure functions shared by routers, workers, agents and the model checker. The voting
//! and recovery rules came from model checking, and none may be dropped without it: acknowledged
//! pushes are lost without the fixed voter count, the fence or the comparison with the base
//! checksum.

mod batch;
mod decide;
mod default_branch;
mod listing;
mod recovery;
mod ref_update;
mod tally;
mod undo;
mod voters;

use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::ops::Bound;

use crate::checksum::{Checksum, ChecksumBuilder, ChecksumKey};
use crate::refname;
use crate::wire::push::{RefCommand, RefName};

pub use crate::fleet::quorum;
pub use batch::PushBatch;
pub use decide::{CommandDecision, CommandRules, PushDecisions, RejectReason, decide};
pub use default_branch::{INITIAL_HEAD, first_branch_head};
pub use listing::{ParseListingError, RefListing, is_object_id};
pub use recovery::{
    FencedVoter, InDoubtPush, RecoveryDecision, UnrecoverableReason, decide_recovery,
};
pub use ref_update::RefUpdateError;
pub use tally::{Ballot, Tally, VoteOutcome, tally};
pub use undo::{UNDO_RETENTION_DAYS, UndoError, UndoOrder, UndoPlan, plan_undo};
pub use voters::{PotentialVoter, QuorumUnavailable, VoterSelection, select_voters};

/// The name `HEAD`. It is not a regular ref, and only server-side commands may change it.
pub const HEAD: &[u8] = b"HEAD";

/// Returns the checksum after applying `commands`, whose old values must be current. Returns `None`
/// if `before` uses a different key.
pub fn checksum_after(
    key: &ChecksumKey,
    before: &Checksum,
    commands: &[RefCommand],
) -> Option<Checksum> {
    let mut builder = ChecksumBuilder::resume(key, before)?;
    for command in commands {
        let is_head = command.name.0 == HEAD;
        match &command.old {
            Some(old) if is_head => builder.remove_head(old),
            Some(old) => builder.remove_ref(&command.name.0, old),
            None => {}
        }
        match &command.new {
            Some(new) if is_head => builder.add_head(new),
            Some(new) => builder.add_ref(&command.name.0, new),
            None => {}
        }
    }
    Some(builder.finish())
}

/// A push's commands, split into the two transactions that a replica applies in order. The first
/// is prepared during the vote. The second needs names that the first frees, so its lock files
/// cannot be written earlier.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RefTransactions {
    /// All commands that can be prepared together.
    pub first: Vec<RefCommand>,
    /// Creations that have a directory/file conflict with a ref deleted by `first`. Usually empty.
    pub second: Vec<RefCommand>,
}

/// Orders commands so that a deletion precedes any creation that has a directory/file conflict with
/// it.
pub fn split_transactions(commands: &[RefCommand]) -> RefTransactions {
    let deleted: BTreeSet<&[u8]> = commands
        .iter()
        .filter(|command| command.new.is_none())
        .map(|command| &command.name.0[..])
        .collect();
    let mut transactions = RefTransactions::default();
    for command in commands {
        if command.new.is_some() && has_path_conflict(&deleted, &command.name) {
            transactions.second.push(command.clone());
        } else {
            transactions.first.push(command.clone());
        }
    }
    transactions
}

/// Returns whether `name` has a directory/file conflict with any of `names`: `a` and `a/b` cannot
/// coexist.
fn has_path_conflict<T: Borrow<[u8]> + Ord>(names: &BTreeSet<T>, name: &RefName) -> bool {
    let mut child_prefix = name.0.clone();
    child_prefix.push(b'/');
    // Names with this prefix are adjacent in the set, so only the first candidate is checked.
    let first_child =
        names.range::<[u8], _>((Bound::Included(&child_prefix[..]), Bound::Unbounded)).next();
    refname::ancestors(&name.0).any(|ancestor| names.contains(ancestor))
        || first_child.is_some_and(|found| found.borrow().starts_with(&child_prefix))
}

#[cfg(test)]
mod tests;
