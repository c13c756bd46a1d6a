//! Pushes alone have a repository packed: nobody else may look at its copies for a week.

use crate::bench::push_cost::push;
use crate::database::sample::Sample;
use crate::database::scratch::Scratch;
use crate::database::tests::postgres;
use crate::goal::session::Source;
use crate::goal::shipped;
use crate::model::id::RepositoryId;

#[tokio::test]
async fn copies_are_to_be_packed_after_more_than_twenty_pushes() {
    for scratch in [Scratch::sqlite().await.unwrap()].into_iter().chain(postgres().await) {
        let fleet = Sample { repositories: 2, fileservers: 3, racks: 3, wanted: 3, stale: 0, seed: 1 };
        fleet.make(scratch.database(), |_| {}).await.unwrap();
        let source = Source::new(scratch.url()).unwrap();
        let goals = shipped::shipped(source.engine()).unwrap();
        let goal = goals.iter().find(|goal| goal.name == "replicas-packed").unwrap();
        for (pushes, found) in [(1, 0), (20, 3)] {
            for _ in 0..pushes {
                push(&scratch, RepositoryId(1), 1_000).await.unwrap();
            }
            assert_eq!(source.collect(goal, 10).await.unwrap().0.len(), found);
        }
    }
}
