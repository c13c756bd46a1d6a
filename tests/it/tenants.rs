//! What one tenant sends harms neither its own clones nor anyone else.

use crate::lfs;
use crate::ref_updates::post;
use crate::router::clone_url;
use futures::future::join_all;
use serde_json::json;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use trued_testkit::git::{git, git_client, git_client_ok, git_with_input, output_text};
use trued_testkit::http::http_client;
use trued_testkit::secs;
use trued_testkit::source::{heavy, small};
use trued_testkit::up::LocalFleet;

#[test]
#[ignore = "runs with --full"]
fn new_lfs_pointer_needs_its_object_unless_the_repository_is_exempt() {
    if !lfs::require_git_lfs() {
        return;
    }
    let up = LocalFleet::quiet(&[]);
    // Git receives the second pack, and the pack checker the first.
    for (name, bytes) in [("small", 1), ("large", 2 << 20)] {
        let source = heavy(&up.sources(), name, bytes);
        lfs::git(&source, &["lfs", "track", "*.bin"]);
        lfs::commit(&source, "a.bin", b"hello");
        up.run_ok(&["repo", "create", name]);
        let url = clone_url(&up, name);
        let push = || lfs::try_git(&source, &["push", "--no-verify", &url, "main"]);
        let refused = output_text(&push());
        assert!(refused.contains("of a.bin: run `git lfs push --all`"), "{refused}");

        lfs::git(&source, &["lfs", "push", "--all", &url]);
        assert!(push().status.success());
        lfs::commit(&source, "b.bin", b"elsewhere");
        assert!(output_text(&push()).contains("label the repository external-lfs"));
        up.run_ok(&["repo", "label", name, "external-lfs"]);
        assert!(push().status.success());
    }
}

#[test]
#[ignore = "runs with --full"]
fn stored_lfs_pointer_needs_its_object_to_enter_a_tip() {
    let up = LocalFleet::quiet(&[]);
    let source = small(&up.sources(), "site", 1);
    let oid = "1".repeat(64);
    let pointer = format!("version https://git-lfs.github.com/spec/v1\noid sha256:{oid}\nsize 5\n");
    git(&source, &["switch", "-qc", "side"]);
    std::fs::write(source.join("a.bin"), pointer).unwrap();
    git(&source, &["add", "a.bin"]);
    git(&source, &["commit", "-qm", "add"]);
    let older = git(&source, &["rev-parse", "HEAD"]);
    git(&source, &["revert", "--no-edit", "HEAD"]);
    git(&source, &["switch", "-qc", "merged", "main"]);
    git(&source, &["merge", "-q", "--no-ff", "--no-edit", &older]);
    up.run_ok(&["repo", "create", "ann/site"]);
    let url = clone_url(&up, "ann/site");
    git_client_ok(&source, &["push", &url, "main", "side"]);

    for refspec in ["side~:main", "+side~:side", "side~:refs/tags/v1", "merged:main"] {
        let output = output_text(&git_client(&source, &["push", &url, refspec]));
        assert!(output.contains("lacks the LFS objects of a.bin"), "{refspec}: {output}");
    }
    // Only one replica indexes and searches a pack of so many objects.
    git(&source, &["switch", "-qc", "large", "merged"]);
    for number in 0..1_100 {
        std::fs::write(source.join(number.to_string()), number.to_string()).unwrap();
    }
    git(&source, &["add", "."]);
    git(&source, &["commit", "-qm", "many"]);
    let output = output_text(&git_client(&source, &["push", &url, "large"]));
    assert!(output.contains("lacks the LFS objects of a.bin"), "{output}");

    let api = url.replace("/ann/site.git", "/api/v3/repos/ann/site");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for (path, body) in [
        ("merges", json!({ "base": "main", "head": older })),
        ("git/refs", json!({ "ref": "refs/heads/new", "sha": older })),
    ] {
        let request = http_client().post(format!("{api}/{path}")).json(&body);
        let text = runtime.block_on(async { request.send().await?.text().await }).unwrap();
        assert!(text.contains("lacks the LFS objects of a.bin"), "{path}: {text}");
    }
    let change = json!({ "changes": [{ "name": "refs/heads/new", "old": null, "new": older }] });
    let (_, result) = post(&up, "/api/v1/repositories/ann%2Fsite/refs", &change);
    assert!(result.to_string().contains("lacks the LFS objects of a.bin"), "{result}");

    // A tip that already lacks the object can still be continued.
    up.run_ok(&["repo", "label", "ann/site", "external-lfs"]);
    git_client_ok(&source, &["push", &url, "merged"]);
    up.run_ok(&["repo", "label", "ann/site", "external-lfs-"]);
    git(&source, &["commit", "-q", "--allow-empty", "-m", "fix"]);
    git_client_ok(&source, &["push", &url, "merged:refs/heads/hotfix", "merged"]);
    assert!(!git_client(&source, &["push", &url, "merged:main"]).status.success());
}

/// Commits a tree that has so many entries at each level, from the innermost to the root.
fn commit_repeated_tree(source: &Path, branch: &str, file: &str, widths: &[usize]) {
    let run = |arguments: &[&str], input: &str| {
        let output = git_with_input(source, arguments, input.as_bytes());
        String::from_utf8(output).unwrap().trim().to_owned()
    };
    let blob = run(&["hash-object", "-w", "--stdin"], "* text\n");
    let mut tree = run(&["mktree"], &format!("100644 blob {blob}\t{file}\n"));
    for width in widths {
        let entries: Vec<_> =
            (0..*width).map(|name| format!("040000 tree {tree}\t{name}\n")).collect();
        tree = run(&["mktree"], &entries.concat());
    }
    let commit = git(source, &["commit-tree", "-m", branch, "-p", "main", &tree]);
    git(source, &["branch", branch, &commit]);
}

#[test]
#[ignore = "runs with --full"]
fn hostile_content_requests_stop_no_heartbeat_and_no_other_push() {
    let up = LocalFleet::quiet(&[]);
    let source = small(&up.sources(), "hostile", 2);
    commit_repeated_tree(&source, "deep", ".gitattributes", &[&[1; 27][..], &[10; 3]].concat());
    commit_repeated_tree(&source, "allowed", ".gitattributes", &[1, 1, 10, 10, 10]);
    commit_repeated_tree(&source, "wide", "file", &[10; 12]);
    git(&source, &["commit", "-q", "--allow-empty", "-m", "diverge"]);
    let other = small(&up.sources(), "other", 1);
    for name in ["eve/hostile", "ann/other"] {
        up.run_ok(&["repo", "create", name]);
    }
    let url = clone_url(&up, "eve/hostile");
    git_client_ok(&source, &["push", &url, "main", "deep", "allowed", "wide"]);
    let api = url.replace("/eve/hostile.git", "/api/v3/repos/eve/hostile");
    let other_url = clone_url(&up, "ann/other");

    let mut requests = Vec::new();
    for branch in ["deep", "allowed", "wide"] {
        let files = json!([{ "path": ".gitattributes", "content": "* -text\n" }]);
        requests.push(("merges".to_owned(), Some(json!({ "base": branch, "head": "main" }))));
        requests.push((
            "commits".to_owned(),
            Some(json!({ "branch": branch, "message": "m", "files": files })),
        ));
    }
    for branch in ["allowed", "wide"] {
        let preview = json!({ "base": branch, "head": "main", "dry_run": true });
        let files = json!([{ "path": "copy", "source": format!("{branch}:") }]);
        let patch = "--- /dev/null\n+++ b/new\n@@ -0,0 +1 @@\n+a\n";
        requests.push(("merges".to_owned(), Some(preview)));
        for (field, value) in [("files", files), ("patch", json!(patch))] {
            let body = json!({ "branch": branch, "message": "m", field: value });
            requests.push(("commits".to_owned(), Some(body)));
        }
    }
    let reads = [
        "grep?ref=wide&pattern=absent",
        "grep?pattern=((a{255}){255}){255}",
        "git/trees/wide?recursive=1",
        "commits/wide",
        "compare/main...wide",
        "commits?sha=wide&path=0",
        "tarball/wide",
        "zipball/wide",
        "contents/0/0?ref=wide",
        "readme?ref=wide",
    ];
    requests.extend(reads.map(|path| (path.to_owned(), None)));

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let count = 3 * std::thread::available_parallelism().unwrap().get();
    for (path, body) in requests {
        let send = async |_| {
            let url = format!("{api}/{path}");
            let request = match &body {
                Some(body) => http_client().post(url).json(body),
                None => http_client().get(url),
            };
            let response = request.timeout(secs(8)).send().await.ok()?;
            let status = response.status().as_u16();
            response.bytes().await.ok().map(|_| status)
        };
        let is_done = AtomicBool::new(false);
        let statuses = std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    git(&other, &["commit", "-q", "--allow-empty", "-m", "more"]);
                    let output = git_client(&other, &["push", &other_url, "main"]);
                    assert!(output.status.success(), "{path}: {}", output_text(&output));
                }
            });
            let statuses = runtime.block_on(join_all((0..count).map(send)));
            is_done.store(true, Ordering::Relaxed);
            statuses
        });
        println!("{path} {body:?}: {statuses:?}");
        assert!(statuses.iter().flatten().all(|status| *status < 500), "{path}: {statuses:?}");
        let health = up.json(&["status"])["health"].take();
        assert_eq!(health["level"], "HEALTH_OK", "{path}: {health}");
    }
}
