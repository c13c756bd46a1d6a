//! Tests that a late check never undoes an upload or a purge, and that uploads and removals agree.

use std::time::Duration;

use trued_model::ByteSize;
use trued_model::digest::Digest;
use trued_model::id::RepositoryId;
use trued_model::lfs::{LfsObject, LfsState};
use trued_model::write_gate::{LfsWrite, Purge};

use super::query_i64;
use super::{fileservers, on_each_engine, repository};
use crate::Database;
use crate::engine::transaction::Tx;
use crate::policy::fleet_settings;
use crate::storage::lfs::copies::{self, RecordedUpload};
use crate::storage::lfs::{self, LfsRecord};
use crate::storage::removals::{self, RemovalDecision};
use crate::testing::{permit, query};

async fn create(db: &Database) -> RepositoryId {
    repository(db, "a", 3, &fileservers(db, 3).await).await.id
}

async fn record(db: &Database, id: RepositoryId) -> LfsRecord {
    lfs::find(db, id, vec!["x".to_owned()]).await.unwrap().remove(0)
}

on_each_engine! {
    async fn an_upload_that_misses_a_replica_stops_the_removal_of_one_that_has_it(db) {
        let on = fileservers(db, 4).await;
        let created = repository(db, "a", 4, &on).await;
        let id = created.id;
        let sql = "UPDATE repositories SET replication_factor = 3, voter_count = 3";
        query(db, sql).execute().await.unwrap();
        let Digest { sha256: oid, size } = Digest::of(b"x");
        let upload = |holders| copies::record_upload(db, permit(LfsWrite::Add, id), LfsObject { oid, size }, holders);
        let remove = |fileserver| removals::begin(db, id, fileserver, created.version, created.repair_epoch, &on);

        assert_eq!(upload(&on[..1]).await.unwrap(), RecordedUpload::NoQuorum);
        assert_eq!(upload(&on[..3]).await.unwrap(), RecordedUpload::Stored);
        assert_eq!(copies::missing(db, id, on[3]).await.unwrap(), [oid].into());
        let refused = RemovalDecision::StillNeeded { others: 2, replication_factor: 3 };
        assert_eq!(remove(on[0]).await.unwrap(), refused);

        assert_eq!(remove(on[3]).await.unwrap(), RemovalDecision::Marked);
        assert_eq!(upload(&on[2..]).await.unwrap(), RecordedUpload::NoQuorum, "one is being removed");
    }

    async fn damage_seen_before_an_upload_is_not_recorded(db) {
        let id = create(db).await;
        lfs::record_unchecked(db, id, &[LfsRecord::unchecked("x".to_owned(), ByteSize::new(1), false)])
            .await
            .unwrap();
        let before = record(db, id).await;
        assert!(lfs::record_stored(db, permit(LfsWrite::Add, id), "x", ByteSize::new(2)).await.unwrap());
        lfs::record_states(db, id, &[(&before, LfsState::Missing)]).await.unwrap();
        let after = record(db, id).await;
        assert_eq!(after.state, LfsState::Intact);
        assert_eq!(after.size, ByteSize::new(2));
    }

    async fn a_purged_object_is_never_recorded_as_intact(db) {
        let id = create(db).await;
        lfs::purge(db, permit(Purge, id), &["x".to_owned()]).await.unwrap();
        lfs::record_states(db, id, &[(&record(db, id).await, LfsState::Purged)]).await.unwrap();
        lfs::record_unchecked(db, id, &[LfsRecord::unchecked("x".to_owned(), ByteSize::new(1), false)])
            .await
            .unwrap();
        assert_eq!(record(db, id).await.state, LfsState::Purged);
        assert!(!lfs::record_stored(db, permit(LfsWrite::Add, id), "x", ByteSize::new(1)).await.unwrap());
        assert_eq!(record(db, id).await.state, LfsState::Purging, "the new copy must be deleted");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_waits_for_a_change_of_the_store_that_has_not_seen_it() {
    let Some(scratch) = crate::testing::postgres().await else { return };
    let db = scratch.database();
    let on = fileservers(db, 3).await;
    let id = repository(db, "r", 3, &on).await.id;
    let Digest { sha256: oid, size } = Digest::of(b"x");

    // As `choice::replace` after it has found no object.
    let mut change = Tx::begin(db).await.unwrap();
    fleet_settings::lock(&mut change).await.unwrap();
    change.query("UPDATE fleet_settings SET lfs_store = NULL").execute().await.unwrap();
    let commit = async {
        let has_arrived = r"
            SELECT (SELECT count(*) FROM lfs_objects) + count(*)
              FROM pg_stat_activity
             WHERE datname = current_database() AND wait_event_type = 'Lock'";
        while query_i64(db, has_arrived).await == 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        change.commit().await.unwrap();
    };
    let upload = copies::record_upload(db, permit(LfsWrite::Add, id), LfsObject { oid, size }, &on);
    assert_eq!(tokio::join!(upload, commit).0.unwrap(), RecordedUpload::NoQuorum);
}
