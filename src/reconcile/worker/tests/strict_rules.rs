//! Tests that a worker obeys strict rules that took effect after an attempt was queued.

use std::path::Path;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use trued_goals::{Goal, SqlEngine};
use trued_model::finding::Subject;
use trued_model::id::FileserverId;
use trued_model::step::Step;
use trued_revisions::{ActiveDefinitions, Definitions};
use trued_testkit::on_each_engine;

use crate::Recheck;
use crate::testing::{WorkerTestFleet, fast_settings, fleet};

const RULE: &str = "\
-- goal: eu
-- summary: A rule.
-- kind: strict-placement
-- subject: replica
-- repair: relocate
--
SELECT repository_id, fileserver_id FROM placements
";

/// Confirms every finding, and cannot query rules.
struct FailingRules;

impl Recheck for FailingRules {
    fn is_still_violated<'a>(&'a self, _: &'a str, _: &'a Subject) -> BoxFuture<'a, Option<bool>> {
        async { Some(true) }.boxed()
    }
}

/// Runs the queued attempt under a failing strict rule that last forbade these fileservers.
async fn run(fleet: &mut WorkerTestFleet, forbidden: &[FileserverId]) -> String {
    let rule = Goal::parse(Path::new("eu.sql"), RULE, SqlEngine::Sqlite).unwrap();
    let result = rule.rule_result(Ok(Arc::new(forbidden.iter().copied().collect())));
    let results = [(fleet.repository.id, vec![result])].into();
    trued_db::restrictions::record(fleet.db(), &results, &fleet.ids).await.unwrap();

    let mut worker = fleet.worker(fast_settings());
    let mut definitions = Definitions::clone(&worker.definitions.current());
    definitions.goals.insert(rule.name.clone(), Arc::new(rule));
    worker.definitions = ActiveDefinitions::fixed(definitions);
    worker.recheck = Arc::new(FailingRules);
    fleet.start(worker);
    fleet.wait_until_idle().await;
    fleet.last_result().await.message
}

on_each_engine! {
    async fn nothing_is_copied_to_a_forbidden_fileserver(scratch) {
        let mut fleet = fleet(scratch, 3, 2).await;
        fleet.enqueue(Step::Replicate, Some(1), 3).await;
        let forbidden = [fleet.ids[2]];
        let message = run(&mut fleet, &forbidden).await;
        assert!(message.starts_with("goal eu is not known to allow"), "{message}");
        assert!(fleet.replica(3).await.is_none());
    }

    async fn failing_rule_permits_a_copy_that_it_last_allowed(scratch) {
        let mut fleet = fleet(scratch, 3, 2).await;
        fleet.enqueue(Step::Replicate, Some(1), 3).await;
        let message = run(&mut fleet, &[]).await;
        assert!(fleet.replica(3).await.is_some(), "{message}");
    }

    async fn forbidden_replica_stays_until_allowed_ones_suffice(scratch) {
        let mut fleet = fleet(scratch, 4, 4).await;
        fleet.enqueue(Step::Remove, None, 4).await;
        let forbidden = [fleet.ids[2], fleet.ids[3]];
        let message = run(&mut fleet, &forbidden).await;
        assert!(message.starts_with("the replica is needed: 2 others"), "{message}");
    }
}
