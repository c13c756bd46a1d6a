//! The push protocol's rules: selecting voters, validating commands, computing the resulting refs,
//! counting votes and recovering in-doubt pushes.
//!
//! These are pure functions shared by routers, workers, agents and the model checker. The voting
//! and recovery rules came from model checking, and none may be dropped without it: acknowledged
//! pushes are lost without the fixed voter count, the fence or the comparison with the base
//! checksum.

mod decide;
mod default_branch;
mod listing;
mod recovery;
mod tally;
mod voters;

pub use super::fleet::quorum;
pub use decide::{PushDecisions, CommandDecision, RejectReason, CommandRules, decide};
pub use default_branch::{INITIAL_HEAD, first_branch_head};
pub use listing::{RefListing, ParseListingError};
pub use recovery::{FencedVoter, InDoubtPush, RecoveryDecision, UnrecoverableReason, decide_recovery};
pub use tally::{Ballot, Tally, VoteOutcome, tally};
pub use voters::{VoterCandidate, VoterSelection, QuorumUnavailable, select_voters};

use super::checksum::{Checksum, ChecksumKey, ChecksumBuilder};
use super::refname;
use super::wire::push::{RefCommand, RefName};
use std::collections::BTreeSet;
use std::ops::Bound;

/// The name `HEAD`. It is not a regular ref, and only server-side commands may change it.
pub const HEAD: &[u8] = b"HEAD";

/// Returns the checksum after applying `commands`, whose old values must be current. Returns `None`
/// if `before` uses a different key.
#[must_use]
pub fn checksum_after(key: &ChecksumKey, before: &Checksum, commands: &[RefCommand]) -> Option<Checksum> {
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

/// A push's commands, split into the two transactions that a replica applies in order. Git keeps
/// the first prepared during the vote. The second needs names that the first frees, so git cannot
/// prepare it earlier.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RefTransactions {
    /// All commands that can be prepared together.
    pub first: Vec<RefCommand>,
    /// Creations that have a directory/file conflict with a ref deleted by `first`. Usually empty.
    pub second: Vec<RefCommand>,
}

/// Orders commands so that a deletion precedes any creation that has a directory/file conflict with
/// it.
#[must_use]
pub fn split_transactions(commands: &[RefCommand]) -> RefTransactions {
    let deleted: BTreeSet<&[u8]> =
        commands.iter().filter(|command| command.new.is_none()).map(|command| &command.name.0[..]).collect();
    let mut order = RefTransactions::default();
    for command in commands {
        let deferred = command.new.is_some() && has_path_conflict(&deleted, &command.name);
        if deferred { &mut order.second } else { &mut order.first }.push(command.clone());
    }
    order
}

/// Returns whether `name` has a directory/file conflict with any of `names`: `a` and `a/b` cannot
/// coexist.
fn has_path_conflict(names: &BTreeSet<&[u8]>, name: &RefName) -> bool {
    let mut child_prefix = name.0.clone();
    child_prefix.push(b'/');
    let first_child = names.range::<[u8], _>((Bound::Included(&child_prefix[..]), Bound::Unbounded)).next();
    refname::ancestors(&name.0).any(|ancestor| names.contains(ancestor))
        || first_child.is_some_and(|found| found.starts_with(&child_prefix))
}

#[cfg(test)]
mod tests;
