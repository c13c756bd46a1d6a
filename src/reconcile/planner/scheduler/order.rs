//! The order in which a round considers findings.
//!
//! All last-replica findings come first. The other priority classes are served round-robin, each by
//! priority and then age, so that one busy fileserver cannot starve the others. One slot in eight
//! goes to the oldest finding of any class, which prevents starvation by higher priorities. A
//! deferral does not use up a slot.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use trued_model::finding::{Finding, PriorityClass};

/// One slot in this many goes to the oldest finding.
const OLDEST_EVERY: u64 = 8;

/// Yields each finding's index once, in scheduling order.
#[derive(Debug)]
pub struct FindingOrder {
    last_replicas: VecDeque<usize>,
    /// The non-empty priority classes, in round-robin order.
    classes: VecDeque<VecDeque<usize>>,
    /// All findings except those about last replicas, oldest first.
    oldest: VecDeque<usize>,
    visited: Vec<bool>,
    /// Position in the cycle of [`OLDEST_EVERY`] slots. Advances with each start.
    slot: u64,
}

impl FindingOrder {
    /// Builds the order for a round. The seed sets the position in the cycle of eight, so a round
    /// with a single free slot gives it to the oldest finding one time in eight.
    pub fn new(findings: &[Finding], seed: u64) -> Self {
        let mut classes: BTreeMap<PriorityClass, Vec<usize>> = BTreeMap::new();
        for (index, finding) in findings.iter().enumerate() {
            classes.entry(finding.priority_class).or_default().push(index);
        }
        let urgency = |index: &usize| {
            let finding = &findings[*index];
            (Reverse(finding.priority), finding.opened_at, finding.id)
        };
        for class in classes.values_mut() {
            class.sort_by_key(urgency);
        }

        let last_replicas: VecDeque<usize> =
            classes.remove(&PriorityClass::LastReplica).unwrap_or_default().into();
        let mut oldest: Vec<usize> = classes.values().flatten().copied().collect();
        oldest.sort_by_key(|index| (findings[*index].opened_at, findings[*index].id));

        let mut queues: Vec<VecDeque<usize>> = classes.into_values().map(Into::into).collect();
        queues.sort_by_key(|class| class.front().map(urgency));
        Self {
            last_replicas,
            classes: queues.into(),
            oldest: oldest.into(),
            visited: vec![false; findings.len()],
            slot: seed % OLDEST_EVERY,
        }
    }

    /// Records that the previous finding started an attempt.
    pub const fn use_slot(&mut self) {
        self.slot = self.slot.wrapping_add(1);
    }

    pub fn next(&mut self) -> Option<usize> {
        let index = match self.last_replicas.pop_front() {
            Some(index) => Some(index),
            None if self.slot.is_multiple_of(OLDEST_EVERY) => self.next_oldest(),
            None => self.next_round_robin(),
        }?;
        self.visited[index] = true;
        Some(index)
    }

    fn next_oldest(&mut self) -> Option<usize> {
        while let Some(index) = self.oldest.pop_front() {
            if !self.visited[index] {
                return Some(index);
            }
        }
        None
    }

    fn next_round_robin(&mut self) -> Option<usize> {
        while let Some(mut class) = self.classes.pop_front() {
            let found = class.pop_front();
            if !class.is_empty() {
                self.classes.push_back(class);
            }
            if let Some(index) = found.filter(|index| !self.visited[*index]) {
                return Some(index);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::under_replicated;
    use trued_model::Timestamp;
    use trued_model::id::FileserverId;

    fn findings(rows: &[(PriorityClass, i32, i64)]) -> Vec<Finding> {
        let build = |(id, (class, priority, opened_at)): (i64, &(PriorityClass, i32, i64))| {
            let mut finding = under_replicated(id, id);
            finding.priority_class = *class;
            finding.priority = *priority;
            finding.opened_at = Timestamp::from_millis(*opened_at);
            finding
        };
        (1..).zip(rows).map(build).collect()
    }

    fn order(findings: &[Finding], seed: u64, scheduled: bool) -> Vec<usize> {
        let mut finding_order = FindingOrder::new(findings, seed);
        let mut order = Vec::new();
        while let Some(index) = finding_order.next() {
            order.push(index);
            if scheduled {
                finding_order.use_slot();
            }
        }
        order
    }

    const BUSY: PriorityClass = PriorityClass::Fileserver(FileserverId(1));
    const QUIET: PriorityClass = PriorityClass::Fileserver(FileserverId(2));

    #[test]
    fn last_replicas_first_then_round_robin() {
        let rows = [
            (BUSY, 500, 1),
            (BUSY, 400, 1),
            (BUSY, 300, 1),
            (QUIET, 10, 9),
            (PriorityClass::LastReplica, 1, 99),
        ];
        assert_eq!(order(&findings(&rows), 1, false), [4, 0, 3, 1, 2]);
    }

    #[test]
    fn orders_by_priority_then_age_then_id() {
        let rows = [(QUIET, 10, 5), (QUIET, 10, 4), (QUIET, 20, 9), (QUIET, 10, 4)];
        assert_eq!(order(&findings(&rows), 1, false), [2, 1, 3, 0]);
    }

    #[test]
    fn one_slot_in_eight_goes_to_the_oldest() {
        let mut rows = vec![(BUSY, 500, 100); 40];
        rows.push((BUSY, 1, 1));
        let position_for =
            |seed| order(&findings(&rows), seed, true).iter().position(|index| *index == 40);
        let positions: Vec<_> = (0..8).map(|seed| position_for(seed).unwrap_or(99)).collect();
        assert_eq!(positions, [0, 7, 6, 5, 4, 3, 2, 1]);
    }

    #[test]
    fn yields_each_finding_once() {
        let rows: Vec<_> = (0..50_i64)
            .map(|id| {
                (
                    PriorityClass::from_sql(id % 5 - 1),
                    i32::try_from(id * 7 % 11).unwrap(),
                    id * 13 % 17,
                )
            })
            .collect();
        for (seed, scheduled) in [(0, true), (3, true), (0, false), (5, false)] {
            let mut order = order(&findings(&rows), seed, scheduled);
            order.sort_unstable();
            assert_eq!(order, (0..50).collect::<Vec<_>>());
        }
    }
}
