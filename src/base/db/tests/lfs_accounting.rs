//! Tests that sizes and redundancy include the LFS objects on the fileservers, and no others.

use std::collections::BTreeMap;
use std::time::Duration;

use trued_model::ByteSize;
use trued_model::id::{FileserverId, RepositoryId};

use super::{execute, fileservers, on_each_engine, query_i64, repository};
use crate::Database;
use crate::report::{availability, lfs_gaps};
use crate::simulation::{random_repositories, spreads};
use crate::storage::{lfs, owners};
use crate::topology::maintenance_leases::{self, Requester};
use crate::topology::{drains, flows};

const USE_EXTERNAL_STORE: &str = "UPDATE fleet_settings SET lfs_store = '/lfs'";

/// Creates a repository with 100 bytes of Git data, and the objects `x` and `y` of 1,000 each.
async fn create(db: &Database, factor: u32, on: &[FileserverId]) -> RepositoryId {
    let id = repository(db, "acme/a", factor, on).await.id;
    let insert = r"
        INSERT INTO lfs_objects (repository_id, oid, bytes, state, checked_at, replicated)
        SELECT id, oid, 1000, 'intact', 1, TRUE
          FROM repositories, (SELECT 'x' AS oid UNION ALL SELECT 'y') AS objects";
    execute(db, insert).await;
    id
}

/// Records that a replica has lacked an object for a long time.
async fn lose(db: &Database, oid: &str, on: FileserverId) {
    let sql = r"
        INSERT INTO lfs_missing_copies (repository_id, oid, fileserver_id, since)
        SELECT id, $1, $2, 1
          FROM repositories";
    db.write(sql).bind(oid).bind(on).execute().await.unwrap();
}

/// Returns the repositories with too few copies of an object, with one and with none.
async fn risks(db: &Database) -> [i64; 3] {
    let lfs = availability::count(db).await.unwrap().lfs;
    [lfs.under_replicated, lfs.last_copy, lfs.unavailable].map(|group| group.count)
}

on_each_engine! {
    async fn sizes_include_objects_only_on_the_fileservers(db) {
        let on = fileservers(db, 4).await;
        let id = create(db, 3, &on[..3]).await;
        for size in [2_100, 100].map(ByteSize::new) {
            let lfs = lfs::sizes::of(db, &[id]).await.unwrap().remove(&id).unwrap_or_default();
            assert_eq!(lfs + ByteSize::new(100), size);
            assert_eq!(drains::replica_usage(db, on[0]).await.unwrap().bytes, size);
            assert_eq!(spreads(db, &[id]).await.unwrap()[0].replica_bytes(), size);
            for within in [None, Some(on[0])] {
                assert_eq!(random_repositories(db, within, 1, 1).await.unwrap(), [(id, size)]);
            }

            let plan = drains::Evacuation { fileservers: &on[..1], lost: false, dry_run: true };
            let decide = |_: &[_], totals: &drains::EvacuationTotals| Err::<(), _>(totals.clone());
            let totals = drains::evacuate(db, plan, decide).await.unwrap().unwrap_err();
            assert_eq!([totals.bytes, totals.unique_bytes, totals.largest_bytes], [size; 3]);
            assert_eq!(totals.bytes_by_fileserver, [(on[0], size)]);
            assert_eq!(totals.already_stored[0].3, size);

            execute(db, "UPDATE replicas SET state = 'leaving'").await;
            assert_eq!(flows::all(db).await.unwrap()[0].leaving, size);
            execute(db, "UPDATE replicas SET state = 'live'").await;
            execute(db, USE_EXTERNAL_STORE).await;
        }
    }

    async fn spread_needs_room_for_the_objects(db) {
        let on = fileservers(db, 4).await;
        let share_rack = r"
            UPDATE fileservers
               SET rack_id = (SELECT min(rack_id) FROM fileservers)
             WHERE name = 'fs2'";
        execute(db, share_rack).await;
        execute(db, "UPDATE fileservers SET capacity = 2000, disk_free = 2000").await;
        create(db, 3, &on[..3]).await;
        let options = "SELECT count(utilization) FROM spread_options WHERE improves = 'racks'";
        assert_eq!(query_i64(db, options).await, 0);
        execute(db, USE_EXTERNAL_STORE).await;
        assert_eq!(query_i64(db, options).await, 1);
    }

    async fn owner_stores_objects_only_on_the_fileservers(db) {
        create(db, 3, &fileservers(db, 3).await).await;
        let exceeds = async |size| {
            owners::stores_more_than(db, "acme", ByteSize::new(size)).await.unwrap()
        };
        assert!(exceeds(2_099).await && !exceeds(2_100).await);
        owners::fold_changes(db).await.unwrap();
        assert!(exceeds(2_099).await && !exceeds(2_100).await);
        execute(db, USE_EXTERNAL_STORE).await;
        assert!(exceeds(99).await && !exceeds(100).await);
    }

    async fn stop_must_leave_a_quorum_of_each_object(db) {
        let on = fileservers(db, 5).await;
        create(db, 5, &on).await;
        let check = async |ids: &[FileserverId]| {
            let requester = Requester { actor: "ann", reason: None, holder: None };
            let impact = maintenance_leases::request(db, ids, Duration::ZERO, requester).await;
            impact.map(|it| [it.at_quorum, it.below_quorum, it.lacking_lfs]).unwrap()
        };
        assert_eq!(check(&on[..1]).await, [0, 0, 0]);
        lose(db, "x", on[3]).await;
        lose(db, "y", on[4]).await;
        assert_eq!(check(&on[..1]).await, [1, 0, 0], "each object keeps three copies");
        assert_eq!(check(&on[..2]).await, [0, 1, 1]);
        assert_eq!(check(&on[..3]).await, [0, 1, 0], "pushes would fail too");
        assert_eq!(check(&on[3..]).await, [1, 0, 0], "those that lack the objects may stop");
        execute(db, "UPDATE lfs_objects SET state = 'lost'").await;
        assert_eq!(check(&on[..2]).await, [1, 0, 0], "a lost object blocks nothing");
    }

    async fn only_a_lasting_gap_on_a_reachable_replica_is_a_risk(db) {
        let on = fileservers(db, 3).await;
        let id = create(db, 3, &on).await;
        lose(db, "x", on[0]).await;
        lose(db, "y", on[0]).await;
        assert_eq!(lfs_gaps::by_replica(db, id).await.unwrap(), BTreeMap::from([(on[0], 2)]));
        assert!(!availability::is_cheap_to_count(db, 2).await.unwrap());
        let group = availability::count(db).await.unwrap().lfs.under_replicated;
        assert_eq!(group.examples, ["acme/a"]);
        for (change, expected) in [
            ("UPDATE lfs_missing_copies SET since = (SELECT now FROM clock)", [0, 0, 0]),
            ("UPDATE lfs_missing_copies SET since = 1", [1, 0, 0]),
            ("UPDATE fileservers SET health = 'offline' WHERE name = 'fs1'", [0, 0, 0]),
            ("UPDATE fileservers SET health = 'online'", [1, 0, 0]),
            ("UPDATE repositories SET replication_factor = 2", [0, 0, 0]),
            ("UPDATE fileservers SET health = 'offline' WHERE name = 'fs2'", [0, 1, 0]),
            ("UPDATE fileservers SET empty_since = 1 WHERE name = 'fs3'", [0, 0, 1]),
            ("UPDATE lfs_objects SET state = 'lost'", [0, 0, 0]),
            ("UPDATE lfs_objects SET state = 'intact'", [0, 0, 1]),
            ("UPDATE repositories SET removed_at = 1", [0, 0, 0]),
        ] {
            execute(db, change).await;
            assert_eq!(risks(db).await, expected, "{change}");
        }
    }

    async fn risk_is_that_of_the_worst_object(db) {
        let on = fileservers(db, 3).await;
        create(db, 3, &on).await;
        lose(db, "x", on[0]).await;
        lose(db, "y", on[1]).await;
        assert_eq!(risks(db).await, [1, 0, 0]);
        lose(db, "y", on[2]).await;
        assert_eq!(risks(db).await, [0, 1, 0]);
    }
}
