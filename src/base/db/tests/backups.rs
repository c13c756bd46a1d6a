//! Tests that no change misses its backup, and that needed chains cannot expire.

use std::time::Duration;

use trued_model::attempt::{Attempt, Plan};
use trued_model::finding::PriorityClass;
use trued_model::id::RepositoryId;
use trued_model::step::Step;
use trued_model::{ByteSize, Millis, Timestamp};

use super::{evaluate, execute, fileservers, on_each_engine, repository, repository_rows};
use crate::Database;
use crate::reconcile::attempts;
use crate::storage::backups::{self, PendingBackup, WrittenPoint};
use crate::storage::{lfs, repositories};

const ID: RepositoryId = RepositoryId(1);

async fn create(db: &Database) {
    let servers = fileservers(db, 3).await;
    assert_eq!(repository(db, "a", 3, &servers).await.id, ID);
}

async fn claim(db: &Database) -> Attempt {
    evaluate(db, "a", &repository_rows([ID.0])).await;
    let finding =
        crate::testing::class_head(db, PriorityClass::Common, 1, 0).await.unwrap().remove(0);
    let plan = Plan {
        step: Step::BackUp,
        repository_id: Some(ID),
        source_id: None,
        destination_id: None,
        bytes: ByteSize::ZERO,
        deadline_ms: Millis(60_000),
        bytes_per_second: 0,
        write_lock: false,
        path: None,
        factor_change: None,
        moved_from: None,
        program: None,
    };
    attempts::enqueue(db, &[(finding, plan)]).await.unwrap();
    attempts::claim(db, "w", 1, Duration::from_mins(1), &["back-up"]).await.unwrap().remove(0)
}

async fn pending(db: &Database) -> PendingBackup {
    backups::pending(db, ID).await.unwrap().unwrap()
}

async fn finish(db: &Database, attempt: &Attempt, pending: PendingBackup, chain: i64) {
    let chain = Timestamp::from_millis(chain);
    let point = WrittenPoint { chain, points: 1, bytes: ByteSize::new(1), version: 1 };
    backups::finish(db, attempt, pending, Some(point), &[]).await.unwrap();
}

on_each_engine! {
    async fn a_change_during_a_backup_stays_due(db) {
        create(db).await;
        let attempt = claim(db).await;
        let before = pending(db).await;
        assert!(lfs::record_stored(db, ID, "a", ByteSize::new(1)).await.unwrap());
        finish(db, &attempt, before, 10).await;
        let before = pending(db).await;
        backups::request(db, ID, backups::BackupKind::Full).await.unwrap();
        finish(db, &attempt, before, 20).await;
        let requested = pending(db).await;
        let chain = backups::chains(db, ID).await.unwrap().remove(1);
        assert!(chain.base_changes < requested.full_from, "the chain predates the request");
        finish(db, &attempt, requested, 30).await;
        assert_eq!(backups::pending(db, ID).await.unwrap(), None);
        repositories::rename(db, ID, "b").await.unwrap();
        let stale = Attempt { epoch: attempt.epoch - 1, ..attempt };
        assert!(backups::finish(db, &stale, pending(db).await, None, &[]).await.is_err());
    }

    async fn only_chains_older_than_a_verified_one_expire(db) {
        create(db).await;
        let attempt = claim(db).await;
        let due = pending(db).await;
        finish(db, &attempt, due, 10).await;
        backups::record_verification(db, &attempt, ID, Timestamp::from_millis(10), None)
            .await
            .unwrap();
        finish(db, &attempt, due, 20).await;
        backups::record_verification(db, &attempt, ID, Timestamp::from_millis(20), Some("bad"))
            .await
            .unwrap();
        finish(db, &attempt, pending(db).await, 30).await;
        assert_eq!(backups::begin_expiry(db, &attempt, ID).await.unwrap(), None);
        backups::record_verification(db, &attempt, ID, Timestamp::from_millis(30), None)
            .await
            .unwrap();
        assert!(backups::chains(db, ID).await.unwrap().iter().all(|chain| chain.error.is_none()));
        for chain in [10, 20].map(Timestamp::from_millis) {
            assert_eq!(backups::begin_expiry(db, &attempt, ID).await.unwrap(), Some(chain));
            backups::finish_expiry(db, ID, chain).await.unwrap();
        }
        assert_eq!(backups::begin_expiry(db, &attempt, ID).await.unwrap(), None);
    }

    async fn a_removal_stays_due_after_the_purge(db) {
        create(db).await;
        execute(db, "DELETE FROM replicas").await;
        repositories::remove(db, ID).await.unwrap();
        assert!(repositories::by_id(db, ID).await.unwrap().is_none());
        let attempt = claim(db).await;
        backups::finish(db, &attempt, pending(db).await, None, &[Timestamp::from_millis(10)])
            .await
            .unwrap();
        assert_eq!(backups::pending(db, ID).await.unwrap(), None);
        assert_eq!(
            backups::begin_expiry(db, &attempt, ID).await.unwrap(),
            Some(Timestamp::from_millis(10))
        );
    }
}
