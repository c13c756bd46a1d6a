//! Tests against a fake S3 bucket.

use super::{assert_available_and_empty, assert_unavailable, chunks};
use crate::{Digest, MIN_PART_BYTES, Store, StoreError};
use object_store::aws::AmazonS3Builder;
use reqwest::StatusCode;
use trued_model::ByteSize;
use trued_runtime::http::TrustedRoots;
use trued_testkit::s3::fake::FakeBucket;

const RETAIN_UNTIL: &str = "x-amz-object-lock-retain-until-date";

fn open(bucket: &FakeBucket) -> Store {
    let mut settings = AmazonS3Builder::new();
    for (name, value) in bucket.environment() {
        settings = settings.with_config(name.to_lowercase().parse().unwrap(), value);
    }
    let url = "s3://trued/prefix".parse().unwrap();
    Store::open_with(&url, &TrustedRoots::default(), settings).unwrap()
}

async fn serve() -> (Store, FakeBucket) {
    let bucket = FakeBucket::serve().await;
    (open(&bucket), bucket)
}

/// Uploads an object of two parts.
async fn upload_large(store: &Store, key: &str, byte: u8) -> Result<Vec<u8>, StoreError> {
    let content = vec![byte; usize::try_from(MIN_PART_BYTES).unwrap() + 1];
    store.upload(key, chunks(&content), Some(Digest::of(&content))).await?;
    Ok(content)
}

#[tokio::test]
async fn a_bucket_that_needs_md5_and_lacks_bulk_delete_works() {
    let (store, bucket) = serve().await;
    assert_available_and_empty(&store).await;
    assert_eq!(store.deletion_problem(), None);

    store.put("a/empty", "".into()).await.unwrap();
    store.create("a/created", "x".into()).await.unwrap();
    assert_eq!(store.upload("a/small", chunks(b"x"), None).await.unwrap(), Digest::of(b"x"));
    let content = upload_large(&store, "a/large", 1).await.unwrap();
    assert!(store.has("a/large", &content).await.unwrap());

    store.delete("a/missing").await.unwrap();
    assert_eq!(store.delete_prefix("a").await.unwrap().as_usize(), content.len() + 2);
    assert!(bucket.state().objects.is_empty());
}

#[tokio::test]
async fn create_works_on_s3_without_conditional_writes() {
    for status in [StatusCode::NOT_IMPLEMENTED, StatusCode::BAD_REQUEST] {
        let (store, bucket) = serve().await;
        bucket.state().rejects_conditions = Some((status, "NotImplemented"));
        store.create("a", "first".into()).await.unwrap();
        let second = store.create("a", "second".into()).await;
        assert!(matches!(second, Err(StoreError::AlreadyExists(_))), "{second:?}");
        assert_eq!(store.read("a", ByteSize::new(10)).await.unwrap(), "first");
    }
}

#[tokio::test]
async fn another_bad_request_does_not_make_a_create_unconditional() {
    let (store, bucket) = serve().await;
    bucket.state().rejects_conditions = Some((StatusCode::BAD_REQUEST, "RequestTimeout"));
    store.create("a", "first".into()).await.unwrap_err();
    assert!(bucket.state().objects.is_empty());
}

#[tokio::test]
async fn a_write_whose_response_is_lost_recognizes_its_result() {
    // The library retries the first status. After the second it gives up, as on a timeout.
    for status in [500, 499] {
        let (store, bucket) = serve().await;
        bucket.state().misreports_success = Some(StatusCode::from_u16(status).unwrap());
        store.create("a", "ours".into()).await.unwrap();
        let other = store.create("a", "else".into()).await;
        assert!(matches!(other, Err(StoreError::AlreadyExists(_))), "{other:?}");
        store.delete("a").await.unwrap();
        assert!(bucket.state().objects.is_empty());
    }
}

#[tokio::test]
async fn a_failed_multipart_upload_succeeds_only_if_its_content_is_stored() {
    let (store, bucket) = serve().await;
    bucket.state().misreports_success = Some(StatusCode::INTERNAL_SERVER_ERROR);
    let content = upload_large(&store, "a", 1).await.unwrap();

    bucket.state().rejects_parts = Some(StatusCode::FORBIDDEN);
    assert!(upload_large(&store, "a", 2).await.is_err());
    assert!(store.has("a", &content).await.unwrap());
}

#[tokio::test]
async fn a_bucket_that_keeps_objects_is_available_and_says_so() {
    let variants = [
        (Some(StatusCode::FORBIDDEN), None),
        (Some(StatusCode::METHOD_NOT_ALLOWED), None),
        (None, Some((RETAIN_UNTIL, "2999-01-01T00:00:00.000Z"))),
        (None, Some(("x-amz-object-lock-legal-hold", "ON"))),
    ];
    for (status, lock) in variants {
        let (store, bucket) = serve().await;
        bucket.state().rejects_deletions = status;
        bucket.state().lock = lock;
        for process in [&store, &open(&bucket)] {
            assert_available_and_empty(process).await;
            assert!(process.deletion_problem().unwrap().contains("refuses to delete"));
        }
        assert_eq!(bucket.state().versions, 1, "probes pile up");

        store.put("a/b", "x".into()).await.unwrap();
        let deleted = store.delete_prefix("a").await;
        assert!(matches!(deleted, Err(StoreError::DeletionRefused { .. })), "{deleted:?}");
        assert!(store.has("a/b", b"x").await.unwrap());
        store.delete("a/missing").await.unwrap();

        bucket.state().rejects_deletions = None;
        bucket.state().lock = Some((RETAIN_UNTIL, "2020-01-01T00:00:00.000Z"));
        assert_eq!(store.delete_prefix("a").await.unwrap(), ByteSize::new(1));
        assert_eq!(store.deletion_problem(), None);
    }
}

#[tokio::test]
async fn only_the_old_versions_below_a_prefix_are_deleted() {
    let (store, bucket) = serve().await;
    bucket.state().is_versioned = true;
    for key in ["a", "a/b", "a/c", "a/current", "a.other"] {
        store.put(key, "first".into()).await.unwrap();
        store.put(key, "second".into()).await.unwrap();
    }
    for key in ["a", "a/b", "a/c"] {
        store.delete(key).await.unwrap();
    }

    bucket.state().rejects_version_deletions = Some(StatusCode::FORBIDDEN);
    let refused = store.delete_old_versions("a", &|| ()).await.unwrap_err();
    assert!(matches!(refused, StoreError::DeletionRefused { .. }), "{refused:?}");
    assert!(refused.to_string().contains("it keeps 7"), "{refused}");

    bucket.state().rejects_version_deletions = None;
    store.delete_old_versions("a", &|| ()).await.unwrap();
    let kept: Vec<_> = bucket.state().old_versions.keys().map(|(key, _)| key.clone()).collect();
    assert_eq!(kept, ["prefix/a.other"]);
    assert!(store.has("a/current", b"second").await.unwrap());
}

#[tokio::test]
async fn a_bucket_must_list_its_versions_only_if_it_is_versioned() {
    for status in [StatusCode::FORBIDDEN, StatusCode::NOT_IMPLEMENTED] {
        let (store, bucket) = serve().await;
        bucket.state().rejects_version_listings = Some(status);
        store.delete_old_versions("a", &|| ()).await.unwrap();

        bucket.state().is_versioned = true;
        let refused = store.delete_old_versions("a", &|| ()).await.unwrap_err();
        assert!(refused.to_string().contains("s3:ListBucketVersions"), "{refused}");
    }

    let (store, bucket) = serve().await;
    bucket.state().rejects_version_listings = Some(StatusCode::SERVICE_UNAVAILABLE);
    let failed = store.delete_old_versions("a", &|| ()).await;
    assert!(matches!(failed, Err(StoreError::Unavailable(_))), "{failed:?}");
}

#[tokio::test]
async fn reading_a_missing_key_takes_one_request() {
    let (store, bucket) = serve().await;
    assert!(!store.has("a", b"").await.unwrap());
    assert_eq!(bucket.state().requests, 1);
}

#[tokio::test]
async fn a_missing_bucket_is_unavailable() {
    let (store, bucket) = serve().await;
    bucket.state().rejects_all = Some(StatusCode::NOT_FOUND);
    assert_unavailable(&store).await;
    bucket.state().rejects_all = None;
    assert_available_and_empty(&store).await;
}

#[tokio::test]
async fn a_store_that_rejects_writes_has_a_problem_until_it_accepts_them() {
    let (store, bucket) = serve().await;
    bucket.state().rejects_writes = Some(StatusCode::FORBIDDEN);
    store.probe().await;
    assert!(store.problem().unwrap().contains("403"), "found before any upload");
    bucket.state().rejects_writes = None;
    bucket.state().rejects_parts = Some(StatusCode::FORBIDDEN);
    store.probe().await;
    assert!(store.problem().unwrap().contains("403"), "found before any large upload");
    bucket.state().rejects_parts = None;
    assert_available_and_empty(&store).await;

    bucket.state().rejects_writes = Some(StatusCode::FORBIDDEN);
    store.upload("a", chunks(b"x"), None).await.unwrap_err();
    for _ in 0..2 {
        store.probe().await;
        assert!(store.problem().is_some());
    }
}
