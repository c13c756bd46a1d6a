//! Runs operator-supplied programs: checks their permissions and supervises their whole process
//! group.

mod check;
mod output;

pub use check::check_executable;
pub use output::MAX_OUTPUT_BYTES;

use output::OutputTail;
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};
use tokio_util::task::TaskTracker;

/// Time that a process group gets to exit after SIGTERM.
pub const TERMINATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Time allowed for draining the pipes after the program has exited.
const PIPE_DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
/// Environment variables passed to the program. All others might contain secrets.
const ENV_ALLOWLIST: &[&str] = &["PATH", "HOME", "LANG", "TZ", "TMPDIR"];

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

/// Runs a program until it exits or times out. If the future is dropped, a task on `reaper` kills
/// the process group.
///
/// # Errors
/// Returns a message if the program cannot be started.
pub async fn run(
    program: &Path,
    arguments: &[String],
    input: &[u8],
    timeout: Duration,
    reaper: &TaskTracker,
) -> Result<ProgramOutput, String> {
    let mut group = ProcessGroup::start(program, arguments, reaper)?;
    let (mut stdout, mut stderr) = (OutputTail::default(), OutputTail::default());
    let pipes =
        (group.child_mut()?.stdin.take(), group.child_mut()?.stdout.take(), group.child_mut()?.stderr.take());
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

type Pipes = (Option<ChildStdin>, Option<ChildStdout>, Option<ChildStderr>);

/// Writes the input and reads both output streams. Returns `false` if the output limit was
/// exceeded.
async fn communicate(pipes: Pipes, input: &[u8], stdout: &mut OutputTail, stderr: &mut OutputTail) -> bool {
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
    fn start(program: &Path, arguments: &[String], reaper: &TaskTracker) -> Result<Self, String> {
        let mut command = Command::new(program);
        command.args(arguments).env_clear().current_dir("/").process_group(0);
        command.envs(ENV_ALLOWLIST.iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let child =
            command.spawn().map_err(|error| format!("cannot start {}: {error}", program.display()))?;
        let id = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        Ok(Self { child: Some(child), id, reaper: reaper.clone() })
    }

    fn child_mut(&mut self) -> Result<&mut Child, String> {
        self.child.as_mut().ok_or_else(|| "the program was already reaped".to_owned())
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
            Err(_) => signal(self.id, Signal::KILL),
        }
    }
}

/// Sends SIGTERM to the process group, then SIGKILL after two seconds.
async fn terminate(mut child: Child, group: Option<Pid>) {
    signal(group, Signal::TERM);
    let wait_until_empty = async {
        let _ = child.wait().await;
        wait_until_empty(group).await;
    };
    if tokio::time::timeout(TERMINATION_TIMEOUT, wait_until_empty).await.is_err() {
        signal(group, Signal::KILL);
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

fn signal(group: Option<Pid>, signal: Signal) {
    if let Some(group) = group {
        // This fails only if the group is already empty.
        let _ = kill_process_group(group, signal);
    }
}
