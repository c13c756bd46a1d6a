//! Places new repositories with the planner, under the placement rules in force.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::Semaphore;
use trued_config::Config;
use trued_db::Database;
use trued_goals::Goal;
use trued_goals::session::GoalEvaluator;
use trued_model::fleet::Fileserver;
use trued_model::id::FileserverId;
use trued_model::placement::{NewRepository, Placement, RuleResult, RuleResultsFuture, Selection};
use trued_planner::placement::WeightedPlacement;
use trued_revisions::ActiveDefinitions;

use crate::goal_evaluator;

/// Concurrent rule queries. Each takes a database connection, and Git users can cause them.
const MAX_SESSIONS: usize = 8;
/// Maximum wait for a session. It outlasts one query that times out.
const SESSION_WAIT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct RuledPlacement {
    planner: WeightedPlacement,
    definitions: ActiveDefinitions,
    evaluator: GoalEvaluator,
    sessions: Semaphore,
}

impl RuledPlacement {
    pub(crate) fn new(
        config: &Config,
        definitions: ActiveDefinitions,
        evaluator: GoalEvaluator,
    ) -> Self {
        Self {
            planner: WeightedPlacement { max_utilization: config.fleet.max_utilization },
            definitions,
            evaluator: evaluator.with_session_reuse(),
            sessions: Semaphore::new(MAX_SESSIONS),
        }
    }

    /// For a process that has no other use for goals.
    pub(crate) async fn load(config: &Config, db: &Database) -> anyhow::Result<Self> {
        let evaluator = goal_evaluator::build(config, db).await?;
        Ok(Self::new(config, ActiveDefinitions::load(db).await?, evaluator))
    }

    async fn results(
        &self,
        repository: &NewRepository,
        fileservers: &[Fileserver],
    ) -> Result<Vec<RuleResult>, String> {
        // A rule must hold as soon as `trued apply` has returned, in every process.
        let active = self.definitions.refresh().await.map_err(|error| error.to_string())?;
        let rules = active.placement_rules();
        let queries: Vec<_> =
            rules.iter().map(|rule| self.result(rule, repository, fileservers)).collect();
        let mut results = join_all(queries).await;
        for rule in &active.invalid_rules {
            let error = rule.error.clone().unwrap_or_default();
            results.push(failed(&rule.goal, rule.is_strict, error, fileservers));
        }
        Ok(results)
    }

    async fn result(
        &self,
        rule: &Goal,
        repository: &NewRepository,
        fileservers: &[Fileserver],
    ) -> RuleResult {
        match self.query(rule, repository).await {
            Ok(forbidden) => rule.rule_result(Ok(Arc::new(forbidden))),
            Err(error) => failed(&rule.name, rule.is_strict, error.into(), fileservers),
        }
    }

    async fn query(
        &self,
        rule: &Goal,
        repository: &NewRepository,
    ) -> Result<BTreeSet<FileserverId>, String> {
        let Ok(Ok(_session)) = tokio::time::timeout(SESSION_WAIT, self.sessions.acquire()).await
        else {
            return Err("too many repositories are waiting for placement rules".to_owned());
        };
        let forbidden = self.evaluator.forbidden_for_new_repository(rule, repository).await;
        forbidden.map_err(|error| error.message)
    }
}

/// A new repository has no earlier verdicts, so a strict rule that fails allows nothing.
fn failed(goal: &str, is_strict: bool, error: Arc<str>, fileservers: &[Fileserver]) -> RuleResult {
    tracing::warn!(goal, error = &*error, "placement rule failed for a new repository");
    let forbidden = if is_strict {
        fileservers.iter().map(|fileserver| fileserver.id).collect()
    } else {
        BTreeSet::new()
    };
    RuleResult {
        goal: goal.to_owned(),
        is_strict,
        is_relational: false,
        forbidden: Arc::new(forbidden),
        error: Some(error),
    }
}

impl Placement for RuledPlacement {
    fn evaluate_rules<'a>(
        &'a self,
        repository: &'a NewRepository,
        fileservers: &'a [Fileserver],
    ) -> RuleResultsFuture<'a> {
        Box::pin(self.results(repository, fileservers))
    }

    fn choose(
        &self,
        repository: &NewRepository,
        eligible: &[&Fileserver],
        retained: Vec<FileserverId>,
        rules: &[RuleResult],
        seed: u64,
    ) -> Selection {
        self.planner.choose(repository, eligible, retained, rules, seed)
    }

    fn accepts_replicas(&self, fileserver: &Fileserver) -> bool {
        self.planner.accepts_replicas(fileserver)
    }
}
