//! Commits a patch with `git apply`, to the index of a [`Workspace`].
//!
//! No file is read or written by a path of the patch, so none can lead anywhere.

mod patch;

use trued_git::GitOutput;
use trued_git::new_file::MAX_PATH_BYTES;
use trued_git::tree::empty_tree;
use trued_model::humanize::truncate;
use trued_model::wire::content::{Answer, GitBytes, MAX_EDITS, NewCommit, TreeEntry};

use self::patch::{Batch, Totals};
use super::budget::Budget;
use super::process::Process;
use super::raw_diff::{self, Change, Version};
use super::reader::{Kind, ObjectReader};
use super::workspace::Workspace;
use super::{
    Answered, QueryContext, QueryError, Resolved, Start, Stop, clean_clone, files, new_tree,
    revisions,
};

/// Characters of git's reason, which quotes the failing hunk.
const MAX_REASON_CHARS: usize = 2_000;
/// Starts of the lines that `--verbose` adds to that hunk.
const PROGRESS: [&str; 2] = ["Checking patch ", "Hunk #"];

pub(super) async fn apply(
    context: QueryContext<'_>,
    budget: &mut Budget,
    parent: Option<String>,
    patch: &[u8],
    commit: &NewCommit,
) -> Result<Answered, Stop> {
    let batches = patch::parse(patch).map_err(|reason| cannot_apply(&reason))?;
    let base = parent.clone().unwrap_or_else(|| empty_tree(context.format));
    let workspace = Workspace::create(context, Vec::new()).await?;
    let work = async {
        workspace.read_tree(&base).await?;
        for batch in &batches {
            apply_to_index(&workspace, &base, batch).await?;
        }
        // This comes before `write-tree`, whose stack a deep path would exhaust.
        let (files, written) = check_index(&workspace, budget, &base).await?;
        let tree = workspace.write_tree().await?;
        clean_clone::check_result(workspace.context(), budget, &base, None, &tree, &written)
            .await?;
        let parents = parent.into_iter().collect();
        let (commit, data) = workspace.commit(budget, commit, tree, parents).await?;
        Ok(Answered { answer: Answer::Applied { commit, files }, data })
    };
    workspace.limit(work).await
}

async fn apply_to_index(workspace: &Workspace<'_>, base: &str, batch: &Batch) -> Result<(), Stop> {
    let options =
        apply_options(batch, "--cached --verbose --whitespace=nowarn --numstat -z --apply");
    let command = workspace.command(&options, &[])?;
    let mut git = Process::start(workspace.context(), command.with_noise(is_progress))?;
    git.write(&batch.text).await?;
    git.close_input();
    let mut applied = Totals::default();
    while let Some(record) = git.next_text(0).await? {
        let mut counts = record.split('\t').map(|count| count.parse().unwrap_or(0));
        applied.add_file(counts.next().unwrap_or(0), counts.next().unwrap_or(0));
    }
    let exit = git.exit().await?;
    if exit.ok() && applied == batch.totals {
        return Ok(());
    }
    if exit.ok() {
        return Err(cannot_apply("git would skip a part of it; create it with `git diff`").into());
    }
    if exit.was_killed() || exit.failed_to_allocate() {
        return Err(git.failure(&exit).into());
    }
    // Git's messages quote the patch, so they cannot tell a bad patch from a fault of this
    // fileserver. Writing the index and reading the files again does.
    workspace.read_tree(base).await?;
    read_originals(workspace, base, batch).await?;
    Err(refusal(&exit).into())
}

fn apply_options(batch: &Batch, options: &str) -> String {
    format!("apply -p{} {options}", u8::from(batch.has_prefix))
}

fn is_progress(line: &str) -> bool {
    PROGRESS.iter().any(|start| line.starts_with(start))
}

fn refusal(exit: &GitOutput) -> QueryError {
    let message = exit.error_message();
    let lines = message.lines().filter(|line| !is_progress(line));
    let lines: Vec<_> = lines.map(|line| line.trim_start_matches("error: ")).collect();
    cannot_apply(&truncate(&lines.join("\n"), MAX_REASON_CHARS))
}

fn cannot_apply(reason: &str) -> QueryError {
    QueryError::refused(format!("cannot apply the patch: {reason}"))
}

/// Fails if the replica cannot read a file that the patch changes.
async fn read_originals(workspace: &Workspace<'_>, base: &str, batch: &Batch) -> Result<(), Stop> {
    let context = workspace.context();
    let mut reader = ObjectReader::new(context);
    let name = Resolved { start: Start::Ref(base.to_owned()), steps: Vec::new() };
    let tree = revisions::tree(context, &mut reader, &name).await?;
    // In reverse, a rename has its old path. A malformed patch gives no output.
    let mut git =
        workspace.feed(&apply_options(batch, "--reverse --numstat -z"), &batch.text).await?;
    let mut paths = Vec::new();
    while paths.len() < MAX_EDITS
        && let Some(record) = git.next_field(0, MAX_PATH_BYTES).await?
    {
        paths.extend(
            record.splitn(3, |byte| *byte == b'\t').last().map(<[u8]>::to_vec).map(GitBytes),
        );
    }
    let found = files::find_all(&mut reader, &tree, paths.iter().collect()).await?;
    for file in found.into_values() {
        if file.mode.is_blob() {
            reader.prefix(&file.id, Kind::Blob, 0).await?;
        }
    }
    Ok(reader.finish().await?)
}

/// Returns the files that the patch has written, and the blobs among them that it has not moved.
async fn check_index(
    workspace: &Workspace<'_>,
    budget: &mut Budget,
    base: &str,
) -> Result<(Vec<TreeEntry>, Vec<String>), Stop> {
    let options = "diff-index --cached -z --no-renames --ignore-submodules=none --end-of-options";
    let mut git = workspace.start(options, &[base])?;
    let mut reader = ObjectReader::new(workspace.context());
    let mut files = Vec::new();
    let mut old_ids = Vec::new();
    while let Some(change) = raw_diff::next(&mut git).await? {
        new_tree::check_change(&mut reader, &change).await?;
        let Change { path, old, new } = change;
        old_ids.extend(old.map(|old| old.id));
        if let Some(Version { mode, id }) = new {
            let file = files::with_size(&mut reader, TreeEntry { path, mode, id, size: None });
            let file = file.await?;
            budget.add(&file)?;
            files.push(file);
        }
        if files.len().max(old_ids.len()) > MAX_EDITS {
            return Err(QueryError::refused(format!("a patch may change {MAX_EDITS} files")).into());
        }
    }
    reader.finish().await?;
    let ids = files.iter().map(|file| file.id.clone());
    let written = ids.filter(|id| !old_ids.contains(id)).collect();
    Ok((files, written))
}
