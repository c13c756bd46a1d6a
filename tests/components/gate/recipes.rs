//! No goal in the documentation draws a warning from the lints, the review or the plan.

use trued_model::simulation::Scenario;
use trued_revisions::{Proposal, review};
use trued_testkit::on_each_engine;
use trued_testkit::recipes::{Recipe, data_files, recipes};

use super::Fleet;

/// These contradict or repeat another recipe, so they are planned apart from the rest.
const ALTERNATIVES: [&str; 4] = ["two-on-ssd", "unused-on-hdd", "forks-away", "all-have-four"];

async fn assert_no_warning(fleet: &Fleet, recipes: Vec<Recipe>) {
    let admin = &fleet.admin;
    let count = recipes.len();
    let files = recipes.into_iter().map(|recipe| (recipe.path(), recipe.text));
    let files = files.chain(data_files()).collect();
    let proposal = review(&admin.db, &admin.source, admin.definitions.current(), files);
    let Proposal { review, current, proposed, .. } = proposal.await.unwrap();
    let problems = [review.errors, review.warnings].concat();
    assert!(problems.is_empty(), "{problems:#?}");
    assert_eq!(review.goals.len(), count, "two recipes have the same name");

    let plan = admin.simulator.run(current, Some(proposed), &Scenario::default()).await.unwrap();
    assert!(plan.incomplete.is_empty() && plan.regressions.is_empty(), "{plan:#?}");
    assert!(plan.blocked.is_empty() && plan.conflicts.is_empty(), "{plan:#?}");
}

on_each_engine! {
    #[ignore = "slow"]
    async fn no_recipe_draws_a_warning(scratch) {
        let fleet = Fleet::in_database(scratch, 100).await;
        fleet.populate().await;
        let label_ssds = r"
            INSERT INTO fileserver_labels (fileserver_id, key, value)
            VALUES (3, 'disk', 'ssd'), (4, 'disk', 'ssd')";
        fleet.execute(label_ssds).await;
        let (alternatives, others) =
            recipes().into_iter().partition(|recipe| ALTERNATIVES.contains(&recipe.name.as_str()));
        assert_no_warning(&fleet, others).await;
        assert_no_warning(&fleet, alternatives).await;
    }
}
