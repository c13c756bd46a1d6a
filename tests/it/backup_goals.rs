//! The backup goals write small increments, replace a corrupt chain and expire old ones.

use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use trued_testkit::git::{git, git_client_ok};
use trued_testkit::source::heavy;
use trued_testkit::up::{LocalFleet, assert_healthy};
use trued_testkit::{secs, wait_until};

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
    up.set_goal(goal, &[&format!("param.{parameter}")]);
}

fn wait_for_files(store: &Path, suffix: &str, count: usize) {
    wait_until(&format!("the store has {count} {suffix} files"), secs(90), || {
        let found = files(store, suffix);
        if found.len() == count { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

#[test]
fn goals_write_verify_replace_and_expire_chains() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("store");
    let config = directory.path().join("trued.toml");
    fs::create_dir(&store).unwrap();
    fs::write(&config, format!("[backup]\nurl = \"{}\"\n", store.display())).unwrap();
    let up = LocalFleet::quiet(&["--config", config.to_str().unwrap()]);
    let frequent = ["removals-finish", "backups-expire", "backups-verified", "backups-current"];
    up.schedule_goals(&frequent, 2);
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
    wait_for_files(site, "removed", 1);
    set(&up, "backups-expire", "retention=1ms");
    wait_for_files(site, "", 0);
}
