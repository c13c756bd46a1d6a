//! Runs `trued up` with one repository, and measures its processes.

use std::ffi::OsStr;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use super::client::FetchClient;
use crate::cpu;

const NAME: &str = "bench";
const START_TIMEOUT: Duration = Duration::from_mins(1);

/// Whether the fetch cache and admission control are enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Features {
    On,
    Off,
}

/// A fleet in a temporary directory. Dropping it stops the fleet and deletes its data.
#[derive(Debug)]
pub(super) struct LocalFleet {
    /// The process of the router, controller and worker. Its children are the agents.
    process: Child,
    program: PathBuf,
    directory: TempDir,
    clone_url: String,
    /// Object ID of the repository's `HEAD`.
    head: String,
}

/// The resident memory of a process before a measurement.
#[derive(Debug)]
pub(super) struct MemoryBaseline {
    pid: String,
    bytes: u64,
}

impl MemoryBaseline {
    /// Returns the bytes by which the peak has exceeded the baseline.
    pub(super) fn peak_growth(&self) -> u64 {
        cpu::read_memory_bytes(&self.pid, "VmHWM:").saturating_sub(self.bytes)
    }
}

impl LocalFleet {
    /// Starts a fleet with a replica of `repository` on every fileserver, and waits until it is
    /// idle.
    pub(super) async fn start(
        program: &Path,
        repository: &Path,
        fileservers: u8,
        features: Features,
    ) -> anyhow::Result<Self> {
        let head =
            stdout_of(Command::new("git").arg("-C").arg(repository).args(["rev-parse", "HEAD"]))?;
        let (directory, count) = (tempfile::tempdir()?, fileservers.to_string());
        let log = directory.path().join("log");
        let mut up = trued(program, &directory);
        up.args(["up", "--listen", "127.0.0.1:0", "--fileservers", &count]);
        if features == Features::Off {
            up.env("TRUED_FETCH_CACHE__MAX_SIZE", "0").env("TRUED_ADMISSION__MODE", "off");
        }
        let process = up.stdout(Stdio::null()).stderr(File::create(&log)?).spawn()?;
        let (program, clone_url) = (program.to_owned(), String::new());
        let mut fleet = Self { process, program, directory, clone_url, head };
        let started = Instant::now();
        while !fleet.directory.path().join("data/up.json").exists()
            || fleet.cli(["status"]).is_err()
        {
            ensure!(
                started.elapsed() < START_TIMEOUT && fleet.process.try_wait()?.is_none(),
                "`trued up` did not become ready:\n{}",
                std::fs::read_to_string(&log)?
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let import = ["repo", "import", "--name", NAME, "--replicas", &count].map(OsStr::new);
        fleet.cli(import.into_iter().chain([repository.canonicalize()?.as_os_str()]))?;
        let shown: Value = serde_json::from_str(&fleet.cli(["repo", "show", NAME, "-o", "json"])?)?;
        fleet.clone_url.push_str(shown["clone_url"].as_str().context("missing clone_url")?);
        fleet.wait_until_idle().await?;
        Ok(fleet)
    }

    /// Creates a user with its own Git token, which connects from `127.0.0.HOST`.
    pub(super) async fn client(&self, user: &str, host: u8) -> anyhow::Result<FetchClient> {
        let token = self.cli(["git-token", "create", user, "--read", NAME])?;
        let client = FetchClient::new(&self.clone_url, token, &self.head, host)?;
        // Routers load new tokens periodically.
        let started = Instant::now();
        while let Err(error) = client.capabilities().await {
            ensure!(started.elapsed() < START_TIMEOUT, "the router rejects {user}: {error:#}");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        Ok(client)
    }

    /// Returns the CPU time of all of the fleet's processes, running or exited.
    pub(super) fn cpu_time(&self) -> Duration {
        cpu::tree_cpu_time(self.process.id())
    }

    /// Resets the peak memory of the router and the agents. Returns their baselines in that order.
    pub(super) fn reset_peak_memory(&self) -> anyhow::Result<Vec<MemoryBaseline>> {
        let router = self.process.id();
        let baseline = |pid: u32| {
            let (path, pid) = (format!("/proc/{pid}/clear_refs"), pid.to_string());
            std::fs::write(&path, "5").with_context(|| format!("cannot write {path}"))?;
            Ok(MemoryBaseline { bytes: cpu::read_memory_bytes(&pid, "VmRSS:"), pid })
        };
        std::iter::once(router).chain(cpu::children(router)).map(baseline).collect()
    }

    /// Waits for the maintenance that follows an import.
    async fn wait_until_idle(&self) -> anyhow::Result<()> {
        let (started, interval) = (Instant::now(), Duration::from_secs(2));
        loop {
            let before = self.cpu_time();
            tokio::time::sleep(interval).await;
            if self.cpu_time().saturating_sub(before) < interval / 5 {
                return Ok(());
            }
            ensure!(started.elapsed() < START_TIMEOUT * 10, "the fleet did not become idle");
        }
    }

    fn cli(&self, arguments: impl IntoIterator<Item: AsRef<OsStr>>) -> anyhow::Result<String> {
        stdout_of(trued(&self.program, &self.directory).args(arguments))
    }
}

impl Drop for LocalFleet {
    fn drop(&mut self) {
        if matches!(self.process.try_wait(), Ok(None)) {
            let _ = kill_process(Pid::from_child(&self.process), Signal::TERM);
            let _ = self.process.wait();
        }
    }
}

/// Builds a command for the fleet in `directory`.
fn trued(program: &Path, directory: &TempDir) -> Command {
    let mut command = Command::new(program);
    command.env_remove("TRUED_URL").env_remove("TRUED_DATABASE__URL").stdin(Stdio::null());
    command.arg("--data").arg(directory.path().join("data"));
    command
}

/// Runs a command and returns its stdout. The error includes its stderr.
fn stdout_of(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output().with_context(|| format!("failed to run {command:?}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {}: {stderr}", output.status);
    Ok(String::from_utf8(output.stdout)?.trim_end().to_owned())
}
