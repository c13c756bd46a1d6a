//! Registry of active goals: reloads them from the goal directory and declares them in the
//! database.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::watch;
use trued_db::goal_overrides;
use trued_db::goals::GoalRegistration;
use trued_goals::Goal;
use trued_goals::library::{GoalEntry, GoalLibrary};
use trued_goals::overrides::{self, GoalOverride, OverriddenGoal};

use super::edits::EditDecision;
use super::goal_sync::{declare, restore_state};
use crate::ControllerContext;

/// Active goals by name.
pub(crate) type ActiveGoals = BTreeMap<String, GoalVersion>;

/// The active version of a goal, with overrides applied.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct GoalVersion {
    pub(crate) goal: Arc<Goal>,
    /// Fallback version, kept until this one has completed an evaluation.
    pub(crate) fallback: Option<Arc<Goal>>,
}

/// Returns the placement rules that restrict new replicas, by name. A pause stops only a rule's own
/// moves, so paused rules are included.
pub(crate) fn enforced_placement_rules(active: &ActiveGoals) -> Vec<Arc<Goal>> {
    let goals = active.values().map(|version| &version.goal);
    goals.filter(|goal| goal.is_enforced_placement_rule()).cloned().collect()
}

/// Report on the evaluation of one goal version.
#[derive(Debug)]
pub(crate) struct EvaluationReport {
    pub(crate) goal: String,
    /// Digest of the version's text.
    pub(crate) digest: String,
    pub(crate) outcome: VersionOutcome,
}

/// Outcome of evaluating a goal version.
#[derive(Debug)]
pub(crate) enum VersionOutcome {
    /// All rows were received.
    Completed,
    /// The evaluation timed out. Contains the message and the decision on the edit.
    TimedOut(String, EditDecision),
}

/// Loads goals and publishes them to the evaluation tasks.
pub(crate) struct GoalRegistry {
    shared: Arc<ControllerContext>,
    library: GoalLibrary,
    declared: Option<Vec<GoalRegistration>>,
    /// Errors of invalid overrides that have already been logged.
    override_errors: Vec<String>,
}

impl GoalRegistry {
    pub(crate) fn new(shared: Arc<ControllerContext>, library: GoalLibrary) -> Self {
        Self { shared, library, declared: None, override_errors: Vec::new() }
    }

    /// Subscribes to changes of the active goals.
    pub(crate) fn watch(&self) -> watch::Receiver<Arc<ActiveGoals>> {
        self.shared.goals.subscribe()
    }

    /// Records an evaluation report. Returns `true` if the goal should run again, after a rollback
    /// or a transient timeout.
    pub(crate) fn record(&mut self, report: &EvaluationReport) -> bool {
        match &report.outcome {
            VersionOutcome::TimedOut(_, EditDecision::Inconclusive) => false,
            VersionOutcome::TimedOut(reason, EditDecision::RollBack) => {
                self.library.roll_back(&report.goal, &report.digest, reason)
            }
            VersionOutcome::TimedOut(_, EditDecision::Completes) => {
                self.library.mark_completed(&report.goal, &report.digest);
                true
            }
            VersionOutcome::Completed => {
                self.library.mark_completed(&report.goal, &report.digest);
                false
            }
        }
    }

    /// Reloads the goal files. Returns `false` if reading them or updating the database failed.
    pub(crate) async fn reload(&mut self) -> bool {
        self.library.set_repairs(self.shared.repairs.snapshot().subjects());
        if let Err(problem) = self.library.reload().await {
            tracing::error!(
                error = problem.message,
                "failed to read goal files; the active versions keep running"
            );
            return false;
        }
        if let Err(error) = restore_state(&self.shared.database, &mut self.library).await {
            tracing::warn!(error = &error as &dyn std::error::Error, "failed to read goal states");
            return false;
        }

        let Some(running) = self.load_active_goals().await else { return false };
        let declared: Vec<_> = self.library.entries().map(to_registration).collect();
        let before = self.shared.active_goals();
        if *before != running {
            self.shared.goals.send_replace(Arc::new(running));
        }

        if self.declared.as_ref() == Some(&declared) {
            return true;
        }
        let db = &self.shared.database;
        let removed = match declare(db, self.declared.as_deref(), &declared).await {
            Ok(removed) => removed,
            Err(error) => {
                tracing::warn!(error = &error as &dyn std::error::Error, "failed to declare goals");
                return false;
            }
        };
        for goal in &removed {
            tracing::info!(
                target: "trued::event", kind = "goal.removed", goal,
                "the file of goal {goal} was removed: its findings are closed, and its overrides, \
                 pauses and mutes are cleared",
            );
        }
        self.log_file_errors(&declared);
        self.declared = Some(declared);
        true
    }

    /// Returns the active goals with overrides applied, or `None` if the overrides cannot be read.
    async fn load_active_goals(&mut self) -> Option<ActiveGoals> {
        let stored = match goal_overrides::all(&self.shared.database).await {
            Ok(stored) => stored,
            Err(error) => {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "failed to read goal overrides"
                );
                return None;
            }
        };

        // Stored overrides come last, so that they take precedence over configured ones.
        let mut all = self.shared.settings.overrides.clone();
        let from_stored = |entry: goal_overrides::GoalOverride| GoalOverride {
            origin: format!("set by {}: {}", entry.actor, entry.reason),
            goal: entry.goal,
            name: entry.name,
            value: entry.value,
        };
        all.extend(stored.into_iter().map(from_stored));

        let mut running = ActiveGoals::new();
        let mut override_errors = Vec::new();
        for goal in self.library.running() {
            let OverriddenGoal { goal: overridden, errors } =
                overrides::apply_overrides(goal, &all);
            let overridden = share_if_equal(goal, overridden);
            let fallback = self.library.previous(&goal.name).map(|fallback| {
                share_if_equal(fallback, overrides::apply_overrides(fallback, &all).goal)
            });
            override_errors
                .extend(errors.into_iter().map(|error| format!("{}: {error}", goal.name)));
            running.insert(goal.name.clone(), GoalVersion { goal: overridden, fallback });
        }

        if self.override_errors != override_errors {
            for error in &override_errors {
                tracing::warn!(error, "ignoring invalid goal override");
            }
            self.override_errors = override_errors;
        }
        Some(running)
    }

    /// Logs each new file error once.
    fn log_file_errors(&self, declared: &[GoalRegistration]) {
        let old = |goal: &str| self.declared.iter().flatten().find(|entry| entry.goal == goal);
        for entry in declared {
            let Some(error) = &entry.file_error else { continue };
            if old(&entry.goal).and_then(|old| old.file_error.as_ref()) != Some(error) {
                let consequence = if entry.digest.is_some() {
                    "using the last valid version"
                } else {
                    "the goal is not running"
                };
                tracing::error!(
                    target: "trued::event", kind = "goal.file", goal = entry.goal, error,
                    "goal {}: {error}; {consequence}", entry.goal,
                );
            }
        }
    }
}

/// Avoids a copy of each goal that has no overrides.
fn share_if_equal(original: &Arc<Goal>, overridden: Goal) -> Arc<Goal> {
    if overridden == **original { Arc::clone(original) } else { Arc::new(overridden) }
}

fn to_registration(entry: &GoalEntry) -> GoalRegistration {
    GoalRegistration {
        goal: entry.name.clone(),
        digest: entry.running.as_ref().map(|goal| goal.digest.clone()),
        definition: entry.running.as_ref().map(|goal| Arc::clone(&goal.text)),
        file_error: entry.error.clone(),
        rolled_back_digest: entry.rolled_back.clone(),
    }
}
