//! Plans the ref updates that revert a committed push.

use super::{CommandDecision, CommandRules, RefListing, RefUpdateError, RejectReason, decide};
use crate::object_format::ObjectFormat;
use crate::wire::push::{RefCommand, RefName};

/// Days for which both the push log and unreachable objects are kept. An undo needs both.
pub const UNDO_RETENTION_DAYS: u32 = 30;

/// A push to revert.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UndoOrder {
    /// The name that the push log records for the undo.
    pub actor: String,
    /// The ref updates of the push.
    pub pushed: Vec<RefCommand>,
    /// Whether to leave out refs that have moved since the push, instead of failing.
    pub skip_moved: bool,
    /// Whether to stop after the checks.
    pub dry_run: bool,
}

/// The ref updates that revert a push.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UndoPlan {
    /// The updates. Refs that already have their earlier value are omitted.
    pub updates: Vec<RefCommand>,
    /// Refs that are left out because they have moved since the push.
    pub skipped: Vec<RefName>,
}

/// Why a push cannot be reverted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UndoError {
    /// These refs have moved since the push.
    Moved(Vec<RefName>),
    /// This ref cannot get its earlier value, for example because a newer ref conflicts with it.
    Invalid(RefName, RejectReason),
    /// No replica has the earlier values of these refs.
    ObjectsGone(Vec<RefName>),
    /// The replicas that responded lack objects, but another replica may have them.
    ReplicaUnreachable,
    /// The refs could not be read or written.
    Update(RefUpdateError),
}

impl From<RefUpdateError> for UndoError {
    fn from(error: RefUpdateError) -> Self {
        Self::Update(error)
    }
}

/// Plans an undo against the `current` refs.
///
/// # Errors
/// Returns [`UndoError::Moved`] or [`UndoError::Invalid`].
pub fn plan_undo(
    order: &UndoOrder,
    current: &RefListing,
    format: ObjectFormat,
) -> Result<UndoPlan, UndoError> {
    let mut plan = UndoPlan::default();
    for RefCommand { name, old, new } in &order.pushed {
        let value = current.get(name);
        if value == new.as_ref() {
            plan.updates.push(RefCommand {
                name: name.clone(),
                old: new.clone(),
                new: old.clone(),
            });
        } else if value != old.as_ref() {
            plan.skipped.push(name.clone());
        }
    }
    if !plan.skipped.is_empty() && !order.skip_moved {
        return Err(UndoError::Moved(plan.skipped));
    }

    let rules = CommandRules { atomic: true, by_server: true, format };
    let decisions = decide(&plan.updates, current, rules).decisions;
    for (update, decision) in plan.updates.iter().zip(decisions) {
        // `Atomic` only means that another update was rejected, and that one has the cause.
        if let CommandDecision::Reject(reason) = decision
            && reason != RejectReason::Atomic
        {
            return Err(UndoError::Invalid(update.name.clone(), reason));
        }
    }
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checksum::RefTarget;

    fn name(short: &str) -> RefName {
        RefName(if short == "HEAD" { short.into() } else { format!("refs/heads/{short}").into() })
    }

    /// Parses `NAME OLD NEW`. A value is a digit for an object, `-` for none, or a branch.
    fn command(text: &str) -> RefCommand {
        let words: Vec<_> = text.split(' ').collect();
        let value = |word: &str| match word {
            "-" => None,
            "1" | "2" | "3" => Some(RefTarget::Object(word.repeat(40))),
            _ => Some(RefTarget::Symbolic(format!("refs/heads/{word}"))),
        };
        RefCommand { name: name(words[0]), old: value(words[1]), new: value(words[2]) }
    }

    fn commands(texts: &[&str]) -> Vec<RefCommand> {
        texts.iter().copied().map(command).collect()
    }

    /// Plans the undo of `pushed` after `later` was pushed too.
    fn undo(pushed: &[&str], later: &[&str], skip_moved: bool) -> Result<UndoPlan, UndoError> {
        let head = RefTarget::Symbolic("refs/heads/main".to_owned());
        let mut current = RefListing { head, refs: [].into() };
        current.apply(&commands(pushed));
        current.apply(&commands(later));
        let order =
            UndoOrder { actor: String::new(), pushed: commands(pushed), skip_moved, dry_run: true };
        plan_undo(&order, &current, ObjectFormat::Sha1)
    }

    #[test]
    fn reverts_head_symbolic_refs_and_reused_names() {
        let pushed = ["HEAD main master", "master - 1", "alias x y", "a 1 -", "a/b - 2"];
        let reverted = ["HEAD master main", "master 1 -", "alias y x", "a - 1", "a/b 2 -"];
        assert_eq!(undo(&pushed, &[], false).unwrap().updates, commands(&reverted));
    }

    #[test]
    fn refuses_or_skips_moved_refs_and_ignores_restored_ones() {
        let pushed = ["a 1 2", "b 1 -", "c 1 -"];
        let later = ["a 2 3", "b - 1"];
        assert_eq!(undo(&pushed, &later, false), Err(UndoError::Moved(vec![name("a")])));
        let plan = UndoPlan { updates: commands(&["c - 1"]), skipped: vec![name("a")] };
        assert_eq!(undo(&pushed, &later, true), Ok(plan));
    }

    #[test]
    fn refuses_conflicts_and_deleting_the_default_branch() {
        let conflict = UndoError::Invalid(name("a"), RejectReason::Conflict);
        assert_eq!(undo(&["x 1 -", "a 1 -"], &["a/b - 1"], false), Err(conflict));
        let default = UndoError::Invalid(name("a"), RejectReason::CurrentBranch);
        assert_eq!(undo(&["a - 1"], &["HEAD main a"], false), Err(default));
    }
}
