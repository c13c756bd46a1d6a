//! Inspects agents' disks directly, to see which replicas have a push and which files remain after
//! a run.

use super::corruption::{REPLICATION_FACTOR, list_dir};
use super::ledger::RefValue;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use trued_testkit::up::replica_path;

/// Number of replicas that must have an update from the moment it is acknowledged.
pub const QUORUM: usize = REPLICATION_FACTOR / 2 + 1;

/// Returns the value of a ref in each replica of a repository.
pub fn ref_values(roots: &[PathBuf], id: i64, reference: &str) -> Vec<RefValue> {
    let replicas = roots.iter().map(|root| root.join(replica_path(id)));
    replicas.filter(|replica| replica.is_dir()).map(|replica| value(&replica, reference)).collect()
}

/// Reads the loose ref first, because Git deletes it only after adding it to `packed-refs`.
fn value(replica: &Path, reference: &str) -> RefValue {
    if let Ok(text) = std::fs::read_to_string(replica.join(reference)) {
        return Some(text.trim().to_owned());
    }
    let packed = std::fs::read_to_string(replica.join("packed-refs")).unwrap_or_default();
    let found = packed.lines().find_map(|line| line.strip_suffix(reference)?.strip_suffix(' '));
    found.map(ToOwned::to_owned)
}

/// Lists the installed, unfinished and quarantined copies under a root, with their repository IDs.
pub fn copies(root: &Path) -> Vec<(i64, PathBuf)> {
    let mut parents = vec![root.join("staging"), root.join("quarantine")];
    parents.extend(list_dir(&root.join("repositories")).iter().flat_map(|shard| list_dir(shard)));
    let with_id = |path: PathBuf| {
        let name = path.file_name()?.to_str()?.strip_suffix(".git")?;
        Some((name.split('-').next()?.parse().ok()?, path))
    };
    parents.iter().flat_map(|parent| list_dir(parent)).filter_map(with_id).collect()
}

/// Lists unexpected files under the roots after all agents have exited. `faults` is the number of
/// injected faults.
pub fn find_leftovers(roots: &[PathBuf], faults: usize) -> Vec<String> {
    let mut problems = Vec::new();
    let mut quarantined = BTreeMap::<String, usize>::new();
    for root in roots {
        // Partial transfers are kept for a day so that they can be resumed.
        let is_resumable =
            |name: &str| name.ends_with("-copy.git") || name.ends_with("-import.git");
        let staging = names(&root.join("staging")).into_iter().filter(|name| !is_resumable(name));
        problems.extend(
            staging
                .map(|name| format!("abandoned staging entry: {}/staging/{name}", root.display())),
        );
        let quarantine = root.join("quarantine");
        for name in names(&quarantine) {
            let Some(replica) = name.strip_suffix(".git") else { continue };
            if !quarantine.join(format!("{replica}.json")).exists() {
                problems.push(format!(
                    "no record of why {}/{name} was quarantined",
                    quarantine.display()
                ));
            }
            let repository = replica.split('-').next().unwrap_or_default();
            *quarantined.entry(repository.to_owned()).or_default() += 1;
        }
        problems.extend(stale_locks(&root.join("repositories")));
    }
    println!("replicas in quarantine: {}", quarantined.values().sum::<usize>());
    // Each fault can quarantine one replica per repository: the affected one or a spare created
    // meanwhile. Each fileserver may also have had a spare.
    let limit = faults + roots.len();
    let excessive = quarantined.into_iter().filter(|(_, count)| *count > limit);
    problems.extend(
        excessive
            .map(|(id, count)| format!("{count} replicas of repository {id} are in quarantine")),
    );
    problems
}

/// Finds stale lock files in replicas. Agents check for them after 90 seconds.
fn stale_locks(repositories: &Path) -> Vec<String> {
    let find_args = ["-path", "*.git/*", "-name", "*.lock", "-mmin", "+3"];
    let found = Command::new("find").arg(repositories).args(find_args).output().expect("run find");
    let found = String::from_utf8_lossy(&found.stdout).into_owned();
    found.lines().map(|path| format!("stale lock file: {path}")).collect()
}

fn names(directory: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

#[test]
fn detects_leftover_files() {
    let temp_dir = tempfile::tempdir().expect("create directory");
    let roots = [temp_dir.path().to_owned()];
    let make =
        |path: &str| std::fs::create_dir_all(temp_dir.path().join(path)).expect("create directory");
    let write =
        |path: &str, text: &str| std::fs::write(temp_dir.path().join(path), text).expect("written");
    let replica = "repositories/00/07/7.git";
    make("staging/7-copy.git");
    make("quarantine/7-1.git");
    make(&format!("{replica}/refs/heads"));
    write("quarantine/7-1.json", "{}");
    write("repositories/00/07/7.lock", "");
    write(&format!("{replica}/HEAD.lock"), "");
    assert_eq!(find_leftovers(&roots, 0), [""; 0], "these files are allowed to remain");
    assert_eq!(copies(&roots[0]).iter().map(|(id, _)| *id).collect::<Vec<_>>(), [7; 3]);

    make("staging/7-1-push");
    make("quarantine/7-2.git");
    let lock =
        std::fs::File::open(temp_dir.path().join(replica).join("HEAD.lock")).expect("open file");
    let written = lock.metadata().and_then(|metadata| metadata.modified()).expect("read mtime");
    lock.set_modified(written - trued_testkit::secs(600)).expect("set mtime");
    let problems = find_leftovers(&roots, 0).join("\n");
    for expected in ["staging/7-1-push", "why", "HEAD.lock", "2 replicas of repository 7"] {
        assert!(problems.contains(expected), "{expected}: {problems}");
    }

    write(
        &format!("{replica}/packed-refs"),
        "# pack-refs with: peeled\naa refs/heads/a\nbb refs/heads/b\n",
    );
    write(&format!("{replica}/refs/heads/b"), "cc\n");
    let values_of = |name: &str| ref_values(&roots, 7, name);
    assert_eq!(values_of("refs/heads/a"), [Some("aa".to_owned())]);
    assert_eq!(values_of("refs/heads/b"), [Some("cc".to_owned())]);
    assert_eq!(values_of("refs/heads/c"), [None::<String>]);
}
