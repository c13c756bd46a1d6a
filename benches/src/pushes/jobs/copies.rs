//! The jobs that copy a whole repository: mirror pulls, healing, backups and restores.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::ensure;
use tempfile::TempDir;

use super::{Cost, Jobs, NAME, run_timed};
use crate::herd::fleet::LocalFleet;
use crate::pushes::FILESERVERS;
use crate::pushes::reads::wait_for_indexes;

/// Each poll starts a process, which takes a core from the repair for about 25 ms.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const REPAIR_TIMEOUT: Duration = Duration::from_mins(30);

/// Where a copy finds the packs of its source.
#[derive(Clone, Copy)]
pub(super) enum Packs {
    OnDisk,
    InMemory,
}

impl Packs {
    /// Syncs the file system, and reads the packs below `directory` or evicts them from memory.
    fn prepare(self, directory: &Path) -> anyhow::Result<()> {
        run_timed(Command::new("sync").arg("-f").arg(directory))?;
        let action = match self {
            Self::OnDisk => "dd if={} iflag=nocache count=0 ;",
            Self::InMemory => "cat {} ;",
        };
        let mut find = Command::new("find");
        find.arg(directory).args(["-name", "*.pack", "-exec"]).args(action.split(' '));
        run_timed(&mut find).map(drop)
    }
}

impl Jobs {
    pub(super) async fn mirror(&mut self) -> anyhow::Result<()> {
        let add = ["mirror", "add", "mirrored", &self.source_url];
        let (cost, _) = self.repair(&add, "pull-mirror").await?;
        wait_for_indexes(&self.fleet).await?;
        let scratch = TempDir::new()?;
        let clone = format!("clone -q --mirror {} {}", self.source_url, scratch.path().display());
        let stock = self.local(1, &clone)?;
        self.record("mirror's first pull", "git clone --mirror", cost, stock);
        Ok(())
    }

    /// The time of this job is that of its attempt.
    pub(super) async fn heal(&mut self, packs: Packs) -> anyhow::Result<()> {
        let (name, label) = match packs {
            Packs::OnDisk => ("idle", "healing a replica from disk"),
            Packs::InMemory => ("busy", "healing a replica from memory"),
        };
        let source = self.source.to_string_lossy();
        self.fleet.cli(["repo", "import", "--name", name, "--replicas", "2", &source])?;
        wait_for_indexes(&self.fleet).await?;
        // The directory of all fileservers.
        packs.prepare(&self.fleet.root(""))?;
        let (cost, time) =
            self.repair(&["repo", "set", name, "--replicas", "3"], "replicate").await?;

        let scratch = TempDir::new()?;
        let mut copy = Command::new("sh");
        copy.args(["-c", r#"cp -r --reflink=never "$0" "$1" && sync -f "$1""#]);
        packs.prepare(&self.source)?;
        let stock = run_timed(copy.arg(&self.source).arg(scratch.path()))?;
        self.record(label, "cp and sync", Cost { time, ..cost }, stock);
        Ok(())
    }

    /// Replaces the fleet, because backups would add to the costs of the other jobs.
    pub(super) async fn backup_and_restore(&mut self) -> anyhow::Result<()> {
        let store = TempDir::new()?;
        let settings = [("TRUED_BACKUP__URL", &*store.path().to_string_lossy())];
        self.fleet = LocalFleet::start_empty(&self.program, FILESERVERS, &settings).await?;
        let source = self.source.to_string_lossy();
        self.repair(&["repo", "import", "--name", NAME, &source], "back-up").await?;
        wait_for_indexes(&self.fleet).await?;

        let (backup, _) = self.repair(&["backup", "now", NAME, "--full"], "back-up").await?;
        let scratch = TempDir::new()?;
        let bundle = scratch.path().join("bundle").display().to_string();
        let stock = self.local(1, &format!("bundle create -q {bundle} --all"))?;
        self.record("full backup", "git bundle create", backup, stock);

        let restore = self.cli(&["backup", "restore", NAME, "--name", "restored"]).await?;
        let stock = self.local(1, &format!("clone -q --mirror {bundle} {bundle}-clone"))?;
        self.record("restore", "git clone of a bundle", restore, stock);
        Ok(())
    }

    /// Runs a command, and waits for the repair that it causes. Also returns the time of the
    /// attempt alone.
    async fn repair(&self, arguments: &[&str], step: &str) -> anyhow::Result<(Cost, Duration)> {
        self.fleet.wait_until_idle().await?;
        let before = self.attempt_times(step)?.len();
        let job = async || {
            let started = Instant::now();
            self.fleet.cli(arguments)?;
            while self.attempt_times(step)?.len() == before {
                ensure!(started.elapsed() < REPAIR_TIMEOUT, "no {step} has succeeded");
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        let cost = self.on_fleet(1, job).await?;
        Ok((cost, self.attempt_times(step)?[before]))
    }

    /// Returns the times of the successful attempts of a step, oldest first.
    fn attempt_times(&self, step: &str) -> anyhow::Result<Vec<Duration>> {
        let query = format!(
            "SELECT duration_ms FROM repair_history \
              WHERE step = '{step}' AND outcome = 'succeeded' ORDER BY attempt_id"
        );
        let csv = self.fleet.cli(["sql", &query, "-o", "csv"])?;
        csv.lines().skip(1).map(|ms| Ok(Duration::from_millis(ms.parse()?))).collect()
    }
}
