//! Reads the conflicts of `git merge-tree`, and applies a client's resolution.

use std::collections::HashSet;

use trued_model::ByteSize;
use trued_model::wire::content::{
    Conflict, ConflictSide, FileMode, GitBytes, MAX_EDITS, Paged, Resolution, ResolvedFile,
    TreePath,
};

use super::super::budget::Budget;
use super::super::process::{Process, lossy, unexpected_output};
use super::super::reader::{Kind, ObjectReader};
use super::super::workspace::Workspace;
use super::super::{MAX_PATH_LEN, QueryContext, QueryError, Stop, files, new_tree, raw_diff};

/// A client reads a larger side, and those beyond the total, as a blob.
const MAX_SIDE_SIZE: ByteSize = ByteSize::kib(256);
const MAX_TOTAL_SIZE: ByteSize = ByteSize::mib(2);
const MAX_REASON_BYTES: usize = 1 << 10;
/// Only a message about colliding directories names more paths than a double rename.
const MAX_NAMED_PATHS: usize = 3;

/// Reads the rest of git's output. Returns `None` if the merge is clean.
pub(super) async fn read(
    mut git: Process,
    budget: &mut Budget,
) -> Result<Option<Paged<Conflict>>, QueryError> {
    let mut items = Vec::new();
    let is_whole = read_stages(&mut git, budget, &mut items).await?
        && read_reasons(&mut git, budget, &mut items).await?;
    if is_whole {
        let exit = git.exit().await?;
        match exit.code {
            Some(0) => return Ok(None),
            Some(1) => {}
            _ => return Err(git.failure(&exit)),
        }
    }
    Ok(Some(Paged { items, has_more: !is_whole }))
}

/// Reads `MODE ID STAGE\tPATH` for each side, up to an empty field. Returns `false` at a limit.
async fn read_stages(
    git: &mut Process,
    budget: &mut Budget,
    conflicts: &mut Vec<Conflict>,
) -> Result<bool, QueryError> {
    while let Some(record) = git.next_field(0, 2 * MAX_PATH_LEN).await?
        && let Some(tab) = record.iter().position(|byte| *byte == b'\t')
    {
        let path = GitBytes(record[tab + 1..].to_vec());
        let parsed = parse_side(&lossy(&record[..tab]));
        let (position, side) = parsed.ok_or_else(|| unexpected_output("merge-tree"))?;
        let is_new = conflicts.last().is_none_or(|last| last.path != path);
        if !budget.try_add(&side)? || (is_new && !add(conflicts, budget, path)?) {
            return Ok(false);
        }
        if let Some(last) = conflicts.last_mut() {
            last.sides[position] = Some(side);
        }
    }
    Ok(true)
}

/// Reads a count, that many paths, a type and a text for each message. Only a message shows a
/// conflict between renamed directories. Returns `false` at a limit.
async fn read_reasons(
    git: &mut Process,
    budget: &mut Budget,
    conflicts: &mut Vec<Conflict>,
) -> Result<bool, QueryError> {
    while let Some(count) = git.next_text(0).await? {
        let count: usize = count.parse().map_err(|_| unexpected_output("merge-tree"))?;
        let mut paths = Vec::new();
        for _ in 0..count {
            let path = GitBytes(git.field(0, MAX_PATH_LEN).await?);
            paths.extend((paths.len() < MAX_NAMED_PATHS).then_some(path));
        }
        let kind = git.text(0).await?;
        let reason = lossy(git.field(0, MAX_REASON_BYTES).await?.trim_ascii_end());
        let Some(first) = paths.first().filter(|_| kind.starts_with("CONFLICT")) else { continue };
        let is_listed = conflicts.iter().any(|conflict| paths.contains(&conflict.path));
        if !is_listed
            && kind.contains("directory rename")
            && !add(conflicts, budget, first.clone())?
        {
            return Ok(false);
        }
        for conflict in conflicts.iter_mut().filter(|conflict| paths.contains(&conflict.path)) {
            if conflict.reason.is_empty() && budget.try_add(&reason)? {
                conflict.reason.clone_from(&reason);
            }
        }
    }
    Ok(true)
}

/// Returns `false` at a limit.
fn add(
    conflicts: &mut Vec<Conflict>,
    budget: &mut Budget,
    path: TreePath,
) -> Result<bool, QueryError> {
    let conflict = Conflict { path, sides: [None, None, None], reason: String::new() };
    let fits = conflicts.len() < MAX_EDITS
        && conflict.path.0.len() <= MAX_PATH_LEN
        && budget.try_add(&conflict)?;
    conflicts.extend(fits.then_some(conflict));
    Ok(fits)
}

fn parse_side(header: &str) -> Option<(usize, ConflictSide)> {
    let mut fields = header.split(' ');
    let mode = FileMode::parse(fields.next()?.as_bytes())?;
    let id = fields.next()?.to_owned();
    let stage = fields.next()?;
    let position = ["1", "2", "3"].iter().position(|known| *known == stage)?;
    Some((position, ConflictSide { mode, id, content: None }))
}

/// Adds the content of the sides. A side that git has merged from others is stored nowhere else.
pub(super) async fn read_sides(
    context: QueryContext<'_>,
    budget: &mut Budget,
    conflicts: &mut [Conflict],
) -> Result<(), Stop> {
    let mut reader = ObjectReader::new(context);
    let mut room = MAX_TOTAL_SIZE;
    for conflict in conflicts {
        for side in &mut conflict.sides {
            let Some(side) = side.as_mut().filter(|side| side.mode.is_blob()) else { continue };
            let length = reader.info(&side.id).await?.size;
            if length > MAX_SIDE_SIZE.min(room) {
                continue;
            }
            let blob = GitBytes(reader.prefix(&side.id, Kind::Blob, length.as_usize()).await?);
            if budget.try_add(&blob)? {
                room = room.saturating_sub(length);
                side.content = Some(blob);
            }
        }
    }
    Ok(reader.finish().await?)
}

/// Returns the conflicts that remain, and refuses a file that resolves none.
pub(super) fn unresolved(
    conflicts: Option<Paged<Conflict>>,
    resolution: &Resolution,
) -> Result<Option<Paged<Conflict>>, Stop> {
    let Paged { mut items, has_more } =
        conflicts.unwrap_or(Paged { items: Vec::new(), has_more: false });
    if has_more {
        return Err(Stop::TooLarge("the merge has too many conflicts; resolve them with git"));
    }
    let conflicting: HashSet<&TreePath> = items.iter().map(|conflict| &conflict.path).collect();
    if let Some(other) = resolution.files.iter().find(|file| !conflicting.contains(&file.path)) {
        let reason = format!("{} does not conflict; change it in another commit", other.path);
        return Err(QueryError::refused(reason).into());
    }
    let resolved: HashSet<&TreePath> = resolution.files.iter().map(|file| &file.path).collect();
    // No file resolves a conflict between directories.
    items.retain(|conflict| {
        !resolved.contains(&conflict.path) || conflict.sides == [None, None, None]
    });
    Ok((!items.is_empty()).then_some(Paged { items, has_more }))
}

/// Returns the tree that has the resolution's files instead of those of `merged`.
pub(super) async fn resolve(
    workspace: &Workspace<'_>,
    merged: &str,
    resolution: &Resolution,
) -> Result<String, Stop> {
    let context = workspace.context();
    workspace.add(&resolution.objects.pack).await?;
    workspace.read_tree(merged).await?;
    let mut reader = ObjectReader::new(context);
    let paths = || resolution.files.iter().map(|file| &file.path);
    let before = files::find_all(&mut reader, merged, paths().collect()).await?;
    let mut input = Vec::new();
    for ResolvedFile { path, id, mode } in &resolution.files {
        let entry = match (id, mode) {
            (None, _) => format!("0 {}", "0".repeat(merged.len())),
            (Some(id), Some(mode)) => format!("{} {id}", mode.as_str()),
            (Some(id), None) => {
                let old = before.get(path).map(|old| old.mode);
                if old == Some(FileMode::Submodule) {
                    return Err(QueryError::refused(format!("{path} is a submodule")).into());
                }
                let mode = old.filter(|old| old.is_blob()).unwrap_or(FileMode::File);
                format!("{} {id}", mode.as_str())
            }
        };
        input.extend([entry.as_bytes(), b"\t", &path.0, b"\0"].concat());
    }
    workspace.feed("update-index -z --index-info", &input).await?.finish().await?;
    let tree = workspace.write_tree().await?;

    // Git silently skips an entry that it does not accept, and removes one that is in the way.
    let after = files::find_all(&mut reader, &tree, paths().collect()).await?;
    for ResolvedFile { path, id, .. } in &resolution.files {
        let written = after.get(path).filter(|entry| entry.mode != FileMode::Directory);
        if written.map(|entry| &entry.id) != id.as_ref() {
            return Err(QueryError::refused(format!("git does not accept this {path}")).into());
        }
    }
    let resolved: HashSet<&TreePath> = paths().collect();
    let mut changes = raw_diff::between(context, merged, &tree)?;
    while let Some(change) = raw_diff::next(&mut changes).await? {
        if !resolved.contains(&change.path) {
            let reason = format!("the resolution would remove {}", change.path);
            return Err(QueryError::refused(reason).into());
        }
        new_tree::check_change(&mut reader, &change).await?;
    }
    reader.finish().await?;
    Ok(tree)
}
