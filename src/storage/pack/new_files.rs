//! Finds the small files that a push adds to the trees of its new tips.
//!
//! The trees decide, not the pack: a ref move or a merge adds files that the repository has stored
//! for a long time, and a client that is behind sends old files again.

use std::collections::{HashMap, HashSet};

use gix_hash::ObjectId;
use gix_object::Kind;
use serde::{Deserialize, Serialize, Serializer};

use crate::object::{Commit, Mode, parse_id, parse_tree};
use crate::store::StoreReader;
use crate::{Declined, ObjectStore};

/// Changed entries that one [`TreeDiff`] looks at, which take about 0.1 s.
const MAX_VISITS: usize = 50_000;
const MAX_FILES: usize = 1_000;
/// Commits between a new ref and the tip that it starts from.
const MAX_COMMITS: usize = 1_000;

/// The files to look for.
#[derive(Debug, Clone)]
pub struct FileFilter<T> {
    pub sizes: std::ops::RangeInclusive<usize>,
    /// Returns `None` for a file that is of no interest.
    pub parse: fn(&[u8]) -> Option<T>,
    /// Nothing is found if a new tip or the default branch has a file of this name in its root.
    pub unless: &'static [u8],
}

/// How a push changes the tips of refs. All IDs are hexadecimal.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TipChanges {
    pub updates: Vec<TipChange>,
    /// The tip of the default branch before the push.
    pub head: Option<String>,
    /// The values of existing refs. A new ref that starts from one has that as its old tip.
    pub others: Vec<String>,
}

/// How a push changes one ref.
#[derive(Debug, Clone, Deserialize)]
pub struct TipChange {
    /// `None` if the ref had no object as its value.
    pub old: Option<String>,
    pub new: String,
}

/// Writes a sequence, which the derived `Deserialize` also reads. Field names would count towards
/// the size limit of a message to the pack checker.
impl Serialize for TipChange {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (&self.old, &self.new).serialize(serializer)
    }
}

/// Returns the paths and contents of the files that are in the tree of a new tip, but in neither
/// that of the ref's old tip nor that of the default branch. A renamed file is not new. Beyond a
/// limit, or after an unreadable object, it returns those that it has found by then.
pub fn find_new_files<T>(
    store: &ObjectStore,
    changes: &TipChanges,
    filter: &FileFilter<T>,
) -> Vec<(Vec<u8>, T)> {
    let mut search = TreeDiff::new(store);
    // Most pushes have no such file, and pay for one comparison.
    let mut confirmation = None;
    let mut others = OtherTips::new(&changes.others, &search);
    let mut found = Vec::new();
    for TipChange { old, new } in &changes.updates {
        let Some(tip) = search.root(new) else { continue };
        let old = old.clone().or_else(|| search.starting_point(new, &mut others));
        let bases = old.iter().chain(&changes.head);
        let nearest = bases.clone().find_map(|base| search.root(base));
        let mut files = search.matching_files(tip, nearest, filter);
        let count = files.len();
        for base in bases {
            if !files.is_empty() {
                let diff = confirmation.get_or_insert_with(|| TreeDiff::new(store));
                let gained = diff.gained_blobs(tip, base);
                files.retain(|(file, _)| gained.contains(&file.id));
            }
        }
        if files.len() < count {
            // What this ref already had may be new to the next one.
            search.seen.clear();
        }
        found.extend(files.into_iter().map(|(file, content)| (file.path, content)));
    }
    found.truncate(MAX_FILES);
    if !found.is_empty() && is_exempt(store, changes, filter.unless) {
        found.clear();
    }
    found
}

fn is_exempt(store: &ObjectStore, changes: &TipChanges, name: &[u8]) -> bool {
    let mut diff = TreeDiff::new(store);
    changes.head.iter().chain(changes.updates.iter().map(|update| &update.new)).any(|tip| {
        let Some(tree) = diff.root(tip).and_then(|id| diff.reader.read(id).ok()) else {
            return false;
        };
        let entries = parse_tree(&tree.data, diff.reader.hash).unwrap_or_default();
        entries.iter().any(|entry| entry.name == name)
    })
}

struct ChangedFile {
    path: Vec<u8>,
    id: ObjectId,
}

/// The values of existing refs.
struct OtherTips {
    ids: HashSet<ObjectId>,
    /// Whether `ids` includes the commits behind tags. Finding them reads an object for every ref.
    is_peeled: bool,
}

impl OtherTips {
    fn new(tips: &[String], diff: &TreeDiff<'_>) -> Self {
        let ids = tips.iter().filter_map(|tip| parse_id(tip.as_bytes(), diff.reader.hash).ok());
        Self { ids: ids.collect(), is_peeled: false }
    }

    fn contains(&mut self, commit: ObjectId, reader: &mut StoreReader<'_>) -> bool {
        // No tag points to a commit that the push has only just brought.
        if !self.is_peeled && !self.ids.contains(&commit) && !reader.is_staged(commit) {
            let peeled = self.ids.iter().filter_map(|id| Some(reader.peel(*id).ok()?.0));
            self.ids = peeled.collect();
            self.is_peeled = true;
        }
        self.ids.contains(&commit)
    }
}

/// Compares trees within one budget.
struct TreeDiff<'a> {
    reader: StoreReader<'a>,
    /// Compared entries, each with what it replaces. Repeated subtrees are thus read once.
    seen: HashSet<(ObjectId, Option<ObjectId>)>,
    visits: usize,
}

impl<'a> TreeDiff<'a> {
    fn new(store: &'a ObjectStore) -> Self {
        Self { reader: StoreReader::new(store), seen: HashSet::new(), visits: 0 }
    }

    /// Returns the commit that a ref's value names, which may be behind tags.
    fn commit(&mut self, tip: &str) -> Option<ObjectId> {
        let id = parse_id(tip.as_bytes(), self.reader.hash).ok()?;
        let (peeled, kind) = self.reader.peel(id).ok()?;
        (kind == Kind::Commit).then_some(peeled)
    }

    fn root(&mut self, tip: &str) -> Option<ObjectId> {
        let commit = self.commit(tip)?;
        Some(Commit::parse(&self.reader.read(commit).ok()?.data, self.reader.hash).ok()?.tree)
    }

    /// Follows first parents from `tip` to one of `others`.
    fn starting_point(&mut self, tip: &str, others: &mut OtherTips) -> Option<String> {
        let mut id = self.commit(tip).filter(|_| !others.ids.is_empty())?;
        for _ in 0..MAX_COMMITS {
            if others.contains(id, &mut self.reader) {
                return Some(id.to_string());
            }
            let commit = self.reader.read(id).ok()?;
            id = *Commit::parse(&commit.data, self.reader.hash).ok()?.parents.first()?;
        }
        None
    }

    /// Returns the changed files that pass the filter and that no earlier call returned.
    fn matching_files<T>(
        &mut self,
        tree: ObjectId,
        base: Option<ObjectId>,
        filter: &FileFilter<T>,
    ) -> Vec<(ChangedFile, T)> {
        let changed = self.changed_files(tree, base);
        let parse = |file: ChangedFile| {
            let size = usize::try_from(self.reader.size(file.id).ok()?).ok()?;
            let blob = filter.sizes.contains(&size).then(|| self.reader.read(file.id))?.ok()?;
            Some((file, (filter.parse)(&blob.data)?))
        };
        changed.into_iter().filter_map(parse).collect()
    }

    /// Returns the blobs of `tree` that the commit `base` has neither at that path, nor at one that
    /// `tree` has changed.
    fn gained_blobs(&mut self, tree: ObjectId, base: &str) -> HashSet<ObjectId> {
        let base = self.root(base);
        self.seen.clear();
        let mut gained: HashSet<_> =
            self.changed_files(tree, base).iter().map(|file| file.id).collect();
        self.seen.clear();
        for lost in base.map(|base| self.changed_files(base, Some(tree))).unwrap_or_default() {
            gained.remove(&lost.id);
        }
        gained
    }

    /// Returns the regular files of `tree` that differ from those of `base`, as far as it gets.
    fn changed_files(&mut self, tree: ObjectId, base: Option<ObjectId>) -> Vec<ChangedFile> {
        let mut files = Vec::new();
        let _ = self.collect(tree, base, &mut files);
        files
    }

    fn collect(
        &mut self,
        tree: ObjectId,
        base: Option<ObjectId>,
        files: &mut Vec<ChangedFile>,
    ) -> Result<(), Declined> {
        let hash = self.reader.hash;
        let mut pending = Vec::from_iter((Some(tree) != base).then(|| (Vec::new(), tree, base)));
        while let Some((directory, tree, base)) = pending.pop() {
            let tree = self.reader.read(tree)?;
            let base = base.map(|id| self.reader.read(id)).transpose()?;
            let base_entries =
                base.as_ref().map(|base| parse_tree(&base.data, hash)).transpose()?;
            let replaced: HashMap<_, _> =
                base_entries.iter().flatten().map(|entry| (entry.name, entry)).collect();

            for entry in parse_tree(&tree.data, hash)? {
                let id = entry.id.to_owned();
                let old = replaced.get(entry.name).filter(|old| old.mode == entry.mode);
                let old = old.map(|old| old.id.to_owned());
                let is_followed = matches!(entry.mode, Mode::Directory | Mode::File);
                if !is_followed || old == Some(id) || !self.visit(id, old)? {
                    continue;
                }
                let path = [&directory, entry.name].concat();
                self.reader.decoder.budget.charge(path.len() as u64)?;
                if entry.mode == Mode::Directory {
                    pending.push(([&path[..], b"/"].concat(), id, old));
                } else {
                    files.push(ChangedFile { path, id });
                }
            }
        }
        Ok(())
    }

    /// Returns whether this change is seen for the first time.
    fn visit(&mut self, id: ObjectId, old: Option<ObjectId>) -> Result<bool, Declined> {
        if self.visits == MAX_VISITS {
            return Err(Declined::Limit("changed files"));
        }
        let is_first = self.seen.insert((id, old));
        self.visits += usize::from(is_first);
        Ok(is_first)
    }
}
