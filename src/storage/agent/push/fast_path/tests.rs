//! Tests for which pushes are staged without git, and for when their checks are repeated.

use crate::push::{self, StagedObjects, Staging};
use crate::testing::fileserver::{ID, Origin, TestFileserver, git, operation_context};
use crate::testing::pack_files;
use crate::{repair, replica};
use std::fs;
use trued_model::checksum::RefTarget;
use trued_model::fleet::ObjectFormat::{self, Sha1, Sha256};
use trued_model::wire::RpcErrorCode;
use trued_model::wire::push::{
    Ancestry, IngestRequest, IngestResult, PrepareRequest, RefCommand, RefMove, RefName,
};
use trued_model::wire::query::IndexRole;
use trued_model::wire::query::RepackQuery;

struct Fixture {
    origin: Origin,
    fileserver: TestFileserver,
    main: String,
}

impl Fixture {
    async fn new(format: ObjectFormat) -> Self {
        let origin = Origin::new(format);
        let fileserver = TestFileserver::start("fs1").await;
        fileserver.import(&origin).await.unwrap();
        let main = origin.git(&["rev-parse", "main"], b"");
        Self { origin, fileserver, main }
    }

    fn pack(&self, new: &str, old: &str) -> Vec<u8> {
        let arguments = ["pack-objects", "-q", "--revs", "--thin", "--stdout"];
        git(&self.origin.path, &arguments, format!("{new}\n^{old}\n").as_bytes())
    }

    /// Moves `main` to `new`.
    fn prepare_request(&self, new: &str) -> PrepareRequest {
        let commands = vec![RefCommand {
            name: RefName(b"refs/heads/main".to_vec()),
            old: Some(RefTarget::Object(self.main.clone())),
            new: Some(RefTarget::Object(new.to_owned())),
        }];
        PrepareRequest { base_version: 1, commands, ..PrepareRequest::default() }
    }

    /// Stages an update of one ref, and asserts whether that starts git.
    async fn ingest(
        &self,
        new: Option<&str>,
        pack: &[u8],
        needs_git: bool,
    ) -> (StagedObjects, IngestResult) {
        let store = &self.fileserver.store;
        let command = RefCommand {
            name: RefName(b"refs/heads/main".to_vec()),
            old: Some(RefTarget::Object(self.main.clone())),
            new: new.map(|oid| RefTarget::Object(oid.to_owned())),
        };
        let request = IngestRequest { commands: vec![command], ..IngestRequest::default() };
        let started = store.git.started();
        let work = operation_context();
        let (staged, result) =
            push::ingest(store, ID, "1-1", &request, pack, IndexRole::Lead, &work).await.unwrap();
        assert_eq!(store.git.started() > started, needs_git);
        assert_eq!(result.bytes.as_usize(), pack.len());
        (staged, result)
    }
}

#[tokio::test]
async fn small_push_is_staged_without_git() {
    for format in [Sha1, Sha256] {
        let fixture = Fixture::new(format).await;
        let new = fixture.origin.commit("three", Some(&fixture.main));
        let pack = fixture.pack(&new, &fixture.main);
        let (staged, result) = fixture.ingest(Some(&new), &pack, false).await;
        assert!(result.objects == 3 && result.rejected.is_empty(), "{result:?}");

        assert!(fixture.fileserver.staging_is_empty(), "only git needs files");
        let directory = staged.objects().directory().await.unwrap().unwrap();
        let files = fs::read_dir(directory.join("pack")).unwrap();
        let files: Vec<_> = files.map(|file| file.unwrap().path()).collect();
        assert_eq!(files.len(), 2);
        for file in files {
            git(&fixture.origin.path, &["verify-pack", file.to_str().unwrap()], b"");
        }
        drop(staged);
        assert!(fixture.fileserver.staging_is_empty());
    }
}

#[tokio::test]
async fn ancestry_needs_git_only_for_unusual_moves() {
    for format in [Sha1, Sha256] {
        let fixture = Fixture::new(format).await;
        let origin = &fixture.origin;
        let store = &fixture.fileserver.store;
        let main = &fixture.main;
        let first = origin.commit("three", Some(main));
        let new = origin.commit("four", Some(&first));
        let pack = fixture.pack(&new, main);
        let tree = origin.git(&["rev-parse", "main^{tree}"], b"");
        let missing = "1".repeat(main.len());
        for (from, to, expected, needs_git) in [
            (main, &new, Ancestry::FastForward, false),
            (&new, main, Ancestry::Forced, false),
            (main, &tree, Ancestry::Forced, true),
            (&missing, &new, Ancestry::Unknown, true),
            (&"--all".to_owned(), &new, Ancestry::Unknown, false),
        ] {
            let command = RefCommand {
                name: RefName(b"refs/heads/main".to_vec()),
                old: Some(RefTarget::Object(main.clone())),
                new: Some(RefTarget::Object(new.clone())),
            };
            let moves = vec![RefMove { old: from.clone(), new: to.clone() }];
            let request =
                IngestRequest { commands: vec![command], moves, ..IngestRequest::default() };
            let started = store.git.started();
            let work = operation_context();
            let (_, result) =
                push::ingest(store, ID, "1-1", &request, pack.as_slice(), IndexRole::Lead, &work)
                    .await
                    .unwrap();
            assert_eq!(result.ancestry, [expected], "{from} {to}");
            assert_eq!(result.rejected, []);
            assert_eq!(store.git.started() > started, needs_git, "{from} {to}");
        }
        assert_eq!(["push", "ancestry"].map(|task| store.pack_checker.completed(task)), [5, 0]);
    }
}

#[tokio::test]
async fn checker_decides_the_ancestry_of_a_push_that_git_received() {
    let fixture = Fixture::new(Sha1).await;
    let main = &fixture.main;
    let new = fixture.origin.commit("three", Some(main));
    // The fast path does not take this many commands.
    let create = |number: u32| RefCommand {
        name: RefName(format!("refs/heads/new-{number}").into_bytes()),
        old: None,
        new: Some(RefTarget::Object(new.clone())),
    };
    let commands = (0..=1_000).map(create).collect();
    let moves = vec![RefMove { old: main.clone(), new: new.clone() }];
    let request = IngestRequest { commands, moves, ..IngestRequest::default() };
    let pack = fixture.pack(&new, main);
    let store = &fixture.fileserver.store;
    let work = operation_context();
    let (_, result) =
        push::ingest(store, ID, "1-1", &request, pack.as_slice(), IndexRole::Lead, &work)
            .await
            .unwrap();
    assert_eq!(result.ancestry, [Ancestry::FastForward]);
    assert_eq!(["push", "ancestry"].map(|task| store.pack_checker.completed(task)), [0, 1]);
}

#[tokio::test]
async fn git_decides_the_ancestry_of_a_tag() {
    let fixture = Fixture::new(Sha1).await;
    let main = &fixture.main;
    let commit = fixture.origin.commit("three", Some(main));
    fixture.origin.git(&["tag", "-m", "release", "release", &commit], b"");
    let new = fixture.origin.git(&["rev-parse", "release"], b"");
    let side = fixture.origin.commit("side", Some(main));
    let replica = fixture.fileserver.path();
    git(&replica, &["index-pack", "--stdin", "--fix-thin"], &fixture.pack(&side, main));

    let command = RefCommand {
        name: RefName(b"refs/tags/release".to_vec()),
        old: None,
        new: Some(RefTarget::Object(new.clone())),
    };
    let moves = [main.clone(), side].map(|old| RefMove { old, new: new.clone() }).to_vec();
    let request = IngestRequest { commands: vec![command], moves, ..IngestRequest::default() };
    let pack = fixture.pack(&new, main);
    let store = &fixture.fileserver.store;
    let work = operation_context();
    let (_, result) =
        push::ingest(store, ID, "1-1", &request, pack.as_slice(), IndexRole::Lead, &work)
            .await
            .unwrap();
    assert_eq!(result.ancestry, [Ancestry::FastForward, Ancestry::Forced]);
}

#[tokio::test]
async fn push_without_objects_needs_neither_git_nor_a_directory() {
    let fixture = Fixture::new(Sha1).await;
    let parent = fixture.origin.git(&["rev-parse", "main^"], b"");
    let empty = fixture.pack(&parent, &parent);
    for (new, pack) in [(None, Vec::new()), (Some(parent.as_str()), empty)] {
        let (staged, result) = fixture.ingest(new, &pack, false).await;
        assert!(result.objects == 0 && result.rejected.is_empty(), "{result:?}");
        assert!(
            matches!(staged.objects(), Staging::Empty) && fixture.fileserver.staging_is_empty()
        );
    }
}

#[tokio::test]
async fn push_that_builds_on_another_branch_needs_no_git() {
    let fixture = Fixture::new(Sha1).await;
    let replica = fixture.fileserver.path();
    let topic = fixture.origin.commit("topic", Some(&fixture.main));
    git(&replica, &["index-pack", "--stdin", "--fix-thin"], &fixture.pack(&topic, &fixture.main));
    git(&replica, &["update-ref", "refs/heads/topic", &topic], b"");
    fixture.fileserver.store.record_write(ID).await;
    let new = fixture.origin.commit("stacked", Some(&topic));
    let (_, result) = fixture.ingest(Some(&new), &fixture.pack(&new, &topic), false).await;
    assert_eq!(result.rejected, []);
}

#[tokio::test]
async fn git_receives_the_same_bytes_if_a_pack_is_large_or_declined() {
    let fixture = Fixture::new(Sha1).await;
    let origin = &fixture.origin;
    let mut noise = vec![0; 2 * trued_pack::MAX_PUSH_BYTES];
    blake3::Hasher::new().finalize_xof().fill(&mut noise);
    let blob = origin.git(&["hash-object", "-w", "--stdin"], &noise);
    let tree = origin.git(&["mktree"], format!("100644 blob {blob}\tnoise\n").as_bytes());
    let large = origin.git(&["commit-tree", "-m", "large", "-p", &fixture.main, &tree], b"");
    let (_, result) =
        fixture.ingest(Some(&large), &fixture.pack(&large, &fixture.main), true).await;
    assert!(result.objects == 3 && result.rejected.is_empty(), "{result:?}");

    let small = origin.commit("small", Some(&fixture.main));
    let missing = "1".repeat(40);
    let pack = fixture.pack(&small, &fixture.main);
    let (_, result) = fixture.ingest(Some(&missing), &pack, true).await;
    assert_eq!(result.objects, 3);
    assert_eq!(result.rejected[0].reason, "missing necessary objects");
}

#[tokio::test]
async fn prepare_rejects_an_object_that_a_replaced_replica_lacks() {
    let fixture = Fixture::new(Sha1).await;
    let origin = &fixture.origin;
    let store = &fixture.fileserver.store;
    let replica = fixture.fileserver.path();
    let new = origin.git(&["commit-tree", "-m", "loose", "-p", &fixture.main, "main^{tree}"], b"");
    let commit = git(&origin.path, &["cat-file", "commit", &new], b"");
    git(&replica, &["hash-object", "-w", "-t", "commit", "--stdin"], &commit);

    let commands = vec![RefCommand {
        name: RefName(b"refs/heads/main".to_vec()),
        old: Some(RefTarget::Object(fixture.main.clone())),
        new: Some(RefTarget::Object(new.clone())),
    }];
    let request = IngestRequest { commands: commands.clone(), ..IngestRequest::default() };
    let work = operation_context();
    let (staged, result) =
        push::ingest(store, ID, "1-1", &request, tokio::io::empty(), IndexRole::Lead, &work)
            .await
            .unwrap();
    assert_eq!(result.rejected, []);

    // A new copy need not have the unreachable commit.
    let (directory, file) = new.split_at(2);
    fs::remove_file(replica.join("objects").join(directory).join(file)).unwrap();
    store.pins.replica_replaced(ID);

    let request = PrepareRequest { base_version: 1, commands, ..PrepareRequest::default() };
    let mut batch = [staged];
    let prepared = push::prepare(store, ID, &mut batch, 1, &request, &work.cancel).await;
    let error = prepared.unwrap_err();
    assert_eq!(error.code, RpcErrorCode::Rejected);
    assert!(error.message.contains("missing necessary objects"), "{error}");
}

#[tokio::test]
async fn pack_in_memory_is_checked_again_after_objects_were_dropped() {
    for is_parent_gone in [false, true] {
        let fixture = Fixture::new(Sha1).await;
        let store = &fixture.fileserver.store;
        let replica = fixture.fileserver.path();
        let parent = fixture.origin.commit("unreachable", Some(&fixture.main));
        let stored = git(
            &replica,
            &["index-pack", "--stdin", "--fix-thin"],
            &fixture.pack(&parent, &fixture.main),
        );
        let stem = String::from_utf8(stored).unwrap().trim().replace('\t', "-");
        let new = fixture.origin.commit("child", Some(&parent));
        let pack = fixture.pack(&new, &parent);
        let (staged, _) = fixture.ingest(Some(&new), &pack, false).await;

        for extension in ["idx", "pack"].iter().filter(|_| is_parent_gone) {
            fs::remove_file(replica.join(format!("objects/pack/{stem}.{extension}"))).unwrap();
        }
        store.pins.delete(ID).await.unwrap().drops_objects();
        let request = fixture.prepare_request(&new);
        let cancel = operation_context().cancel;
        let prepared = push::prepare(store, ID, &mut [staged], 1, &request, &cancel).await;
        let refusal = prepared.err().map(|error| error.code);
        assert_eq!(refusal, is_parent_gone.then_some(RpcErrorCode::Rejected));
        assert!(fixture.fileserver.staging_is_empty());
    }
}

#[tokio::test]
async fn files_of_an_interrupted_install_neither_block_a_push_nor_survive_a_repack() {
    let fixture = Fixture::new(Sha1).await;
    let store = &fixture.fileserver.store;
    let replica = fixture.fileserver.path();
    for name in ["0_pack", "0_idx", "1_pack"] {
        fs::write(replica.join(format!("objects/pack/tmp_{name}.incoming")), "torn").unwrap();
    }
    let new = fixture.origin.commit("three", Some(&fixture.main));
    let (staged, _) = fixture.ingest(Some(&new), &fixture.pack(&new, &fixture.main), false).await;
    let request = fixture.prepare_request(&new);
    let work = operation_context();
    let prepared = push::prepare(store, ID, &mut [staged], 1, &request, &work.cancel).await;
    prepared.unwrap().0.unwrap().commit(store).await.unwrap();
    git(&replica, &["fsck", "--strict"], b"");
    for file in ["pack", "idx"].into_iter().flat_map(|kind| pack_files(&replica, kind)) {
        assert!(fs::metadata(&file).unwrap().permissions().readonly());
    }
    replica::sanitize::remove_temporary(&replica).unwrap();
    assert_eq!(pack_files(&replica, "incoming").len(), 1, "a push may be writing it");
    repair::repack(store, ID, RepackQuery::default(), &work).await.unwrap();
    assert_eq!(pack_files(&replica, "incoming").len(), 0);
}
