//! Finds files on the disks and in the stores that would stay until a person happened upon them.
//!
//! A file is accounted for if it belongs to a repository, if the database has the row from which a
//! goal deletes it after its retention, or if `trued status` reports it.

use super::components::ChaosFleet;
use super::corruption::list_dir;
use super::{disks, failover, lfs_copies};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

pub fn find_unreported(fleet: &ChaosFleet, roots: &[PathBuf]) -> Vec<PathBuf> {
    let reported = &interrupted_creations(fleet) | &cut_off_creations(fleet, roots);
    let mut found = in_stores(fleet, &reported);
    for (index, root) in roots.iter().enumerate() {
        found.extend(on_disk(fleet, index + 1, root, &reported));
        found.extend(unowned_lfs_files(root));
    }
    found
}

/// Returns the IDs of the forks and imports that status warns about.
fn interrupted_creations(fleet: &ChaosFleet) -> BTreeSet<String> {
    let status = fleet.json(&["status"]).unwrap_or_default();
    let mut codes = status["health"]["codes"].as_array().into_iter().flatten();
    if !codes.any(|code| code == "UNKNOWN_REPOSITORY") {
        return BTreeSet::new();
    }
    let listed = fleet.json(&["repo", "list", "--interrupted"]).unwrap_or_default();
    listed["imports"].as_array().into_iter().flatten().map(|row| row["id"].to_string()).collect()
}

/// Returns the IDs of the repositories whose creation a failover cut off before they had a record,
/// if status warns about them. They may lack labels, so under a strict rule they wait for an admin.
fn cut_off_creations(fleet: &ChaosFleet, roots: &[PathBuf]) -> BTreeSet<String> {
    let status = fleet.json(&["status"]).unwrap_or_default();
    if !status["health"].to_string().contains("of unknown repositories") {
        return BTreeSet::new();
    }
    let counted =
        column(fleet, "SELECT repository_id FROM inventory_drift WHERE found = 'untracked'");
    let is_cut_off = |path: &Path| {
        let identity = std::fs::read_to_string(path.with_extension("json")).unwrap_or_default();
        identity.contains(failover::CREATED) && !path.with_extension("record").exists()
    };
    let copies = roots.iter().flat_map(|root| disks::copies(root));
    let ids = copies.filter(|(_, path)| is_cut_off(path)).map(|(id, _)| id.to_string());
    ids.filter(|id| counted.contains(id)).collect()
}

/// Checks fileserver `fs-N`, except for staging and quarantine: see [`disks::find_leftovers`].
fn on_disk(fleet: &ChaosFleet, n: usize, root: &Path, reported: &BTreeSet<String>) -> Vec<PathBuf> {
    let is_here = format!("fileserver_id = (SELECT id FROM fileservers WHERE name = 'fs-{n}')");
    let replicas_and_orphans = format!(
        r"SELECT repository_id FROM replicas WHERE {is_here}
           UNION
          SELECT repository_id
            FROM inventory_drift
           WHERE {is_here}
             AND repository_id IN (SELECT id FROM repositories
                                    UNION SELECT repository_id FROM tombstones)"
    );
    let known = &column(fleet, &replicas_and_orphans) | reported;

    let mut found = Vec::new();
    let installed = root.join("repositories");
    for (id, path) in disks::copies(root).into_iter().filter(|(_, at)| at.starts_with(&installed)) {
        if known.contains(&id.to_string()) {
            let files = list_dir(&path.join("objects/pack")).into_iter();
            found.extend(files.filter(|file| file.extension() == Some("replaced".as_ref())));
        } else {
            found.push(path);
        }
    }
    found
}

/// LFS objects are deleted with the last installed or quarantined replica on their disk. An idle
/// fleet receives none.
fn unowned_lfs_files(root: &Path) -> Vec<PathBuf> {
    let staging = root.join("staging");
    let replicas = disks::copies(root).into_iter().filter(|(_, at)| !at.starts_with(&staging));
    let owners: BTreeSet<i64> = replicas.map(|(id, _)| id).collect();
    let unowned = lfs_copies::directories(root).into_iter().filter(|(id, _)| !owners.contains(id));
    let is_object =
        |path: &PathBuf| path.file_name().unwrap_or_default().to_string_lossy().starts_with("lfs-");
    let staged = list_dir(&staging).into_iter().filter(is_object);
    unowned.map(|(_, path)| path).chain(staged).collect()
}

/// Both stores have one directory per repository, which is deleted with that repository.
fn in_stores(fleet: &ChaosFleet, reported: &BTreeSet<String>) -> Vec<PathBuf> {
    let with_lfs = &column(fleet, "SELECT id FROM repositories") | reported;
    let with_backup = &column(fleet, "SELECT repository_id FROM backup_chains") | &with_lfs;
    let mut found = Vec::new();
    for (store, known) in [("lfs/lfs", with_lfs), ("backups/backups", with_backup)] {
        let fleets = list_dir(&fleet.directory.join(store));
        found.extend(fleets.iter().flat_map(|directory| list_dir(directory)).filter(|path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            name.parse::<i64>().is_ok() && !known.contains(&*name) && !list_dir(path).is_empty()
        }));
    }
    found
}

fn column(fleet: &ChaosFleet, sql: &str) -> BTreeSet<String> {
    fleet.database.query(sql).lines().map(str::to_owned).collect()
}

#[test]
fn lfs_files_need_a_replica() {
    let directory = tempfile::tempdir().expect("create directory");
    let root = directory.path();
    let allowed = [
        "repositories/00/07/7.git",
        "lfs/00/07/7",
        "quarantine/8-1.git",
        "lfs/00/08/8",
        "staging/9-copy.git",
    ];
    let unowned = ["lfs/00/09/9", "staging/lfs-a1"];
    for path in allowed.iter().chain(&unowned) {
        std::fs::create_dir_all(root.join(path)).expect("create directory");
    }
    assert_eq!(unowned_lfs_files(root), unowned.map(|path| root.join(path)));
}
