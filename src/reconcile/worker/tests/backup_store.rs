//! Tests of the backup store's identity.

use super::strict_rules::run_with_store;
use crate::BackupStoreMonitor;
use crate::testing::{WorkerTestFleet, fast_settings, fleet};
use std::fs;
use std::path::PathBuf;
use tempfile::TempDir;
use trued_backup::{IdentityMarkers, RepositoryBackup};
use trued_db::scratch::ScratchDatabase;
use trued_db::storage::{backups, records, repositories};
use trued_model::Timestamp;
use trued_model::finding::Subject;
use trued_model::id::RepositoryId;
use trued_model::step::Step;
use trued_object_store::{Store, StoreUrl};
use trued_runtime::http::TrustedRoots;
use trued_runtime::recovery_key::RecoveryKeys;
use trued_testkit::recovery_keys;

const OLD_MARKER: Timestamp = Timestamp::from_millis(1);

/// A store with [`OLD_MARKER`], and a recorded chain that was written after it.
struct Fixture {
    fleet: WorkerTestFleet,
    root: TempDir,
    path: PathBuf,
    store: Store,
    markers: IdentityMarkers,
}

impl Fixture {
    async fn new() -> Self {
        let fleet = fleet(ScratchDatabase::sqlite().await.unwrap(), 3, 3).await;
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("store");
        fs::create_dir(&path).unwrap();
        let url = StoreUrl::Directory(path.clone());
        let store = Store::open(&url, &TrustedRoots::default()).unwrap();
        let agents = fleet.worker(fast_settings()).agents;
        let markers = IdentityMarkers::new(store.clone(), recovery_keys(), agents.fleet());
        markers.write(OLD_MARKER).await.unwrap();
        backups::publish_store(fleet.db(), Some(&url.to_string())).await.unwrap();
        for sql in [
            r"UPDATE fleet_settings
                 SET backup_store_marker = 1, backup_store_since = 1
              RETURNING id",
            r"INSERT INTO backup_chains (repository_id, chain, backed_up_at)
              SELECT id, 2, 2
                FROM repositories
              RETURNING id",
        ] {
            fleet.query_i64(sql).await;
        }
        Self { fleet, root, path, store, markers }
    }

    fn monitor(&self, keys: RecoveryKeys) -> BackupStoreMonitor {
        let mut worker = self.fleet.worker(fast_settings());
        worker.stores.backup = Some(self.store.clone());
        worker.recovery_keys = keys;
        BackupStoreMonitor::of(&worker).unwrap()
    }

    fn move_away(&self) {
        fs::rename(&self.path, self.root.path().join("away")).unwrap();
        fs::create_dir(&self.path).unwrap();
    }

    async fn awaits_refill(&self) -> bool {
        backups::awaits_refill(self.fleet.db()).await.unwrap()
    }
}

#[tokio::test]
async fn concurrent_renewals_make_nothing_due_but_an_older_copy_of_the_store_does() {
    let fixture = Fixture::new().await;
    let monitors = [(); 4].map(|()| fixture.monitor(recovery_keys()));
    futures::future::join_all(monitors.iter().map(BackupStoreMonitor::check_content)).await;
    monitors[0].identify().await.unwrap();
    assert!(!fixture.awaits_refill().await);

    fixture.move_away();
    fixture.markers.write(OLD_MARKER).await.unwrap();
    monitors[0].identify().await.unwrap();
    assert!(fixture.awaits_refill().await);
}

#[tokio::test]
async fn nothing_is_written_to_an_unmounted_directory_until_an_operator_confirms_it() {
    let fixture = Fixture::new().await;
    let monitor = fixture.monitor(recovery_keys());
    let mounted = "UPDATE fleet_settings SET backup_store_mount = backup_store RETURNING id";
    fixture.fleet.query_i64(mounted).await;
    fixture.move_away();
    let problem = monitor.check_content().await.unwrap_err();
    assert!(problem.contains("is not mounted"), "{problem}");
    assert_eq!(fs::read_dir(&fixture.path).unwrap().count(), 0);
    assert!(!fixture.awaits_refill().await);

    let confirmation = PathBuf::from(problem.rsplit(' ').next().unwrap());
    fs::create_dir_all(confirmation.parent().unwrap()).unwrap();
    fs::write(&confirmation, "").unwrap();
    monitor.identify().await.unwrap();
    assert!(fixture.awaits_refill().await && !confirmation.exists());
}

#[tokio::test]
async fn a_worker_with_a_wrong_key_makes_nothing_due() {
    let fixture = Fixture::new().await;
    let wrong = RecoveryKeys::default();
    let fleet_key = recovery_keys().signing_key().unwrap();
    wrong.replace(&RecoveryKeys::from_secret([99; 32]), Some(&fleet_key));
    fixture.monitor(wrong).check_content().await.unwrap_err();
    assert_eq!(fixture.markers.list().await.unwrap(), [OLD_MARKER]);
    assert!(!fixture.awaits_refill().await);
}

#[tokio::test]
async fn workers_with_different_stores_do_not_keep_replacing_the_marker() {
    let fixture = Fixture::new().await;
    let [first, second] = [(); 2].map(|()| fixture.monitor(recovery_keys()));
    first.identify().await.unwrap();
    fixture.move_away();
    second.identify().await.unwrap();
    fs::remove_dir_all(&fixture.path).unwrap();
    fs::rename(fixture.root.path().join("away"), &fixture.path).unwrap();
    assert!(first.check_content().await.unwrap_err().contains("a different store"));
}

#[tokio::test]
async fn chains_that_are_deleted_while_the_marker_stays_become_due() {
    let fixture = Fixture::new().await;
    let db = fixture.fleet.db();
    // Repository 102 is removed and the chain of 103 is superseded, so both chains may expire.
    for sql in [
        "DELETE FROM backup_chains RETURNING id",
        r"WITH RECURSIVE ids (id) AS (SELECT 101 UNION ALL SELECT id + 1 FROM ids WHERE id < 110)
          INSERT INTO repositories (id, name, created_at, backup_due_since, removed_at)
          SELECT id, 'r' || id, 1, NULL, CASE WHEN id = 102 THEN 3 END
            FROM ids
          RETURNING id",
        r"INSERT INTO backup_chains (repository_id, chain, backed_up_at, verified_at, superseded_at)
          SELECT id, 2, 2, 2, CASE WHEN id = 103 THEN 3 END
            FROM repositories
           WHERE id BETWEEN 101 AND 110
          RETURNING id",
    ] {
        fixture.fleet.query_i64(sql).await;
    }
    let agents = fixture.fleet.worker(fast_settings()).agents;
    let chain = |id: i64| fixture.path.join(format!("backups/{}/{id}/points/2", agents.fleet()));
    for id in 104..=110 {
        fs::create_dir_all(chain(id)).unwrap();
        for file in ["2-v1.refs", "2-v1.manifest", "3-v2.manifest"] {
            fs::write(chain(id).join(file), "").unwrap();
        }
    }
    let monitor = fixture.monitor(recovery_keys());
    let requests_after_two_rounds = async || {
        for _ in 0..16 {
            monitor.check_content().await.unwrap();
        }
        fixture.fleet.query_i64("SELECT sum(full_backup_from) FROM repositories").await
    };

    fs::remove_file(chain(110).join("2-v1.manifest")).unwrap();
    let expired = backups::record_loss(db, RepositoryId(103), Timestamp::from_millis(2));
    assert!(!expired.await.unwrap());
    assert_eq!(requests_after_two_rounds().await, 2);
    for id in [101, 110].map(RepositoryId) {
        assert!(backups::pending(db, id).await.unwrap().is_some());
        assert_eq!(backups::chains(db, id).await.unwrap()[0].verified_at, Timestamp::EPOCH);
    }
    assert!(!fixture.awaits_refill().await);

    for id in 104..=109 {
        fs::remove_dir_all(chain(id)).unwrap();
    }
    fixture.monitor(recovery_keys()).check_content().await.unwrap();
    assert!(fixture.awaits_refill().await);
    assert_eq!(requests_after_two_rounds().await, 7, "the sixth is left to the refill");
}

#[tokio::test]
async fn record_that_only_the_store_has_stops_a_backup_a_restore_and_a_copy() {
    for step in [Step::BackUp, Step::Restore, Step::Replicate] {
        let mut fixture = Fixture::new().await;
        let fleet = &mut fixture.fleet;
        let id = fleet.repository.id;
        let agents = fleet.worker(fast_settings()).agents;
        let backup =
            RepositoryBackup::new(fixture.store.clone(), recovery_keys(), agents.fleet(), id);
        let mut lost = records::load(fleet.db(), &[id]).await.unwrap().remove(0);
        lost.version = 5;
        backup.write_record(&lost).await.unwrap();
        repositories::pin_head(fleet.db(), id).await.unwrap();
        if step == Step::Replicate {
            let lose_replica = "
                DELETE FROM replicas
                 WHERE fileserver_id = 3
                RETURNING fileserver_id";
            fleet.query_i64(lose_replica).await;
            fleet.disks.lock().unwrap().replicas.remove(&("fs-3".to_owned(), id));
            fleet.enqueue(step, Some(1), 3).await;
        } else {
            fleet.disks.lock().unwrap().replicas.clear();
            fleet.enqueue_for(Subject::Repository(id), step, None, 1).await;
        }
        let message = run_with_store(fleet, &[], Some(fixture.store.clone())).await;
        assert!(message.contains("rebuild` with backup.url"), "{message}");
        assert_eq!(backup.record().await.unwrap(), Some(lost));
        assert_eq!(records::unrecorded(fleet.db()).await.unwrap().len(), 1);
    }
}

#[tokio::test]
async fn backup_of_an_unrecorded_repository_is_still_verified() {
    let mut fixture = Fixture::new().await;
    let fleet = &mut fixture.fleet;
    let id = fleet.repository.id;
    let agents = fleet.worker(fast_settings()).agents;
    let backup = RepositoryBackup::new(fixture.store.clone(), recovery_keys(), agents.fleet(), id);
    let stored = records::load(fleet.db(), &[id]).await.unwrap().remove(0);
    backup.write_record(&stored).await.unwrap();
    fleet.enqueue_for(Subject::Repository(id), Step::VerifyBackup, None, 1).await;
    records::mark_unrecorded(fleet.db(), id, 5).await.unwrap();

    let message = run_with_store(fleet, &[], Some(fixture.store.clone())).await;
    assert!(message.contains("the store has 0 of"), "{message}");
    assert_eq!(backup.record().await.unwrap(), Some(stored));
}
