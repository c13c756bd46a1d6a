//! Runs git in a replica, and converts its failures to errors.

use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use trued_git::{Git, GitCommand, GitError, GitOutput};
use trued_model::humanize::error_chain;
use trued_model::wire::{RpcError, RpcErrorCode};

/// Upper limit for one git command; callers cancel stalled work earlier. On the largest
/// repositories, checking two million refs or writing a commit-graph takes hours.
pub(crate) const GIT_TIMEOUT: Duration = Duration::from_hours(12);
/// Maximum bytes of output from a command whose output is not used.
const MAX_UNUSED_OUTPUT: usize = 64 * 1024;
/// The same limit for `rev-list` and `fetch`.
pub(crate) const MAX_WALK_OUTPUT: usize = 1024 * 1024;
/// Length of a SHA-256 object ID and a newline.
const MAX_OID_LINE_LEN: usize = 65;

/// The repository, lock and cancellation token with which git commands run.
#[derive(Clone, Copy)]
pub(crate) struct GitContext<'a> {
    pub(crate) git: &'a Git,
    pub(crate) repository: &'a Path,
    /// Lock file inherited by git processes that modify the repository.
    pub(crate) lock: Option<&'a Path>,
    pub(crate) cancel: &'a CancellationToken,
    /// Receives git's CPU time, for callers that watch for stalls.
    pub(crate) on_progress: Option<&'a (dyn Fn(Duration) + Send + Sync)>,
}

impl GitContext<'_> {
    /// Runs git with this input. A non-zero exit code is not an error.
    pub(crate) async fn output(
        &self,
        arguments: &[&str],
        input: &[u8],
        max_output: usize,
    ) -> Result<GitOutput, RpcError> {
        self.run(arguments.iter().map(OsString::from).collect(), input, max_output).await
    }

    /// Runs git and maps a non-zero exit code to `code` with git's message.
    pub(crate) async fn run_checked(
        &self,
        arguments: Vec<OsString>,
        input: &[u8],
        code: RpcErrorCode,
    ) -> Result<(), RpcError> {
        let output = self.run(arguments, input, MAX_UNUSED_OUTPUT).await?;
        if output.ok() { Ok(()) } else { Err(exit_error(code, &output)) }
    }

    async fn run(
        &self,
        arguments: Vec<OsString>,
        input: &[u8],
        max_output: usize,
    ) -> Result<GitOutput, RpcError> {
        let mut command = self.git.command(Some(self.repository), arguments);
        if let Some(lock) = self.lock {
            command = command.inherit_lock(lock.to_path_buf());
        }
        self.run_command(command, input, max_output).await
    }

    pub(crate) async fn run_command(
        &self,
        command: GitCommand,
        input: &[u8],
        max_output: usize,
    ) -> Result<GitOutput, RpcError> {
        let git = command.spawn().map_err(|error| process_error(&error))?;
        let result = match self.on_progress {
            Some(on_progress) => {
                git.finish_with_progress(input, max_output, GIT_TIMEOUT, self.cancel, on_progress)
                    .await
            }
            None => git.communicate(input, max_output, GIT_TIMEOUT, self.cancel).await,
        };
        result.map_err(|error| process_error(&error))
    }
}

/// Returns the arguments that ask git whether `old` is an ancestor of `new`.
pub(crate) const fn is_ancestor_arguments<'a>(old: &'a str, new: &'a str) -> [&'a str; 4] {
    ["merge-base", "--is-ancestor", old, new]
}

/// Returns git's answer to [`is_ancestor_arguments`], or `None` if it failed.
pub(crate) fn is_ancestor_answer(output: &GitOutput) -> Option<bool> {
    match output.code {
        Some(0) => Some(true),
        // Older versions of git also exit with 1 if they cannot read part of the history.
        Some(1) if !output.reports_error() => Some(false),
        _ => None,
    }
}

/// Converts a git failure to an error with git's message. Disk faults and resource exhaustion get
/// their own codes, so that a healthy replica is not reported as corrupt when memory or file
/// descriptors run out.
pub(crate) fn exit_error(code: RpcErrorCode, output: &GitOutput) -> RpcError {
    let code = if output.hit_disk_full() {
        RpcErrorCode::DiskFull
    } else if output.hit_read_only_disk() {
        RpcErrorCode::DiskFailing
    } else if output.ran_out_of_resources() {
        RpcErrorCode::Failed
    } else {
        code
    };
    RpcError::new(code, output.error_message())
}

/// Converts the error of a git process that did not run to completion.
pub(crate) fn process_error(error: &GitError) -> RpcError {
    let code = match error {
        GitError::Cancelled => RpcErrorCode::Cancelled,
        _ => RpcErrorCode::Failed,
    };
    RpcError::new(code, error_chain(error))
}

/// Formats object IDs one per line.
pub(crate) fn lines(oids: &[String]) -> String {
    let mut text = String::with_capacity(oids.len() * MAX_OID_LINE_LEN);
    for oid in oids {
        text.push_str(oid);
        text.push('\n');
    }
    text
}

/// Formats the revisions that select what `tips` reach and `known` do not.
pub(crate) fn range(tips: &[String], known: &[String]) -> String {
    let mut input = lines(tips);
    input.extend(known.iter().flat_map(|tip| ["^", tip.as_str(), "\n"]));
    input
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_code(stderr: &str) -> RpcErrorCode {
        let stderr = stderr.to_owned();
        exit_error(
            RpcErrorCode::SourceFailed,
            &GitOutput { code: Some(128), stderr, ..GitOutput::default() },
        )
        .code
    }

    #[test]
    fn remote_disk_full_is_a_source_failure() {
        // Messages from git 2.47, which pads remote lines with spaces.
        let full = "fatal: unable to write loose object file: No space left on device";
        assert_eq!(
            error_code(&format!("{full}\nfatal: unpack-objects failed\n")),
            RpcErrorCode::DiskFull
        );
        assert_eq!(error_code(&format!("remote: {full}        \n")), RpcErrorCode::SourceFailed);
    }

    #[test]
    fn remote_resource_errors_are_source_failures() {
        let out_of_memory = "fatal: Out of memory, malloc failed\n";
        let aborted = "remote: aborting due to possible repository corruption on the remote side.\n\
                          fatal: protocol error: bad pack header\n";
        assert_eq!(
            error_code(&format!("remote: {out_of_memory}{aborted}")),
            RpcErrorCode::SourceFailed
        );
        assert_eq!(
            error_code("fatal: remote error: Too many open files\n"),
            RpcErrorCode::SourceFailed
        );
        assert_eq!(
            error_code(&format!("remote: Counting objects: 3\r{out_of_memory}")),
            RpcErrorCode::Failed
        );
        assert_eq!(
            error_code("fatal: bad object 12ab\n"),
            RpcErrorCode::SourceFailed,
            "git's message is not evidence"
        );
    }
}
