//! Reads a small file without git, through the [pack checker](crate::replica::pack_checker).
//!
//! This is the most frequent query. One request takes half the time of the general reader's one for
//! each object on the path.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use trued_git::UsageMeter;
use trued_model::ByteSize;
use trued_model::wire::content::{Answer, FileMode, GitBytes, ObjectQuery, TreeEntry};
use trued_pack::{BlobMode, MAX_FILE_BYTES};

use super::budget::Budget;
use super::{Answered, QueryContext, Resolved, Start, components};

/// Returns `None` if git must answer.
pub(super) async fn answer(
    context: QueryContext<'_>,
    query: &ObjectQuery<Resolved>,
) -> Option<Answered> {
    let ObjectQuery::Path { commit: name, path, max_size, .. } = query else { return None };
    let (Start::Ref(commit) | Start::Id(commit)) = &name.start else { return None };
    let path = components(&path.0)?.join(&b'/');
    if !name.steps.is_empty() || path.is_empty() {
        return None;
    }

    let checker = Arc::clone(&context.store.pack_checker);
    let permit = checker.try_admit_read()?;
    let max_size = max_size.as_usize().min(MAX_FILE_BYTES);
    let mut memory = context.account.empty();
    memory.grow_to(max_size).ok()?;
    let meter = UsageMeter::current().unwrap_or_default();
    let repository = context.repository.to_owned();
    let format = context.format;
    let read = {
        let commit = commit.clone();
        let path = path.clone();
        // The thread owns the permit and the memory, because it outlives a cancelled query.
        move || {
            let file = checker.read_file(&repository, format, commit, path, max_size, &meter);
            drop(permit);
            (file, memory)
        }
    };
    let (file, memory) = trued_runtime::blocking::run(read).await.ok()?;
    let file = file?;
    // A slow client holds only the file's real size.
    drop(memory);
    let mut budget = Budget::new(context.account);
    budget.add_data(file.content.len()).ok()?;

    let mode = match file.mode {
        BlobMode::File => FileMode::File,
        BlobMode::Executable => FileMode::Executable,
        BlobMode::Symlink => FileMode::Symlink,
    };
    let size = Some(ByteSize::from_usize(file.content.len()));
    let entry = TreeEntry { path: GitBytes(path), mode, id: file.id, size };
    let answer =
        Answer::File { commit: commit.clone(), entry, has_data: true, submodule_url: None };
    let block = (!file.content.is_empty()).then(|| Ok(Bytes::from(file.content)));
    Some(Answered { answer, data: budget.attach(stream::iter(block).boxed()) })
}
