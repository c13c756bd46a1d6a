//! Tests of a restore that meets the work of an earlier one.

use super::*;
use crate::restore::{self, Destination};
use crate::scratch::{Scratch, ScratchRepository};
use anyhow::bail;
use std::cell::Cell;
use trued_model::backup_restore::{
    ExistingRepository, RestoreEvent, RestoreOptions, RestoreOutcome, RestoreReport,
};
use trued_model::record::RepositoryRecord;

/// The creation time in the backup's record.
const CREATED_AT: Timestamp = Timestamp::from_millis(500);

/// A fleet that refuses every import, and in which someone else may create `site`.
struct Contested {
    /// The creation time of the other's repository.
    created_at: Option<Timestamp>,
    has_same_refs: bool,
    /// Whether that repository is there yet. It appears during the import at the latest.
    is_created: Cell<bool>,
    lfs_uploads: Cell<usize>,
}

impl Contested {
    const fn new(created_at: Option<Timestamp>, has_same_refs: bool) -> Self {
        Self { created_at, has_same_refs, is_created: Cell::new(false), lfs_uploads: Cell::new(0) }
    }
}

impl Destination for Contested {
    fn is_outage(_: &anyhow::Error) -> bool {
        false
    }

    async fn find(&self, name: &str) -> anyhow::Result<Option<ExistingRepository>> {
        Ok((self.is_created.get() && name == "site").then(|| ExistingRepository {
            id: RepositoryId(8),
            name: name.to_owned(),
            labels: Labels::default(),
            version: 1,
            availability: None,
            created_at: self.created_at,
            removed_at: None,
        }))
    }

    async fn removed_names(&self) -> anyhow::Result<BTreeSet<String>> {
        Ok(BTreeSet::new())
    }

    async fn purged_at(&self, _: RepositoryId) -> anyhow::Result<Option<Timestamp>> {
        Ok(None)
    }

    async fn has_refs(&self, _: &str, _: ObjectFormat, _: Vec<u8>) -> anyhow::Result<bool> {
        Ok(self.has_same_refs)
    }

    async fn import(
        &self,
        _: &ScratchRepository,
        _: ObjectFormat,
        _: &RepositoryRecord,
    ) -> anyhow::Result<()> {
        self.is_created.set(self.created_at.is_some());
        bail!("the import was refused")
    }

    async fn add_labels(&self, _: &str, _: Labels) -> anyhow::Result<()> {
        Ok(())
    }

    async fn upload_lfs(
        &self,
        _: &str,
        _: &LfsObject,
        _: RepositoryId,
        _: ByteStream,
    ) -> anyhow::Result<()> {
        self.lfs_uploads.set(self.lfs_uploads.get() + 1);
        Ok(())
    }

    async fn restore_policy(&self, _: &str, _: String) -> anyhow::Result<String> {
        bail!("no policy was requested")
    }

    async fn finish(&self) -> anyhow::Result<Option<String>> {
        Ok(None)
    }
}

/// Backs up `site` with one LFS object, and restores it into another fleet.
async fn restore_into(destination: &Contested) -> RestoreReport {
    let fixture = Fixture::new();
    let record = RepositoryRecord {
        repository: ID,
        name: "site".to_owned(),
        created_at: CREATED_AT,
        ..RepositoryRecord::default()
    };
    fixture.backup.write_record(&record).await.unwrap();
    fixture.add_lfs("large").await;
    fixture.write(None, &fixture.commit("one"), true).await;

    let keys = RecoveryKeys::from_secret([1; 32]);
    let source = Source::open(fixture.backup.store.clone(), keys, None, false).await.unwrap();
    let scratch =
        Scratch { directory: fixture.file("scratch"), fleet: "new".to_owned(), git_memory: None };
    let options =
        RestoreOptions { repository: Some("site".to_owned()), ..RestoreOptions::default() };
    let (sender, mut events) = tokio::sync::mpsc::unbounded_channel();
    Box::pin(restore::run(&options, source, &scratch, destination, sender)).await.unwrap();
    loop {
        if let RestoreEvent::Repository { report, .. } = events.recv().await.unwrap() {
            return report;
        }
    }
}

#[tokio::test]
async fn restore_that_another_overtakes_resumes() {
    let fleet = Contested::new(Some(CREATED_AT), true);
    let report = restore_into(&fleet).await;
    assert_eq!(report.outcome, RestoreOutcome::Exists, "{}", report.message);
    assert_eq!(fleet.lfs_uploads.get(), 1);

    let report = restore_into(&Contested::new(None, true)).await;
    assert_eq!(report.message, "the import was refused", "nothing has overtaken it");
}

#[tokio::test]
async fn restore_of_another_point_says_how_to_resume() {
    for (created_at, cause) in [
        (CREATED_AT, "an earlier restore created it"),
        (Timestamp::from_millis(9000), "it already exists with different content"),
    ] {
        for is_created in [true, false] {
            let fleet = Contested::new(Some(created_at), false);
            fleet.is_created.set(is_created);
            let RestoreReport { outcome, message, .. } = restore_into(&fleet).await;
            assert_eq!(outcome, RestoreOutcome::Failed);
            assert!(message.starts_with(cause) && message.contains("--point"), "{message}");
            assert_eq!(fleet.lfs_uploads.get(), 0);
        }
    }
}
