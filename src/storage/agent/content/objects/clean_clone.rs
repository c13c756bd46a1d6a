//! Refuses a commit whose files `.gitattributes` would convert, because every clone would show them
//! as modified.
//!
//! It checks the files that the commit writes, and those whose attributes it changes. A file that
//! was already modified in a clone does not block other writes.

use std::collections::HashSet;
use std::ffi::OsString;
use std::path::Path;

use trued_git::conversion::{ATTRIBUTES, Conversion, Mismatch, summarize};
use trued_model::ByteSize;
use trued_model::humanize::truncate;
use trued_model::wire::content::{
    ContentSummary, Crlf, EditedFile, FileMode, GitBytes, TreeEntry, TreePath, is_attribute_file,
};
use trued_model::wire::read::FailureKind;

use super::attributes::{self, Objects, next_file};
use super::budget::Budget;
use super::process::{Process, interrupted, unexpected_output};
use super::reader::{Kind, ObjectReader};
use super::scratch::{Contents, Scratch};
use super::{MAX_PATH_LEN, QueryContext, QueryError, Stop};

/// Maximum size of a stored file that is checked.
const MAX_FILE_SIZE: ByteSize = ByteSize::mib(16);
/// Characters of a path in a refusal.
const MAX_SHOWN_CHARS: usize = 200;

/// Checks the commit that `edits` make of `parent`. `above` has the attribute files on their paths.
pub(super) async fn check_edits(
    context: QueryContext<'_>,
    budget: &mut Budget,
    reader: ObjectReader,
    parent: Option<&str>,
    above: &[TreeEntry],
    edits: &[EditedFile],
) -> Result<(), Stop> {
    let objects = Objects { context, directory: None };
    let affected_tree = parent.filter(|_| edits.iter().any(|edit| is_attribute_file(&edit.path)));
    let old = match affected_tree {
        Some(tree) => attributes::list(objects, budget, tree).await?,
        None => above.to_vec(),
    };
    let edited: HashSet<&TreePath> = edits.iter().map(|edit| &edit.path).collect();
    let mut kept = old.clone();
    kept.retain(|file| !edited.contains(&file.path));

    let mut checker = Checker { objects, reader };
    let mut after = checker.matcher(budget, &kept, edits).await?;
    for edit in edits {
        let Some(summary) = edit.content else { continue };
        let mut conversion = after.conversion(&edit.path).await?;
        if conversion.check(summary) == Err(Mismatch::Crlf)
            && let Some(id) = &edit.old_id
            && checker.summarize(id).await?.crlf == Crlf::InText
        {
            conversion = conversion.without_auto();
        }
        conversion.check(summary).map_err(|mismatch| refusal(&edit.path, mismatch))?;
    }
    if let Some(tree) = affected_tree {
        checker.check_tree(budget, tree, &old, &mut after, &edited).await?;
    }
    after.git.finish().await?;
    Ok(checker.reader.finish().await?)
}

/// Checks `tree`, the result of a merge. It skips the files that either side has with the same
/// content and conversion.
pub(super) async fn check_merge(
    objects: Objects<'_>,
    budget: &mut Budget,
    base: &str,
    head: &str,
    tree: &str,
) -> Result<(), Stop> {
    let old = attributes::list(objects, budget, base).await?;
    let new = attributes::list(objects, budget, tree).await?;
    let mut checker = Checker { objects, reader: objects.reader()? };
    let mut after = checker.matcher(budget, &new, &[]).await?;
    let head_attributes = attributes::list(objects, budget, head).await?;
    let mut on_head = if head_attributes == new {
        None
    } else {
        Some(checker.matcher(budget, &head_attributes, &[]).await?)
    };
    let mut head_files = objects.files(head)?;
    let mut head_file = next_file(&mut head_files).await?;
    let is_regular =
        |mode: &str| FileMode::parse(mode.as_bytes()).is_some_and(FileMode::is_regular);

    let mut git = objects.start("diff-tree -r -z --no-renames --end-of-options", &[base, tree])?;
    while let Some(header) = git.next_text(0).await? {
        let path = GitBytes(git.field(0, MAX_PATH_LEN).await?);
        let fields: Vec<&str> = header.split(' ').collect();
        let [old_mode, mode, old_id, id, _] = fields[..] else {
            return Err(unexpected_output("diff-tree").into());
        };
        if !is_regular(mode) || (old_id == id && is_regular(old_mode.trim_start_matches(':'))) {
            continue;
        }
        let conversion = after.conversion(&path).await?;
        let head_conversion = match &mut on_head {
            Some(matcher) => matcher.conversion(&path).await?,
            None => conversion,
        };
        // Both lists are in bytewise order of their paths.
        while head_file.as_ref().is_some_and(|file| file.path.0 < path.0) {
            head_file = next_file(&mut head_files).await?;
        }
        let is_as_on_head = conversion == head_conversion
            && head_file
                .as_ref()
                .is_some_and(|file| file.path == path && file.id == id && file.mode.is_regular());
        if !is_as_on_head && let Some(mismatch) = checker.mismatch(id, conversion).await? {
            return Err(refusal(&path, mismatch));
        }
    }
    git.finish().await?;
    drop((head_files, on_head));
    if old != new {
        checker.check_tree(budget, tree, &old, &mut after, &HashSet::new()).await?;
    }
    after.git.finish().await?;
    Ok(checker.reader.finish().await?)
}

struct Checker<'a> {
    objects: Objects<'a>,
    reader: ObjectReader,
}

impl Checker<'_> {
    /// Starts a matcher for the `stored` attribute files and those that `edits` write.
    async fn matcher(
        &mut self,
        budget: &mut Budget,
        stored: &[TreeEntry],
        edits: &[EditedFile],
    ) -> Result<Matcher, Stop> {
        let context = self.objects.context;
        let text = |edit: &EditedFile| Some((edit.path.clone(), edit.attributes.clone()?.0));
        let edited = edits.iter().filter_map(text).collect();
        let files = attributes::read(&mut self.reader, budget, stored, edited).await?;
        let scratch = Scratch::create(context, Contents::WorkTree(files)).await?;
        Ok(Matcher { git: start_check_attr(context, &scratch.work_tree())?, _work_tree: scratch })
    }

    /// Checks the files of `tree` that were clean with the `old` attribute files.
    async fn check_tree(
        &mut self,
        budget: &mut Budget,
        tree: &str,
        old: &[TreeEntry],
        after: &mut Matcher,
        skipped: &HashSet<&TreePath>,
    ) -> Result<(), Stop> {
        let mut before = self.matcher(budget, old, &[]).await?;
        let mut files = self.objects.files(tree)?;
        while let Some(TreeEntry { path, mode, id, .. }) = next_file(&mut files).await? {
            if !mode.is_regular() || skipped.contains(&path) {
                continue;
            }
            let previous = before.conversion(&path).await?;
            let conversion = after.conversion(&path).await?;
            if conversion != previous
                && let Some(mismatch) = self.mismatch(&id, conversion).await?
                && self.mismatch(&id, previous).await?.is_none()
            {
                return Err(refusal(&path, mismatch));
            }
        }
        Ok(before.git.finish().await?)
    }

    /// Returns why a clone would show a committed blob as modified.
    async fn mismatch(
        &mut self,
        id: &str,
        conversion: Conversion,
    ) -> Result<Option<Mismatch>, Stop> {
        let conversion = conversion.without_auto();
        if conversion == Conversion::default() {
            return Ok(None);
        }
        Ok(conversion.check(self.summarize(id).await?).err())
    }

    async fn summarize(&mut self, id: &str) -> Result<ContentSummary, Stop> {
        let size = self.reader.info(id).await?.size;
        if size > MAX_FILE_SIZE {
            return Err(Stop::TooLarge(
                "a file that .gitattributes may convert is too large to check; use git and push",
            ));
        }
        let mut memory = Budget::new(self.objects.context.account);
        // A vector doubles its capacity.
        memory.add_data(2 * size.as_usize())?;
        let content = self.reader.prefix(id, Kind::Blob, size.as_usize()).await?;
        // The thread owns the memory, because it outlives a cancelled query.
        let result = trued_runtime::blocking::run(move || (summarize(&content), memory)).await;
        let (summary, _memory) = result.map_err(|error| interrupted(error.to_string()))?;
        Ok(summary)
    }
}

/// A `git check-attr` in a work tree that has only attribute files.
struct Matcher {
    git: Process,
    _work_tree: Scratch,
}

impl Matcher {
    async fn conversion(&mut self, path: &TreePath) -> Result<Conversion, QueryError> {
        self.git.write(&[path.0.as_slice(), b"\0"].concat()).await?;
        let mut values = ATTRIBUTES.map(|_| String::new());
        for value in &mut values {
            let _path = self.git.field(0, 0).await?;
            let _name = self.git.field(0, 0).await?;
            *value = self.git.text(0).await?;
        }
        Ok(Conversion::new(values.each_ref().map(String::as_str)))
    }
}

fn start_check_attr(context: QueryContext<'_>, work_tree: &Path) -> Result<Process, QueryError> {
    let repository = std::path::absolute(context.repository)
        .map_err(|error| interrupted(format!("cannot locate the replica: {error}")))?;
    let mut arguments: Vec<OsString> = vec![repository.into(), "-C".into(), work_tree.into()];
    arguments.extend(["check-attr", "--stdin", "-z"].map(OsString::from));
    arguments.extend(ATTRIBUTES.map(OsString::from));
    Process::start(context, context.command("--work-tree=. --git-dir", arguments))
}

fn refusal(path: &TreePath, mismatch: Mismatch) -> Stop {
    let path = truncate(&path.to_string(), MAX_SHOWN_CHARS);
    let reason = format!(".gitattributes would make git convert {path}: {mismatch}");
    QueryError::new(FailureKind::InvalidRequest, reason).into()
}
