//! Pure comparison of agent entries with database records for one range of repositories.

use trued_db::inventory::InventoryDiff;
use trued_model::id::RepositoryId;
use trued_model::wire::InventoryEntry;
use std::collections::BTreeSet;

/// Inputs for comparing a range of repositories on one fileserver.
pub(super) struct InventoryWindow<'a> {
    /// The agent's entries, ordered by repository ID.
    pub(super) entries: &'a [InventoryEntry],
    /// Repositories with a live or leaving replica here, according to the database.
    pub(super) expected: &'a BTreeSet<RepositoryId>,
    /// Unexpected entries that the database has in another state or that an import is creating.
    pub(super) known: &'a BTreeSet<RepositoryId>,
    /// Repositories that a live attempt is modifying here.
    pub(super) busy: &'a BTreeSet<RepositoryId>,
    /// Whether an expected replica without an entry is missing rather than unchanged.
    pub(super) is_full: bool,
}

impl InventoryWindow<'_> {
    /// Returns the differences and the lowest generation that was skipped.
    pub(super) fn differences(&self) -> (InventoryDiff, Option<i64>) {
        let mut differences = InventoryDiff::default();
        let mut lowest_skipped: Option<i64> = None;
        for entry in self.entries {
            if self.busy.contains(&entry.repository) {
                lowest_skipped = Some(lowest_skipped.map_or(entry.generation, |lowest_skipped| lowest_skipped.min(entry.generation)));
                continue;
            }
            self.classify(entry, &mut differences);
        }
        if self.is_full {
            let listed: BTreeSet<_> = self.entries.iter().map(|entry| entry.repository).collect();
            let absent = self.expected.iter().filter(|id| !listed.contains(id) && !self.busy.contains(id));
            // The agent has not seen these since it started, so they have no generation.
            differences.missing.extend(absent.map(|id| (*id, 0)));
        }
        (differences, lowest_skipped)
    }

    /// Returns the journalled versions of replicas that are present, expected and not being
    /// modified.
    pub(super) fn journalled_versions(&self) -> Vec<(RepositoryId, i64)> {
        let is_comparable = |entry: &&InventoryEntry| {
            let id = &entry.repository;
            entry.present && entry.version > 0 && self.expected.contains(id) && !self.busy.contains(id)
        };
        self.entries.iter().filter(is_comparable).map(|entry| (entry.repository, entry.version)).collect()
    }

    fn classify(&self, entry: &InventoryEntry, differences: &mut InventoryDiff) {
        let (id, generation) = (entry.repository, entry.generation);
        match (entry.present, self.expected.contains(&id)) {
            (false, true) => differences.missing.push((id, generation)),
            (false, false) => differences.consistent.push(id),
            (true, true) => {
                differences.consistent.push(id);
                if entry.changed {
                    differences.changed.push((id, generation));
                }
            }
            (true, false) if self.known.contains(&id) => {}
            (true, false) => differences.untracked.push((id, generation)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn ids(list: &[i64]) -> BTreeSet<RepositoryId> {
        list.iter().copied().map(RepositoryId).collect()
    }

    fn entry(id: i64, generation: i64, present: bool, changed: bool) -> InventoryEntry {
        InventoryEntry { repository: RepositoryId(id), generation, present, changed, bytes: 0, version: 0 }
    }

    fn compare(
        entries: &[InventoryEntry],
        expected: &[i64],
        known: &[i64],
        busy: &[i64],
        is_full: bool,
    ) -> (InventoryDiff, Option<i64>) {
        let (expected, known, busy) = (ids(expected), ids(known), ids(busy));
        InventoryWindow { entries, expected: &expected, known: &known, busy: &busy, is_full }.differences()
    }

    #[test]
    fn full_comparison_finds_missing_changed_and_untracked() {
        let entries = [entry(1, 5, true, false), entry(3, 6, true, true), entry(4, 7, true, false)];
        let (found, lowest_skipped) = compare(&entries, &[1, 2, 3], &[], &[], true);
        assert_eq!(found.missing, [(RepositoryId(2), 0)]);
        assert_eq!(found.changed, [(RepositoryId(3), 6)]);
        assert_eq!(found.untracked, [(RepositoryId(4), 7)]);
        assert_eq!(found.consistent, [RepositoryId(1), RepositoryId(3)]);
        assert_eq!(lowest_skipped, None);
    }

    #[test]
    fn incremental_comparison_ignores_unlisted_replicas() {
        let (found, _) = compare(&[entry(2, 9, false, false)], &[1, 2, 3], &[], &[], false);
        assert_eq!(found.missing, [(RepositoryId(2), 9)]);
    }

    #[test]
    fn skips_replicas_being_created_or_repaired() {
        let entries = [entry(1, 5, true, false), entry(2, 8, false, false), entry(3, 6, true, true)];
        let (found, lowest_skipped) = compare(&entries, &[2, 3], &[1], &[2, 3], true);
        assert_eq!(found, InventoryDiff::default());
        assert_eq!(lowest_skipped, Some(6));
    }

    #[test]
    fn ignores_versions_of_unexpected_or_busy_replicas() {
        let entries: Vec<_> = [(1, true, 7), (2, true, 0), (3, false, 7), (4, true, 7), (5, true, 7)]
            .map(|(id, present, version)| InventoryEntry { version, ..entry(id, 5, present, false) })
            .to_vec();
        let (expected, known, busy) = (ids(&[1, 2, 3, 4]), ids(&[]), ids(&[4]));
        let window =
            InventoryWindow { entries: &entries, expected: &expected, known: &known, busy: &busy, is_full: true };
        assert_eq!(window.journalled_versions(), [(RepositoryId(1), 7)]);
    }

    proptest! {
        #[test]
        fn matches_naive_comparison(
            there in prop::collection::btree_map(1..40_i64, (1..100_i64, any::<bool>(), any::<bool>()), 0..30),
            expected in prop::collection::btree_set(1..40_i64, 0..30),
            busy in prop::collection::btree_set(1..40_i64, 0..5),
        ) {
            let entries: Vec<_> =
                there.iter().map(|(id, (gen_, here, new))| entry(*id, *gen_, *here, *new)).collect();
            let list: Vec<_> = expected.iter().copied().collect();
            let busy_list: Vec<_> = busy.iter().copied().collect();
            let (found, _) = compare(&entries, &list, &[], &busy_list, true);
            for id in 1..40 {
                let here = there.get(&id).is_some_and(|one| one.1);
                let flags = found.missing.iter().filter(|one| one.0.0 == id).count()
                    + found.untracked.iter().filter(|one| one.0.0 == id).count();
                let differs = here != expected.contains(&id) && !busy.contains(&id);
                prop_assert_eq!(flags, usize::from(differs), "repository {}", id);
            }
        }
    }
}
