//! Restores from a machine that has only the API's URL and an admin's token.

use serde_json::{Value, json};
use std::fs;
use std::path::Path;
use std::process::Output;
use trued_testkit::git::{git, git_succeeds};
use trued_testkit::process::trued;
use trued_testkit::source::{references, small};
use trued_testkit::up::LocalFleet;
use trued_testkit::{secs, skip, wait_until_with_diagnostics};

#[test]
#[ignore = "runs with --full"]
fn a_client_without_the_store_or_the_key_restores_a_fleet() {
    if !git_succeeds(Path::new("."), &["lfs", "version"]) {
        return skip("git-lfs is not installed");
    }
    let store = tempfile::tempdir().expect("create directory");
    let old = start(Some(store.path()));
    let point = create_backups(&old);
    let old_fleet = old.json(&["status"])["fleet_id"].as_str().expect("fleet ID").to_owned();
    let expected = references(&old.replicas("site")[0].path);
    drop(old);

    let new = start(Some(store.path()));
    assert_eq!(outcomes(&restore(&new, "--all --dry-run")), ["verified"; 2]);
    assert_eq!(new.json(&["repo", "list"])["repositories"], json!([]));
    assert_eq!(outcomes(&restore(&new, "--all --reason drill")), ["restored"; 2]);
    assert_eq!(outcomes(&restore(&new, "--all")), ["exists"; 2]);
    assert_eq!(references(&new.replicas("site")[0].path), expected);
    assert_eq!(new.json(&["repo", "show", "site"])["labels"], json!({ "tier": "prod" }));
    git(&new.sources(), &["clone", "-q", &clone_url(&new), "clone"]);
    let clone = new.sources().join("clone");
    git(&clone, &["lfs", "install", "--local"]);
    git(&clone, &["lfs", "pull"]);
    assert_eq!(fs::read_to_string(clone.join("a.bin")).expect("read LFS file"), "large");

    let imported = new.json(&["audit", "--action", "repo.import"]);
    assert_eq!(imported["changes"][0]["reason"], "drill");
    new.run_ok(&["repo", "label", "empty", "seen=yes"]);
    let labelled = new.json(&["audit", "--action", "repo.label"]);
    assert_eq!(imported["changes"][0]["actor"], labelled["changes"][0]["actor"]);

    let site = format!("site --fleet {old_fleet}");
    let copy = restore(&new, &format!("{site} --point {point} --name copy"));
    assert_eq!(outcomes(&copy), ["restored"]);
    assert!(!git_succeeds(&new.replicas("copy")[0].path, &["cat-file", "-e", "main:a.bin"]));
    let early = restore(&new, &format!("{site} --at 2020-01-01T00:00:00Z"));
    assert_fails(&early, 2, "--at is earlier than its oldest point");
    assert_refuses_unauthenticated(store.path(), &site);
}

/// A fleet with another recovery key restores only what an admin vouches for.
fn assert_refuses_unauthenticated(store: &Path, site: &str) {
    let mut other = idle(Some(store));
    other.launch();
    assert_fails(&restore(&other, site), 1, "--allow-unauthenticated");
    assert_eq!(other.json(&["repo", "list"])["repositories"], json!([]));
    let trusted = restore(&other, &format!("{site} --allow-unauthenticated"));
    assert_eq!(outcomes(&trusted), ["restored"]);
}

#[test]
fn a_client_without_the_store_restores_in_place() {
    let store = tempfile::tempdir().expect("create directory");
    let up = start(Some(store.path()));
    let source = small(&up.sources(), "site", 1);
    up.run_ok(&["repo", "import", source.to_str().expect("UTF-8 path")]);
    let point = back_up(&up, "site");
    let list_refs = || git(&source, &["ls-remote", &clone_url(&up)]);
    let expected = list_refs();
    git(&source, &["push", "-q", &clone_url(&up), "HEAD:refs/heads/later"]);

    assert_fails(&restore(&up, "site --in-place --reason test"), 2, "--point");
    let output = restore(&up, &format!("site --in-place --point {point} --reason test"));
    assert!(output.status.success(), "{output:?}");
    assert_eq!(list_refs(), expected);
}

#[test]
fn a_fleet_without_a_store_says_so() {
    assert_fails(&restore(&start(None), "site"), 2, "the fleet has no backup.url");
}

/// Backs up `empty` and `site`. Returns the point of `site` that precedes its LFS object.
fn create_backups(up: &LocalFleet) -> String {
    let site = small(&up.sources(), "site", 1);
    up.run_ok(&["repo", "import", site.to_str().expect("UTF-8 path"), "--label", "tier=prod"]);
    let first = back_up(up, "site");
    git(&site, &["remote", "add", "origin", &clone_url(up)]);
    git(&site, &["lfs", "install", "--local"]);
    git(&site, &["lfs", "track", "*.bin"]);
    fs::write(site.join("a.bin"), "large").expect("write file");
    git(&site, &["add", "."]);
    git(&site, &["commit", "-q", "-m", "a.bin"]);
    git(&site, &["push", "-q", "origin", "main"]);
    back_up(up, "site");
    up.run_ok(&["repo", "create", "empty"]);
    back_up(up, "empty");
    first
}

fn idle(store: Option<&Path>) -> LocalFleet {
    let mut up = LocalFleet::idle(&["--fileservers", "3", "--schedule", "0 0 0 1 1 *"]);
    up.environment.extend(store.map(|store| ("TRUED_BACKUP__URL", store.display().to_string())));
    up
}

/// Starts a fleet with the recovery key that all tests share.
fn start(store: Option<&Path>) -> LocalFleet {
    let mut up = idle(store);
    fs::create_dir_all(up.data()).expect("create directory");
    trued_testkit::write_recovery_key(&up.data());
    up.launch();
    up.policy().set_goal("backups-current", &["schedule=* * * * * *"]);
    up
}

/// Backs up a repository and returns its newest point.
fn back_up(up: &LocalFleet, name: &str) -> String {
    up.run_ok(&["backup", "now", name]);
    let check = || {
        let shown = up.json(&["repo", "show", name]);
        if shown["backup"]["due"] == false { Ok(()) } else { Err(shown.to_string()) }
    };
    wait_until_with_diagnostics("the backup is written", secs(120), check, || up.logs());
    let list = up.json(&["backup", "list", name]);
    let newest = list["points"].as_array().and_then(|points| points.last()).expect("a point");
    newest["point"].as_str().expect("point").to_owned()
}

/// Runs the command in an empty directory, with no configuration, and without git.
fn restore(up: &LocalFleet, arguments: &str) -> Output {
    let home = tempfile::tempdir().expect("create directory");
    let token = fs::read_to_string(up.data().join("admin.token")).expect("read the token");
    let mut command = trued();
    command.env_clear().env("TRUED_URL", up.url()).env("TRUED_TOKEN", token);
    command.env("PATH", home.path()).current_dir(home.path());
    command.args(["backup", "restore", "-o", "json"]).args(arguments.split(' '));
    command.output().expect("run trued")
}

#[track_caller]
fn outcomes(output: &Output) -> Vec<String> {
    assert!(output.status.success(), "{output:?}");
    let printed: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let restores = printed["restores"].as_array().expect("restores").iter();
    restores.map(|report| report["outcome"].as_str().expect("outcome").to_owned()).collect()
}

#[track_caller]
fn assert_fails(output: &Output, code: i32, message: &str) {
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains(message), "{output:?}");
}

fn clone_url(up: &LocalFleet) -> String {
    up.json(&["repo", "show", "site"])["clone_url"].as_str().expect("clone URL").to_owned()
}
