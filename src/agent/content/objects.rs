//! Questions about objects that only git can answer, and fetching those that are missing.

use super::peer::Peer;
use super::{disk, packs};
use crate::agent::git::{Git, GitCommand, GitError, GitOutput};
use crate::model::fleet::ObjectFormat;
use crate::model::id::RepositoryId;
use crate::model::wire::{Refusal, RefusalCode};
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_util::sync::CancellationToken;

/// The longest that a git may take; work that is stuck is ended by whoever waits for it. What is done at once for most
/// repositories takes hours for the largest: a question about each of two million references, a commit-graph.
pub(super) const LONG: Duration = Duration::from_hours(12);
/// Objects asked for in one fetch.
const BATCH: usize = 10_000;

/// Which git, where, and until when.
#[derive(Clone, Copy)]
pub(super) struct At<'a> {
    pub(super) git: &'a Git,
    pub(super) repository: &'a Path,
    /// The lock file that gits which change something inherit.
    pub(super) lock: Option<&'a Path>,
    pub(super) cancel: &'a CancellationToken,
    /// Hears how long a git has computed, where somebody looks whether anything moves.
    pub(super) told: Option<&'a (dyn Fn(Duration) + Send + Sync)>,
}

impl At<'_> {
    /// Runs git with this input; an exit code other than 0 is an answer.
    pub(super) async fn ask(
        &self,
        arguments: &[&str],
        input: &[u8],
        most: usize,
    ) -> Result<GitOutput, Refusal> {
        self.run(arguments.iter().map(OsString::from).collect(), input, most).await
    }

    /// Runs git; an exit code other than 0 is `code` with git's words.
    pub(super) async fn demand(
        &self,
        arguments: Vec<OsString>,
        input: &[u8],
        code: RefusalCode,
    ) -> Result<(), Refusal> {
        let answer = self.run(arguments, input, 64 * 1024).await?;
        if answer.ok() { Ok(()) } else { Err(refused(code, &answer)) }
    }

    async fn run(&self, arguments: Vec<OsString>, input: &[u8], most: usize) -> Result<GitOutput, Refusal> {
        let mut command = self.git.command(Some(self.repository), arguments);
        if let Some(lock) = self.lock {
            command = command.holding(lock.to_path_buf());
        }
        self.end_of(command, input, most).await
    }

    async fn end_of(&self, command: GitCommand, input: &[u8], most: usize) -> Result<GitOutput, Refusal> {
        let git = command.spawn().map_err(|error| broken(&error))?;
        let ended = match self.told {
            Some(told) => git.finish_telling(input, most, LONG, self.cancel, told).await,
            None => git.converse(input, most, LONG, self.cancel).await,
        };
        ended.map_err(|error| broken(&error))
    }
}

/// A refusal with git's words; a full disk is told apart, and so is a git that was killed or starved: a whole copy would
/// pass for a damaged one wherever memory or descriptors are short.
pub(super) fn refused(code: RefusalCode, answer: &GitOutput) -> Refusal {
    let code = if answer.met_a_full_disk() {
        RefusalCode::DiskFull
    } else if answer.was_starved() {
        RefusalCode::Failed
    } else {
        code
    };
    Refusal::new(code, answer.words())
}

/// A refusal for a git that did not end by itself.
pub(super) fn broken(error: &GitError) -> Refusal {
    let code = match error {
        GitError::Cancelled => RefusalCode::Cancelled,
        _ => RefusalCode::Failed,
    };
    let source = std::error::Error::source(error).map(|source| format!(": {source}")).unwrap_or_default();
    Refusal::new(code, format!("{error}{source}"))
}

/// Which of these objects are not there. One process; objects are looked up, not opened.
pub(super) async fn missing(at: At<'_>, oids: &[String]) -> Result<Vec<String>, Refusal> {
    if oids.is_empty() {
        return Ok(Vec::new());
    }
    let most = oids.iter().map(|oid| oid.len() + 16).sum();
    let answer = at.ask(&["cat-file", "--batch-check=%(objectname)"], lines(oids).as_bytes(), most).await?;
    if !answer.ok() {
        return Err(refused(RefusalCode::Damaged, &answer));
    }
    let text = String::from_utf8_lossy(&answer.stdout);
    let gone = text.lines().filter_map(|line| line.strip_suffix(" missing").map(str::to_owned));
    Ok(gone.collect())
}

/// Walks everything that these objects lead to: all of it must be there.
pub(super) async fn connected(at: At<'_>, tips: &[String]) -> Result<(), Refusal> {
    // A commit-graph could answer for commits that are gone.
    let arguments = ["-c", "core.commitGraph=false", "rev-list", "--objects", "--stdin", "--quiet"];
    let answer = at.run(arguments.map(OsString::from).to_vec(), lines(tips).as_bytes(), 1 << 20).await?;
    if answer.ok() { Ok(()) } else { Err(refused(RefusalCode::Damaged, &answer)) }
}

/// Verifies the checksum of every pack, index and loose object, and deletes corrupt derived files.
pub(super) async fn verify_files(at: At<'_>, format: ObjectFormat) -> Result<(), Refusal> {
    let path = at.repository.to_path_buf();
    let objects = disk::blocking(move || packs::check_copied(&path, format)).await?;
    let loose: Vec<String> = objects.loose_paths().cloned().collect();
    loose_are_whole(at, &loose).await
}

/// Reads these loose objects to their ends, where their own check sums stand. `files` are paths like `objects/ab/…`.
async fn loose_are_whole(at: At<'_>, files: &[String]) -> Result<(), Refusal> {
    if files.is_empty() {
        return Ok(());
    }
    let oids: Vec<String> =
        files.iter().map(|file| file.trim_start_matches("objects/").replacen('/', "", 1)).collect();
    let arguments = ["cat-file", "--batch", "--buffer"].map(OsString::from).to_vec();
    let mut git = at.git.command(Some(at.repository), arguments).spawn().map_err(|error| broken(&error))?;
    let (stdin, stdout) = (git.stdin.take(), git.stdout.take());
    let text = lines(&oids);
    let feed = async {
        if let Some(mut stdin) = stdin {
            let _ = stdin.write_all(text.as_bytes()).await;
            let _ = stdin.shutdown().await;
        }
    };
    let drain = async {
        let mut buffer = vec![0; 64 * 1024];
        if let Some(mut stdout) = stdout {
            while let Ok(1..) = stdout.read(&mut buffer).await {}
        }
    };
    tokio::select! {
        _ = async { tokio::join!(feed, drain) } => {}
        () = at.cancel.cancelled() => {}
    }
    let answer = git.finish(LONG, at.cancel).await.map_err(|error| broken(&error))?;
    if answer.ok() && answer.stderr.is_empty() { Ok(()) } else { Err(refused(RefusalCode::Damaged, &answer)) }
}

/// Fetches objects (and what they lead to) from a peer. No reference is touched.
///
/// `SourceFailed` means only that the transfer failed. Callers verify both ends to find the cause.
pub(super) async fn fetch(
    at: At<'_>,
    peer: &Peer<'_>,
    id: RepositoryId,
    oids: &[String],
) -> Result<(), Refusal> {
    let fixed = [
        "fetch",
        "--quiet",
        "--no-write-fetch-head",
        "--no-auto-maintenance",
        "--no-tags",
        "--no-prune",
        "--no-recurse-submodules",
        "--refmap=",
        "--stdin",
        "--end-of-options",
    ];
    for batch in oids.chunks(BATCH) {
        let mut arguments: Vec<OsString> = fixed.map(OsString::from).to_vec();
        arguments.push(peer.git_url(id).into());
        let mut command = at.git.command(Some(at.repository), arguments);
        command = command.setting("http.extraHeader", peer.grant_line());
        if let Some(line) = Peer::trace_line() {
            command = command.setting("http.extraHeader", line);
        }
        if let Some(lock) = at.lock {
            command = command.holding(lock.to_path_buf());
        }
        let answer = at.end_of(command, lines(batch).as_bytes(), 1 << 20).await?;
        if !answer.ok() {
            let error = refused(RefusalCode::SourceFailed, &answer);
            let message = format!("fetching objects from {}: {}", peer.name(), error.message);
            return Err(Refusal::new(error.code, message));
        }
    }
    Ok(())
}

/// One on each line.
pub(super) fn lines(oids: &[String]) -> String {
    let mut text = String::with_capacity(oids.len() * 65);
    for oid in oids {
        text.push_str(oid);
        text.push('\n');
    }
    text
}

/// Packs loose references and notes what tags peel to.
pub(super) async fn pack_references(at: At<'_>) -> Result<(), Refusal> {
    let arguments = ["pack-refs", "--all"].map(OsString::from).to_vec();
    at.demand(arguments, b"", RefusalCode::Damaged).await?;
    let repository = at.repository.to_path_buf();
    disk::blocking(move || {
        disk::sync_tree(&repository.join("refs"))?;
        disk::sync_directory(&repository)
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed(stderr: &str) -> RefusalCode {
        let stderr = stderr.to_owned();
        refused(
            RefusalCode::SourceFailed,
            &GitOutput { code: Some(128), signal: None, stdout: vec![], stderr },
        )
        .code
    }

    #[test]
    fn a_full_disk_of_the_source_is_not_the_one_here() {
        // As git 2.47 says it; the far side's lines end with spaces.
        let full = "fatal: unable to write loose object file: No space left on device";
        assert_eq!(failed(&format!("{full}\nfatal: unpack-objects failed\n")), RefusalCode::DiskFull);
        assert_eq!(failed(&format!("remote: {full}        \n")), RefusalCode::SourceFailed);
    }

    #[test]
    fn a_source_without_memory_says_nothing_about_this_machine_nor_about_the_copy_here() {
        let starved = "fatal: Out of memory, malloc failed\n";
        let broken_off = "remote: aborting due to possible repository corruption on the remote side.\n\
                          fatal: protocol error: bad pack header\n";
        assert_eq!(failed(&format!("remote: {starved}{broken_off}")), RefusalCode::SourceFailed);
        assert_eq!(failed("fatal: remote error: Too many open files\n"), RefusalCode::SourceFailed);
        assert_eq!(failed(&format!("remote: Counting objects: 3\r{starved}")), RefusalCode::Failed);
        assert_eq!(
            failed("fatal: bad object 12ab\n"),
            RefusalCode::SourceFailed,
            "git's message is not evidence"
        );
    }
}
