//! Combines several pushes to one repository into one update per ref. Free of I/O.
//!
//! For each ref, the newest push is extended backwards while each earlier push ended where the next
//! one began. A gap means that a push outside the selection moved the ref in between. The undo then
//! goes back only as far as that push's value, because going further would discard it.

use std::collections::{BTreeMap, BTreeSet};
use trued_db::serving::pushes::PushRecord;
use trued_model::checksum::RefTarget;
use trued_model::push::UndoPlan;
use trued_model::wire::push::{RefCommand, RefName};

/// The history of one ref within the selected pushes. Pushes are identified by their index.
#[derive(Debug)]
struct RefHistory<'a> {
    /// The value before the earliest push in `covered`.
    old: Option<&'a RefTarget>,
    /// The value after the newest push.
    new: Option<&'a RefTarget>,
    /// The pushes that are undone if the ref returns to `old`.
    covered: Vec<usize>,
    /// The pushes that another push has built on or replaced.
    superseded: Vec<usize>,
    has_gap: bool,
}

/// What an undo does to the refs of one push.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct PushEffect {
    pub(super) reverted: Vec<RefName>,
    pub(super) skipped: Vec<RefName>,
}

/// The net change of several pushes.
#[derive(Debug)]
pub(super) struct CombinedPushes<'a> {
    refs: BTreeMap<&'a RefName, RefHistory<'a>>,
    push_count: usize,
}

impl<'a> CombinedPushes<'a> {
    /// Combines pushes that are ordered newest first.
    pub(super) fn new(pushes: &'a [PushRecord]) -> Self {
        let mut refs = BTreeMap::new();
        for (index, push) in pushes.iter().enumerate() {
            for RefCommand { name, old, new } in &push.commands {
                let history = refs.entry(name).or_insert_with(|| RefHistory {
                    old: new.as_ref(),
                    new: new.as_ref(),
                    covered: Vec::new(),
                    superseded: Vec::new(),
                    has_gap: false,
                });
                history.has_gap |= history.old != new.as_ref();
                if !history.has_gap {
                    history.old = old.as_ref();
                }
                // Behind a gap, a push is covered if the push in the gap restored its old value.
                if history.old == old.as_ref() {
                    history.covered.push(index);
                } else {
                    history.superseded.push(index);
                }
            }
        }
        Self { refs, push_count: pushes.len() }
    }

    /// Returns the updates of a single push with the same result.
    pub(super) fn net_updates(&self) -> Vec<RefCommand> {
        let changed = self.refs.iter().filter(|(_, history)| history.old != history.new);
        changed
            .map(|(name, history)| RefCommand {
                name: (*name).clone(),
                old: history.old.cloned(),
                new: history.new.cloned(),
            })
            .collect()
    }

    /// Returns the refs that cannot return to their value before the first push, because another
    /// push came in between.
    pub(super) fn interrupted_refs(&self) -> Vec<RefName> {
        let interrupted = self.refs.iter().filter(|(_, history)| !history.superseded.is_empty());
        interrupted.map(|(name, _)| (*name).clone()).collect()
    }

    /// Attributes the plan for [`Self::net_updates`] to the pushes, in their order.
    pub(super) fn effects(&self, plan: &UndoPlan) -> Vec<PushEffect> {
        let updated: BTreeSet<_> = plan.updates.iter().map(|update| &update.name).collect();
        let moved: BTreeSet<_> = plan.skipped.iter().collect();
        let mut effects = vec![PushEffect::default(); self.push_count];
        for (&name, history) in &self.refs {
            for &index in &history.covered {
                if updated.contains(name) {
                    effects[index].reverted.push(name.clone());
                } else if moved.contains(name) {
                    effects[index].skipped.push(name.clone());
                }
            }
            for &index in &history.superseded {
                effects[index].skipped.push(name.clone());
            }
        }
        effects
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_db::report::rows::PushState;
    use trued_model::Timestamp;
    use trued_model::id::RepositoryId;

    fn main_ref() -> RefName {
        RefName("refs/heads/main".into())
    }

    /// An update of `main` between two objects. 0 stands for none.
    fn update(old: u8, new: u8) -> RefCommand {
        let value =
            |digit: u8| (digit > 0).then(|| RefTarget::Object(digit.to_string().repeat(40)));
        RefCommand { name: main_ref(), old: value(old), new: value(new) }
    }

    /// Takes updates oldest first, and returns one push for each, newest first.
    fn pushes(updates: &[(u8, u8)]) -> Vec<PushRecord> {
        let push = |&(old, new): &(u8, u8)| PushRecord {
            id: 0,
            repository_id: RepositoryId(1),
            state: PushState::Committed,
            base_version: 0,
            router: String::new(),
            pusher: String::new(),
            address: None,
            credential: None,
            recovered_by: None,
            undecided: None,
            commands: vec![update(old, new)],
            changes: 1,
            opened_at: Timestamp::EPOCH,
            closed_at: None,
        };
        updates.iter().rev().map(push).collect()
    }

    #[test]
    fn consecutive_pushes_return_to_the_value_before_the_first() {
        let pushes = pushes(&[(1, 2), (2, 0), (0, 3)]);
        let combined = CombinedPushes::new(&pushes);
        assert_eq!(combined.net_updates(), [update(1, 3)]);
        assert!(combined.interrupted_refs().is_empty());
    }

    #[test]
    fn pushes_that_cancel_out_need_no_update() {
        assert!(CombinedPushes::new(&pushes(&[(0, 1), (1, 0)])).net_updates().is_empty());
    }

    #[test]
    fn a_push_in_between_is_restored_and_not_discarded() {
        // Someone else pushed 2 to 3.
        let pushes = pushes(&[(1, 2), (3, 4)]);
        let combined = CombinedPushes::new(&pushes);
        assert_eq!(combined.net_updates(), [update(3, 4)]);
        assert_eq!(combined.interrupted_refs(), [main_ref()]);
        let plan = UndoPlan { updates: vec![update(4, 3)], skipped: Vec::new() };
        let reverted = PushEffect { reverted: vec![main_ref()], skipped: Vec::new() };
        let skipped = PushEffect { reverted: Vec::new(), skipped: vec![main_ref()] };
        assert_eq!(combined.effects(&plan), [reverted, skipped]);
    }

    #[test]
    fn a_repair_in_between_is_kept_and_is_no_obstacle() {
        // Someone else pushed 2 back to 1, and the mistake was repeated.
        let repeated = pushes(&[(1, 2), (1, 2)]);
        assert!(CombinedPushes::new(&repeated).interrupted_refs().is_empty());
        let with_earlier = pushes(&[(5, 1), (1, 2), (1, 2)]);
        let combined = CombinedPushes::new(&with_earlier);
        assert_eq!(combined.net_updates(), [update(1, 2)]);
        assert_eq!(combined.interrupted_refs(), [main_ref()]);
    }
}
