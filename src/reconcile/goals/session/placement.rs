//! Evaluates placement rules for replicas that do not exist yet.
//!
//! A rule's query returns the rows of `placements` that are misplaced. Run against every possible
//! placement of a repository, the same query returns the fileservers that must not receive it. One
//! condition therefore both detects and prevents a violation, and repairs cannot undo each other.
//! That is right only for a row rule. A relational one is given a [`Trial`] instead.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use trued_model::Timestamp;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::placement::NewRepository;
use trued_model::recovery_hold::Location;

use super::statement::{Snapshot, Statement, id_list, parse_id_list};
use super::{
    GoalDatabase, GoalError, GoalEvaluator, RECHECK_TIMEOUT, postgres, sqlite, with_timeout,
};
use crate::Goal;

pub use assumption::Assumption;
pub use trial::{Misplaced, Trial};

mod assumption;
mod new_repository;
mod trial;

/// The fileservers that a rule forbids, for each repository that it restricts.
pub type ForbiddenPlacements = BTreeMap<RepositoryId, BTreeSet<FileserverId>>;

/// Repositories per statement.
const CHUNK_SIZE: usize = 1_000;

/// Time for which a client waits for a relational rule, which can also move the replicas later.
const RELATIONAL_CREATION_TIMEOUT: Duration = Duration::from_secs(1);

/// The repositories that a rule is evaluated for.
#[derive(Debug, Clone, Copy)]
pub(super) enum RuleScope<'a> {
    Existing(&'a [RepositoryId]),
    Assuming(&'a [RepositoryId], Assumption<'a>),
    New(&'a NewRepository, Option<&'a Location>),
    Trial(Trial<'a>),
}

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
}

/// Evaluates a rule in an open transaction.
pub(super) async fn forbidden_in_scope<S: Snapshot>(
    snapshot: &mut S,
    rule: &Goal,
    scope: RuleScope<'_>,
    now: Timestamp,
) -> Result<ForbiddenPlacements, S::Error> {
    match scope {
        RuleScope::Existing(repositories) => forbidden(snapshot, rule, repositories, now).await,
        RuleScope::Assuming(repositories, assumption) => {
            let statement = |filter: &str| assumption.statement(rule, filter, now, S::ENGINE);
            read_in_chunks(snapshot, rule, repositories, statement).await
        }
        RuleScope::New(repository, location) => {
            let ids = new_repository::forbidden(snapshot, rule, repository, location, now).await?;
            Ok(BTreeMap::from([(new_repository::ID, ids)]))
        }
        RuleScope::Trial(trial) => trial.rows(snapshot, rule, now).await,
    }
}

/// Like [`GoalEvaluator::forbidden_placements`], in an open transaction.
pub(super) async fn forbidden<S: Snapshot>(
    snapshot: &mut S,
    rule: &Goal,
    repositories: &[RepositoryId],
    now: Timestamp,
) -> Result<ForbiddenPlacements, S::Error> {
    let statement = |filter: &str| {
        let placements = format!("SELECT * FROM possible_placements {filter}");
        Ok(Statement::written(rule, now)?.replace_view("placements", &placements))
    };
    read_in_chunks(snapshot, rule, repositories, statement).await
}

/// `statement` builds the rule's query over the possible placements that pass a `WHERE` clause.
async fn read_in_chunks<S: Snapshot>(
    snapshot: &mut S,
    rule: &Goal,
    repositories: &[RepositoryId],
    statement: impl Fn(&str) -> Result<Statement, GoalError> + Send,
) -> Result<ForbiddenPlacements, S::Error> {
    let mut forbidden = ForbiddenPlacements::new();
    for chunk in repositories.chunks(CHUNK_SIZE) {
        let filter = format!("WHERE repository_id IN ({})", id_list(chunk.iter().map(|id| id.0)));
        let statement = statement(&filter)?.wrap(
            "SELECT repository_id, string_agg(CAST(fileserver_id AS TEXT), ',') AS ids FROM",
            &format!("{filter} GROUP BY repository_id"),
        );
        for row in snapshot.read(rule, &statement, chunk.len()).await?.rows() {
            if let Some(id) = row.integer("repository_id") {
                forbidden.insert(RepositoryId(id), parse_id_list(row.get("ids")).collect());
            }
        }
    }
    Ok(forbidden)
}
