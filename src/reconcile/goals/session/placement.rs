//! Evaluates placement rules for replicas that do not exist yet.
//!
//! A rule's query returns the rows of `placements` that are misplaced. Run against every possible
//! placement of a repository, the same query returns the fileservers that must not receive it. One
//! condition therefore both detects and prevents a violation, and repairs cannot undo each other.
//! That is right only for a row rule. A relational one is given a [`Trial`] instead.

use std::collections::{BTreeMap, BTreeSet};

use trued_model::Timestamp;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::placement::{NewRepository, Shift};
use trued_model::recovery_hold::Location;

use super::GoalError;
use super::statement::{Snapshot, Statement, id_list, parse_id_list};
use crate::Goal;

pub use assumption::Assumption;
pub use trial::{Misplaced, Trial};

mod assumption;
pub(super) mod new_repository;
mod trial;

/// The fileservers that a rule forbids, for each repository that it restricts.
pub type ForbiddenPlacements = BTreeMap<RepositoryId, BTreeSet<FileserverId>>;

/// Repositories per statement.
const CHUNK_SIZE: usize = 1_000;

/// The repositories that a rule is evaluated for.
#[derive(Debug, Clone, Copy)]
pub(super) enum RuleScope<'a> {
    Existing(&'a [RepositoryId]),
    Assuming(&'a [RepositoryId], Assumption<'a>),
    Shifted(&'a [RepositoryId], &'a [Shift], Option<Assumption<'a>>),
    New(&'a NewRepository, Option<&'a Location>),
    Trial(Trial<'a>),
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
            let statement = |filter: &str| {
                assumption.statement(rule, &format!("possible_placements {filter}"), now, S::ENGINE)
            };
            read_in_chunks(snapshot, rule, repositories, statement).await
        }
        RuleScope::Shifted(repositories, shifts, assumption) => {
            let placements = trial::placements("repositories", shifts, S::ENGINE);
            let statement = |_: &str| match assumption {
                Some(change) => {
                    change.statement(rule, &format!("({placements}) AS shifted"), now, S::ENGINE)
                }
                None => Ok(Statement::written(rule, now)?.replace_view("placements", &placements)),
            };
            read_in_chunks(snapshot, rule, repositories, statement).await
        }
        RuleScope::New(repository, location) => {
            let ids = new_repository::forbidden(snapshot, rule, repository, location, now).await?;
            Ok(BTreeMap::from([(new_repository::ID, ids)]))
        }
        RuleScope::Trial(trial) => trial.rows(snapshot, rule, now).await,
    }
}

/// Like [`super::GoalEvaluator::forbidden_placements`], in an open transaction.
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
