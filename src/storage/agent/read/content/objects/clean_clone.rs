//! Refuses a commit whose files `.gitattributes` would convert, because every clone would show them
//! as modified.
//!
//! It checks the files that the commit writes, and those whose attributes it changes. A file that
//! was already modified in a clone does not block other writes.

use std::collections::HashSet;

use trued_git::conversion::{ATTRIBUTES, Conversion, Mismatch, summarize};
use trued_model::ByteSize;
use trued_model::humanize::truncate;
use trued_model::wire::content::{
    ContentSummary, Crlf, EditedFile, TreeEntry, TreePath, is_attribute_file,
};

use super::attributes::{self, next_file, start_listing};
use super::budget::Budget;
use super::process::{Process, interrupted};
use super::raw_diff::{self, Change};
use super::reader::{Kind, ObjectReader};
use super::scratch::{Contents, Scratch};
use super::{QueryContext, QueryError, Stop};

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
    let affected_tree = parent.filter(|_| edits.iter().any(|edit| is_attribute_file(&edit.path)));
    let old = match affected_tree {
        Some(tree) => attributes::list(context, budget, tree).await?,
        None => above.to_vec(),
    };
    let edited: HashSet<&TreePath> = edits.iter().map(|edit| &edit.path).collect();
    let mut kept = old.clone();
    kept.retain(|file| !edited.contains(&file.path));

    let mut checker = Checker { context, reader };
    let mut after = checker.matcher(budget, &kept, edits).await?;
    for edit in edits {
        let Some(summary) = edit.content else { continue };
        let conversion = after.conversion(&edit.path).await?;
        checker.check_written(&edit.path, summary, conversion, edit.old_id.as_deref()).await?;
    }
    if let Some(tree) = affected_tree {
        checker.check_tree(budget, tree, &old, &mut after, &edited).await?;
    }
    after.git.finish().await?;
    Ok(checker.reader.finish().await?)
}

/// Checks `tree`, which follows `base`, and may merge `head`. It skips the files that either has
/// with the same content and conversion. `written` are the blobs that come from the client.
pub(super) async fn check_result(
    context: QueryContext<'_>,
    budget: &mut Budget,
    base: &str,
    head: Option<&str>,
    tree: &str,
    written: &[String],
) -> Result<(), Stop> {
    let new = attributes::list(context, budget, tree).await?;
    if new.is_empty() {
        return Ok(());
    }
    let old = attributes::list(context, budget, base).await?;
    let mut checker = Checker { context, reader: ObjectReader::new(context) };
    let mut after = checker.matcher(budget, &new, &[]).await?;
    let mut head = match head {
        Some(head) => Some(Head::start(&mut checker, budget, head, &new).await?),
        None => None,
    };

    let mut git = raw_diff::between(context, base, tree)?;
    while let Some(Change { path, old, new }) = raw_diff::next(&mut git).await? {
        let old_id = old.filter(|old| old.mode.is_regular()).map(|old| old.id);
        let Some(id) = new.filter(|new| new.mode.is_regular()).map(|new| new.id) else { continue };
        if old_id.as_ref() == Some(&id) {
            continue;
        }
        let conversion = after.conversion(&path).await?;
        if let Some(head) = &mut head
            && head.has(&path, &id, conversion).await?
        {
            continue;
        }
        if conversion != Conversion::default() && written.contains(&id) {
            let summary = checker.summarize(&id).await?;
            checker.check_written(&path, summary, conversion, old_id.as_deref()).await?;
        } else if let Some(mismatch) = checker.mismatch(&id, conversion).await? {
            return Err(refusal(&path, mismatch));
        }
    }
    drop(head);
    if old != new {
        checker.check_tree(budget, tree, &old, &mut after, &HashSet::new()).await?;
    }
    after.git.finish().await?;
    Ok(checker.reader.finish().await?)
}

/// The files of the head of a merge.
struct Head {
    files: Process,
    current: Option<TreeEntry>,
    /// `None` if the result has the same attribute files.
    matcher: Option<Matcher>,
}

impl Head {
    async fn start(
        checker: &mut Checker<'_>,
        budget: &mut Budget,
        commit: &str,
        result_attributes: &[TreeEntry],
    ) -> Result<Self, Stop> {
        let own = attributes::list(checker.context, budget, commit).await?;
        let matcher = if own == result_attributes {
            None
        } else {
            Some(checker.matcher(budget, &own, &[]).await?)
        };
        let mut files = start_listing(checker.context, commit)?;
        Ok(Self { current: next_file(&mut files).await?, files, matcher })
    }

    /// Whether it has this file, with this conversion. Paths must come in bytewise order.
    async fn has(
        &mut self,
        path: &TreePath,
        id: &str,
        conversion: Conversion,
    ) -> Result<bool, QueryError> {
        while self.current.as_ref().is_some_and(|file| file.path < *path) {
            self.current = next_file(&mut self.files).await?;
        }
        let is_same = |file: &TreeEntry| file.path == *path && file.id == id;
        if !self.current.as_ref().is_some_and(|file| is_same(file) && file.mode.is_regular()) {
            return Ok(false);
        }
        match &mut self.matcher {
            Some(matcher) => Ok(matcher.conversion(path).await? == conversion),
            None => Ok(true),
        }
    }
}

struct Checker<'a> {
    context: QueryContext<'a>,
    reader: ObjectReader,
}

impl Checker<'_> {
    /// Checks content as `git add` would over the regular file `old_id`.
    async fn check_written(
        &mut self,
        path: &TreePath,
        content: ContentSummary,
        mut conversion: Conversion,
        old_id: Option<&str>,
    ) -> Result<(), Stop> {
        if conversion.check(content) == Err(Mismatch::Crlf)
            && let Some(id) = old_id
            && self.summarize(id).await?.crlf == Crlf::InText
        {
            conversion = conversion.without_auto();
        }
        conversion.check(content).map_err(|mismatch| refusal(path, mismatch))
    }

    /// Starts a matcher for the `stored` attribute files and those that `edits` write.
    async fn matcher(
        &mut self,
        budget: &mut Budget,
        stored: &[TreeEntry],
        edits: &[EditedFile],
    ) -> Result<Matcher, Stop> {
        let context = self.context;
        let text = |edit: &EditedFile| Some((edit.path.clone(), edit.attributes.clone()?.0));
        let edited = edits.iter().filter_map(text).collect();
        let files = attributes::read(&mut self.reader, budget, stored, edited).await?;
        let scratch = Scratch::create(context, Contents::WorkTree(files)).await?;
        let command =
            context.command_in(&scratch.work_tree(), "check-attr --stdin -z", &ATTRIBUTES);
        Ok(Matcher { git: Process::start(context, command?)?, _work_tree: scratch })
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
        let mut files = start_listing(self.context, tree)?;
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
        let mut memory = Budget::new(self.context.account);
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

fn refusal(path: &TreePath, mismatch: Mismatch) -> Stop {
    let path = truncate(&path.to_string(), MAX_SHOWN_CHARS);
    let reason = format!(".gitattributes would make git convert {path}: {mismatch}");
    QueryError::refused(reason).into()
}
