//! Runs operator-supplied programs: checks their permissions and supervises their whole process
//! group.

mod output;
mod permissions;

pub use output::MAX_OUTPUT_BYTES;
pub use permissions::check_executable;

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{
    Pid, Resource, Signal, WaitId, WaitIdOptions, getrlimit, kill_process_group,
    test_kill_process_group, waitid,
};
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};
use tokio_util::task::TaskTracker;
use trued_model::ByteSize;

use output::{OutputLimitExceeded, OutputTail};

/// Time that a process group gets to exit after SIGTERM.
pub const TERMINATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Time allowed for draining the pipes after the program has exited.
const PIPE_DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
/// Interval between checks of whether a process group is empty.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);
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
    #[error("cannot start {0}: {1}")]
    Spawn(PathBuf, std::io::Error),
    /// The process was used after it was terminated.
    #[error("the program was already reaped")]
    Reaped,
}

/// Returns a command that runs `program`, and limits its heap and thread stacks to `limit`. Each
/// of its children gets the same limit. `None` sets no limit.
///
/// Mapped files do not count, nor does the address space that runtimes such as Go, Java and Node.js
/// only reserve. A shell sets the limit and then becomes the program: a limit set from outside
/// would miss a child that has already detached itself.
fn with_memory_limit(program: &Path, limit: Option<ByteSize>) -> std::process::Command {
    let Some(limit) = limit else { return std::process::Command::new(program) };
    let inherited = getrlimit(Resource::Data).current.unwrap_or(u64::MAX);
    let kibibytes = inherited.min(limit.as_u64()) / 1024;

    let mut shell = std::process::Command::new("/bin/sh");
    shell.arg("-c").arg(format!(r#"ulimit -d {kibibytes} && exec "$@""#));
    shell.arg(LAUNCHER).arg(program);
    shell
}

/// Runs a program until it exits or times out. If the future is dropped, a task on `reaper` kills
/// the process group. `max_memory` limits the heap of each of its processes.
pub async fn run(
    program: &Path,
    arguments: &[String],
    input: &[u8],
    timeout: Duration,
    max_memory: Option<ByteSize>,
    reaper: &TaskTracker,
) -> Result<ProgramOutput, ProgramError> {
    let mut group = ProcessGroup::start(program, arguments, max_memory, reaper)?;
    let mut stdout = OutputTail::default();
    let mut stderr = OutputTail::default();
    let pipes = Pipes::take(group.child_mut()?);
    let termination = {
        let communicate = communicate(pipes, input, &mut stdout, &mut stderr);
        let work = wait_for_exit(group.child_mut()?, communicate);
        tokio::time::timeout(timeout, work).await.unwrap_or(Termination::TimedOut)
    };
    // The program's children may still run even if it has exited.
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
async fn wait_for_exit(
    child: &mut Child,
    communicate: impl Future<Output = Result<(), OutputLimitExceeded>>,
) -> Termination {
    tokio::pin!(communicate);
    let mut io_done = false;
    let status = loop {
        tokio::select! {
            status = child.wait() => break status,
            result = &mut communicate, if !io_done => {
                if result.is_err() {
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

struct Pipes {
    stdin: ChildStdin,
    stdout: ChildStdout,
    stderr: ChildStderr,
}

impl Pipes {
    fn take(child: &mut Child) -> Option<Self> {
        Some(Self {
            stdin: child.stdin.take()?,
            stdout: child.stdout.take()?,
            stderr: child.stderr.take()?,
        })
    }
}

/// Writes the input while it reads both output streams, so that no full pipe blocks the program.
async fn communicate(
    pipes: Option<Pipes>,
    input: &[u8],
    stdout_tail: &mut OutputTail,
    stderr_tail: &mut OutputTail,
) -> Result<(), OutputLimitExceeded> {
    let Some(Pipes { mut stdin, mut stdout, mut stderr }) = pipes else { return Ok(()) };
    let feed = async {
        // A program may ignore its input. Only its exit status matters.
        let _ = stdin.write_all(input).await;
        drop(stdin);
        Ok(())
    };
    tokio::try_join!(feed, stdout_tail.read(&mut stdout), stderr_tail.read(&mut stderr))?;
    Ok(())
}

/// A program and its process group. Dropping this kills the whole group.
pub struct ProcessGroup {
    child: Option<Child>,
    id: Option<Pid>,
    reaper: TaskTracker,
}

impl ProcessGroup {
    fn start(
        program: &Path,
        arguments: &[String],
        max_memory: Option<ByteSize>,
        reaper: &TaskTracker,
    ) -> Result<Self, ProgramError> {
        let mut command = Command::from(with_memory_limit(program, max_memory));
        command.args(arguments).env_clear().current_dir("/");
        for name in ENV_ALLOWLIST {
            if let Some(value) = std::env::var_os(name) {
                command.env(name, value);
            }
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());

        Self::spawn(&mut command, reaper)
            .map_err(|error| ProgramError::Spawn(program.into(), error))
    }

    /// Starts `command` in a new process group. Wait for `reaper` before exiting, because it kills
    /// the group after a drop.
    pub fn spawn(command: &mut Command, reaper: &TaskTracker) -> std::io::Result<Self> {
        let child = command.process_group(0).spawn()?;
        let id = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        Ok(Self { child: Some(child), id, reaper: reaper.clone() })
    }

    /// Whether a signal has suspended the program since the last call, as happens when it prompts
    /// on the terminal.
    pub fn was_suspended(&self) -> bool {
        let options = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG;
        self.id.is_some_and(|id| matches!(waitid(WaitId::Pid(id), options), Ok(Some(_))))
    }

    /// Leaves the remaining processes running.
    pub fn detach(mut self) {
        drop(self.child.take());
    }

    pub fn child_mut(&mut self) -> Result<&mut Child, ProgramError> {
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

/// Sends SIGTERM to the process group, then SIGKILL after [`TERMINATION_TIMEOUT`].
async fn terminate(mut child: Child, group: Option<Pid>) {
    signal_group(group, Signal::TERM);
    // The exit status of a terminated process is of no use, nor is an error reading it.
    let exited = async {
        let _ = child.wait().await;
        wait_until_empty(group).await;
    };
    if tokio::time::timeout(TERMINATION_TIMEOUT, exited).await.is_err() {
        signal_group(group, Signal::KILL);
        let _ = child.wait().await;
        let _ = tokio::time::timeout(TERMINATION_TIMEOUT, wait_until_empty(group)).await;
    }
}

async fn wait_until_empty(group: Option<Pid>) {
    let Some(group) = group else { return };
    while test_kill_process_group(group).is_ok() {
        tokio::time::sleep(EXIT_POLL_INTERVAL).await;
    }
}

fn signal_group(group: Option<Pid>, signal: Signal) {
    if let Some(group) = group {
        // This fails only if the group is already empty.
        let _ = kill_process_group(group, signal);
    }
}
