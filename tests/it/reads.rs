//! Reads through a router: bad requests, corrupt replicas, pausing clients, archives and hidden
//! refs.

use crate::ref_updates::post;
use crate::router::clone_url;
use crate::router::read_order;
use serde_json::json;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use trued_testkit::git::{git, git_client, git_client_ok, git_succeeds, output_text};
use trued_testkit::source::{heavy, small};
use trued_testkit::up::{LocalFleet, check_healthy};
use trued_testkit::{secs, wait_until};

const V2: &str = "Git-Protocol: version=2\r\n";

/// Imports a repository under the name of its directory, and returns its URL.
fn import(up: &LocalFleet, source: &Path) -> String {
    up.run_ok(&["repo", "import", source.to_str().unwrap()]);
    clone_url(up, source.file_name().unwrap().to_str().unwrap())
}

/// Encodes `|`-separated lines as pkt-lines. `0000` and `0001` are sent literally.
fn packets(lines: &str) -> Vec<u8> {
    let encode = |line: &str| match line {
        "0000" | "0001" => line.to_owned(),
        _ => format!("{:04x}{line}\n", line.len() + 5),
    };
    lines.split('|').map(encode).collect::<String>().into_bytes()
}

fn send(url: &str, service: &str, headers: &str, body: &[u8]) -> TcpStream {
    let (host, path) = url.trim_start_matches("http://").split_once('/').unwrap();
    let mut stream = TcpStream::connect(host).unwrap();
    stream.set_read_timeout(Some(secs(60))).unwrap();
    let head = format!(
        "POST /{path}/git-{service} HTTP/1.0\r\n\
         Content-Type: application/x-git-{service}-request\r\nContent-Length: {}\r\n{headers}\r\n",
        body.len()
    );
    stream.write_all(&[head.as_bytes(), body].concat()).unwrap();
    stream
}

/// Returns the response up to its end or a connection reset.
fn response(mut stream: TcpStream) -> String {
    let mut bytes = Vec::new();
    let _ = stream.read_to_end(&mut bytes);
    String::from_utf8_lossy(&bytes).into_owned()
}

#[test]
fn healthy_fleet_serves_unusual_reads() {
    let up = LocalFleet::quiet(&[]);
    // This comes first, because it counts the fleet's reads.
    bad_requests_get_gits_reason_and_do_not_affect_the_fleet(&up);
    archives_contain_repository_files_only(&up);
}

fn bad_requests_get_gits_reason_and_do_not_affect_the_fleet(up: &LocalFleet) {
    let source = small(&up.sources(), "thing", 2);
    let url = import(up, &source);
    let tip = git(&source, &["rev-parse", "main"]);
    for version in ["protocol.version=0", "protocol.version=2"] {
        let output = git_client(
            up.directory.path(),
            &["-c", version, "clone", "--shallow-since=@4000000000 +0000", &url],
        );
        assert!(
            output_text(&output).contains("no commits selected for shallow requests"),
            "{}",
            output_text(&output)
        );
    }
    assert!(
        up.metrics().contains("read_tries_total{outcome=\"git-failed\"} 2\n"),
        "{}",
        up.metrics()
    );
    let check = |headers: &str, body: &[u8], expected: &str| {
        let text = response(send(&url, "upload-pack", headers, body));
        assert!(text.contains(expected), "{headers}{expected}: {text}");
        drop(send(&url, "upload-pack", headers, body));
    };
    for (line, reason) in [
        (format!("want {}", "1".repeat(40)), "not our ref"),
        (
            format!("shallow {}", git(&source, &["rev-parse", "main:file"])),
            "invalid shallow object",
        ),
        ("filter nonsense".into(), "invalid filter-spec"),
        ("filter sparse:oid=main:file".into(), "not supported"),
        ("deepen-not missing".into(), "deepen-not"),
        ("deepen-not main".into(), "no commits selected"),
        ("deepen-not Out of memory".into(), "deepen-not"),
        ("nonsense".into(), "nonsense"),
    ] {
        check("", &packets(&format!("want {tip} filter|{line}|0000|done")), reason);
        check(V2, &packets(&format!("command=fetch|0001|want {tip}|{line}|done|0000")), reason);
    }
    for version in ["", V2] {
        check(version, b"0012command=fetch\n0032want", "ERR ");
        check(version, &vec![b'z'; 2 << 20], "bad line length");
        let gzip = format!("{version}Content-Encoding: gzip\r\n");
        check(&gzip, b"\x1f\x8b\x08\0\0\0\0\0\0\x03\x33", "not valid gzip");
        check(&gzip, &vec![b'z'; 2 << 20], "not valid gzip");
    }
    let metrics = up.metrics();
    for sample in metrics.lines().filter(|line| line.starts_with("trued_router_read_tries_total")) {
        assert!(sample.contains("\"started\"") || sample.contains("\"git-"), "{sample}");
    }
    assert!(metrics.contains("trued_router_fileservers_offline 0"), "{metrics}");
    assert!(!up.logs().contains("replica flagged"), "{}", up.logs());
    git_client_ok(up.directory.path(), &["clone", "-q", &url]);
}

#[test]
#[ignore = "runs with --full"]
fn a_replica_that_fails_mid_stream_is_avoided_and_repaired() {
    let up = LocalFleet::quiet(&[]);
    let source = heavy(&up.sources(), "thing", 1 << 20);
    std::fs::write(source.join("z"), "the last object in the pack\n").unwrap();
    git(&source, &["add", "z"]);
    git(&source, &["commit", "-q", "--amend", "-m", "two files"]);
    let url = import(&up, &source);
    up.wait_until_goals_met(secs(60));
    let replica = read_order(&up.json(&["repo", "show", "thing"])).remove(0).path;
    let mut files =
        std::fs::read_dir(replica.join("objects/pack")).unwrap().map(|entry| entry.unwrap().path());
    let pack =
        files.find(|path| path.extension().is_some_and(|extension| extension == "pack")).unwrap();
    // Simulate bit rot: the size, modification time and trailer stay the same.
    let metadata = pack.metadata().unwrap();
    std::fs::set_permissions(&pack, std::os::unix::fs::PermissionsExt::from_mode(0o644)).unwrap();
    let file = std::fs::OpenOptions::new().write(true).open(&pack).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, b"rot", metadata.len() - 30).unwrap();
    file.set_modified(metadata.modified().unwrap()).unwrap();

    // An archive inflates each object on the server. A clone would copy the corrupt bytes and fail
    // on the client.
    let download = || response(send(&url, "upload-archive", V2, &packets("argument main|0000")));
    let complete = || download().contains("the last object in the pack");
    wait_until("a read reaches the corrupt replica", secs(60), || {
        if complete() { Err(up.logs()) } else { Ok(()) }
    });
    assert!((0..5).all(|_| complete()), "later reads use another replica: {}", up.logs());
    wait_until("the replica is repaired", secs(120), || {
        let replicas = up.replicas("thing");
        check_healthy(&replicas, &source)?;
        if replicas.iter().all(|candidate| git_succeeds(&candidate.path, &["fsck", "--full"])) {
            Ok(())
        } else {
            Err(up.logs())
        }
    });
    assert!(up.logs().contains("read test failed"), "{}", up.logs());
}

#[test]
fn damaged_refs_fail_over_until_no_valid_replica_remains() {
    let up = LocalFleet::quiet(&[]);
    let source = small(&up.sources(), "thing", 2);
    let url = import(&up, &source);
    git(&source, &["branch", "loose"]);
    git_client_ok(&source, &["push", &url, "loose"]);
    up.wait_until_goals_met(secs(60));
    let expected = git_client_ok(&source, &["ls-remote", "."]);
    let versions = ["protocol.version=0", "protocol.version=1", "protocol.version=2"];
    let first = read_order(&up.json(&["repo", "show", "thing"])).remove(0).path;
    std::fs::write(first.join("refs/heads/loose"), [0; 41]).unwrap();
    for version in versions {
        assert_eq!(git_client_ok(&source, &["-c", version, "ls-remote", &url]), expected);
        git_client_ok(up.directory.path(), &["-c", version, "clone", "-q", &url, version]);
    }
    wait_until("the replica is repaired", secs(120), || {
        check_healthy(&up.replicas("thing"), &source)
    });

    for replica in up.replicas("thing") {
        std::fs::write(replica.path.join("packed-refs"), "").unwrap();
        std::fs::write(replica.path.join("refs/heads/loose"), "").unwrap();
    }
    for version in versions {
        // Until the damage is noticed, the fetch cache has the correct listing.
        wait_until("the listing fails", secs(120), || {
            let output = git_client(&source, &["-c", version, "ls-remote", "--heads", &url]);
            let text = output_text(&output);
            assert!(!output.status.success() || text.lines().count() == 2, "{text}");
            if text.contains("3 damaged or out of sync") { Ok(()) } else { Err(text) }
        });
    }
}

#[test]
#[ignore = "runs with --full"]
fn a_client_that_pauses_receives_the_whole_pack() {
    let up = &LocalFleet::quiet(&[]);
    let source = heavy(&up.sources(), "large", 30 << 20);
    let request =
        packets(&format!("want {} side-band-64k|0000|done", git(&source, &["rev-parse", "main"])));
    let mut stream = send(&import(up, &source), "upload-pack", "", &request);
    let mut received = vec![0; 200_000];
    stream.read_exact(&mut received).unwrap();
    std::thread::sleep(secs(15));
    stream.read_to_end(&mut received).unwrap();
    assert!(received.len() > 30 << 20 && received.ends_with(b"0000"), "{} bytes", received.len());
}

fn archives_contain_repository_files_only(up: &LocalFleet) {
    let url = import(up, &small(&up.sources(), "archived", 1));
    for (arguments, expected) in [
        ("argument main", "archived 0\n"),
        ("argument missing", "no such ref: missing"),
        ("argument --add-file=config|argument main", "NACK archive option"),
        ("argument --output=stray|argument main", "NACK archive option"),
    ] {
        let text =
            response(send(&url, "upload-archive", V2, &packets(&format!("{arguments}|0000"))));
        assert!(
            text.contains("x-git-upload-archive-result") && text.contains(expected),
            "{arguments}: {text}"
        );
    }
}

#[test]
fn hidden_refs_are_invisible_to_clients_and_still_replicated() {
    let config = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(config.path(), "[router]\nhide_refs = ['refs/pull/', '!refs/pull/open']\n")
        .unwrap();
    let up = LocalFleet::quiet(&["--config", config.path().to_str().unwrap()]);
    let source = small(&up.sources(), "thing", 1);
    let hidden = git(&source, &["commit-tree", "-m", "hidden", "main^{tree}"]);
    git(&source, &["update-ref", "refs/pull/1", &hidden]);
    git(&source, &["update-ref", "refs/pull/open", "main"]);
    let url = import(&up, &source);
    for version in ["protocol.version=0", "protocol.version=1", "protocol.version=2"] {
        let listed = git_client_ok(&source, &["-c", version, "ls-remote", &url]);
        assert!(
            listed.contains("refs/pull/open") && !listed.contains("refs/pull/1"),
            "{version}: {listed}"
        );
    }
    for (refspec, action) in [("+main:refs/pull/1", "updating"), (":refs/pull/1", "deleting")] {
        let output = output_text(&git_client(&source, &["push", &url, refspec]));
        assert!(output.contains(&format!("deny {action} a hidden ref")), "{output}");
    }
    git_client_ok(up.directory.path(), &["clone", "-q", "--mirror", &url, "mirror"]);
    git_client_ok(&up.directory.path().join("mirror"), &["push", "--mirror", &url]);

    let change = json!({ "changes": [{ "name": "refs/pull/2", "old": null, "new": hidden }] });
    let (status, result) = post(&up, "/api/v1/repositories/thing/refs", &change);
    assert!(status == 200 && result["changes"][0]["refused"].is_null(), "{result:#}");
    git(&source, &["update-ref", "refs/pull/2", &hidden]);
    git(&up.replicas("thing")[0].path, &["update-ref", "-d", "refs/pull/1"]);
    wait_until("every replica has the hidden refs", secs(120), || {
        check_healthy(&up.replicas("thing"), &source)
    });
}
