//! Runs the system's Git, isolated from the machine's configuration.

use crate::process::output_with_input;
use crate::{is_long, secs};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

/// Most runs of `git fsck` on a replica whose packs keep changing.
const MAX_FSCK_ATTEMPTS: usize = 10;

/// Builds a Git command that runs in `directory`, can commit, and never prompts.
pub fn git_command(directory: &Path) -> Command {
    let mut command = Command::new("git");
    isolate(&mut command).arg("-C").arg(directory);
    for setting in [
        "safe.directory=*",
        "user.name=Someone",
        "user.email=someone@example.org",
        "init.defaultBranch=main",
    ] {
        command.args(["-c", setting]);
    }
    command
}

/// Hides the machine's configuration and the terminal from a command that runs Git.
pub fn isolate(command: &mut Command) -> &mut Command {
    command
        .env("GIT_CONFIG_NOSYSTEM", "1")
        .env("GIT_CONFIG_GLOBAL", "/dev/null")
        .env("GIT_TERMINAL_PROMPT", "0")
        // This variable would take precedence over the test's CA.
        .env_remove("GIT_SSL_CAINFO")
        // Git sets these for hooks, from which a developer may run the tests.
        .env_remove("GIT_DIR")
        .env_remove("GIT_INDEX_FILE")
        .env_remove("GIT_WORK_TREE")
        .stdin(Stdio::null())
}

/// Runs Git and returns its stdout without trailing whitespace. Panics with its stderr on failure.
#[track_caller]
pub fn git(directory: &Path, arguments: &[&str]) -> String {
    let stdout = git_with_input(directory, arguments, b"");
    String::from_utf8(stdout).expect("text").trim_end().to_owned()
}

/// Like [`git`], but writes `input` to stdin and returns stdout unchanged.
#[track_caller]
pub fn git_with_input(directory: &Path, arguments: &[&str], input: &[u8]) -> Vec<u8> {
    let output = output_with_input(git_command(directory).args(arguments), input);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "git {arguments:?}: {stderr}");
    output.stdout
}

/// Runs Git without blocking the runtime, in which its server may run. Git may fail, but must exit
/// within `timeout`.
pub async fn git_async(directory: &Path, arguments: &[&str], timeout: Duration) -> Output {
    let mut command = tokio::process::Command::from(git_command(directory));
    let output = command.args(arguments).kill_on_drop(true).output();
    tokio::time::timeout(timeout, output).await.expect("git must exit").expect("run git")
}

/// Whether the Git command succeeds. Repeats a failed `git fsck` if the packs changed while it ran,
/// because an agent's background merge deletes packs that `git fsck` has already listed.
pub fn git_succeeds(repository: &Path, arguments: &[&str]) -> bool {
    let run = || {
        let output = git_command(repository).args(arguments).output();
        output.is_ok_and(|output| output.status.success())
    };
    if arguments.first() != Some(&"fsck") {
        return run();
    }
    for _ in 0..MAX_FSCK_ATTEMPTS {
        let before = pack_listing(repository);
        if run() {
            return true;
        }
        if pack_listing(repository) == before {
            break;
        }
    }
    false
}

/// Lists the file names in a bare repository's `objects/pack`. Empty if the directory is missing.
fn pack_listing(repository: &Path) -> BTreeSet<OsString> {
    let entries = std::fs::read_dir(repository.join("objects/pack")).into_iter().flatten();
    entries.flatten().map(|entry| entry.file_name()).collect()
}

/// Runs Git as a client with protocol v2 and no password prompts.
pub fn git_client(directory: &Path, arguments: &[&str]) -> Output {
    git_client_with(
        Path::new("git"),
        secs(120),
        directory,
        &[&["-c", "protocol.version=2"], arguments].concat(),
    )
}

/// Like [`git_client`], but with the given Git binary, its default protocol and a timeout.
pub fn git_client_with(
    program: &Path,
    timeout: Duration,
    directory: &Path,
    arguments: &[&str],
) -> Output {
    let mut command = Command::new("timeout");
    command.arg(timeout.as_secs().to_string()).arg(program).args(arguments).current_dir(directory);
    isolate(&mut command).output().expect("run git")
}

/// Like [`git_client`], but must succeed, if need be with [`retry_transient`].
#[track_caller]
pub fn git_client_ok(directory: &Path, arguments: &[&str]) -> String {
    let output = retry_transient(|| git_client(directory, arguments));
    assert!(output.status.success(), "git {arguments:?}: {}", output_text(&output));
    output_text(&output)
}

/// Retries up to three times if the error says "try again". On a busy machine replicas vote late,
/// and pushes are rejected during recovery. There are no retries with `TRUED_TEST_LONG`.
pub fn retry_transient(run: impl Fn() -> Output) -> Output {
    let mut output = run();
    for _ in 0..3 {
        if is_long() || output.status.success() || !output_text(&output).contains("try again") {
            break;
        }
        output = run();
    }
    output
}

/// Returns stdout followed by stderr.
pub fn output_text(output: &Output) -> String {
    format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}

/// An option of `git clone` that omits nothing, but makes an agent start git instead of its packer.
pub const SERVED_BY_GIT: &str = "--filter=blob:limit=1g";
