//! Dry runs of goal changes: compares two versions on live data. Nothing is written.

use std::collections::hash_map::DefaultHasher;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{Hash as _, Hasher as _};

use tokio::sync::mpsc;
use trued_model::finding::{Subject, Violation, desired_replicas};
use trued_model::goal_check::GoalDiffRow;
use trued_model::id::RepositoryId;
use trued_model::{ByteSize, Timestamp};

use super::Goal;
use super::session::{EvaluationSummary, GoalError, GoalEvaluator};

/// Maximum number of rows compared per version. Each row needs a few hundred bytes of memory.
const MAX_COMPARED_ROWS: u64 = 500_000;

/// The difference between the results of the active and the edited version.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ResultDiff {
    /// The value of `:now` for both evaluations.
    pub now: Timestamp,
    /// Row count of the active version, or `None` if there is none or its evaluation failed.
    pub before: Option<u64>,
    /// The error of the active version's evaluation. Every row of the edit then counts as added.
    pub active_error: Option<String>,
    /// Row count of the edited version.
    pub after: u64,
    /// Whether either result exceeded the row limit, which makes the counts approximate.
    pub truncated: bool,
    /// Population of the edited version.
    pub population: Option<i64>,
    /// Number of subjects that only the edit returns.
    pub added: u64,
    /// Number of subjects that only the active version returns.
    pub removed: u64,
    /// Number of subjects whose rows differ.
    pub changed: u64,
    /// The first differing rows, sorted by subject.
    pub rows: Vec<GoalDiffRow>,
    /// Repositories of the added subjects, with their size if the goal returns one.
    pub repositories: BTreeMap<RepositoryId, Option<ByteSize>>,
    /// The replication factor that the edit returns for each repository, if it returns any.
    pub desired_replicas: BTreeMap<RepositoryId, u32>,
    /// Number of added subjects that have no repository.
    pub others: u64,
    /// A subject that the edit returns twice, which would fail an evaluation.
    pub duplicate: Option<Subject>,
}

/// Fingerprint of a row of the active version.
#[derive(Clone, Copy, PartialEq, Eq)]
struct RowFingerprint {
    priority: i32,
    /// Hash of the reason, the hints and the evidence.
    rest: u64,
}

impl RowFingerprint {
    fn of(row: &Violation) -> Self {
        let mut hasher = DefaultHasher::new();
        row.reason.hash(&mut hasher);
        serde_json::to_string(&(&row.hints, &row.evidence)).unwrap_or_default().hash(&mut hasher);
        Self { priority: row.priority, rest: hasher.finish() }
    }
}

/// Compares the results of two versions at the same timestamp, keeping at most `limit` rows of each
/// kind. A failure of the active version is not an error, because it is often the reason for the
/// edit.
pub async fn compare(
    evaluator: &GoalEvaluator,
    running: Option<&Goal>,
    edited: &Goal,
    limit: usize,
) -> Result<ResultDiff, GoalError> {
    let mut before = HashMap::new();
    let mut now = None;
    let mut diff = ResultDiff::default();
    if let Some(goal) = running {
        let fingerprints = &mut before;
        let evaluated = for_each_row(evaluator, goal, None, |row| {
            fingerprints.insert(row.subject.clone(), RowFingerprint::of(&row));
        })
        .await;
        match evaluated {
            Ok(evaluated) => {
                now = Some(evaluated.now);
                diff.before = Some(evaluated.rows);
                diff.truncated = evaluated.truncated;
            }
            Err(problem) => {
                // Rows that arrived before the error are not a valid result.
                before.clear();
                diff.active_error = Some(problem.message);
            }
        }
    }

    let mut seen = HashSet::new();
    let evaluated = for_each_row(evaluator, edited, now, |row| {
        if seen.insert(row.subject.clone()) {
            diff.add_row(&mut before, &row, limit);
        } else {
            diff.duplicate.get_or_insert(row.subject);
        }
    })
    .await?;

    diff.now = evaluated.now;
    diff.after = evaluated.rows;
    diff.truncated |= evaluated.truncated;
    diff.population = evaluated.population;
    diff.add_removed(before, limit);
    diff.rows.sort_by(|left, right| left.subject.cmp(&right.subject));
    Ok(diff)
}

impl ResultDiff {
    /// Records the rows of the active version that the edit did not return.
    fn add_removed(&mut self, unmatched: HashMap<Subject, RowFingerprint>, limit: usize) {
        self.removed = unmatched.len() as u64;
        let mut removed: Vec<_> = unmatched.into_iter().collect();
        // Sorted before the limit applies, so that hash order does not decide which rows are shown.
        removed.sort_by(|(left, _), (right, _)| left.cmp(right));
        for (subject, fingerprint) in removed.into_iter().take(limit) {
            self.rows.push(GoalDiffRow {
                sign: '-',
                subject,
                priority: fingerprint.priority,
                was_priority: None,
                reason: None,
            });
        }
    }

    /// Compares one row of the edited version with the active version.
    fn add_row(
        &mut self,
        before: &mut HashMap<Subject, RowFingerprint>,
        row: &Violation,
        limit: usize,
    ) {
        self.desired_replicas.extend(row.subject.repository().zip(desired_replicas(&row.evidence)));
        let previous = before.remove(&row.subject);
        if previous.is_some_and(|previous| previous == RowFingerprint::of(row)) {
            return;
        }

        let is_new = previous.is_none();
        let count = if is_new { &mut self.added } else { &mut self.changed };
        *count += 1;
        if *count <= limit as u64 {
            let old_priority = previous.map(|previous| previous.priority);
            self.rows.push(GoalDiffRow {
                sign: if is_new { '+' } else { '~' },
                subject: row.subject.clone(),
                priority: row.priority,
                was_priority: old_priority.filter(|priority| *priority != row.priority),
                reason: row.reason.clone(),
            });
        }
        if is_new {
            match row.subject.repository() {
                Some(id) => {
                    self.repositories.entry(id).or_insert(row.hints.bytes);
                }
                None => self.others += 1,
            }
        }
    }
}

async fn for_each_row(
    evaluator: &GoalEvaluator,
    goal: &Goal,
    now: Option<Timestamp>,
    mut on_row: impl FnMut(Violation),
) -> Result<EvaluationSummary, GoalError> {
    let bounded = Goal { max_rows: goal.max_rows.min(MAX_COMPARED_ROWS), ..goal.clone() };
    let (sender, mut receiver) = mpsc::channel::<Vec<Violation>>(2);
    let consuming = async {
        while let Some(batch) = receiver.recv().await {
            batch.into_iter().for_each(&mut on_row);
        }
    };
    let (evaluated, ()) = tokio::join!(evaluator.evaluate_at(&bounded, now, sender), consuming);
    evaluated
}
