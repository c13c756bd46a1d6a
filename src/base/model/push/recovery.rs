//! Decides the outcome of an in-doubt push from the state of its fenced voters.
//!
//! A fenced voter cannot apply the push any more, so its response is final. If any voter has the
//! new refs, the client may have received `ok`, so the push is committed on the others. If no voter
//! in a quorum has them, the client cannot have received `ok`, so the push is aborted. A voter that
//! matches neither state needs a resync. If too few match, an operator must decide.

use crate::checksum::Checksum;
use crate::fleet::quorum;
use crate::id::FileserverId;

/// The database record of an open push.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InDoubtPush {
    /// The version that the push builds on, which is the database's current version.
    pub base_version: i64,
    /// The authoritative checksum at that version.
    pub base: Checksum,
    /// The checksum if the push commits.
    pub new: Checksum,
    /// The voter count, from which the write quorum is computed.
    pub voter_count: u32,
}

/// The state that a voter reported after it was fenced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FencedVoter {
    pub voter: FileserverId,
    /// The ref checksum, or `None` if the replica is missing or corrupt.
    pub checksum: Option<Checksum>,
    /// The highest version committed on the replica.
    pub journal_version: i64,
}

/// How to close an in-doubt push.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecoveryDecision {
    /// Commit: record version + 1 with the new checksum once a quorum matches it.
    Committed {
        /// Voters at the base checksum, which must first catch up with the committed ones.
        lagging: Vec<FileserverId>,
        /// Voters that have the new refs.
        in_sync: Vec<FileserverId>,
        /// Voters that are unreachable or match neither checksum.
        out_of_sync: Vec<FileserverId>,
    },
    /// Abort: record version + 1 with the old checksum.
    Aborted {
        /// Voters at the base checksum.
        in_sync: Vec<FileserverId>,
        /// Voters that are out of sync.
        out_of_sync: Vec<FileserverId>,
    },
    /// Fewer than a quorum responded. Leave the push open and retry later.
    Wait,
    /// No rule applies, so an operator must decide.
    NeedsOperator(UnrecoverableReason),
}

/// Why a push cannot be recovered automatically.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UnrecoverableReason {
    /// Too few voters have either the base or the new refs.
    TooFewMatching { matching: u32, needed: u32 },
    /// These voters committed a version unknown to the database, so the database was rolled back.
    DatabaseBehind(Vec<FileserverId>),
}

/// Decides the outcome of an open push from its voters' fence responses. If catching up a voter
/// then fails, fence again and repeat.
pub fn decide_recovery(
    voters: &[FileserverId],
    responses: &[FencedVoter],
    push: &InDoubtPush,
) -> RecoveryDecision {
    let reached: Vec<&FencedVoter> =
        responses.iter().filter(|response| voters.contains(&response.voter)).collect();
    let needed = quorum(push.voter_count);
    if count(&reached) < needed {
        return RecoveryDecision::Wait;
    }

    // This push can have committed at most `base_version + 1`.
    let ahead: Vec<FileserverId> = reached
        .iter()
        .filter(|response| response.journal_version > push.base_version + 1)
        .map(|response| response.voter)
        .collect();
    if !ahead.is_empty() {
        return RecoveryDecision::NeedsOperator(UnrecoverableReason::DatabaseBehind(ahead));
    }

    let voters_with = |checksum: &Checksum| -> Vec<FileserverId> {
        reached
            .iter()
            .filter(|response| response.checksum.as_ref() == Some(checksum))
            .map(|response| response.voter)
            .collect()
    };
    let new = voters_with(&push.new);
    let base = voters_with(&push.base);
    let matching = if new.is_empty() { count(&base) } else { count(&new) + count(&base) };
    let out_of_sync = voters
        .iter()
        .copied()
        .filter(|voter| !new.contains(voter) && !base.contains(voter))
        .collect();

    if matching < needed {
        RecoveryDecision::NeedsOperator(UnrecoverableReason::TooFewMatching { matching, needed })
    } else if new.is_empty() {
        RecoveryDecision::Aborted { in_sync: base, out_of_sync }
    } else {
        RecoveryDecision::Committed { lagging: base, in_sync: new, out_of_sync }
    }
}

fn count<T>(list: &[T]) -> u32 {
    u32::try_from(list.len()).unwrap_or(u32::MAX)
}
