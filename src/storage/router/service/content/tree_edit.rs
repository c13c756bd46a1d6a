//! Builds the blobs, trees and commit for edits of files, without I/O. Entries that no edit names
//! keep their bytes.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use gix_object::tree::name_order;
use trued_git::new_file::check_link;
use trued_git::tree::{RawEntry, empty_tree, split_entry};
use trued_model::ByteSize;
use trued_model::fleet::ObjectFormat;
use trued_model::wire::content::{
    ATTRIBUTE_FILE, Commit, DirectorySize, FileMode, GitBytes, NewCommit, ObjectName, TreeEntry,
    TreePath,
};
use trued_pack::{Declined, ObjectKind, PackBuilder};

use super::ContentError;

/// A change to one path.
#[derive(Debug, Clone)]
pub struct FileEdit {
    pub path: TreePath,
    pub action: EditAction,
    pub expected: ExpectedFile,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EditAction {
    /// Without a mode, an existing file keeps its own and a new one is [`FileMode::File`].
    Write { content: Bytes, mode: Option<FileMode> },
    /// Puts a stored file or directory at the path. A mode overrides that of a regular file.
    Copy { source: Source, mode: Option<FileMode> },
    /// Removes a file or a whole directory.
    Delete,
}

/// A file or directory of this repository. An empty path is the root.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Source {
    pub revision: ObjectName,
    pub path: TreePath,
}

/// What each [`EditAction::Copy`] puts at its path.
pub(super) type Copies = HashMap<TreePath, TreeEntry>;

/// What the client requires to be at the path before the edit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExpectedFile {
    Any,
    Absent,
    Blob(String),
}

impl FileEdit {
    pub(super) fn components(&self) -> impl Iterator<Item = &[u8]> {
        self.path.0.split(|byte| *byte == b'/')
    }

    /// Returns the number of components of the path.
    pub(super) fn depth(&self) -> usize {
        self.components().count()
    }

    /// Returns the size of the new content.
    pub(super) fn bytes(&self) -> usize {
        match &self.action {
            EditAction::Write { content, .. } => content.len(),
            EditAction::Copy { .. } | EditAction::Delete => 0,
        }
    }

    pub(super) const fn source(&self) -> Option<&Source> {
        match &self.action {
            EditAction::Copy { source, .. } => Some(source),
            EditAction::Write { .. } | EditAction::Delete => None,
        }
    }

    /// Returns the size of the names that queries for this edit contain.
    pub(super) fn path_bytes(&self) -> usize {
        let of_source = self.source().map(|source| source.revision.0.len() + source.path.0.len());
        self.path.0.len() + of_source.unwrap_or(0)
    }

    pub(super) const fn replaces_root(&self) -> bool {
        self.path.0.is_empty() && self.source().is_some()
    }

    /// Returns the component of the path that starts at `offset`.
    fn component(&self, offset: usize) -> &[u8] {
        self.path.0[offset..].split(|byte| *byte == b'/').next().unwrap_or_default()
    }
}

/// The tree objects of the existing directories above the edited paths.
pub(super) struct Directories {
    format: ObjectFormat,
    trees: HashMap<Vec<u8>, Bytes>,
}

impl Directories {
    /// The start of a root commit.
    pub(super) fn empty(format: ObjectFormat) -> Self {
        Self { format, trees: HashMap::from([(Vec::new(), Bytes::new())]) }
    }

    /// Returns `None` unless `data` has exactly the announced sizes.
    pub(super) fn split(
        format: ObjectFormat,
        sizes: Vec<DirectorySize>,
        mut data: Bytes,
    ) -> Option<Self> {
        let mut trees = HashMap::new();
        for DirectorySize { path, size } in sizes {
            if size.as_usize() > data.len() {
                return None;
            }
            trees.insert(path.0, data.split_to(size.as_usize()));
        }
        data.is_empty().then_some(Self { format, trees })
    }

    pub(super) fn bytes(&self) -> usize {
        self.trees.values().map(Bytes::len).sum()
    }

    pub(super) fn attribute_files(&self) -> Vec<TreeEntry> {
        let mut files = Vec::new();
        for (directory, tree) in &self.trees {
            let mut rest = &tree[..];
            while let Some((RawEntry { mode, name, id, .. }, tail)) = split_entry(rest, self.format)
            {
                if name == ATTRIBUTE_FILE && (mode.is_regular() || mode == FileMode::Symlink) {
                    let separator: &[u8] = if directory.is_empty() { b"" } else { b"/" };
                    let path = GitBytes([directory.as_slice(), separator, name].concat());
                    files.push(TreeEntry { path, mode, id: id.to_string(), size: None });
                }
                rest = tail;
            }
        }
        files
    }

    /// A directory that is missing here must not be taken for an empty one, which would delete its
    /// files.
    fn entries(&self, path: &[u8]) -> Result<Entries<'_>, ContentError> {
        let tree = self.trees.get(path).ok_or_else(ContentError::unexpected_answer)?;
        parse_tree(tree, self.format).ok_or_else(|| {
            let path = String::from_utf8_lossy(path);
            ContentError::Invalid(format!("the tree at /{path} is malformed: change it with Git"))
        })
    }
}

/// The entries of a tree by name.
type Entries<'a> = BTreeMap<&'a [u8], Entry<'a>>;

struct Entry<'a> {
    mode: FileMode,
    /// The mode as the tree spells it.
    octal: &'a [u8],
    id: Cow<'a, [u8]>,
}

impl Entry<'_> {
    fn new(mode: FileMode, id: Vec<u8>) -> Self {
        Self { mode, octal: mode.as_str().trim_start_matches('0').as_bytes(), id: Cow::Owned(id) }
    }
}

/// Returns `None` if the tree is malformed or has a name twice.
fn parse_tree(mut rest: &[u8], format: ObjectFormat) -> Option<Entries<'_>> {
    let mut entries = Entries::new();
    while !rest.is_empty() {
        let (RawEntry { mode, octal, name, id }, tail) = split_entry(rest, format)?;
        let entry = Entry { mode, octal, id: Cow::Borrowed(id.as_bytes()) };
        if entries.insert(name, entry).is_some() {
            return None;
        }
        rest = tail;
    }
    Some(entries)
}

/// The encoder of gix would respell a mode such as `0100644`.
fn encode_tree(entries: Entries<'_>) -> Vec<u8> {
    let is_tree = |entry: &Entry<'_>| entry.mode == FileMode::Directory;
    let mut sorted: Vec<_> = entries.into_iter().collect();
    sorted.sort_by(|one, other| name_order(one.0, is_tree(&one.1), other.0, is_tree(&other.1)));
    let mut tree = Vec::new();
    for (name, entry) in sorted {
        tree.extend_from_slice(entry.octal);
        tree.push(b' ');
        tree.extend_from_slice(name);
        tree.push(0);
        tree.extend_from_slice(&entry.id);
    }
    tree
}

pub(super) struct BuiltCommit {
    pub(super) commit: Commit,
    /// The files that were written, and the directories that were copied.
    pub(super) files: Vec<TreeEntry>,
    /// The IDs of the regular files that were overwritten.
    pub(super) replaced: HashMap<TreePath, String>,
    pub(super) removes_directory: bool,
    pub(super) pack: Vec<u8>,
}

/// The edits must have passed [`sort_edits`](super::validate::sort_edits).
pub(super) fn build_commit(
    directories: &Directories,
    edits: &[FileEdit],
    copies: &Copies,
    commit: NewCommit,
    parent: Option<String>,
) -> Result<BuiltCommit, ContentError> {
    let pack = PackBuilder::new(trued_git::hash_kind(directories.format));
    let mut editor = Editor {
        directories,
        copies,
        pack,
        files: Vec::new(),
        replaced: HashMap::new(),
        removes_directory: false,
    };
    let tree = editor.edit_root(edits)?;
    let Editor { mut pack, mut files, replaced, removes_directory, .. } = editor;
    files.sort_by(|one, other| one.path.cmp(&other.path));
    let parents: Vec<String> = parent.into_iter().collect();
    let id = hex::encode(pack.add(ObjectKind::Commit, &commit.encode(&tree, &parents))?);
    let commit = commit.into_commit(id, tree, parents);
    Ok(BuiltCommit { commit, files, replaced, removes_directory, pack: pack.finish()? })
}

struct Editor<'a> {
    directories: &'a Directories,
    copies: &'a Copies,
    pack: PackBuilder,
    files: Vec<TreeEntry>,
    replaced: HashMap<TreePath, String>,
    removes_directory: bool,
}

impl<'a> Editor<'a> {
    /// Returns the ID of the new root.
    fn edit_root(&mut self, edits: &'a [FileEdit]) -> Result<String, ContentError> {
        let Some(root) = self.copies.get(&TreePath::default()) else {
            let root = self.edit_directory(self.directories.entries(b"")?, edits, 0)?;
            return Ok(hex::encode(self.pack.add(ObjectKind::Tree, &root)?));
        };
        if root.mode != FileMode::Directory {
            return Err(ContentError::Invalid("the root's source must be a directory".to_owned()));
        }
        // Git finds this tree in any repository, but `git fsck` requires it to be stored.
        if root.id == empty_tree(self.directories.format) {
            self.pack.add(ObjectKind::Tree, b"")?;
        }
        self.files.push(root.clone());
        Ok(root.id.clone())
    }

    /// Returns the new tree of a directory. The first `offset` bytes of each path name it.
    fn edit_directory(
        &mut self,
        mut entries: Entries<'a>,
        edits: &'a [FileEdit],
        offset: usize,
    ) -> Result<Vec<u8>, ContentError> {
        for group in edits.chunk_by(|one, next| one.component(offset) == next.component(offset)) {
            let first = &group[0];
            let name = first.component(offset);
            let end = offset + name.len();
            let old = entries.remove(name);
            let new = if end < first.path.0.len() {
                self.edit_subdirectory(old.as_ref(), group, end)?
            } else if group.len() == 1 {
                self.edit_file(old.as_ref(), first)?
            } else if first.action == EditAction::Delete {
                // A new directory replaces what is deleted.
                self.edit_file(old.as_ref(), first)?;
                self.edit_subdirectory(None, &group[1..], end)?
            } else if self.copies_directory(first) {
                let message = format!("the commit replaces {}, and changes it too", first.path);
                return Err(ContentError::Invalid(message));
            } else {
                // A file replaces the directory, if the deletions leave nothing of it.
                let remainder = self.edit_subdirectory(old.as_ref(), &group[1..], end)?;
                self.edit_file(remainder.as_ref(), first)?
            };
            entries.extend(new.map(|entry| (name, entry)));
        }
        Ok(encode_tree(entries))
    }

    /// Returns `None` if the directory, whose path has `length` bytes, becomes empty.
    fn edit_subdirectory(
        &mut self,
        old: Option<&Entry<'a>>,
        edits: &'a [FileEdit],
        length: usize,
    ) -> Result<Option<Entry<'a>>, ContentError> {
        let first = &edits[0];
        let path = &first.path.0[..length];
        let directories = self.directories;
        let entries = match old.map(|entry| entry.mode) {
            None => Entries::new(),
            Some(FileMode::Directory) => directories.entries(path)?,
            Some(_) if first.action == EditAction::Delete => return Err(not_found(first)),
            Some(_) => {
                let path = String::from_utf8_lossy(path);
                return Err(ContentError::Invalid(format!("{path} is not a directory")));
            }
        };
        let tree = self.edit_directory(entries, edits, length + 1)?;
        if tree.is_empty() {
            return Ok(None);
        }
        Ok(Some(Entry::new(FileMode::Directory, self.pack.add(ObjectKind::Tree, &tree)?)))
    }

    fn edit_file(
        &mut self,
        old: Option<&Entry<'a>>,
        edit: &FileEdit,
    ) -> Result<Option<Entry<'a>>, ContentError> {
        let path = edit.path.clone();
        if old.is_some_and(|old| old.mode == FileMode::Directory) {
            // A client that gives a blob's ID, or a file, does not expect a directory here.
            let is_intended = edit.action == EditAction::Delete || self.copies_directory(edit);
            if !is_intended || edit.expected != ExpectedFile::Any {
                return Err(ContentError::Invalid(format!("{path} is a directory")));
            }
            self.removes_directory = true;
        }
        check_precondition(old, edit)?;
        let (content, mode) = match &edit.action {
            EditAction::Write { content, mode } => (content, mode),
            EditAction::Copy { .. } => return self.copy(&path),
            EditAction::Delete => return Ok(None),
        };
        if mode.is_none() && old.is_some_and(|old| old.mode == FileMode::Symlink) {
            // A read follows the link, so a client that saves a document may not know of it.
            return Err(ContentError::Invalid(format!(
                "{path} is a symbolic link: write to its target, or commit it with a \"mode\""
            )));
        }
        let mode = mode.or(old.map(|entry| entry.mode)).unwrap_or(FileMode::File);
        if mode == FileMode::Submodule {
            return Err(ContentError::Invalid(format!("{path} is a submodule")));
        }
        if mode == FileMode::Symlink {
            check_link(&path, content).map_err(ContentError::Invalid)?;
        }
        if let Some(old) = old.filter(|old| old.mode.is_regular()) {
            self.replaced.insert(path.clone(), hex::encode(&old.id));
        }
        let id = self.pack.add(ObjectKind::Blob, content)?;
        let size = Some(ByteSize::from_usize(content.len()));
        self.files.push(TreeEntry { path, mode, id: hex::encode(&id), size });
        Ok(Some(Entry::new(mode, id)))
    }

    /// Returns `None` for an empty directory, which git never puts in a tree.
    fn copy(&mut self, path: &TreePath) -> Result<Option<Entry<'a>>, ContentError> {
        let copy = self.copies.get(path).ok_or_else(ContentError::unexpected_answer)?;
        if copy.id == empty_tree(self.directories.format) {
            return Ok(None);
        }
        let id = hex::decode(&copy.id).map_err(|_| ContentError::unexpected_answer())?;
        self.files.push(copy.clone());
        Ok(Some(Entry::new(copy.mode, id)))
    }

    fn copies_directory(&self, edit: &FileEdit) -> bool {
        self.copies.get(&edit.path).is_some_and(|copy| copy.mode == FileMode::Directory)
    }
}

fn check_precondition(old: Option<&Entry<'_>>, edit: &FileEdit) -> Result<(), ContentError> {
    let path = &edit.path;
    match (old, &edit.expected) {
        (None, _) if edit.action == EditAction::Delete => Err(not_found(edit)),
        (Some(_), ExpectedFile::Absent) => {
            Err(ContentError::Invalid(format!("{path} exists, and \"sha\" wasn't supplied")))
        }
        (_, ExpectedFile::Blob(id))
            if !old.is_some_and(|old| hex::encode(&old.id).eq_ignore_ascii_case(id)) =>
        {
            Err(ContentError::Conflict(format!("{path} does not match {id:.64}")))
        }
        _ => Ok(()),
    }
}

fn not_found(edit: &FileEdit) -> ContentError {
    ContentError::NotFound(format!("{} does not exist", edit.path))
}

impl From<Declined> for ContentError {
    fn from(error: Declined) -> Self {
        Self::Invalid(format!("cannot build the commit: {error}"))
    }
}

#[cfg(test)]
pub(super) mod tests;
