//! Counts the votes of a push.
//!
//! A vote counts only if the replica had the authoritative checksum and will have the expected new
//! one. Two replicas restored from a snapshot therefore cannot outvote a healthy one. Their
//! `before` checksum differs, and they are immediately marked out of sync.

use crate::checksum::Checksum;
use crate::fleet::quorum;
use crate::id::FileserverId;
use crate::wire::push::Vote;

/// The status of one voter's vote.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ballot {
    /// The vote may still arrive.
    Pending,
    Cast(Vote),
    /// The voter rejected the request, was unreachable or timed out.
    Failed,
}

/// The next action for a push, given the votes so far.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VoteOutcome {
    /// A quorum agrees: these voters commit and all others abort. The caller may wait briefly for
    /// pending votes, because a voter that does not commit goes out of sync.
    Commit {
        /// The voters whose votes are valid.
        voters: Vec<FileserverId>,
    },
    /// A quorum is no longer possible. All voters abort.
    Abort,
    /// More votes are needed.
    Wait,
}

/// The result of counting votes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tally {
    pub outcome: VoteOutcome,
    /// Voters whose checksums differ from the database. They are now out of sync.
    pub diverged: Vec<FileserverId>,
    pub pending: u32,
}

/// Counts the votes of a push. The quorum derives from the repository's voter count, even if fewer
/// replicas took part.
pub fn tally(
    ballots: &[(FileserverId, Ballot)],
    voter_count: u32,
    authoritative: &Checksum,
    new: &Checksum,
) -> Tally {
    let mut voters = Vec::new();
    let mut diverged = Vec::new();
    let mut pending = 0_u32;
    for (voter, ballot) in ballots {
        match ballot {
            Ballot::Pending => pending += 1,
            Ballot::Failed => {}
            Ballot::Cast(vote) if vote.before == *authoritative && vote.after == *new => {
                voters.push(*voter);
            }
            Ballot::Cast(_) => diverged.push(*voter),
        }
    }

    let valid_votes = u32::try_from(voters.len()).unwrap_or(u32::MAX);
    let needed = quorum(voter_count);
    let outcome = if valid_votes >= needed {
        VoteOutcome::Commit { voters }
    } else if valid_votes.saturating_add(pending) < needed {
        VoteOutcome::Abort
    } else {
        VoteOutcome::Wait
    };
    Tally { outcome, diverged, pending }
}
