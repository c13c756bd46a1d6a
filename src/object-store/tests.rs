use super::lfs::{LfsObject, LfsStore};
use super::*;
use trued_model::id::RepositoryId;

fn open(directory: &tempfile::TempDir) -> Store {
    Store::open(&StoreUrl::Directory(directory.path().into()), &TrustedRoots::default()).unwrap()
}

fn chunks(content: &[u8]) -> ByteStream {
    let chunks: Vec<_> = content.chunks(70_000).map(|c| Ok(Bytes::copy_from_slice(c))).collect();
    futures::stream::iter(chunks).boxed()
}

#[test]
fn parses_locations() {
    for (text, shown) in [("/a/b", "/a/b"), ("file:///a", "/a"), ("s3://b/x/y/", "s3://b/x/y")] {
        assert_eq!(text.parse::<StoreUrl>().unwrap().to_string(), shown);
    }
    for text in ["relative", "s3://", "s3://key:secret@bucket", "s3://b/../x", "https://host/b"] {
        assert!(text.parse::<StoreUrl>().is_err(), "{text}");
    }
}

#[tokio::test]
async fn an_upload_with_wrong_content_stores_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(&directory);
    // The larger size needs a multipart upload.
    for size in [1, 6 << 20] {
        let (key, content) = (format!("a/{size}"), vec![7; size]);
        let digest = Digest::of(&content);
        for wrong in [vec![8; size], vec![7; size - 1], vec![7; size + 1]] {
            let result = store.upload(&key, chunks(&wrong), Some(digest)).await;
            assert!(matches!(result, Err(StoreError::Mismatch(_))), "{result:?}");
            assert_eq!(store.size(&key).await.unwrap(), None);
        }
        store.upload(&key, chunks(&content), Some(digest)).await.unwrap();
        assert_eq!(store.read(&key, u64::MAX).await.unwrap(), content);
        assert_eq!(store.upload("b", chunks(&content), None).await.unwrap(), digest);
    }
    assert!(matches!(store.create("b", Bytes::new()).await, Err(StoreError::AlreadyExists(_))));
}

#[tokio::test]
async fn lfs_objects_belong_to_one_repository_and_are_verified_when_read() {
    let directory = tempfile::tempdir().unwrap();
    let (store, [one, ten]) = (open(&directory), [1, 10].map(RepositoryId));
    let lfs = LfsStore::new(store.clone(), "fleet");
    let object = LfsObject { oid: Digest::of(b"content").sha256, size: 7 };
    lfs.upload(ten, &object, chunks(b"content")).await.unwrap();
    assert_eq!(lfs.size(one, &object.oid).await.unwrap(), None);
    assert_eq!(lfs.delete_repository(one).await.unwrap(), 0);
    assert_eq!(lfs.list(ten).try_collect::<Vec<_>>().await.unwrap(), [object]);

    store.put(&format!("lfs/fleet/10/{}", object.oid), "CONTENT".into()).await.unwrap();
    let (_, mut body) = lfs.download(ten, &object.oid, 0).await.unwrap();
    let error = StoreError::from(body.next().await.unwrap().unwrap_err());
    assert!(matches!(error, StoreError::Mismatch(_)), "{error}");
    assert_eq!(lfs.delete_repository(ten).await.unwrap(), 7);
}

#[tokio::test]
async fn a_missing_directory_is_unavailable_and_is_not_recreated() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(&directory);
    std::fs::remove_dir(directory.path()).unwrap();
    let errors = [
        store.put("a/b", Bytes::new()).await.unwrap_err(),
        store.upload("a/b", chunks(b"x"), None).await.unwrap_err(),
        store.size("a/b").await.unwrap_err(),
        store.list("a").try_next().await.unwrap_err(),
    ];
    assert!(errors.iter().all(|error| matches!(error, StoreError::Unavailable(_))), "{errors:?}");
    assert!(!directory.path().exists());
}
