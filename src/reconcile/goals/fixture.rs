//! Goal fixtures: small fleets and the subjects that a goal must return for each.
//!
//! `goals/tests/<name>.toml` contains named cases. A case specifies only what matters to it.
//! Running a case writes its fleet to a scratch database and evaluates the goal at a fixed time. It
//! then rechecks every subject to confirm that evaluation and recheck agree.
//!
//! Fileservers, repositories and replicas have shorthands, which are checked when the file is
//! parsed. Every other row names its table and columns, and the database checks it. Errors include
//! the file, line, column, case and key.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::Deserialize;
use trued_model::Timestamp;
use trued_model::finding::{Subject, Violation};
use trued_model::goal::SubjectKind;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::published::owner_of;

use super::Goal;
use super::session::{GoalError, GoalEvaluator};

use compare::ReturnedBy;
use names::NameKind;

pub use compare::{Expected, ExpectedRow};
pub use scratch::FixtureDatabase;
pub use shorthand::{FileserverRow, ReplicaRow, RepositoryRow};
pub use table::{ColumnValues, TableRow};

mod compare;
mod data;
mod names;
mod parse;
mod scratch;
mod shorthand;
mod source;
mod table;
mod toml_tree;
mod values;

/// The evaluation time of every case: 2026-03-01 12:00 UTC. Times in cases are relative to it.
pub const FIXTURE_TIME: Timestamp = Timestamp::from_secs(1_772_366_400);

/// The test cases of one goal.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fixture {
    /// Cases in file order.
    pub case: Vec<FixtureCase>,
}

/// A small fleet and the expected result.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct FixtureCase {
    pub name: String,
    /// Fileservers. Defaults to `a`, `b`, `c` and `d`, each in its own rack.
    #[serde(default)]
    pub fileservers: Vec<FileserverRow>,
    #[serde(default)]
    pub repositories: Vec<RepositoryRow>,
    /// Replicas that differ from those created by [`RepositoryRow::on`].
    #[serde(default)]
    pub replicas: Vec<ReplicaRow>,
    /// Rows of other tables, from all other keys of the case, in file order.
    #[serde(skip)]
    pub rows: Vec<TableRow>,
    /// The exact set of subjects that the goal must return.
    pub expect: Vec<Expected>,
}

/// The keys of a case that do not name a table.
const CASE_KEYS: [&str; 5] = ["name", "fileservers", "repositories", "replicas", "expect"];

/// The fileservers of a case that lists none.
const DEFAULT_FILESERVERS: [&str; 4] = ["a", "b", "c", "d"];

impl FixtureCase {
    fn fileservers_or_default(&self) -> Vec<FileserverRow> {
        if !self.fileservers.is_empty() {
            return self.fileservers.clone();
        }
        let named =
            |name: &str| FileserverRow { name: name.to_owned(), ..FileserverRow::default() };
        DEFAULT_FILESERVERS.map(named).into()
    }
}

/// An error in loading or running a fixture.
#[derive(Debug, thiserror::Error)]
pub enum FixtureError {
    /// The fixture file is invalid.
    #[error("{0}")]
    File(String),
    /// A query on the scratch database failed.
    #[error("cannot write the case to the scratch database")]
    Scratch(#[from] sqlx::Error),
    /// The goal's evaluation failed.
    #[error(transparent)]
    Goal(#[from] GoalError),
}

impl Fixture {
    /// Parses a fixture file. `path` is used only in errors.
    pub fn parse(path: &Path, text: &str) -> Result<Self, FixtureError> {
        parse::read(path, text, None)
    }

    /// Parses a fixture file and checks that its expectations are valid subjects of `kind`.
    pub fn parse_for(path: &Path, text: &str, kind: SubjectKind) -> Result<Self, FixtureError> {
        parse::read(path, text, Some(kind))
    }
}

/// Runs one case. Returns `None` if it passes, or a diff of expected and returned subjects.
pub async fn run(
    scratch: &mut FixtureDatabase,
    evaluator: &GoalEvaluator,
    goal: &Goal,
    case: &FixtureCase,
) -> Result<Option<String>, FixtureError> {
    // A case tests the query, and need not configure the feature.
    let mut goal = Goal { requires: None, ..goal.clone() };
    goal.use_data(&data::tables(&goal, case)?, evaluator.engine());
    let goal = &goal;
    let ids = scratch.write(case).await?;
    let (returned, _) = evaluator.collect_at(goal, goal.max_rows, Some(FIXTURE_TIME)).await?;
    let mut lines = compare::compare(goal.subject, case, &ids, &returned);

    let subjects = if goal.has_recheck() {
        subjects_to_recheck(goal.subject, case, &ids, &returned)
    } else {
        Vec::new()
    };
    for subject in subjects {
        let is_violated = returned.iter().any(|violation| violation.subject == subject);
        if evaluator.recheck_at(goal, &subject, Some(FIXTURE_TIME)).await? != is_violated {
            let returned_by =
                if is_violated { ReturnedBy::Evaluation } else { ReturnedBy::Recheck };
            lines.push(compare::describe_disagreement(&ids.display_name(&subject), returned_by));
        }
    }
    if lines.is_empty() {
        return Ok(None);
    }

    let is_returned =
        |name: &str| returned.iter().any(|row| ids.display_name(&row.subject) == name);
    lines.extend(compare::size_hints(goal, case, is_returned));
    if !goal.params.is_empty() {
        lines.push(format!("  ({})", compare::describe_params(goal)));
    }
    Ok(Some(lines.join("\n")))
}

/// Returns the subjects to recheck: all subjects in the case. Goals generate their own keys, so for
/// keys these are the returned and expected ones.
fn subjects_to_recheck(
    kind: SubjectKind,
    case: &FixtureCase,
    ids: &CaseIds,
    returned: &[Violation],
) -> Vec<Subject> {
    let mut subjects = ids.subjects(kind);
    if kind == SubjectKind::Key {
        subjects.extend(returned.iter().map(|row| row.subject.clone()));
        subjects
            .extend(case.expect.iter().map(|expected| Subject::Key(expected.0.subject.clone())));
        subjects.sort();
        subjects.dedup();
    }
    subjects
}

/// The IDs assigned to a case's names.
#[derive(Debug, Clone, Default)]
pub struct CaseIds {
    repositories: BTreeMap<String, i64>,
    fileservers: BTreeMap<String, i64>,
}

impl CaseIds {
    /// Numbers the names from 1, in the order of the case.
    fn of(case: &FixtureCase) -> Self {
        let repositories = case.repositories.iter().map(|row| row.name.clone());
        let fileservers = case.fileservers_or_default().into_iter().map(|row| row.name);
        Self {
            repositories: repositories.zip(1..).collect(),
            fileservers: fileservers.zip(1..).collect(),
        }
    }

    /// Returns the ID of a name, or a message that lists the declared names.
    fn id_of(&self, kind: NameKind, name: &str) -> Result<i64, String> {
        let ids = match kind {
            NameKind::Repository => &self.repositories,
            NameKind::Fileserver => &self.fileservers,
        };
        ids.get(name).copied().ok_or_else(|| kind.undeclared_message(name, ids.keys()))
    }

    fn display_name(&self, subject: &Subject) -> String {
        let name = |names: &BTreeMap<String, i64>, id: i64| {
            names
                .iter()
                .find(|(_, number)| **number == id)
                .map_or_else(|| id.to_string(), |(name, _)| name.clone())
        };
        match subject {
            Subject::Repository(id) => name(&self.repositories, id.0),
            Subject::Replica(repository, fileserver) => {
                format!(
                    "{}@{}",
                    name(&self.repositories, repository.0),
                    name(&self.fileservers, fileserver.0)
                )
            }
            Subject::Fileserver(id) => name(&self.fileservers, id.0),
            Subject::Owner(key) | Subject::Key(key) => key.clone(),
        }
    }

    /// Returns every subject of `kind` in the case.
    fn subjects(&self, kind: SubjectKind) -> Vec<Subject> {
        let repositories = self.repositories.values().map(|id| RepositoryId(*id));
        let fileservers = self.fileservers.values().map(|id| FileserverId(*id));
        match kind {
            SubjectKind::Repository => repositories.map(Subject::Repository).collect(),
            SubjectKind::Fileserver => fileservers.map(Subject::Fileserver).collect(),
            SubjectKind::Replica => {
                let mut replicas = Vec::new();
                for repository in repositories {
                    for fileserver in fileservers.clone() {
                        replicas.push(Subject::Replica(repository, fileserver));
                    }
                }
                replicas
            }
            SubjectKind::Owner => {
                let owners: BTreeSet<_> =
                    self.repositories.keys().map(|name| owner_of(name).to_owned()).collect();
                owners.into_iter().map(Subject::Owner).collect()
            }
            SubjectKind::Key => Vec::new(),
        }
    }
}
