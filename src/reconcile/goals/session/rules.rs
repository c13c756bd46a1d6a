//! Runs a placement rule in a session of its own. [`super::placement`] has the statements.

use std::collections::BTreeSet;
use std::time::Duration;

use trued_model::id::{FileserverId, RepositoryId};
use trued_model::placement::{NewRepository, Shift};
use trued_model::recovery_hold::Location;

use super::placement::new_repository::{self, KNOWN_COLUMNS, schema};
use super::placement::{Assumption, ForbiddenPlacements, Misplaced, RuleScope, Trial};
use super::{
    GoalDatabase, GoalError, GoalEvaluator, RECHECK_TIMEOUT, postgres, sqlite, with_timeout,
};
use crate::Goal;

/// Time for which a client waits for a relational rule, which can also move the replicas later.
const RELATIONAL_CREATION_TIMEOUT: Duration = Duration::from_secs(1);

impl GoalEvaluator {
    /// Returns the fileservers on which a replica of each repository would violate a row
    /// rule. Repositories without restrictions are omitted.
    ///
    /// # Errors
    /// Fails if the rule's query fails or takes longer than five seconds.
    pub async fn forbidden_placements(
        &self,
        rule: &Goal,
        repositories: &[RepositoryId],
    ) -> Result<ForbiddenPlacements, GoalError> {
        self.evaluate_rule(rule, RuleScope::Existing(repositories)).await
    }

    /// Like [`Self::forbidden_placements`], as if a change had been made.
    pub async fn forbidden_assuming(
        &self,
        rule: &Goal,
        repositories: &[RepositoryId],
        assumption: Assumption<'_>,
    ) -> Result<ForbiddenPlacements, GoalError> {
        self.evaluate_rule(rule, RuleScope::Assuming(repositories, assumption)).await
    }

    /// Returns the fileservers that a rule forbids for a repository that does not exist yet.
    ///
    /// # Errors
    /// Fails if the rule's query fails or takes longer than five seconds.
    pub async fn forbidden_for_new_repository(
        &self,
        rule: &Goal,
        repository: &NewRepository,
    ) -> Result<BTreeSet<FileserverId>, GoalError> {
        let mut forbidden = self.evaluate_rule(rule, RuleScope::New(repository, None)).await?;
        Ok(forbidden.remove(&new_repository::ID).unwrap_or_default())
    }

    /// Like [`Self::forbidden_for_new_repository`], as if every fileserver took the labels and the
    /// zone that it lacks from `location`.
    pub async fn forbidden_in_location(
        &self,
        rule: &Goal,
        repository: &NewRepository,
        location: &Location,
    ) -> Result<BTreeSet<FileserverId>, GoalError> {
        let scope = RuleScope::New(repository, Some(location));
        let mut forbidden = self.evaluate_rule(rule, scope).await?;
        Ok(forbidden.remove(&new_repository::ID).unwrap_or_default())
    }

    /// Returns what a relational rule would report after some steps.
    ///
    /// # Errors
    /// Fails if the rule's query fails or takes longer than five seconds.
    pub async fn misplaced(&self, rule: &Goal, trial: Trial<'_>) -> Result<Misplaced, GoalError> {
        let rows = self.evaluate_rule(rule, RuleScope::Trial(trial)).await?;
        Ok(Misplaced::new(trial.repository, rows))
    }

    /// Returns the replicas of many repositories that a relational rule would report after
    /// `shifts`, and after a change of labels if there is one.
    pub async fn misplaced_assuming(
        &self,
        rule: &Goal,
        repositories: &[RepositoryId],
        shifts: &[Shift],
        assumption: Option<Assumption<'_>>,
    ) -> Result<ForbiddenPlacements, GoalError> {
        self.evaluate_rule(rule, RuleScope::Shifted(repositories, shifts, assumption)).await
    }

    async fn evaluate_rule(
        &self,
        rule: &Goal,
        scope: RuleScope<'_>,
    ) -> Result<ForbiddenPlacements, GoalError> {
        let database = &self.database;
        let timeout = rule.timeout.min(match scope {
            RuleScope::New(..) if rule.is_relational() => RELATIONAL_CREATION_TIMEOUT,
            _ => RECHECK_TIMEOUT,
        });
        let backend = postgres::BackendHandle::default();
        let query = async {
            match database {
                GoalDatabase::Sqlite(connector) => {
                    sqlite::forbidden_placements(connector, rule, scope, timeout).await
                }
                GoalDatabase::Postgres(connector) => {
                    postgres::forbidden_placements(connector, rule, scope, timeout, &backend).await
                }
            }
        };
        with_timeout(rule, database, timeout, &backend, query).await
    }

    /// Rejects a valid strict rule that would fail for a new repository, and so refuse every
    /// creation. Executes no query of the rule.
    pub(crate) async fn check_known_columns(&self, rule: &Goal) -> Result<(), GoalError> {
        let schema = schema(self.engine());
        let prefix = format!(
            r"WITH repositories AS (SELECT {KNOWN_COLUMNS} FROM {schema}repositories)
              SELECT *
                FROM ("
        );
        let mut narrowed = rule.clone();
        narrowed.query.surround(&prefix, ") AS narrowed");
        match self.checked_columns(&narrowed).await {
            Err(error) if error.is_definition_error => {
                let message = format!(
                    "a strict rule must hold from a repository's creation, when only these \
                     columns of `repositories` are known: {KNOWN_COLUMNS}; use a label instead"
                );
                Err(GoalError::definition(rule.format_error(rule.query.file_offset(0), message)))
            }
            checked => checked.map(drop),
        }
    }
}
