//! Measures how fast a spare fileserver replaces one that is lost or evacuated.
//!
//! One replacement has three phases, each with other traffic and at most a quarter of the replicas.

use super::clients::{Clients, Traffic};
use super::{FleetShape, MAX_SAMPLE, POLL_INTERVAL, SEEDED, SPARES, in_parallel, seed, wait_until};
use crate::herd::fleet::{LocalFleet, stdout_of};
use crate::meter::{ResourceMeter, ratio};
use crate::pushes::writers::git;
use crate::pushes::{Figure, per_second};
use crate::{cpu, ms, statistics};
use anyhow::{Context as _, ensure};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use trued_db::Database;
use trued_db::testing::read;
use trued_model::Timestamp;

const CONCURRENT_GIT_PROCESSES: usize = 4;

/// Keeps replicas off the spare fileservers.
pub(super) fn reserve_spares(fleet: &LocalFleet) -> anyhow::Result<()> {
    SPARES.iter().try_for_each(|spare| fleet.cli(["fileserver", "evacuate", spare]).map(drop))
}

pub(super) async fn measure_loss(
    fleet: &LocalFleet,
    db: &Database,
    shape: &FleetShape,
) -> anyhow::Result<Vec<Figure>> {
    let spare = SPARES[0];
    let start = Replacement::lose(fleet, db, SEEDED[0], spare);
    let (replacement, mut figures) =
        measure("loss", start, Traffic::SATURATING, fleet, shape).await?;
    replacement.finish().await?;

    eprintln!("cloning with stock git");
    let mut sample = fleet.replicas_on_disk(spare);
    sample.truncate(MAX_SAMPLE as usize);
    let stock = check_and_clone(&sample)?;
    // These are the first two figures of `measure`.
    figures[0].stock = Some(stock.per_second);
    figures[1].stock = Some(stock.cpu_ms);
    Ok(figures)
}

pub(super) async fn measure_evacuation(
    fleet: &LocalFleet,
    db: &Database,
    shape: &FleetShape,
) -> anyhow::Result<Vec<Figure>> {
    let start = Replacement::evacuate(fleet, db, SEEDED[1], SPARES[1]);
    Ok(measure("evacuation", start, Traffic::BUSY_CLIENT, fleet, shape).await?.1)
}

/// Measures the replacement that `start` begins: beside light traffic, alone, and beside `heavy`.
async fn measure<'a>(
    scenario: &str,
    start: impl Future<Output = anyhow::Result<Replacement<'a>>>,
    heavy: Traffic,
    fleet: &LocalFleet,
    shape: &FleetShape,
) -> anyhow::Result<(Replacement<'a>, Vec<Figure>)> {
    let light_writers = Traffic::LIGHT.writers(scenario)?;
    let heavy_writers = heavy.writers(scenario)?;
    let calibrate =
        |traffic, writers| Clients::calibrate(fleet, traffic, writers, seed::name, shape.duration);
    let mut light = calibrate(Traffic::LIGHT, &light_writers).await?;
    let mut heavy = calibrate(heavy, &heavy_writers).await?;

    let replacement = start.await?;
    let db = replacement.db;
    wait_until("the first copy", async || Ok(replacement.copied().await? > 0)).await?;
    let phase = async || replacement.observe(shape.duration, shape.replicas / 4).await;
    let rate = async || Ok(phase().await?.per_second);
    let beside_light = light.measure_beside(scenario, "copies/s", rate()).await?;

    eprintln!("{scenario}: copying alone");
    let meter = ResourceMeter::start(db).await?;
    let cpu_before = fleet.cpu_time();
    let alone = phase().await?;
    let server_cpu =
        ms(fleet.cpu_time().saturating_sub(cpu_before)) / ratio(alone.copied.max(1), 1);
    let usage = meter.per_operation(db, alone.copied).await?;

    let mut figures = Figure::available([
        (&format!("{scenario}: copies/s alone"), Some(alone.per_second)),
        (&format!("{scenario}: server CPU per copy, ms"), Some(server_cpu)),
        (&format!("{scenario}: database CPU per copy, ms"), usage.database_cpu_ms),
    ]);
    figures.extend(beside_light);
    figures.extend(heavy.measure_beside(scenario, "copies/s", rate()).await?);
    Ok((replacement, figures))
}

/// The copying of every repository to a spare fileserver.
pub(super) struct Replacement<'a> {
    db: &'a Database,
    replaced: &'static str,
    spare: &'static str,
    since: Timestamp,
}

struct Phase {
    copied: i64,
    per_second: f64,
}

impl<'a> Replacement<'a> {
    /// Kills the agent of `replaced`, and returns when the first copy has started.
    pub(super) async fn lose(
        fleet: &LocalFleet,
        db: &'a Database,
        replaced: &'static str,
        spare: &'static str,
    ) -> anyhow::Result<Self> {
        let replacement = Self::prepare(fleet, db, replaced, spare).await?;
        fleet.kill_agent(replaced)?;
        let is_offline = async || Ok(fleet.fileserver(replaced)?["health"] == "offline");
        wait_until("the loss to be noticed", is_offline).await?;
        fleet.cli(["fileserver", "lost", replaced, "--reason", "benchmark", "--yes"])?;
        wait_until("the first attempt", async || Ok(replacement.started_at().await?.is_some()))
            .await?;
        Ok(replacement)
    }

    async fn evacuate(
        fleet: &LocalFleet,
        db: &'a Database,
        replaced: &'static str,
        spare: &'static str,
    ) -> anyhow::Result<Self> {
        let replacement = Self::prepare(fleet, db, replaced, spare).await?;
        fleet.cli(["fileserver", "evacuate", replaced])?;
        Ok(replacement)
    }

    async fn prepare(
        fleet: &LocalFleet,
        db: &'a Database,
        replaced: &'static str,
        spare: &'static str,
    ) -> anyhow::Result<Self> {
        // Moves to the empty fileserver would count as copies.
        fleet.cli(["policy", "set", "goals.disks-balance.mode=observe", "--yes"])?;
        fleet.cli(["fileserver", "serve", spare])?;
        let counts = async || Ok(fleet.fileserver(spare)?["counts_for_replication"] == true);
        wait_until("the spare fileserver", counts).await?;
        Ok(Self { db, replaced, spare, since: db.now().await? })
    }

    async fn started_at(&self) -> trued_db::Result<Option<Timestamp>> {
        Ok(statistics::progress(self.db, "replicas-suffice", self.since).await?.started_at)
    }

    /// Counts the complete replicas on the spare fileserver.
    async fn copied(&self) -> trued_db::Result<i64> {
        let sql = r"/* replacement::copied */
            SELECT count(*)
              FROM replicas
             WHERE fileserver_id = (SELECT id FROM fileservers WHERE name = $1)
               AND state = 'live'";
        read(self.db, sql).bind(self.spare).scalar().await
    }

    /// Waits until `duration` has passed, or `limit` more copies are complete.
    async fn observe(&self, duration: Duration, limit: u32) -> anyhow::Result<Phase> {
        let started = Instant::now();
        let before = self.copied().await?;
        loop {
            tokio::time::sleep(2 * POLL_INTERVAL).await;
            let copied = self.copied().await? - before;
            let elapsed = started.elapsed();
            if elapsed >= duration || copied >= limit.into() {
                return Ok(Phase { copied, per_second: ratio(copied, 1) / elapsed.as_secs_f64() });
            }
        }
    }

    /// Waits for the last copy, and returns the time since the first one started. Fails if another
    /// fileserver's health has changed meanwhile.
    pub(super) async fn finish(&self) -> anyhow::Result<Duration> {
        let sql = r"/* replacement::repositories */
            SELECT count(*)
              FROM repositories";
        let total: i64 = read(self.db, sql).scalar().await?;
        wait_until("the last copy", async || Ok(self.copied().await? >= total)).await?;
        let started_at = self.started_at().await?.context("no attempt has started")?;
        let duration = self.db.now().await?.since(started_at);

        let sql = r"/* replacement::disturbed */
            SELECT name
              FROM fileservers
             WHERE name <> $1 AND health_since > $2";
        let disturbed: Vec<String> =
            read(self.db, sql).bind(self.replaced).bind(self.since).scalars().await?;
        ensure!(disturbed.is_empty(), "the health of {disturbed:?} changed during the copies");
        Ok(duration)
    }
}

pub(super) struct StockClones {
    pub(super) per_second: f64,
    cpu_ms: f64,
}

/// Checks the copies with `git fsck`, and measures `git clone --mirror` on them.
pub(super) fn check_and_clone(copies: &[PathBuf]) -> anyhow::Result<StockClones> {
    in_parallel(copies, CONCURRENT_GIT_PROCESSES, |copy| {
        let fsck = stdout_of(git(copy).args(["--git-dir=.", "fsck", "--full"]));
        fsck.with_context(|| format!("{} is damaged", copy.display()))
    })?;
    let count = u32::try_from(copies.len())?;
    let mirrors = TempDir::new()?;
    let cpu_before = cpu::own_and_reaped_cpu_time();
    let started = Instant::now();
    in_parallel(copies, CONCURRENT_GIT_PROCESSES, |copy| {
        let mirror = TempDir::new_in(mirrors.path())?.keep();
        stdout_of(git(&mirror).args(["clone", "-q", "--mirror", "--no-local"]).arg(copy).arg("."))
    })?;
    let cpu = cpu::own_and_reaped_cpu_time().saturating_sub(cpu_before);
    Ok(StockClones {
        per_second: per_second(count, started.elapsed()),
        cpu_ms: ms(cpu) / f64::from(count),
    })
}
