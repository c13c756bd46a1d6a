//! Finds the object that a [`Resolved`] name refers to.

use trued_model::wire::content::Missing;

use super::process::{Process, unexpected_output};
use super::reader::{Kind, Object, ObjectReader};
use super::{MAX_PATH_LEN, QueryContext, QueryError, Resolved, Start, Step, Stop, is_hex};

/// Maximum number of commits that the `~N` and `^N` of one name pass.
const MAX_STEPS: u64 = 10_000;
const MAX_NESTED_TAGS: usize = 100;
const NOT_FOUND: Stop = Stop::NotFound(Missing::Name);

/// A commit and its tree.
pub(super) struct Root {
    pub(super) commit: String,
    pub(super) tree: String,
}

/// Returns the named object, or the one behind it if it is an annotated tag.
pub(super) async fn object(
    context: QueryContext<'_>,
    reader: &mut ObjectReader,
    name: &Resolved,
) -> Result<Object, Stop> {
    let found = unpeeled(context, reader, name).await?;
    peel(reader, found).await
}

/// Returns the named object, even if it is an annotated tag.
pub(super) async fn unpeeled(
    context: QueryContext<'_>,
    reader: &mut ObjectReader,
    name: &Resolved,
) -> Result<Object, Stop> {
    let start = match &name.start {
        Start::Ref(id) if context.is_id(id) => reader.info(id).await?,
        Start::Id(id) if context.is_id(id) => reader.find(id).await?,
        Start::Abbreviation(digits) if is_hex(digits) => expand(context, reader, digits).await?,
        _ => return Err(NOT_FOUND),
    };
    if name.steps.is_empty() {
        return Ok(start);
    }
    let start = peel(reader, start).await?;
    if start.kind != Kind::Commit {
        return Err(NOT_FOUND);
    }

    let mut id = start.id;
    let mut steps = 0;
    for step in &name.steps {
        let (count, parent) = match *step {
            Step::Parent(0) => continue,
            Step::Parent(number) => (1, number as usize - 1),
            Step::Ancestor(count) => (count, 0),
        };
        for _ in 0..count {
            steps += 1;
            if steps > MAX_STEPS {
                return Err(Stop::TooLarge("the revision goes back too far; use a commit's ID"));
            }
            id = reader.commit(&id).await?.parents.into_iter().nth(parent).ok_or(NOT_FOUND)?;
        }
    }
    Ok(reader.info(&id).await?)
}

pub(super) async fn commit(
    context: QueryContext<'_>,
    reader: &mut ObjectReader,
    name: &Resolved,
) -> Result<String, Stop> {
    let found = object(context, reader, name).await?;
    if found.kind == Kind::Commit { Ok(found.id) } else { Err(NOT_FOUND) }
}

pub(super) async fn optional_commit(
    context: QueryContext<'_>,
    reader: &mut ObjectReader,
    name: Option<&Resolved>,
) -> Result<Option<String>, Stop> {
    let Some(name) = name else { return Ok(None) };
    commit(context, reader, name).await.map(Some)
}

pub(super) async fn root(
    context: QueryContext<'_>,
    reader: &mut ObjectReader,
    name: &Resolved,
) -> Result<Root, Stop> {
    let commit = commit(context, reader, name).await?;
    let tree = reader.commit(&commit).await?.tree;
    Ok(Root { commit, tree })
}

pub(super) async fn tree(
    context: QueryContext<'_>,
    reader: &mut ObjectReader,
    name: &Resolved,
) -> Result<String, Stop> {
    let found = object(context, reader, name).await?;
    match found.kind {
        Kind::Tree => Ok(found.id),
        Kind::Commit => Ok(reader.commit(&found.id).await?.tree),
        Kind::Blob | Kind::Tag => Err(NOT_FOUND),
    }
}

async fn peel(reader: &mut ObjectReader, mut object: Object) -> Result<Object, Stop> {
    for _ in 0..MAX_NESTED_TAGS {
        if object.kind != Kind::Tag {
            return Ok(object);
        }
        let target = reader.tag_target(&object.id).await?;
        object = reader.info(&target).await?;
    }
    Err(Stop::TooLarge("the tag points to too many other tags"))
}

/// Returns the only commit that starts with `digits` and that a visible ref reaches. Other objects
/// must not affect the result: guessing short IDs would reveal what a force push removed.
async fn expand(
    context: QueryContext<'_>,
    reader: &mut ObjectReader,
    digits: &str,
) -> Result<Object, Stop> {
    let command = context.command("rev-parse", [format!("--disambiguate={digits}")]);
    let mut matches = Process::start(context, command)?;
    let mut commits = Vec::new();
    while let Some(id) = matches.next_text(b'\n').await? {
        let object = reader.info(&id).await?;
        if object.kind == Kind::Commit {
            commits.push(object);
        }
    }
    matches.finish().await?;

    if !commits.is_empty() {
        retain_reachable(context, &mut commits).await?;
    }
    commits.pop().filter(|_| commits.is_empty()).ok_or(NOT_FOUND)
}

/// Returns those of `ids` that are commits which a visible ref reaches.
pub(super) async fn reachable(
    context: QueryContext<'_>,
    mut reader: ObjectReader,
    ids: &[String],
) -> Result<Vec<String>, QueryError> {
    let ids: Vec<_> = ids.iter().filter(|id| context.is_id(id)).cloned().collect();
    let mut commits = reader.existing(&ids).await?;
    reader.finish().await?;
    commits.retain(|object| object.kind == Kind::Commit);
    if !commits.is_empty() {
        retain_reachable(context, &mut commits).await?;
    }
    Ok(commits.into_iter().map(|commit| commit.id).collect())
}

async fn retain_reachable(
    context: QueryContext<'_>,
    commits: &mut Vec<Object>,
) -> Result<(), QueryError> {
    let mut unreachable = Process::start(context, context.command("rev-list", ["--stdin"]))?;
    for commit in &*commits {
        unreachable.write(format!("{}\n", commit.id).as_bytes()).await?;
    }

    let command = context.command("for-each-ref", ["--format=%(objectname) %(symref) %(refname)"]);
    let mut refs = Process::start(context, command)?;
    while let Some(line) = refs.next_field(b'\n', MAX_PATH_LEN).await? {
        let fields: Vec<_> = line.split(|byte| *byte == b' ').collect();
        let &[id, target, name] = fields.as_slice() else {
            return Err(unexpected_output("for-each-ref"));
        };
        // The target of a symbolic ref is listed too, and may be hidden.
        if target.is_empty() && !context.hidden_refs.hides(name) {
            unreachable.write(&[b"^", id, b"\n"].concat()).await?;
        }
    }
    refs.finish().await?;

    unreachable.close_input();
    while let Some(id) = unreachable.next_text(b'\n').await? {
        commits.retain(|commit| commit.id != id);
        if commits.is_empty() {
            return Ok(());
        }
    }
    unreachable.finish().await
}
