//! Records the changes made by a push or repack as expected, without hiding external changes.

use super::{Entry, Inventory, fingerprint};
use std::io;
use trued_model::id::RepositoryId;

impl Inventory {
    /// Whether the repository is known to match its expected fingerprint. Called before a push
    /// modifies it.
    pub(crate) fn is_as_expected(&self, id: RepositoryId) -> io::Result<bool> {
        // A second writer besides the push is a repack, whose changes are expected.
        if self.inner.lock().activity.get(&id).is_some_and(|marks| marks.writing > 1) {
            return Ok(true);
        }
        let snapshot = fingerprint::inspect(&self.layout.repository(id))?;
        let known = self.inner.lock().entries.get(&id).copied();
        let expected = match known {
            Some(entry) if entry.changed => None,
            Some(entry) => entry.expected,
            // The scan has not reached this repository yet, so use the persisted fingerprint.
            None => self.persisted(id)?.map(|persisted| persisted.expected),
        };
        Ok(expected.is_some() && expected == snapshot.map(|snapshot| snapshot.digest))
    }

    /// Records a push, even during a verification or repack. `as_expected` is whether the
    /// repository matched its fingerprint before the push. A changed config is always flagged,
    /// because it cannot be the result of the push.
    pub(crate) fn record_push(&self, id: RepositoryId, as_expected: bool) -> io::Result<()> {
        let snapshot = fingerprint::inspect(&self.layout.repository(id))?;
        let known = self.inner.lock().entries.get(&id).copied();
        let current = snapshot.as_ref().map(|snapshot| snapshot.digest);
        let is_intact = |entry: Entry| {
            let digests = entry.expected.zip(current);
            !entry.changed && digests.is_none_or(|(a, b)| fingerprint::same_config(a, b))
        };
        if as_expected && known.is_none_or(is_intact) {
            let generation = self.inner.lock().generation;
            return self.record_expected(id, snapshot.as_ref(), generation).map(drop);
        }
        if known.is_some() {
            let version = self.committed_version(id);
            self.inner.lock().update_entry(id, |entry| {
                entry.observed = current;
                entry.changed = true;
                entry.version = version;
            });
        }
        Ok(())
    }

    /// Records a repack. Unlike a verification or resync, it resolves no external change.
    pub(crate) fn record_repack(&self, id: RepositoryId) -> io::Result<()> {
        self.record_push(id, true)
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::layout::RootLayout;
    use super::super::super::testing::create_repository;
    use super::*;
    use std::fs;

    const ID: RepositoryId = RepositoryId(7);

    /// Returns a root, the path of its only replica and an inventory that has recorded it.
    fn recorded_replica() -> (tempfile::TempDir, std::path::PathBuf, std::sync::Arc<Inventory>) {
        let root = tempfile::tempdir().unwrap();
        let layout = RootLayout::new(root.path());
        let path = layout.repository(ID);
        create_repository(&path);
        let inventory = Inventory::new(layout);
        inventory.record_write(ID).unwrap();
        (root, path, inventory)
    }

    #[test]
    fn push_does_not_hide_earlier_external_change() {
        let (_root, path, inventory) = recorded_replica();
        let push = |name: &str| {
            fs::copy(path.join("refs/heads/loose"), path.join("refs/heads").join(name))
        };
        let changed = || inventory.inner.lock().entries[&ID].changed;

        let before = inventory.is_as_expected(ID).unwrap();
        push("one").unwrap();
        inventory.record_push(ID, before).unwrap();
        assert!(!changed());

        push("stray").unwrap();
        let before = inventory.is_as_expected(ID).unwrap();
        push("two").unwrap();
        inventory.record_push(ID, before).unwrap();
        assert!(changed(), "the stray ref must still be flagged");
        let before = inventory.is_as_expected(ID).unwrap();
        push("three").unwrap();
        inventory.record_push(ID, before).unwrap();
        assert!(changed());
    }

    #[test]
    fn repack_does_not_hide_changed_config() {
        let (_root, path, inventory) = recorded_replica();
        let changed = || inventory.inner.lock().entries[&ID].changed;

        let _writers = (inventory.mark_writing(ID), inventory.mark_writing(ID));
        fs::write(path.join("objects/pack/pack-new.pack"), "PACK").unwrap();
        inventory.record_repack(ID).unwrap();
        assert!(!changed());

        fs::write(path.join("config"), "[core]\n\tabbrev = 12\n").unwrap();
        inventory.record_push(ID, inventory.is_as_expected(ID).unwrap()).unwrap();
        assert!(changed(), "a push during the repack must flag the change");
        inventory.record_repack(ID).unwrap();
        assert!(changed(), "the end of the repack must keep the flag");
    }
}
