//! Runs operator-supplied programs: checks their permissions and supervises their whole process
//! group.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{
    Pid, Resource, Signal, geteuid, getrlimit, kill_process_group, test_kill_process_group,
};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};
use tokio_util::task::TaskTracker;

/// Time that a process group gets to exit after SIGTERM.
pub const TERMINATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Time allowed for draining the pipes after the program has exited.
const PIPE_DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
/// Environment variables passed to the program. All others might contain secrets.
const ENV_ALLOWLIST: &[&str] = &["PATH", "HOME", "LANG", "TZ", "TMPDIR"];

/// The name under which the shell of [`with_memory_limit`] reports its own errors.
const LAUNCHER: &str = "trued-launcher";

/// How a program terminated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Termination {
    /// It exited with this code.
    Exit(i32),
    /// It was killed by an external signal.
    Signal,
    /// It was killed at its deadline.
    TimedOut,
    /// It was killed for exceeding the output limit.
    OutputLimit,
}

/// The result of running a program.
#[derive(Debug)]
pub struct ProgramOutput {
    /// How the program terminated.
    pub termination: Termination,
    /// Last non-empty line of stdout, or of stderr if stdout has none.
    pub message: String,
    /// Last line of stdout without truncation, for parsing. `None` if it did not fit in the buffer.
    pub line: Option<String>,
}

/// Why a program was not run.
#[derive(Debug, thiserror::Error)]
pub enum ProgramError {
    /// The program or one of its parent directories cannot be inspected.
    #[error("{0}: {1}")]
    Inaccessible(PathBuf, std::io::Error),
    /// The path is not a regular file with an execute bit.
    #[error("{0} is not an executable file")]
    NotExecutable(PathBuf),
    /// Another user owns the program or one of its parent directories.
    #[error("{0} is owned by user {1}, not by root or the current user")]
    UntrustedOwner(PathBuf, u32),
    /// Other users can modify the program or one of its parent directories.
    #[error("{0} is writable by group or others")]
    Writable(PathBuf),
    /// The process could not be spawned.
    #[error("cannot start {0}: {1}")]
    Spawn(PathBuf, std::io::Error),
    /// The process was used after it was terminated.
    #[error("the program was already reaped")]
    Reaped,
}

/// Returns a command that runs `program`, and limits its heap and thread stacks to `bytes`. Each
/// of its children gets the same limit. `None` sets no limit.
///
/// Mapped files do not count, nor does the address space that runtimes such as Go, Java and Node.js
/// only reserve. A shell sets the limit and then becomes the program: a limit set from outside
/// would miss the children that the program has already started.
#[must_use]
pub fn with_memory_limit(program: &Path, bytes: Option<u64>) -> std::process::Command {
    let Some(bytes) = bytes else { return std::process::Command::new(program) };
    let kibibytes = getrlimit(Resource::Data).current.unwrap_or(u64::MAX).min(bytes) / 1024;
    let mut shell = std::process::Command::new("/bin/sh");
    shell.arg("-c").arg(format!(r#"ulimit -d {kibibytes} && exec "$@""#));
    shell.arg(LAUNCHER).arg(program);
    shell
}

/// Runs a program until it exits or times out. If the future is dropped, a task on `reaper` kills
/// the process group. See [`with_memory_limit`] for `max_memory`.
///
/// # Errors
/// Fails if the program cannot be started.
pub async fn run(
    program: &Path,
    arguments: &[String],
    input: &[u8],
    timeout: Duration,
    max_memory: Option<u64>,
    reaper: &TaskTracker,
) -> Result<ProgramOutput, ProgramError> {
    let mut group = ProcessGroup::start(program, arguments, max_memory, reaper)?;
    let (mut stdout, mut stderr) = (OutputTail::default(), OutputTail::default());
    let pipes = (
        group.child_mut()?.stdin.take(),
        group.child_mut()?.stdout.take(),
        group.child_mut()?.stderr.take(),
    );
    let termination = {
        let communicate = communicate(pipes, input, &mut stdout, &mut stderr);
        let work = wait_for_exit(group.child_mut()?, communicate);
        tokio::time::timeout(timeout, work).await.unwrap_or(Termination::TimedOut)
    };
    group.terminate().await;
    let mut message = stdout.last_line();
    if message.is_empty() {
        message = stderr.last_line();
    }
    if message.starts_with(LAUNCHER) {
        return Err(ProgramError::Spawn(program.into(), std::io::Error::other(message)));
    }
    Ok(ProgramOutput { termination, message, line: stdout.whole_line() })
}

/// Waits for the program itself instead of its pipes, which a child process could hold open
/// forever.
async fn wait_for_exit(child: &mut Child, communicate: impl Future<Output = bool>) -> Termination {
    tokio::pin!(communicate);
    let mut io_done = false;
    let status = loop {
        tokio::select! {
            status = child.wait() => break status,
            within_limit = &mut communicate, if !io_done => {
                if !within_limit {
                    return Termination::OutputLimit;
                }
                io_done = true;
            }
        }
    };
    if !io_done {
        let _ = tokio::time::timeout(PIPE_DRAIN_TIMEOUT, communicate).await;
    }
    status.ok().and_then(|status| status.code()).map_or(Termination::Signal, Termination::Exit)
}

/// A child's stdin, stdout and stderr.
type Pipes = (Option<ChildStdin>, Option<ChildStdout>, Option<ChildStderr>);

/// Writes the input and reads both output streams. Returns `false` if the output limit was
/// exceeded.
async fn communicate(
    pipes: Pipes,
    input: &[u8],
    stdout: &mut OutputTail,
    stderr: &mut OutputTail,
) -> bool {
    let (Some(mut stdin), Some(mut out), Some(mut err)) = pipes else { return true };
    let feed = async {
        // A program may ignore its input. Only its exit status matters.
        let _ = stdin.write_all(input).await;
        drop(stdin);
        Ok(())
    };
    let read_stdout = async { if stdout.read(&mut out).await { Ok(()) } else { Err(()) } };
    let read_stderr = async { if stderr.read(&mut err).await { Ok(()) } else { Err(()) } };
    tokio::try_join!(feed, read_stdout, read_stderr).is_ok()
}

/// A program and its process group. Dropping this kills the whole group.
struct ProcessGroup {
    child: Option<Child>,
    id: Option<Pid>,
    reaper: TaskTracker,
}

impl ProcessGroup {
    fn start(
        program: &Path,
        arguments: &[String],
        max_memory: Option<u64>,
        reaper: &TaskTracker,
    ) -> Result<Self, ProgramError> {
        let mut command = Command::from(with_memory_limit(program, max_memory));
        command.args(arguments).env_clear().current_dir("/").process_group(0);
        command.envs(ENV_ALLOWLIST.iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = command.spawn().map_err(|error| ProgramError::Spawn(program.into(), error))?;
        let id = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        Ok(Self { child: Some(child), id, reaper: reaper.clone() })
    }

    fn child_mut(&mut self) -> Result<&mut Child, ProgramError> {
        self.child.as_mut().ok_or(ProgramError::Reaped)
    }

    async fn terminate(&mut self) {
        if let Some(child) = self.child.take() {
            // Use a separate task. If the caller is cancelled, a program that ignores SIGTERM must
            // still be killed.
            let _ = self.reaper.spawn(terminate(child, self.id)).await;
        }
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let Some(child) = self.child.take() else { return };
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => drop(self.reaper.spawn_on(terminate(child, self.id), &runtime)),
            // Without a runtime there is no way to wait, so kill immediately.
            Err(_) => signal_group(self.id, Signal::KILL),
        }
    }
}

/// Sends SIGTERM to the process group, then SIGKILL after two seconds.
async fn terminate(mut child: Child, group: Option<Pid>) {
    signal_group(group, Signal::TERM);
    let wait_until_empty = async {
        let _ = child.wait().await;
        wait_until_empty(group).await;
    };
    if tokio::time::timeout(TERMINATION_TIMEOUT, wait_until_empty).await.is_err() {
        signal_group(group, Signal::KILL);
        let _ = child.wait().await;
        let _ = tokio::time::timeout(TERMINATION_TIMEOUT, self::wait_until_empty(group)).await;
    }
}

/// Waits until the process group is empty.
async fn wait_until_empty(group: Option<Pid>) {
    let Some(group) = group else { return };
    while test_kill_process_group(group).is_ok() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

fn signal_group(group: Option<Pid>, signal: Signal) {
    if let Some(group) = group {
        // This fails only if the group is already empty.
        let _ = kill_process_group(group, signal);
    }
}

/// Mode bits for group-writable or world-writable.
const GROUP_OR_WORLD_WRITABLE: u32 = 0o022;
/// In a sticky directory, only a file's owner can replace the file.
const STICKY: u32 = 0o1000;
const EXECUTABLE: u32 = 0o111;

/// Checks that a program is safe to run and returns its canonical path.
///
/// The check runs before every execution and covers the file and all its parent directories, after
/// resolving symlinks. Anyone with write access to them could run arbitrary code with this
/// process's privileges.
///
/// # Errors
/// Fails if the path is not an executable file, or if another user could modify it.
pub fn check_executable(path: &str) -> Result<PathBuf, ProgramError> {
    let real = Path::new(path)
        .canonicalize()
        .map_err(|error| ProgramError::Inaccessible(path.into(), error))?;
    let meta = metadata(&real)?;
    if !meta.is_file() || meta.mode() & EXECUTABLE == 0 {
        return Err(ProgramError::NotExecutable(real));
    }
    check_permissions(&real, &meta, false)?;
    for directory in real.ancestors().skip(1) {
        check_permissions(directory, &metadata(directory)?, true)?;
    }
    Ok(real)
}

fn metadata(path: &Path) -> Result<Metadata, ProgramError> {
    path.metadata().map_err(|error| ProgramError::Inaccessible(path.into(), error))
}

/// Fails if a user other than root or the current user could modify `path`.
fn check_permissions(path: &Path, meta: &Metadata, directory: bool) -> Result<(), ProgramError> {
    let owner = meta.uid();
    if owner != 0 && owner != geteuid().as_raw() {
        return Err(ProgramError::UntrustedOwner(path.into(), owner));
    }
    let is_sticky = directory && meta.mode() & STICKY != 0;
    if meta.mode() & GROUP_OR_WORLD_WRITABLE != 0 && !is_sticky {
        return Err(ProgramError::Writable(path.into()));
    }
    Ok(())
}

/// Maximum bytes per output stream. The program is killed if it writes more.
pub const MAX_OUTPUT_BYTES: usize = 16 << 20;
/// Bytes retained from the end of a stream to find the last line.
const TAIL_BYTES: usize = 8 << 10;
/// Maximum length of a result message, in characters.
const MAX_MESSAGE_CHARS: usize = 1_000;

/// The tail of one output stream.
#[derive(Debug, Default)]
struct OutputTail {
    bytes: Vec<u8>,
    total_bytes: usize,
}

impl OutputTail {
    /// Reads until EOF or the limit. Returns `false` if the limit was exceeded.
    async fn read(&mut self, stream: &mut (impl AsyncRead + Unpin)) -> bool {
        let mut buffer = vec![0; 4096];
        while let Ok(count @ 1..) = stream.read(&mut buffer).await {
            self.total_bytes = self.total_bytes.saturating_add(count);
            self.bytes.extend_from_slice(&buffer[..count]);
            if self.bytes.len() > 2 * TAIL_BYTES {
                self.bytes.drain(..self.bytes.len() - TAIL_BYTES);
            }
            if self.total_bytes > MAX_OUTPUT_BYTES {
                return false;
            }
        }
        true
    }

    /// Returns the last non-empty line, truncated and with control characters replaced.
    fn last_line(&self) -> String {
        let text = String::from_utf8_lossy(&self.bytes);
        let line =
            text.lines().rev().map(str::trim).find(|line| !line.is_empty()).unwrap_or_default();
        sanitize(line).take(MAX_MESSAGE_CHARS).collect()
    }

    /// Returns the last line without truncation, or `None` if its start is no longer buffered.
    fn whole_line(&self) -> Option<String> {
        let text = String::from_utf8_lossy(&self.bytes);
        let text = text.trim_end();
        match text.rsplit_once('\n') {
            Some((_, line)) => Some(sanitize(line.trim()).collect()),
            None => (self.total_bytes == self.bytes.len()).then(|| sanitize(text.trim()).collect()),
        }
    }
}

/// Replaces control characters with spaces.
fn sanitize(line: &str) -> impl Iterator<Item = char> {
    line.chars().map(|character| if character.is_control() { ' ' } else { character })
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn tail(text: &[u8]) -> (OutputTail, bool) {
        let mut tail = OutputTail::default();
        let within_limit = tail.read(&mut &*text).await;
        (tail, within_limit)
    }

    #[tokio::test]
    async fn returns_last_non_empty_line() {
        for (text, line) in [
            ("", ""),
            ("one", "one"),
            ("one\ntwo\n", "two"),
            ("one\n \n\n", "one"),
            ("a\u{1b}[31mred", "a [31mred"),
        ] {
            let tail = tail(text.as_bytes()).await.0;
            assert_eq!(
                (tail.last_line().as_str(), tail.whole_line().as_deref()),
                (line, Some(line))
            );
        }
    }

    #[tokio::test]
    async fn whole_line_is_never_truncated() {
        let long = "x".repeat(5 * MAX_MESSAGE_CHARS);
        let (tail, _) = tail(format!("one\n{long}\n").as_bytes()).await;
        assert_eq!((tail.last_line().len(), tail.whole_line()), (MAX_MESSAGE_CHARS, Some(long)));
        let (tail, _) = self::tail("x".repeat(4 * TAIL_BYTES).as_bytes()).await;
        assert_eq!(tail.whole_line(), None);
    }

    #[tokio::test]
    async fn memory_is_bounded_for_large_output() {
        let mut text = vec![b'x'; 1 << 20];
        text.extend_from_slice(b"\nthe end\n");
        let (tail, within_limit) = tail(&text).await;
        assert!(within_limit && tail.bytes.capacity() < 64 << 10);
        assert_eq!(tail.last_line(), "the end");
    }

    #[tokio::test]
    async fn endless_output_exceeds_limit() {
        let mut endless = tokio::io::repeat(b'y');
        assert!(!OutputTail::default().read(&mut endless).await);
    }
}
