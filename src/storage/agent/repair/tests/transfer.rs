//! Transfer tests: interrupted streams, concurrent pushes, cancellation, bandwidth and file access.

use crate::repair::peer::PeerClient;
use crate::repair::{self, fetch};
use crate::replica::git::GitContext;
use crate::replica::metadata;
use crate::replica::store::{OperationContext, ReplicaStore};
use crate::replica::transfer_pins::PinOwner;
use crate::testing::fileserver::{
    ID, Origin, TestFileserver, assert_connected, git, identity, operation_context, pair,
    ref_snapshot, try_git,
};
use crate::testing::{credentials, public_key};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use trued_model::ByteSize;
use trued_model::fleet::ObjectFormat::Sha1;
use trued_model::wire::{ReplicateRequest, ResyncRequest, RpcErrorCode};

/// Returns incompressible data.
fn noise(length: usize) -> String {
    let mut state: u64 = 0x9e37_79b9_7f4a_7c15;
    let next = || {
        state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        char::from(b' ' + u8::try_from((state >> 33) % 90).unwrap())
    };
    std::iter::repeat_with(next).take(length).collect()
}

pub(super) fn large(bytes: usize) -> Origin {
    let origin = Origin::new(Sha1);
    origin.set_ref("refs/heads/large", &origin.commit(&noise(bytes), None));
    origin
}

#[tokio::test]
async fn resumes_interrupted_download() {
    let origin = large(300_000);
    let source = TestFileserver::start("fs1").await;
    source.import(&origin).await.unwrap();
    let target = TestFileserver::start("fs2").await;
    source.interruptions.store(7, Ordering::SeqCst);
    let response = target.replicate_from(&source).await.unwrap();
    assert!(
        source.interruptions.load(Ordering::SeqCst) <= 0,
        "all interruptions should have occurred"
    );
    assert_eq!(ref_snapshot(&target.path()), ref_snapshot(&origin.path));
    let files = bytes_to_copy(&source).await;
    assert_eq!(response.moved.as_i64(), files, "no byte should be transferred twice");
}

#[tokio::test]
async fn gives_up_on_failing_or_unreachable_source() {
    let origin = large(1000);
    let source = TestFileserver::start("fs1").await;
    let target = TestFileserver::start("fs2").await;
    source.import(&origin).await.unwrap();
    source.interruptions.store(i64::MAX, Ordering::SeqCst);
    let error = target.replicate_from(&source).await.unwrap_err();
    assert_eq!(error.code, RpcErrorCode::SourceFailed, "{error}");
    let mut gone = source.source();
    gone.endpoint.url = "https://127.0.0.1:1".to_owned();
    let request = ReplicateRequest { identity: identity(Sha1, 1), bytes_per_second: 0 };
    let error =
        repair::replicate(&target.store, &gone, &request, &operation_context()).await.unwrap_err();
    assert_eq!(error.code, RpcErrorCode::SourceFailed);
    assert!(!target.path().exists());
}

// A resync checks the source's key in its own requests first, so only a direct call shows that git
// checks it too.
#[tokio::test]
async fn git_fetch_accepts_only_a_source_with_a_listed_key() {
    let (source, target) = pair(&Origin::new(Sha1)).await;
    let blob = git(&source.path(), &["hash-object", "-w", "--stdin"], b"new");
    let oids = [String::from_utf8(blob).unwrap().trim().to_owned()];
    git(&source.path(), &["update-ref", "refs/tags/new", &oids[0]], b"");
    let repository = target.path();
    let cancel = CancellationToken::new();
    let fetch = async |names: &[&str]| {
        let mut from = source.source();
        from.endpoint.keys = names.iter().copied().map(public_key).collect();
        let context = GitContext {
            git: &target.store.git,
            repository: &repository,
            lock: None,
            cancel: &cancel,
            on_progress: None,
        };
        fetch::fetch_objects(context, &PeerClient::new(&target.store, &from, &cancel), ID, &oids)
            .await
    };
    for names in [&["other"][..], &[]] {
        let error = fetch(names).await.unwrap_err();
        assert_eq!(error.code, RpcErrorCode::SourceFailed);
        assert!(error.message.contains("pinned public key"), "{names:?}: {error}");
    }
    fetch(&["other", "fs1"]).await.unwrap();
    assert_eq!(git(&repository, &["cat-file", "blob", &oids[0]], b""), b"new");
}

#[tokio::test]
async fn includes_push_made_during_transfer() {
    let origin = large(100_000);
    let source = TestFileserver::start("fs1").await;
    let target = TestFileserver::start("fs2").await;
    source.import(&origin).await.unwrap();
    let new_commit = origin.commit("pushed meanwhile", None);
    let pack = git(
        &origin.path,
        &["pack-objects", "-q", "--revs", "--stdout"],
        format!("{new_commit}\n").as_bytes(),
    );
    let path = source.path();
    let pushed = std::sync::atomic::AtomicBool::new(false);
    let progress = move |progress: trued_model::wire::OperationProgress| {
        if progress.phase == "checking packs" && !pushed.swap(true, Ordering::SeqCst) {
            git(&path, &["unpack-objects", "-q"], &pack);
            git(&path, &["update-ref", "refs/heads/more", &new_commit], b"");
            git(&path, &["symbolic-ref", "HEAD", "refs/heads/more"], b"");
        }
    };
    let work = OperationContext::new(CancellationToken::new(), Arc::new(progress));
    let request = ReplicateRequest { identity: identity(Sha1, 1), bytes_per_second: 0 };
    let response =
        repair::replicate(&target.store, &source.source(), &request, &work).await.unwrap();
    assert_eq!(ref_snapshot(&target.path()), ref_snapshot(&source.path()));
    assert!(ref_snapshot(&target.path()).contains("refs/heads/more"));
    assert_eq!(response.checksum, metadata::checksum(&source.store, ID).await.unwrap().checksum);
    assert_connected(&target.path());
}

#[tokio::test]
async fn cancelled_transfer_installs_nothing() {
    let origin = large(200_000);
    let source = TestFileserver::start("fs1").await;
    let target = TestFileserver::start("fs2").await;
    source.import(&origin).await.unwrap();
    let cancel = CancellationToken::new();
    let stop = cancel.clone();
    let progress = Arc::new(move |_| stop.cancel());
    let request = ReplicateRequest { identity: identity(Sha1, 1), bytes_per_second: 1000 };
    let work = OperationContext::new(cancel, progress);
    let error =
        repair::replicate(&target.store, &source.source(), &request, &work).await.unwrap_err();
    assert_eq!(error.code, RpcErrorCode::Cancelled);
    assert!(!target.path().exists());
}

/// Cancels a transfer after this many bytes and returns its staging directory.
async fn interrupt_transfer(
    source: &TestFileserver,
    target: &TestFileserver,
    after: i64,
) -> std::path::PathBuf {
    let cancel = CancellationToken::new();
    let stop = cancel.clone();
    let progress = Arc::new(move |update: trued_model::wire::OperationProgress| {
        if update.bytes.as_i64() >= after {
            stop.cancel();
        }
    });
    let request = ReplicateRequest { identity: identity(Sha1, 1), bytes_per_second: 400_000 };
    let error = repair::replicate(
        &target.store,
        &source.source(),
        &request,
        &OperationContext::new(cancel, progress),
    )
    .await
    .unwrap_err();
    assert_eq!(error.code, RpcErrorCode::Cancelled);
    target.store.layout.staging().join(format!("{ID}-copy.git"))
}

async fn bytes_to_copy(source: &TestFileserver) -> i64 {
    let manifest = repair::pin(&source.store, ID, PinOwner::Reader).await.unwrap();
    manifest.files.iter().map(|file| file.bytes.as_i64()).sum()
}

fn bytes_of_packs(replica: &std::path::Path) -> i64 {
    let files = std::fs::read_dir(replica.join("objects/pack")).unwrap();
    files.map(|file| i64::try_from(file.unwrap().metadata().unwrap().len()).unwrap()).sum()
}

#[tokio::test]
async fn resumes_cancelled_transfer() {
    let origin = large(400_000);
    let source = TestFileserver::start("fs1").await;
    let target = TestFileserver::start("fs2").await;
    source.import(&origin).await.unwrap();
    let staging = interrupt_transfer(&source, &target, 150_000).await;
    let kept = bytes_of_packs(&staging);
    assert!(kept >= 150_000, "{kept}");
    let response = target.replicate_from(&source).await.unwrap();
    let files = bytes_to_copy(&source).await;
    assert_eq!(response.moved.as_i64(), files - kept, "no byte should be transferred twice");
    assert_eq!(ref_snapshot(&target.path()), ref_snapshot(&origin.path));
    assert!(target.staging_is_empty());
}

#[tokio::test]
async fn discards_corrupt_partial_data_without_blaming_source() {
    let origin = large(400_000);
    let source = TestFileserver::start("fs1").await;
    let target = TestFileserver::start("fs2").await;
    source.import(&origin).await.unwrap();
    let staging = interrupt_transfer(&source, &target, 150_000).await;
    for file in std::fs::read_dir(staging.join("objects/pack")).unwrap() {
        let path = file.unwrap().path();
        let mut content = std::fs::read(&path).unwrap();
        if let Some(byte) = content.get_mut(20) {
            *byte ^= 1;
        }
        std::fs::write(&path, content).unwrap();
    }
    std::fs::create_dir_all(staging.join("hooks")).unwrap();
    std::fs::write(staging.join("hooks/post-update"), "#!/bin/sh\n").unwrap();
    let response = target.replicate_from(&source).await.unwrap();
    let files = bytes_to_copy(&source).await;
    assert!(
        response.moved.as_i64() >= files,
        "the transfer should start over: {:?}",
        response.moved
    );
    assert_eq!(ref_snapshot(&target.path()), ref_snapshot(&origin.path));
    assert!(target.staging_is_empty() && !target.path().join("hooks").exists());
}

#[tokio::test]
async fn respects_rate_limit() {
    let origin = large(100_000);
    let source = TestFileserver::start("fs1").await;
    let target = TestFileserver::start("fs2").await;
    source.import(&origin).await.unwrap();
    let request = ReplicateRequest { identity: identity(Sha1, 1), bytes_per_second: 200_000 };
    let started = std::time::Instant::now();
    let response =
        repair::replicate(&target.store, &source.source(), &request, &operation_context())
            .await
            .unwrap();
    let minimum = Duration::from_millis(response.moved.as_u64() * 1000 / 200_000);
    assert!(
        started.elapsed() >= minimum,
        "{:?} for {} bytes",
        started.elapsed(),
        response.moved.as_u64()
    );
}

#[tokio::test]
async fn transfers_and_verifies_loose_objects() {
    let origin = Origin::new(Sha1);
    let source = TestFileserver::start("fs1").await;
    let target = TestFileserver::start("fs2").await;
    source.import(&origin).await.unwrap();
    let new_commit = origin.commit("loose", None);
    let pack = git(
        &origin.path,
        &["pack-objects", "-q", "--revs", "--stdout"],
        format!("{new_commit}\n").as_bytes(),
    );
    git(&source.path(), &["unpack-objects", "-q"], &pack);
    git(&source.path(), &["update-ref", "refs/heads/loose", &new_commit], b"");
    target.replicate_from(&source).await.unwrap();
    assert_eq!(ref_snapshot(&target.path()), ref_snapshot(&source.path()));
    let verified = target.verify().await;
    assert_eq!(verified.pack_stats.packs, 1);
    assert_eq!(verified.pack_stats.loose, 3);

    // A corrupt loose object is not replicated.
    let path = source.path().join(format!("objects/{}/{}", &new_commit[..2], &new_commit[2..]));
    let mut bytes = std::fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 4;
    std::fs::remove_file(&path).unwrap();
    std::fs::write(&path, bytes).unwrap();
    let third = TestFileserver::start("fs3").await;
    assert_eq!(third.replicate_from(&source).await.unwrap_err().code, RpcErrorCode::SourceCorrupt);
    assert!(third.staging_is_empty());
}

#[tokio::test]
async fn large_pack_with_a_flipped_bit_is_not_copied() {
    let source = TestFileserver::start("fs1").await;
    source.import(&large(2 << 20)).await.unwrap();
    let pack = crate::testing::pack_files(&source.path(), "pack").remove(0);
    let mut bytes = std::fs::read(&pack).unwrap();
    bytes[1 << 20] ^= 1;
    std::fs::remove_file(&pack).unwrap();
    std::fs::write(&pack, bytes).unwrap();
    let target = TestFileserver::start("fs2").await;
    assert_eq!(target.replicate_from(&source).await.unwrap_err().code, RpcErrorCode::SourceCorrupt);
}

/// Adds a commit to `large` whose object `lost` is then deleted.
fn lose_new_object(repository: &std::path::Path, lost: &str) {
    let run = |arguments: &[&str], input: &str| {
        String::from_utf8(git(repository, arguments, input.as_bytes())).unwrap().trim().to_owned()
    };
    let blob = run(&["hash-object", "-w", "--stdin"], "new");
    let tree = run(&["mktree"], &format!("100644 blob {blob}\tfile\n"));
    let parent = run(&["commit-tree", "-m", "parent", "-p", "large", "large^{tree}"], "");
    let tip = run(&["commit-tree", "-m", "tip", "-p", &parent, &tree], "");
    run(&["update-ref", "refs/heads/large", &tip], "");
    let lost = run(&["rev-parse", lost], "");
    std::fs::remove_file(repository.join("objects").join(&lost[..2]).join(&lost[2..])).unwrap();
}

const NEW_OBJECTS: [&str; 4] = ["large", "large~", "large^{tree}", "large:file"];

#[tokio::test]
async fn bitmaps_hide_no_missing_object_from_a_transfer() {
    let origin = large(2 << 20);
    for lost in NEW_OBJECTS {
        let source = TestFileserver::start("fs1").await;
        let target = TestFileserver::start("fs2").await;
        source.import(&origin).await.unwrap();
        assert_eq!(crate::testing::pack_files(&source.path(), "bitmap").len(), 1);
        lose_new_object(&source.path(), lost);
        let error = target.replicate_from(&source).await.unwrap_err();
        assert_eq!(error.code, RpcErrorCode::SourceCorrupt, "{lost}: {error}");
    }
}

#[tokio::test]
async fn large_import_with_a_missing_object_is_rejected() {
    for lost in NEW_OBJECTS {
        let origin = large(2 << 20);
        lose_new_object(&origin.path, lost);
        let list = ["cat-file", "--batch-all-objects", "--batch-check=%(objectname)"];
        let objects = git(&origin.path, &list, b"");
        let pack = git(&origin.path, &["pack-objects", "-q", "--stdout"], &objects);
        let fileserver = TestFileserver::start("fs1").await;
        fileserver.stream(Sha1, &pack).await.unwrap();
        let error = fileserver.finish(&origin).await.unwrap_err();
        assert_eq!(error.code, RpcErrorCode::BadRequest, "{lost}: {error}");
        assert!(!fileserver.path().exists());
    }
}

#[tokio::test]
async fn existing_replica_blocks_replicate_but_not_rebuild() {
    let origin = Origin::new(Sha1);
    let (source, target) = pair(&origin).await;
    assert_eq!(target.replicate_from(&source).await.unwrap_err().code, RpcErrorCode::Exists);
    let request = ResyncRequest {
        identity: identity(Sha1, 1),
        fence: None,
        bytes_per_second: 0,
        rebuild: true,
        incremental: false,
        last_in_sync: None,
        keep: Vec::new(),
    };
    let response =
        repair::resync(&target.store, ID, &source.source(), &request, &operation_context())
            .await
            .unwrap();
    assert!(response.rebuilt);
    assert_eq!(ref_snapshot(&target.path()), ref_snapshot(&origin.path));
}

#[tokio::test]
async fn serves_only_object_files_and_tracks_pins() {
    let (source, _) = pair(&Origin::new(Sha1)).await;
    let update = trued_runtime::clock::now();
    assert!(
        !source.store.transfer_pins.is_pinned(ID, update),
        "the transfer should have released its pin"
    );
    let manifest = repair::pin(&source.store, ID, PinOwner::Reader).await.unwrap();
    assert!(source.store.transfer_pins.is_pinned(ID, update));
    for file in &manifest.files {
        let (_, size) = repair::open_file(&source.store, ID, &file.path).await.unwrap();
        assert_eq!(ByteSize::new(size), file.bytes);
    }
    for path in [
        "config",
        "HEAD",
        "packed-refs",
        "objects/pack/../../config",
        "../34.json",
        "/etc/passwd",
        "",
    ] {
        let error = repair::open_file(&source.store, ID, path).await.unwrap_err();
        assert_eq!(error.code, RpcErrorCode::NotFound, "{path}");
    }
    source.store.transfer_pins.release(ID, &manifest.pin).unwrap();
    assert!(!source.store.transfer_pins.is_pinned(ID, update));
    assert_eq!(
        source.store.transfer_pins.release(ID, &manifest.pin).unwrap_err().code,
        RpcErrorCode::NotFound
    );
}

#[tokio::test]
async fn resync_fails_before_fetch_on_full_disk() {
    let origin = Origin::new(Sha1);
    let (_, target) = pair(&origin).await;
    let new_commit = origin.commit("three", Some(&origin.git(&["rev-parse", "main"], b"")));
    origin.set_ref("refs/heads/main", &new_commit);
    let third = TestFileserver::start("fs3").await;
    third.import(&origin).await.unwrap();
    let request = ResyncRequest {
        identity: identity(Sha1, 1),
        fence: None,
        bytes_per_second: 0,
        rebuild: false,
        incremental: false,
        last_in_sync: None,
        keep: Vec::new(),
    };
    let store_with_capacity = |capacity| {
        let layout = target.store.layout.clone();
        let credentials = credentials("fleet", "fs2");
        ReplicaStore::new(layout, target.store.git.clone(), &credentials, Some(capacity)).unwrap()
    };
    // This capacity equals the safety margin.
    let full = store_with_capacity(ByteSize::mib(1));
    let error = repair::resync(&full, ID, &third.source(), &request, &operation_context())
        .await
        .unwrap_err();
    assert_eq!(error.code, RpcErrorCode::DiskFull, "{error}");
    assert_ne!(
        try_git(&target.path(), &["cat-file", "-e", &new_commit], b"").0,
        Some(0),
        "nothing should be fetched"
    );
    assert!(
        !third.store.transfer_pins.is_pinned(ID, trued_runtime::clock::now()),
        "the source's pin should be released"
    );
    let spacious = store_with_capacity(ByteSize::gib(1));
    let response = repair::resync(&spacious, ID, &third.source(), &request, &operation_context())
        .await
        .unwrap();
    assert!(!response.rebuilt && response.refs_changed == 1, "{response:?}");
    assert_eq!(ref_snapshot(&target.path()), ref_snapshot(&origin.path));
}
