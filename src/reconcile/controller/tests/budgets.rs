//! Tests of the budget for the destructive repairs of an operator's goals.

use super::{ControllerFixture, fast_settings, setup};
use trued_db::reconcile::{attempts, budgets, circuit_breakers};
use trued_db::testing::exceptions;
use trued_model::revision::{DefinitionFiles, RevisionFiles};
use trued_revisions::ActiveDefinitions;
use trued_testkit::on_each_engine;

const REMOVING_REPAIR: &str = r#"
summary = "Removes a repository."
subject = "repository"
program = "remove-repository"
"#;

/// Meant to say `LIKE`.
const MISTAKEN_GOAL: &str = "\
-- summary: Temporary repositories are removed.
-- repair: discard
-- schedule: * * * * * *
-- breaker: none
--
SELECT id AS repository_id FROM repositories WHERE name NOT LIKE 'tmp/%'
";

const LOWERING_GOAL: &str = "\
-- summary: Two replicas suffice.
-- repair: set-replication
-- schedule: * * * * * *
-- budget: 1
--
SELECT id AS repository_id, 2 AS desired_replicas FROM repositories WHERE replication_factor > 2
";

const OVER_BUDGET: &str = "SELECT count(*) FROM findings WHERE deferral->>'why' = 'over_budget'";

/// Stores the built-in repairs, [`REMOVING_REPAIR`] and an operator's goal `tidy`, if any.
async fn install(fixture: &ControllerFixture, goal: Option<&str>) -> ActiveDefinitions {
    let mut builtin = trued_revisions::builtin_files();
    builtin.retain(|path, _| path.starts_with("repairs/"));
    let mut operator =
        DefinitionFiles::from([("repairs/discard.toml".into(), REMOVING_REPAIR.into())]);
    operator.extend(goal.map(|text| ("goals/tidy.sql".to_owned(), text.to_owned())));
    let files = RevisionFiles { builtin, operator };
    let definitions = trued_revisions::testing::install_files(fixture.db(), files).await;
    let errors = &definitions.current().errors;
    assert!(errors.is_empty(), "{errors:?}");
    definitions
}

/// Creates three repositories and starts the goal, once `allow` has set its allowance.
async fn start(fixture: &ControllerFixture, goal: &str, allow: &'static str) -> ActiveDefinitions {
    exceptions::pause(fixture.db(), "tidy").await;
    let definitions = install(fixture, Some(goal)).await;
    fixture.execute(allow).await;
    for name in ["a", "b", "c"] {
        fixture.repository(name, 3, 3).await;
    }
    exceptions::end(fixture.db(), "tidy").await;
    definitions
}

async fn wait_for_deferrals(fixture: &ControllerFixture, count: i64) {
    let deferred =
        async |fixture: &ControllerFixture| fixture.query_i64(OVER_BUDGET).await == count;
    fixture.wait_until("findings over budget", deferred).await;
}

on_each_engine! {
    // Runs in CI.
    async fn no_program_runs_before_the_number_is_confirmed(scratch) {
        let mut fixture = setup(scratch, 3).await;
        let stop = fixture.run(fast_settings()).await;
        let unconfirmed = "UPDATE goal_states SET budget_allowance = NULL";
        let definitions = start(&fixture, MISTAKEN_GOAL, unconfirmed).await;
        wait_for_deferrals(&fixture, 3).await;
        assert!(attempts::live(fixture.db()).await.unwrap().is_empty());

        let budget = definitions.current().budget_of("tidy", &[].into()).unwrap();
        budgets::approve(fixture.db(), &budget, 3).await.unwrap();
        fixture
            .wait_until("an attempt", async |fixture| {
                !attempts::live(fixture.db()).await.unwrap().is_empty()
            })
            .await;
        stop.cancel();
    }

    #[ignore = "slow"]
    async fn removed_goal_lowers_nothing_more(scratch) {
        let mut fixture = setup(scratch, 3).await;
        let stop = fixture.run(fast_settings()).await;
        start(&fixture, LOWERING_GOAL, "UPDATE goal_states SET budget_allowance = 0").await;
        wait_for_deferrals(&fixture, 2).await;
        assert_eq!(attempts::live(fixture.db()).await.unwrap().len(), 1);

        install(&fixture, None).await;
        let breakers = ["goal:tidy".to_owned(), "removals:tidy".to_owned()];
        circuit_breakers::approve(fixture.db(), &breakers, "ann", "by mistake").await.unwrap();
        let rounds = fixture.rounds();
        fixture.wait_until("further rounds", async |fixture| fixture.rounds() > rounds + 3).await;
        assert!(attempts::live(fixture.db()).await.unwrap().is_empty());
        assert_eq!(fixture.query_i64("SELECT count(*) FROM findings").await, 0);
        assert_eq!(fixture.query_i64("SELECT count(*) FROM destructive_actions").await, 1);
        stop.cancel();
    }
}
