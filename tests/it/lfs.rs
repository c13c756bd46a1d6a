//! Git LFS with the real `git-lfs`, and uploads through the API.

use crate::router::clone_url;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git_client_with, output_text};
use trued_testkit::port::free_port;
use trued_testkit::ssh::{SshClient, require_openssh};
use trued_testkit::up::LocalFleet;
use trued_testkit::{is_long, secs};

/// The timeouts keep a busy test machine from looking like a failed fileserver.
const SETTINGS: &str = "[heartbeat]\ninterval = \"1s\"\ntimeout = \"30s\"\n\
     [router]\nauto_create = true\nper_try_timeout = \"30s\"\ndeadline = \"60s\"\n";
/// The SHA-256 hash of `hello`.
const HELLO_OID: &str = "2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824";

pub fn require_git_lfs() -> bool {
    let installed = Command::new("git-lfs").arg("version").output().is_ok();
    if !installed {
        trued_testkit::skip("git-lfs is not installed");
    }
    installed
}

/// Runs git with the filters that `git lfs install` configures.
pub fn try_git(directory: &Path, arguments: &[&str]) -> Output {
    let settings = [
        "filter.lfs.process=git-lfs filter-process",
        "filter.lfs.required=true",
        "user.name=Ann",
        "user.email=ann@example.com",
    ];
    let mut all: Vec<&str> = settings.into_iter().flat_map(|setting| ["-c", setting]).collect();
    all.extend(arguments);
    git_client_with(Path::new("git"), secs(900), directory, &all)
}

#[track_caller]
pub fn git(directory: &Path, arguments: &[&str]) -> String {
    let output = try_git(directory, arguments);
    assert!(output.status.success(), "git {arguments:?}: {}", output_text(&output));
    output_text(&output)
}

pub fn init(parent: &Path) -> PathBuf {
    git(parent, &["init", "-q", "-b", "main", "source"]);
    let source = parent.join("source");
    git(&source, &["lfs", "track", "*.bin"]);
    source
}

pub fn commit(repository: &Path, file: &str, content: &[u8]) {
    std::fs::write(repository.join(file), content).unwrap();
    git(repository, &["add", "."]);
    git(repository, &["commit", "-qm", file]);
    let pointer = git(repository, &["show", &format!("HEAD:{file}")]);
    assert!(pointer.starts_with("version https://git-lfs"), "{file} is not an LFS object");
}

#[track_caller]
pub fn assert_content(file: &Path, expected: &[u8]) {
    let is_equal = std::fs::read(file).unwrap() == expected;
    assert!(is_equal, "{} has the wrong content", file.display());
}

/// Returns a process's peak resident memory in KiB.
fn peak_memory(pid: i32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    status.split("VmHWM:").nth(1).unwrap().split_whitespace().next().unwrap().parse().unwrap()
}

#[test]
fn git_lfs_pushes_and_clones_over_http_and_ssh() {
    if !require_git_lfs() || !require_openssh() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let store = directory.path().join("store");
    std::fs::create_dir(&store).unwrap();
    let database = TestDatabase::sqlite(root);
    let settings = format!("{SETTINGS}[lfs]\nurl = \"{}\"\n", store.display());
    let mut fleet = TestFleet::start(root, &database.url, 2, &settings);
    // The second router issues tokens over SSH, and the first one must accept them.
    let address = fleet.add_router("rt-1", &[]).git;
    let port = free_port();
    fleet.environment.extend([
        ("TRUED_SSH__LISTEN".to_owned(), format!("127.0.0.1:{port}")),
        ("TRUED_ROUTER__URL".to_owned(), format!("http://{address}")),
    ]);
    fleet.add_router("rt-2", &[]);
    let token = fleet.json(&["token", "create", "ci", "--kind", "git", "--write", "*"]);
    let token = token["token"].as_str().unwrap();
    let http_url = |name: &str| format!("http://ci:{token}@{address}/{name}");
    let ssh_url = |name: &str| format!("ssh://git@127.0.0.1:{port}/{name}.git");
    let ann = SshClient::generate(root, "ann");
    fleet.run_ok(&["ssh-key", "add", "ann", &ann.public_key(), "--write", "ssh", "--read", "http"]);
    let ssh = format!("core.sshCommand={}", ann.command_line());

    // Each first push creates its repository.
    let source = init(root);
    commit(&source, "small.bin", b"hello");
    for url in [http_url("http"), ssh_url("ssh")] {
        let text = git(&source, &["-c", &ssh, "push", &url, "main"]).to_lowercase();
        assert!(!["error", "lock", "trued:"].iter().any(|word| text.contains(word)), "{text}");
    }
    git(root, &["-c", &ssh, "clone", &ssh_url("ssh"), "over-ssh"]);
    assert_content(&root.join("over-ssh/small.bin"), b"hello");

    // This object needs several parts in the store.
    let large = b"0123456789abcdef".repeat(if is_long() { 64 << 20 } else { 384 << 10 });
    commit(&source, "large.bin", &large);
    let read_only = ssh_url("http");
    let arguments = ["-c", &ssh, "-c", "lfs.ssh.retries=0", "lfs", "push", &read_only, "main"];
    let refused = try_git(&source, &arguments);
    assert!(output_text(&refused).contains("not push access"), "{}", output_text(&refused));
    let before = peak_memory(fleet.routers[0].pid());
    git(&source, &["push", &http_url("http.git"), "main"]);
    git(root, &["clone", &http_url("http"), "over-http"]);
    assert_content(&root.join("over-http/small.bin"), b"hello");
    assert_content(&root.join("over-http/large.bin"), &large);
    let added = peak_memory(fleet.routers[0].pid()) - before;
    assert!(added <= 64 << 10, "the transfers added {added} KiB");

    // Refs pushed without their objects give no access to those of another repository.
    fleet.run_ok(&["repo", "label", "ssh", "external-lfs"]);
    git(&source, &["push", "--no-verify", &http_url("ssh"), "main"]);
    let stolen = try_git(root, &["clone", &http_url("ssh"), "stolen"]);
    let text = output_text(&stolen);
    assert!(!stolen.status.success() && text.contains("the object does not exist"), "{text}");
}

#[test]
#[ignore = "runs with --full"]
fn local_fleet_serves_objects_from_the_api_and_keeps_them_for_an_undelete() {
    if !require_git_lfs() {
        return;
    }
    let up = LocalFleet::quiet(&["--fileservers", "1"]);
    up.policy().set(&["replication.minimum=1"]);
    up.run_ok(&["repo", "create", "thing", "--replicas", "1", "--label", "external-lfs"]);
    let root = up.sources();
    let url = clone_url(&up, "thing");
    let source = init(&root);
    commit(&source, "small.bin", b"hello");
    git(&source, &["push", "--no-verify", &url, "main"]);

    let api = format!("{}/api/v1/repositories/thing/lfs-objects", up.url());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    // The first body exceeds the limit for JSON, and is read to its end.
    for (body, status, text) in [
        ("x".repeat(2 << 20), 400, "SHA-256 hash"),
        ("hello".to_owned(), 200, "stored in thing"),
        ("hello".to_owned(), 200, "stored in thing"),
    ] {
        let request = trued_testkit::http::http_client()
            .put(format!("{api}?oid={HELLO_OID}&size={}", body.len()))
            .header("content-type", "application/octet-stream");
        let response = runtime.block_on(async {
            let response = request.body(body).send().await.unwrap();
            (response.status().as_u16(), response.text().await.unwrap())
        });
        assert!(response.0 == status && response.1.contains(text), "{response:?}");
    }
    assert_eq!(crate::lfs_move::count_copies(&up.replicas("thing")[0]), 1);
    assert!(!up.data().join("objects").exists());

    up.run_ok(&["repo", "remove", "thing", "--yes", "--reason", "a test"]);
    up.run_ok(&["repo", "undelete", "thing", "--reason", "a test"]);
    git(&root, &["clone", "-b", "main", &url, "clone"]);
    assert_content(&root.join("clone/small.bin"), b"hello");
}
