//! Query plans for goals: the readable plan, its cost and the large tables that it would scan.
//! Nothing is executed.
//!
//! On a small fleet the query planner prefers sequential scans. On PostgreSQL a second plan is
//! therefore requested with them disabled, which shows the scans that will remain when the fleet
//! grows.

use trued_model::goal_check::QueryPlan;

use super::{
    CHECK_TIMEOUT, GoalDatabase, GoalError, GoalEvaluator, postgres, sqlite, with_timeout,
};
use crate::Goal;

impl GoalEvaluator {
    /// Fetches a goal's query plan without executing the query.
    pub async fn plan(&self, goal: &Goal) -> Result<QueryPlan, GoalError> {
        let database = &self.database;
        let backend = postgres::BackendHandle::default();
        let query = async {
            match database {
                GoalDatabase::Sqlite(connector) => sqlite::plan::plan(connector, goal).await,
                GoalDatabase::Postgres(connector) => {
                    postgres::plan::plan(connector, goal, &backend).await
                }
            }
        };
        with_timeout(goal, database, CHECK_TIMEOUT, &backend, query).await
    }
}
