//! The backup goals write small increments, replace a corrupt chain and expire old ones.

use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use trued_object_store::Digest;
use trued_testkit::git::{git, git_client_ok};
use trued_testkit::process::trued;
use trued_testkit::s3::S3Server;
use trued_testkit::s3::fake::FakeBucket;
use trued_testkit::source::{heavy, small};
use trued_testkit::up::{LocalFleet, assert_healthy};
use trued_testkit::{secs, skip, wait_until};

/// Returns the sorted files below `directory` whose names end with `suffix`.
pub fn files(directory: &Path, suffix: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            found.extend(files(&path, suffix));
        } else if entry.file_name().to_string_lossy().ends_with(suffix) {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// Waits until the backup of `site` is up to date and satisfies `condition`.
fn wait_for_backup(up: &LocalFleet, what: &str, condition: impl Fn(&Value) -> bool) {
    wait_until(what, secs(90), || {
        let backup = up.json(&["repo", "show", "site"])["backup"].clone();
        if backup["due"] == false && condition(&backup) {
            return Ok(());
        }
        Err(format!("{backup}\n{}", up.json(&["why", "site"])))
    });
}

fn set(up: &LocalFleet, goal: &str, parameter: &str) {
    up.policy().set_goal(goal, &[&format!("param.{parameter}")]);
}

fn wait_for_files(store: &Path, suffix: &str, count: usize) {
    wait_until(&format!("the store has {count} {suffix} files"), secs(90), || {
        let found = files(store, suffix);
        if found.len() == count { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

#[test]
#[ignore = "runs with --full"]
fn goals_write_verify_replace_and_expire_chains() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("store");
    let config = directory.path().join("trued.toml");
    fs::create_dir(&store).unwrap();
    fs::write(&config, format!("[backup]\nurl = \"{}\"\n", store.display())).unwrap();
    let up = LocalFleet::quiet(&["--config", config.to_str().unwrap()]);
    let frequent = ["removals-finish", "backups-expire", "backups-verified", "backups-current"];
    up.policy().schedule(&frequent, 2);
    set(&up, "backups-current", "delay=1ms");
    let source = heavy(&up.sources(), "site", 256 << 10);
    up.run_ok(&["repo", "import", source.to_str().unwrap()]);
    wait_for_backup(&up, "the full backup is verified", |backup| backup["verified_at"].is_i64());

    let url = up.json(&["repo", "show", "site"])["clone_url"].as_str().unwrap().to_owned();
    git(&source, &["commit", "-q", "--allow-empty", "-m", "second"]);
    git_client_ok(&source, &["push", &url, "main"]);
    wait_for_backup(&up, "the push is backed up", |_| true);
    git(&source, &["branch", "same"]);
    git_client_ok(&source, &["push", &url, "same"]);
    wait_for_backup(&up, "the new ref is backed up", |_| true);
    let packs = files(&store, ".pack");
    assert_eq!(files(&store, ".manifest").len(), 3);
    assert_eq!(packs.len(), 2);
    assert!(packs[1].metadata().unwrap().len() < 1024, "the increment repeats old objects");
    up.run_ok(&["backup", "restore", "site", "--name", "copy", "--from", store.to_str().unwrap()]);
    assert_healthy(&up.replicas("copy"), &source, 3);

    // Only `site` is observed below, so its directory stands for the store.
    let site = packs[0].ancestors().nth(3).unwrap();
    fs::write(&packs[0], "corrupt").unwrap();
    set(&up, "backups-verified", "age=1ms");
    wait_for_backup(&up, "a new chain replaces the corrupt one", |backup| backup["chains"] == 2);
    assert!(up.json(&["why", "site"]).to_string().contains("is corrupt"));
    set(&up, "backups-verified", "age=30d");
    wait_for_backup(&up, "the new chain is verified", |backup| {
        up.run(&["backlog", "retry", "--goal", "backups-verified", "--reason", "test", "--yes"]);
        backup["verified_at"].is_i64() && backup["error"].is_null()
    });

    up.run_ok(&["backup", "now", "site", "--full"]);
    wait_for_backup(&up, "a third chain starts", |backup| backup["chains"] == 3);
    set(&up, "backups-expire", "retention=1ms");
    wait_for_backup(&up, "the old chains expire", |backup| {
        up.run(&["backlog", "retry", "--goal", "backups-verified", "--reason", "test", "--yes"]);
        backup["chains"] == 1
    });
    assert_eq!(files(site, ".manifest").len(), 1);
    assert_eq!(files(site, ".pack").len(), 1);

    set(&up, "backups-expire", "retention=30d");
    set(&up, "removals-finish", "retention=1ms");
    up.run_ok(&["repo", "remove", "site", "--yes", "--reason", "test"]);
    wait_until("the store has the removal", secs(90), || {
        let list = up.json(&["backup", "list", "site", "--from", store.to_str().unwrap()]);
        if list["points"][0]["removed"] == true { Ok(()) } else { Err(list.to_string()) }
    });
    set(&up, "backups-expire", "retention=1ms");
    wait_for_files(site, "", 0);
}

/// Starts a fleet with a verified backup of `site`.
fn backed_up_fleet(url: &str, environment: &[(&'static str, String)]) -> LocalFleet {
    let mut up = LocalFleet::idle(&["--fileservers", "3", "--schedule", "0 0 0 1 1 *"]);
    up.environment.extend_from_slice(environment);
    up.environment.push(("TRUED_BACKUP__URL", url.to_owned()));
    up.launch();
    up.policy().schedule(&["backups-verified", "backups-current"], 2);
    up.run_ok(&["repo", "import", small(&up.sources(), "site", 1).to_str().unwrap()]);
    wait_for_backup(&up, "the full backup is verified", |backup| backup["verified_at"].is_i64());
    up
}

#[test]
#[ignore = "runs with --full"]
fn chain_that_has_lost_a_pack_is_replaced_and_never_extended() {
    let store = tempfile::tempdir().unwrap();
    let up = backed_up_fleet(store.path().to_str().unwrap(), &[]);
    let delete_packs =
        || files(store.path(), ".pack").iter().for_each(|pack| fs::remove_file(pack).unwrap());
    delete_packs();
    // A probe and a backup may both notice a loss, and then each start a chain.
    let has_pack = |_: &Value| !files(store.path(), ".pack").is_empty();
    wait_for_backup(&up, "a probe notices the loss", has_pack);

    delete_packs();
    up.run_ok(&["backup", "now", "site"]);
    wait_for_backup(&up, "every point starts a chain", |backup| {
        has_pack(backup) && backup["chains"] == files(store.path(), ".manifest").len()
    });
    let from = store.path().to_str().unwrap();
    up.run_ok(&["backup", "restore", "site", "--name", "copy", "--from", from]);
}

#[test]
#[ignore = "runs with --full"]
fn backups_after_a_rotation_do_not_need_the_old_key() {
    let store = tempfile::tempdir().unwrap();
    let up = backed_up_fleet(store.path().to_str().unwrap(), &[]);
    let key_file = up.data().join("recovery.key");
    let old_key = fs::read_to_string(&key_file).unwrap();
    let database = up.database_url();
    let mut init = trued();
    init.args(["init", "--new-recovery-key", "--database-url", &database, "--credentials"]);
    init.arg(up.data().join("keys/controller.json")).env("TRUED_RECOVERY__KEY_FILE", &key_file);
    assert!(init.output().unwrap().status.success());
    wait_for_backup(&up, "a new chain starts", |backup| backup["chains"] == 2);

    let keys = fs::read_to_string(&key_file).unwrap();
    fs::write(&key_file, keys.strip_suffix(&old_key).unwrap()).unwrap();
    up.run_ok(&["backup", "restore", "site", "--name", "copy", "--dry-run"]);
}

/// Checks that the fleet reports and refills its store after `empty_store`.
fn assert_refills(up: &LocalFleet, empty_store: impl FnOnce()) {
    let backup = || up.json(&["repo", "show", "site"])["backup"].take();
    let first = backup()["verified_point"].take();
    up.run_ok(&["backup", "now", "site"]);
    wait_for_backup(up, "a point is added", |backup| backup["unverified_points"] == 1);
    let shown = up.run_ok(&["repo", "show", "site"]);
    assert!(shown.contains(&format!("point {} verified", first.as_str().unwrap())), "{shown}");

    up.run_ok(&["exception", "pause", "backups-current", "--for", "1h", "--reason", "test"]);
    empty_store();
    let health = || up.json(&["status"])["health"].to_string();
    let wait_for_code = |is_raised: bool| {
        wait_until("the health code changes", secs(90), || {
            let health = health();
            if health.contains("BACKUPS_BEHIND") == is_raised { Ok(()) } else { Err(health) }
        });
    };
    wait_for_code(true);
    assert!(backup()["verified_at"].is_null() && backup()["due"] == true, "{}", backup());
    up.run_ok(&["exception", "end", "backups-current"]);
    wait_for_code(false);
    up.run_ok(&["backup", "restore", "site", "--name", "copy", "--dry-run"]);
}

#[test]
#[ignore = "runs with --full"]
fn backups_to_a_bucket_that_refuses_deletions_continue_but_cannot_be_purged() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let bucket = runtime.block_on(FakeBucket::serve());
    bucket.state().rejects_deletions = Some(reqwest::StatusCode::FORBIDDEN);
    let up = backed_up_fleet("s3://trued/backup", &bucket.environment());
    let prefix = {
        let state = bucket.state();
        let pack = state.objects.keys().find_map(|key| key.strip_suffix(".pack")).unwrap();
        pack.split_once("/points/").unwrap().0.to_owned()
    };
    let garbage = format!("{prefix}/points/10/10-v1.pack");
    bucket.state().objects.insert(garbage, "of an interrupted backup".into());

    up.policy().schedule(&["backups-expire"], 2);
    set(&up, "backups-current", "delay=1ms");
    up.run_ok(&["repo", "purge-unreachable", "site", "--backups", "--reason", "test", "--yes"]);
    wait_until("a new chain is written and the old one stays", secs(90), || {
        let why = up.json(&["why", "site"]).to_string();
        if why.contains("the store refuses to delete") { Ok(()) } else { Err(why) }
    });
    let status = up.run(&["repo", "purge-unreachable", "site", "--status"]);
    assert_eq!(status.status.code(), Some(3), "{status:?}");
    let remaining = String::from_utf8_lossy(&status.stdout);
    assert!(remaining.contains("backup chains that may still hold the objects"), "{remaining}");
    assert!(up.json(&["repo", "show", "site"])["backup"]["chains"].as_i64() >= Some(2));
    wait_until("status names the cause", secs(90), || {
        let health = up.json(&["status"])["health"].to_string();
        assert!(!health.contains("BACKUP_STORE_DOWN"), "{health}");
        if health.contains("the store refuses to delete") { Ok(()) } else { Err(health) }
    });
}

#[test]
#[ignore = "runs with --full"]
fn purge_is_incomplete_until_a_versioned_bucket_has_no_old_version_of_a_point() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let bucket = runtime.block_on(FakeBucket::serve());
    bucket.state().is_versioned = true;
    bucket.state().rejects_version_deletions = Some(reqwest::StatusCode::FORBIDDEN);
    let up = backed_up_fleet("s3://trued/backup", &bucket.environment());
    let pack = bucket.state().objects.keys().find(|key| key.contains(".pack")).unwrap().clone();
    let expired = format!("{}/points/10/10-v1.pack", pack.split_once("/points/").unwrap().0);
    bucket.state().old_versions.insert((expired, "1".to_owned()), "of an expired chain".into());

    up.policy().schedule(&["backups-expire"], 2);
    set(&up, "backups-current", "delay=1ms");
    up.run_ok(&["repo", "purge-unreachable", "site", "--backups", "--reason", "test", "--yes"]);
    let status = || up.run(&["repo", "purge-unreachable", "site", "--status"]);
    wait_until("the status names the old versions", secs(90), || {
        let status = status();
        assert_eq!(status.status.code(), Some(3), "{status:?}");
        let text = String::from_utf8_lossy(&status.stdout).into_owned();
        if text.contains("noncurrent version") { Ok(()) } else { Err(text) }
    });

    bucket.state().rejects_version_deletions = None;
    wait_until("the purge completes", secs(120), || {
        let status = status();
        if status.status.success() { Ok(()) } else { Err(format!("{status:?}")) }
    });
    assert!(bucket.state().old_versions.keys().all(|(key, _)| !key.contains("/points/")));
    assert!(bucket.state().objects.keys().any(|key| key.contains(".manifest")));
}

#[test]
#[ignore = "runs with --full"]
fn purge_of_an_lfs_object_fails_until_no_bucket_keeps_it() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let bucket = runtime.block_on(FakeBucket::serve());
    bucket.state().is_versioned = true;
    let mut environment = bucket.environment();
    environment.push(("TRUED_LFS__URL", "s3://trued/live".to_owned()));
    let up = backed_up_fleet("s3://trued/backup", &environment);
    let pack = bucket.state().objects.keys().find(|key| key.contains(".pack")).unwrap().clone();
    let backup = pack.split_once("/points/").unwrap().0;
    let live = backup.replace("backup/backups", "live/lfs");
    let oid = Digest::of(b"secret").sha256.to_string();
    for key in [format!("{live}/{oid}"), format!("{backup}/lfs/{oid}")] {
        bucket.state().objects.insert(key, "secret".into());
    }
    let purge = ["repo", "purge-lfs", "site", &oid, "--reason", "test", "--yes"];
    let assert_kept = |cause: &str| {
        let output = up.run(&purge);
        assert_eq!(output.status.code(), Some(3), "{output:?}");
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.contains(&oid) && text.contains(cause), "{text}");
    };

    bucket.state().lock = Some(("x-amz-object-lock-legal-hold", "ON"));
    assert_kept("legal hold");
    bucket.state().rejects_version_deletions = Some(reqwest::StatusCode::FORBIDDEN);
    bucket.state().lock = None;
    assert_kept("noncurrent version");

    bucket.state().rejects_version_deletions = None;
    up.run_ok(&purge);
    let state = bucket.state();
    let mut contents = state.objects.values().chain(state.old_versions.values());
    assert!(contents.all(|content| content != "secret"));
}

#[test]
#[ignore = "runs with --full"]
fn an_emptied_s3_bucket_is_refilled() {
    let Some(server) = S3Server::start() else { return skip("needs curl, and minio or weed") };
    let variables: BTreeMap<_, _> = server.environment.iter().cloned().collect();
    let user = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| &*variables[name]);
    let request = |method: &str, path: &str| {
        let mut curl = Command::new("curl");
        curl.args(["-sSf", "--aws-sigv4", "aws:amz:us-east-1:s3", "--user", &user.join(":")]);
        curl.args(["-X", method, &format!("{}/{path}", variables["AWS_ENDPOINT"])]);
        let output = curl.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };

    let up = backed_up_fleet("s3://trued/backup", &server.environment);
    assert_refills(&up, || {
        // The fleet may renew its marker between a listing and the deletions.
        for _ in 0..2 {
            for entry in request("GET", "trued").split("<Key>").skip(1) {
                request("DELETE", &format!("trued/{}", entry.split_once('<').unwrap().0));
            }
        }
    });
}

#[test]
#[ignore = "runs with --full"]
fn an_emptied_store_is_refilled_and_a_forged_point_is_refused_and_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("store");
    fs::create_dir(&store).unwrap();
    let up = backed_up_fleet(store.to_str().unwrap(), &[]);
    assert_refills(&up, || {
        fs::rename(&store, directory.path().join("lost")).unwrap();
        fs::create_dir(&store).unwrap();
    });
    for name in [".manifest", "record", "description"] {
        wait_for_files(&store, name, 1);
    }

    // The name index is unsigned, so an entry must not pass the repository off as another.
    let hash = |text: &str| Digest::of(text.as_bytes()).sha256.to_string();
    let entry = |name| store.join("backup-names").join(hash(name));
    fs::rename(entry("site"), entry("bank")).unwrap();
    assert_eq!(up.run(&["backup", "restore", "bank", "--dry-run"]).status.code(), Some(2));
    fs::rename(entry("bank"), entry("site")).unwrap();

    wait_for_backup(&up, "the new chain is verified", |backup| backup["verified_at"].is_i64());
    let file = files(&store, ".manifest").remove(0);
    let mut manifest: Value = serde_json::from_slice(&fs::read(&file).unwrap()[65..]).unwrap();
    manifest.as_object_mut().unwrap().remove("signature").unwrap();
    fs::write(file, format!("{}\n{manifest}", hash(&manifest.to_string()))).unwrap();
    assert_eq!(up.run(&["backup", "list"]).status.code(), Some(1));
    let restore = ["backup", "restore", "site", "--name", "copy", "--dry-run"];
    let refused = up.run(&restore);
    assert!(!refused.status.success());
    assert!(String::from_utf8_lossy(&refused.stderr).contains("not signed"), "{refused:?}");
    up.run_ok(&[&restore[..], &["--allow-unauthenticated"]].concat());

    set(&up, "backups-verified", "age=1ms");
    wait_for_backup(&up, "a new chain replaces the forged one", |backup| backup["chains"] == 3);
    up.run_ok(&restore);
}
