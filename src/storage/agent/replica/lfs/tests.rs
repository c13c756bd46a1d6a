use std::collections::BTreeSet;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use bytes::Bytes;
use trued_git::Git;
use trued_model::digest::Digest;
use trued_model::lfs::LfsObject;
use trued_model::rng::Rng;

use super::*;
use crate::replica::store::ReplicaStore;
use crate::testing::{create_repository, credentials};

const ID: RepositoryId = RepositoryId(7);
const BLOCK: usize = 256 << 10;

struct Fixture {
    store: ReplicaStore,
    _root: tempfile::TempDir,
}

fn content(length: usize) -> Vec<u8> {
    (0..u32::MAX).flat_map(u32::to_be_bytes).take(length).collect()
}

fn object(content: &[u8]) -> LfsObject {
    let Digest { sha256, size } = Digest::of(content);
    LfsObject { oid: sha256, size }
}

impl Fixture {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let layout = RootLayout::new(root.path());
        create_repository(&layout.repository(ID));
        fs::create_dir(layout.staging()).unwrap();
        let git = Git::find(root.path()).unwrap();
        let store = ReplicaStore::new(layout, git, &credentials("fleet", "alpha"), None).unwrap();
        Self { store, _root: root }
    }

    /// Sends `content` in chunks that end anywhere within a block.
    async fn upload(
        &self,
        object: LfsObject,
        content: &[u8],
    ) -> Result<Option<UploadReceipt>, RpcError> {
        let chunks = content.chunks(100_003).map(|chunk| Ok(Bytes::copy_from_slice(chunk)));
        let staged = self.store.stage_lfs(object)?;
        self.store.lfs.install(ID, staged.receive(&mut futures::stream::iter(chunks)).await?)
    }

    /// Returns what is sent before the end or an error.
    fn download(&self, object: LfsObject, offset: usize) -> Vec<u8> {
        let mut sent = Vec::new();
        let opened = BlockReader::open(Arc::clone(&self.store.lfs), ID, object, offset as u64);
        let Ok(mut reader) = opened else { return sent };
        while !reader.is_at_end()
            && let Ok(block) = reader.read()
        {
            sent.extend(block);
        }
        sent
    }

    fn states(&self) -> Vec<CopyState> {
        let copies = self.store.lfs.list(ID, &LfsSelection::All).unwrap();
        copies.into_iter().map(|copy| copy.state).collect()
    }

    fn check(&self, object: LfsObject) -> CopyState {
        self.store.lfs.check(ID, object.oid, &mut |_| Ok(())).unwrap().unwrap().state
    }
}

#[tokio::test]
async fn a_download_ends_before_the_block_with_a_flipped_bit() {
    let rng = Rng::new(1);
    let pick = |below: usize| usize::try_from(rng.next() % below as u64).unwrap();
    for length in [1, BLOCK - 1, BLOCK, BLOCK + 1, 2 * BLOCK, 3 * BLOCK + 17] {
        let fixture = Fixture::new();
        let content = content(length);
        let object = object(&content);
        fixture.upload(object, &content).await.unwrap();
        let offset = pick(length);
        assert!(fixture.download(object, offset) == content[offset..], "{length} from {offset}");

        let flipped = pick(length);
        let file =
            File::options().write(true).open(fixture.store.lfs.path(ID, object.oid)).unwrap();
        file.write_all_at(&[content[flipped] ^ 1], flipped as u64).unwrap();
        state::store(&file, CopyState::Intact).unwrap();
        let verified = flipped / BLOCK * BLOCK;
        assert!(fixture.download(object, 0) == content[..verified], "{length} at {flipped}");
        assert_eq!(fixture.states(), [CopyState::Unverified]);
        assert_eq!(fixture.check(object), CopyState::Corrupt);
        assert_eq!(fixture.states(), [CopyState::Corrupt]);
    }
}

#[tokio::test]
async fn a_check_restores_the_checksums_of_an_intact_copy() {
    let fixture = Fixture::new();
    let content = content(2 * BLOCK);
    let object = object(&content);
    fixture.upload(object, &content).await.unwrap();
    fs::remove_file(sums_path(&fixture.store.lfs.path(ID, object.oid))).unwrap();
    assert!(fixture.download(object, 0).is_empty());
    assert_eq!(fixture.check(object), CopyState::Intact);
    assert!(fixture.download(object, 0) == content);
}

#[tokio::test]
async fn wrong_content_leaves_nothing_behind() {
    let fixture = Fixture::new();
    let right = content(3 * BLOCK);
    for wrong in [content(3 * BLOCK - 1), content(3 * BLOCK + 1), vec![0; 3 * BLOCK]] {
        let error = fixture.upload(object(&right), &wrong).await.unwrap_err();
        assert_eq!(error.code, RpcErrorCode::Rejected, "{error}");
    }
    assert_eq!(disk::list_names(&fixture.store.layout.staging()).unwrap(), [""; 0]);
    assert_eq!(fixture.states(), []);
}

#[tokio::test]
async fn a_failed_upload_discards_only_its_own_copy() {
    let fixture = Fixture::new();
    let lfs = &fixture.store.lfs;
    let first = fixture.upload(object(b"a"), b"a").await.unwrap().unwrap();
    assert_eq!(fixture.upload(object(b"a"), b"a").await.unwrap(), None);
    lfs.discard(ID, first).unwrap();
    let only = fixture.upload(object(b"b"), b"b").await.unwrap().unwrap();
    lfs.discard(ID, only).unwrap();
    assert_eq!(fixture.download(object(b"a"), 0), b"a");
    assert_eq!(fixture.states(), [CopyState::Intact]);
}

#[tokio::test]
async fn a_copy_that_a_fork_links_takes_space_once() {
    let fixture = Fixture::new();
    let ReplicaStore { lfs, layout, inventory, .. } = &fixture.store;
    let content = content(1_000);
    fixture.upload(object(&content), &content).await.unwrap();
    assert_eq!(inventory.used(), ByteSize::new(1_000));

    let fork = RepositoryId(8);
    create_repository(&layout.repository(fork));
    let oid = object(&content).oid;
    assert_eq!(lfs.link(ID, fork, vec![oid, object(b"absent").oid]).unwrap(), [oid]);
    watcher::round(lfs, &watcher::Counts::new(), &mut BTreeSet::new(), Duration::ZERO)
        .await
        .unwrap();
    assert_eq!(inventory.used(), ByteSize::new(1_000));

    assert_eq!(lfs.delete_all(fork).unwrap(), ByteSize::ZERO, "its replica is still there");
    assert!(lfs.path(fork, oid).exists());
}
