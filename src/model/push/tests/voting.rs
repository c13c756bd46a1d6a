//! Tests of voter selection, vote counting and in-doubt push recovery.

use super::super::*;
use super::{key, listing};
use crate::fleet::{Intent, ObjectFormat, ReplicaState};
use crate::id::{FileserverId, RackId};
use crate::wire::push::Vote;
use proptest::prelude::*;

fn candidate(id: i64, rack: i64) -> VoterCandidate {
    VoterCandidate {
        fileserver: FileserverId(id),
        rack: RackId(rack),
        state: ReplicaState::Live,
        intent: Intent::Serve,
        counts: true,
        in_sync: true,
        ready: true,
    }
}

fn ids(numbers: &[i64]) -> Vec<FileserverId> {
    numbers.iter().copied().map(FileserverId).collect()
}

fn checksum_of(digit: &str) -> Checksum {
    listing(&[&format!("main {digit}")]).checksum(&key(), ObjectFormat::Sha1)
}

#[test]
fn prefers_countable_voters_in_distinct_racks() {
    let leaving = VoterCandidate { state: ReplicaState::Leaving, ..candidate(1, 9) };
    let evacuating = VoterCandidate { intent: Intent::Evacuate, counts: false, ..candidate(2, 8) };
    let quiesced = VoterCandidate { intent: Intent::Quiesce, ..candidate(5, 2) };
    let candidates = [leaving, evacuating, candidate(3, 1), candidate(4, 1), quiesced];
    let selection = select_voters(&candidates, 3).unwrap();
    assert_eq!((selection.voters, selection.followers), (ids(&[3, 5, 4]), ids(&[1, 2])));
    let selection = select_voters(&candidates, 4).unwrap();
    assert_eq!((selection.voters, selection.followers), (ids(&[3, 5, 4, 1]), ids(&[2])));
}

#[test]
fn excludes_stale_unready_creating_and_removing_replicas() {
    let candidates = [
        VoterCandidate { in_sync: false, ..candidate(1, 1) },
        VoterCandidate { ready: false, ..candidate(2, 2) },
        VoterCandidate { state: ReplicaState::Creating, ..candidate(3, 3) },
        VoterCandidate { state: ReplicaState::Removing, ..candidate(4, 4) },
        candidate(5, 5),
        VoterCandidate { intent: Intent::Retire, ..candidate(6, 6) },
    ];
    assert_eq!(
        select_voters(&candidates, 3),
        Err(QuorumUnavailable { eligible: 1, voter_count: 3, needed: 2 })
    );
    let selection = select_voters(&candidates, 1).unwrap();
    assert_eq!((selection.voters, selection.followers), (ids(&[5]), ids(&[6])));
}

fn cast(before: &str, after: &str) -> Ballot {
    Ballot::Cast(Vote {
        before: checksum_of(before),
        after: checksum_of(after),
        journal_version: 1,
    })
}

fn run_tally(ballots: &[Ballot], voter_count: u32) -> Tally {
    let ballots: Vec<_> = (1..).map(FileserverId).zip(ballots.iter().cloned()).collect();
    tally(&ballots, voter_count, &checksum_of("1"), &checksum_of("2"))
}

#[test]
fn restored_replicas_cannot_outvote_healthy_one() {
    let tally = run_tally(&[cast("3", "4"), cast("3", "4"), cast("1", "2")], 3);
    assert_eq!((tally.outcome, tally.diverged), (VoteOutcome::Abort, ids(&[1, 2])));
    let tally = run_tally(&[cast("3", "4"), cast("1", "2"), cast("1", "2")], 3);
    assert_eq!(
        (tally.outcome, tally.diverged),
        (VoteOutcome::Commit { voters: ids(&[2, 3]) }, ids(&[1]))
    );
    // A vote is invalid unless both of its checksums match.
    assert_eq!(run_tally(&[cast("1", "3"), cast("3", "2")], 2).outcome, VoteOutcome::Abort);
}

#[test]
fn waits_while_quorum_is_possible() {
    assert_eq!(
        run_tally(&[cast("1", "2"), Ballot::Pending, Ballot::Failed], 3).outcome,
        VoteOutcome::Wait
    );
    assert_eq!(
        run_tally(&[cast("1", "2"), Ballot::Failed, Ballot::Failed], 3).outcome,
        VoteOutcome::Abort
    );
    let tally = run_tally(&[cast("1", "2"), cast("1", "2"), Ballot::Pending], 3);
    assert_eq!((tally.outcome, tally.pending), (VoteOutcome::Commit { voters: ids(&[1, 2]) }, 1));
    // Four voters tolerate one failure, and two votes are not a quorum.
    assert_eq!(run_tally(&[cast("1", "2"), cast("1", "2")], 4).outcome, VoteOutcome::Abort);
}

fn in_doubt_push(voter_count: u32) -> InDoubtPush {
    InDoubtPush { base_version: 6, base: checksum_of("1"), new: checksum_of("2"), voter_count }
}

fn fenced(voter: i64, digit: &str) -> FencedVoter {
    let journal_version = if digit == "2" { 7 } else { 6 };
    FencedVoter { voter: FileserverId(voter), checksum: Some(checksum_of(digit)), journal_version }
}

fn recover(voters: &[i64], responses: &[FencedVoter], voter_count: u32) -> RecoveryDecision {
    decide_recovery(&ids(voters), responses, &in_doubt_push(voter_count))
}

#[test]
fn recovery_commits_if_any_voter_has_new_refs() {
    let responses = [fenced(1, "2"), fenced(2, "1"), fenced(3, "5")];
    let expected = RecoveryDecision::Committed {
        lagging: ids(&[2]),
        in_sync: ids(&[1]),
        out_of_sync: ids(&[3]),
    };
    assert_eq!(recover(&[1, 2, 3], &responses, 3), expected);
    let expected = RecoveryDecision::Committed {
        lagging: ids(&[2]),
        in_sync: ids(&[1]),
        out_of_sync: ids(&[3]),
    };
    assert_eq!(
        recover(&[1, 2, 3], &responses[..2], 3),
        expected,
        "an unreachable voter is also out of sync"
    );
}

#[test]
fn recovery_aborts_if_no_voter_has_new_refs() {
    let responses = [fenced(1, "1"), fenced(3, "1")];
    assert_eq!(
        recover(&[1, 2, 3], &responses, 3),
        RecoveryDecision::Aborted { in_sync: ids(&[1, 3]), out_of_sync: ids(&[2]) }
    );
}

#[test]
fn recovery_waits_or_escalates_without_quorum() {
    assert_eq!(recover(&[1, 2, 3], &[fenced(1, "2")], 3), RecoveryDecision::Wait);
    // Responses from non-voters are ignored.
    assert_eq!(recover(&[1, 2, 3], &[fenced(1, "2"), fenced(9, "2")], 3), RecoveryDecision::Wait);
    let missing = FencedVoter { checksum: None, ..fenced(2, "1") };
    let too_few = RecoveryDecision::NeedsOperator(UnrecoverableReason::TooFewMatching {
        matching: 1,
        needed: 2,
    });
    assert_eq!(recover(&[1, 2], &[fenced(1, "2"), missing], 2), too_few);
    assert_eq!(recover(&[1, 2], &[fenced(1, "1"), fenced(2, "4")], 2), too_few);
    let ahead = FencedVoter { journal_version: 9, ..fenced(2, "1") };
    let database_behind =
        RecoveryDecision::NeedsOperator(UnrecoverableReason::DatabaseBehind(ids(&[2])));
    assert_eq!(recover(&[1, 2, 3], &[fenced(1, "1"), ahead], 3), database_behind);
}

proptest! {
    /// Whichever voters respond, an acknowledged push is never aborted and a push that no voter
    /// applied is never committed.
    #[test]
    fn recovery_never_reverts_quorum_commit(
        voter_count in 1_u32..6,
        has_new in prop::collection::vec(any::<bool>(), 6),
        reached in prop::collection::vec(any::<bool>(), 6),
    ) {
        let voters: Vec<i64> = (1..=i64::from(voter_count)).collect();
        let voted = || voters.iter().zip(&has_new);
        let responses: Vec<FencedVoter> = voted()
            .zip(&reached)
            .filter(|(_, reached)| **reached)
            .map(|((voter, new), _)| fenced(*voter, if *new { "2" } else { "1" }))
            .collect();
        let committed = voted().filter(|(_, new)| **new).count();
        match recover(&voters, &responses, voter_count) {
            RecoveryDecision::Wait => prop_assert!(responses.len() < quorum(voter_count) as usize),
            RecoveryDecision::Aborted { .. } => prop_assert!(committed < quorum(voter_count) as usize),
            RecoveryDecision::Committed { lagging: bring, in_sync: equal, .. } => {
                prop_assert!(committed > 0 && !equal.is_empty());
                prop_assert!(bring.len() + equal.len() >= quorum(voter_count) as usize);
            }
            RecoveryDecision::NeedsOperator(reason) => prop_assert!(false, "{:?}", reason),
        }
    }

    #[test]
    fn selects_distinct_voters_between_quorum_and_voter_count(
        racks in prop::collection::vec((0_i64..3, any::<bool>(), any::<bool>()), 0..8),
        voter_count in 1_u32..6,
    ) {
        let candidates: Vec<VoterCandidate> = (1..)
            .zip(&racks)
            .map(|(id, (rack, in_sync, counts))| VoterCandidate {
                in_sync: *in_sync,
                counts: *counts,
                ..candidate(id, *rack)
            })
            .collect();
        let eligible = candidates.iter().filter(|replica| replica.in_sync).count();
        match select_voters(&candidates, voter_count) {
            Err(too_few) => prop_assert!(eligible < too_few.needed as usize),
            Ok(selection) => {
                prop_assert!(selection.voters.len() >= quorum(voter_count) as usize);
                prop_assert!(selection.voters.len() <= voter_count as usize);
                prop_assert_eq!(selection.voters.len() + selection.followers.len(), eligible);
                let mut both = [selection.voters, selection.followers].concat();
                both.sort_unstable();
                both.dedup();
                prop_assert_eq!(both.len(), eligible);
            }
        }
    }
}
