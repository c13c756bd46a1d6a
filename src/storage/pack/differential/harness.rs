//! Gives one described push to [`accept`] and, if that succeeds, to git.

use super::description::{Description, digest};
use super::pack_writer::{exceeds_limits, write_pack};
use super::repository::Repository;
use gix_hash::{Kind as Hash, ObjectId};
use std::collections::HashSet;
use trued_pack::{HashKind, NewPack, ObjectStore, Push, Update, accept};

/// The stored objects that may be tips, because everything behind them is present.
const CONNECTED: [&str; 7] = ["main", "side", "v1", "root", "second", "legacy", "note"];
const DEFAULT_TIPS: [&str; 3] = ["main", "side", "v1"];

#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    Accepted,
    Declined(String),
}

pub struct Harness {
    /// An empty and a populated repository for SHA-1, then the same for SHA-256.
    repositories: [[Repository; 2]; 2],
    /// Digests of the accepted pushes that git has confirmed. Many inputs describe the same push.
    confirmed: HashSet<ObjectId>,
}

impl Default for Harness {
    fn default() -> Self {
        let create = |hash| [Repository::empty(hash), Repository::populated(hash)];
        Self { repositories: [Hash::Sha1, Hash::Sha256].map(create), confirmed: HashSet::new() }
    }
}

impl Harness {
    /// Returns an error if the input shows a difference from git.
    pub fn compare(&mut self, input: &[u8]) -> Result<Outcome, String> {
        let case = self.case(input);
        let accepted = match case.accept() {
            Ok(accepted) => accepted,
            Err(reason) => return Ok(Outcome::Declined(reason)),
        };
        let request = format!("{:?} {}", case.push, case.repository.objects_dir().display());
        let key = digest(Hash::Sha1, &[request.as_bytes(), &case.pack].concat());
        if !self.confirmed.contains(&key) {
            case.confirm(accepted.as_ref())?;
            self.confirmed.insert(key);
        }
        Ok(Outcome::Accepted)
    }

    pub fn case(&self, input: &[u8]) -> Case<'_> {
        let is_sha256 = input.starts_with(b"sha256\n");
        let hash = if is_sha256 { Hash::Sha256 } else { Hash::Sha1 };
        let [empty, populated] = &self.repositories[usize::from(is_sha256)];
        let description = Description::parse(input, hash, &populated.objects);

        let default_tips = DEFAULT_TIPS.map(|label| populated.id(label)).to_vec();
        let connected = CONNECTED.map(|label| populated.id(label));
        let mut tips = description.tips.clone().unwrap_or(default_tips);
        tips.retain(|tip| connected.contains(tip) && !description.has_empty_repository);
        let other_tips = tips.split_off(tips.len().min(1));
        let updates = description.updates.iter();
        let push = Push {
            updates: updates
                .map(|(new, is_branch)| Update { new: new.to_string(), is_branch: *is_branch })
                .collect(),
            tips: tips.iter().map(ToString::to_string).collect(),
            other_tips: other_tips.iter().map(ToString::to_string).collect(),
            max_object_size: description.max_object_size,
            max_inflated_size: description.max_inflated_size,
        };
        Case {
            repository: if description.has_empty_repository { empty } else { populated },
            hash: if is_sha256 { HashKind::Sha256 } else { HashKind::Sha1 },
            pack: write_pack(&description, hash),
            push,
            description,
        }
    }
}

/// One push into one repository.
pub struct Case<'a> {
    pub repository: &'a Repository,
    hash: HashKind,
    description: Description,
    push: Push,
    pack: Vec<u8>,
}

impl Case<'_> {
    pub fn accept(&self) -> Result<Option<NewPack>, String> {
        let mut store = ObjectStore::open(
            &self.repository.objects_dir(),
            self.hash,
            &mut trued_pack::IndexCache::default(),
        )
        .unwrap();
        accept(&mut store, &self.push, &self.pack).map_err(|reason| reason.to_string())
    }

    /// Returns what the agent would do without the pack checker.
    pub fn ask_git(&self) -> Result<Option<NewPack>, String> {
        if exceeds_limits(&self.description) {
            return Err("the objects exceed a size limit".to_owned());
        }
        self.repository.receive(&self.push, &self.pack)
    }

    /// Checks that git accepts the push too, and stores the objects of `ours`.
    pub fn confirm(&self, ours: Option<&NewPack>) -> Result<(), String> {
        let theirs = self.ask_git().map_err(|why| format!("accepted, but git refuses: {why}"))?;
        if ours == theirs.as_ref() {
            return Ok(());
        }
        let (ours, theirs) = ours.zip(theirs).ok_or("only one side stores a pack")?;
        // The bases of a thin pack may be appended in another order, or compressed differently.
        let indexed = self.repository.index_alone(&ours.pack);
        if indexed.map_err(|why| format!("git cannot index the new pack: {why}"))? != *ours {
            return Err("the name, index or count of the new pack differs from git's".to_owned());
        }
        if self.repository.indexed_ids(ours) != self.repository.indexed_ids(&theirs) {
            return Err("the new pack has other objects than git's".to_owned());
        }
        Ok(())
    }
}
