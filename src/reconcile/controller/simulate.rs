//! Plans: runs the real goals, dispatcher and completion functions on a copy of the database until
//! they settle, once as things are and once with the change, and reports the difference.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing::instrument::WithSubscriber as _;
use tracing::subscriber::NoSubscriber;
use trued_db::error::format_chain;
use trued_db::report::availability::{self, Loss};
use trued_db::simulation::{SimulationDatabase, Snapshot};
use trued_db::{Database, fileservers, programs};
use trued_goals::session::GoalEvaluator;
use trued_model::simulation::{Scenario, SimulationError, SimulationReport};
use trued_revisions::Definitions;
use trued_rpc::AgentClient;

use crate::ControllerSettings;
use change::Change;
use world::World;

mod change;
mod ledger;
mod report;
mod sample;
mod steps;
mod world;

#[cfg(test)]
mod tests;

const MAX_CONCURRENT_PLANS: usize = 2;
/// Time after which a plan reports what it has found so far.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(100);
/// Time after which a plan fails.
const TIMEOUT: Duration = Duration::from_mins(2);

/// Simulates changes. Clones share the bound on concurrent plans.
#[derive(Clone)]
pub struct Simulator {
    database: Database,
    evaluator: GoalEvaluator,
    settings: ControllerSettings,
    /// Never called. A controller's context requires one.
    agents: AgentClient,
    permits: Arc<Semaphore>,
    /// Number of repositories above which a sample is simulated.
    max_repositories: u64,
}

impl Simulator {
    pub fn new(
        database: Database,
        evaluator: GoalEvaluator,
        mut settings: ControllerSettings,
        agents: AgentClient,
    ) -> Self {
        // The scan finds only what the candidates miss by accident, and costs every evaluation.
        settings.background_scan.batch_size = 0;
        let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_PLANS));
        Self { database, evaluator, settings, agents, permits, max_repositories: 3_000 }
    }

    /// Returns the difference that `proposed` and `scenario` make. Only reads the fleet's database.
    /// `proposed` is `None` if nothing would be applied.
    pub async fn run(
        &self,
        current: Arc<Definitions>,
        proposed: Option<Arc<Definitions>>,
        scenario: &Scenario,
    ) -> Result<SimulationReport, SimulationError> {
        let _permit = self.permits.try_acquire().map_err(|_| SimulationError::Busy)?;
        let plan = Box::pin(async {
            let fileservers = fileservers::all(&self.database).await.map_err(failed)?;
            let mut change = Change::new(current, proposed, scenario, &fileservers)?;
            self.simulate(&mut change).await.map_err(failed)
        });
        // Simulated events must not reach the logs, from where they would alert someone.
        let silent = plan.with_subscriber(NoSubscriber::default());
        let timed_out = |_| SimulationError::Failed("it took longer than two minutes".to_owned());
        tokio::time::timeout(TIMEOUT, silent).await.map_err(timed_out)?
    }

    async fn simulate(&self, change: &mut Change) -> trued_db::Result<SimulationReport> {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        change.harmless = programs::harmless(&self.database).await?;
        change.preview(&self.evaluator).await;
        let selection = sample::select(&self.database, change, self.max_repositories).await?;
        let (unchanged, changed) =
            tokio::try_join!(SimulationDatabase::create(), SimulationDatabase::create())?;
        let ids = selection.as_ref().map(|selection| selection.ids.as_slice());
        let snapshot = Snapshot::read(&self.database, &changed, ids).await?;
        tokio::try_join!(unchanged.restore(&snapshot), changed.restore(&snapshot))?;
        let names: BTreeMap<_, _> = changed.names().await?;

        let mut before = World::new(self, unchanged, &change.current, change).await?;
        let mut after = World::new(self, changed, &change.proposed, change).await?;
        let mut incomplete: BTreeSet<String> = BTreeSet::new();
        for table in &snapshot.cut {
            incomplete.insert(format!("table {table} is too large and was copied only in part"));
        }
        drop(snapshot);
        let subjects = change.prepare(&after, &names, selection.is_some(), &mut incomplete).await?;
        if let Some(selection) = &selection {
            let weights = selection.weights(after.database(), change, subjects).await?;
            before.weights = weights.clone();
            after.weights = weights;
        }
        change.apply_scenario(&after, &self.settings).await?;

        // A sample could miss a small loss, so this reads the live database.
        let fileservers = change.lost_fileservers();
        let mut loss = Loss::default();
        let counting = Box::pin(async {
            let count = availability::count_loss(&self.database, &fileservers, &mut loss);
            tokio::time::timeout_at(deadline, count).await.ok().transpose()
        });
        let (before, after, counted) = tokio::try_join!(
            Box::pin(before.settle(deadline)),
            Box::pin(after.settle(deadline)),
            counting
        )?;
        if counted.is_none() {
            let reason = "counting lost and read-only repositories timed out; there may be more";
            incomplete.insert(reason.to_owned());
        }
        let mut report = report::difference(&before, &after, loss, &names);
        let now = self.database.now().await?;
        report.windows = report::windows(&before, &after, change, now);
        if selection.is_some() && report::rebalances(&before, &after, &change.proposed) {
            incomplete.insert("a sample shows only roughly how disks are rebalanced".to_owned());
        }
        incomplete.extend(before.incomplete.into_iter().chain(after.incomplete));
        report.incomplete = incomplete.into_iter().collect();
        report.sample = selection.map(|selection| selection.size());
        Ok(report)
    }
}

#[allow(clippy::needless_pass_by_value, reason = "passed to map_err")]
fn failed(error: trued_db::DatabaseError) -> SimulationError {
    SimulationError::Failed(format_chain(&error))
}
