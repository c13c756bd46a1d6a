//! Measures the database transactions of a push with and without trued's indexes and triggers.
//!
//! Uses two databases with the same synthetic fleet, one stripped to primary and unique keys.
//! Rounds alternate between them so that both see the same background noise.

use super::{median, ms};
use anyhow::Context as _;
use serde::Serialize;
use std::time::{Duration, Instant};
use trued_db::pushes::{self, OpenOutcome, OpenPushRequest, PushEntry, PushHandle};
use trued_db::repositories;
use trued_db::scratch::ScratchDatabase;
use trued_db::synthetic_fleet::{self, SyntheticFleet};
use trued_model::checksum::Checksum;
use trued_model::fleet::ReplicaState;
use trued_model::id::RepositoryId;

/// Pushes per round. They fit into `SQLite`'s write-ahead log before it restarts, so its size
/// equals the bytes written.
const ROUND_SIZE: i64 = 25;

/// Push cost in one of the two databases.
#[derive(Debug, Clone, Serialize)]
pub struct PushCost {
    /// Scenario name.
    pub name: &'static str,
    /// Mean time to open and commit a push in the median round.
    pub push_ms: f64,
    /// Bytes written to the write-ahead log per push.
    pub bytes: i64,
}

/// One database and its measurements.
struct Scenario<'a> {
    scratch: &'a ScratchDatabase,
    rounds: Vec<Duration>,
    bytes: i64,
}

/// Runs rounds of pushes. Each push goes to a different repository and grows it by the given number
/// of bytes.
///
/// # Errors
/// Fails on a database error.
pub async fn measure(
    with: &ScratchDatabase,
    repositories: i64,
    rounds: i64,
    added_bytes: i64,
) -> anyhow::Result<Vec<PushCost>> {
    let without = with.sibling().await?;
    let sample = SyntheticFleet {
        repositories,
        fileservers: 30,
        racks: 10,
        replication_factor: 3,
        stale_per_million: 100,
        seed: 1,
    };
    for scratch in [with, &without] {
        sample.create(scratch.database(), |_| {}).await?;
    }
    synthetic_fleet::strip_indexes(without.database()).await?;
    let mut scenarios =
        [with, &without].map(|scratch| Scenario { scratch, rounds: Vec::new(), bytes: 0 });
    for round in 0..rounds.max(1) {
        for scenario in &mut scenarios {
            let db = scenario.scratch.database();
            let before = synthetic_fleet::wal_bytes(db, true).await?;
            let start = Instant::now();
            for number in 0..ROUND_SIZE {
                push(
                    scenario.scratch,
                    RepositoryId(1 + (round * ROUND_SIZE + number) * 7 % repositories),
                    added_bytes,
                )
                .await?;
            }
            scenario.rounds.push(start.elapsed());
            scenario.bytes += synthetic_fleet::wal_bytes(db, false).await? - before;
        }
    }
    let names = ["with indexes and triggers", "with keys only"];
    let cost = |(name, scenario): (&'static str, Scenario<'_>)| PushCost {
        name,
        push_ms: ms(median(scenario.rounds) / 25),
        bytes: scenario.bytes / (rounds.max(1) * ROUND_SIZE),
    };
    Ok(names.into_iter().zip(scenarios).map(cost).collect())
}

/// Opens and commits a push as a router does, with all replicas voting and the size updated.
pub(super) async fn push(
    scratch: &ScratchDatabase,
    repository: RepositoryId,
    added_bytes: i64,
) -> anyhow::Result<()> {
    let db = scratch.database();
    let row = repositories::by_id(db, repository)
        .await?
        .context("repository not found in the synthetic fleet")?;
    let replicas = pushes::replicas(db, repository).await?;
    let live =
        replicas.iter().filter(|replica| replica.state == ReplicaState::Live && replica.in_sync);
    let ready: Vec<_> = live.map(|replica| replica.id).collect();
    let sum = blake3::hash(&row.version.to_le_bytes());
    let new = Checksum { key: 1, sum: *sum.as_bytes() };
    let opening = OpenPushRequest {
        repository,
        router: "bench",
        base_version: row.version,
        push: PushEntry { pusher: "", commands: &[] },
        batched: &[],
        new,
        ready: &ready,
        lease_ms: 60_000,
        min_epoch: 0,
    };
    let OpenOutcome::Open(open) = pushes::open(db, &opening).await? else {
        anyhow::bail!("failed to open a push")
    };
    let closing =
        PushHandle { repository, id: open.id, epoch: open.epoch, base_version: open.base_version };
    pushes::commit(db, closing, &new, &ready, row.bytes.saturating_add(added_bytes)).await?;
    Ok(())
}
