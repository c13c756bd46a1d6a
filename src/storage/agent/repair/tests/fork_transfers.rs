//! Tests that transfers share one base per fileserver, and that its corruption heals every fork.

use crate::replica::{base, metadata, packs};
use crate::testing::fileserver::{
    Origin, TestFileserver, age_unreached_base, git, identity, operation_context, try_git,
};
use crate::{disk, repair};
use futures::FutureExt as _;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;
use trued_git::refs::RefSnapshot;
use trued_model::ByteSize;
use trued_model::base::BaseSpec;
use trued_model::fleet::ObjectFormat::{self, Sha1, Sha256};
use trued_model::id::RepositoryId;
use trued_model::wire::query::RepackQuery;
use trued_model::wire::{
    CopyResponse, ForkRequest, ImportRequest, PruneRequest, ReplicaIdentity, ReplicateRequest,
    ResyncRequest, SalvageRequest, VerifyResponse,
};

const PARENT: RepositoryId = RepositoryId(1);
const FORKS: [RepositoryId; 3] = [RepositoryId(2), RepositoryId(3), RepositoryId(4)];
/// Enough for a repository to get a base.
const BASE_BYTES: ByteSize = ByteSize::kib(1_200);

/// Forks of one parent on `source`, and an empty fileserver.
struct Family {
    format: ObjectFormat,
    source: TestFileserver,
    target: TestFileserver,
}

impl Family {
    async fn new(format: ObjectFormat) -> Self {
        let origin = Origin::new(format);
        let mut noise = vec![0; BASE_BYTES.as_usize()];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        let blob = origin.git(&["hash-object", "-w", "--stdin"], &noise);
        let tree = origin.git(&["mktree"], format!("100644 blob {blob}\tfile\n").as_bytes());
        let commit = origin.git(&["commit-tree", "-m", "large", "-p", "main", &tree], b"");
        origin.set_ref("refs/heads/main", &commit);

        let source = TestFileserver::start("fs1").await;
        let family = Self { format, source, target: TestFileserver::start("fs2").await };
        let store = &family.source.store;
        let work = operation_context();
        let snapshot = RefSnapshot::read(&origin.path, format).unwrap();
        let import = ImportRequest {
            identity: family.identity(PARENT),
            head: snapshot.head.clone(),
            refs: bytes::Bytes::from(snapshot.to_text()),
        };
        repair::import_pack(store, PARENT, format.into(), &origin.pack()[..], &work).await.unwrap();
        repair::import_finish(store, PARENT, &import, None).await.unwrap();
        for id in FORKS {
            let request = ForkRequest {
                identity: family.identity(id),
                source: PARENT,
                head: import.head.clone(),
                refs: import.refs.clone(),
                base: None,
                fresh: BaseSpec::new(PARENT, snapshot.tips()),
            };
            repair::fork(store, &request, None, &work).boxed_local().await.unwrap();
        }
        family
    }

    fn identity(&self, repository: RepositoryId) -> ReplicaIdentity {
        ReplicaIdentity { repository, ..identity(self.format, 1) }
    }

    async fn copy(&self, id: RepositoryId) -> CopyResponse {
        let request = ReplicateRequest { identity: self.identity(id), bytes_per_second: 0 };
        let source = self.source.source();
        let work = operation_context();
        repair::replicate(&self.target.store, &source, &request, &work).await.unwrap()
    }

    async fn resync(&self, id: RepositoryId) -> CopyResponse {
        let request = ResyncRequest {
            identity: self.identity(id),
            fence: None,
            bytes_per_second: 0,
            rebuild: false,
            incremental: false,
            last_in_sync: None,
            keep: Vec::new(),
        };
        let source = self.source.source();
        let work = operation_context();
        let resync = repair::resync(&self.target.store, id, &source, &request, &work);
        resync.boxed_local().await.unwrap()
    }

    /// Scrubs a replica on the target, routinely if there is a period.
    async fn scrub(&self, id: RepositoryId, period: Option<Duration>) -> VerifyResponse {
        let store = &self.target.store;
        let work = operation_context();
        let scrub = match period {
            Some(period) => repair::routine_scrub(store, id, period, &work).boxed_local(),
            None => repair::scrub(store, id, &work).boxed_local(),
        };
        scrub.await.unwrap()
    }

    /// Returns the path of a file of a replica's base on the target.
    fn base_file(&self, id: RepositoryId, extension: &str) -> PathBuf {
        let replica = self.target.store.layout.repository(id);
        let linked = base::of_replica(&replica, self.format).unwrap().unwrap();
        replica.join(base::pack_file(&linked.pack, extension))
    }

    fn base_inodes(&self, extension: &str) -> BTreeSet<u64> {
        FORKS.map(|id| fs::metadata(self.base_file(id, extension)).unwrap().ino()).into()
    }
}

/// Flips a bit in place and leaves the modification time, as a failing disk does.
fn flip_bit(path: &Path) {
    let before = fs::metadata(path).unwrap();
    fs::set_permissions(path, Permissions::from_mode(0o600)).unwrap();
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, before.len() / 2).unwrap();
    file.write_all_at(&[byte[0] ^ 1], before.len() / 2).unwrap();
    file.set_modified(before.modified().unwrap()).unwrap();
}

#[tokio::test]
async fn concurrent_transfers_of_siblings_download_and_count_the_base_once() {
    for format in [Sha1, Sha256] {
        let family = Family::new(format).await;
        let copies = join_all(FORKS.map(|id| family.copy(id).boxed_local())).await;
        assert!(
            copies.iter().all(|copy| copy.pack_stats.base.is_some() && copy.bytes > BASE_BYTES)
        );
        assert_eq!(copies.iter().filter(|copy| copy.moved > BASE_BYTES).count(), 1);
        assert_eq!(family.base_inodes("pack").len(), 1);
        assert!(family.target.staging_is_empty());

        let store = &family.target.store;
        let used = store.inventory.used();
        assert!(BASE_BYTES < used && used < BASE_BYTES + ByteSize::kib(200), "{used:?}");
        for id in FORKS {
            let replica = store.layout.repository(id);
            git(&replica, &["fsck", "--full"], b"");
            assert!(disk::unshared_usage(&replica) < ByteSize::kib(200));
            assert_eq!(family.scrub(id, None).await.problem, None);
        }
    }
}

#[tokio::test]
async fn a_pack_with_more_than_its_tips_reach_is_not_shared() {
    let family = Family::new(Sha1).await;
    let replica = family.source.store.layout.repository(FORKS[0]);
    let linked = base::of_replica(&replica, Sha1).unwrap().unwrap();
    let old = String::from_utf8(git(&replica, &["rev-parse", "old"], b"")).unwrap();
    let wrong = BaseSpec::new(PARENT, [old.trim().to_owned()]).unwrap();
    base::mark(&replica, &linked.pack, &wrong, Sha1).unwrap();

    assert_eq!(family.copy(FORKS[0]).await.pack_stats.base, None);
    assert!(!family.target.store.layout.base(wrong.id(Sha1)).exists());
    assert!(family.target.staging_is_empty());
}

#[tokio::test]
async fn a_fork_that_no_longer_reaches_its_base_still_shares_it_after_a_transfer() {
    let family = Family::new(Sha1).await;
    for id in FORKS {
        let replica = family.source.store.layout.repository(id);
        git(&replica, &["update-ref", "refs/heads/main", "old"], b"");
        assert!(family.copy(id).await.pack_stats.base.is_some());
        git(&family.target.store.layout.repository(id), &["fsck", "--full"], b"");
    }
    assert_eq!(family.base_inodes("pack").len(), 1);
    assert!(family.target.staging_is_empty());
}

#[tokio::test]
async fn a_cached_base_is_not_linked_into_a_replica_that_neither_reaches_nor_holds_it() {
    let family = Family::new(Sha1).await;
    family.copy(FORKS[0]).await;
    let store = &family.source.store;
    let replica = store.layout.repository(FORKS[1]);
    let spec = base::of_replica(&replica, Sha1).unwrap().unwrap().spec;
    let secret = String::from_utf8(git(&replica, &["rev-parse", "main"], b"")).unwrap();
    git(&replica, &["update-ref", "refs/heads/main", "old"], b"");
    let prune = PruneRequest { keep: Some(Vec::new()) };
    repair::prune(store, FORKS[1], &prune, &operation_context()).boxed_local().await.unwrap();
    let own = packs::scan(&replica).unwrap().packs.pop_first().unwrap();
    base::mark(&replica, &own, &spec, Sha1).unwrap();

    assert_eq!(family.copy(FORKS[1]).await.pack_stats.base, None);
    let copy = family.target.store.layout.repository(FORKS[1]);
    assert_ne!(try_git(&copy, &["cat-file", "-e", secret.trim()], b"").0, Some(0));
    let pack = fs::metadata(family.base_file(FORKS[0], "pack")).unwrap();
    assert_eq!(pack.nlink(), 2, "only the first fork and the cache link the base");
}

#[tokio::test]
async fn one_scrub_finds_a_corrupt_base_for_all_forks_and_they_heal_to_one_new_copy() {
    for extension in ["pack", "bitmap"] {
        let family = Family::new(Sha1).await;
        join_all(FORKS.map(|id| family.copy(id).boxed_local())).await;
        let store = &family.target.store;
        assert_eq!(family.scrub(FORKS[0], None).await.problem, None);
        let corrupt = family.base_inodes(extension);
        flip_bit(&family.base_file(FORKS[0], extension));
        assert!(family.scrub(FORKS[0], None).await.problem.is_some());
        assert_eq!(disk::list_names(&store.layout.bases()).unwrap(), Vec::<String>::new());

        for id in FORKS {
            assert!(store.inventory.is_flagged(id));
            let verified = repair::verify(store, id, &operation_context()).await.unwrap();
            assert!(verified.problem.is_some() && verified.deep);
            assert!(family.resync(id).await.rebuilt);
            assert_eq!(family.scrub(id, None).await.problem, None);
        }
        let healed = family.base_inodes(extension);
        assert!(healed.len() == 1 && healed != corrupt);
    }
}

#[tokio::test]
async fn a_repack_that_finds_a_corrupt_shared_file_evicts_it_and_flags_the_siblings() {
    for extension in ["bitmap", "rev", "pack"] {
        let family = Family::new(Sha1).await;
        join_all(FORKS.map(|id| family.copy(id).boxed_local())).await;
        let store = &family.target.store;
        // The repack would end the sharing.
        let replica = store.layout.repository(FORKS[0]);
        git(&replica, &["update-ref", "refs/heads/main", "old"], b"");
        repair::repack(store, FORKS[0], RepackQuery::default(), &operation_context())
            .boxed_local()
            .await
            .unwrap();
        age_unreached_base(&replica, 31);
        let file = family.base_file(FORKS[0], extension);
        flip_bit(&file);
        // The next check may not rely on a read from the same tick of the file system's clock.
        File::open(&file).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();

        repair::repack(store, FORKS[0], RepackQuery::default(), &operation_context())
            .boxed_local()
            .await
            .unwrap_err();
        assert_eq!(disk::list_names(&store.layout.bases()).unwrap(), Vec::<String>::new());
        assert!(FORKS.into_iter().all(|id| store.inventory.is_flagged(id)), "{extension}");
    }
}

#[tokio::test]
async fn salvaged_forks_share_one_new_base_and_keep_their_own_objects() {
    let family = Family::new(Sha1).await;
    join_all(FORKS.map(|id| family.copy(id).boxed_local())).await;
    let store = &family.target.store;
    let first = store.layout.repository(FORKS[0]);
    let unreachable = git(&first, &["hash-object", "-w", "--stdin"], b"own");
    let corrupt = family.base_inodes("pack");
    flip_bit(&family.base_file(FORKS[0], "pack"));

    let sources = [family.source.source()];
    for id in FORKS {
        let replica = store.layout.repository(id);
        let request = SalvageRequest {
            identity: family.identity(id),
            checksum: metadata::checksum(store, id).await.unwrap().checksum,
            fence: 0,
            bytes_per_second: 0,
            source_grants: Vec::new(),
            backup_refs: bytes::Bytes::new(),
        };
        let work = operation_context();
        let salvaged = repair::salvage(store, &sources, &request, &work).boxed_local().await;
        assert!(salvaged.unwrap().pack_stats.base.is_some());
        git(&replica, &["fsck", "--full"], b"");
        assert!(disk::unshared_usage(&replica) < ByteSize::kib(200));
    }
    let healed = family.base_inodes("pack");
    assert!(healed.len() == 1 && healed != corrupt);
    git(&first, &["cat-file", "-e", String::from_utf8(unreachable).unwrap().trim()], b"");
    assert!(family.target.staging_is_empty());
}

#[tokio::test]
async fn routine_scrubs_read_the_base_once_per_period_and_own_objects_every_time() {
    let family = Family::new(Sha1).await;
    join_all(FORKS.map(|id| family.copy(id).boxed_local())).await;
    let period = Some(Duration::from_hours(24));

    let replica = family.target.store.layout.repository(FORKS[2]);
    let blob = git(&replica, &["hash-object", "-w", "--stdin"], b"own");
    let hash =
        String::from_utf8(git(&replica, &["pack-objects", "-q", "objects/pack/pack"], &blob));
    git(&replica, &["prune-packed"], b"");
    assert_eq!(family.scrub(FORKS[2], period).await.problem, None);
    flip_bit(&replica.join(format!("objects/pack/pack-{}.pack", hash.unwrap().trim())));
    assert!(family.scrub(FORKS[2], period).await.problem.is_some());
    assert!(!family.target.store.inventory.is_flagged(FORKS[0]), "the base is not at fault");

    flip_bit(&family.base_file(FORKS[0], "pack"));
    assert_eq!(family.scrub(FORKS[0], period).await.problem, None, "the base is not read again");
    assert!(family.scrub(FORKS[1], Some(Duration::ZERO)).await.problem.is_some());
    assert!(family.scrub(FORKS[0], period).await.problem.is_some());
}
