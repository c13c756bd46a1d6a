//! Tests of plans for a repository whose replicas store LFS objects.

use trued_model::simulation::Scenario;

use super::{Fleet, ON_FS_1, counts, factor, fleet, names, rule};

const LFS_BYTES: u64 = 50 << 30;

/// Creates four fileservers, and a repository with one large object on the first three.
async fn fleet_with_lfs() -> Fleet {
    let fleet = fleet(4, 1).await;
    let insert = r"
        INSERT INTO lfs_objects (repository_id, oid, bytes, state, checked_at, replicated)
        SELECT id, lower(hex(checksum)), 50 << 30, 'intact', now, TRUE
          FROM repositories, clock";
    fleet.fixture.execute(insert).await;
    fleet
}

#[tokio::test]
#[ignore = "slow"]
async fn copy_transfers_and_stores_the_objects_unless_they_are_external() {
    let fleet = fleet_with_lfs().await;
    let with = fleet.plan(&[factor("four", 4)]).await;
    fleet.fixture.execute("UPDATE fleet_settings SET lfs_store = '/lfs'").await;
    let without = fleet.plan(&[factor("four", 4)]).await;
    assert_eq!(with.bytes.as_u64() - without.bytes.as_u64(), LFS_BYTES);
    assert_eq!(with.cost.stored.as_u64() - without.cost.stored.as_u64(), LFS_BYTES);
    assert_ne!(with.disks, without.disks);
}

#[tokio::test]
async fn move_is_blocked_without_room_for_the_objects() {
    let fleet = fleet_with_lfs().await;
    fleet.fixture.execute("UPDATE fileservers SET disk_free = 49 << 30").await;
    let report = fleet.plan(&[rule("not-first", ON_FS_1)]).await;
    assert_eq!((report.moved, report.blocked.len()), (0, 1), "{report:#?}");
}

#[tokio::test]
async fn missing_copy_does_not_block_a_removal() {
    let fleet = fleet_with_lfs().await;
    let lose = r"
        INSERT INTO lfs_missing_copies (repository_id, oid, fileserver_id, since)
        SELECT repository_id, oid, fileserver_id, 1
          FROM lfs_objects JOIN replicas USING (repository_id)
         WHERE fileserver_id = (SELECT id FROM fileservers WHERE name = 'fs-2')";
    fleet.fixture.execute(lose).await;
    let report = fleet.plan(&[rule("not-first", ON_FS_1)]).await;
    assert_eq!(counts(&report), [0, 1, 0], "{report:#?}");
    assert!(report.blocked.is_empty(), "{report:#?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn losing_the_last_copy_of_an_object_is_data_loss() {
    let fleet = fleet_with_lfs().await;
    let miss = r"
        INSERT INTO lfs_missing_copies (repository_id, oid, fileserver_id, since)
        SELECT repository_id, oid, fileserver_id, 1
          FROM lfs_objects JOIN replicas USING (repository_id)
         WHERE fileserver_id <> 1";
    fleet.fixture.execute(miss).await;
    let lost = async |name| {
        fleet.what_if(Scenario { lose: names(&[name]), ..Scenario::default() }).await.lost.count
    };
    assert_eq!((lost("fs-1").await, lost("fs-2").await), (1, 0));
    fleet.fixture.execute("UPDATE replicas SET in_sync = FALSE WHERE fileserver_id = 1").await;
    assert_eq!(lost("fs-1").await, 1, "a replica that is behind still has its objects");
}
