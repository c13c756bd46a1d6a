//! Selects the replicas that vote on a push.
//!
//! Voters are chosen once, in the transaction that opens the push, and recorded in its row.

use crate::fleet::{Intent, ReplicaState, quorum};
use crate::id::{FileserverId, RackId};

/// A replica as seen by the transaction that opens a push.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PotentialVoter {
    pub fileserver: FileserverId,
    pub rack: RackId,
    pub zone: Option<String>,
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

impl PotentialVoter {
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
    pub eligible: u32,
    pub voter_count: u32,
    pub needed: u32,
}

/// Selects voters up to the voter count. Prefers countable replicas, and among them distinct
/// zones, then distinct racks. All other ready, in-sync replicas become followers.
///
/// # Errors
/// Fails if there are fewer voters than a quorum.
pub fn select_voters(
    replicas: &[PotentialVoter],
    voter_count: u32,
) -> Result<VoterSelection, QuorumUnavailable> {
    let participants: Vec<&PotentialVoter> =
        replicas.iter().filter(|replica| replica.participates()).collect();
    let eligible: Vec<&PotentialVoter> =
        participants.iter().copied().filter(|replica| replica.intent != Intent::Retire).collect();
    let order = preference_order(&eligible);
    let voters: Vec<FileserverId> = order.into_iter().take(voter_count as usize).collect();

    let needed = quorum(voter_count);
    let count = u32::try_from(voters.len()).unwrap_or(u32::MAX);
    if count < needed {
        return Err(QuorumUnavailable { eligible: count, voter_count, needed });
    }

    let followers = participants
        .iter()
        .map(|replica| replica.fileserver)
        .filter(|id| !voters.contains(id))
        .collect();
    Ok(VoterSelection { voters, followers })
}

/// Orders potential voters: countable replicas first, then those in the zone with the fewest voters
/// so far, then those that add a rack.
fn preference_order(eligible: &[&PotentialVoter]) -> Vec<FileserverId> {
    let mut remaining = eligible.to_vec();
    let mut order: Vec<&PotentialVoter> = Vec::with_capacity(eligible.len());
    loop {
        let rank = |replica: &PotentialVoter| {
            let in_zone = order.iter().filter(|voter| voter.zone == replica.zone).count();
            let shares_rack = order.iter().any(|voter| voter.rack == replica.rack);
            (!replica.is_countable(), in_zone, shares_rack)
        };
        let Some(best) = (0..remaining.len()).min_by_key(|index| rank(remaining[*index])) else {
            return order.iter().map(|voter| voter.fileserver).collect();
        };
        order.push(remaining.remove(best));
    }
}
