//! Validates a change to the files or overrides, and previews its goals. Writes nothing.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trued_db::{Database, Result, programs};
use trued_goals::overrides::{GoalOverride, apply_overrides, invalid_override_errors};
use trued_goals::session::GoalEvaluator;
use trued_goals::{Goal, library, lint};
use trued_model::goal::GoalMode;
use trued_model::revision::{ChangeReview, DefinitionFiles};

use crate::Definitions;
use crate::files::{DefinitionName, by_name, changes, overlay, storage_errors, summarize};
use crate::preview::add_preview;

/// Time for all queries of one review. Goals choose their own timeouts, which have no limit.
const REVIEW_TIMEOUT: Duration = Duration::from_mins(10);

/// A reviewed change, which [`apply`](crate::apply()) accepts if it has no errors.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Proposal {
    pub review: ChangeReview,
    pub current: Arc<Definitions>,
    pub proposed: Arc<Definitions>,
}

impl Proposal {
    /// Whether the proposed files are those of the current revision.
    pub fn is_unchanged(&self) -> bool {
        self.current.files == self.proposed.files
    }
}

/// Reviews replacing all of the operator's files with `operator_files`. Invalid files and failed
/// goal queries are reported in the review, not as an error.
pub async fn review(
    db: &Database,
    evaluator: &GoalEvaluator,
    current: Arc<Definitions>,
    operator_files: DefinitionFiles,
) -> Result<Proposal> {
    let base = current.revision;
    let errors = storage_errors(&operator_files);
    if !errors.is_empty() {
        let summary = "invalid files".to_owned();
        let review = ChangeReview { base, summary, errors, ..ChangeReview::default() };
        return Ok(Proposal { review, proposed: Arc::clone(&current), current });
    }

    let files = overlay(current.files.builtin.clone(), &operator_files);
    let overrides = current.overrides.clone();
    let proposed = Definitions::parse(base + 1, files, overrides, evaluator.engine());
    let mut review = ChangeReview {
        base,
        summary: summarize(&current.files, &proposed.files),
        changes: changes(&current.files, &proposed.files),
        errors: proposed.errors.values().cloned().collect(),
        warnings: overridden_builtins(&current, &proposed),
        ..ChangeReview::default()
    };

    review.warnings.extend(lifted_rules(&current, &proposed));

    let deadline = Instant::now() + REVIEW_TIMEOUT;
    for goal in proposed.changed_goals(&current) {
        let time_left = deadline.saturating_duration_since(Instant::now());
        if time_left.is_zero() {
            let message = "the review ran out of time; change fewer goals at once".to_owned();
            review.errors.push(goal.format_error(0, message));
            break;
        }
        // Boxed to keep the callers' futures small.
        if Box::pin(validate(&mut review, db, evaluator, &proposed, &goal)).await? {
            Box::pin(add_preview(&mut review, db, evaluator, &proposed, &goal, time_left)).await?;
        }
    }
    Ok(Proposal { review, current, proposed: Arc::new(proposed) })
}

/// Adds the goal's errors and warnings to `review`. Returns whether the goal is valid.
async fn validate(
    review: &mut ChangeReview,
    db: &Database,
    evaluator: &GoalEvaluator,
    proposed: &Definitions,
    goal: &Goal,
) -> Result<bool> {
    let subjects = proposed.repairs.subjects();
    let checked = match library::check(&goal.path, &goal.text, evaluator, &subjects).await {
        Ok(checked) => checked,
        Err(error) => {
            // Parsing has already reported an unsuitable repair.
            if !review.errors.contains(&error.message) {
                review.errors.push(error.message);
            }
            return Ok(false);
        }
    };

    if !proposed.is_shipped(&goal.name) {
        for warning in lint::lint(&checked.goal, evaluator.engine(), Some(&checked.plan)) {
            review.warnings.push(format!("{} ({}); {}", warning.message, warning.id, warning.fix));
        }
        if goal.candidates_only {
            let message = "with `scope: candidates`, the goal does not see healthy repositories";
            let at = goal.text.find("scope:").unwrap_or(0);
            review.warnings.push(goal.format_error(at, message.to_owned()));
        }
    }
    for error in apply_overrides(&checked.goal, &proposed.overrides).errors {
        review.warnings.push(goal.format_error(0, format!("an override is ignored: {error}")));
    }
    review.warnings.extend(crate::windows::warning(proposed, goal));
    if let Some(program) = proposed.repair_of(goal).and_then(|repair| repair.program.as_ref())
        && !programs::known(db).await?.contains(program)
    {
        let message = format!("no worker has [programs.{program}] in its configuration");
        review.warnings.push(goal.format_error(goal.text.find("repair:").unwrap_or(0), message));
    }
    Ok(true)
}

/// Warns of each strict rule that the change removes, turns off or makes ordinary.
pub(crate) fn lifted_rules(current: &Definitions, proposed: &Definitions) -> Vec<String> {
    let binds = |definitions: &Definitions, name: &str| {
        let goal = definitions.goals.get(name);
        goal.is_some_and(|goal| goal.is_strict && goal.mode == GoalMode::Repair)
    };
    let mut warnings = Vec::new();
    for name in current.goals.keys() {
        if binds(current, name) && !binds(proposed, name) {
            warnings.push(format!(
                "{name} stops being enforced strictly, so new copies may go where it forbids them"
            ));
        }
    }
    warnings
}

/// Warns of each built-in definition that this change overrides with a new text.
fn overridden_builtins(current: &Definitions, proposed: &Definitions) -> Vec<String> {
    let builtin = by_name(&proposed.files.builtin);
    let mut warnings = Vec::new();
    for (path, text) in &proposed.files.operator {
        if let Some(name) = DefinitionName::of(path)
            && builtin.contains_key(&name)
            && current.files.operator.get(path) != Some(text)
        {
            warnings.push(format!(
                "{path} overrides the built-in {name}, so upgrades will not update it"
            ));
        }
    }
    warnings
}

/// Reviews a change to one goal's overrides. `overrides` is the complete new list.
///
/// The goal runs only if the change can make it repair other subjects, so an operator can always
/// switch a broken goal to `observe`.
pub async fn review_overrides(
    db: &Database,
    evaluator: &GoalEvaluator,
    current: Arc<Definitions>,
    goal: &str,
    overrides: Vec<GoalOverride>,
) -> Result<ChangeReview> {
    let mut added = overrides.clone();
    added.retain(|entry| entry.goal == goal && !current.overrides.contains(entry));
    let proposed = current.with_overrides(overrides);
    let mut review = ChangeReview {
        base: current.revision,
        summary: format!("changes the overrides of {goal}"),
        warnings: lifted_rules(&current, &proposed),
        errors: invalid_override_errors(&added, |name| current.written.get(name).map(Arc::as_ref)),
        ..ChangeReview::default()
    };

    if let Some(old) = current.goals.get(goal)
        && let Some(new) = proposed.goals.get(goal)
        && (old.window != new.window || old.schedule != new.schedule)
    {
        review.warnings.extend(crate::windows::warning(&proposed, new));
    }
    if let Some(old) = current.goals.get(goal)
        && let Some(new) = proposed.goals.get(goal)
        && review.errors.is_empty()
        && (old.params != new.params
            || old.circuit_breaker != new.circuit_breaker
            || (old.mode == GoalMode::Observe && new.mode == GoalMode::Repair))
    {
        Box::pin(add_preview(&mut review, db, evaluator, &proposed, new, REVIEW_TIMEOUT)).await?;
    }
    Ok(review)
}
