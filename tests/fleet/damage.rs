//! Damage to disks, and when it is mended: what was damaged is not damaged again before it is whole.

use super::clients::Common;
use super::faults::{Kind, Step, index};
use super::parts::{AGENTS, Fleet};
use crate::support::source::{git_passes, try_references};
use crate::support::up::Copy;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

/// Copies that each repository is to have.
pub const WANTED: usize = 3;

/// Which repositories are damaged.
pub struct Damage<'a> {
    pub common: &'a Common,
    now: BTreeSet<usize>,
    looks: usize,
}

impl<'a> Damage<'a> {
    pub fn none(common: &'a Common) -> Self {
        Self { common, now: BTreeSet::new(), looks: 0 }
    }

    /// Looks whether what was damaged is whole by now, and whether what was not has all its copies.
    pub fn look(&mut self, fleet: &Fleet) {
        if !fleet.answers() {
            return;
        }
        let count = |all: &BTreeMap<String, usize>, repository: usize| {
            all.get(&format!("{}.git", repository + 1)).copied().unwrap_or_default()
        };
        let (first, second) = (present(fleet), present(fleet));
        for repository in 0..self.common.repositories {
            // One copy at a time is damaged.
            let spared = WANTED - usize::from(self.now.contains(&repository));
            let copies = count(&first, repository).max(count(&second, repository));
            if copies < spared {
                self.common.tell(format!("r{repository} has {copies} copies, and damage left {spared}"));
            }
        }
        self.looks += 1;
        let looks = self.looks;
        self.now.retain(|repository| {
            // Nothing else fails while this looks: a third at a time.
            if !(repository + looks).is_multiple_of(3) {
                return true;
            }
            let is_damaged = whole(fleet, *repository).is_err();
            self.common.damaged[*repository].store(is_damaged, Ordering::SeqCst);
            is_damaged
        });
    }

    fn begins(&mut self, repository: usize) {
        self.common.damaged[repository].store(true, Ordering::SeqCst);
        self.now.insert(repository);
    }

    /// Damages one copy of a repository whose copies are all whole; false: nothing was done.
    pub fn of_a_copy(&mut self, fleet: &Fleet, step: Step) -> bool {
        let repository = index(step.whom, self.common.repositories);
        if self.now.contains(&repository) || !fleet.answers() {
            return false;
        }
        let Ok(copies) = whole(fleet, repository) else { return false };
        let copy = &copies[index(step.whom >> 12, copies.len())];
        self.begins(repository);
        match step.kind {
            Kind::CopyRemoved => std::fs::remove_dir_all(&copy.path).is_ok(),
            Kind::BitFlipped => flip_a_bit(&copy.path, step.whom >> 16),
            Kind::ReferencesLost => match (step.whom >> 16) % 3 {
                0 => std::fs::write(copy.path.join("HEAD"), "ref: refs/heads/nowhere\n").is_ok(),
                1 => std::fs::remove_dir_all(copy.path.join("refs/heads")).is_ok(),
                _ => std::fs::remove_file(copy.path.join("packed-refs")).is_ok(),
            },
            _ => {
                let locks = ["packed-refs.lock", "HEAD.lock", "refs/heads/shared.lock", "config.lock"];
                locks.map(|lock| std::fs::write(copy.path.join(lock), "").is_ok()).contains(&true)
            }
        }
    }

    /// An empty disk in the place of one whose repositories all have other whole copies.
    pub fn of_a_root(&mut self, fleet: &mut Fleet, n: usize) -> bool {
        let all = 0..self.common.repositories;
        if !self.now.is_empty()
            || !fleet.answers()
            || !all.clone().all(|repository| whole(fleet, repository).is_ok())
        {
            return false;
        }
        all.for_each(|repository| self.begins(repository));
        let place = super::parts::FIRST_AGENT + n - 1;
        fleet.kill(place);
        let root = fleet.disk(n).join("root");
        std::fs::remove_dir_all(&root).expect("removed");
        std::fs::create_dir(&root).expect("a directory");
        fleet.begin(place);
        true
    }
}

/// The copies of a repository, if there are enough, all are good by SQL, equal, and sound by git.
pub fn whole(fleet: &Fleet, repository: usize) -> Result<Vec<Copy>, String> {
    let copies = fleet.copies(&format!("r{repository}"));
    if copies.len() < WANTED || !copies.iter().all(|copy| copy.state == "live" && copy.in_sync) {
        return Err(format!("r{repository}: {copies:#?}"));
    }
    let references: Vec<_> = copies.iter().map(|copy| try_references(&copy.path)).collect();
    if references[0].is_none() || references.iter().any(|one| *one != references[0]) {
        return Err(format!("r{repository}: copies differ: {references:#?}"));
    }
    match copies.iter().find(|copy| !git_passes(&copy.path, &["fsck", "--full", "--no-dangling"])) {
        Some(copy) => Err(format!("r{repository}: damaged: {copy:?}")),
        None => Ok(copies),
    }
}

/// One bit of a pack or of a loose object, somewhere; false: there is none.
fn flip_a_bit(copy: &Path, dice: u64) -> bool {
    let mut files: Vec<PathBuf> = Vec::new();
    let folders = std::fs::read_dir(copy.join("objects")).into_iter().flatten().flatten();
    for folder in folders.filter(|folder| folder.path().is_dir() && !folder.path().ends_with("info")) {
        let objects =
            std::fs::read_dir(folder.path()).into_iter().flatten().flatten().map(|file| file.path());
        files.extend(objects.filter(|path| path.extension().is_none_or(|ending| ending == "pack")));
    }
    files.sort();
    let Some(file) = (!files.is_empty()).then(|| &files[index(dice, files.len())]) else { return false };
    let Ok(mut bytes) = std::fs::read(file) else { return false };
    let at = (!bytes.is_empty()).then(|| index(dice >> 8, bytes.len()));
    if let Some(at) = at {
        bytes[at] ^= 1 << (dice % 8);
        // In place, as a disk does it: the file keeps its times of change as well as it can.
        let _ = std::fs::remove_file(file);
        let _ = std::fs::write(file, bytes);
    }
    at.is_some()
}

/// A file that takes all that is left of a disk.
pub fn fill(file: &Path) {
    use std::io::Write as _;
    let mut file = std::fs::File::create(file).expect("a file");
    let noise = vec![1; 1 << 20];
    while file.write_all(&noise).is_ok() {}
}

/// How many directories there are of each repository's copies, whatever SQL says of them.
pub fn present(fleet: &Fleet) -> BTreeMap<String, usize> {
    let mut all = BTreeMap::new();
    for n in 1..=AGENTS {
        let root = fleet.disk(n).join("root/repositories");
        for name in below(&root).iter().flat_map(|one| below(one)).flat_map(|two| below(&two)) {
            let name = name.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
            if name.strip_suffix(".git").is_some() {
                *all.entry(name).or_default() += 1;
            }
        }
    }
    all
}

fn below(directory: &Path) -> Vec<PathBuf> {
    std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}
