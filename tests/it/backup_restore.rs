//! Destroys a fleet and restores its repositories from the backup store alone.

use serde_json::{Value, json};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use trued_testkit::git::{git, git_succeeds};
use trued_testkit::s3::S3Server;
use trued_testkit::source::{heavy, references, small};
use trued_testkit::up::LocalFleet;
use trued_testkit::{secs, skip, wait_until_with_diagnostics};

type Environment = Vec<(&'static str, String)>;

/// The repositories that exist when the fleet is destroyed.
const NAMES: [&str; 3] = ["team/site", "modern", "reused"];

#[test]
fn a_destroyed_fleet_is_restored_from_a_directory() {
    if !git_succeeds(Path::new("."), &["lfs", "version"]) {
        return skip("git-lfs is not installed");
    }
    let store = tempfile::tempdir().expect("create directory");
    let environment = vec![("TRUED_BACKUP__URL", store.path().display().to_string())];
    let (new, old_fleet) = destroy_and_restore(&environment, 100_000);
    assert_selects_points_and_names(&new, &old_fleet);
    assert_rejects_damage(&new, &old_fleet, store.path());
    assert_reports_losses(&new, &old_fleet, store.path());
}

#[test]
#[ignore = "runs with --full"]
fn a_destroyed_fleet_is_restored_from_s3() {
    let has_lfs = git_succeeds(Path::new("."), &["lfs", "version"]);
    let Some(server) = has_lfs.then(S3Server::start).flatten() else {
        return skip("needs git-lfs, curl, and minio or weed");
    };
    let mut environment = server.environment.clone();
    environment.push(("TRUED_BACKUP__URL", "s3://trued/backup".to_owned()));
    environment.push(("TRUED_LFS__URL", "s3://trued/live".to_owned()));
    // Three parts of a multipart upload.
    destroy_and_restore(&environment, 11 << 20);
}

/// Returns the restored fleet and the ID of the destroyed one.
fn destroy_and_restore(environment: &Environment, lfs_bytes: usize) -> (LocalFleet, String) {
    let old = start(environment);
    let lfs_content: Vec<u8> = (0..=250).cycle().take(lfs_bytes).collect();
    create_history(&old, &lfs_content);
    let old_fleet = old.json(&["status"])["fleet_id"].as_str().expect("fleet ID").to_owned();
    let expected = NAMES.map(|name| references(&old.replicas(name)[0].path));
    assert!(expected[0].contains("refs/pull/1/head") && expected[0].contains('\u{fffd}'));
    // This deletes the database, the fileservers and a local LFS store. In S3, the new fleet has
    // another ID and therefore cannot read the old LFS objects.
    drop(old);

    let new = start(environment);
    let outcomes = |flags: &[&str]| {
        let output = new.run_ok(&[&["backup", "restore", "--all", "-o", "json"], flags].concat());
        let output: Value = serde_json::from_str(&output).expect("JSON");
        let restores = output["restores"].as_array().expect("restores").iter();
        let mut outcomes: Vec<_> = restores.map(|item| text(&item["outcome"]).to_owned()).collect();
        outcomes.sort();
        outcomes.join(" ")
    };
    assert_eq!(outcomes(&["--dry-run"]), "skipped verified verified verified");
    assert_eq!(new.json(&["repo", "list"])["repositories"], json!([]));
    assert_eq!(outcomes(&[]), "restored restored restored skipped");
    for (name, expected) in NAMES.iter().zip(&expected) {
        for replica in new.replicas(name) {
            assert_eq!(&references(&replica.path), expected, "{name}");
            assert!(git_succeeds(&replica.path, &["fsck", "--full"]), "{name}");
        }
    }
    assert_eq!(new.json(&["repo", "show", "team/site"])["labels"], json!({ "tier": "prod" }));
    assert_eq!(new.json(&["repo", "show", "modern"])["replication_factor"], 2);
    git(&new.sources(), &["clone", "-q", &clone_url(&new, "team/site"), "clone"]);
    let clone = new.sources().join("clone");
    git(&clone, &["lfs", "install", "--local"]);
    git(&clone, &["lfs", "pull"]);
    assert!(fs::read(clone.join("a.bin")).expect("read LFS file") == lfs_content);
    assert_eq!(fs::read_to_string(clone.join("b.bin")).expect("read LFS file"), "second");

    // A rerun still chooses the old fleet after the new one has written to the same store.
    back_up(&new, "team/site");
    new.run_ok(&["repo", "remove", "modern", "--yes", "--reason", "unused"]);
    assert_eq!(outcomes(&[]), "exists exists skipped skipped");
    (new, old_fleet)
}

/// Creates [`NAMES`] and one removed repository, and backs up every change.
fn create_history(old: &LocalFleet, lfs_content: &[u8]) {
    let site = heavy(&old.sources(), "site", 300_000);
    git(&site, &["symbolic-ref", "refs/heads/alias", "refs/heads/main"]);
    git(&site, &["commit", "-q", "--allow-empty", "-m", "reachable only from a hidden ref"]);
    git(&site, &["update-ref", "refs/pull/1/head", "HEAD"]);
    git(&site, &["reset", "-q", "HEAD~"]);
    let latin1 = site.join(OsStr::from_bytes(b".git/refs/tags/caf\xe9"));
    fs::write(latin1, git(&site, &["rev-parse", "HEAD"]) + "\n").expect("write ref");
    old.run_ok(&["repo", "import", path(&site), "--name", "site"]);
    git(&site, &["remote", "add", "origin", &clone_url(old, "site")]);
    git(&site, &["lfs", "install", "--local"]);
    git(&site, &["lfs", "track", "*.bin"]);
    let push = |file: &str, content: &[u8]| {
        fs::write(site.join(file), content).expect("write file");
        git(&site, &["add", "."]);
        git(&site, &["commit", "-q", "-m", file]);
        git(&site, &["push", "-q", "--force", "origin", "main"]);
    };
    push("a.bin", lfs_content);
    back_up(old, "site");
    push("discarded", b"small");
    let increment = back_up(old, "site");
    assert_eq!(increment["state"], "incremental");
    assert!(increment["bytes"].as_u64().expect("bytes") < 2500, "{increment}");
    git(&site, &["reset", "-q", "--hard", "HEAD~"]);
    push("b.bin", b"second");
    back_up(old, "site");
    git(&site, &["push", "-q", "origin", "main:refs/heads/release"]);
    old.run_ok(&["repo", "set", "site", "--head", "release", "--reason", "test"]);
    old.run_ok(&["repo", "label", "site", "tier=prod"]);
    old.run_ok(&["repo", "rename", "site", "team/site"]);

    git(&old.sources(), &["init", "-q", "-b", "trunk", "--object-format=sha256", "modern"]);
    let modern = old.sources().join("modern");
    git(&modern, &["commit", "-q", "--allow-empty", "-m", "root"]);
    old.run_ok(&["repo", "import", path(&modern), "--replicas", "2"]);
    old.run_ok(&["repo", "import", path(&small(&old.sources(), "reused", 1))]);
    back_up(old, "reused");
    old.run_ok(&["repo", "remove", "reused", "--yes", "--reason", "test"]);
    old.run_ok(&["repo", "create", "reused"]);
    old.policy().set_goal("backups-current", &["param.delay=1s"]);
    for name in NAMES {
        back_up(old, name);
    }
    wait_for(old, &["backup", "list", "reused"], |list| list["points"][0]["removed"] == true);
}

fn assert_selects_points_and_names(new: &LocalFleet, fleet: &str) {
    let ambiguous = new.run(&["backup", "restore", "team/site", "--name", "copy"]);
    assert!(String::from_utf8_lossy(&ambiguous.stderr).contains("--fleet"), "{ambiguous:?}");

    // The point before the force-push, found by the repository's former name.
    let points = points(new, fleet, "site");
    let version = |point: &&Value| text(&point["point"]).ends_with("-v3");
    let point = text(&points.iter().find(version).expect("third version")["point"]);
    let refused = restore(new, fleet, &["team/site", "--point", point]).expect_err("overwritten");
    assert!(refused.contains("an earlier restore created it from another point"), "{refused}");
    restore(new, fleet, &["site", "--point", point]).expect("restore");
    assert_eq!(git(&new.replicas("site")[0].path, &["show", "main:discarded"]), "small");
    let early = restore(new, fleet, &["site", "--at", "2020-01-01T00:00:00Z"]);
    let early = early.expect_err("restored too early");
    let oldest = format!("--at is earlier than its oldest point, {}", text(&points[0]["point"]));
    assert!(early.contains("no matching backup") && early.contains(&oldest), "{early}");

    let id = self::points(new, fleet, "reused")[0]["repository_id"].to_string();
    let removed = ["reused", "--id", &id, "--name", "revived", "--include-removed"];
    assert!(restore(new, fleet, &removed[..5]).expect_err("revived").contains("was removed"));
    restore(new, fleet, &removed).expect("restore");
    assert!(references(&new.replicas("revived")[0].path).contains("refs/tags/v0"));
}

fn assert_rejects_damage(new: &LocalFleet, fleet: &str, store: &Path) {
    let points = points(new, fleet, "team/site");
    let directory = store.join(format!("backups/{fleet}/{}/points", points[0]["repository_id"]));
    let file = |index: usize, kind: &str| -> PathBuf {
        directory.join(format!("{}.{kind}", text(&points[index]["point"])))
    };
    let assert_rejected = |fault: &str, intact: usize| {
        let error = restore(new, fleet, &["team/site", "--name", "copy"]).expect_err("restored");
        let intact = format!("newest intact point is {}", text(&points[intact]["point"]));
        assert!(error.contains(fault) && error.contains(&intact), "{error}");
        assert!(!new.run(&["repo", "show", "copy"]).status.success());
    };
    let last = points.len() - 1;
    fs::remove_file(file(last, "manifest")).expect("delete manifest");
    assert_rejected("is incomplete", last - 1);
    fs::write(file(last, "manifest"), "truncated").expect("write manifest");
    let with_pack = (0..last).rfind(|index| file(*index, "pack").exists()).expect("a pack");
    fs::write(file(with_pack, "pack"), "PACK").expect("write pack");
    assert_rejected("is corrupt", with_pack - 1);
    assert_eq!(new.run(&["backup", "list"]).status.code(), Some(1));
    let restored = restore(new, fleet, &["team/site", "--name", "copy", "--fall-back"]);
    assert!(restored.expect("restore").contains("fell back because"));
    assert_eq!(git(&new.replicas("copy")[0].path, &["show", "main:discarded"]), "small");
}

fn assert_reports_losses(new: &LocalFleet, fleet: &str, store: &Path) {
    let directory =
        |point: &Value| store.join(format!("backups/{fleet}/{}", point["repository_id"]));
    let points = points(new, fleet, "team/site");
    let point = points.iter().map(|point| text(&point["point"])).find(|id| id.ends_with("-v3"));
    let objects = fs::read_dir(directory(&points[0]).join("lfs")).expect("list LFS objects");
    for object in objects {
        fs::write(object.expect("LFS object").path(), "corrupt").expect("write LFS object");
    }
    let point = point.expect("third version");
    let flags = ["team/site", "--point", point, "--name", "partial", "--skip-damaged-lfs"];
    let refused = restore(new, fleet, &flags[..5]).expect_err("restored");
    assert!(refused.contains("--skip-damaged-lfs"), "{refused}");
    let partial = restore(new, fleet, &flags).expect_err("reported as complete");
    assert!(partial.contains("damaged LFS objects again: "), "{partial}");
    assert_eq!(git(&new.replicas("partial")[0].path, &["show", "main:discarded"]), "small");

    fs::remove_dir_all(directory(&self::points(new, fleet, "modern")[0])).expect("delete points");
    let all = ["backup", "restore", "--all", "--fleet", fleet, "--at", "2020-01-01T00:00:00Z"];
    let output = new.run(&all);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("but no backup point"), "{output:?}");
    let skipped = String::from_utf8_lossy(&output.stdout);
    assert!(skipped.contains("skipped reused: --at is earlier than its oldest"), "{output:?}");
}

fn start(environment: &Environment) -> LocalFleet {
    // Evaluating every goal frequently would dominate the CPU time.
    let mut up = LocalFleet::idle(&["--fileservers", "3", "--schedule", "0 0 0 1 1 *"]);
    up.environment.clone_from(environment);
    up.environment.push(("TRUED_ROUTER__HIDE_REFS", "refs/pull".to_owned()));
    fs::create_dir_all(up.data()).expect("create directory");
    trued_testkit::write_recovery_key(&up.data());
    up.launch();
    up.policy().set_goal("backups-current", &["schedule=* * * * * *"]);
    up
}

/// Backs up a repository and returns the last row of its listing.
fn back_up(up: &LocalFleet, name: &str) -> Value {
    up.run_ok(&["backup", "now", name]);
    wait_for(up, &["repo", "show", name], |shown| shown["backup"]["due"] == false);
    let list = up.json(&["backup", "list", name]);
    list["points"].as_array().and_then(|points| points.last()).expect("a point").clone()
}

fn wait_for(up: &LocalFleet, command: &[&str], is_done: impl Fn(&Value) -> bool) {
    let check = || {
        let output = up.json(command);
        if is_done(&output) { Ok(()) } else { Err(output.to_string()) }
    };
    wait_until_with_diagnostics("the backup is written", secs(120), check, || up.logs());
}

fn points(up: &LocalFleet, fleet: &str, name: &str) -> Vec<Value> {
    let list = up.json(&["backup", "list", name, "--fleet", fleet]);
    list["points"].as_array().expect("points").clone()
}

/// Returns stdout on success, and stderr otherwise.
fn restore(up: &LocalFleet, fleet: &str, arguments: &[&str]) -> Result<String, String> {
    let output = up.run(&[&["backup", "restore", "--fleet", fleet], arguments].concat());
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

fn clone_url(up: &LocalFleet, name: &str) -> String {
    text(&up.json(&["repo", "show", name])["clone_url"]).to_owned()
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a string")
}

fn path(path: &Path) -> &str {
    path.to_str().expect("UTF-8 path")
}
