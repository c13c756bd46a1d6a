//! Tests for the limits on object size, git's memory and repository size.

use super::*;
use sha1::Digest as _;
use std::io::Write as _;
use trued_model::ByteSize;
use trued_model::wire::read::FRAMED_HEADER;
use trued_model::wire::{RepackResponse, VerifyResponse};

/// Builds a pack of under 330 bytes whose delta copies a 64 KiB blob 8,000 times, to 500 MiB.
fn delta_bomb() -> Vec<u8> {
    let entry = |header: &[u8], data: &[u8]| {
        let mut encoder =
            flate2::write::ZlibEncoder::new(header.to_vec(), flate2::Compression::best());
        encoder.write_all(data).unwrap();
        encoder.finish().unwrap()
    };
    let base = entry(&[0xb0, 0x80, 0x20], &vec![0; 1 << 16]);
    let offset = u8::try_from(base.len()).unwrap();
    assert!(offset < 0x80, "the offset must fit in one byte");
    let sizes = vec![0x80, 0x80, 0x04, 0x80, 0x80, 0x80, 0xfa, 0x01];
    let delta = entry(&[0xe8, 0xf4, 0x03, offset], &[sizes, vec![0x80; 8_000]].concat());
    let mut pack = [b"PACK\0\0\0\x02\0\0\0\x02".to_vec(), base, delta].concat();
    let checksum = sha1::Sha1::digest(&pack);
    pack.extend_from_slice(&checksum);
    assert!(pack.len() < 330, "{}", pack.len());
    pack
}

async fn upload(
    fixture: &PushFixture,
    limits: IngestLimits,
    commands: &[Change],
    pack: Vec<u8>,
) -> Result<IngestResult, RpcError> {
    let request = IngestRequest { commands: commands.to_vec(), limits, ..IngestRequest::default() };
    fixture.stream(&fixture.begin_as(&request).await, pack).await
}

async fn with_git_memory(max_git_memory: ByteSize) -> PushFixture {
    let fixture = PushFixture::new().await;
    fixture.agent.stop().await;
    let mut options = options(fixture.root.path());
    options.settings.max_git_memory = max_git_memory;
    let agent = start(options).await;
    PushFixture { agent, ..fixture }
}

fn read_request(fixture: &PushFixture, service: &str, request: String) -> RequestBuilder {
    let read = grant(Role::Router, Action::Read, Some(ID), "alpha");
    let path = format!("/v1/repositories/{ID}/git/git-{service}");
    let call = fixture.agent.call(Method::POST, &path, &read);
    call.header("content-type", format!("application/x-git-{service}-request")).body(request)
}

/// Sends a request as a router does, and returns the frames of a short response as text.
async fn routed_read(fixture: &PushFixture, service: &str, request: String) -> String {
    let call = read_request(fixture, service, request).header(FRAMED_HEADER, "1");
    String::from_utf8_lossy(&call.send().await.unwrap().bytes().await.unwrap()).into_owned()
}

#[tokio::test]
async fn tree_bomb_reaches_the_memory_limit_only_as_an_archive() {
    let fixture = with_git_memory(ByteSize::mib(48)).await;
    let mut entry = format!("100644 blob {}", fixture.git(&["rev-parse", "HEAD:first"], b""));
    let mut tree = String::new();
    for _ in 0..9 {
        let lines: Vec<_> = (0..10).map(|name| format!("{entry}\t{name}\n")).collect();
        tree = fixture.git(&["mktree"], lines.concat().as_bytes());
        entry = format!("040000 tree {tree}");
    }
    let bomb = fixture.git(&["commit-tree", "-m", "bomb", &tree], b"");
    let commands = [change("refs/heads/bomb", None, Some(&bomb))];
    fixture.push(1, &commands, fixture.pack(&bomb, "", &[])).await;

    let archive = routed_read(&fixture, "upload-archive", "0012argument bomb\n0000".into()).await;
    assert!(archive.contains("\x03limit exceeded: the request needs more memory"), "{archive}");
    assert!(archive.contains("invalid-request"), "a router must not fail over: {archive}");
    let clone = format!("0032want {bomb}\n00000009done\n");
    assert!(routed_read(&fixture, "upload-pack", clone).await.contains("PACK"));
    let scrub: VerifyResponse = run_operation(&fixture, Action::Verify, "scrub").await;
    assert_eq!(scrub.problem, None);
    let _: RepackResponse = run_operation(&fixture, Action::Repair, "repack").await;
    fixture.agent.stop().await;
}

#[tokio::test]
async fn repository_larger_than_the_memory_limit_can_be_cloned() {
    let fixture = with_git_memory(ByteSize::mib(24)).await;
    let mut noise = vec![0; 32 << 20];
    blake3::Hasher::new().finalize_xof().fill(&mut noise);
    let git_dir = format!("--git-dir={}", fixture.replica_path().display());
    std::fs::write(fixture.work.path().join("noise"), noise).unwrap();
    let store = ["-c", "core.bigFileThreshold=1m", "-c", "core.compression=0", "hash-object", "-w"];
    let blob = fixture.git(&[&[git_dir.as_str()][..], &store, &["noise"]].concat(), b"");
    // Git 2.39 loads a blob that is requested by its own ID, which a clone never does.
    let entry = format!("100644 blob {blob}\tnoise\n");
    let tree = fixture.git(&[&git_dir, "mktree"], entry.as_bytes());
    let commit = fixture.git(&[&git_dir, "commit-tree", "-m", "noise", &tree], b"");
    let clone = format!("0032want {commit}\n00000009done\n");
    let response = read_request(&fixture, "upload-pack", clone).send().await.unwrap();
    assert!(response.bytes().await.unwrap().len() > 32 << 20);
    fixture.agent.stop().await;
}

#[tokio::test]
async fn object_and_memory_limits_each_reject_a_delta_bomb() {
    let fixture = with_git_memory(ByteSize::mib(256)).await;
    let commands = [change("refs/heads/bomb", None, Some(&fixture.tip()))];
    for (limits, expected) in [
        (
            IngestLimits { max_object_size: ByteSize::mib(100), ..IngestLimits::default() },
            "an object of 500 MiB is larger than push.max_object_size (100 MiB)",
        ),
        (
            IngestLimits { max_inflated_size: ByteSize::mib(400), ..IngestLimits::default() },
            "push.max_inflated_size (400 MiB)",
        ),
        (IngestLimits::default(), "agent.max_git_memory (256 MiB)"),
    ] {
        let error = upload(&fixture, limits, &commands, delta_bomb()).await.unwrap_err();
        assert_eq!(error.code, RpcErrorCode::Rejected, "{error}");
        assert!(error.message.contains(expected), "{error}");
        fixture.assert_no_leftovers();
    }
    fixture.agent.stop().await;
}

#[tokio::test]
async fn repository_limit_rejects_only_new_objects() {
    let fixture = PushFixture::new().await;
    let first = fixture.tip();
    let mut noise = vec![0; trued_pack::MAX_PUSH_BYTES];
    blake3::Hasher::new().finalize_xof().fill(&mut noise);
    std::fs::write(fixture.work.path().join("noise"), noise).unwrap();
    let second = fixture.commit("second");
    let pack = fixture.pack(&second, &first, &[]);
    let update = [change("refs/heads/main", Some(&first), Some(&second))];
    let limits =
        |max| IngestLimits { max_repository_size: ByteSize::new(max), ..IngestLimits::default() };
    let size = fixture.agent.inventory().await.entries[0].bytes;
    let fits = size.as_u64() + pack.len() as u64;
    let error = upload(&fixture, limits(fits - 1), &update, pack.clone()).await.unwrap_err();
    assert_eq!(error.code, RpcErrorCode::Rejected, "{error}");
    assert!(error.message.contains("push.max_repository_size (1"), "{error}");
    assert!(error.message.contains("trued repo purge-unreachable"), "{error}");
    fixture.assert_no_leftovers();

    let result = upload(&fixture, limits(fits), &update, pack).await.unwrap();
    assert_eq!(result.sizes.replica, size);
    assert!(result.sizes.staged > result.bytes, "the index counts too");
    for (command, pack) in [
        (change("refs/heads/main", Some(&first), None), Vec::new()),
        (change("refs/heads/a", None, Some(&first)), fixture.pack(&first, &first, &[])),
    ] {
        let result = upload(&fixture, limits(1), &[command], pack).await.unwrap();
        assert_eq!(result.rejected, []);
        assert_eq!(result.sizes.staged, ByteSize::ZERO);
    }
    fixture.agent.stop().await;
}

#[tokio::test]
async fn loose_refs_count_with_their_directories_until_they_are_packed() {
    let settings = AgentSettings {
        max_loose_refs: 0,
        pack_refs_delay: Duration::ZERO,
        ..AgentSettings::default()
    };
    let fixture = PushFixture::with(ObjectFormat::Sha1, settings).await;
    let size = async || fixture.agent.inventory().await.entries[0].bytes;
    let before = size().await;
    let commands = [change("refs/own/a/b", None, Some(&fixture.tip()))];
    assert_eq!(fixture.push(1, &commands, Vec::new()).await.bytes, before + ByteSize::kib(12));
    let is_packed = async || size().await < before + ByteSize::kib(1);
    wait_until_async("the ref is packed", secs(20), is_packed).await;
    assert!(!fixture.replica_path().join("refs/own").exists());
    fixture.agent.stop().await;
}

#[tokio::test]
async fn refs_that_the_disk_cannot_hold_get_no_vote() {
    let settings = AgentSettings { capacity: ByteSize::mib(8), ..AgentSettings::default() };
    let fixture = PushFixture::with(ObjectFormat::Sha1, settings).await;
    let tip = fixture.tip();
    let deep = |number| change(&format!("refs/{number}/{}x", "d/".repeat(28)), None, Some(&tip));
    let commands: Vec<_> = (0..100).map(deep).collect();
    let (ingest, _) = fixture.ready(&commands, Vec::new()).await;
    let error = fixture.prepare(&ingest, 1, &commands).await.unwrap_err();
    assert_eq!(error.code, RpcErrorCode::DiskFull, "{error}");
    assert!(!fixture.replica_path().join("refs/0").exists());
    fixture.agent.stop().await;
}
