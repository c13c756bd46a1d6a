//! Tests that pushes alone trigger a repack, since nothing else may inspect the replicas for a
//! week.

use crate::push_cost::push;
use trued_db::scratch::ScratchDatabase;
use trued_db::synthetic_fleet::SyntheticFleet;
use trued_db::testing::postgres;
use trued_goals::builtin;
use trued_goals::session::GoalEvaluator;
use trued_model::id::RepositoryId;

#[tokio::test]
async fn repack_is_due_after_more_than_twenty_pushes() {
    for scratch in [ScratchDatabase::sqlite().await.unwrap()].into_iter().chain(postgres().await) {
        let fleet = SyntheticFleet {
            repositories: 2,
            fileservers: 3,
            racks: 3,
            replication_factor: 3,
            stale_per_million: 0,
            seed: 1,
        };
        fleet.create(scratch.database(), |_| {}).await.unwrap();
        let source = GoalEvaluator::new(scratch.url()).unwrap();
        let goals = builtin::builtin_goals(source.engine()).unwrap();
        let goal = goals.iter().find(|goal| goal.name == "replicas-packed").unwrap();
        for (pushes, found) in [(1, 0), (20, 3)] {
            for _ in 0..pushes {
                push(&scratch, RepositoryId(1), 1_000).await.unwrap();
            }
            assert_eq!(source.collect(goal, 10).await.unwrap().0.len(), found);
        }
    }
}
