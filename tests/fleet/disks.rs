//! What lies on the agents' disks, whatever any part says of it: who has a push, and what is left when all is over.

use super::damage::WANTED;
use super::ledger::Value;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Copies that must have what was acknowledged, from that moment on.
pub const QUORUM: usize = WANTED / 2 + 1;

/// What each copy of a repository has under a name.
pub fn values(roots: &[PathBuf], repository: usize, reference: &str) -> Vec<Value> {
    let id = repository + 1;
    let copies = roots.iter().map(|root| root.join(format!("repositories/00/{id:02x}/{id}.git")));
    copies.filter(|copy| copy.is_dir()).map(|copy| value(&copy, reference)).collect()
}

/// Loose ones first: git takes one away only when it is among the packed ones.
fn value(copy: &Path, reference: &str) -> Value {
    if let Ok(text) = std::fs::read_to_string(copy.join(reference)) {
        return Some(text.trim().to_owned());
    }
    let packed = std::fs::read_to_string(copy.join("packed-refs")).unwrap_or_default();
    let found = packed.lines().find_map(|line| line.strip_suffix(reference)?.strip_suffix(' '));
    found.map(ToOwned::to_owned)
}

/// What should not be below the roots when every agent has ended, after so many faults.
pub fn left(roots: &[PathBuf], faults: usize) -> Vec<String> {
    let (mut wrong, mut aside) = (Vec::new(), BTreeMap::<String, usize>::new());
    for root in roots {
        // These are kept for a day, for whoever goes on with them.
        let is_kept = |name: &str| name.ends_with("-copy.git") || name.ends_with("-import.git");
        let staging = names(&root.join("staging")).into_iter().filter(|name| !is_kept(name));
        wrong.extend(staging.map(|name| format!("nobody goes on with {}/staging/{name}", root.display())));
        let quarantine = root.join("quarantine");
        for name in names(&quarantine) {
            let Some(copy) = name.strip_suffix(".git") else { continue };
            if !quarantine.join(format!("{copy}.json")).exists() {
                wrong.push(format!("nobody says why {}/{name} was set aside", quarantine.display()));
            }
            let repository = copy.split('-').next().unwrap_or_default();
            *aside.entry(repository.to_owned()).or_default() += 1;
        }
        wrong.extend(old_locks(&root.join("repositories")));
    }
    println!("copies in quarantine: {}", aside.values().sum::<usize>());
    // A fault costs a repository one copy, or a spare one that was made meanwhile; and there may be a spare one everywhere.
    let most = faults + roots.len();
    let many = aside.into_iter().filter(|(_, count)| *count > most);
    wrong.extend(many.map(|(id, count)| format!("{count} copies of repository {id} are in quarantine")));
    wrong
}

/// Locks within copies that no git holds: agents look for them after a minute and a half.
fn old_locks(repositories: &Path) -> Vec<String> {
    let within = ["-path", "*.git/*", "-name", "*.lock", "-mmin", "+3"];
    let found = Command::new("find").arg(repositories).args(within).output().expect("find runs");
    let found = String::from_utf8_lossy(&found.stdout).into_owned();
    found.lines().map(|path| format!("a lock was left: {path}")).collect()
}

fn names(directory: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

#[test]
fn what_is_left_on_disks_is_told_from_what_may_stay() {
    let place = tempfile::tempdir().expect("a directory");
    let roots = [place.path().to_owned()];
    let make = |path: &str| std::fs::create_dir_all(place.path().join(path)).expect("a directory");
    let write = |path: &str, text: &str| std::fs::write(place.path().join(path), text).expect("written");
    let copy = "repositories/00/07/7.git";
    make("staging/7-copy.git");
    make("quarantine/7-1.git");
    make(&format!("{copy}/refs/heads"));
    write("quarantine/7-1.json", "{}");
    write("repositories/00/07/7.lock", "");
    write(&format!("{copy}/HEAD.lock"), "");
    assert_eq!(left(&roots, 0), [""; 0], "what may stay");

    make("staging/7-1-push");
    make("quarantine/7-2.git");
    let lock = std::fs::File::open(place.path().join(copy).join("HEAD.lock")).expect("a file");
    let written = lock.metadata().and_then(|metadata| metadata.modified()).expect("a time");
    lock.set_modified(written - crate::support::secs(600)).expect("made old");
    let wrong = left(&roots, 0).join("\n");
    for what in ["staging/7-1-push", "why", "HEAD.lock", "2 copies of repository 7"] {
        assert!(wrong.contains(what), "{what}: {wrong}");
    }

    write(&format!("{copy}/packed-refs"), "# pack-refs with: peeled\naa refs/heads/a\nbb refs/heads/b\n");
    write(&format!("{copy}/refs/heads/b"), "cc\n");
    let of = |name: &str| values(&roots, 6, name);
    assert_eq!(of("refs/heads/a"), [Some("aa".to_owned())]);
    assert_eq!(of("refs/heads/b"), [Some("cc".to_owned())]);
    assert_eq!(of("refs/heads/c"), [None::<String>]);
}
