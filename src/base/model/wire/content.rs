//! Queries for the refs, files and history of a replica, which serve the content API.
//!
//! A query is a read with [`ReadService::Content`](super::read::ReadService::Content). Its body is
//! a [`ContentQuery`] as JSON. The output is one line with an [`Answer`] as JSON, followed by the
//! data that the answer announces. Object IDs are full and in lower-case hexadecimal.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::push::RefName;
use crate::object_format::ObjectFormat;
use crate::{ByteSize, Timestamp};

/// Maximum size in bytes of a diff, and of a patch or a pack in a query. It is one limit, so that
/// no diff that is served is too large to send back.
pub const MAX_PAYLOAD_BYTES: usize = 8 << 20;
/// Maximum size of a query, in bytes: a payload in base64, and its paths.
pub const MAX_QUERY_BYTES: usize = MAX_PAYLOAD_BYTES / 3 * 4 + (2 << 20);
/// Maximum number of paths that one commit or patch names.
pub const MAX_EDITS: usize = 1_000;
/// Maximum size of an answer's line, in bytes.
pub const MAX_ANSWER_BYTES: usize = 8 << 20;
/// Maximum [`Page::limit`].
pub const MAX_PAGE_SIZE: usize = 1_000;

/// Bytes that Git does not require to be UTF-8, such as a path. Serialized in base64.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GitBytes(pub Vec<u8>);

impl GitBytes {
    /// Resolves `.`, `..` and repeated slashes in a path. Returns `None` if it leaves the root.
    pub fn normalize(&self) -> Option<TreePath> {
        let mut components = Vec::new();
        for component in self.0.split(|byte| *byte == b'/') {
            match component {
                b"" | b"." => {}
                b".." => {
                    components.pop()?;
                }
                _ => components.push(component),
            }
        }
        Some(Self(components.join(&b'/')))
    }
}

impl std::fmt::Display for GitBytes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.0))
    }
}

impl From<&str> for GitBytes {
    fn from(text: &str) -> Self {
        Self(text.as_bytes().to_vec())
    }
}

impl Serialize for GitBytes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for GitBytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        STANDARD.decode(text).map(Self).map_err(serde::de::Error::custom)
    }
}

/// A path from the root of a tree, with `/` between its components. The root itself is empty.
pub type TreePath = GitBytes;

/// How a client names an object: `HEAD`, a branch, a tag, `heads/NAME`, `tags/NAME`, a full ref
/// name or an object ID, optionally followed by `~N` and `^N`. It is never passed to git.
pub type ObjectName = GitBytes;

/// A range of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    pub skip: usize,
    pub limit: usize,
}

/// The items of one [`Page`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Paged<T> {
    pub items: Vec<T>,
    pub has_more: bool,
}

/// The most commits that a [`HistoryPage`] counts.
pub const MAX_SHORT_HISTORY: usize = 1_000;

/// The commits of one [`Page`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryPage {
    pub items: Vec<Commit>,
    pub has_more: bool,
    /// The length of the history without its filter, if it is short and `has_more` is set.
    #[serde(default)]
    pub short_length: Option<usize>,
}

/// What a router asks a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "a request has one, and nearly always this variant")]
pub enum ContentQuery {
    /// Gives [`Answer::Head`].
    Head,
    /// Lists the visible refs that start with `prefix`, in bytewise order. Gives [`Answer::Refs`].
    Refs {
        prefix: GitBytes,
        page: Page,
    },
    /// Lists the visible tags, highest version first. Gives [`Answer::Refs`].
    Tags {
        page: Page,
    },
    /// Gives [`Answer::Ref`] for a full name, or for `HEAD`.
    Ref(RefName),
    Objects(ObjectQuery<ObjectName>),
}

/// A query whose answer never changes once its names are resolved. `Name` is an [`ObjectName`] on
/// the wire.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectQuery<Name> {
    /// Gives [`Answer::Directory`] with `page` of its entries, or [`Answer::File`], whose data
    /// is sent unless it exceeds `max_size`. A symbolic link is not followed.
    Path { commit: Name, path: TreePath, max_size: ByteSize, page: Page },
    /// Gives [`Answer::File`] for the README in `directory`, or for the file that it links to.
    Readme { commit: Name, directory: TreePath, max_size: ByteSize },
    /// Gives [`Answer::Blob`].
    Blob { blob: Name },
    /// Gives [`Answer::Tree`] for the directory `path` of `tree`, which may be a commit or a tag.
    Tree { tree: Name, path: TreePath, recursive: bool },
    /// Gives [`Answer::Tag`].
    Tag { tag: Name },
    /// Gives [`Answer::Commit`], with that page of the changes since the first parent.
    Commit { commit: Name, files: Option<Page> },
    /// Gives [`Answer::History`], in the order of `git log`.
    History { commit: Name, filter: HistoryFilter, page: Page },
    /// Gives [`Answer::CommitCount`] for all pages of that history. Counting may stop at `limit`.
    CommitCount { commit: Name, filter: HistoryFilter, limit: Option<usize> },
    /// Gives [`Answer::Comparison`] for `base...head`, with `page` of its commits.
    Compare { base: Name, head: Name, page: Page },
    /// Gives [`Answer::Diff`] for `base...head`, or else for the changes since the first parent.
    Diff { base: Option<Name>, head: Name },
    /// Gives [`Answer::Matches`].
    Grep { commit: Name, search: Search },
    /// Gives [`Answer::Archive`]. Its paths start with `stem`, `-`, the first seven digits of the
    /// commit's ID and `/`.
    Archive { commit: Name, format: ArchiveFormat, stem: String },
    /// Gives [`Answer::Directories`] for the root and for every existing directory above one of
    /// `paths`.
    Directories { commit: Name, paths: Vec<TreePath> },
    /// Gives [`Answer::Clean`], or is refused because `.gitattributes` would convert a file after
    /// the edits. `attribute_files` are those that `parent` has above the edited paths.
    CheckEdits { parent: Option<Name>, attribute_files: Vec<TreeEntry>, edits: Vec<EditedFile> },
    /// Gives [`Answer::Merge`]. It changes nothing in the replica.
    ///
    /// The chart rolls routers and agents together, and an agent of 0.2 ignores a `resolution`
    /// under the name `Merge`.
    #[serde(rename = "Resolve", alias = "Merge")]
    Merge {
        base: Name,
        head: Name,
        method: MergeMethod,
        #[serde(default)]
        resolution: Resolution,
        commit: NewCommit,
    },
    /// Gives [`Answer::Preview`], or is refused as the merge would be.
    Preview { base: Name, head: Name, method: MergeMethod, resolution: Resolution },
    /// Gives [`Answer::Entries`] for paths in trees, commits or tags.
    Entries { paths: Vec<(Name, TreePath)> },
    /// Gives [`Answer::Clean`], or is refused because `tree` is too large, has a new path that is
    /// invalid, or has a file that `.gitattributes` would convert.
    CheckTree { parent: Option<Name>, tree: String, objects: NewObjects },
    /// Gives [`Answer::Applied`], or is refused with the reason of `git apply`.
    Apply { parent: Option<Name>, patch: GitBytes, commit: NewCommit },
    /// Gives [`Answer::Commits`] with those of these IDs that a visible ref reaches.
    Reachable { commits: Vec<String> },
    /// Gives [`Answer::LfsObjects`] for the pointers that `commit` reaches and `known` do not.
    LfsPointers { commit: Name, known: Vec<String> },
    /// Answers `query` as if the replica also had the objects of a pack, which may be thin.
    WithPack { pack: GitBytes, query: Box<ObjectQuery<Name>> },
}

impl<Name> ObjectQuery<Name> {
    /// Replaces each name, or returns the first error.
    pub fn try_map<Resolved, Error>(
        self,
        resolve: &mut impl FnMut(Name) -> Result<Resolved, Error>,
    ) -> Result<ObjectQuery<Resolved>, Error> {
        Ok(match self {
            Self::Path { commit, path, max_size, page } => {
                ObjectQuery::Path { commit: resolve(commit)?, path, max_size, page }
            }
            Self::Readme { commit, directory, max_size } => {
                ObjectQuery::Readme { commit: resolve(commit)?, directory, max_size }
            }
            Self::Blob { blob } => ObjectQuery::Blob { blob: resolve(blob)? },
            Self::Tree { tree, path, recursive } => {
                ObjectQuery::Tree { tree: resolve(tree)?, path, recursive }
            }
            Self::Tag { tag } => ObjectQuery::Tag { tag: resolve(tag)? },
            Self::Commit { commit, files } => {
                ObjectQuery::Commit { commit: resolve(commit)?, files }
            }
            Self::History { commit, filter, page } => {
                ObjectQuery::History { commit: resolve(commit)?, filter, page }
            }
            Self::CommitCount { commit, filter, limit } => {
                ObjectQuery::CommitCount { commit: resolve(commit)?, filter, limit }
            }
            Self::Compare { base, head, page } => {
                ObjectQuery::Compare { base: resolve(base)?, head: resolve(head)?, page }
            }
            Self::Archive { commit, format, stem } => {
                ObjectQuery::Archive { commit: resolve(commit)?, format, stem }
            }
            Self::CheckEdits { parent, attribute_files, edits } => {
                let parent = parent.map(resolve).transpose()?;
                ObjectQuery::CheckEdits { parent, attribute_files, edits }
            }
            Self::Directories { commit, paths } => {
                ObjectQuery::Directories { commit: resolve(commit)?, paths }
            }
            Self::Merge { base, head, method, resolution, commit } => {
                let base = resolve(base)?;
                ObjectQuery::Merge { base, head: resolve(head)?, method, resolution, commit }
            }
            Self::Preview { base, head, method, resolution } => {
                let base = resolve(base)?;
                ObjectQuery::Preview { base, head: resolve(head)?, method, resolution }
            }
            Self::Diff { base, head } => {
                let head = resolve(head)?;
                ObjectQuery::Diff { base: base.map(resolve).transpose()?, head }
            }
            Self::Grep { commit, search } => ObjectQuery::Grep { commit: resolve(commit)?, search },
            Self::Entries { paths } => {
                let resolved = paths.into_iter().map(|(tree, path)| Ok((resolve(tree)?, path)));
                ObjectQuery::Entries { paths: resolved.collect::<Result<_, _>>()? }
            }
            Self::CheckTree { parent, tree, objects } => {
                ObjectQuery::CheckTree { parent: parent.map(resolve).transpose()?, tree, objects }
            }
            Self::Apply { parent, patch, commit } => {
                ObjectQuery::Apply { parent: parent.map(resolve).transpose()?, patch, commit }
            }
            Self::Reachable { commits } => ObjectQuery::Reachable { commits },
            Self::LfsPointers { commit, known } => {
                ObjectQuery::LfsPointers { commit: resolve(commit)?, known }
            }
            Self::WithPack { pack, query } => {
                ObjectQuery::WithPack { pack, query: Box::new(query.try_map(resolve)?) }
            }
        })
    }
}

/// Selects commits, as the options of `git log` with these names do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryFilter {
    /// A file or directory, never a pattern. Empty selects every commit.
    pub path: TreePath,
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
    /// Part of the author's name or address, never a pattern.
    pub author: Option<String>,
    pub committer: Option<String>,
}

/// What to look for in the text files of a commit. The caller has validated it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Search {
    /// A regular expression in the syntax of ripgrep, unless `is_fixed`.
    pub pattern: GitBytes,
    pub is_fixed: bool,
    pub ignores_case: bool,
    /// Globs of ripgrep, or directories. Empty selects every file.
    pub included: Vec<GitBytes>,
    pub excluded: Vec<GitBytes>,
    /// Lines before and after each match.
    pub context: usize,
    /// Matching lines, over all files.
    pub max_matches: usize,
}

/// Objects that the replica does not have yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewObjects {
    pub pack: GitBytes,
    /// The blobs in it.
    pub blobs: Vec<String>,
}

/// What the conflicting paths of a merge become.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resolution {
    pub files: Vec<ResolvedFile>,
    pub objects: NewObjects,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvedFile {
    pub path: TreePath,
    /// `None` deletes the file.
    pub id: Option<String>,
    /// `None` keeps the mode that the merge gave the file.
    pub mode: Option<FileMode>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ArchiveFormat {
    TarGz,
    Zip,
}

/// Which commit a merge makes. Its tree is the same.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum MergeMethod {
    /// One whose parents are the base and the head.
    #[default]
    Merge,
    /// One whose only parent is the base.
    Squash,
    /// None. The base moves to the head, which must contain it.
    FastForward,
}

/// The first line of the output of a [`ContentQuery`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// A name, an object or a path does not exist, or has the wrong type.
    NotFound(Missing),
    /// The answer would exceed a limit. Contains a message for the client.
    TooLarge(String),
    /// The branch that `HEAD` points to, which need not exist. `None` if `HEAD` is detached.
    Head {
        branch: Option<RefName>,
        format: ObjectFormat,
        is_empty: bool,
    },
    Refs(Paged<RefEntry>),
    Ref(RefEntry),
    /// Anything but a directory. If `has_data`, the `entry.size` bytes of its blob follow.
    File {
        commit: String,
        entry: TreeEntry,
        has_data: bool,
        submodule_url: Option<String>,
    },
    Directory {
        commit: String,
        id: String,
        entries: Paged<TreeEntry>,
    },
    /// `size` bytes follow.
    Blob {
        id: String,
        size: ByteSize,
    },
    /// The entries in the order of `git ls-tree -t`, with paths relative to this tree.
    Tree {
        id: String,
        entries: Vec<TreeEntry>,
        is_truncated: bool,
    },
    Commit {
        commit: Box<Commit>,
        changes: Option<Changes>,
    },
    Tag(Box<Tag>),
    History(HistoryPage),
    CommitCount(usize),
    Commits(Vec<String>),
    /// The ID and the size of each.
    LfsObjects(Vec<(String, ByteSize)>),
    Comparison(Box<Comparison>),
    /// The archive follows.
    Archive {
        commit: String,
        /// Whether `export-subst` may give other bytes for this commit once the refs change.
        #[serde(default)]
        may_vary: bool,
    },
    /// `size` bytes follow. `base` is `None` for a root commit.
    Diff {
        base: Option<String>,
        head: String,
        size: ByteSize,
    },
    /// The files in the order of `git grep`.
    Matches {
        commit: String,
        files: Vec<MatchedFile>,
        is_truncated: bool,
    },
    /// `None` for a path that does not exist.
    Entries(Vec<Option<TreeEntry>>),
    /// The contents of the tree objects follow, in this order.
    Directories {
        commit: String,
        directories: Vec<DirectorySize>,
    },
    /// Git would convert no file.
    Clean,
    Merge(MergeResult),
    Preview(Box<MergePreview>),
    /// The new commit and the files that it writes. A pack of its new objects follows.
    Applied {
        commit: Box<Commit>,
        files: Vec<TreeEntry>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MatchedFile {
    pub path: TreePath,
    pub lines: Vec<FoundLine>,
}

/// A line that matches, or one of its context.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundLine {
    /// Counts from one.
    pub number: u64,
    pub is_match: bool,
    /// Without its newline.
    pub text: GitBytes,
    /// Whether `text` is only the start of the line.
    pub is_truncated: bool,
}

/// What a query did not find.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Missing {
    /// A ref or an object.
    Name,
    Path,
    /// The commits have no common ancestor.
    MergeBase,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefEntry {
    pub name: RefName,
    /// The ref that a symbolic ref resolves to.
    pub target: Option<RefName>,
    pub id: String,
    /// The object behind an annotated tag.
    pub peeled: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreeEntry {
    pub path: TreePath,
    pub mode: FileMode,
    pub id: String,
    /// The size of a file or a symbolic link.
    pub size: Option<ByteSize>,
}

/// The mode of a tree entry. Git reads historical modes as one of these.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileMode {
    File,
    Executable,
    Symlink,
    Directory,
    Submodule,
}

impl FileMode {
    /// Parses the octal mode of a tree object or of git's output, as `canon_mode` in git does.
    pub fn parse(octal: &[u8]) -> Option<Self> {
        let mode = u32::from_str_radix(str::from_utf8(octal).ok()?, 8).ok()?;
        Some(match mode & 0o170_000 {
            0o100_000 if mode & 0o100 == 0 => Self::File,
            0o100_000 => Self::Executable,
            0o120_000 => Self::Symlink,
            0o040_000 => Self::Directory,
            _ => Self::Submodule,
        })
    }

    pub const fn is_regular(self) -> bool {
        matches!(self, Self::File | Self::Executable)
    }

    pub const fn is_blob(self) -> bool {
        !matches!(self, Self::Directory | Self::Submodule)
    }

    /// Returns the six digits that git prints. A tree object omits the leading zero.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::File => "100644",
            Self::Executable => "100755",
            Self::Symlink => "120000",
            Self::Directory => "040000",
            Self::Submodule => "160000",
        }
    }
}

/// A directory, and the size of its tree object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectorySize {
    pub path: TreePath,
    pub size: ByteSize,
}

pub const ATTRIBUTE_FILE: &[u8] = b".gitattributes";

pub fn is_attribute_file(path: &TreePath) -> bool {
    path.0.rsplit(|byte| *byte == b'/').next() == Some(ATTRIBUTE_FILE)
}

/// A path that a new commit writes or deletes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EditedFile {
    pub path: TreePath,
    /// The regular file that is overwritten.
    pub old_id: Option<String>,
    /// `None` for a deletion or a symbolic link.
    pub content: Option<ContentSummary>,
    /// The new text of an attribute file.
    pub attributes: Option<GitBytes>,
}

/// The properties of a file's content that decide whether attributes would convert it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentSummary {
    pub is_lfs_pointer: bool,
    /// Whether a line contains `$Id:...$`.
    pub has_expanded_id: bool,
    pub crlf: Crlf,
    pub charset: Charset,
}

/// Whether content has CRLF, and what `text=auto` then takes it for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Crlf {
    Absent,
    InText,
    InBinary,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Charset {
    /// Without a byte order mark.
    Utf8,
    Other,
}

/// An author or a committer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub name: String,
    pub email: String,
    pub time: Timestamp,
    /// The time zone, in minutes east of UTC.
    pub offset_minutes: i32,
}

impl std::fmt::Display for Identity {
    /// Formats the identity as in a commit object.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { name, email, time, offset_minutes } = self;
        let sign = if *offset_minutes < 0 { '-' } else { '+' };
        let minutes = offset_minutes.unsigned_abs();
        write!(
            f,
            "{name} <{email}> {} {sign}{:02}{:02}",
            time.as_secs(),
            minutes / 60,
            minutes % 60
        )
    }
}

/// A commit, with its text converted to UTF-8.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commit {
    pub id: String,
    pub tree: String,
    pub parents: Vec<String>,
    pub author: Identity,
    pub committer: Identity,
    /// Without its final newlines.
    pub message: String,
}

/// An annotated tag.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tag {
    pub id: String,
    pub name: String,
    /// Empty in the tags of the first versions of Git.
    pub tagger: Identity,
    /// Includes the signature and the final newline.
    pub message: String,
    pub target: String,
    pub target_kind: ObjectKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectKind {
    Blob,
    Tree,
    Commit,
    Tag,
}

/// A commit that has no tree and no parents yet. The caller has validated its text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewCommit {
    pub author: Identity,
    pub committer: Identity,
    pub message: String,
}

impl NewCommit {
    /// Returns the content of the commit object.
    pub fn encode(&self, tree: &str, parents: &[String]) -> Vec<u8> {
        let mut lines = vec![format!("tree {tree}")];
        lines.extend(parents.iter().map(|parent| format!("parent {parent}")));
        lines.push(format!("author {}", self.author));
        lines.push(format!("committer {}", self.committer));
        lines.push(format!("\n{}\n", self.message.trim_end_matches('\n')));
        lines.join("\n").into_bytes()
    }

    /// Describes the commit that [`Self::encode`] gives, whose ID is `id`.
    pub fn into_commit(self, id: String, tree: String, parents: Vec<String>) -> Commit {
        let message = self.message.trim_end_matches('\n').to_owned();
        Commit { id, tree, parents, author: self.author, committer: self.committer, message }
    }
}

/// The differences between two trees. The totals cover all pages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    pub files: Paged<FileChange>,
    pub file_count: usize,
    pub additions: u64,
    pub deletions: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileChange {
    pub path: TreePath,
    pub status: ChangeStatus,
    /// The new blob, or the old one of a removed file.
    pub id: String,
    /// Lines. Both are zero for a binary file.
    pub additions: u64,
    pub deletions: u64,
    /// The hunks, from the first `@@` and without the last newline. `None` if there are none, or
    /// if they are too large.
    pub patch: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeStatus {
    Added,
    Removed,
    Modified,
    /// The type changed, for example from a file to a symbolic link.
    TypeChanged,
    /// Contains the previous path.
    Renamed(TreePath),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    pub base: Commit,
    pub head: String,
    pub merge_base: Commit,
    pub ahead_by: u64,
    pub behind_by: u64,
    /// The commits of `base..head`, oldest first.
    pub commits: Paged<Commit>,
    /// The first changes from the merge base to `head`. Only the first page has them.
    pub changes: Option<Changes>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MergeResult {
    /// `base` already contains `head`, or a squash would not change its tree.
    UpToDate,
    Conflict(Paged<TreePath>),
    /// The new commit. A pack of the objects that the replica may lack follows, unless it is a
    /// fast-forward.
    Merged(Box<Commit>),
}

/// What a merge would do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MergePreview {
    pub base: String,
    pub head: String,
    /// The first changes to `base`, with conflict markers. `None` if the merge is up to date.
    pub changes: Option<Changes>,
    /// `None` if the merge is clean.
    pub conflicts: Option<Paged<Conflict>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conflict {
    pub path: TreePath,
    /// The file in the merge base, the base and the head, where it exists. A conflict between
    /// renamed directories has none.
    pub sides: [Option<ConflictSide>; 3],
    /// Git's description.
    pub reason: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConflictSide {
    pub mode: FileMode,
    pub id: String,
    /// `None` for a submodule, and beyond the size limits.
    pub content: Option<GitBytes>,
}
