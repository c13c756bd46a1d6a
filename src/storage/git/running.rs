//! A running git process: its pipes, exit status and cleanup on drop.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::fs::FlockOperation;
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader,
};
use tokio::process::{ChildStderr, ChildStdin, ChildStdout};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use wait4::Wait4 as _;

use super::usage::{self, MeteredProcess, ResourceUsage};
use super::{GitError, GitState, reports_failed_allocation, throttle};

/// Time between SIGTERM and SIGKILL.
const TERM_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// Checks whether a killed process group is empty, before giving up.
const GROUP_EXIT_CHECKS: u32 = 100;
const GROUP_EXIT_INTERVAL: Duration = Duration::from_millis(10);
/// Niceness of deprioritized work. It gets a third of the CPU time of other processes.
const LOW_PRIORITY: i32 = 5;
/// Time between samples of a metered process.
const METER_INTERVAL: Duration = Duration::from_millis(250);
/// Time between progress reports of CPU time.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum bytes of stderr to keep.
const MAX_STDERR: usize = 16 * 1024;
/// Portion of the stderr buffer that unimportant lines may fill.
const MAX_STDERR_NOISE: usize = MAX_STDERR / 4;
/// Maximum bytes of stdout that [`RunningGit::finish`] keeps if the caller did not take the pipe.
const MAX_UNREAD_STDOUT: usize = 1024 * 1024;

/// Git messages that indicate a lack of memory or file descriptors.
const RESOURCE_ERRORS: [&str; 4] =
    ["out of memory", "Out of memory", "Cannot allocate memory", "Too many open files"];
/// Git messages that indicate a full disk.
const DISK_FULL_ERRORS: [&str; 2] = ["No space left on device", "Disk quota exceeded"];

/// The exit status and output of a git process.
#[derive(Debug, Default)]
pub struct GitOutput {
    /// Exit code, or `None` if terminated by a signal.
    pub code: Option<i32>,
    pub signal: Option<i32>,
    /// Standard output, up to the size limit.
    pub stdout: Vec<u8>,
    /// Standard error, up to 16 KiB.
    pub stderr: String,
    /// User and system CPU time of the process and the children that it waited for.
    pub cpu: Duration,
}

impl GitOutput {
    pub fn ok(&self) -> bool {
        self.code == Some(0)
    }

    /// Whether git wrote an error, which some commands do without failing. Only the fixed prefixes
    /// of git's severities count, so that a new warning or hint is no error.
    pub fn reports_error(&self) -> bool {
        self.stderr.lines().any(|line| line.starts_with("error:") || line.starts_with("fatal:"))
    }

    /// Whether the process was killed externally, for example by the OOM killer. This says nothing
    /// about the repository.
    pub fn was_killed(&self) -> bool {
        let signals = [Signal::KILL, Signal::TERM, Signal::INT, Signal::HUP];
        signals.iter().any(|signal| self.signal == Some(signal.as_raw()))
    }

    /// Whether the process was killed or ran out of memory or file descriptors. This says nothing
    /// about the repository.
    pub fn ran_out_of_resources(&self) -> bool {
        self.was_killed() || self.failed_to_allocate() || self.reports_any(&RESOURCE_ERRORS)
    }

    /// Whether git exited because it could not allocate memory.
    pub fn failed_to_allocate(&self) -> bool {
        !self.ok() && reports_failed_allocation(&self.stderr)
    }

    /// Whether git reported that the local disk is full.
    pub fn hit_disk_full(&self) -> bool {
        self.reports_any(&DISK_FULL_ERRORS)
    }

    /// Whether git reported that the local disk is read-only.
    pub fn hit_read_only_disk(&self) -> bool {
        self.reports_any(&["Read-only file system"])
    }

    /// Whether a message of the local git ends with one of `causes`. Others must not be able to
    /// fake a fault of this machine, so lines relayed from the remote end are ignored. So is all
    /// that follows an fsck error, which can quote any number of lines of a pushed object.
    fn reports_any(&self, causes: &[&str]) -> bool {
        let is_remote =
            |line: &str| line.starts_with("remote: ") || line.contains("remote error: ");
        // Remote progress lines end with a carriage return.
        self.stderr
            .split(['\n', '\r'])
            .take_while(|line| !is_fsck_error(line))
            .filter(|line| !is_remote(line))
            .map(|line| line.trim_end_matches([' ', '.', ')']))
            .any(|line| causes.iter().any(|cause| line.ends_with(cause)))
    }

    /// Whether git hit a disk read error. Git memory-maps packs, so an unreadable page raises
    /// SIGBUS instead of an error.
    pub fn hit_read_error(&self) -> bool {
        self.signal == Some(Signal::BUS.as_raw())
    }

    /// Whether git crashed, as it does when its input exhausts the stack.
    pub fn crashed(&self) -> bool {
        [Signal::SEGV, Signal::ABORT].iter().any(|signal| self.signal == Some(signal.as_raw()))
    }

    /// Returns stderr, or a description of the exit status if stderr is empty.
    pub fn error_message(&self) -> String {
        match (self.stderr.trim(), self.code) {
            ("", Some(code)) => format!("git exited with code {code} and no message"),
            ("", None) => "git was terminated by a signal".to_owned(),
            (message, _) => message.to_owned(),
        }
    }
}

/// Whether `line` has the form `error: object ID: …`.
fn is_fsck_error(line: &str) -> bool {
    let fields = line.strip_prefix("error: object ").and_then(|rest| rest.split_once(": "));
    fields.is_some_and(|(id, _)| id.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

/// A running git process with pipes. Dropping it terminates the whole process group.
#[derive(Debug)]
pub struct RunningGit {
    pub stdin: Option<ChildStdin>,
    pub stdout: Option<ChildStdout>,
    git_process: Option<GitProcess>,
}

/// The child process and its bookkeeping.
#[derive(Debug)]
struct GitProcess {
    /// Not tokio's type, which discards the resource usage when it reaps the process.
    child: Child,
    group: Option<Pid>,
    stderr: oneshot::Receiver<Vec<u8>>,
    shared: Arc<GitState>,
    metered: Option<MeteredProcess>,
    /// Stays open for the lifetime of the process.
    span: tracing::Span,
}

/// How a reaped process ended.
struct Exit {
    status: ExitStatus,
    cpu: Duration,
}

impl Drop for GitProcess {
    fn drop(&mut self) {
        self.shared.running.fetch_sub(1, Ordering::Relaxed);
    }
}

impl RunningGit {
    /// Samples the usage of the process and its descendants. [`GitOutput::cpu`] is more precise.
    pub fn usage(&self) -> ResourceUsage {
        self.group().map(usage::measure).unwrap_or_default()
    }

    /// Completes once git has hung. Poll it only while git needs no input and can write its output.
    pub fn hung(&self) -> impl Future<Output = ()> + Send + use<> {
        super::hang::wait_until_hung(self.group())
    }

    /// Updates the process's [`UsageMeter`](super::UsageMeter), for a caller that took the pipes.
    pub fn update_meter(&mut self) {
        if let Some(git_process) = &mut self.git_process {
            git_process.sample();
        }
    }

    /// Lowers the CPU priority of the process and its descendants below that of this process.
    pub fn lower_priority(&self) {
        if let Some(group) = self.group() {
            let own = rustix::process::getpriority_process(None).unwrap_or(0);
            // This fails only if the process group is already empty.
            let _ = rustix::process::setpriority_pgrp(Some(group), own + LOW_PRIORITY);
        }
    }

    pub(super) fn start(
        mut process: Command,
        shared: &Arc<GitState>,
        span: tracing::Span,
        is_noise: fn(&str) -> bool,
    ) -> Result<Self, GitError> {
        let mut child = process.spawn().map_err(GitError::Start)?;
        let group = Some(Pid::from_child(&child));
        shared.running.fetch_add(1, Ordering::Relaxed);
        shared.started.fetch_add(1, Ordering::Relaxed);

        let stdin = child.stdin.take().map(ChildStdin::from_std).transpose();
        let stdout = child.stdout.take().map(ChildStdout::from_std).transpose();
        let stderr = child.stderr.take().and_then(|pipe| ChildStderr::from_std(pipe).ok());
        let (sender, stderr_receiver) = oneshot::channel();
        shared.reaper.spawn(async move {
            let _ = sender.send(capture_stderr(stderr, is_noise).await);
        });

        let shared = Arc::clone(shared);
        let metered = group.and_then(MeteredProcess::new);
        let git_process =
            GitProcess { child, group, stderr: stderr_receiver, shared, metered, span };
        // If a pipe is unusable, dropping this terminates the process.
        let mut running = Self { stdin: None, stdout: None, git_process: Some(git_process) };
        running.stdin = stdin.map_err(GitError::Start)?;
        running.stdout = stdout.map_err(GitError::Start)?;
        Ok(running)
    }

    /// Closes stdin and waits for the process to exit. Collects up to 1 MiB of stdout if the caller
    /// did not take the pipe.
    pub async fn finish(
        self,
        timeout: Duration,
        cancel: &CancellationToken,
    ) -> Result<GitOutput, GitError> {
        self.communicate(&[], MAX_UNREAD_STDOUT, timeout, cancel).await
    }

    /// Writes `input` to stdin, collects stdout up to the size limit and waits for the process to
    /// exit.
    pub async fn communicate(
        mut self,
        input: &[u8],
        max_output: usize,
        timeout: Duration,
        cancel: &CancellationToken,
    ) -> Result<GitOutput, GitError> {
        let deadline = Instant::now() + timeout;
        let stdin = self.stdin.take();
        let stdout = self.stdout.take();
        let exchange = async {
            let feed = async {
                write_stdin(stdin, input).await;
                Ok(())
            };
            tokio::try_join!(feed, read_stdout(stdout, max_output)).map(|((), output)| output)
        };
        let exchanged = tokio::select! {
            biased;
            () = self.sample_periodically() => Err(GitError::Cancelled),
            exchanged = with_deadline(deadline, cancel, exchange) => exchanged,
        };
        let output = match exchanged {
            Ok(output) => output,
            Err(error) => return Err(self.abort(error).await),
        };

        // Leave the process in `self` until it exits, so that dropping this future terminates it.
        let Some(git_process) = &mut self.git_process else {
            return Err(GitError::Io(std::io::Error::other("the process was already awaited")));
        };
        git_process.sample();
        let waited = with_deadline(deadline, cancel, async {
            git_process.wait().await.map_err(GitError::Io)
        })
        .await;
        let Exit { status, cpu } = match waited {
            Ok(exit) => exit,
            Err(error) => return Err(self.abort(error).await),
        };

        git_process.span.record("exit", status.code());
        let stderr = match self.git_process.take() {
            Some(git_process) => git_process.stderr_text().await,
            None => String::new(),
        };
        Ok(GitOutput { code: status.code(), signal: status.signal(), stdout: output, stderr, cpu })
    }

    /// Like [`RunningGit::finish`], with `input` on stdin. After each slice, git is stopped until
    /// `pause` ends, which receives the running time.
    pub async fn finish_throttled<F: Future<Output = ()>>(
        self,
        input: &[u8],
        timeout: Duration,
        cancel: &CancellationToken,
        pause: impl Fn(Duration) -> F,
    ) -> Result<GitOutput, GitError> {
        let group = self.group();
        let signal = move |signal| {
            if let Some(group) = group {
                let _ = kill_process_group(group, signal);
            }
        };
        tokio::select! {
            // Poll for exit first: afterwards the process ID may be reused.
            biased;
            result = self.communicate(input, MAX_UNREAD_STDOUT, timeout, cancel) => result,
            () = throttle::run(signal, pause) => Err(GitError::Cancelled),
        }
    }

    /// Like [`RunningGit::finish`], with `input` on stdin and a size limit on stdout. Every second,
    /// reports the CPU time of the process and its children to the callback. The value stays
    /// constant if git hangs.
    pub async fn finish_with_progress(
        self,
        input: &[u8],
        max_output: usize,
        timeout: Duration,
        cancel: &CancellationToken,
        on_progress: &(dyn Fn(Duration) + Send + Sync),
    ) -> Result<GitOutput, GitError> {
        let Some(process) = self.group() else {
            return self.communicate(input, max_output, timeout, cancel).await;
        };
        tokio::select! {
            // Poll for exit first: afterwards the process ID may be reused.
            biased;
            result = self.communicate(input, max_output, timeout, cancel) => result,
            () = report_cpu_time(process, on_progress) => Err(GitError::Cancelled),
        }
    }

    /// Terminates the process group and waits for it to exit. Termination continues if this future
    /// is dropped.
    pub async fn terminate(mut self) {
        if let Some(git_process) = self.take_for_termination() {
            let reaper = git_process.shared.reaper.clone();
            let _ = reaper.spawn(git_process.terminate()).await;
        }
    }

    /// Returns the ID of the process and its group, until the process has been reaped.
    fn group(&self) -> Option<Pid> {
        self.git_process.as_ref()?.group
    }

    /// Takes the last sample, and only then closes the pipes, which can make the process exit.
    fn take_for_termination(&mut self) -> Option<GitProcess> {
        let mut git_process = self.git_process.take()?;
        git_process.sample();
        self.stdin = None;
        self.stdout = None;
        Some(git_process)
    }

    /// Samples a metered process until dropped. Never returns.
    async fn sample_periodically(&mut self) {
        let Some(metered) = self.git_process.as_mut().and_then(|process| process.metered.as_mut())
        else {
            return std::future::pending().await;
        };
        loop {
            metered.sample();
            tokio::time::sleep(METER_INTERVAL).await;
        }
    }

    async fn abort(self, error: GitError) -> GitError {
        self.terminate().await;
        error
    }
}

impl Drop for RunningGit {
    fn drop(&mut self) {
        let Some(git_process) = self.take_for_termination() else { return };
        let reaper = git_process.shared.reaper.clone();
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => drop(reaper.spawn_on(git_process.terminate(), &runtime)),
            // There is no runtime to wait in, so kill immediately.
            Err(_) => git_process.signal(Signal::KILL),
        }
    }
}

impl GitProcess {
    fn signal(&self, signal: Signal) {
        if let Some(group) = self.group {
            // This fails only if the process group is already empty.
            let _ = kill_process_group(group, signal);
        }
    }

    fn sample(&mut self) {
        if let Some(metered) = &mut self.metered {
            metered.sample();
        }
    }

    /// Reaps the process. Cancel safe.
    async fn wait(&mut self) -> std::io::Result<Exit> {
        // Subscribe first, so that an exit just after a check is not missed.
        let mut exits = signal(SignalKind::child())?;
        loop {
            if let Some(exit) = self.child.try_wait4()? {
                let cpu = exit.rusage.utime + exit.rusage.stime;
                if let Some(metered) = &mut self.metered {
                    metered.record_cpu(cpu);
                }
                return Ok(Exit { status: exit.status, cpu });
            }
            exits.recv().await;
        }
    }

    async fn terminate(mut self) {
        self.signal(Signal::TERM);
        // A stopped process does not handle SIGTERM until it is resumed.
        self.signal(Signal::CONT);
        let result = tokio::time::timeout(TERM_GRACE_PERIOD, self.wait()).await;
        // Children may outlive git itself, so always kill the group.
        self.signal(Signal::KILL);
        if result.is_err() {
            let _ = self.wait().await;
        }
        self.wait_for_group_exit().await;
    }

    /// Waits until the process group is empty. The wait is limited because an unreaped zombie stays
    /// in the group forever.
    async fn wait_for_group_exit(&self) {
        let Some(group) = self.group else { return };
        for _ in 0..GROUP_EXIT_CHECKS {
            if test_kill_process_group(group).is_err() {
                return;
            }
            tokio::time::sleep(GROUP_EXIT_INTERVAL).await;
        }
    }

    async fn stderr_text(mut self) -> String {
        // A child that outlives git can keep the pipe open.
        let received = tokio::time::timeout(TERM_GRACE_PERIOD, &mut self.stderr).await;
        let bytes = received.ok().and_then(Result::ok).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

async fn with_deadline<T>(
    deadline: Instant,
    cancel: &CancellationToken,
    work: impl Future<Output = Result<T, GitError>>,
) -> Result<T, GitError> {
    tokio::select! {
        biased;
        () = cancel.cancelled() => Err(GitError::Cancelled),
        result = work => result,
        () = tokio::time::sleep_until(deadline) => Err(GitError::TimedOut),
    }
}

/// Writes all input. Errors are ignored: if git stops reading early, its exit status explains why.
async fn write_stdin(stdin: Option<ChildStdin>, input: &[u8]) {
    if let Some(mut stdin) = stdin {
        let _ = stdin.write_all(input).await;
        let _ = stdin.shutdown().await;
    }
}

async fn read_stdout(stdout: Option<ChildStdout>, max_output: usize) -> Result<Vec<u8>, GitError> {
    let mut output = Vec::new();
    if let Some(stdout) = stdout {
        // One extra byte shows whether the output exceeds the limit.
        let limit = u64::try_from(max_output).unwrap_or(u64::MAX).saturating_add(1);
        stdout.take(limit).read_to_end(&mut output).await.map_err(GitError::Io)?;
    }
    if output.len() > max_output { Err(GitError::OutputTooLarge(max_output)) } else { Ok(output) }
}

/// Keeps the start of stderr and drains the rest so that git does not block. Noise lines are never
/// truncated, because the next line would then appear to be part of them.
async fn capture_stderr(
    stderr: Option<impl AsyncRead + Unpin>,
    is_noise: fn(&str) -> bool,
) -> Vec<u8> {
    let mut captured = Vec::new();
    let Some(stderr) = stderr else { return captured };
    let mut stderr = BufReader::new(stderr);
    let mut line = Vec::new();
    while matches!(
        (&mut stderr).take(MAX_STDERR as u64).read_until(b'\n', &mut line).await,
        Ok(1..)
    ) {
        let is_important = !is_noise(String::from_utf8_lossy(&line).trim_end());
        let limit = if is_important { MAX_STDERR } else { MAX_STDERR_NOISE };
        let remaining = limit.saturating_sub(captured.len());
        if is_important || line.len() <= remaining {
            captured.extend_from_slice(&line[..remaining.min(line.len())]);
        }
        line.clear();
    }
    captured
}

/// Periodically reports the CPU time of a process and its descendants, until dropped.
async fn report_cpu_time(process: Pid, on_progress: &(dyn Fn(Duration) + Send + Sync)) {
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        on_progress(usage::measure(process).cpu);
    }
}

/// Returns a descriptor with a shared lock on the file, for git to inherit. Fails if the file is
/// locked exclusively, which means that the caller does not hold the shared lock that it should.
///
/// An `flock` belongs to the open file, not the process. Each git process gets its own open file
/// with a shared lock. A writer also holds a shared lock, after briefly taking it exclusively. A
/// restarted agent therefore cannot write until its predecessor's git processes have exited.
pub(super) fn open_shared(path: &Path) -> std::io::Result<OwnedFd> {
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory)?;
    }
    let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
    rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared)?;
    Ok(file.into())
}
