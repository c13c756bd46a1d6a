//! Goal fixtures: small fleets and the subjects that a goal must return for each.
//!
//! `goals/tests/<name>.toml` contains named cases. A case specifies only what matters to it, and
//! [`FixtureCase`] documents the defaults. Running a case writes its fleet to a scratch database
//! and evaluates the goal at a fixed time. It then rechecks every subject to confirm that
//! evaluation and recheck agree.

use super::Goal;
use super::session::{GoalError, GoalEvaluator};
use super::value;
use trued_model::Millis;
use trued_model::finding::{Violation, FindingState, Subject};
use trued_model::fleet::{Health, Intent, ReplicaState};
use trued_model::goal::{GoalState, SubjectKind};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;
use tokio::sync::mpsc;

mod rows;
mod compare;
mod expected;
mod names;
mod meant;
mod parse;
mod reversed;
mod scratch;
mod unclosed;
mod values;

pub use rows::{AdoptionRow, ReplicaAheadRow, PushRow, QuarantineRow, RemovingRow};
pub use expected::{Expected, ExpectedRow};
pub use reversed::reversed;
pub use scratch::FixtureDatabase;

/// The evaluation time of every case: 2026-03-01 12:00 UTC. Times in cases are durations before it.
pub const FIXTURE_TIME: Millis = 1_772_366_400_000;

/// The test cases of one goal.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fixture {
    /// Cases in file order.
    pub case: Vec<FixtureCase>,
}

/// A small fleet and the expected result.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FixtureCase {
    /// Description of the case.
    pub name: String,
    /// Fileservers. Defaults to `a`, `b`, `c` and `d`, each in its own rack.
    #[serde(default)]
    pub fileservers: Vec<FileserverRow>,
    /// Repositories.
    #[serde(default)]
    pub repositories: Vec<RepositoryRow>,
    /// Replicas that differ from those created by [`RepositoryRow::on`].
    #[serde(default)]
    pub replicas: Vec<ReplicaRow>,
    /// Differences between disks and the database.
    #[serde(default)]
    pub inventory_drift: Vec<InventoryRow>,
    /// Goal states. Goals named by findings are added automatically.
    #[serde(default)]
    pub goal_states: Vec<GoalStateRow>,
    /// Open findings.
    #[serde(default)]
    pub findings: Vec<FindingRow>,
    /// Finished attempts.
    #[serde(default)]
    pub attempts: Vec<AttemptRow>,
    /// Quarantined replicas.
    #[serde(default)]
    pub quarantine: Vec<QuarantineRow>,
    /// Names of purged repositories, removed a month ago. Their IDs follow those of the other
    /// repositories.
    #[serde(default)]
    pub tombstones: Vec<String>,
    /// Removals in progress, by repository name and goal.
    #[serde(default)]
    pub removing: Vec<RemovingRow>,
    /// Open pushes.
    #[serde(default)]
    pub pushes: Vec<PushRow>,
    /// Replicas that an operator has asked to adopt.
    #[serde(default)]
    pub adoptions: Vec<AdoptionRow>,
    /// Replicas that are ahead of the database.
    #[serde(default)]
    pub replicas_ahead: Vec<ReplicaAheadRow>,
    /// The exact set of subjects that the goal must return.
    pub expect: Vec<Expected>,
}

/// A fileserver. By default it is serving, online and countable.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileserverRow {
    /// Fileserver name.
    pub name: String,
    /// Rack name. Defaults to a rack of its own.
    pub rack: Option<String>,
    /// Operator intent.
    pub intent: Option<Intent>,
    /// Observed health.
    pub health: Option<Health>,
    /// Whether its replicas count towards the replication factor.
    pub counts_for_replication: Option<bool>,
    /// Whether its storage root was replaced, in which case its replicas do not count.
    #[serde(default)]
    pub empty: bool,
    /// Bytes available for new replicas. Default 1 TiB.
    pub free: Option<i64>,
    /// Usable capacity in bytes. Default 2 TiB.
    pub capacity: Option<i64>,
    /// Bytes used. Default 0.
    pub used: Option<i64>,
    /// Placement weight in percent. Default 100.
    pub weight: Option<i64>,
    /// Time since its health last changed. Default zero.
    pub since: Option<String>,
    /// Agent version, or `never`. Defaults to this binary's version.
    pub agent: Option<String>,
    /// Git version, or `never`. Default 2.45.0.
    pub git: Option<String>,
}

/// A repository. By default it has a replication factor of three and is a month old.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RepositoryRow {
    /// Repository name.
    pub name: String,
    /// Replication factor.
    pub replication_factor: Option<i64>,
    /// Size of one replica in bytes.
    pub bytes: Option<i64>,
    /// Time since it was created.
    pub age: Option<String>,
    /// Whether it has been removed.
    #[serde(default)]
    pub removed: bool,
    /// Time since it was removed. Default zero.
    pub removed_for: Option<String>,
    /// Fileservers that store a live, in-sync replica verified an hour ago.
    #[serde(default)]
    pub on: Vec<String>,
}

/// A replica. By default it is live, in sync and was verified an hour ago.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicaRow {
    /// Repository name.
    pub repository: String,
    /// Fileserver name.
    pub fileserver: String,
    /// Lifecycle state.
    pub state: Option<ReplicaState>,
    /// Time for which it has been out of sync.
    pub out_of_sync: Option<String>,
    /// Whether it is corrupt, so that its checksum is unknown.
    #[serde(default)]
    pub corrupt: bool,
    /// Replica version. Repositories are at version 5.
    pub version: Option<i64>,
    /// Time since it was last verified, or `never`.
    pub verified: Option<String>,
    /// Time since its state last changed. Default zero.
    pub since: Option<String>,
    /// Size on disk in bytes. Default 1 MB, as for repositories.
    pub bytes: Option<i64>,
    /// Number of packs. Default 1.
    pub packs: Option<i64>,
    /// Number of loose objects. Default 0.
    pub loose: Option<i64>,
    /// Whether it has a bitmap and a commit-graph.
    #[serde(default)]
    pub indexed: bool,
    /// Time since it was last scrubbed. Default never.
    pub scrubbed: Option<String>,
}

/// A difference found by the inventory.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InventoryRow {
    /// Repository name.
    pub repository: String,
    /// Fileserver name.
    pub fileserver: String,
    /// `missing`, `changed` or `untracked`.
    pub found: String,
    /// Age of the difference. Default zero.
    pub since: Option<String>,
}

/// The stored state of a goal. By default it was evaluated a minute ago.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GoalStateRow {
    /// Goal name.
    pub goal: String,
    /// `met`, `unmet` or `unknown`.
    pub state: GoalState,
    /// Number of findings after the last completed evaluation.
    #[serde(default)]
    pub findings: i64,
    /// Number of consecutive failed evaluations.
    #[serde(default)]
    pub failures: i64,
    /// Time since the last evaluation started. Default one minute.
    pub evaluated: Option<String>,
    /// Duration of the last evaluation.
    pub duration: Option<String>,
    /// The error that made the goal unknown.
    pub error: Option<String>,
}

/// An open finding.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FindingRow {
    /// Goal name.
    pub goal: String,
    /// Subject in database form, such as `replica:1:2`. IDs count from 1 in the case's order.
    pub subject: String,
    /// Repair name. Without one, the finding is only listed.
    pub repair: Option<String>,
    /// State of the finding.
    pub state: FindingState,
    /// Time since it was opened. Default one hour.
    pub opened: Option<String>,
    /// Time for which its repair has been due. Defaults to the finding's age.
    pub due: Option<String>,
    /// Number of failed attempts.
    #[serde(default)]
    pub tries: i64,
}

/// A finished attempt.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AttemptRow {
    /// Repair name.
    pub repair: String,
    /// Time since it finished.
    pub ended: String,
    /// Outcome. Default `succeeded`.
    pub outcome: Option<String>,
    /// Step name. Defaults to the repair name.
    pub step: Option<String>,
    /// Repository name. Defaults to a repository outside the case.
    pub repository: Option<String>,
    /// Name of the destination fileserver.
    pub destination: Option<String>,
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
    ///
    /// # Errors
    /// Returns the file, line and column, the case, the key and the allowed values.
    pub fn parse(path: &Path, text: &str) -> Result<Self, FixtureError> {
        parse::read(path, text, None)
    }

    /// Parses a fixture file and checks that its expectations are valid subjects of `kind`.
    ///
    /// # Errors
    /// See [`parse`](Self::parse).
    pub fn parse_for(path: &Path, text: &str, kind: SubjectKind) -> Result<Self, FixtureError> {
        parse::read(path, text, Some(kind))
    }
}

/// Runs one case. Returns `None` if it passes, or a diff of expected and returned subjects.
///
/// # Errors
/// Fails if the case cannot be run.
pub async fn run(
    scratch: &mut FixtureDatabase,
    source: &GoalEvaluator,
    goal: &Goal,
    case: &FixtureCase,
) -> Result<Option<String>, FixtureError> {
    let names = scratch.write(case).await?;
    let returned = evaluate(source, goal).await?;
    let mut lines = compare::compare(goal.subject, case, &names, &returned);
    for subject in subjects_to_recheck(goal.subject, case, &names, &returned) {
        let is_violated = returned.iter().any(|exception| exception.subject == subject);
        if source.recheck_at(goal, &subject, Some(FIXTURE_TIME)).await? != is_violated {
            lines.push(compare::disagreement(&names.display_name(&subject), is_violated));
        }
    }
    if !lines.is_empty() {
        let is_returned = |name: &str| returned.iter().any(|row| names.display_name(&row.subject) == name);
        lines.extend(compare::size_hints(goal, case, is_returned));
    }
    if !lines.is_empty() && !goal.params.is_empty() {
        lines.push(format!("  ({})", compare::describe_params(goal)));
    }
    Ok((!lines.is_empty()).then(|| lines.join("\n")))
}

/// Returns the subjects to recheck: all subjects in the case. Goals generate their own keys, so for
/// keys these are the returned and expected ones.
fn subjects_to_recheck(kind: SubjectKind, case: &FixtureCase, names: &CaseIds, returned: &[Violation]) -> Vec<Subject> {
    let mut subjects = names.subjects(kind);
    if kind == SubjectKind::Key {
        subjects.extend(returned.iter().map(|row| row.subject.clone()));
        subjects.extend(case.expect.iter().map(|expected| Subject::Key(expected.parts().0.to_owned())));
        subjects.sort();
        subjects.dedup();
    }
    subjects
}

async fn evaluate(source: &GoalEvaluator, goal: &Goal) -> Result<Vec<Violation>, FixtureError> {
    let (sender, mut receiver) = mpsc::channel(4);
    let collect = async {
        let mut all = Vec::new();
        while let Some(mut batch) = receiver.recv().await {
            all.append(&mut batch);
        }
        all
    };
    let (evaluated, returned) = tokio::join!(source.evaluate_at(goal, Some(FIXTURE_TIME), sender), collect);
    evaluated?;
    Ok(returned)
}

/// The IDs assigned to a case's names.
#[derive(Debug, Clone, Default)]
pub struct CaseIds {
    repositories: BTreeMap<String, i64>,
    fileservers: BTreeMap<String, i64>,
}

impl CaseIds {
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
            Subject::Key(key) => key.clone(),
        }
    }

    /// Returns every subject of `kind` in the case.
    fn subjects(&self, kind: SubjectKind) -> Vec<Subject> {
        use trued_model::id::{FileserverId, RepositoryId};
        let repositories = self.repositories.values().map(|id| RepositoryId(*id));
        let fileservers = self.fileservers.values().map(|id| FileserverId(*id));
        match kind {
            SubjectKind::Repository => repositories.map(Subject::Repository).collect(),
            SubjectKind::Fileserver => fileservers.map(Subject::Fileserver).collect(),
            SubjectKind::Replica => repositories
                .flat_map(|repository| fileservers.clone().map(move |fileserver| Subject::Replica(repository, fileserver)))
                .collect(),
            SubjectKind::Key => Vec::new(),
        }
    }
}

/// Converts a duration to the timestamp that long before the fixture time.
fn ago(text: &str) -> Result<Millis, FixtureError> {
    let duration = value::duration(text)
        .ok_or_else(|| FixtureError::File(format!("\"{text}\" is not {}", value::DURATION_SYNTAX)))?;
    Ok(FIXTURE_TIME - duration)
}
