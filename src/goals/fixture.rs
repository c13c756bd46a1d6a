//! Goal fixtures: small fleets and the subjects that a goal must return for each.
//!
//! `goals/tests/<name>.toml` contains named cases. A case specifies only what matters to it, and
//! [`FixtureCase`] documents the defaults. Running a case writes its fleet to a scratch database
//! and evaluates the goal at a fixed time. It then rechecks every subject to confirm that
//! evaluation and recheck agree.
//!
//! Parse errors include the file, line, column, case and key.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use toml::de::{DeTable, DeValue, Deserializer};
use trued_model::Timestamp;
use trued_model::finding::{FindingState, Subject, Violation};
use trued_model::fleet::{DiskState, Health, Intent, ReplicaState};
use trued_model::goal::{GoalState, SubjectKind};
use trued_model::labels::Labels;

use super::session::{GoalError, GoalEvaluator};
use super::{Goal, value};
use crate::diagnostic::{Diagnostic, position};

pub use compare::{Expected, ExpectedRow};
pub use scratch::FixtureDatabase;

mod compare;
mod names;
mod scratch;
mod values;

/// The evaluation time of every case: 2026-03-01 12:00 UTC. Times in cases are durations before it.
pub const FIXTURE_TIME: Timestamp = 1_772_366_400_000;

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
    /// Undelivered push events, each the first of its repository.
    #[serde(default)]
    pub push_events: Vec<PushEventRow>,
    /// Replicas that an operator has asked to adopt.
    #[serde(default)]
    pub adoptions: Vec<AdoptionRow>,
    /// Fileservers that may still store a repository's unreachable objects.
    #[serde(default)]
    pub pending_prunes: Vec<PendingPruneRow>,
    /// Repositories that are mirrors.
    #[serde(default)]
    pub mirrors: Vec<MirrorRow>,
    /// Replicas that are ahead of the database.
    #[serde(default)]
    pub replicas_ahead: Vec<ReplicaAheadRow>,
    /// Whether backups are enabled.
    #[serde(default)]
    pub backups: bool,
    /// Backup chains, oldest first. A repository without one is due for its first backup.
    #[serde(default)]
    pub backup_chains: Vec<BackupChainRow>,
    /// LFS objects. LFS is enabled if there are any.
    #[serde(default)]
    pub lfs_objects: Vec<LfsObjectRow>,
    /// Time since the LFS store was replaced or found to have lost an object. Default never.
    pub lfs_suspect_for: Option<String>,
    /// Rows of the `traffic` view.
    #[serde(default)]
    pub traffic: Vec<TrafficRow>,
    /// The exact set of subjects that the goal must return.
    pub expect: Vec<Expected>,
}

/// A fileserver. By default it is serving, online and counts towards the replication factor.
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
    /// Condition of its disk. Default `ok`.
    pub disk: Option<DiskState>,
    /// Placement weight in percent. Default 100.
    pub weight: Option<i64>,
    /// Time since its health last changed. Default zero.
    pub since: Option<String>,
    /// Agent version, or `never`. Defaults to this binary's version.
    pub agent: Option<String>,
    /// Git version, or `never`. Default 2.45.0.
    pub git: Option<String>,
    /// Labels. Default none.
    #[serde(default, deserialize_with = "valid_labels", skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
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
    /// Labels. Default none.
    #[serde(default, deserialize_with = "valid_labels", skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

/// Rejects labels that no real object could have.
fn valid_labels<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Labels, D::Error> {
    let labels = Labels::deserialize(deserializer)?;
    labels.check().map_err(serde::de::Error::custom)?;
    Ok(labels)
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

/// A mirror that is pulled every five minutes.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MirrorRow {
    /// Repository name.
    pub repository: String,
    /// Time since the last successful pull.
    pub pulled: String,
    /// Why the last pull failed.
    pub error: Option<String>,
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
        read(path, text, None)
    }

    /// Parses a fixture file and checks that its expectations are valid subjects of `kind`.
    ///
    /// # Errors
    /// See [`parse`](Self::parse).
    pub fn parse_for(path: &Path, text: &str, kind: SubjectKind) -> Result<Self, FixtureError> {
        read(path, text, Some(kind))
    }
}

/// Runs one case. Returns `None` if it passes, or a diff of expected and returned subjects.
///
/// # Errors
/// Fails if the case cannot be run.
pub async fn run(
    scratch: &mut FixtureDatabase,
    evaluator: &GoalEvaluator,
    goal: &Goal,
    case: &FixtureCase,
) -> Result<Option<String>, FixtureError> {
    let names = scratch.write(case).await?;
    let returned = evaluate(evaluator, goal).await?;
    let mut lines = compare::compare(goal.subject, case, &names, &returned);
    let subjects = subjects_to_recheck(goal.subject, case, &names, &returned);
    for subject in subjects.into_iter().filter(|_| goal.has_recheck()) {
        let is_violated = returned.iter().any(|violation| violation.subject == subject);
        if evaluator.recheck_at(goal, &subject, Some(FIXTURE_TIME)).await? != is_violated {
            lines.push(compare::describe_disagreement(&names.display_name(&subject), is_violated));
        }
    }
    if !lines.is_empty() {
        let is_returned =
            |name: &str| returned.iter().any(|row| names.display_name(&row.subject) == name);
        lines.extend(compare::size_hints(goal, case, is_returned));
    }
    if !lines.is_empty() && !goal.params.is_empty() {
        lines.push(format!("  ({})", compare::describe_params(goal)));
    }
    Ok((!lines.is_empty()).then(|| lines.join("\n")))
}

/// Returns the subjects to recheck: all subjects in the case. Goals generate their own keys, so for
/// keys these are the returned and expected ones.
fn subjects_to_recheck(
    kind: SubjectKind,
    case: &FixtureCase,
    names: &CaseIds,
    returned: &[Violation],
) -> Vec<Subject> {
    let mut subjects = names.subjects(kind);
    if kind == SubjectKind::Key {
        subjects.extend(returned.iter().map(|row| row.subject.clone()));
        subjects
            .extend(case.expect.iter().map(|expected| Subject::Key(expected.parts().0.to_owned())));
        subjects.sort();
        subjects.dedup();
    }
    subjects
}

async fn evaluate(evaluator: &GoalEvaluator, goal: &Goal) -> Result<Vec<Violation>, FixtureError> {
    let (sender, mut receiver) = mpsc::channel(4);
    let collect = async {
        let mut all = Vec::new();
        while let Some(mut batch) = receiver.recv().await {
            all.append(&mut batch);
        }
        all
    };
    let (evaluated, returned) =
        tokio::join!(evaluator.evaluate_at(goal, Some(FIXTURE_TIME), sender), collect);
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
                .flat_map(|repository| {
                    fileservers
                        .clone()
                        .map(move |fileserver| Subject::Replica(repository, fileserver))
                })
                .collect(),
            SubjectKind::Key => Vec::new(),
        }
    }
}

/// Converts a duration to the timestamp that long before the fixture time.
fn ago(text: &str) -> Result<Timestamp, FixtureError> {
    let duration = value::duration(text).ok_or_else(|| {
        FixtureError::File(format!("\"{text}\" is not {}", value::DURATION_SYNTAX))
    })?;
    Ok(FIXTURE_TIME - duration)
}

/// A quarantined replica.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QuarantineRow {
    /// Name of a repository or tombstone.
    pub repository: String,
    /// Fileserver name.
    pub fileserver: String,
    /// Time since it was quarantined.
    pub since: String,
}

/// A removal in progress.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemovingRow {
    /// Repository name.
    pub repository: String,
    /// The goal whose finding caused the removal.
    pub goal: String,
}

/// An open push.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PushRow {
    /// Repository name.
    pub repository: String,
    /// Time since its lease expired. By default the lease has 20 s left.
    pub lease_expired_for: Option<String>,
    /// Remaining lease time. Default 20 s.
    pub lease_remaining: Option<String>,
    /// Reason why the push cannot be recovered automatically.
    pub undecided: Option<String>,
}

/// A backup chain. By default it is current, up to date and not verified.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupChainRow {
    /// Repository name.
    pub repository: String,
    /// Time since the first change that is not backed up.
    pub changed: Option<String>,
    /// Time since its last successful trial restore.
    pub verified: Option<String>,
    /// Time since it was superseded.
    pub superseded: Option<String>,
    /// Why its trial restore failed.
    pub error: Option<String>,
}

/// An LFS object. By default it is intact and was checked just now.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LfsObjectRow {
    /// Repository name.
    pub repository: String,
    /// Its value of `lfs_objects.state`.
    pub state: Option<String>,
    /// Time since its state was established.
    pub checked: Option<String>,
    /// Time since its repository's objects were compared with the stores.
    pub verified: Option<String>,
}

/// An undelivered push event.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PushEventRow {
    /// Webhook name.
    pub webhook: String,
    /// Repository name. The case need not define it, because events outlive their repository.
    pub repository: String,
    /// Time since the push.
    pub age: String,
    /// Cause of the last failed delivery.
    pub error: Option<String>,
}

/// A replica that an operator has asked to adopt.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AdoptionRow {
    /// Repository name.
    pub repository: String,
    /// Fileserver name.
    pub fileserver: String,
}

/// A fileserver that may still store a repository's unreachable objects.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PendingPruneRow {
    /// Repository name.
    pub repository: String,
    /// Fileserver name.
    pub fileserver: String,
}

/// A replica whose journal version is ahead of the database.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicaAheadRow {
    /// Repository name.
    pub repository: String,
    /// Fileserver name.
    pub fileserver: String,
    /// Journal version. Repositories are at version 5.
    pub version: i64,
    /// Time since this was detected. Default zero.
    pub since: Option<String>,
}

/// One minute of traffic on a fileserver. It names one repository, user, address or operation.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TrafficRow {
    /// Fileserver name. Defaults to the first fileserver.
    pub fileserver: Option<String>,
    /// Repository name.
    pub repository: Option<String>,
    /// User name.
    pub user: Option<String>,
    /// Client address.
    pub address: Option<String>,
    /// Kind of request.
    pub operation: Option<trued_model::traffic::Operation>,
    /// Time since the minute started. Default one minute.
    pub age: Option<String>,
    /// Number of requests.
    pub requests: i64,
    /// CPU time of git in milliseconds.
    pub cpu_ms: i64,
    /// Bytes sent and received.
    pub bytes: i64,
    /// Time in the admission queue in milliseconds.
    pub wait_ms: i64,
    /// Requests served from the fetch cache.
    pub cache_hits: i64,
    /// Requests that were queued.
    pub queued: i64,
    /// Requests that were shed.
    pub shed: i64,
}

/// The path and text of a fixture file, used to build errors.
struct FixtureSource<'a> {
    path: &'a Path,
    text: &'a str,
}

/// Parses and validates a fixture.
///
/// # Errors
/// Returns the first error found.
fn read(path: &Path, text: &str, kind: Option<SubjectKind>) -> Result<Fixture, FixtureError> {
    let source = FixtureSource { path, text };
    let parsed = DeTable::parse(text).map_err(|error| source.syntax_error(&error))?;
    let sizes = values::parse_sizes(&source, parsed.get_ref())?;
    let mut with_byte_sizes = DeTable::parse(text).map_err(|error| source.syntax_error(&error))?;
    values::replace_sizes(with_byte_sizes.get_mut(), &sizes);
    let fixture = Fixture::deserialize(Deserializer::from(with_byte_sizes))
        .map_err(|error| source.error(parsed.get_ref(), error_offset(&error), error.message()))?;
    values::check(&source, parsed.get_ref())?;
    if let Some(kind) = kind {
        values::check_expected(&source, parsed.get_ref(), kind)?;
    }
    Ok(fixture)
}

impl FixtureSource<'_> {
    /// Builds an error at a byte offset, prefixed with the enclosing case and key.
    fn error(&self, table: &DeTable<'_>, at: usize, message: &str) -> FixtureError {
        let case =
            case_name_at(table, at).map_or_else(String::new, |name| format!("case \"{name}\": "));
        let keys: Vec<_> =
            key_path_at(table, at).into_iter().filter(|key| *key != "case").collect();
        let key = if keys.is_empty() { String::new() } else { format!("{}: ", keys.join(".")) };
        self.error_at(at, format!("{case}{key}{message}"))
    }

    /// Returns the 1-based line number of a byte offset.
    fn line(&self, at: usize) -> usize {
        position(self.text, at).0
    }

    fn error_at(&self, at: usize, message: String) -> FixtureError {
        FixtureError::File(Diagnostic::new(at, message).in_file(self.path, self.text).to_string())
    }

    fn syntax_error(&self, error: &toml::de::Error) -> FixtureError {
        self.error_at(error_offset(error), error.message().replace('\n', "; "))
    }
}

fn error_offset(error: &toml::de::Error) -> usize {
    error.span().map_or(0, |span| span.start)
}

/// Returns the name of the case that contains a byte offset. A case's span covers only its heading,
/// so this takes the last case that starts before the offset.
fn case_name_at<'a>(table: &'a DeTable<'_>, at: usize) -> Option<&'a str> {
    let (_, cases) = table.iter().find(|(name, _)| name.get_ref() == "case")?;
    let before = cases.get_ref().as_array()?.iter().rfind(|case| case.span().start <= at);
    let (_, name) =
        before?.get_ref().as_table()?.iter().find(|(name, _)| name.get_ref() == "name")?;
    name.get_ref().as_str()
}

/// Returns the key path to a byte offset, outermost first.
fn key_path_at<'a>(table: &'a DeTable<'_>, at: usize) -> Vec<&'a str> {
    let mut deepest = Vec::new();
    for (key, value) in table {
        let below = match value.get_ref() {
            DeValue::Table(inner) => key_path_at(inner, at),
            DeValue::Array(list) => {
                let inner = list
                    .iter()
                    .filter_map(|element| element.get_ref().as_table())
                    .map(|inner| key_path_at(inner, at));
                inner.max_by_key(Vec::len).unwrap_or_default()
            }
            _ => Vec::new(),
        };
        if below.len() >= deepest.len()
            && (!below.is_empty() || key.span().contains(&at) || value.span().contains(&at))
        {
            deepest = std::iter::once(key.get_ref().as_ref()).chain(below).collect();
        }
    }
    deepest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_error(text: &str) -> String {
        let text =
            format!("[[case]]\nname = \"first\"\nexpect = []\n[[case]]\nname = \"few\"\n{text}\n");
        read(Path::new("goals/tests/x.toml"), &text, None).unwrap_err().to_string()
    }

    #[test]
    fn schema_errors_name_position_case_and_key() {
        for (text, expected) in [
            (
                "repositories = [{ name = \"p\", bytes = true }]",
                "6:39: case \"few\": repositories.bytes: invalid type: boolean `true`, expected \
                 i64",
            ),
            (
                "repositories = [{ name = \"p\", bytes = \"1 gb\" }]",
                "6:39: case \"few\": repositories.bytes: \"1 gb\" is not a number of bytes",
            ),
            (
                "repositories = [{ name = \"p\", byts = 3 }]",
                "6:31: case \"few\": repositories.byts: unknown field `byts`, expected one of \
                 `name`,",
            ),
            (
                "fileservers = [{ name = \"a\", labels = { disk = \"h d\" } }]",
                "6:39: case \"few\": fileservers.labels: invalid label value \"h d\"",
            ),
            ("expect = [{ priority = 5 }]", "6:11: case \"few\": expect: missing field `subject`"),
        ] {
            let message = parse_error(text);
            assert!(
                message.starts_with(&format!("goals/tests/x.toml:{expected}")),
                "{text}: {message}"
            );
        }
    }

    #[test]
    fn undeclared_name_lists_declared_ones() {
        let fleet = "repositories = [{ name = \"team/p\", on = [\"a\", \"e\"] }]\nexpect = []";
        assert_eq!(
            parse_error(fleet),
            "goals/tests/x.toml:6:47: case \"few\": repositories.on: the case has no fileserver \
             \"e\" (fileservers: a, b, c, d)"
        );
        let message = parse_error(
            "repositories = [{ name = \"team/p\" }]\n\
             replicas = [{ repository = \"team/q\", fileserver = \"a\" }]\nexpect = []",
        );
        let diagnostic = "x.toml:7:28: case \"few\": replicas.repository: the case has no repository \
             \"team/q\" (repositories: team/p)";
        assert!(message.ends_with(diagnostic), "{message}");
        let message = parse_error(
            "fileservers = [{ name = \"x\" }]\n\
             quarantine = [{ repository = \"p\", fileserver = \"a\", since = \"1d\" }]\n\
             expect = []",
        );
        assert!(
            message.ends_with(
                "no repository or tombstone \"p\" (it has no repositories and tombstones)"
            ),
            "{message}"
        );
        let message = parse_error(
            "inventory_drift = [{ repository = \"p\", fileserver = \"a\", found = \"mising\" }]\n\
             repositories = [{ name = \"p\" }]\nexpect = []",
        );
        assert!(
            message.ends_with("found: \"mising\" is not one of missing, changed, untracked"),
            "{message}"
        );
        let message =
            parse_error("repositories = [{ name = \"p\", age = \"3 days\" }]\nexpect = []");
        assert!(
            message.contains("repositories.age: \"3 days\" is not a duration such as 500ms"),
            "{message}"
        );
    }

    #[test]
    fn rejects_malformed_or_duplicate_cases() {
        let diagnostic =
            |text: &str| read(Path::new("x.toml"), text, None).unwrap_err().to_string();
        let case = "[[case]]\nname = \"a\"\nexpect = []\n";
        let table = diagnostic(&case.replace("[[case]]", "[case]"));
        assert!(
            table.starts_with("x.toml:1:") && table.ends_with("expected a sequence"),
            "{table}"
        );
        assert_eq!(diagnostic(""), "x.toml:1:1: missing field `case`");
        let duplicate = diagnostic(&format!("{case}{case}"));
        assert!(
            duplicate.starts_with("x.toml:5:8: ")
                && duplicate.ends_with("line 2 already has this name: choose another"),
            "{duplicate}"
        );
    }

    #[test]
    fn syntax_errors_have_a_position() {
        for (text, position) in
            [("name = \"a\"\nname = \"b\"", "3:1: "), ("name = few", "2:8: "), ("name = ", "2:")]
        {
            let message = read(Path::new("x.toml"), &format!("[[case]]\n{text}\n"), None)
                .unwrap_err()
                .to_string();
            assert!(
                message.starts_with(&format!("x.toml:{position}")) && !message.contains('\n'),
                "{message}"
            );
        }
    }

    #[test]
    fn sizes_accept_units() {
        let text = "[[case]]\nname = \"x\"\nrepositories = [{ name = \"p\", bytes = \"1 GiB\" }, { name \
             = \"q\", bytes = 7 }]\nexpect = []\n";
        let fixture = read(Path::new("x.toml"), text, None).unwrap();
        let bytes: Vec<_> =
            fixture.case[0].repositories.iter().map(|element| element.bytes).collect();
        assert_eq!(bytes, [Some(1 << 30), Some(7)]);
    }
}
