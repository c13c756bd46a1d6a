//! Tests of what happens around a response: rot, repacks, purges, slow readers and the caches.

use std::os::unix::fs::{FileExt as _, PermissionsExt as _};

use futures::StreamExt as _;
use trued_testkit::{secs, wait_until_async};

use super::history::History;
use super::*;

/// Exceeds every buffer between the packer and a reader.
const LARGE: usize = 3 << 20;

fn noise(seed: u8, len: usize) -> String {
    let mut bytes = vec![0; len / 2];
    blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut bytes);
    hex::encode(bytes)
}

/// Returns a server whose `main` has one file, and that commit.
async fn with_file(len: usize) -> (Server, Request) {
    let origin = Origin::empty(ObjectFormat::Sha1);
    let tip = origin.commit(&noise(0, len), None);
    origin.set_ref("refs/heads/main", &tip);
    (Server::import(&origin).await, Request::of(&tip))
}

fn pack_files(server: &Server, extension: &str) -> Vec<PathBuf> {
    let files = std::fs::read_dir(server.path().join("objects/pack")).unwrap();
    let files = files.map(|file| file.unwrap().path());
    files.filter(|file| file.extension().unwrap_or_default() == extension).collect()
}

fn flip_bit(path: &Path, offset: u64) {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o644)).unwrap();
    let file = std::fs::File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1 << (offset % 8)], offset).unwrap();
}

#[tokio::test]
async fn an_import_is_cloned_from_its_bitmap_without_recoding() {
    let origin = Origin::empty(ObjectFormat::Sha1);
    let content = noise(0, LARGE);
    let tip = origin.commit(&content, None);
    origin.set_ref("refs/heads/main", &tip);
    // Git would store the smaller file as a delta of this one.
    origin.set_ref("refs/pull/1/head", &origin.commit(&format!("{content} more"), Some(&tip)));
    let server = Server::import(&origin).await;
    assert_eq!((pack_files(&server, "pack").len(), pack_files(&server, "bitmap").len()), (1, 1));
    assert_eq!(server.pack(&Request::of(&tip)).await.len(), 3);
    assert_eq!(server.files.store.pack_checker.completed("recode"), 0);
}

#[tokio::test]
async fn a_stalled_reader_delays_nothing_and_outlives_its_pack() {
    let (server, request) = with_file(LARGE).await;
    let stalled = server.start(&request).await.unwrap();
    assert!(server.files.store.pack_checker.try_admit_read().is_some());

    let old = pack_files(&server, "pack");
    let next =
        text(&server.path(), &["commit-tree", "-m", "next", "-p", "main", "main^{tree}"], b"");
    git(&server.path(), &["update-ref", "refs/heads/main", &next], b"");
    assert_eq!(server.files.repack().await.pack_stats.old_packs, 0);
    assert!(!old[0].exists());
    let client = Origin::empty(server.format);
    assert_eq!(finish(stalled).await.unwrap().objects(&client.path, server.format).len(), 3);
}

#[tokio::test]
async fn a_purge_fails_a_response_in_progress() {
    let (server, request) = with_file(LARGE).await;
    let stalled = server.start(&request).await.unwrap();
    server.purge().await;
    assert!(finish(stalled).await.is_none());
}

#[tokio::test]
async fn a_rotten_entry_is_not_sent_and_flags_the_replica() {
    let (server, request) = with_file(20_000).await;
    flip_bit(&pack_files(&server, "pack")[0], 5_000);
    assert!(server.fetch(&request).await.is_none());
    assert!(server.files.store.inventory.is_known_corrupt(ID));
}

#[tokio::test]
async fn a_large_rotten_entry_is_noticed_even_if_the_client_leaves_before_its_end() {
    let (server, request) = with_file(LARGE).await;
    flip_bit(&pack_files(&server, "pack")[0], 5_000);
    let mut body = server.start(&request).await.unwrap().into_data_stream();
    body.next().await.unwrap().unwrap();
    assert!(!server.files.store.inventory.is_known_corrupt(ID));
    drop(body);
    let is_flagged = async || server.files.store.inventory.is_known_corrupt(ID);
    wait_until_async("the replica is flagged", secs(20), is_flagged).await;
}

#[tokio::test]
async fn no_flipped_bit_makes_the_packer_send_a_wrong_pack() {
    let mut history = History::new(1, ObjectFormat::Sha1);
    history.grow(40, false);
    let request = Request::of(&history.origin.git(&["rev-parse", "main"], b""));
    let client = Origin::empty(ObjectFormat::Sha1);
    let start = async || {
        let server = Server::import(&history.origin).await;
        server.files.repack().await;
        server
    };
    let mut server = start().await;
    let expected = server.pack(&request).await;
    for extension in ["pack", "idx", "rev", "bitmap"].repeat(20) {
        let file = pack_files(&server, extension).remove(0);
        let offset = history.below(usize::try_from(file.metadata().unwrap().len()).unwrap()) as u64;
        flip_bit(&file, offset);
        let before = server.gits_started();
        let response = server.fetch(&request).await;
        let is_flagged = server.files.store.inventory.is_known_corrupt(ID);
        if server.gits_started() == before && !is_flagged {
            let objects = response.unwrap().objects(&client.path, server.format);
            assert_eq!(objects, expected, "{extension} at {offset}");
        }
        flip_bit(&file, offset);
        if is_flagged {
            server = start().await;
        }
    }
}

#[tokio::test]
async fn a_large_response_is_cached_once_it_is_requested_again() {
    let (server, request) = with_file(LARGE).await;
    server.enable_cache();
    let store = &server.files.store;
    server.pack(&request).await;
    assert_eq!(store.cache.size(), ByteSize::ZERO);
    for _ in 0..3 {
        server.pack(&request).await;
    }
    assert_eq!(store.pack_checker.completed("fetch"), 2);
}

#[tokio::test]
async fn compressed_entries_outlive_a_push_but_not_a_purge() {
    let origin = Origin::empty(ObjectFormat::Sha1);
    let content = noise(0, 10_000);
    let first = origin.commit(&format!("{content} and more"), None);
    origin.set_ref("refs/heads/main", &origin.commit(&content, Some(&first)));
    let server = Server::import(&origin).await;
    let recodings_after_push = async || {
        let tip = origin.git(&["commit-tree", "-m", "next", "-p", "main", "main^{tree}"], b"");
        origin.set_ref("refs/heads/main", &tip);
        server.receive(&origin, &tip, &[]);
        git(&server.path(), &["update-ref", "refs/heads/main", &tip], b"");
        let request = Request { arguments: vec!["deepen 1".to_owned()], ..Request::of(&tip) };
        assert_eq!(server.pack(&request).await.len(), 3);
        server.files.store.pack_checker.completed("recode")
    };
    assert_eq!([recodings_after_push().await, recodings_after_push().await], [1, 1]);
    server.purge().await;
    assert_eq!(recodings_after_push().await, 2);
}

#[tokio::test]
async fn git_answers_what_the_packer_declines_and_the_reason_is_counted() {
    let (server, request) = with_file(100).await;
    let checker = &server.files.store.pack_checker;
    let since = Request { arguments: vec!["deepen-since 1".to_owned()], ..request };
    assert!(!server.fetch(&since).await.unwrap().pack.is_empty());
    let unknown = server.fetch(&Request::of(&"1".repeat(40))).await.unwrap();
    assert!(unknown.lines[0].contains("not our ref"), "{unknown:?}");
    assert_eq!(["unsupported", "objects"].map(|reason| checker.declines(reason)), [1, 1]);
}
