//! Tests that quarantined replicas stay intact and are not served, and that a purge deletes only
//! its target.

use crate::disk::shared_syncs::while_stuck;
use crate::repair;
use crate::replica::transfer_pins::PinOwner;
use crate::replica::{git_dir, metadata};
use crate::testing::fileserver::*;
use futures::FutureExt as _;
use tokio_util::sync::CancellationToken;
use trued_model::fleet::ObjectFormat::Sha1;
use trued_model::wire::{
    PurgeRequest, PurgeTarget, QuarantineRequest, QuarantineResponse, RpcError, RpcErrorCode,
};
use trued_testkit::{secs, wait_until_async};

async fn quarantine(
    target: &TestFileserver,
    request: &QuarantineRequest,
) -> Result<QuarantineResponse, RpcError> {
    repair::quarantine(&target.store, ID, request, &CancellationToken::new()).await
}

fn quarantine_request(reason: &str) -> QuarantineRequest {
    QuarantineRequest { reason: reason.to_owned(), version: None }
}

fn purge_request(path: &str) -> PurgeRequest {
    PurgeRequest {
        target: PurgeTarget::Quarantined { path: path.to_owned() },
        version: None,
        keeps_lfs_objects: false,
    }
}

#[tokio::test]
async fn lfs_objects_of_a_lost_replica_go_only_with_a_purge_that_allows_it() {
    let (_, target) = pair(&Origin::new(Sha1)).await;
    let objects = target.store.layout.lfs_objects(ID);
    std::fs::create_dir_all(&objects).unwrap();
    std::fs::remove_dir_all(target.path()).unwrap();
    let path = quarantine(&target, &quarantine_request("lost")).await.unwrap().path.unwrap();
    assert!(objects.exists());

    let keeping = PurgeRequest { keeps_lfs_objects: true, ..purge_request(&path) };
    repair::purge(&target.store, ID, &keeping).await.unwrap();
    assert!(objects.exists());
    repair::purge(&target.store, ID, &purge_request(&path)).await.unwrap();
    assert!(!objects.exists());
}

#[tokio::test]
async fn quarantined_replica_is_intact_and_not_served() {
    let (_, target) = pair(&Origin::new(Sha1)).await;
    let response = quarantine(&target, &quarantine_request("because")).await.unwrap();
    let path = response.path.clone().unwrap();
    assert_connected(&target.root.path().join(&path));
    assert!(response.bytes.as_u64() > 0 && !target.path().exists());
    assert!(
        !target.store.layout.identity(ID).exists(),
        "the identity should move to the quarantine metadata"
    );
    let codes = [
        metadata::checksum(&target.store, ID).await.unwrap_err().code,
        metadata::list_refs(&target.store, ID).await.unwrap_err().code,
        git_dir::directory(&target.store, ID).await.unwrap_err().code,
        repair::pin(&target.store, ID, PinOwner::Reader).await.unwrap_err().code,
    ];
    assert_eq!(codes, [RpcErrorCode::NotFound; 4]);
    let verified = repair::verify(&target.store, ID, &operation_context()).await.unwrap();
    assert_eq!(verified.checksum, None);
    assert_eq!(verified.problem.as_deref(), Some("missing"));
    // A retry, as after a crash, returns the quarantine path.
    let again = quarantine(&target, &quarantine_request("again")).await.unwrap();
    assert_eq!(again.path, response.path);
    assert_eq!(again.bytes, response.bytes);
}

#[tokio::test]
async fn lists_quarantine_in_pages_with_reasons() {
    let (source, target) = pair(&Origin::new(Sha1)).await;
    let mut paths = Vec::new();
    for reason in ["first", "second", "third"] {
        paths.extend(quarantine(&target, &quarantine_request(reason)).await.unwrap().path);
        target.replicate_from(&source).await.unwrap();
    }
    let page = repair::list_quarantined(&target.store, String::new(), 2).await.unwrap();
    assert!(page.more && page.entries.len() == 2);
    assert_eq!(page.entries[0].reason.as_str(), "first");
    assert_eq!(page.entries[0].repository, ID);
    assert!(page.entries[0].bytes.as_u64() > 0 && page.entries[0].path == paths[0]);
    let rest =
        repair::list_quarantined(&target.store, page.entries[1].path.clone(), 2).await.unwrap();
    assert_eq!(rest.entries.len(), 1);
    assert_eq!(rest.entries[0].path.as_str(), paths[2].as_str());
    assert!(!rest.more);
}

#[tokio::test]
async fn purge_deletes_only_target_and_is_idempotent() {
    let (source, target) = pair(&Origin::new(Sha1)).await;
    let path = quarantine(&target, &quarantine_request("because")).await.unwrap().path.unwrap();
    target.replicate_from(&source).await.unwrap();
    let response = repair::purge(&target.store, ID, &purge_request(&path)).await.unwrap();
    assert!(response.existed && response.bytes.as_u64() > 0);
    assert_eq!(
        std::fs::read_dir(target.store.layout.quarantine()).unwrap().count(),
        0,
        "the metadata should be deleted too"
    );
    assert!(!repair::purge(&target.store, ID, &purge_request(&path)).await.unwrap().existed);
    assert_connected(target.path().as_ref());
    assert!(target.store.layout.identity(ID).exists(), "the live replica must be untouched");
    for invalid in
        ["quarantine/../repositories/00/07/7.git", "quarantine/99-1.git", "staging/7-1.git"]
    {
        let error = repair::purge(&target.store, ID, &purge_request(invalid)).await.unwrap_err();
        assert_eq!(error.code, RpcErrorCode::BadRequest, "{invalid}");
    }
}

#[tokio::test]
async fn purges_live_replica_and_identity() {
    let (_, target) = pair(&Origin::new(Sha1)).await;
    let request = PurgeRequest {
        target: PurgeTarget::Active { reason: "removed".to_owned() },
        version: Some(5),
        keeps_lfs_objects: false,
    };
    assert!(repair::purge(&target.store, ID, &request).await.unwrap().existed);
    assert!(!target.path().exists() && !target.store.layout.identity(ID).exists());
    assert_eq!(std::fs::read_dir(target.store.layout.quarantine()).unwrap().count(), 0);
    assert!(!repair::purge(&target.store, ID, &request).await.unwrap().existed);
}

#[tokio::test]
async fn rejects_quarantine_and_purge_of_replica_ahead_of_database() {
    let (_, target) = pair(&Origin::new(Sha1)).await;
    crate::disk::identity::write(&target.store.layout.identity(ID), &identity(Sha1, 7)).unwrap();
    let request = QuarantineRequest { version: Some(6), ..quarantine_request("spare") };
    let error = quarantine(&target, &request).await.unwrap_err();
    assert_eq!(error.code, RpcErrorCode::DatabaseBehind);
    let request = PurgeRequest {
        target: PurgeTarget::Active { reason: "untracked".to_owned() },
        version: Some(6),
        keeps_lfs_objects: false,
    };
    assert_eq!(
        repair::purge(&target.store, ID, &request).await.unwrap_err().code,
        RpcErrorCode::DatabaseBehind
    );
    assert_connected(target.path().as_ref());
}

#[tokio::test]
async fn checks_follow_the_sync_of_the_metadata() {
    let (_, target) = pair(&Origin::new(Sha1)).await;
    let store = &target.store;
    let request = QuarantineRequest { version: Some(6), ..quarantine_request("spare") };
    let entries = || std::fs::read_dir(store.layout.quarantine()).map_or(0, Iterator::count);
    for expected in [RpcErrorCode::Cancelled, RpcErrorCode::DatabaseBehind] {
        let cancel = CancellationToken::new();
        let mut running = repair::quarantine(store, ID, &request, &cancel).boxed();
        while_stuck(&store.syncs, async {
            let written =
                wait_until_async("the metadata is written", secs(60), async || entries() > 0);
            tokio::select! {
                result = &mut running => panic!("it should have waited: {result:?}"),
                () = written => {}
            }
            if expected == RpcErrorCode::Cancelled {
                cancel.cancel();
            } else {
                crate::disk::identity::write(&store.layout.identity(ID), &identity(Sha1, 7))
                    .unwrap();
            }
        })
        .await;
        assert_eq!(running.await.unwrap_err().code, expected);
        assert_eq!(entries(), 0);
        assert_connected(target.path().as_ref());
    }
}
