//! Tests for the limits on object size, git's memory and repository size.

use super::*;
use sha1::Digest as _;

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

#[tokio::test]
async fn object_and_memory_limits_each_reject_a_delta_bomb() {
    let fixture = PushFixture::new().await;
    let commands = [change("refs/heads/bomb", None, Some(&fixture.tip()))];
    for (limits, expected) in [
        (
            IngestLimits { max_object_size: 100 << 20, ..IngestLimits::default() },
            "an object of 500 MiB is larger than push.max_object_size (100 MiB)",
        ),
        (
            IngestLimits { max_inflated_size: 400 << 20, ..IngestLimits::default() },
            "push.max_inflated_size (400 MiB)",
        ),
        (
            IngestLimits { max_memory: 256 << 20, ..IngestLimits::default() },
            "push.max_memory (256 MiB)",
        ),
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
    let (first, second) = (fixture.tip(), fixture.commit("second"));
    let pack = fixture.pack(&second, &first, &[]);
    let update = [change("refs/heads/main", Some(&first), Some(&second))];
    let limits = |repository_size| IngestLimits {
        max_repository_size: 1 << 20,
        repository_size,
        ..IngestLimits::default()
    };
    let fits = (1 << 20) - i64::try_from(pack.len()).unwrap();
    let error = upload(&fixture, limits(fits + 1), &update, pack.clone()).await.unwrap_err();
    assert_eq!(error.code, RpcErrorCode::Rejected, "{error}");
    assert!(error.message.contains("push.max_repository_size (1 MiB)"), "{error}");
    fixture.assert_no_leftovers();
    for (size, command, pack) in [
        (fits, update[0].clone(), pack),
        (2 << 20, change("refs/heads/main", Some(&first), None), Vec::new()),
        (2 << 20, change("refs/heads/a", None, Some(&first)), fixture.pack(&first, &first, &[])),
    ] {
        assert_eq!(upload(&fixture, limits(size), &[command], pack).await.unwrap().rejected, []);
    }
    fixture.agent.stop().await;
}
