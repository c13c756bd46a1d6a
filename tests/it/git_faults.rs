//! A git that is slow, hangs or fails: clients are served if possible, and the status tells.

use crate::router::{clone_url, read_order};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use trued_testkit::git::{SERVED_BY_GIT, git, git_client, git_client_ok};
use trued_testkit::http::http_get;
use trued_testkit::source::small;
use trued_testkit::up::LocalFleet;
use trued_testkit::{secs, wait_until};

/// A fleet with one repository, whose git first runs a script of the test.
struct Fixture {
    up: LocalFleet,
    url: String,
}

impl Fixture {
    fn start(settings: &[(&'static str, &str)]) -> Self {
        let mut up = LocalFleet::idle(&["--schedule", "0 0 0 1 1 *"]);
        let bin = up.directory.path().join("bin");
        let path = std::env::var("PATH").unwrap();
        fs::create_dir(&bin).unwrap();
        fs::write(bin.join("fault"), "").unwrap();
        let wrapper =
            format!("#!/bin/sh\nPATH='{path}'\n. '{}/fault'\nexec git \"$@\"\n", bin.display());
        fs::write(bin.join("git"), wrapper).unwrap();
        fs::set_permissions(bin.join("git"), Permissions::from_mode(0o755)).unwrap();
        up.environment.push(("PATH", format!("{}:{path}", bin.display())));
        up.environment.push(("TRUED_FETCH_CACHE__MAX_SIZE", "0".to_owned()));
        up.environment.extend(settings.iter().map(|(key, value)| (*key, (*value).to_owned())));
        up.launch();
        up.run_ok(&["repo", "import", small(&up.sources(), "thing", 2).to_str().unwrap()]);
        let url = clone_url(&up, "thing");
        Self { up, url }
    }

    /// Runs `script` before a git command on the fileservers that match a shell pattern.
    fn inject(&self, fileservers: &str, command: &str, script: &str) {
        let fault = format!("case \"$PWD $*\" in */{fileservers}/*{command}*) {script};; esac");
        fs::write(self.up.directory.path().join("bin/fault"), fault).unwrap();
    }

    fn first_fileserver(&self) -> String {
        read_order(&self.up.json(&["repo", "show", "thing"])).remove(0).fileserver
    }

    fn clones(&self) -> bool {
        let directory = tempfile::tempdir().unwrap();
        git_client(directory.path(), &["clone", "--bare", SERVED_BY_GIT, &self.url])
            .status
            .success()
    }

    fn wait_for_report(&self, message: &str, request: impl Fn()) {
        wait_until(message, secs(90), || {
            request();
            let status = self.up.json(&["status"]).to_string();
            let is_reported = status.contains("REQUESTS_FAILING") && status.contains(message);
            if is_reported { Ok(()) } else { Err(status) }
        });
    }
}

#[test]
#[ignore = "runs with --full"]
fn a_fileserver_whose_upload_pack_hangs_fails_no_clone_and_is_reported() {
    let fixture = Fixture::start(&[]);
    let first = fixture.first_fileserver();
    fixture.inject(&first, "upload-pack", "exec sleep 600");
    fixture
        .wait_for_report(&format!("git hangs or fails on {first}"), || assert!(fixture.clones()));
}

#[test]
#[ignore = "runs with --full"]
fn a_git_that_hangs_after_its_first_output_fails_one_clone_and_is_reported() {
    let fixture = Fixture::start(&[]);
    let first = fixture.first_fileserver();
    let keepalives = r"printf '000dpackfile\n'; while sleep 5; do printf '0005\001'; done";
    fixture.inject(&first, "upload-pack", keepalives);
    assert!(!fixture.clones());
    fixture
        .wait_for_report(&format!("git hangs or fails on {first}"), || assert!(fixture.clones()));
}

#[test]
#[ignore = "runs with --full"]
fn a_fileserver_that_fails_api_archives_is_reported_although_it_serves_other_queries() {
    let fixture = Fixture::start(&[]);
    let first = fixture.first_fileserver();
    fixture.inject(&first, "archive", "exit 128");
    let router = fixture.url.strip_suffix("/thing.git").unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    fixture.wait_for_report(&format!("git hangs or fails on {first}"), || {
        for route in ["commits", "tarball"] {
            let url = format!("{router}/api/v3/repos/@/thing/{route}");
            let download = async { http_get(url).await?.error_for_status()?.bytes().await };
            runtime.block_on(download).unwrap();
        }
    });
}

#[test]
#[ignore = "runs with --full"]
fn a_repository_whose_git_fails_on_every_replica_is_reported() {
    let fixture = Fixture::start(&[]);
    fixture.inject("*", "upload-pack", "exit 128");
    fixture.wait_for_report("the last for thing with", || assert!(!fixture.clones()));
}

#[test]
#[ignore = "runs with --full"]
fn a_repository_whose_pushes_hang_or_fail_on_every_replica_is_reported() {
    let fixture = Fixture::start(&[]);
    let source = trued_testkit::source::heavy(&fixture.up.sources(), "heavy", 2 << 20);
    git(&source, &["branch", "heavy"]);
    let push = || assert!(!git_client(&source, &["push", &fixture.url, "heavy"]).status.success());
    fixture.inject("*", "index-pack", "exec sleep 600");
    push();
    fixture.inject("*", "index-pack", "exit 128");
    fixture.wait_for_report("the last for thing with", push);
}

#[test]
#[ignore = "runs with --full"]
fn a_push_fails_if_git_hangs_after_the_upload_but_not_if_git_is_busy() {
    let fixture = Fixture::start(&[]);
    let source = trued_testkit::source::heavy(&fixture.up.sources(), "heavy", 2 << 20);
    git(&source, &["branch", "heavy"]);
    fixture.inject("*", "index-pack", "git \"$@\"; exec sleep 600");
    assert!(!git_client(&source, &["push", &fixture.url, "heavy"]).status.success());

    fixture.inject("*", "index-pack", "git \"$@\"; timeout 25 sh -c 'while :; do :; done'; exit 0");
    git_client_ok(&source, &["push", &fixture.url, "heavy"]);
    let status = fixture.up.json(&["status"]).to_string();
    assert!(!status.contains("REQUESTS_FAILING"), "{status}");
}

#[test]
#[ignore = "runs with --full"]
fn one_replica_indexes_a_large_pack_unless_its_git_fails() {
    let fixture = Fixture::start(&[]);
    let log = fixture.up.directory.path().join("index-packs");
    let record = format!("echo \"$PWD\" >> '{}'", log.display());
    let runs = |job: &dyn Fn()| {
        fs::write(&log, "").unwrap();
        job();
        fs::read_to_string(&log).unwrap().lines().count()
    };
    let source = trued_testkit::source::heavy(&fixture.up.sources(), "heavy", 2 << 20);
    let import = |name| {
        fixture.up.run_ok(&["repo", "import", "--name", name, source.to_str().unwrap()]);
    };
    let push = |name| {
        fixture.up.run_ok(&["repo", "create", name]);
        git_client_ok(&source, &["push", &clone_url(&fixture.up, name), "HEAD:refs/heads/main"]);
    };

    fixture.inject("*", "'index-pack --stdin'", &record);
    assert_eq!(runs(&|| import("imported")), 1);
    assert_eq!(runs(&|| push("pushed")), 1);
    for name in ["imported", "pushed"] {
        fixture.up.run_ok(&["repo", "scrub", name, "--wait"]);
        assert_eq!(read_order(&fixture.up.json(&["repo", "show", name])).len(), 3);
    }

    let fail_first = format!("{record}; mkdir '{}.once' && exit 1", log.display());
    fixture.inject("*", "'index-pack --stdin'", &fail_first);
    assert!(runs(&|| push("without-lead")) >= 3);
}

#[test]
#[ignore = "runs with --full"]
fn a_read_that_outlasts_the_deadline_on_every_replica_is_served() {
    let fixture = Fixture::start(&[
        ("TRUED_ROUTER__PER_TRY_TIMEOUT", "2s"),
        ("TRUED_ROUTER__DEADLINE", "4s"),
    ]);
    fixture.inject("*", "upload-pack", "sleep 5");
    git_client_ok(fixture.up.directory.path(), &["clone", "--bare", SERVED_BY_GIT, &fixture.url]);
}
