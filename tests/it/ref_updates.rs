//! Tests HEAD and ref updates through the API, which use quorum voting and compare-and-swap, and
//! imports into empty repositories.

use crate::push::wait_for_identical_refs;
use crate::router::{clone_url, on_engines};
use serde_json::{Value, json};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use trued_testkit::git::{git, git_client_ok};
use trued_testkit::secs;
use trued_testkit::source::{references, small};
use trued_testkit::up::LocalFleet;

/// Posts JSON to the API and returns the status and body.
pub fn post(up: &LocalFleet, path: &str, body: &Value) -> (u16, Value) {
    send(up, path, "application/json", body.to_string().as_bytes())
}

/// Posts a raw body, sending all of it before reading the response.
fn send(up: &LocalFleet, path: &str, kind: &str, body: &[u8]) -> (u16, Value) {
    let address = up.url().replace("http://", "");
    let mut stream = std::net::TcpStream::connect(&address).expect("connect to the API");
    let head = format!(
        "POST {path} HTTP/1.0\r\nHost: {address}\r\nContent-Type: {kind}\r\nContent-Length: {}\r\n\
         \r\n",
        body.len()
    );
    stream.write_all(head.as_bytes()).expect("sent");
    stream.write_all(body).expect("sent");
    let mut text = String::new();
    stream.read_to_string(&mut text).expect("read response");
    let status =
        text.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("missing status");
    let (_, json) = text.split_once("\r\n\r\n").expect("missing body");
    (status, serde_json::from_str(json).unwrap_or(Value::Null))
}

fn change(name: &str, old: Option<&str>, new: Option<&str>) -> Value {
    json!({ "name": name, "old": old, "new": new })
}

#[test]
#[ignore = "runs with --full"]
fn api_writes_refs_like_a_push() {
    on_engines("references", |up| {
        api_updates_head_and_refs_on_all_replicas(up);
        import_populates_only_empty_repositories(up);
        up.wait_until_goals_met(secs(60));
    });
}

fn api_updates_head_and_refs_on_all_replicas(up: &LocalFleet) {
    let source = small(&up.sources(), "site", 3);
    up.run_ok(&["repo", "import", source.to_str().expect("text")]);
    let url = clone_url(up, "site");
    let tips = ["v0", "v1", "main"].map(|name| git(&source, &["rev-parse", name]));
    let path = "/api/v1/repositories/site/refs";

    let create = json!({ "changes": [
            change("refs/heads/made", None, Some(&tips[0])),
            change("refs/heads/second", None, Some("refs/heads/made")),
        ], "reason": "a test" });
    let (status, result) = post(up, path, &create);
    assert_eq!(status, 200, "{result:#}");
    assert!(
        result["changes"]
            .as_array()
            .expect("changes")
            .iter()
            .all(|entry| entry["refused"].is_null()),
        "{result:#}"
    );
    let moved = json!({ "changes": [change("refs/heads/made", Some(&tips[0]), Some(&tips[1]))] });
    assert_eq!(post(up, path, &moved).1["changes"][0]["refused"], Value::Null);
    let stale = json!({ "changes": [
            change("refs/heads/made", Some(&tips[0]), Some(&tips[2])),
            change("refs/heads/beside", None, Some(&tips[2])),
        ] });
    let (status, result) = post(up, path, &stale);
    assert_eq!(status, 200);
    assert_eq!(result["changes"][0]["refused"], "incorrect old value provided");
    assert_eq!(result["changes"][1]["refused"], "atomic push failure", "the update must be atomic");
    let (status, result) =
        post(up, path, &json!({ "changes": [change("refs/heads/x", None, Some("main"))] }));
    assert!(
        status == 400 && result["message"].as_str().is_some_and(|why| why.contains("\"main\"")),
        "{result:#}"
    );

    let printed = up.run_ok(&["repo", "set", "site", "--head", "mad", "--dry-run"]);
    assert!(printed.contains("does not exist"), "{printed}");
    let printed = up.run_ok(&["repo", "set", "site", "--head", "made", "--reason", "a test"]);
    assert!(!printed.contains("does not exist"), "{printed}");
    assert!(printed.contains("refs/heads/made"), "{printed}");
    let shown = git_client_ok(&source, &["ls-remote", "-q", "--symref", &url, "HEAD"]);
    assert!(shown.contains("ref: refs/heads/made\tHEAD") && shown.contains(&tips[1]), "{shown}");
    let all = wait_for_identical_refs(|| up.replicas("site"), 3);
    for replica in up.replicas("site") {
        assert_eq!(
            git(&replica.path, &["symbolic-ref", "HEAD"]),
            "refs/heads/made",
            "{}",
            replica.fileserver
        );
    }
    assert!(
        all.contains(&format!("{} refs/heads/made", tips[1])) && all.contains("refs/heads/second"),
        "{all}"
    );
    assert!(!all.contains("refs/heads/beside"), "{all}");
}

fn import_populates_only_empty_repositories(up: &LocalFleet) {
    let source = small(&up.sources(), "thing", 12);
    git(&source, &["branch", "start", "v0"]);
    git(&source, &["symbolic-ref", "HEAD", "refs/heads/start"]);
    // As in an import under a new name, `refs/stash` and malformed old commits must be
    // accepted.
    git(&source, &["update-ref", "refs/stash", "v3"]);
    let tree = git(&source, &["rev-parse", "v3^{tree}"]);
    let malformed = up.sources().join("odd");
    let text = format!("tree {tree}\nauthor n 0 +0000\ncommitter n 0 +0000\n\nwithout addresses\n");
    std::fs::write(&malformed, text).expect("written");
    let malformed = malformed.to_str().expect("text");
    let malformed = git(&source, &["hash-object", "-t", "commit", "-w", "--literally", malformed]);
    git(&source, &["update-ref", "refs/heads/odd", &malformed]);
    let path = source.to_str().expect("text");
    up.run_ok(&["repo", "create", "thing"]);
    let planned = up.run_ok(&["repo", "import", path, "--dry-run"]);
    assert!(planned.contains("into the existing empty repository"), "{planned}");
    let populated = up.run_ok(&["repo", "import", path, "--reason", "it moves here"]);
    let id = &up.json(&["repo", "show", "thing"])["id"];
    let expected = format!("populated thing (repository {id}), which was empty: 3 replicas");
    assert!(populated.contains(&expected), "{populated}");
    assert_eq!(wait_for_identical_refs(|| up.replicas("thing"), 3), references(&source));
    assert!(up.run_ok(&["repo", "import", path]).contains("skipped thing"));
    assert!(up.run_ok(&["audit", "--action", "repo.populate"]).contains("it moves here"));

    // Later pushes build on the import, and a second import with different content is rejected.
    let url = clone_url(up, "thing");
    git_client_ok(&source, &["push", "-q", &url, "v3:refs/heads/more"]);
    let rejected = up.run(&["repo", "import", path]);
    let stderr = String::from_utf8_lossy(&rejected.stderr);
    assert_eq!(rejected.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("already exists with different content"), "{stderr}");
    assert!(wait_for_identical_refs(|| up.replicas("thing"), 3).contains("refs/heads/more"));

    // A different object format is rejected before the pack is sent. A client that sends a
    // large body anyway still receives the error.
    let other = up.sources().join("other");
    git_client_ok(&up.sources(), &["init", "-q", "--object-format=sha256", "other"]);
    git_client_ok(
        &other,
        &[
            "-c",
            "user.name=a",
            "-c",
            "user.email=a@example.org",
            "commit",
            "-q",
            "--allow-empty",
            "-m",
            "one",
        ],
    );
    up.run_ok(&["repo", "create", "other"]);
    let rejected = up.run(&["repo", "import", other.to_str().expect("text")]);
    let stderr = String::from_utf8_lossy(&rejected.stderr);
    assert!(stderr.contains("object format sha1, not sha256"), "{stderr}");
    let list = b"HEAD ref:refs/heads/main\n";
    let body = [&list[..], &vec![0; 64 << 20]].concat();
    for (name, format, why) in [
        ("thing", "sha1", "the repository is not empty"),
        ("other", "sha256", "other uses object format sha1, but the upload uses sha256"),
        ("nobody", "sha1", "nobody"),
        ("broken", "sha1&reason=%00", "must not contain NUL characters"),
    ] {
        let path = format!(
            "/api/v1/repositories/{name}/populate?object_format={format}&refs={}",
            list.len()
        );
        let (status, response) = send(up, &path, "application/octet-stream", &body);
        assert!((400..500).contains(&status), "{status} {response}");
        assert!(response.to_string().contains(why), "{response}");
    }

    // A source that Git cannot read completely imports nothing.
    let broken = small(&up.sources(), "broken", 3);
    let packs = std::fs::read_dir(broken.join(".git/objects/pack")).expect("packs");
    let pack = packs
        .flatten()
        .map(|entry| entry.path())
        .find(|path| path.extension().is_some_and(|end| end == "pack"));
    let pack = pack.expect("missing pack");
    std::fs::set_permissions(&pack, std::fs::Permissions::from_mode(0o644)).expect("make writable");
    let file = std::fs::OpenOptions::new().write(true).open(&pack).expect("opened");
    file.set_len(file.metadata().expect("read metadata").len() / 2).expect("cut");
    up.run_ok(&["repo", "create", "broken"]);
    let rejected = up.run(&["repo", "import", broken.to_str().expect("text")]);
    assert_eq!(rejected.status.code(), Some(1));
    assert!(!wait_for_identical_refs(|| up.replicas("broken"), 3).contains("refs/tags/v0"));
}
