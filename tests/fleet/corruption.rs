//! Injects disk corruption and tracks its repair. A repository is not corrupted again until it is
//! healthy.

use super::clients::SharedState;
use super::components::{AGENTS, ChaosFleet};
use super::faults::{FaultKind, ScheduledFault, index};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use trued_testkit::git::git_succeeds;
use trued_testkit::source::try_references;
use trued_testkit::up::ReplicaInfo;

/// Replication factor of every repository.
pub const REPLICATION_FACTOR: usize = 3;

/// Tracks which repositories are currently corrupted.
pub struct CorruptionTracker<'a> {
    pub state: &'a SharedState,
    corrupted: BTreeSet<usize>,
    check_count: usize,
}

impl<'a> CorruptionTracker<'a> {
    pub fn new(state: &'a SharedState) -> Self {
        Self { state, corrupted: BTreeSet::new(), check_count: 0 }
    }

    /// Checks that no extra replicas were lost, and clears repositories that have been repaired.
    pub fn check(&mut self, fleet: &ChaosFleet) {
        if !fleet.api_available() {
            return;
        }
        let count = |all: &BTreeMap<String, usize>, repository: usize| {
            all.get(&format!("{}.git", self.state.ids[repository])).copied().unwrap_or_default()
        };
        let first = replica_counts(fleet);
        let second = replica_counts(fleet);
        for repository in 0..self.state.repositories {
            // At most one replica is corrupted at a time.
            let expected = REPLICATION_FACTOR - usize::from(self.corrupted.contains(&repository));
            let replicas = count(&first, repository).max(count(&second, repository));
            if replicas < expected {
                self.state.report_violation(format!(
                    "r{repository} has {replicas} replicas; expected at least {expected}"
                ));
            }
        }
        self.check_count += 1;
        let check_count = self.check_count;
        self.corrupted.retain(|repository| {
            // No faults are injected during this check, so verify only a third of the repositories
            // each time.
            if !(repository + check_count).is_multiple_of(3) {
                return true;
            }
            let is_corrupted = healthy_replicas(fleet, *repository).is_err();
            self.state.corrupted[*repository].store(is_corrupted, Ordering::SeqCst);
            is_corrupted
        });
    }

    fn mark_corrupted(&mut self, repository: usize) {
        self.state.corrupted[repository].store(true, Ordering::SeqCst);
        self.corrupted.insert(repository);
    }

    /// Corrupts one replica of a fully healthy repository. Returns false if nothing was done.
    pub fn corrupt_replica(&mut self, fleet: &ChaosFleet, step: ScheduledFault) -> bool {
        let repository = index(step.target, self.state.repositories);
        if self.corrupted.contains(&repository) || !fleet.api_available() {
            return false;
        }
        let Ok(replicas) = healthy_replicas(fleet, repository) else { return false };
        let replica = &replicas[index(step.target >> 12, replicas.len())];
        self.mark_corrupted(repository);
        match step.kind {
            FaultKind::ReplicaRemoved => std::fs::remove_dir_all(&replica.path).is_ok(),
            FaultKind::BitFlipped => flip_a_bit(&replica.path, step.target >> 16),
            FaultKind::RefsLost => match (step.target >> 16) % 3 {
                0 => std::fs::write(replica.path.join("HEAD"), "ref: refs/heads/nowhere\n").is_ok(),
                1 => std::fs::remove_dir_all(replica.path.join("refs/heads")).is_ok(),
                _ => std::fs::remove_file(replica.path.join("packed-refs")).is_ok(),
            },
            _ => {
                let locks =
                    ["packed-refs.lock", "HEAD.lock", "refs/heads/shared.lock", "config.lock"];
                locks
                    .map(|lock| std::fs::write(replica.path.join(lock), "").is_ok())
                    .contains(&true)
            }
        }
    }

    /// Replaces a fileserver's disk with an empty one, provided that every repository is healthy.
    pub fn wipe_root(&mut self, fleet: &mut ChaosFleet, n: usize) -> bool {
        let all = 0..self.state.repositories;
        if !self.corrupted.is_empty()
            || !fleet.api_available()
            || !all.clone().all(|repository| healthy_replicas(fleet, repository).is_ok())
            || !super::forks::are_healthy(fleet)
        {
            return false;
        }
        all.for_each(|repository| self.mark_corrupted(repository));
        let node = super::components::FIRST_AGENT + n - 1;
        fleet.kill(node);
        let root = fleet.disk(n).join("root");
        std::fs::remove_dir_all(&root).expect("removed");
        std::fs::create_dir(&root).expect("create directory");
        fleet.start_component(node);
        true
    }
}

/// Returns a repository's replicas if there are enough and all are in sync, have identical refs and
/// pass `git fsck`.
pub fn healthy_replicas(fleet: &ChaosFleet, repository: usize) -> Result<Vec<ReplicaInfo>, String> {
    healthy_replicas_of(fleet, &format!("r{repository}"))
}

/// Like [`healthy_replicas`], by name.
pub fn healthy_replicas_of(fleet: &ChaosFleet, name: &str) -> Result<Vec<ReplicaInfo>, String> {
    let replicas = fleet.replicas(name);
    if replicas.len() < REPLICATION_FACTOR
        || !replicas.iter().all(|replica| replica.state == "live" && replica.in_sync)
    {
        return Err(format!("{name}: {replicas:#?}"));
    }
    let references: Vec<_> = replicas.iter().map(|replica| try_references(&replica.path)).collect();
    if references[0].is_none() || references.iter().any(|item| *item != references[0]) {
        return Err(format!("{name}: replicas differ: {references:#?}"));
    }
    match replicas
        .iter()
        .find(|replica| !git_succeeds(&replica.path, &["fsck", "--full", "--no-dangling"]))
    {
        Some(replica) => Err(format!("{name}: corrupt: {replica:?}")),
        None => Ok(replicas),
    }
}

/// Flips one bit in a pack or loose object. Returns false if there is none.
fn flip_a_bit(replica: &Path, random: u64) -> bool {
    let mut files: Vec<PathBuf> = Vec::new();
    let folders = std::fs::read_dir(replica.join("objects")).into_iter().flatten().flatten();
    for folder in
        folders.filter(|folder| folder.path().is_dir() && !folder.path().ends_with("info"))
    {
        let objects = std::fs::read_dir(folder.path())
            .into_iter()
            .flatten()
            .flatten()
            .map(|file| file.path());
        files.extend(
            objects.filter(|path| path.extension().is_none_or(|extension| extension == "pack")),
        );
    }
    files.sort();
    let Some(file) = (!files.is_empty()).then(|| &files[index(random, files.len())]) else {
        return false;
    };
    let Ok(mut bytes) = std::fs::read(file) else { return false };
    let at = (!bytes.is_empty()).then(|| index(random >> 8, bytes.len()));
    if let Some(at) = at {
        bytes[at] ^= 1 << (random % 8);
        // Keep the same path, as real disk corruption would. A new inode spares the other forks
        // that link the file, which may not be healthy.
        if std::fs::remove_file(file).is_err() {
            // A merge deleted the pack. Writing it again would leave a pack without an index.
            return false;
        }
        let _ = std::fs::write(file, bytes);
    }
    at.is_some()
}

/// Writes a file until the disk is full.
pub fn fill_disk(file: &Path) {
    use std::io::Write as _;
    let mut file = std::fs::File::create(file).expect("create file");
    let noise = vec![1; 1 << 20];
    while file.write_all(&noise).is_ok() {}
}

/// Counts each repository's replica directories on disk, ignoring the database.
pub fn replica_counts(fleet: &ChaosFleet) -> BTreeMap<String, usize> {
    let mut all = BTreeMap::new();
    for n in 1..=AGENTS {
        let root = fleet.disk(n).join("root/repositories");
        for name in
            list_dir(&root).iter().flat_map(|item| list_dir(item)).flat_map(|two| list_dir(&two))
        {
            let name = name
                .file_name()
                .map(|name| name.to_string_lossy().into_owned())
                .unwrap_or_default();
            if name.strip_suffix(".git").is_some() {
                *all.entry(name).or_default() += 1;
            }
        }
    }
    all
}

fn list_dir(directory: &Path) -> Vec<PathBuf> {
    std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}
