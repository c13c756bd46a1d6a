//! What a push's transactions in SQL cost with this program's indexes and triggers, and without them.
//!
//! Two databases of the same sample, one of which has only primary and unique keys left. Turns alternate, so that
//! whatever else happens on the machine is in both.

use super::{median, ms};
use crate::database::pushes::{self, Closing, Opened, Opening};
use crate::database::repositories;
use crate::database::sample::{self, Sample};
use crate::database::scratch::Scratch;
use crate::model::checksum::Checksum;
use crate::model::fleet::ReplicaState;
use crate::model::id::RepositoryId;
use anyhow::Context as _;
use serde::Serialize;
use std::time::{Duration, Instant};

/// Pushes of one turn: as many as `SQLite`'s log takes before it begins anew, so that its size tells what was written.
const TURN: i64 = 25;

/// What pushes cost in one of the two.
#[derive(Debug, Clone, Serialize)]
pub struct Cost {
    /// Which.
    pub name: &'static str,
    /// Opening and committing one, on average over the middle turn.
    pub push_ms: f64,
    /// Bytes that one writes to the database's log.
    pub bytes: i64,
}

struct Side<'a> {
    scratch: &'a Scratch,
    turns: Vec<Duration>,
    bytes: i64,
}

/// Pushes in turns, each to another repository, which it makes larger by `adds` bytes.
///
/// # Errors
/// When the engine fails.
pub async fn measure(with: &Scratch, repositories: i64, turns: i64, adds: i64) -> anyhow::Result<Vec<Cost>> {
    let without = with.like().await?;
    let sample = Sample { repositories, fileservers: 30, racks: 10, wanted: 3, stale: 100, seed: 1 };
    for scratch in [with, &without] {
        sample.make(scratch.database(), |_| {}).await?;
    }
    sample::strip(without.database()).await?;
    let mut sides = [with, &without].map(|scratch| Side { scratch, turns: Vec::new(), bytes: 0 });
    for turn in 0..turns.max(1) {
        for side in &mut sides {
            let db = side.scratch.database();
            let before = sample::logged(db, true).await?;
            let began = Instant::now();
            for number in 0..TURN {
                push(side.scratch, RepositoryId(1 + (turn * TURN + number) * 7 % repositories), adds).await?;
            }
            side.turns.push(began.elapsed());
            side.bytes += sample::logged(db, false).await? - before;
        }
    }
    let names = ["with indexes and triggers", "with keys alone"];
    let cost = |(name, side): (&'static str, Side<'_>)| Cost {
        name,
        push_ms: ms(median(side.turns) / 25),
        bytes: side.bytes / (turns.max(1) * TURN),
    };
    Ok(names.into_iter().zip(sides).map(cost).collect())
}

/// As a router does it: opened, voted for by all, committed with the size that it has now.
pub(super) async fn push(scratch: &Scratch, repository: RepositoryId, adds: i64) -> anyhow::Result<()> {
    let db = scratch.database();
    let row = repositories::by_id(db, repository).await?.context("a repository of the sample")?;
    let places = pushes::places(db, repository).await?;
    let live = places.iter().filter(|place| place.state == ReplicaState::Live && place.in_sync);
    let ready: Vec<_> = live.map(|place| place.id).collect();
    let sum = blake3::hash(&row.version.to_le_bytes());
    let new = Checksum { key: 1, sum: *sum.as_bytes() };
    let opening = Opening {
        repository,
        router: "bench",
        base_version: row.version,
        commands: &[],
        new,
        ready: &ready,
        lease_ms: 60_000,
        above: 0,
    };
    let Opened::Open(open) = pushes::open(db, &opening).await? else { anyhow::bail!("a push did not open") };
    let closing = Closing { repository, id: open.id, epoch: open.epoch, base_version: open.base_version };
    pushes::commit(db, closing, &new, &ready, row.bytes.saturating_add(adds)).await?;
    Ok(())
}
