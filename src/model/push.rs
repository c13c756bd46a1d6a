//! The push protocol's rules: selecting voters, validating commands, forming batches, computing the
//! resulting refs, counting votes and recovering in-doubt pushes.
//!
//! These are pure functions shared by routers, workers, agents and the model checker. The voting
//! and recovery rules came from model checking, and none may be dropped without it: acknowledged
//! pushes are lost without the fixed voter count, the fence or the comparison with the base
//! checksum.
//!
//! Voters are chosen once, in the transaction that opens the push, and recorded in its row.

mod batch;
mod decide;
mod default_branch;
mod listing;
mod recovery;
mod ref_update;
mod undo;

use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::ops::Bound;

use super::checksum::{Checksum, ChecksumBuilder, ChecksumKey};
use super::refname;
use super::wire::push::{RefCommand, RefName};
use crate::fleet::{Intent, ReplicaState};
use crate::id::{FileserverId, RackId};

pub use super::fleet::quorum;
pub use batch::PushBatch;
pub use decide::{
    Ballot, CommandDecision, CommandRules, PushDecisions, RejectReason, Tally, VoteOutcome, decide,
    tally,
};
pub use default_branch::{INITIAL_HEAD, first_branch_head};
pub use listing::{ParseListingError, RefListing};
pub use recovery::{
    FencedVoter, InDoubtPush, RecoveryDecision, UnrecoverableReason, decide_recovery,
};
pub use ref_update::RefUpdateError;
pub use undo::{UNDO_RETENTION_DAYS, UndoError, UndoOrder, UndoPlan, plan_undo};

/// The name `HEAD`. It is not a regular ref, and only server-side commands may change it.
pub const HEAD: &[u8] = b"HEAD";

/// Returns the checksum after applying `commands`, whose old values must be current. Returns `None`
/// if `before` uses a different key.
#[must_use]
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
    let deleted: BTreeSet<&[u8]> = commands
        .iter()
        .filter(|command| command.new.is_none())
        .map(|command| &command.name.0[..])
        .collect();
    let mut order = RefTransactions::default();
    for command in commands {
        let deferred = command.new.is_some() && has_path_conflict(&deleted, &command.name);
        if deferred { &mut order.second } else { &mut order.first }.push(command.clone());
    }
    order
}

/// Returns whether `name` has a directory/file conflict with any of `names`: `a` and `a/b` cannot
/// coexist.
fn has_path_conflict<T: Borrow<[u8]> + Ord>(names: &BTreeSet<T>, name: &RefName) -> bool {
    let mut child_prefix = name.0.clone();
    child_prefix.push(b'/');
    let first_child =
        names.range::<[u8], _>((Bound::Included(&child_prefix[..]), Bound::Unbounded)).next();
    refname::ancestors(&name.0).any(|ancestor| names.contains(ancestor))
        || first_child.is_some_and(|found| found.borrow().starts_with(&child_prefix))
}

/// A replica as seen by the transaction that opens a push.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VoterCandidate {
    /// The replica's fileserver.
    pub fileserver: FileserverId,
    /// The rack of that fileserver.
    pub rack: RackId,
    /// The replica's lifecycle state.
    pub state: ReplicaState,
    /// The desired state of the fileserver.
    pub intent: Intent,
    /// Whether live replicas on the fileserver count towards the replication factor.
    pub counts: bool,
    /// Whether the replica is in sync at the base version.
    pub in_sync: bool,
    /// Whether the replica has received the push's objects and checked their connectivity.
    pub ready: bool,
}

impl VoterCandidate {
    /// Returns whether the replica takes part in the push, as a voter or a follower.
    fn participates(&self) -> bool {
        self.ready
            && self.in_sync
            && matches!(self.state, ReplicaState::Live | ReplicaState::Leaving)
    }

    fn is_countable(&self) -> bool {
        let stays = matches!(self.intent, Intent::Serve | Intent::Quiesce);
        self.state == ReplicaState::Live && self.counts && stays
    }
}

/// The replicas that take part in a push.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VoterSelection {
    /// Replicas whose votes count, in selection order.
    pub voters: Vec<FileserverId>,
    /// Replicas that receive the commands after the commit decision.
    pub followers: Vec<FileserverId>,
}

/// Too few replicas are available to open a push.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{eligible} of {voter_count} replicas can accept a push, the write quorum is {needed}")]
pub struct QuorumUnavailable {
    /// Number of eligible voters.
    pub eligible: u32,
    /// The repository's voter count.
    pub voter_count: u32,
    /// The write quorum.
    pub needed: u32,
}

/// Selects voters up to the voter count. Prefers countable replicas, and among them one per rack.
/// All other ready, in-sync replicas become followers.
///
/// # Errors
/// Fails if there are fewer voters than a quorum.
pub fn select_voters(
    candidates: &[VoterCandidate],
    voter_count: u32,
) -> Result<VoterSelection, QuorumUnavailable> {
    let participants: Vec<&VoterCandidate> =
        candidates.iter().filter(|candidate| candidate.participates()).collect();
    let eligible: Vec<&VoterCandidate> = participants
        .iter()
        .copied()
        .filter(|candidate| candidate.intent != Intent::Retire)
        .collect();
    let order = preference_order(&eligible);
    let voters: Vec<FileserverId> = order.into_iter().take(voter_count as usize).collect();
    let needed = quorum(voter_count);
    let count = u32::try_from(voters.len()).unwrap_or(u32::MAX);
    if count < needed {
        return Err(QuorumUnavailable { eligible: count, voter_count, needed });
    }
    let ids = participants.iter().map(|candidate| candidate.fileserver);
    let followers = ids.filter(|id| !voters.contains(id)).collect();
    Ok(VoterSelection { voters, followers })
}

/// Orders voter candidates: countable replicas first, and within each group those that add a rack.
fn preference_order(eligible: &[&VoterCandidate]) -> Vec<FileserverId> {
    let mut racks = BTreeSet::new();
    let mut order = Vec::with_capacity(eligible.len());
    for countable in [true, false] {
        let mut same_rack = Vec::new();
        for candidate in eligible.iter().filter(|candidate| candidate.is_countable() == countable) {
            if racks.insert(candidate.rack) { &mut order } else { &mut same_rack }
                .push(candidate.fileserver);
        }
        order.append(&mut same_rack);
    }
    order
}

#[cfg(test)]
mod tests;
