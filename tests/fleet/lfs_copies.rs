//! Inspects and damages the copies of LFS objects on the fileservers' disks.
//!
//! Only an object with all its copies is damaged, and no disk with a last copy is wiped.

use super::components::ChaosFleet;
use super::corruption::{REPLICATION_FACTOR, flip_bit, list_dir};
use super::faults::index;
use super::model::{LfsObject, Model, Repository};
use std::path::{Path, PathBuf};
use trued_testkit::engine::execute;
use trued_testkit::rng::TestRng;
use trued_testkit::up::ReplicaInfo;
use trued_testkit::{secs, wait_until};

/// Where a fleet keeps its LFS objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LfsStore {
    Fileservers,
    /// A directory that `lfs.url` names. The test does not damage it.
    External,
}

impl LfsStore {
    /// Returns the store that `TRUED_TEST_FLEET_LFS` selects.
    pub fn selected() -> Self {
        match std::env::var("TRUED_TEST_FLEET_LFS").as_deref() {
            Ok("external") => Self::External,
            Ok("fileservers") | Err(_) => Self::Fileservers,
            Ok(other) => panic!("the LFS store {other} is neither fileservers nor external"),
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub enum Damage {
    /// One bit flips, and the file keeps its size and times.
    Rotten,
    Deleted,
}

impl Damage {
    pub const ALL: [Self; 2] = [Self::Rotten, Self::Deleted];

    /// Returns the name under which the model counts it.
    pub fn event(self) -> String {
        format!("LFS copies {}", format!("{self:?}").to_lowercase())
    }
}

/// Returns the directory of a repository's objects under an agent's root.
pub fn directory(root: &Path, id: i64) -> PathBuf {
    root.join(format!("lfs/{:02x}/{:02x}/{id}", (id >> 8) & 255, id & 255))
}

/// Lists the directories of objects under a root, with their repository IDs.
pub fn directories(root: &Path) -> Vec<(i64, PathBuf)> {
    let shards = list_dir(&root.join("lfs")).into_iter().flat_map(|group| list_dir(&group));
    let with_id = |path: PathBuf| Some((path.file_name()?.to_str()?.parse().ok()?, path));
    shards.flat_map(|shard| list_dir(&shard)).filter_map(with_id).collect()
}

/// Returns the directories of objects that belong to a repository's live replicas.
pub fn of_live_replicas(model: &Model, id: i64, replicas: &[ReplicaInfo]) -> Vec<PathBuf> {
    let live = || replicas.iter().filter(|replica| replica.state == "live");
    let roots = model.roots.iter().filter(|root| live().any(|one| one.path.starts_with(root)));
    roots.map(|root| directory(root, id)).collect()
}

pub fn is_intact(directory: &Path, object: &LfsObject) -> bool {
    std::fs::read(directory.join(&object.oid)).is_ok_and(|bytes| bytes == object.content.as_bytes())
}

/// Returns the acknowledged objects, if they belong on the fileservers.
fn replicated_objects(model: &Model, repository: &Repository) -> Vec<LfsObject> {
    match model.lfs_store {
        LfsStore::Fileservers => repository.lfs_objects.lock().unwrap().iter().cloned().collect(),
        LfsStore::External => Vec::new(),
    }
}

/// Checks that enough replicas are live, and that each has every acknowledged object intact.
pub fn check(
    model: &Model,
    repository: &Repository,
    replicas: &[ReplicaInfo],
) -> Result<(), String> {
    let directories = of_live_replicas(model, repository.id, replicas);
    for object in replicated_objects(model, repository) {
        if directories.len() < REPLICATION_FACTOR {
            return Err(format!("too few replicas hold its LFS objects: {replicas:?}"));
        }
        if let Some(lacking) = directories.iter().find(|at| !is_intact(at, &object)) {
            return Err(format!("{} is missing or corrupt", lacking.join(&object.oid).display()));
        }
    }
    Ok(())
}

/// Whether each object has an intact copy on a live replica that is not under `root`.
pub fn survive_loss_of(
    root: &Path,
    model: &Model,
    repository: &Repository,
    replicas: &[ReplicaInfo],
) -> bool {
    let mut others = of_live_replicas(model, repository.id, replicas);
    others.retain(|directory| !directory.starts_with(root));
    let objects = replicated_objects(model, repository);
    objects.iter().all(|object| others.iter().any(|at| is_intact(at, object)))
}

/// Does each kind of damage once, and requests a scrub. A scrub that is merely due waits for all
/// other work on its repository, and so would prolong the recovery.
pub fn damage_before_storm(fleet: &ChaosFleet, model: &Model, seed: u64) {
    let mut rng = TestRng::new(seed);
    for kind in Damage::ALL {
        damage(fleet, model, kind, rng.below(1 << 40));
    }
    execute(&fleet.database_url(), "UPDATE lfs_objects SET checked_at = 0".to_owned());
}

/// Damages one copy in any repository. Returns false if nothing was done.
pub fn damage(fleet: &ChaosFleet, model: &Model, damage: Damage, random: u64) -> bool {
    let mut repositories = model.repositories();
    let first = index(random, repositories.len());
    repositories.rotate_left(first);
    let is_done = fleet.api_available()
        && repositories
            .iter()
            .any(|repository| damage_in(fleet, model, repository, damage, random >> 8).is_some());
    if is_done {
        model.count(&damage.event());
    }
    is_done
}

fn damage_in(
    fleet: &ChaosFleet,
    model: &Model,
    repository: &Repository,
    damage: Damage,
    random: u64,
) -> Option<()> {
    let objects = replicated_objects(model, repository);
    // Few objects have several blocks, so the largest is chosen half of the time.
    let largest = objects.iter().max_by_key(|object| object.content.len())?;
    let any = &objects[index(random >> 1, objects.len())];
    let object = if random.is_multiple_of(2) { largest } else { any };
    let replicas = fleet.replicas(&repository.id.to_string());
    let mut holders = of_live_replicas(model, repository.id, &replicas);
    holders.retain(|directory| is_intact(directory, object));
    if holders.len() < REPLICATION_FACTOR {
        return None;
    }

    let copy = holders[index(random >> 4, holders.len())].join(&object.oid);
    eprintln!("fault: {damage:?} LFS copy of {repository}: {}", copy.display());
    match damage {
        Damage::Rotten => flip_bit(&copy, (random >> 6) % (8 * object.content.len() as u64)).ok(),
        Damage::Deleted => std::fs::remove_file(copy).ok(),
    }
}

/// Waits for a requested backup to have every recorded object. An upload changes no version, so the
/// version of a backup does not show that.
pub fn wait_until_backed_up(fleet: &ChaosFleet, model: &Model, id: i64) {
    let recorded = format!("SELECT oid FROM lfs_objects WHERE repository_id = {id}");
    let recorded = fleet.database.query(&recorded);
    wait_until("the LFS objects are backed up", secs(90), || {
        let fleets = list_dir(&model.endpoints.backup_store.join("backups"));
        let is_saved = |oid| fleets.iter().any(|at| at.join(format!("{id}/lfs/{oid}")).exists());
        recorded.lines().find(|oid| !is_saved(*oid)).map_or(Ok(()), |oid| Err(oid.to_owned()))
    });
}
