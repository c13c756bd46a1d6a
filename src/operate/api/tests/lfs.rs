//! Tests uploads of Git LFS objects.

use super::fixture;
use futures::StreamExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use trued_admin::content::lfs::upload;
use trued_api_types::LfsUploadQuery;
use trued_db::storage::lfs::choice;
use trued_model::ByteSize;
use trued_object_store::lfs::LfsStore;
use trued_object_store::{Store, StoreUrl};
use trued_runtime::http::TrustedRoots;

#[tokio::test]
async fn drains_body_if_purge_lookup_fails() {
    let mut fixture = fixture().await;
    fixture.add_fileservers(3).await;
    fixture.add_repository("a", 3).await;

    let directory = tempfile::tempdir().unwrap();
    let url = StoreUrl::Directory(directory.path().to_owned());
    let store = Store::open(&url, &TrustedRoots::default()).unwrap();
    fixture.api_mut().admin.lfs = Some(LfsStore::new(store, "fleet"));
    choice::choose_external(&fixture.api.admin.db, &url.to_string()).await.unwrap();
    // A symlink to itself makes every lookup fail, even for root.
    std::os::unix::fs::symlink("lfs", directory.path().join("lfs")).unwrap();

    let was_read = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&was_read);
    let body = futures::stream::once(async move {
        flag.store(true, Ordering::SeqCst);
        Ok::<_, std::io::Error>(bytes::Bytes::from("x"))
    });
    let query = LfsUploadQuery { oid: "a".repeat(64), size: ByteSize::new(1), restored_from: None };
    let uploading = Box::pin(upload(
        &fixture.api.admin,
        trued_model::operator::Operator::local(),
        "a".to_owned(),
        query,
        body.boxed(),
    ));
    let message = uploading.await.unwrap_err().message;
    assert!(message.starts_with("cannot store LFS object"), "{message}");
    assert!(was_read.load(Ordering::SeqCst));
    fixture.scratch.close().await;
}
