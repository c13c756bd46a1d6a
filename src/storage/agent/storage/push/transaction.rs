//! Git's ref transaction, held open between `prepare` and `commit`.
//!
//! Git aborts when its stdin closes, so a crashed agent's locks disappear once git exits. The
//! caller has exclusive access to the refs, so any conflicting lock file is stale.
//!
//! Files are on disk before the commit renames them: git syncs each one or, for large transactions,
//! the file system is synced once. Git never syncs symbolic refs or directories, so this module
//! does that after the commit.

use crate::storage::objects::{exit_error, process_error};
use crate::storage::{disk, peer, sanitize};
use crate::store::ReplicaStore;
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{ChildStdin, ChildStdout};
use tokio_util::sync::CancellationToken;
use trued_git::{GitError, GitOutput, RunningGit};
use trued_model::checksum::RefTarget;
use trued_model::id::RepositoryId;
use trued_model::push::HEAD;
use trued_model::refname;
use trued_model::wire::push::{HUNG_DISK_TIMEOUT, RefCommand};
use trued_model::wire::{RpcError, RpcErrorCode};

/// Above this many written refs, the file system is synced once instead of each file. On a slow
/// disk, 10,000 files took half a minute and one `syncfs` took under a second. Smaller pushes avoid
/// `syncfs`, because it also waits for every unrelated write to the file system.
const SYNCFS_THRESHOLD: usize = 64;
/// Time allowed for git to abort a transaction.
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum bytes of output of `git symbolic-ref`.
const MAX_SYMBOLIC_REF_OUTPUT: usize = 64 * 1024;

/// The replica that a ref update applies to.
#[derive(Debug, Clone)]
pub(super) struct RefUpdateTarget {
    pub(super) id: RepositoryId,
    pub(super) repository: PathBuf,
    pub(super) lock: PathBuf,
}

/// A git process with a prepared transaction that awaits commit or abort.
#[derive(Debug)]
pub(super) struct RefTransaction {
    git: RunningGit,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
}

/// Whether `update-ref` can apply the command. Before git 2.46 it cannot write symbolic refs.
fn is_direct(command: &RefCommand) -> bool {
    !matches!(command.new, Some(RefTarget::Symbolic(_)))
}

/// Prepares the commands. Returns `None` if none of them needs `update-ref`.
pub(super) async fn prepare(
    store: &ReplicaStore,
    target: &RefUpdateTarget,
    commands: &[RefCommand],
    cancel: &CancellationToken,
) -> Result<Option<RefTransaction>, RpcError> {
    let direct: Vec<&RefCommand> = commands.iter().filter(|command| is_direct(command)).collect();
    if direct.is_empty() {
        return Ok(None);
    }
    match begin(store, target, &direct, cancel).await {
        Err(error) if error.message.contains(".lock': File exists") => {
            clear_locks(store, target).await?;
            begin(store, target, &direct, cancel).await.map(Some)
        }
        result => result.map(Some),
    }
}

/// Prepares and immediately commits the commands.
pub(super) async fn run(
    store: &ReplicaStore,
    target: &RefUpdateTarget,
    commands: &[RefCommand],
) -> Result<(), RpcError> {
    let never = CancellationToken::new();
    match prepare(store, target, commands, &never).await? {
        Some(transaction) => transaction.commit().await,
        None => Ok(()),
    }
}

/// Writes symbolic refs, including HEAD. Runs after the transaction, under the same lock.
pub(super) async fn write_symbolic_refs(
    store: &ReplicaStore,
    target: &RefUpdateTarget,
    commands: &[RefCommand],
) -> Result<(), RpcError> {
    for command in commands {
        let Some(RefTarget::Symbolic(to)) = &command.new else { continue };
        let name = OsString::from_vec(command.name.0.clone());
        let git = store
            .git
            .command(Some(&target.repository), vec!["symbolic-ref".into(), name, to.into()]);
        let never = CancellationToken::new();
        let output = git
            .inherit_lock(target.lock.clone())
            .run(b"", MAX_SYMBOLIC_REF_OUTPUT, HUNG_DISK_TIMEOUT, &never)
            .await;
        let output = output.map_err(|error| process_error(&error))?;
        if !output.ok() {
            return Err(exit_error(RpcErrorCode::Failed, &output));
        }
    }
    Ok(())
}

/// Removes and logs stale git lock files.
pub(super) async fn clear_locks(
    store: &ReplicaStore,
    target: &RefUpdateTarget,
) -> Result<(), RpcError> {
    let repository = target.repository.clone();
    let removed = disk::blocking(move || sanitize::remove_stale_locks(&repository)).await?;
    for path in &removed {
        tracing::warn!(repository.id = target.id.0, path, "removed stale git lock file");
    }
    store.inventory.record_removed_locks(removed.len());
    Ok(())
}

async fn begin(
    store: &ReplicaStore,
    target: &RefUpdateTarget,
    commands: &[&RefCommand],
    cancel: &CancellationToken,
) -> Result<RefTransaction, RpcError> {
    // Deletions write only `packed-refs`, however many there are.
    let written = commands.iter().filter(|command| command.new.is_some()).count();
    let use_syncfs = written > SYNCFS_THRESHOLD;
    // A conflicting lock file is stale, so waiting for it is pointless.
    let no_lock_wait = ["-c", "core.filesRefLockTimeout=0", "-c", "core.packedRefsTimeout=0"];
    let unsynced: &[&str] = if use_syncfs { &["-c", "core.fsync=none"] } else { &[] };
    let verb = ["update-ref", "--no-deref", "--stdin", "-z"];
    let arguments = no_lock_wait.iter().chain(unsynced).chain(&verb).map(OsString::from).collect();

    let command = store.git.command(Some(&target.repository), arguments);
    let mut git =
        command.inherit_lock(target.lock.clone()).spawn().map_err(|error| process_error(&error))?;
    let (Some(stdin), Some(stdout)) = (git.stdin.take(), git.stdout.take()) else {
        return Err(process_error(&GitError::Start(std::io::Error::other("git has no pipes"))));
    };
    let mut transaction = RefTransaction { git, stdin, stdout: BufReader::new(stdout) };

    let input = format_input(commands);
    let exchange = transaction.send_and_expect(&input, "prepare: ok");
    let acknowledged = tokio::select! {
        biased;
        () = cancel.cancelled() => Err(peer::cancelled()),
        result = tokio::time::timeout(HUNG_DISK_TIMEOUT, exchange) => {
            result.map_err(|_| process_error(&GitError::TimedOut))
        }
    };

    let synced = match acknowledged {
        Ok(true) if use_syncfs => sync_file_system(&target.repository).await.map(|()| true),
        acknowledged => acknowledged,
    };
    match synced {
        Ok(true) => Ok(transaction),
        Ok(false) => Err(transaction.into_error().await),
        Err(failure) => {
            transaction.terminate(store, target).await;
            Err(failure)
        }
    }
}

async fn sync_file_system(path: &Path) -> Result<(), RpcError> {
    let path = path.to_path_buf();
    disk::blocking(move || {
        let synced =
            std::fs::File::open(&path).and_then(|directory| Ok(rustix::fs::syncfs(directory)?));
        synced.map_err(|error| disk::io_error("cannot sync the file system of", &path, &error))
    })
    .await
}

impl RefTransaction {
    /// Commits the transaction. On error it may be partially applied. This cannot be cancelled; a
    /// fence waits for it.
    pub(super) async fn commit(mut self) -> Result<(), RpcError> {
        let exchange = self.send_and_expect(b"commit\0", "commit: ok");
        match tokio::time::timeout(HUNG_DISK_TIMEOUT, exchange).await {
            Ok(true) => {}
            Ok(false) => return Err(self.into_error().await),
            Err(_) => {
                self.git.terminate().await;
                return Err(process_error(&GitError::TimedOut));
            }
        }
        let output = self.wait_for_exit(HUNG_DISK_TIMEOUT).await?;
        if output.ok() { Ok(()) } else { Err(exit_error(RpcErrorCode::Failed, &output)) }
    }

    /// Aborts the transaction and waits for git to exit.
    pub(super) async fn abort(mut self, store: &ReplicaStore, target: &RefUpdateTarget) {
        let aborted =
            tokio::time::timeout(ABORT_TIMEOUT, self.send_and_expect(b"abort\0", "abort: ok"))
                .await;
        if aborted.unwrap_or(false) && self.wait_for_exit(ABORT_TIMEOUT).await.is_ok() {
            return;
        }
        if let Err(error) = clear_locks(store, target).await {
            tracing::warn!(repository.id = target.id.0, %error, "cannot remove git lock files");
        }
    }

    /// Terminates git and removes its lock files.
    async fn terminate(self, store: &ReplicaStore, target: &RefUpdateTarget) {
        drop(self.stdin);
        self.git.terminate().await;
        if let Err(error) = clear_locks(store, target).await {
            tracing::warn!(repository.id = target.id.0, %error, "cannot remove git lock files");
        }
    }

    /// Sends input and reads until the acknowledgement line. Returns `false` if git exits first.
    async fn send_and_expect(&mut self, input: &[u8], acknowledgement: &str) -> bool {
        // A write fails if git has exited. Its exit status carries the reason.
        let _ = self.stdin.write_all(input).await;
        let _ = self.stdin.flush().await;
        let mut line = String::new();
        while matches!(self.stdout.read_line(&mut line).await, Ok(1..)) {
            if line.trim_end() == acknowledgement {
                return true;
            }
            line.clear();
        }
        false
    }

    async fn into_error(self) -> RpcError {
        match self.wait_for_exit(ABORT_TIMEOUT).await {
            Ok(output) => exit_error(RpcErrorCode::Rejected, &output),
            Err(error) => error,
        }
    }

    async fn wait_for_exit(self, timeout: Duration) -> Result<GitOutput, RpcError> {
        drop(self.stdin);
        let never = CancellationToken::new();
        self.git.finish(timeout, &never).await.map_err(|error| process_error(&error))
    }
}

/// Builds the input for `update-ref --stdin -z`, up to and including `prepare`.
fn format_input(commands: &[&RefCommand]) -> Vec<u8> {
    let mut text = b"start\0".to_vec();
    for command in commands {
        let name = &command.name.0[..];
        // Git does not compare the old values of symbolic refs. The lock holder has done that.
        let old = match &command.old {
            Some(RefTarget::Object(oid)) => oid.as_bytes(),
            _ => b"",
        };
        match (&command.old, &command.new) {
            (None, Some(RefTarget::Object(new))) if name != HEAD => {
                append_command(&mut text, b"create ", &[name, new.as_bytes()]);
            }
            (_, Some(RefTarget::Object(new))) => {
                append_command(&mut text, b"update ", &[name, new.as_bytes(), old]);
            }
            _ => append_command(&mut text, b"delete ", &[name, old]),
        }
    }
    text.extend_from_slice(b"prepare\0");
    text
}

fn append_command(text: &mut Vec<u8>, verb: &[u8], fields: &[&[u8]]) {
    text.extend_from_slice(verb);
    for field in fields {
        text.extend_from_slice(field);
        text.push(0);
    }
}

/// Syncs the files and directories that git does not sync for these commands.
pub(super) fn sync(repository: &Path, commands: &[RefCommand]) -> Result<(), RpcError> {
    for path in unsynced_paths(repository, commands) {
        // Git removes empty directories.
        if path.exists() {
            disk::sync(&path)?;
        }
    }
    // `HEAD` and `packed-refs` are in the top directory.
    if commands.iter().any(|command| command.name.0 == HEAD || command.new.is_none()) {
        disk::sync_directory(repository)?;
    }
    Ok(())
}

/// Returns the symbolic refs that the commands write, then the modified directories, deepest first.
fn unsynced_paths(repository: &Path, commands: &[RefCommand]) -> Vec<PathBuf> {
    let path = |name: &[u8]| repository.join(OsStr::from_bytes(name));
    let symbolic = commands.iter().filter(|command| !is_direct(command));
    let mut paths: Vec<PathBuf> = symbolic.map(|command| path(&command.name.0)).collect();
    let ancestors = commands.iter().flat_map(|command| refname::ancestors(&command.name.0));
    let directories: BTreeSet<PathBuf> = ancestors.map(path).collect();
    paths.extend(directories.into_iter().rev());
    paths
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::wire::push::RefName;

    #[test]
    fn syncs_symbolic_refs_before_their_directories() {
        let command =
            |name: &str, new| RefCommand { name: RefName(name.into()), old: None, new: Some(new) };
        let to = || RefTarget::Symbolic("refs/heads/a/b".to_owned());
        let commands = [
            command("refs/heads/a/b", RefTarget::Object("1".repeat(40))),
            command("refs/heads/same", to()),
            command("HEAD", to()),
        ];
        let paths = unsynced_paths(Path::new("r"), &commands);
        let expected = ["r/refs/heads/same", "r/HEAD", "r/refs/heads/a", "r/refs/heads", "r/refs"];
        assert_eq!(paths, expected.map(PathBuf::from));
    }
}
