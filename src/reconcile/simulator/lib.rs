//! Plans: runs the real goals, dispatcher and completion functions on a copy of the database until
//! they settle, once as things are and once with the change, and reports the difference.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::instrument::WithSubscriber as _;
use tracing::subscriber::NoSubscriber;
use trued_controller::ControllerSettings;
use trued_db::Database;
use trued_db::error::format_chain;
use trued_db::reconcile::recovery_hold;
use trued_db::report::availability::{self, Loss};
use trued_db::simulation::{SimulationDatabase, Snapshot};
use trued_db::topology::fileservers;
use trued_goals::session::GoalEvaluator;
use trued_model::simulation::{Scenario, SimulationError, SimulationReport};
use trued_revisions::Definitions;

use change::Change;
use weights::Weights;
use world::World;

mod change;
mod drill;
mod ledger;
mod redundancy;
mod report;
mod sample;
mod steps;
mod strata;
mod timing;
mod weights;
mod world;

#[cfg(test)]
mod tests;

/// Time after which a plan reports what it has found so far.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(100);
/// Time after which a plan fails.
const TIMEOUT: Duration = Duration::from_mins(2);

/// Simulates changes. The caller bounds the number of concurrent runs.
#[derive(Clone)]
pub struct Simulator {
    database: Database,
    evaluator: GoalEvaluator,
    settings: ControllerSettings,
    /// Number of repositories above which a sample is simulated.
    pub max_repositories: u64,
}

impl Simulator {
    pub fn new(database: Database, evaluator: GoalEvaluator, settings: ControllerSettings) -> Self {
        Self { database, evaluator, settings, max_repositories: 3_000 }
    }

    /// Returns the difference that `proposed` and `scenario` make. Only reads the fleet's database.
    /// `proposed` is `None` if nothing would be applied.
    pub async fn run(
        &self,
        current: Arc<Definitions>,
        proposed: Option<Arc<Definitions>>,
        scenario: &Scenario,
    ) -> Result<SimulationReport, SimulationError> {
        let fileservers = fileservers::all(&self.database).await.map_err(failed)?;
        let change = Change::new(current, proposed, scenario, &fileservers)?;
        let simulator = self.clone();
        let plan = Box::pin(async move { simulator.simulate(change).await.map_err(failed) });

        let abandoned = CancellationToken::new();
        let _guard = abandoned.clone().drop_guard();
        // Simulated events must not reach the logs, from where they would alert someone.
        let plan = abandoned.run_until_cancelled_owned(plan).with_subscriber(NoSubscriber::new());
        // On a thread of the runtime, the planner would delay requests, such as for a pause.
        let thread = tokio::task::spawn_blocking(|| Handle::current().block_on(plan));
        match tokio::time::timeout(TIMEOUT, thread).await {
            Ok(Ok(Some(result))) => result,
            Ok(_) => Err(SimulationError::Failed("it was interrupted".to_owned())),
            Err(_) => Err(SimulationError::Failed("it took longer than two minutes".to_owned())),
        }
    }

    async fn simulate(&self, change: Change) -> trued_db::Result<SimulationReport> {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        let mut report = SimulationReport::default();
        // The drill is short. It comes first so that a long comparison cannot use up its time.
        drill::check(self, &change, deadline, &mut report).await?;
        match tokio::time::timeout_at(deadline, Box::pin(timing::compare(self, &change))).await {
            Ok(timings) => report.timings = timings?,
            Err(_) => report.incomplete.push("estimating the times ran out of time".to_owned()),
        }
        if change.may_have_effects() || recovery_hold::awaits_policy(&self.database).await? {
            self.compare(&change, deadline, &mut report).await?;
        } else {
            report.windows = report::windows(&[], &change, self.database.now().await?);
        }
        report.incomplete.sort();
        report.incomplete.dedup();
        Ok(report)
    }

    /// Simulates the fleet with and without the change.
    async fn compare(
        &self,
        change: &Change,
        deadline: Instant,
        report: &mut SimulationReport,
    ) -> trued_db::Result<()> {
        let survey = change.survey(&self.database, &self.evaluator).await?;
        let selection = sample::select(self, change, &survey).await?;
        let (unchanged, changed) =
            tokio::try_join!(SimulationDatabase::create(), SimulationDatabase::create())?;
        let ids = selection.as_ref().map(|selection| selection.ids.as_slice());
        let snapshot = Snapshot::read(&self.database, &changed, ids).await?;
        tokio::try_join!(unchanged.restore(&snapshot), changed.restore(&snapshot))?;
        let names = changed.names().await?;
        report.sample = selection.as_ref().map(sample::Selection::size);
        for table in &snapshot.cut {
            report.incomplete.push(format!("table {table} is too large to be copied in full"));
        }
        drop(snapshot);

        // A policy outlasts an incident, which must neither hide its harm nor count against it.
        if change.is_policy_only() && changed.lift_holds().await? {
            unchanged.lift_holds().await?;
            let note = "the figures assume that no pause or tripped circuit breaker holds repairs";
            report.notes.push(note.to_owned());
        }
        let world = |scratch, definitions| {
            let goals = change.simulated_goals(definitions);
            World::new(self, scratch, definitions, goals)
        };
        let before = world(unchanged, &change.current).await?;
        let after = world(changed, &change.proposed).await?;
        let readers_before = change.readers(&change.current);
        let readers_after = change.readers(&change.proposed);
        let subjects = change.prepare(&after, &survey, &self.evaluator, &names, report).await?;
        let weights = match &selection {
            Some(selection) => selection.weights(after.database(), change, subjects).await?,
            None => Weights::default(),
        };
        change.apply_scenario(&after, &self.settings).await?;

        // A sample could miss a small loss, so this reads the live database.
        let fileservers = change.lost_fileservers();
        let mut loss = Loss::default();
        let counting = async {
            let count = availability::count_loss(&self.database, &fileservers, &mut loss);
            tokio::time::timeout_at(deadline, count).await.ok().transpose()
        };
        let (before, after, counted) = tokio::try_join!(
            before.settle(weights.clone(), &readers_before, deadline),
            after.settle(weights, &readers_after, deadline),
            counting
        )?;
        if counted.is_none() {
            let reason = "counting lost and read-only repositories timed out; there may be more";
            report.incomplete.push(reason.to_owned());
        }
        loss.lost.names.sort();
        loss.read_only.names.sort();
        report.lost = loss.lost;
        report.read_only = loss.read_only;
        report::add_difference(report, &before, &after, change, &names, self.database.now().await?);
        Ok(())
    }
}

#[allow(clippy::needless_pass_by_value, reason = "passed to map_err")]
fn failed(error: trued_db::DatabaseError) -> SimulationError {
    SimulationError::Failed(format_chain(&error))
}
