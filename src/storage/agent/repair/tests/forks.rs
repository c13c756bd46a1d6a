//! Creating forks, and the cache of bases.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use trued_git::refs::RefSnapshot;
use trued_model::base::BaseSpec;
use trued_model::checksum::RefTarget;
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::wire::query::RepackQuery;
use trued_model::wire::{
    ForkRequest, ForkResponse, PruneRequest, PurgeRequest, PurgeTarget, ReplicaIdentity, RpcError,
    RpcErrorCode,
};

use crate::replica::base;
use crate::testing::fileserver::{
    ID, Origin, TestFileserver, git, identity, operation_context, try_git,
};
use crate::{disk, repair};

/// A fileserver with a parent that is large enough to share. `side` and `later` are children of
/// `main`, and only a hidden ref reaches `hidden`.
struct Family {
    server: TestFileserver,
    format: ObjectFormat,
    main: String,
    side: String,
    later: String,
    hidden: String,
    tag: String,
}

impl Family {
    async fn new(format: ObjectFormat) -> Self {
        let origin = Origin::empty(format);
        let mut noise = vec![0; 1_200_000];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        let text = base64::engine::general_purpose::STANDARD.encode(noise);
        let main = origin.commit(&text, None);
        let side = origin.commit("side", Some(&main));
        let later = origin.commit("later", Some(&main));
        // Git stores the smaller of two similar files as a delta against the larger.
        let hidden = origin.commit(&format!("{text} and a secret"), Some(&main));
        origin.git(&["tag", "-m", "one", "v1", &main], b"");
        let tag = origin.git(&["rev-parse", "v1"], b"");
        origin.set_ref("refs/heads/main", &main);
        origin.set_ref("refs/heads/side", &side);
        origin.set_ref("refs/heads/later", &later);
        origin.set_ref("refs/hidden/one", &hidden);
        let server = TestFileserver::start("fs1").await;
        server.import(&origin).await.unwrap();
        Self { server, format, main, side, later, hidden, tag }
    }

    /// Describes a fork with one branch, and optionally the tag.
    fn request(&self, number: i64, commit: &str, has_tag: bool) -> ForkRequest {
        let head = RefTarget::Symbolic("refs/heads/main".to_owned());
        let mut list = vec![(b"refs/heads/main".to_vec(), RefTarget::Object(commit.to_owned()))];
        if has_tag {
            list.push((b"refs/tags/v1".to_vec(), RefTarget::Object(self.tag.clone())));
        }
        let text = RefSnapshot { head: head.clone(), list }.to_text();
        let repository = RepositoryId(number);
        ForkRequest {
            identity: ReplicaIdentity { repository, ..identity(self.format, 1) },
            source: ID,
            head,
            refs: bytes::Bytes::from(text),
            base: None,
            fresh: spec(commit),
        }
    }

    /// Describes a fork with a branch for each commit, of a source whose default branch is `main`.
    fn branches(
        &self,
        number: i64,
        commits: &[&String],
        earlier: Option<&BaseSpec>,
    ) -> ForkRequest {
        let mut list = Vec::new();
        for (index, &commit) in commits.iter().enumerate() {
            let name = format!("refs/heads/b{index}").into_bytes();
            list.push((name, RefTarget::Object(commit.clone())));
        }
        let head = RefTarget::Symbolic("refs/heads/b0".to_owned());
        let text = RefSnapshot { head: head.clone(), list }.to_text();
        let refs = bytes::Bytes::from(text);
        let base = earlier.cloned();
        ForkRequest { head, refs, base, ..self.request(number, &self.main, false) }
    }

    /// Describes a fork with all branches and the tag, and with `hidden` as one more branch.
    fn everything(&self, number: i64, main: &str) -> ForkRequest {
        let refs = [
            ("refs/heads/later", self.later.as_str()),
            ("refs/heads/main", main),
            ("refs/heads/secret", &self.hidden),
            ("refs/heads/side", &self.side),
            ("refs/tags/v1", &self.tag),
        ];
        let list = refs.map(|(name, id)| (name.into(), RefTarget::Object(id.to_owned()))).to_vec();
        let request = self.request(number, main, false);
        let refs = RefSnapshot { head: request.head.clone(), list }.to_text().into();
        ForkRequest { refs, ..request }
    }

    /// Adds a commit with one file to the parent.
    fn commit(&self, content: &[u8], parent: &str) -> String {
        let run = |arguments: &[&str], input: &[u8]| {
            String::from_utf8(git(&self.path(ID.0), arguments, input)).unwrap().trim().to_owned()
        };
        let blob = run(&["hash-object", "-w", "--stdin"], content);
        let tree = run(&["mktree"], format!("100644 blob {blob}\tfile\n").as_bytes());
        run(&["commit-tree", "-m", "next", "-p", parent, &tree], b"")
    }

    async fn try_fork(&self, request: &ForkRequest) -> Result<ForkResponse, RpcError> {
        repair::fork(&self.server.store, request, None, &operation_context()).await
    }

    /// Forks, and asserts that the replica is sound and holds only what its refs reach.
    async fn fork(&self, request: ForkRequest) -> ForkResponse {
        let response = self.try_fork(&request).await.unwrap();
        let path = self.path(request.identity.repository.0);
        git(&path, &["fsck", "--full"], b"");
        let list = |arguments: &[&str]| -> BTreeSet<String> {
            let output = String::from_utf8(git(&path, arguments, b"")).unwrap();
            output.lines().map(str::to_owned).collect()
        };
        assert_eq!(
            list(&["cat-file", "--batch-all-objects", "--batch-check=%(objectname)"]),
            list(&["rev-list", "--all", "--objects", "--no-object-names"])
        );
        response
    }

    fn path(&self, number: i64) -> PathBuf {
        self.server.store.layout.repository(RepositoryId(number))
    }

    fn base_pack(&self, number: i64) -> PathBuf {
        let base = base::of_replica(&self.path(number), self.format).unwrap().unwrap();
        self.path(number).join(base::pack_file(&base.pack, "pack"))
    }

    fn packs(&self, number: i64) -> Vec<PathBuf> {
        let directory = self.path(number).join("objects/pack");
        let names = disk::list_names(&directory).unwrap();
        let paths = names.iter().map(|name| directory.join(name));
        paths.filter(|path| path.extension().unwrap() == "pack").collect()
    }

    fn entries(&self) -> usize {
        disk::list_names_if_exists(&self.server.store.layout.bases()).unwrap().len()
    }
}

fn spec(commit: &str) -> Option<BaseSpec> {
    BaseSpec::new(ID, [commit.to_owned()])
}

fn links(path: &Path) -> u64 {
    fs::metadata(path).unwrap().nlink()
}

/// Flips a bit in the middle of a file, and keeps its time.
fn flip_bit(path: &Path) {
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
    let file = File::options().read(true).write(true).open(path).unwrap();
    let before = file.metadata().unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, before.len() / 2).unwrap();
    file.write_all_at(&[byte[0] ^ 1], before.len() / 2).unwrap();
    file.set_modified(before.modified().unwrap()).unwrap();
}

#[tokio::test]
async fn a_warm_fork_links_every_object_file_and_runs_no_git() {
    for format in [ObjectFormat::Sha1, ObjectFormat::Sha256] {
        let family = Family::new(format).await;
        let first = family.fork(family.request(1, &family.main, true)).await;
        let started = family.server.store.git.started();
        let request = ForkRequest { base: first.base, ..family.request(2, &family.main, true) };
        let second = family.fork(request.clone()).await;
        assert_eq!(family.server.store.git.started(), started);
        assert_eq!(second.base, spec(&family.main));
        assert!(!second.existed && family.fork(request).await.existed);

        let path = family.path(2);
        let base = base::of_replica(&path, format).unwrap().unwrap();
        assert_eq!(base.files.len(), 6, "{base:?}");
        assert!(base.files.iter().all(|file| links(&path.join(file)) == 3));
        assert_eq!(family.packs(2).iter().map(|pack| links(pack)).collect::<Vec<_>>(), [3, 3]);
        assert_eq!(second.pack_stats.base.map(|shared| shared.id), Some(base.id));
        let packed_refs = fs::read_to_string(path.join("packed-refs")).unwrap();
        assert!(packed_refs.contains(&format!("^{}", family.main)), "{packed_refs}");
        assert!(family.server.staging_is_empty());
    }
}

#[tokio::test]
async fn a_first_fork_links_the_main_pack_if_it_reaches_all_of_it() {
    for format in [ObjectFormat::Sha1, ObjectFormat::Sha256] {
        let family = Family::new(format).await;
        let Family { main, side, later, hidden, tag, .. } = &family;
        let main_pack = &family.packs(ID.0)[0];
        // One lacks a commit, and the other only the tag.
        family.fork(family.request(1, main, true)).await;
        family.fork(family.branches(2, &[main, side, later, hidden], None)).await;
        assert_eq!(links(main_pack), 1);

        // The parent's commit-graph knows a commit that the fork does not get.
        let unshared = family.commit(b"unshared", main);
        git(&family.path(ID.0), &["update-ref", "refs/hidden/two", &unshared], b"");
        git(&family.path(ID.0), &["commit-graph", "write", "--reachable", "--changed-paths"], b"");
        let pushed = family.commit(b"pushed", main);
        let first = family.fork(family.everything(3, &pushed)).await;
        assert_eq!(first.base, BaseSpec::new(ID, [side, later, hidden, tag].map(String::clone)));
        assert!(first.pack_stats.indexed);
        assert_eq!(links(main_pack), 3);
        git(&family.path(3), &["commit-graph", "verify"], b"");
        let graph = fs::read(family.path(3).join(base::COMMIT_GRAPH)).unwrap();
        let unshared = trued_pack::ObjectId::from_hex(unshared.as_bytes()).unwrap();
        assert!(graph.windows(format.hex_len() / 2).all(|bytes| bytes != unshared.as_slice()));
        let packed_refs = fs::read_to_string(family.path(3).join("packed-refs")).unwrap();
        assert!(packed_refs.contains(&format!("^{main}")), "{packed_refs}");

        let base = first.base.clone();
        assert_eq!(
            family.fork(ForkRequest { base, ..family.everything(4, main) }).await.base,
            first.base
        );
        let without_tag = family.branches(5, &[main, side, later, hidden], first.base.as_ref());
        assert_ne!(family.fork(without_tag).await.base, first.base);
        assert_eq!(links(main_pack), 4);
    }
}

#[tokio::test]
async fn a_corrupt_main_pack_is_not_linked() {
    let family = Family::new(ObjectFormat::Sha1).await;
    flip_bit(&family.packs(ID.0)[0]);
    let error = family.try_fork(&family.everything(1, &family.main)).await.unwrap_err();
    assert_eq!(error.code, RpcErrorCode::SourceFailed);
    assert!(family.server.store.inventory.is_flagged(ID));
    assert_eq!(family.entries(), 0);
}

#[tokio::test]
async fn a_purge_removes_a_tag_from_whichever_relative_has_deleted_it() {
    for (purged, other) in [(1, ID.0), (ID.0, 1)] {
        let family = Family::new(ObjectFormat::Sha1).await;
        family.fork(family.everything(1, &family.main)).await;
        git(&family.path(purged), &["update-ref", "-d", "refs/tags/v1"], b"");
        let request = PruneRequest { keep: Some(Vec::new()) };
        let store = &family.server.store;
        repair::prune(store, RepositoryId(purged), &request, &operation_context()).await.unwrap();
        let has_tag = |id| try_git(&family.path(id), &["cat-file", "-e", &family.tag], b"").0;
        assert_eq!([purged, other].map(has_tag), [Some(1), Some(0)]);
        git(&family.path(other), &["fsck", "--full"], b"");
    }
}

#[tokio::test]
async fn a_scrub_finds_damage_that_the_checksums_of_a_base_cover() {
    let family = Family::new(ObjectFormat::Sha1).await;
    // The CRC of the last object precedes the offsets and the two checksums.
    let index = family.packs(ID.0)[0].with_extension("idx");
    let mut bytes = fs::read(&index).unwrap();
    let objects = (bytes.len() - 8 - 1024 - 40) / 28;
    bytes.truncate(bytes.len() - 20);
    let crc = bytes.len() - 20 - 4 * objects - 1;
    bytes[crc] ^= 1;
    bytes.extend(<sha1::Sha1 as sha1::Digest>::digest(&bytes));
    fs::remove_file(&index).unwrap();
    fs::write(&index, bytes).unwrap();
    for number in [1, 2] {
        family.try_fork(&family.everything(number, &family.main)).await.unwrap();
    }

    let store = &family.server.store;
    let work = operation_context();
    let scrub = repair::scrub(store, RepositoryId(1), &work);
    assert!(Box::pin(scrub).await.unwrap().problem.is_some());
    assert!(store.inventory.is_known_corrupt(RepositoryId(2)));
    assert_eq!(family.entries(), 0);
}

#[tokio::test]
async fn a_scrub_of_the_parent_flags_the_forks_that_link_its_corrupt_pack() {
    let family = Family::new(ObjectFormat::Sha1).await;
    family.fork(family.everything(1, &family.main)).await;
    flip_bit(&family.packs(ID.0)[0]);
    let store = &family.server.store;
    let scrubbed = Box::pin(repair::scrub(store, ID, &operation_context())).await.unwrap();
    assert!(scrubbed.problem.is_some());
    assert!(store.inventory.is_flagged(RepositoryId(1)));
}

#[tokio::test]
async fn a_main_pack_does_not_displace_the_base_that_other_fileservers_have() {
    let family = Family::new(ObjectFormat::Sha1).await;
    let base = spec(&family.main);
    let request = ForkRequest { base: base.clone(), ..family.everything(1, &family.main) };
    assert_eq!(family.fork(request).await.base, base);
}

#[tokio::test]
async fn a_purge_of_a_repacked_parent_removes_the_base_that_was_its_main_pack() {
    let family = Family::new(ObjectFormat::Sha1).await;
    let store = &family.server.store;
    let target = PurgeTarget::Active { reason: "removed".to_owned() };
    let request = PurgeRequest { target, version: None, keeps_lfs_objects: false };
    family.fork(family.everything(1, &family.main)).await;
    repair::purge(store, RepositoryId(1), &request).await.unwrap();
    assert_eq!(family.entries(), 1);

    family.commit(b"a reason to repack", &family.main);
    family.server.repack().await;
    repair::purge(store, ID, &request).await.unwrap();
    assert_eq!(family.entries(), 0);
}

#[tokio::test]
async fn an_earlier_base_is_linked_only_if_the_refs_reach_it() {
    let family = Family::new(ObjectFormat::Sha1).await;
    family.fork(family.request(1, &family.hidden, false)).await;
    let missing = "1".repeat(40);
    for (number, commit, earlier, linked) in [
        (2, &family.main, &family.hidden, &family.main),
        (3, &family.later, &family.main, &family.main),
        (4, &family.side, &family.main, &family.main),
        (5, &family.side, &family.later, &family.side),
        (6, &family.main, &family.tag, &family.main),
        (7, &family.main, &missing, &family.main),
    ] {
        let request = ForkRequest { base: spec(earlier), ..family.request(number, commit, false) };
        assert_eq!(family.fork(request).await.base, spec(linked), "{number}");
    }
    let copy = ForkRequest { fresh: None, ..family.request(8, &family.side, true) };
    assert_eq!(family.fork(copy).await.base, None);
}

#[tokio::test]
async fn a_base_outlasts_the_topic_branches_of_the_parent() {
    let family = Family::new(ObjectFormat::Sha1).await;
    let Family { main, side, later, .. } = &family;
    let base = family.fork(family.branches(1, &[main, side, later], None)).await.base;
    assert_eq!(base, spec(main));

    // `later` is deleted, and then `side` is amended.
    let amended = family.commit(b"amended", main);
    for (number, topic) in [(2, side), (3, &amended)] {
        let request = family.branches(number, &[main, topic], base.as_ref());
        assert_eq!(family.fork(request).await.base, base);
    }
    assert_eq!(family.entries(), 1);
}

#[tokio::test]
async fn forks_of_different_branches_share_the_history_of_the_default_branch() {
    let family = Family::new(ObjectFormat::Sha256).await;
    let Family { main, side, later, hidden, .. } = &family;
    // The default branch has moved on to a commit that no fork may get.
    let fresh = spec(hidden);
    for (number, commit) in [(1, side), (2, later), (3, main)] {
        let request = family.branches(number, &[commit], None);
        let request = ForkRequest { fresh: fresh.clone(), ..request };
        assert_eq!(family.fork(request).await.base, spec(main), "{number}");
    }
    assert_eq!(family.entries(), 1);

    let started = family.server.store.git.started();
    family.fork(ForkRequest { fresh, ..family.branches(4, &[side], spec(main).as_ref()) }).await;
    assert_eq!(family.server.store.git.started(), started);
}

#[tokio::test]
async fn a_heavy_branch_joins_the_base_without_the_topics_on_it() {
    let family = Family::new(ObjectFormat::Sha1).await;
    let Family { main, side, .. } = &family;
    let heavy = family.commit(&vec![0; 17 << 20], main);
    let topic = family.commit(b"topic", &heavy);
    let request = family.branches(1, &[main, side, &topic], spec(main).as_ref());
    let base = family.fork(request).await.base;
    assert_eq!(base, BaseSpec::new(ID, [main.clone(), heavy.clone()]));

    let request = family.branches(2, &[main, &heavy, &family.later], base.as_ref());
    assert_eq!(family.fork(request).await.base, base);
    assert_eq!(family.entries(), 1);
}

#[tokio::test]
async fn concurrent_forks_build_one_base() {
    let family = Family::new(ObjectFormat::Sha1).await;
    let forks = (1..=4).map(|number| family.fork(family.request(number, &family.main, false)));
    futures::future::join_all(forks).await;
    assert_eq!(links(&family.base_pack(1)), 5);
}

#[tokio::test]
async fn a_fork_that_waits_for_a_build_gives_up_its_permit() {
    let family = Family::new(ObjectFormat::Sha1).await;
    let store = &family.server.store;
    let request = family.request(1, &family.main, false);
    let build = store.bases.lock(spec(&family.main).unwrap().id(family.format)).await;
    let permits = Arc::new(tokio::sync::Semaphore::new(1));
    let permit = Arc::clone(&permits).try_acquire_owned().ok();
    let work = operation_context();
    let fork = Box::pin(repair::fork(store, &request, permit, &work));
    let finish_build = async {
        drop(permits.acquire().await.unwrap());
        drop(build);
    };
    futures::future::join(fork, finish_build).await.0.unwrap();
}

#[tokio::test]
async fn a_small_source_is_copied() {
    let mut family = Family::new(ObjectFormat::Sha1).await;
    let origin = Origin::new(ObjectFormat::Sha1);
    family.server = TestFileserver::start("fs2").await;
    family.server.import(&origin).await.unwrap();
    let old = origin.git(&["rev-parse", "old"], b"");
    assert_eq!(family.fork(family.request(1, &old, false)).await.base, None);
    assert_eq!(family.entries(), 0);
}

#[tokio::test]
async fn a_failed_fork_leaves_nothing() {
    let family = Family::new(ObjectFormat::Sha1).await;
    let good = family.request(1, &family.main, false);
    flip_bit(&family.packs(ID.0)[0]);
    for (request, code) in [
        (ForkRequest { source: RepositoryId(9), ..good.clone() }, RpcErrorCode::NotFound),
        (ForkRequest { fresh: spec("--all"), ..good.clone() }, RpcErrorCode::BadRequest),
        (ForkRequest { base: spec("--all"), ..good.clone() }, RpcErrorCode::BadRequest),
        (family.request(1, &"1".repeat(40), false), RpcErrorCode::SourceFailed),
        (good, RpcErrorCode::SourceFailed),
    ] {
        assert_eq!(family.try_fork(&request).await.unwrap_err().code, code, "{request:?}");
        assert!(!family.path(1).exists() && family.server.staging_is_empty());
        assert_eq!(family.entries(), 0);
    }
}

#[tokio::test]
async fn changed_evicted_and_corrupt_files_are_not_linked_again() {
    let family = Family::new(ObjectFormat::Sha1).await;
    let fork = |number| family.fork(family.request(number, &family.main, true));
    let id = fork(1).await.pack_stats.base.unwrap().id;
    File::open(family.base_pack(1)).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    fork(2).await;
    family.server.store.bases.evict(id).unwrap();
    fork(3).await;
    assert_eq!([1, 2, 3].map(|number| links(&family.base_pack(number))), [1, 1, 2]);

    let top_up = family.packs(3).into_iter().find(|pack| *pack != family.base_pack(3)).unwrap();
    flip_bit(&top_up);
    fork(4).await;
    assert_eq!([links(&top_up), links(&family.base_pack(4))], [1, 3]);

    fs::write(family.base_pack(1).with_extension("keep"), "{}").unwrap();
    assert_eq!(base::of_replica(&family.path(1), family.format).unwrap(), None);
}

#[tokio::test]
async fn a_new_fork_does_not_link_a_base_that_has_rotted_since_the_last_one() {
    let family = Family::new(ObjectFormat::Sha1).await;
    let fork = |number| family.fork(family.request(number, &family.main, true));
    fork(1).await;
    fork(2).await;
    flip_bit(&family.base_pack(1));
    fork(3).await;
    git(&family.path(3), &["fsck", "--full"], b"");
    let inventory = &family.server.store.inventory;
    let corrupt = [1, 2, 3].map(|number| inventory.is_known_corrupt(RepositoryId(number)));
    assert_eq!(corrupt, [true, true, false]);
}

#[tokio::test]
async fn only_entries_that_no_replica_links_are_removed() {
    let family = Family::new(ObjectFormat::Sha1).await;
    let cache = &family.server.store.bases;
    let now = || disk::system_time(trued_runtime::clock::now());
    let next_week = now() + Duration::from_hours(7 * 24);
    family.fork(family.request(1, &family.main, false)).await;
    family.fork(family.request(2, &family.main, true)).await;
    cache.forget_source(ID).unwrap();
    assert_eq!(cache.collect(next_week, true).unwrap(), 0);

    fs::remove_dir_all(family.path(2)).unwrap();
    assert_eq!(cache.collect(now(), false).unwrap(), 0);
    assert_eq!(cache.collect(next_week, false).unwrap(), 1, "the top-up");
    assert_eq!(family.entries(), 1);
    fs::remove_dir_all(family.path(1)).unwrap();
    cache.forget_source(RepositoryId(1)).unwrap();
    assert_eq!(family.entries(), 0);
    assert!(family.server.staging_is_empty());
}

#[tokio::test]
async fn a_repack_that_finds_a_corrupt_top_up_flags_the_siblings() {
    let family = Family::new(ObjectFormat::Sha1).await;
    for number in [1, 2] {
        family.fork(family.request(number, &family.main, true)).await;
    }
    git(&family.path(1), &["hash-object", "-w", "--stdin"], b"a reason to repack");
    let top_up = family.packs(1).into_iter().find(|pack| *pack != family.base_pack(1)).unwrap();
    flip_bit(&top_up);

    let store = &family.server.store;
    let repacked =
        repair::repack(store, RepositoryId(1), RepackQuery::default(), &operation_context()).await;
    assert_eq!(repacked.unwrap_err().code, RpcErrorCode::Corrupt);
    assert!(store.inventory.is_flagged(RepositoryId(2)));
    assert_eq!(family.entries(), 1, "the base is not at fault");
}

#[tokio::test]
async fn only_the_first_purge_visits_the_entries_of_other_repositories() {
    let family = Family::new(ObjectFormat::Sha1).await;
    let store = &family.server.store;
    let target = PurgeTarget::Active { reason: "removed".to_owned() };
    let request = PurgeRequest { target, version: None, keeps_lfs_objects: false };
    for remaining in [0, 1] {
        family.fork(family.request(1, &family.main, true)).await;
        family.fork(family.request(2 + remaining, &family.side, false)).await;
        fs::remove_dir_all(family.path(2 + remaining)).unwrap();
        assert_eq!(family.entries(), 2);
        repair::purge(store, RepositoryId(1), &request).await.unwrap();
        assert_eq!(i64::try_from(family.entries()).unwrap(), remaining);
    }
}

#[tokio::test]
async fn a_retry_ignores_what_a_crash_left() {
    let family = Family::new(ObjectFormat::Sha1).await;
    let layout = &family.server.store.layout;
    // The agent stopped before it published a fork with other refs.
    family.fork(family.request(1, &family.hidden, false)).await;
    fs::rename(family.path(1), layout.staging().join("1-fork.git")).unwrap();
    let id = family.fork(family.request(1, &family.main, false)).await.pack_stats.base.unwrap().id;

    fs::write(layout.base(id).join("record"), "").unwrap();
    family.fork(family.request(2, &family.main, false)).await;
    assert_eq!([1, 2].map(|number| links(&family.base_pack(number))), [1, 2]);
}
