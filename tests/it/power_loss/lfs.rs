//! Cuts the power during uploads, forks and repairs of LFS objects, in both kinds of store.
//!
//! Nobody pushes meanwhile, and a cut follows each acknowledgement at once. Any later sync on a
//! disk would flush its log, and so hide that a directory was not synced.

use super::{Expected, Site, disks};
use crate::batches::{ReplicaRow, count_on, hasten_repairs, kill_idle_worker};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use trued_model::digest::Digest;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_client, output_text};
use trued_testkit::process::{Process, output_with_input};
use trued_testkit::source::{heavy, references};
use trued_testkit::{history, secs, wait_until, wait_until_with_diagnostics};

const PARENT: &str = "assets";
const FORK: &str = "assets-fork";
/// An agent keeps the checksums of a larger object's blocks in a second file.
const BLOCK_SIZE: usize = 256 << 10;
const SMALL: usize = 1_000;
const LARGE: usize = 3 * BLOCK_SIZE + 1;

#[test]
#[ignore = "runs with --full"]
fn objects_on_the_fileservers_survive() {
    let test = "power_loss::lfs::objects_on_the_fileservers_survive";
    let Some(directory) = disks::enter_namespaces(test) else { return };
    let mut site = start(&directory, Store::Fileservers);
    uploads_and_fork(&mut site);
    copy_to_lagging_replica(&mut site);
    evacuation(&mut site);
    assert_all_are_served(&site);

    site.disable_syncs_of_agents();
    assert_upload_is_lost(&mut site);
}

#[test]
#[ignore = "runs with --full"]
fn objects_in_an_external_store_survive() {
    let test = "power_loss::lfs::objects_in_an_external_store_survive";
    let Some(directory) = disks::enter_namespaces(test) else { return };
    let mut site = start(&directory, Store::External);
    uploads_and_fork(&mut site);
    copy_from_backup(&mut site);
    assert_all_are_served(&site);

    let variable = site.no_sync_variable();
    site.fleet.environment.push(variable);
    site.fleet.restart_router(1);
    assert_upload_is_lost(&mut site);
}

fn start(directory: &Path, store: Store) -> Site {
    std::fs::create_dir(directory.join("backups")).expect("create directory");
    let mut site = Site::empty(directory, store);
    let source = heavy(&directory.join("sources"), PARENT, SMALL);
    site.fleet.run_ok(&["repo", "import", source.to_str().expect("text")]);
    site.expected.insert(PARENT.to_owned(), Expected::Refs(references(&source)));
    site.fleet.start_worker();
    site
}

/// The first upload also creates the repository's directory.
fn uploads_and_fork(site: &mut Site) {
    let source = site.fleet.directory.join("sources").join(PARENT);
    for size in [SMALL, LARGE] {
        let Object { oid, .. } = upload(site, size);
        site.survive_power_cut();
        let pointer =
            format!("version https://git-lfs.github.com/spec/v1\noid sha256:{oid}\nsize {size}\n");
        std::fs::write(source.join(oid), pointer).expect("written");
    }

    git(&source, &["add", "."]);
    git(&source, &["commit", "-q", "-m", "pointers"]);
    let url = format!("http://{}/{PARENT}.git", site.fleet.router_address(1));
    wait_until("the pointers are pushed", secs(60), || {
        let output = git_client(&source, &["push", "-q", &url, "main"]);
        if output.status.success() { Ok(()) } else { Err(output_text(&output)) }
    });
    for name in [PARENT, FORK] {
        site.expected.insert(name.to_owned(), Expected::Refs(references(&source)));
    }
    site.fleet.wait_until_countable();
    site.fleet.run_ok(&["repo", "fork", PARENT, FORK]);
    site.lfs.acknowledged.insert(FORK, site.lfs.acknowledged[PARENT].clone());
    site.survive_power_cut();
}

/// Cuts the power when a bare majority has an object, during the copy to the third replica, and
/// when that copy is recorded.
fn copy_to_lagging_replica(site: &mut Site) {
    upload_to_majority(site);
    site.survive_power_cut();
    wait_until_repaired(site);

    let lagging = upload_to_majority(site);
    site.fleet.restart_agent(lagging);
    site.wait_for_agents();
    site.arm("lfs.copied");
    site.fleet.start_worker();
    site.wait_for_replicas("the copy is held", |_| site.fleet.stopped_process().is_some());
    site.survive_power_cut();

    wait_until_repaired(site);
    site.survive_power_cut();
    for number in 1..=site.fleet.agents.len() {
        let staging = site.fleet.directory.join(format!("fs-{number}/staging"));
        wait_until("no staged object is left", secs(60), || {
            let mut entries = std::fs::read_dir(&staging).into_iter().flatten().flatten();
            let staged = entries.find(|at| at.file_name().to_string_lossy().starts_with("lfs-"));
            staged.map_or(Ok(()), |entry| Err(entry.path().display().to_string()))
        });
    }
}

/// Leaves no worker, and one agent suspended before it installs the object. Returns its number.
fn upload_to_majority(site: &mut Site) -> usize {
    site.fleet.wait_until_countable();
    kill_idle_worker(&mut site.fleet);
    site.arm("lfs.uploaded");
    upload(site, LARGE);
    1 + site.fleet.agents.iter().position(Process::is_stopped).expect("no agent has stopped")
}

/// A new replica must have the objects from the moment it is recorded.
fn evacuation(site: &mut Site) {
    site.fleet.add_agent_in(4, 4, "100GiB".to_owned());
    site.fleet.wait_until_countable();
    site.arm("copy.recorded");
    site.fleet.run_ok(&["fileserver", "evacuate", "fs-1"]);
    site.hold_at("copy.recorded", |fleet| count_on(fleet, 4, "live") > 0);
    site.survive_power_cut();
    site.wait_for_replicas("fs-1 is empty", |rows| !rows.iter().any(|row| row.fileserver_is(1)));
    site.assert_nothing_is_lost();
}

/// An external store has no second copy, so it heals from the backup.
fn copy_from_backup(site: &mut Site) {
    let object = upload(site, LARGE);
    let id = site.fleet.json(&["repo", "show", PARENT])["id"].as_i64().expect("ID");
    let backups = site.fleet.directory.join("backups/backups");
    site.fleet.run_ok(&["backup", "now", PARENT]);
    site.wait_for_replicas("the object is backed up", |_| {
        object.is_in(&only_entry(&backups).join(format!("{id}/lfs")))
    });

    kill_idle_worker(&mut site.fleet);
    let stored = external_directory(&site.fleet, id).join(&object.oid);
    std::fs::remove_file(stored).expect("delete the object");
    wait_until("a download finds the loss", secs(60), || {
        let result = download(&site.fleet, PARENT, &object);
        if count_damage(&site.fleet) > 0 { Ok(()) } else { Err(format!("{result:?}")) }
    });
    site.fleet.start_worker();
    wait_until_repaired(site);
    site.survive_power_cut();
}

/// Shows that the checks notice missing syncs. Ruins the fleet.
fn assert_upload_is_lost(site: &mut Site) {
    let object = upload(site, LARGE);
    site.cut_power();
    let losses = site.losses();
    let expected = format!("{PARENT} has 0 intact copies of {}", object.oid);
    assert!(losses.contains(&expected), "the object survived without syncs: {losses:#?}");
}

fn assert_all_are_served(site: &Site) {
    for (name, objects) in &site.lfs.acknowledged {
        for object in objects {
            wait_until("the object is served", secs(60), || download(&site.fleet, name, object));
        }
    }
}

fn wait_until_repaired(site: &Site) {
    let check = || {
        if count_damage(&site.fleet) > 0 {
            hasten_repairs(&site.fleet, &[]);
            return Err("a copy is missing".to_owned());
        }
        Ok(())
    };
    wait_until_with_diagnostics("LFS is repaired", secs(180), check, || site.diagnostics());
}

/// Counts the copies that the database knows to be missing or corrupt.
fn count_damage(fleet: &TestFleet) -> usize {
    let query = r"
        SELECT oid FROM lfs_missing_copies
         UNION ALL
        SELECT oid FROM lfs_objects WHERE state <> 'intact'";
    history::rows::<(String,)>(&fleet.database_url, query).len()
}

/// Stores a new object in [`PARENT`]. Retries, because the router may be starting.
fn upload(site: &mut Site, length: usize) -> Object {
    let objects = site.lfs.acknowledged.entry(PARENT).or_default();
    let line = format!("object {}\n", objects.len());
    let content: Vec<u8> = line.bytes().cycle().take(length).collect();
    let object = Object { oid: Digest::of(&content).sha256.to_string(), content };
    wait_until("the upload is acknowledged", secs(60), || {
        let mut command = curl(&site.fleet, PARENT, &object);
        command.args(["-X", "PUT", "--data-binary", "@-"]);
        let output = output_with_input(&mut command, &object.content);
        if output.status.success() { Ok(()) } else { Err(output_text(&output)) }
    });
    objects.push(object.clone());
    object
}

fn download(fleet: &TestFleet, name: &str, object: &Object) -> Result<(), String> {
    let output = curl(fleet, name, object).output().expect("run curl");
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    }
    assert!(output.stdout == object.content, "{name} serves {} with wrong bytes", object.oid);
    Ok(())
}

fn curl(fleet: &TestFleet, name: &str, Object { oid, content }: &Object) -> Command {
    let router = fleet.router_address(1);
    let mut command = Command::new("curl");
    command.args(["-q", "-sS", "--fail-with-body", "--noproxy", "*", "-m", "60"]);
    command.arg(format!("http://{router}/{name}.git/info/lfs/objects/{oid}/{}", content.len()));
    command
}

#[derive(Debug, Clone, Copy)]
pub enum Store {
    Fileservers,
    /// A directory on a disk of its own.
    External,
}

impl Store {
    pub fn settings(self, directory: &Path) -> String {
        let directory = directory.display();
        match self {
            Self::Fileservers => String::new(),
            Self::External => format!(
                "[lfs]\nurl = \"{directory}/lfs\"\n[backup]\nurl = \"{directory}/backups\"\n"
            ),
        }
    }
}

#[derive(Clone)]
struct Object {
    oid: String,
    content: Vec<u8>,
}

impl Object {
    fn is_in(&self, directory: &Path) -> bool {
        std::fs::read(directory.join(&self.oid)).is_ok_and(|bytes| bytes == self.content)
    }

    /// Whether a fileserver has the content, and the checksums that a download needs.
    fn is_on(&self, fleet: &TestFleet, replica: &ReplicaRow) -> bool {
        let id = replica.repository;
        let shard = format!("lfs/{:02x}/{:02x}/{id}", (id >> 8) & 255, id & 255);
        let directory = fleet.directory.join(&replica.fileserver).join(shard);
        let sums = std::fs::read(directory.join(format!("{}.crc", self.oid))).unwrap_or_default();
        let has_sums = sums.iter().any(|byte| *byte != 0);
        self.is_in(&directory) && (has_sums || self.content.len() <= BLOCK_SIZE)
    }
}

/// The objects that clients were promised.
pub struct Ledger {
    store: Store,
    /// By repository name.
    acknowledged: BTreeMap<&'static str, Vec<Object>>,
}

impl Ledger {
    pub const fn new(store: Store) -> Self {
        Self { store, acknowledged: BTreeMap::new() }
    }

    /// See [`Site::losses`].
    pub fn losses(&self, fleet: &TestFleet, rows: &[ReplicaRow]) -> Vec<String> {
        let query = "SELECT repository_id, oid FROM lfs_objects WHERE state = 'intact'";
        let recorded: Vec<(i64, String)> = history::rows(&fleet.database_url, query);
        let mut losses = Vec::new();
        for (name, objects) in &self.acknowledged {
            let replicas: Vec<_> = rows.iter().filter(|row| row.name == *name).collect();
            let id = replicas.first().expect("no replica is recorded").repository;
            for object in objects {
                let oid = &object.oid;
                if !recorded.contains(&(id, oid.clone())) {
                    losses.push(format!("{name} has no record of an intact {oid}"));
                }
                let (copies, needed) = match self.store {
                    Store::Fileservers => {
                        losses.extend(unrecorded_gaps(fleet, &replicas, object));
                        (replicas.iter().filter(|row| object.is_on(fleet, row)).count(), 2)
                    }
                    Store::External => {
                        (usize::from(object.is_in(&external_directory(fleet, id))), 1)
                    }
                };
                if copies < needed {
                    losses.push(format!("{name} has {copies} intact copies of {oid}"));
                }
            }
        }
        losses
    }
}

/// Describes the replicas that lack the object, although the database counts on their copies.
fn unrecorded_gaps(fleet: &TestFleet, replicas: &[&ReplicaRow], object: &Object) -> Vec<String> {
    let query = r"
        SELECT m.repository_id, f.name, m.oid
          FROM lfs_missing_copies m
          JOIN fileservers f ON f.id = m.fileserver_id";
    let gaps: Vec<(i64, String, String)> = history::rows(&fleet.database_url, query);
    let oid = &object.oid;
    replicas
        .iter()
        .filter(|row| row.is_healthy() && !object.is_on(fleet, row))
        .filter(|row| !gaps.contains(&(row.repository, row.fileserver.clone(), oid.clone())))
        .map(|row| format!("{} lacks {oid} on {}, without a record", row.name, row.fileserver))
        .collect()
}

fn external_directory(fleet: &TestFleet, id: i64) -> PathBuf {
    only_entry(&fleet.directory.join("lfs/lfs")).join(id.to_string())
}

/// Returns the directory that a store has for the fleet, or `parent` if there is none.
fn only_entry(parent: &Path) -> PathBuf {
    let mut entries = std::fs::read_dir(parent).into_iter().flatten().flatten();
    entries.find(|entry| entry.path().is_dir()).map_or(parent.to_owned(), |entry| entry.path())
}
