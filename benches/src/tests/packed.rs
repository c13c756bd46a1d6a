//! Tests that the reports of pushes alone trigger a repack, since nothing else may inspect the
//! replicas for a week.

use crate::synthetic_fleet::SyntheticFleet;
use anyhow::Context as _;
use std::time::Duration;
use trued_db::scratch::ScratchDatabase;
use trued_db::serving::pushes::{self, OpenOutcome, OpenPushRequest, PushEntry, PushHandle};
use trued_db::storage::repositories;
use trued_db::testing::permit;
use trued_db::testing::scratch_databases;
use trued_goals::builtin;
use trued_goals::session::GoalEvaluator;
use trued_model::ByteSize;
use trued_model::checksum::Checksum;
use trued_model::fleet::ReplicaState;
use trued_model::id::RepositoryId;
use trued_model::wire::PackStats;
use trued_model::write_gate::RefWrite;

#[tokio::test]
async fn repack_is_due_when_pushes_report_enough_unpacked_bytes() {
    for scratch in scratch_databases().await {
        let fleet = SyntheticFleet {
            repositories: 2,
            fileservers: 3,
            racks: 3,
            zones: 0,
            replication_factor: 3,
            stale_per_million: 0,
            seed: 1,
        };
        fleet.create(scratch.database(), |_| {}).await.unwrap();
        // After a week without a repack, fewer bytes would suffice.
        let repacked = "UPDATE replicas SET repacked_at = (SELECT now FROM clock) - 3600000";
        trued_db::testing::query(scratch.database(), repacked).execute().await.unwrap();
        let source = GoalEvaluator::new(scratch.url()).unwrap();
        let goals = builtin::builtin_goals(source.engine()).unwrap();
        let goal = goals.iter().find(|goal| goal.name == "replicas-packed").unwrap();
        for (pushes, unpacked_mib, found) in [(22, 2, 0), (1, 11, 3)] {
            for _ in 0..pushes {
                push(&scratch, RepositoryId(1), ByteSize::mib(unpacked_mib)).await.unwrap();
            }
            assert_eq!(source.collect(goal, 10).await.unwrap().0.len(), found);
        }
    }
}

/// Opens and commits a push as a router does, with all replicas voting and reporting 100 MiB.
async fn push(
    scratch: &ScratchDatabase,
    repository: RepositoryId,
    unpacked_bytes: ByteSize,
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
        permit: permit(RefWrite::Grow, repository),
        router: "bench",
        base_version: row.version,
        push: PushEntry { pusher: "", origin: None, key: None, commands: &[] },
        batched: &[],
        new,
        ready: &ready,
        lease: Duration::from_mins(1),
        min_epoch: 0,
    };
    let OpenOutcome::Open(open) = pushes::open(db, &opening).await? else {
        anyhow::bail!("failed to open a push")
    };
    let closing =
        PushHandle { repository, id: open.id, epoch: open.epoch, base_version: open.base_version };
    let stats =
        PackStats { packs: 3, loose: 0, indexed: true, unpacked_bytes, old_packs: 0, base: None };
    let pack_stats = ready.iter().map(|id| (*id, stats)).collect();
    let sizes = pushes::ReplicaSizes { largest: ByteSize::mib(100), pack_stats };
    pushes::commit(db, closing, &new, &ready, sizes).await?;
    Ok(())
}
