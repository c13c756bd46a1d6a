//! Tests that the work on a replica follows the change, and not the size of its history.

use crate::testing::fileserver::{
    ID, Origin, TestFileserver, assert_connected, git, operation_context, pair,
};
use crate::testing::{add_packs, add_small_packs, pack_files};
use crate::{repair, replica};
use std::fs;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use trued_model::ByteSize;
use trued_model::checksum::Checksum;
use trued_model::fleet::ObjectFormat::Sha1;
use trued_model::wire::{CopyResponse, OperationProgress, ResyncRequest};

const GRAPH: &str = "objects/info/commit-graph";
const GRAPH_CHAIN: &str = "objects/info/commit-graphs/commit-graph-chain";

/// Adds a commit to `main` in a pack of its own.
fn push(replica: &Path) {
    let tip = git(replica, &["commit-tree", "-m", "new", "-p", "main", "main^{tree}"], b"");
    git(replica, &["update-ref", "refs/heads/main", str::from_utf8(&tip).unwrap().trim()], b"");
    git(replica, &["pack-objects", "-q", "objects/pack/pack"], &tip);
    git(replica, &["prune-packed"], b"");
}

/// Starts a fileserver with a replica of five commits in one pack.
async fn imported() -> TestFileserver {
    let origin = Origin::new(Sha1);
    let mut parent = origin.commit("three", Some("main"));
    for content in ["four", "five"] {
        parent = origin.commit(content, Some(&parent));
    }
    origin.set_ref("refs/heads/main", &parent);
    let fileserver = TestFileserver::start("fs1").await;
    fileserver.import(&origin).await.unwrap();
    fileserver
}

/// Blobs per pack with which a merge is large enough to extend the commit-graph.
const MANY_BLOBS: usize = 80;

async fn push_and_merge(fileserver: &TestFileserver, blobs_per_pack: usize) {
    push(&fileserver.path());
    add_packs(&fileserver.path(), 13, blobs_per_pack);
    repair::merge_small_packs(&fileserver.store, ID, &operation_context()).await.unwrap();
}

#[tokio::test]
async fn merge_leaves_the_largest_pack_alone() {
    let fileserver = imported().await;
    let main = pack_files(&fileserver.path(), "pack").remove(0);
    push_and_merge(&fileserver, 1).await;
    assert!(main.is_file());
    assert_eq!(fileserver.verify().await.pack_stats.packs, 2);
}

#[tokio::test]
async fn small_merge_starts_no_git() {
    let fileserver = imported().await;
    fileserver.repack().await;
    let started = fileserver.store.git.started();
    push_and_merge(&fileserver, 1).await;
    assert_eq!(fileserver.store.git.started(), started);
    assert_eq!(pack_files(&fileserver.path(), "pack").len(), 2);
    git(&fileserver.path(), &["fsck", "--full", "--strict"], b"");
}

#[tokio::test]
async fn large_merge_extends_the_commit_graph_and_repack_replaces_it() {
    let fileserver = imported().await;
    let path = fileserver.path();
    assert_eq!(fileserver.repack().await.pack_stats.unpacked_bytes, ByteSize::ZERO);
    assert!(pack_files(&path, "bitmap")[0].with_extension("rev").is_file());

    push_and_merge(&fileserver, MANY_BLOBS).await;
    assert_eq!(fs::read_to_string(path.join(GRAPH_CHAIN)).unwrap().lines().count(), 2);
    let stats = fileserver.scrub().await.pack_stats;
    assert!(
        stats.packs == 2 && stats.indexed && stats.unpacked_bytes > ByteSize::ZERO,
        "{stats:?}"
    );

    assert_eq!(fileserver.repack().await.pack_stats.unpacked_bytes, ByteSize::ZERO);
    assert!(path.join(GRAPH).is_file() && !path.join(GRAPH_CHAIN).exists());
}

#[tokio::test]
async fn copy_has_the_indexes_of_its_source() {
    let source = imported().await;
    source.repack().await;
    for indexes in [&[GRAPH, "objects/pack/multi-pack-index"][..], &[GRAPH_CHAIN]] {
        let copy = TestFileserver::start("fs2").await;
        let response = copy.replicate_from(&source).await.unwrap();
        assert!(response.pack_stats.indexed);
        assert_eq!(response.pack_stats, source.verify().await.pack_stats);
        for index in indexes {
            let [copied, original] = [&copy, &source].map(|at| fs::read(at.path().join(index)));
            assert_eq!(copied.unwrap(), original.unwrap(), "{index}");
        }
        assert!(pack_files(&copy.path(), "bitmap")[0].with_extension("rev").is_file());
        push_and_merge(&source, MANY_BLOBS).await;
    }
}

#[tokio::test]
async fn copy_drops_a_commit_graph_that_lists_a_missing_commit() {
    let source = imported().await;
    let path = source.path();
    source.repack().await;
    let lost = git(&path, &["commit-tree", "-m", "lost", "main^{tree}"], b"");
    git(&path, &["commit-graph", "write", "--stdin-commits"], &lost);
    let lost = str::from_utf8(&lost).unwrap().trim();
    fs::remove_file(path.join(format!("objects/{}/{}", &lost[..2], &lost[2..]))).unwrap();

    let copy = TestFileserver::start("fs2").await;
    assert!(!copy.replicate_from(&source).await.unwrap().pack_stats.indexed);
    assert!(!copy.path().join(GRAPH).exists());
    assert_connected(&copy.path());
}

#[tokio::test]
async fn copy_drops_a_multi_pack_index_that_names_a_missing_pack() {
    let source = imported().await;
    let path = source.path();
    source.repack().await;
    let main = pack_files(&path, "pack");
    add_small_packs(&path, 1);
    git(&path, &["multi-pack-index", "write"], b"");
    let added = pack_files(&path, "pack").into_iter().find(|pack| !main.contains(pack)).unwrap();
    crate::disk::remove_files(&["pack", "idx", "rev"].map(|kind| added.with_extension(kind)))
        .unwrap();

    let copy = TestFileserver::start("fs2").await;
    copy.replicate_from(&source).await.unwrap();
    assert!(!copy.path().join("objects/pack/multi-pack-index").exists());
    assert!(copy.path().join(GRAPH).exists());
}

/// Returns a source and a replica that has missed a push. The replica also lacks a blob of its
/// first commit, which only a walk of all history notices.
async fn stale_pair() -> (TestFileserver, TestFileserver, Checksum) {
    let origin = Origin::new(Sha1);
    let (source, replica) = pair(&origin).await;
    let path = replica.path();
    let pack = pack_files(&path, "pack").remove(0);
    let content = fs::read(&pack).unwrap();
    fs::remove_dir_all(path.join("objects/pack")).unwrap();
    fs::create_dir(path.join("objects/pack")).unwrap();
    git(&path, &["unpack-objects", "-q"], &content);
    let blob = origin.blob("one");
    fs::remove_file(path.join(format!("objects/{}/{}", &blob[..2], &blob[2..]))).unwrap();

    let checksum = replica.verify().await.checksum.unwrap();
    push(&source.path());
    (source, replica, checksum)
}

fn request(source: &TestFileserver, last_in_sync: Checksum) -> ResyncRequest {
    ResyncRequest {
        identity: source.identity(),
        fence: None,
        bytes_per_second: 0,
        rebuild: false,
        incremental: false,
        last_in_sync: Some(last_in_sync),
        keep: Vec::new(),
    }
}

async fn resync(
    replica: &TestFileserver,
    source: &TestFileserver,
    last_in_sync: Checksum,
) -> CopyResponse {
    let request = request(source, last_in_sync);
    let work = operation_context();
    let response =
        repair::resync(&replica.store, ID, &source.source(), &request, &work).await.unwrap();
    assert_eq!(Some(response.checksum), source.verify().await.checksum);
    response
}

#[tokio::test]
async fn resync_of_a_stale_replica_checks_only_new_history() {
    let (source, replica, checksum) = stale_pair().await;
    assert!(!resync(&replica, &source, checksum).await.rebuilt);
}

#[tokio::test]
async fn resync_of_a_suspect_replica_checks_all_history() {
    for suspicion in ["diverged", "failed", "modified"] {
        let (source, replica, mut checksum) = stale_pair().await;
        match suspicion {
            "diverged" => checksum.sum[0] ^= 1,
            "failed" => replica.store.inventory.record_failure(ID),
            _ => add_small_packs(&replica.path(), 1),
        }
        assert!(resync(&replica, &source, checksum).await.rebuilt, "{suspicion}");
        assert_connected(&replica.path());
    }
}

#[tokio::test]
async fn interrupted_resync_leaves_a_modified_replica_suspect() {
    let (source, replica, checksum) = stale_pair().await;
    add_small_packs(&replica.path(), 1);
    let mut work = operation_context();
    let cancel = work.cancel.clone();
    work.progress = Arc::new(move |progress: OperationProgress| {
        if progress.phase == "checking connectivity" {
            cancel.cancel();
        }
    });
    let request = request(&source, checksum);
    repair::resync(&replica.store, ID, &source.source(), &request, &work).await.unwrap_err();

    assert!(resync(&replica, &source, checksum).await.rebuilt);
}

#[tokio::test]
async fn stale_replica_whose_pack_was_overwritten_is_rebuilt() {
    let (source, replica) = pair(&Origin::new(Sha1)).await;
    let checksum = replica.verify().await.checksum.unwrap();
    push(&source.path());

    let pack = pack_files(&replica.path(), "pack").remove(0);
    fs::set_permissions(&pack, fs::Permissions::from_mode(0o600)).unwrap();
    let file = fs::File::options().write(true).open(&pack).unwrap();
    // The pack's header and trailer stay intact.
    file.write_all_at(b"XX", file.metadata().unwrap().len() - 22).unwrap();
    // File times are coarser than this test is fast.
    let later = file.metadata().unwrap().modified().unwrap() + Duration::from_secs(1);
    file.set_modified(later).unwrap();

    assert!(resync(&replica, &source, checksum).await.rebuilt);
    assert_connected(&replica.path());
}

#[tokio::test]
async fn history_by_path_uses_the_filters_of_a_repack_even_after_a_merge() {
    let fileserver = imported().await;
    fileserver.repack().await;
    push_and_merge(&fileserver, MANY_BLOBS).await;
    let output = std::process::Command::new("git")
        .args(["rev-list", "main", "--", ":(literal)absent"])
        .env("GIT_DIR", fileserver.path())
        .env("GIT_TRACE2_PERF", "1")
        .output();
    let trace = String::from_utf8(output.unwrap().stderr).unwrap();
    let (_, skipped) = trace.split_once("\"definitely_not\":").expect(&trace);
    assert!(!skipped.starts_with('0'), "{trace}");
}

#[tokio::test]
async fn commit_graph_is_written_although_a_tree_takes_forever_to_compare() {
    let fileserver = imported().await;
    let path = fileserver.path();
    let run = |arguments: &[&str], input: &str| {
        String::from_utf8(git(&path, arguments, input.as_bytes())).unwrap().trim().to_owned()
    };
    let mut tree = run(&["mktree"], "");
    for _ in 0..8 {
        let entries: Vec<_> = (0..100).map(|name| format!("40000 tree {tree}\t{name}\n")).collect();
        tree = run(&["mktree"], &entries.concat());
    }
    let commit = run(&["commit-tree", "-m", "bomb", &tree], "");
    run(&["update-ref", "refs/heads/bomb", &commit], "");

    let context = replica::git::GitContext {
        git: &fileserver.store.git,
        repository: &path,
        lock: None,
        cancel: &operation_context().cancel,
        on_progress: None,
    };
    let code = trued_model::wire::RpcErrorCode::Corrupt;
    repair::commit_graph::write(context, Duration::from_millis(200), code).await.unwrap();
    assert!(path.join(GRAPH).is_file());
    run(&["commit-graph", "verify"], "");
}
