//! Tests that repacks, merges, prunes and fetches keep a fork's shared packs unchanged, and unlink
//! them when objects that the fork no longer reaches expire or are pruned.

use crate::repair;
use crate::replica::{base, packs};
use crate::testing::fileserver::{
    ID, Origin, TestFileserver, age_unreached_base, git, identity, operation_context, try_git,
};
use crate::testing::{add_small_packs, pack_files};
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use trued_git::refs::RefSnapshot;
use trued_model::ByteSize;
use trued_model::base::BaseSpec;
use trued_model::fleet::ObjectFormat::{self, Sha1, Sha256};
use trued_model::id::RepositoryId;
use trued_model::wire::{ForkRequest, ImportRequest, PruneRequest, ReplicaIdentity};

const PARENT: RepositoryId = RepositoryId(7);
/// Enough for a repository to get a base.
const BASE_BYTES: usize = 1_200_000;

/// A fileserver whose replica is a fork, with the branches `main` and `side`.
struct Fork {
    origin: Origin,
    fileserver: TestFileserver,
    path: PathBuf,
    side: String,
    /// Further links to the base's files, as a sibling has them.
    siblings: Vec<PathBuf>,
}

/// Older than any expiry.
fn long_ago() -> SystemTime {
    UNIX_EPOCH + Duration::from_hours(24)
}

fn incompressible(seed: &str, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new().update(seed.as_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

fn output(repository: &Path, arguments: &[&str], input: &[u8]) -> String {
    String::from_utf8(git(repository, arguments, input)).unwrap().trim().to_owned()
}

/// Adds a commit with one file to `main`.
fn advance(repository: &Path, content: &[u8]) -> String {
    let blob = output(repository, &["hash-object", "-w", "--stdin"], content);
    let tree = output(repository, &["mktree"], format!("100644 blob {blob}\tfile\n").as_bytes());
    let commit = output(repository, &["commit-tree", "-m", "next", "-p", "main", &tree], b"");
    git(repository, &["update-ref", "refs/heads/main", &commit], b"");
    commit
}

fn assert_untouched(file: &Path, links: u64) {
    let metadata = fs::metadata(file).unwrap();
    assert_eq!((metadata.nlink(), metadata.modified().unwrap()), (links, long_ago()));
}

impl Fork {
    async fn new(format: ObjectFormat) -> Self {
        let origin = Origin::new(format);
        let main = advance(&origin.path, &incompressible("base", BASE_BYTES));
        let side = origin.commit("side", Some(&main));
        origin.set_ref("refs/heads/side", &side);

        let fileserver = TestFileserver::start("fs1").await;
        let store = &fileserver.store;
        let work = operation_context();
        let snapshot = RefSnapshot::read(&origin.path, format).unwrap();
        let head = snapshot.head.clone();
        let refs = bytes::Bytes::from(snapshot.to_text());
        let import = ImportRequest {
            identity: ReplicaIdentity { repository: PARENT, ..identity(format, 1) },
            head: head.clone(),
            refs: refs.clone(),
        };
        repair::import_pack(store, PARENT, format.into(), &origin.pack()[..], &work).await.unwrap();
        repair::import_finish(store, PARENT, &import, None).await.unwrap();
        let request = ForkRequest {
            identity: identity(format, 1),
            source: PARENT,
            head,
            refs,
            base: None,
            fresh: BaseSpec::new(PARENT, snapshot.tips()),
        };
        repair::fork(store, &request, None, &work).await.unwrap();

        let path = fileserver.path();
        let mut siblings = Vec::new();
        for file in base::of_replica(&path, format).unwrap().unwrap().files {
            let link = origin.path.with_file_name(file.file_name().unwrap());
            fs::hard_link(path.join(file), &link).unwrap();
            File::open(&link).unwrap().set_modified(long_ago()).unwrap();
            siblings.push(link);
        }
        Self { origin, fileserver, path, side, siblings }
    }

    /// Adds a commit to `main` in a top-up. Returns the commit and a sibling's link to the pack.
    fn add_top_up(&self, content: &[u8]) -> (String, PathBuf) {
        let commit = advance(&self.path, content);
        let pack = "-c pack.writeReverseIndex=true pack-objects --revs -q objects/pack/pack";
        let arguments: Vec<_> = pack.split(' ').collect();
        let hash = output(&self.path, &arguments, b"main\n^main~\n");
        git(&self.path, &["prune-packed"], b"");
        let link = self.origin.path.with_file_name("top-up");
        fs::hard_link(self.path.join(format!("objects/pack/pack-{hash}.pack")), &link).unwrap();
        File::open(&link).unwrap().set_modified(long_ago()).unwrap();
        (commit, link)
    }

    fn has_object(&self, object: &str) -> bool {
        try_git(&self.path, &["cat-file", "-e", object], b"").0 == Some(0)
    }

    async fn prune(&self, keep: Vec<String>) {
        let request = PruneRequest { keep: Some(keep) };
        repair::prune(&self.fileserver.store, ID, &request, &operation_context()).await.unwrap();
    }

    /// Asserts that the replica is intact, that no shared file was touched, and that the replica
    /// links all of them or none.
    fn assert_sharing(&self, is_shared: bool) {
        git(&self.path, &["fsck", "--full"], b"");
        assert_eq!(packs::stats(&self.path).unwrap().base.is_some(), is_shared);
        for sibling in &self.siblings {
            let metadata = fs::metadata(sibling).unwrap();
            assert_eq!(metadata.modified().unwrap(), long_ago(), "{}", sibling.display());
            let is_linked = ["objects/pack", "objects/info"].iter().any(|directory| {
                let file = self.path.join(directory).join(sibling.file_name().unwrap());
                fs::metadata(file).is_ok_and(|found| found.ino() == metadata.ino())
            });
            assert_eq!(is_linked, is_shared, "{}", sibling.display());
        }
    }
}

#[tokio::test]
async fn repack_and_merge_rewrite_only_own_objects() {
    for format in [Sha1, Sha256] {
        let fork = Fork::new(format).await;
        for content in ["first", "second"] {
            advance(&fork.path, content.as_bytes());
            assert_ne!(packs::stats(&fork.path).unwrap().unpacked_bytes, ByteSize::ZERO);
            let repacked = fork.fileserver.repack().await;
            let stats = repacked.pack_stats;
            assert_eq!((stats.packs, stats.loose, stats.indexed), (2, 0, true));
            assert_eq!(stats.unpacked_bytes, ByteSize::ZERO);
            assert!(repacked.bytes < stats.base.unwrap().bytes + ByteSize::kib(200));
        }
        assert_eq!(pack_files(&fork.path, "bitmap").len(), 1);
        assert_eq!(packs::count_packed(&fork.path).unwrap(), 6 * 3, "no object is stored twice");
        assert!(!fork.path.join("objects/pack/multi-pack-index").exists());

        add_small_packs(&fork.path, 13);
        let store = &fork.fileserver.store;
        repair::merge_small_packs(store, ID, &operation_context()).await.unwrap();
        assert!(pack_files(&fork.path, "pack").len() <= 3);
        assert!(!fork.path.join("objects/info/commit-graphs").exists());
        fork.assert_sharing(true);
    }
}

#[tokio::test]
async fn repack_keeps_a_base_until_its_unreachable_objects_expire() {
    let fork = Fork::new(Sha1).await;
    git(&fork.path, &["update-ref", "-d", "refs/heads/side"], b"");
    for days in [29, 2] {
        advance(&fork.path, b"own");
        let stats = fork.fileserver.repack().await.pack_stats;
        assert_eq!((stats.packs, stats.indexed, stats.unpacked_bytes), (2, true, ByteSize::ZERO));
        assert!(fork.has_object(&fork.side));
        fork.assert_sharing(true);
        age_unreached_base(&fork.path, days);
    }
    assert!(fork.fileserver.repack().await.pack_stats.indexed);
    assert!(!fork.has_object(&fork.side));
    fork.assert_sharing(false);
}

#[tokio::test]
async fn objects_of_a_base_that_became_unreachable_later_do_not_expire_early() {
    let fork = Fork::new(Sha1).await;
    git(&fork.path, &["update-ref", "-d", "refs/heads/side"], b"");
    fork.fileserver.repack().await;
    age_unreached_base(&fork.path, 31);
    let main = output(&fork.path, &["rev-parse", "main"], b"");
    git(&fork.path, &["update-ref", "refs/heads/main", "main~"], b"");
    fork.fileserver.repack().await;
    assert!(fork.has_object(&main));
    assert_eq!(pack_files(&fork.path, "mtimes").len(), 1);
    fork.assert_sharing(false);
}

#[tokio::test]
async fn restoring_a_branch_cancels_the_expiry_of_a_base() {
    let fork = Fork::new(Sha1).await;
    for _ in 0..2 {
        git(&fork.path, &["update-ref", "-d", "refs/heads/side"], b"");
        fork.fileserver.repack().await;
        age_unreached_base(&fork.path, 31);
        git(&fork.path, &["update-ref", "refs/heads/side", &fork.side], b"");
        fork.fileserver.repack().await;
        fork.assert_sharing(true);
    }
}

#[tokio::test]
async fn repack_unlinks_a_base_that_is_outgrown() {
    let fork = Fork::new(Sha1).await;
    advance(&fork.path, &incompressible("own", BASE_BYTES + 100_000));
    let stats = fork.fileserver.repack().await.pack_stats;
    assert_eq!((stats.packs, stats.indexed, stats.unpacked_bytes), (1, true, ByteSize::ZERO));
    fork.assert_sharing(false);
}

#[tokio::test]
async fn repack_does_not_touch_a_linked_pack_that_is_no_base() {
    let fork = Fork::new(Sha1).await;
    let blob = output(&fork.path, &["hash-object", "-w", "--stdin"], b"unreachable");
    let input = format!("{blob}\n");
    let hash = output(&fork.path, &["pack-objects", "-q", "objects/pack/pack"], input.as_bytes());
    git(&fork.path, &["prune-packed"], b"");
    let link = fork.origin.path.with_file_name("top-up");
    fs::hard_link(fork.path.join(format!("objects/pack/pack-{hash}.pack")), &link).unwrap();
    File::open(&link).unwrap().set_modified(long_ago()).unwrap();

    advance(&fork.path, b"own");
    fork.fileserver.repack().await;
    assert_eq!(fs::metadata(&link).unwrap().modified().unwrap(), long_ago());
    assert!(fork.has_object(&blob));
    fork.assert_sharing(true);
}

#[tokio::test]
async fn repack_merge_and_prune_keep_a_reachable_top_up() {
    // A merge would include the small top-up, and the large one exceeds the base.
    for (format, bytes) in [(Sha1, 10), (Sha256, BASE_BYTES + 100_000)] {
        let fork = Fork::new(format).await;
        let (_, top_up) = fork.add_top_up(&incompressible("top-up", bytes));
        assert_eq!(packs::stats(&fork.path).unwrap().unpacked_bytes, ByteSize::ZERO);
        for content in ["first", "second"] {
            advance(&fork.path, content.as_bytes());
            let stats = fork.fileserver.repack().await.pack_stats;
            assert_eq!((stats.packs, stats.loose, stats.indexed), (3, 0, true));
            assert_eq!(stats.unpacked_bytes, ByteSize::ZERO);
        }
        assert_eq!(packs::count_packed(&fork.path).unwrap(), 7 * 3, "no object is stored twice");

        add_small_packs(&fork.path, 13);
        let store = &fork.fileserver.store;
        repair::merge_small_packs(store, ID, &operation_context()).await.unwrap();
        assert!(pack_files(&fork.path, "pack").len() <= 4);
        fork.prune(Vec::new()).await;
        assert_untouched(&top_up, 2);
        fork.assert_sharing(true);
    }
}

#[tokio::test]
async fn a_top_up_with_an_unreachable_object_is_unlinked() {
    for is_prune in [false, true] {
        let fork = Fork::new(Sha1).await;
        let (commit, top_up) = fork.add_top_up(b"secret");
        // The commit's tree and file stay reachable.
        let tree = output(&fork.path, &["rev-parse", "main^{tree}"], b"");
        git(&fork.path, &["update-ref", "refs/tags/tree", &tree], b"");
        git(&fork.path, &["update-ref", "refs/heads/main", "main~"], b"");
        if is_prune {
            fork.prune(Vec::new()).await;
        } else {
            fork.fileserver.repack().await;
        }
        assert_eq!(fork.has_object(&commit), !is_prune);
        assert_eq!(pack_files(&fork.path, "mtimes").len(), usize::from(!is_prune));
        assert_eq!(packs::stats(&fork.path).unwrap().unpacked_bytes, ByteSize::ZERO);
        assert_untouched(&top_up, 1);
        fork.assert_sharing(true);
    }
}

#[tokio::test]
async fn a_top_up_is_unlinked_with_the_base() {
    let fork = Fork::new(Sha1).await;
    let (_, top_up) = fork.add_top_up(b"shared");
    advance(&fork.path, &incompressible("own", BASE_BYTES + 100_000));
    assert_eq!(fork.fileserver.repack().await.pack_stats.packs, 1);
    assert_untouched(&top_up, 1);
    fork.assert_sharing(false);
}

#[tokio::test]
async fn prune_keeps_the_base_only_while_all_of_it_is_needed() {
    let fork = Fork::new(Sha1).await;
    let secret = advance(&fork.path, b"secret");
    fork.fileserver.repack().await;
    git(&fork.path, &["update-ref", "refs/heads/main", "main~"], b"");
    git(&fork.path, &["update-ref", "-d", "refs/heads/side"], b"");
    fork.prune(vec![fork.side.clone()]).await;
    assert!(!fork.has_object(&secret) && fork.has_object(&fork.side));
    fork.assert_sharing(true);

    fork.prune(Vec::new()).await;
    assert!(!fork.has_object(&fork.side));
    fork.assert_sharing(false);

    let cached = || fs::read_dir(fork.fileserver.store.layout.bases()).unwrap().count();
    assert_eq!(cached(), 1, "a sibling links the base");
    for link in &fork.siblings {
        fs::remove_file(link).unwrap();
    }
    fork.prune(Vec::new()).await;
    assert_eq!(cached(), 1, "the base is the parent's main pack");
    fs::remove_dir_all(fork.fileserver.store.layout.repository(PARENT)).unwrap();
    fork.prune(Vec::new()).await;
    assert_eq!(cached(), 0);
}

#[tokio::test]
async fn fetch_of_an_object_that_the_base_has_does_not_touch_it() {
    let fork = Fork::new(Sha1).await;
    // Only an older commit has this file, so the source sends it again.
    fork.origin.set_ref("refs/heads/main", &fork.side);
    advance(&fork.origin.path, b"two");
    let source = TestFileserver::start("fs2").await;
    source.import(&fork.origin).await.unwrap();
    fork.fileserver.resync_from(&source).await.unwrap();
    assert_eq!(packs::stats(&fork.path).unwrap().loose, 0);
    fork.assert_sharing(true);
}
