//! Finds the small files that a push adds to the trees of its new tips.

use std::collections::HashSet;

use gix_hash::ObjectId;
use gix_object::Kind;

use crate::object::{Commit, Mode, Tag, parse_id, parse_tree};
use crate::store::StoreReader;
use crate::{Declined, ObjectStore, read_file};

/// Pushed objects that one search looks at, which take about 0.1 s.
const MAX_VISITS: usize = 50_000;
const MAX_FILES: usize = 1_000;
/// Deeper directories are skipped. Linux cannot check them out.
const MAX_PATH_LEN: usize = 4_096;

/// The files to look for.
#[derive(Debug, Clone)]
pub struct FileFilter<T> {
    pub sizes: std::ops::RangeInclusive<usize>,
    /// Returns `None` for a file that is of no interest.
    pub parse: fn(&[u8]) -> Option<T>,
    /// Nothing is found if any tip has a file of this name in its root.
    pub unless: &'static [u8],
}

/// Returns the paths and contents of the files that are in `pushed` and in the tree of a tip, but
/// not at that path in the last stored commit before the tip. Beyond a limit, or after an
/// unreadable object, it returns those that it has found by then.
pub fn find_new_files<T>(
    pushed: &ObjectStore,
    stored: &ObjectStore,
    tips: &[String],
    filter: &FileFilter<T>,
) -> Vec<(Vec<u8>, T)> {
    let reader = StoreReader::new(pushed);
    let mut search = Search { reader, stored, filter, seen: HashSet::new(), found: Vec::new() };
    let _ = tips.iter().try_for_each(|tip| search.search_tip(tip));
    search.found
}

struct Search<'a, T> {
    /// Reads only the pushed objects.
    reader: StoreReader<'a>,
    stored: &'a ObjectStore,
    filter: &'a FileFilter<T>,
    seen: HashSet<ObjectId>,
    found: Vec<(Vec<u8>, T)>,
}

impl<T> Search<'_, T> {
    fn search_tip(&mut self, tip: &str) -> Result<(), Declined> {
        let hash = self.reader.hash;
        let mut id = parse_id(tip.as_bytes(), hash)?;
        while self.is_new(id)? {
            match self.reader.kind(id)? {
                Kind::Tag => id = Tag::parse(&self.reader.read(id)?.data, hash)?.target,
                Kind::Commit => return self.search_commit(id),
                Kind::Tree | Kind::Blob => break,
            }
        }
        Ok(())
    }

    fn search_commit(&mut self, commit: ObjectId) -> Result<(), Declined> {
        let FileFilter { sizes, parse, unless } = self.filter;
        let root = Commit::parse(&self.reader.read(commit)?.data, self.reader.hash)?.tree;
        let mut pending = Vec::from_iter(self.is_new(root)?.then(|| (Vec::new(), root)));
        let mut base = None;
        while let Some((directory, id)) = pending.pop() {
            let tree = self.reader.read(id)?;
            let entries = parse_tree(&tree.data, self.reader.hash)?;
            if id == root && entries.iter().any(|entry| entry.name == *unless) {
                self.found.clear();
                return Err(Declined::Unusual("an exempt tip"));
            }
            for entry in entries {
                let id = entry.id.to_owned();
                if directory.len() + entry.name.len() > MAX_PATH_LEN || !self.is_new(id)? {
                    continue;
                }
                if entry.mode == Mode::Directory {
                    pending.push(([&directory, entry.name, b"/"].concat(), id));
                } else if entry.mode == Mode::File
                    && usize::try_from(self.reader.size(id)?)
                        .is_ok_and(|size| sizes.contains(&size))
                    && let Some(content) = parse(&self.reader.read(id)?.data)
                {
                    // A client that has not fetched the latest tips sends old files again.
                    let path = [&directory, entry.name].concat();
                    let base = base.get_or_insert_with(|| self.last_stored(commit));
                    let read =
                        |base: &String| read_file(self.stored, base, &path, *sizes.end()).ok();
                    if base
                        .as_ref()
                        .and_then(read)
                        .is_none_or(|old| old.id.parse().ok() != Some(id))
                    {
                        self.found.push((path, content));
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns whether the object is pushed, and has not been seen. Fails at the search's limits.
    fn is_new(&mut self, id: ObjectId) -> Result<bool, Declined> {
        if self.seen.len() >= MAX_VISITS || self.found.len() >= MAX_FILES {
            return Err(Declined::Limit("searched files"));
        }
        Ok(self.reader.is_packed(id)? && self.seen.insert(id))
    }

    /// Follows first parents to a commit that the repository has.
    fn last_stored(&mut self, mut id: ObjectId) -> Option<String> {
        let mut stored = StoreReader::new(self.stored);
        for _ in 0..MAX_FILES {
            if stored.kind(id).is_ok() {
                return Some(id.to_string());
            }
            let commit = self.reader.read(id).ok()?;
            id = *Commit::parse(&commit.data, self.reader.hash).ok()?.parents.first()?;
        }
        None
    }
}
