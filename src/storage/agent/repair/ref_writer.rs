//! Writes refs: all at once for a staged replica, or as a diff for one that may have readers.

use crate::disk;
use crate::replica::git::GitContext;
use crate::replica::loose_refs;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::Write as _;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::Path;
use trued_git::refs::{RefEntry, RefSnapshot};
use trued_model::checksum::RefTarget;
use trued_model::fleet::ObjectFormat;
use trued_model::wire::{RpcError, RpcErrorCode};
use trued_pack::connectivity::PeeledTags;

/// Maximum commands per transaction, which limits how long git holds its locks.
const MAX_TRANSACTION_SIZE: usize = 10_000;
/// Above this many updates, refs are written to `packed-refs` instead of individually.
const BULK_THRESHOLD: usize = 500;

/// Writes HEAD and all refs of a staged replica, using a single `packed-refs` file for direct refs.
/// The caller must check that the objects exist, and sync the repository.
pub(super) async fn write_initial(
    context: GitContext<'_>,
    refs: &RefSnapshot,
    format: ObjectFormat,
) -> Result<(), RpcError> {
    // Branches point to commits, so git has nothing to peel. It looks up each one's type until
    // `packed-refs` says so, which matters only if there are many.
    let may_need_peeling = refs.list.len() > BULK_THRESHOLD
        || refs
            .list
            .iter()
            .any(|(name, target)| !is_symbolic(target) && !name.starts_with(b"refs/heads/"));

    let repository = context.repository.to_path_buf();
    let desired = refs.clone();
    disk::blocking(move || {
        clear_loose_refs(&repository)?;
        write_fresh(&repository, &desired, None)?;
        if may_need_peeling { Ok(()) } else { check_written(&repository, &desired, format) }
    })
    .await?;
    if !may_need_peeling {
        return Ok(());
    }

    let arguments = ["pack-refs", "--all"].map(OsString::from).to_vec();
    context.run_checked(arguments, b"", RpcErrorCode::Corrupt).await?;
    let repository = context.repository.to_path_buf();
    let desired = refs.clone();
    disk::blocking(move || check_written(&repository, &desired, format)).await
}

/// Like [`write_initial`], for a staged replica without loose refs and a caller that has peeled
/// every tag. Blocks.
pub(super) fn write_peeled(
    repository: &Path,
    refs: &RefSnapshot,
    peeled: &PeeledTags,
    format: ObjectFormat,
) -> Result<(), RpcError> {
    write_fresh(repository, refs, Some(peeled))?;
    check_written(repository, refs, format)
}

fn check_written(
    repository: &Path,
    desired: &RefSnapshot,
    format: ObjectFormat,
) -> Result<(), RpcError> {
    if RefSnapshot::read(repository, format)? == *desired {
        return Ok(());
    }
    Err(RpcError::new(RpcErrorCode::Failed, "the written refs do not match the requested refs"))
}

/// Removes the refs that an earlier attempt may have left.
pub(super) fn clear_loose_refs(repository: &Path) -> Result<(), RpcError> {
    // There usually are none, and listing directories costs far less than creating them again.
    let count = |directory: &str| fs::read_dir(repository.join(directory)).map(Iterator::count);
    if matches!(["refs", "refs/heads", "refs/tags"].map(count), [Ok(2), Ok(0), Ok(0)]) {
        return Ok(());
    }
    disk::remove_tree(&repository.join("refs"))?;
    for directory in ["refs/heads", "refs/tags"] {
        let directory = repository.join(directory);
        fs::create_dir_all(&directory)
            .map_err(|error| disk::io_error("cannot create", &directory, &error))?;
    }
    Ok(())
}

fn write_fresh(
    repository: &Path,
    refs: &RefSnapshot,
    peeled: Option<&PeeledTags>,
) -> Result<(), RpcError> {
    for (name, target) in &refs.list {
        if let RefTarget::Symbolic(to) = target {
            write_symbolic(repository, name, to)?;
        }
    }
    let text = format_packed_refs(refs.list.iter().map(|(name, target)| (name, target)), peeled);
    write(&repository.join("packed-refs"), &text)?;

    let head = match &refs.head {
        RefTarget::Object(oid) => format!("{oid}\n"),
        RefTarget::Symbolic(to) => format!("ref: {to}\n"),
    };
    // HEAD is usually right already, and ext4 starts writeback at once for a file that is replaced.
    let path = repository.join("HEAD");
    if fs::read(&path).is_ok_and(|current| current == head.as_bytes()) {
        return Ok(());
    }
    write(&path, head.as_bytes())
}

fn write_symbolic(repository: &Path, name: &[u8], to: &str) -> Result<(), RpcError> {
    let path = repository.join(OsStr::from_bytes(name));
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)
            .map_err(|error| disk::io_error("cannot create", parent, &error))?;
    }
    write(&path, format!("ref: {to}\n").as_bytes())
}

fn write(path: &Path, content: &[u8]) -> Result<(), RpcError> {
    fs::write(path, content).map_err(|error| disk::io_error("cannot write", path, &error))
}

/// The changes that turn one ref list into another.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct RefDiff {
    /// Refs to delete, including those that change between direct and symbolic.
    deletions: Vec<Vec<u8>>,
    /// Direct refs to create or update.
    updates: Vec<(Vec<u8>, String)>,
    /// Symbolic refs to create or update.
    symbolic: Vec<(Vec<u8>, String)>,
    /// The new HEAD, if it differs.
    head: Option<RefTarget>,
}

impl RefDiff {
    /// Computes the diff from the current refs to the desired ones.
    pub(super) fn between(current: &RefSnapshot, desired: &RefSnapshot) -> Self {
        let old: BTreeMap<&[u8], &RefTarget> = by_name(&current.list);
        let new: BTreeMap<&[u8], &RefTarget> = by_name(&desired.list);
        let mut diff = Self::default();
        for (name, target) in &old {
            let same_kind =
                new.get(name).is_some_and(|desired| is_symbolic(desired) == is_symbolic(target));
            if !same_kind {
                diff.deletions.push(name.to_vec());
            }
        }
        for (name, target) in new.iter().filter(|(name, target)| old.get(*name) != Some(*target)) {
            match target {
                RefTarget::Object(oid) => diff.updates.push((name.to_vec(), oid.clone())),
                RefTarget::Symbolic(to) => diff.symbolic.push((name.to_vec(), to.clone())),
            }
        }
        diff.head = (current.head != desired.head).then(|| desired.head.clone());
        diff
    }

    /// Returns the number of refs created, updated or deleted. A ref that changes kind counts once.
    pub(super) fn count(&self) -> i64 {
        let changed: BTreeSet<&Vec<u8>> = self
            .deletions
            .iter()
            .chain(self.updates.iter().map(|(name, _)| name))
            .chain(self.symbolic.iter().map(|(name, _)| name))
            .collect();
        i64::try_from(changed.len()).unwrap_or(i64::MAX) + i64::from(self.head.is_some())
    }

    /// Applies the diff. Deletions run first, in separate transactions, because `a` must be gone
    /// before `a/b` can exist.
    pub(super) async fn apply(
        &self,
        context: GitContext<'_>,
        format: ObjectFormat,
    ) -> Result<(), RpcError> {
        for batch in self.deletions.chunks(MAX_TRANSACTION_SIZE) {
            let mut input = Vec::new();
            for name in batch {
                append_command(&mut input, b"delete ", name, &[b""]);
            }
            run_update_ref(context, &input).await?;
        }

        self.update(context, format).await?;
        for (name, to) in &self.symbolic {
            set_symbolic_ref(context, name, to).await?;
        }

        match &self.head {
            Some(RefTarget::Symbolic(to)) => set_symbolic_ref(context, b"HEAD", to).await?,
            Some(RefTarget::Object(oid)) => {
                let mut input = Vec::new();
                append_command(&mut input, b"update ", b"HEAD", &[oid.as_bytes(), b""]);
                run_update_ref(context, &input).await?;
            }
            None => {}
        }
        sync_refs(context).await
    }

    /// Creates and updates direct refs. Large batches go into a new `packed-refs`, because syncing
    /// 12,000 files takes a minute on a slow disk.
    async fn update(&self, context: GitContext<'_>, format: ObjectFormat) -> Result<(), RpcError> {
        if self.updates.len() > BULK_THRESHOLD {
            let repository = context.repository.to_path_buf();
            let updates = self.updates.clone();
            disk::blocking(move || rewrite_packed_refs(&repository, &updates, format)).await?;
            return loose_refs::pack_refs(context).await;
        }
        let mut input = Vec::new();
        for (name, oid) in &self.updates {
            append_command(&mut input, b"update ", name, &[oid.as_bytes(), b""]);
        }
        run_update_ref(context, &input).await
    }
}

/// Syncs symbolic refs, including HEAD, and the ref directories. Git syncs only direct refs.
async fn sync_refs(context: GitContext<'_>) -> Result<(), RpcError> {
    let repository = context.repository.to_path_buf();
    disk::blocking(move || {
        disk::remove_empty_ref_directories(&repository);
        disk::sync_tree(&repository.join("refs"))?;
        disk::sync(&repository.join("HEAD"))?;
        disk::sync(&repository)
    })
    .await
}

fn by_name(list: &[RefEntry]) -> BTreeMap<&[u8], &RefTarget> {
    list.iter().map(|(name, target)| (name.as_slice(), target)).collect()
}

const fn is_symbolic(target: &RefTarget) -> bool {
    matches!(target, RefTarget::Symbolic(_))
}

/// Appends one command for `update-ref --stdin -z`. An empty old value skips the comparison, which
/// is safe because the caller holds the lock.
fn append_command(input: &mut Vec<u8>, verb: &[u8], name: &[u8], values: &[&[u8]]) {
    input.extend_from_slice(verb);
    input.extend_from_slice(name);
    input.push(0);
    for value in values {
        input.extend_from_slice(value);
        input.push(0);
    }
}

async fn run_update_ref(context: GitContext<'_>, input: &[u8]) -> Result<(), RpcError> {
    let arguments = ["update-ref", "--no-deref", "--stdin", "-z"].map(OsString::from).to_vec();
    context.run_checked(arguments, input, RpcErrorCode::Corrupt).await
}

/// Writes all direct refs to `packed-refs` as git would (lock, sync, rename), then deletes the
/// loose files that would shadow the updates.
fn rewrite_packed_refs(
    repository: &Path,
    updates: &[(Vec<u8>, String)],
    format: ObjectFormat,
) -> Result<(), RpcError> {
    let mut all: BTreeMap<Vec<u8>, RefTarget> =
        RefSnapshot::read(repository, format)?.list.into_iter().collect();
    all.extend(updates.iter().map(|(name, oid)| (name.clone(), RefTarget::Object(oid.clone()))));

    let lock = repository.join("packed-refs.lock");
    let replace = || -> std::io::Result<()> {
        let mut file = fs::File::create_new(&lock)?;
        file.write_all(&format_packed_refs(all.iter(), None))?;
        file.sync_all()?;
        fs::rename(&lock, repository.join("packed-refs"))
    };
    replace().map_err(|error| disk::io_error("cannot write", &lock, &error))?;
    disk::sync(repository)?;

    for (name, _) in updates {
        let loose = repository.join(OsStr::from_bytes(name));
        if fs::symlink_metadata(&loose).is_ok_and(|metadata| !metadata.is_dir()) {
            fs::remove_file(&loose)
                .map_err(|error| disk::io_error("cannot remove", &loose, &error))?;
        }
    }
    Ok(())
}

/// Formats `packed-refs`. Without `peeled`, the header tells git to peel refs itself.
fn format_packed_refs<'a>(
    refs: impl Iterator<Item = (&'a Vec<u8>, &'a RefTarget)>,
    peeled: Option<&PeeledTags>,
) -> Vec<u8> {
    let traits = if peeled.is_some() { "peeled fully-peeled sorted" } else { "sorted" };
    let mut text = format!("# pack-refs with: {traits} \n").into_bytes();
    for (name, target) in refs {
        if let RefTarget::Object(oid) = target {
            text.extend_from_slice(oid.as_bytes());
            text.push(b' ');
            text.extend_from_slice(name);
            text.push(b'\n');
            if let Some(object) = peeled.and_then(|peeled| peeled.get(oid)) {
                text.push(b'^');
                text.extend_from_slice(object.as_bytes());
                text.push(b'\n');
            }
        }
    }
    text
}

async fn set_symbolic_ref(context: GitContext<'_>, name: &[u8], to: &str) -> Result<(), RpcError> {
    let arguments = vec!["symbolic-ref".into(), OsString::from_vec(name.to_vec()), to.into()];
    context.run_checked(arguments, b"", RpcErrorCode::Corrupt).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(lines: &[(&str, &str)]) -> RefSnapshot {
        let lines: Vec<String> = lines.iter().map(|(to, name)| format!("{to} {name}")).collect();
        RefSnapshot::parse(
            format!("HEAD ref:refs/heads/main\n{}\n", lines.join("\n")).as_bytes(),
            ObjectFormat::Sha1,
        )
        .unwrap()
    }

    #[test]
    fn kind_change_is_deleted_first_and_counted_once() {
        let one = "1".repeat(40);
        let two = "2".repeat(40);
        let current = list(&[
            (&one, "refs/heads/a"),
            (&one, "refs/heads/same"),
            ("ref:refs/heads/a", "refs/x/s"),
        ]);
        let desired =
            list(&[(&two, "refs/heads/a/b"), (&one, "refs/heads/same"), (&two, "refs/x/s")]);
        let diff = RefDiff::between(&current, &desired);
        assert_eq!(diff.deletions, [b"refs/heads/a".to_vec(), b"refs/x/s".to_vec()]);
        assert_eq!(diff.updates.len(), 2);
        assert_eq!(diff.count(), 3);
        assert_eq!(RefDiff::between(&current, &current), RefDiff::default());
    }
}
