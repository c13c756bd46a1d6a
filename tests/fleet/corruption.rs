//! Injects disk corruption and tracks its repair. A repository is not corrupted again until it is
//! healthy, so it always keeps an intact, current replica.

use super::components::ChaosFleet;
use super::faults::{FaultKind, ScheduledFault, index};
use super::lfs_copies;
use super::model::{Model, Repository};
use super::promises::Promise;
use std::fs::{File, FileTimes, Permissions};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use trued_testkit::git::git_succeeds;
use trued_testkit::source::try_references;
use trued_testkit::up::{ReplicaInfo, replica_path};

/// Replication factor of every repository, which is the fleet's default.
pub const REPLICATION_FACTOR: usize = 3;

/// Checks that no extra replicas were lost, and notices repositories that have been repaired.
pub fn check_replicas(fleet: &ChaosFleet, model: &Model, turn: usize) {
    if !fleet.api_available() {
        return;
    }
    for (position, repository) in model.repositories().iter().enumerate() {
        let path = replica_path(repository.id);
        let count = || model.roots.iter().filter(|root| root.join(&path).is_dir()).count();
        // Count twice, because a replica can move during the scan.
        let replicas = count().max(count());
        // At most one replica is corrupted at a time.
        let expected = REPLICATION_FACTOR - usize::from(!repository.intact.holds());
        if replicas < expected {
            let message = format!("{repository} has {replicas} replicas instead of {expected}");
            model.judge.report(Promise::NothingLost, message);
        }
        // No faults are injected during this check, so verify only a third of the repositories
        // each time.
        if !repository.intact.holds() && (position + turn).is_multiple_of(3) {
            let _ = healthy_replicas(fleet, repository);
        }
    }
}

/// Corrupts one replica of a fully healthy repository. Returns false if nothing was done.
pub fn corrupt_replica(fleet: &ChaosFleet, model: &Model, step: ScheduledFault) -> bool {
    let repositories = model.repositories();
    let repository = &repositories[index(step.target, repositories.len())];
    if !repository.intact.holds() || !fleet.api_available() {
        return false;
    }
    let Ok(replicas) = healthy_replicas(fleet, repository) else { return false };
    let replica = &replicas[index(step.target >> 12, replicas.len())];
    eprintln!("corrupting {repository} on {}", replica.fileserver);
    repository.intact.end();
    if matches!(step.kind, FaultKind::ReplicaRemoved | FaultKind::RefsLost) {
        repository.refs_intact.end();
    }
    match step.kind {
        FaultKind::ReplicaRemoved => std::fs::remove_dir_all(&replica.path).is_ok(),
        FaultKind::BitFlipped => rot_any_file(&replica.path, step.target >> 16),
        FaultKind::RefsLost => match (step.target >> 16) % 3 {
            0 => std::fs::write(replica.path.join("HEAD"), "ref: refs/heads/nowhere\n").is_ok(),
            1 => std::fs::remove_dir_all(replica.path.join("refs/heads")).is_ok(),
            _ => std::fs::remove_file(replica.path.join("packed-refs")).is_ok(),
        },
        _ => {
            let locks = ["packed-refs.lock", "HEAD.lock", "refs/heads/shared.lock", "config.lock"];
            locks.map(|lock| std::fs::write(replica.path.join(lock), "").is_ok()).contains(&true)
        }
    }
}

/// Replaces a fileserver's disk with an empty one, provided that every repository is healthy and
/// every LFS object has an intact copy elsewhere.
pub fn wipe_root(fleet: &mut ChaosFleet, model: &Model, n: usize) -> bool {
    // A repository that is being created may not have all its replicas yet.
    let Ok(_no_creations) = model.creations.try_write() else { return false };
    let repositories = model.repositories();
    let root = fleet.disk(n).join("root");
    let survives = |repository: &Repository| {
        healthy_replicas(fleet, repository)
            .is_ok_and(|replicas| lfs_copies::survive_loss_of(&root, model, repository, &replicas))
    };
    if !repositories.iter().all(|repository| repository.intact.holds())
        || !fleet.api_available()
        || !repositories.iter().all(|repository| survives(repository))
    {
        return false;
    }
    for repository in repositories {
        repository.intact.end();
    }
    let node = super::components::FIRST_AGENT + n - 1;
    fleet.kill(node);
    std::fs::remove_dir_all(&root).expect("removed");
    std::fs::create_dir(&root).expect("create directory");
    fleet.start_component(node);
    true
}

/// Returns a repository's replicas if there are enough and all are in sync, have identical refs and
/// pass `git fsck`. The model then counts it as intact.
pub fn healthy_replicas(
    fleet: &ChaosFleet,
    repository: &Repository,
) -> Result<Vec<ReplicaInfo>, String> {
    let replicas = fleet.replicas(&repository.id.to_string());
    if replicas.len() < REPLICATION_FACTOR
        || !replicas.iter().all(|replica| replica.state == "live" && replica.in_sync)
    {
        return Err(format!("{repository}: {replicas:#?}"));
    }
    let references: Vec<_> = replicas.iter().map(|replica| try_references(&replica.path)).collect();
    if references[0].is_none() || references.iter().any(|item| *item != references[0]) {
        return Err(format!("{repository}: replicas differ: {references:#?}"));
    }
    for replica in &replicas {
        if !git_succeeds(&replica.path, &["fsck", "--full", "--no-dangling"]) {
            return Err(format!("{repository}: corrupt: {replica:?}"));
        }
    }
    repository.intact.begin();
    repository.refs_intact.begin();
    Ok(replicas)
}

/// Lists the sizes and paths of a replica's packs and loose objects, smallest first.
fn object_files(replica: &Path) -> Vec<(u64, PathBuf)> {
    let mut files: Vec<_> = list_dir(&replica.join("objects"))
        .iter()
        .filter(|folder| !folder.ends_with("info"))
        .flat_map(|folder| list_dir(folder))
        .filter(|path| path.extension().is_none_or(|extension| extension == "pack"))
        .filter_map(|path| Some((path.metadata().ok()?.len(), path)))
        .filter(|(size, _)| *size > 0)
        .collect();
    files.sort();
    files
}

/// Flips a random bit of a replica's objects. Returns false if it has none.
pub fn rot_any_file(replica: &Path, random: u64) -> bool {
    let files = object_files(replica);
    let file = files.get(index(random, files.len().max(1)));
    file.is_some_and(|(size, path)| flip_bit(path, random % (size * 8)).is_ok())
}

/// Flips a bit in the middle of a replica's largest pack, which every clone needs.
pub fn rot_largest_file(root: &Path, repository: &Repository) {
    repository.intact.end();
    // A merge of packs may delete the file first.
    trued_testkit::wait_until("a bit is flipped", trued_testkit::secs(30), || {
        let largest = object_files(&root.join(replica_path(repository.id))).pop();
        let (size, path) = largest.ok_or("the replica has no objects")?;
        flip_bit(&path, size / 2 * 8).map_err(|error| error.to_string())
    });
}

/// Flips a bit as a disk would, keeping the file's size and times.
pub fn flip_bit(path: &Path, bit: u64) -> std::io::Result<()> {
    let before = path.metadata()?;
    if before.nlink() > 1 {
        // A new inode spares the other forks that link the file, which may not be healthy.
        let bytes = std::fs::read(path)?;
        std::fs::remove_file(path)?;
        std::fs::write(path, bytes)?;
    }
    std::fs::set_permissions(path, Permissions::from_mode(0o600))?;
    let file = File::options().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, bit / 8)?;
    file.write_all_at(&[byte[0] ^ (1 << (bit % 8))], bit / 8)?;
    file.set_permissions(before.permissions())?;
    file.set_times(
        FileTimes::new().set_accessed(before.accessed()?).set_modified(before.modified()?),
    )
}

/// Writes a file until the disk is full.
pub fn fill_disk(file: &Path) {
    use std::io::Write as _;
    let mut file = File::create(file).expect("create file");
    let noise = vec![1; 1 << 20];
    while file.write_all(&noise).is_ok() {}
}

pub fn list_dir(directory: &Path) -> Vec<PathBuf> {
    std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}
