//! Detects goals that revert each other on a repository: remove, add, remove. No I/O.
//!
//! Each repair succeeds, so nothing counts as ineffective or backs off, and only the sequence
//! reveals the problem. A flapping fileserver produces the same sequence. Only removals are
//! therefore blocked: that leaves a surplus replica, whereas blocking an addition would leave too
//! few.
//!
//! Changes of the replication factor form a sequence of their own: lower, raise, lower. Only the
//! lowering is blocked, for the same reason.
//!
//! Moves leave the count unchanged. They are blocked once a goal has moved each of a repository's
//! replicas several times.

use trued_model::attempt::FactorChange;
use trued_model::step::{ShiftKind, Step};

/// How a repair changes a repository's replica count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeDirection {
    Adds,
    Removes,
}

impl ChangeDirection {
    /// Returns the direction of a step. Takes a string because history may contain steps from a
    /// newer version. A move has no direction, since it leaves the count unchanged.
    pub fn of(step: &str) -> Option<Self> {
        match step.parse::<Step>().ok()?.shift()? {
            ShiftKind::Add => Some(Self::Adds),
            ShiftKind::Move => None,
            ShiftKind::Remove => Some(Self::Removes),
        }
    }

    /// Returns the direction in which a change of the replication factor moves the replica count.
    pub fn of_factor(change: FactorChange) -> Option<Self> {
        if change.to == change.from {
            None
        } else if change.lowers() {
            Some(Self::Removes)
        } else {
            Some(Self::Adds)
        }
    }
}

/// A successful attempt that changed the replica count.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaCountChange {
    pub goal: String,
    pub direction: ChangeDirection,
}

/// Returns the goal that reverted the removal that `goal` is about to repeat. Takes the
/// repository's changes, oldest first.
pub fn reverted_by<'a>(goal: &str, history: &'a [ReplicaCountChange]) -> Option<&'a str> {
    let [.., first, second] = history else { return None };
    let repeats = first.goal == goal && first.direction == ChangeDirection::Removes;
    let reverted = second.goal != goal && second.direction == ChangeDirection::Adds;
    (repeats && reverted).then_some(second.goal.as_str())
}

/// Returns the goal that reverted the lowering that `goal` is about to repeat. Takes the changes of
/// the repository's replication factor, oldest first. Several goals may have raised it in steps.
pub fn raised_again_by<'a>(goal: &str, history: &'a [ReplicaCountChange]) -> Option<&'a str> {
    let lowered =
        history.iter().rposition(|change| change.direction == ChangeDirection::Removes)?;
    reverted_by(goal, history.get(lowered..lowered + 2)?)
}

/// Moves per replica after which a goal is assumed to be moving a repository in circles.
const MAX_MOVES_PER_REPLICA: usize = 3;

/// Returns the goal that keeps reverting the moves of `goal`: the last other goal that moved the
/// repository, or else `goal` itself. Takes the goals of the repository's moves, oldest first.
pub fn moved_back_by<'a>(
    goal: &str,
    replication_factor: u32,
    history: &'a [String],
) -> Option<&'a str> {
    let own_moves = history.iter().filter(|mover| *mover == goal).count();
    if own_moves < MAX_MOVES_PER_REPLICA * replication_factor as usize {
        return None;
    }
    history.iter().rfind(|mover| *mover != goal).or(history.last()).map(String::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ChangeDirection::{Adds, Removes};

    fn change(goal: &str, direction: ChangeDirection) -> ReplicaCountChange {
        ReplicaCountChange { goal: goal.into(), direction }
    }

    #[test]
    fn detects_remove_add_remove_by_two_goals() {
        let history = [change("suffice", Adds), change("excess", Removes), change("suffice", Adds)];
        assert_eq!(reverted_by("excess", &history), Some("suffice"));
        assert_eq!(reverted_by("racks", &history), None, "another goal removes for its own reason");
        assert_eq!(reverted_by("excess", &history[..1]), None, "nothing has been removed yet");
    }

    #[test]
    fn detects_lowering_that_several_goals_reverted() {
        let history = [change("two", Removes), change("three", Adds), change("four", Adds)];
        assert_eq!(raised_again_by("two", &history), Some("three"));
        assert_eq!(raised_again_by("one", &history), None);
        assert_eq!(raised_again_by("two", &history[..1]), None);
        assert_eq!(raised_again_by("two", &history[1..]), None);
    }

    #[test]
    fn detects_endless_moves() {
        let history = ["a", "b", "a", "a"].map(str::to_owned);
        assert_eq!(moved_back_by("a", 1, &history), Some("b"));
        assert_eq!(moved_back_by("a", 2, &history), None, "each replica may move several times");
        assert_eq!(moved_back_by("b", 1, &history), None);
        assert_eq!(moved_back_by("a", 1, &vec!["a".to_owned(); 3]), Some("a"));
    }

    #[test]
    fn never_blocks_additions() {
        let history = [change("suffice", Adds), change("excess", Removes)];
        assert_eq!(reverted_by("suffice", &history), None);
    }

    #[test]
    fn ignores_repeated_changes_in_one_direction() {
        assert_eq!(reverted_by("excess", &[]), None);
        let lost_again = [change("suffice", Adds), change("suffice", Adds)];
        assert_eq!(reverted_by("excess", &lost_again), None);
        let scaled_down = [change("excess", Removes), change("excess", Removes)];
        assert_eq!(reverted_by("excess", &scaled_down), None);
    }
}
