//! Validates a change to the files, and previews its goals. Writes nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trued_db::reconcile::programs;
use trued_db::{Database, Result};
use trued_goals::session::GoalEvaluator;
use trued_goals::{Goal, library, lint};
use trued_model::goal::GoalMode;
use trued_model::revision::{ChangeReview, DefinitionFiles, data_file};

use crate::definitions::policy;
use crate::files::{DefinitionName, by_name, changes, storage_errors};
use crate::meaning::{same_rows, same_timing};
use crate::overlay::overlay;
use crate::preview::{Versions, add_preview};
use crate::summary::summarize;
use crate::{Definitions, strict_rules, windows};

/// Time for all queries of one review. Goals choose their own timeouts, which have no limit.
const REVIEW_TIMEOUT: Duration = Duration::from_mins(10);

/// A reviewed change, which [`apply`](crate::apply()) accepts if it has no errors.
#[derive(Debug, Clone)]
pub struct Proposal {
    pub review: ChangeReview,
    pub current: Arc<Definitions>,
    pub proposed: Arc<Definitions>,
    pub(crate) harmless_programs: BTreeSet<String>,
    /// Goals of which only the data has changed, in a way that needs no confirmation. They keep
    /// their allowance and their budget.
    pub(crate) still_confirmed: BTreeSet<String>,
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
    mut operator_files: DefinitionFiles,
) -> Result<Proposal> {
    let base = current.revision;
    let harmless_programs = programs::harmless(db).await?;
    let errors = storage_errors(&operator_files);
    if !errors.is_empty() {
        let summary = "invalid files".to_owned();
        let review = ChangeReview { base, summary, errors, ..ChangeReview::default() };
        let proposed = Arc::clone(&current);
        let still_confirmed = BTreeSet::new();
        return Ok(Proposal { review, current, proposed, harmless_programs, still_confirmed });
    }

    // The files may be those of an old revision, or of a directory that is as old.
    let conversions = policy::upgrade_policy(&mut operator_files);
    let files = overlay(current.files.builtin.clone(), &operator_files);
    let proposed = Arc::new(Definitions::parse(base + 1, files, evaluator.engine()));
    let mut review = ChangeReview {
        base,
        summary: summarize(&current, &proposed),
        changes: changes(&current.files, &proposed.files),
        errors: proposed.errors.values().cloned().collect(),
        warnings: [conversions, overridden_builtins(&current, &proposed)].concat(),
        ..ChangeReview::default()
    };
    policy::check_fit(&mut review, db, &current, &proposed).await?;
    // Boxed to keep the callers' futures small.
    let still_confirmed =
        Box::pin(check_goals(&mut review, db, evaluator, &current, &proposed)).await?;

    let mut proposal = Proposal { review, current, proposed, harmless_programs, still_confirmed };
    if proposal.review.errors.is_empty() {
        proposal.judge_files();
        let Proposal { review, current, proposed, .. } = &mut proposal;
        strict_rules::check(review, db, evaluator, current, proposed).await?;
    }
    Ok(proposal)
}

/// Validates the goals whose text differs, and previews those that act differently. Returns
/// [`Proposal::still_confirmed`].
async fn check_goals(
    review: &mut ChangeReview,
    db: &Database,
    evaluator: &GoalEvaluator,
    current: &Definitions,
    proposed: &Definitions,
) -> Result<BTreeSet<String>> {
    let evaluator = &evaluator.clone().with_data(proposed.data.clone());
    let mut still_confirmed = BTreeSet::new();
    // A goal would only add that the table of an invalid file is missing.
    if proposed.errors.keys().any(|path| data_file(path).is_some()) {
        return Ok(still_confirmed);
    }
    let deadline = Instant::now() + REVIEW_TIMEOUT;
    for (name, goal) in &proposed.goals {
        let old = current.goals.get(name);
        let is_changed = !proposed.acts_as_before(goal, current);
        if is_changed || old.is_some_and(|old| !same_timing(old, goal)) {
            review.warnings.extend(windows::warning(proposed, goal));
        }
        // It must be possible to turn off a goal whose query fails.
        let is_turned_off = goal.mode == GoalMode::Observe
            && old.is_some_and(|old| old.mode == GoalMode::Repair && same_rows(old, goal));
        if is_turned_off || (!is_changed && old.is_some_and(|old| old.text == goal.text)) {
            continue;
        }

        let time_left = deadline.saturating_duration_since(Instant::now());
        if time_left.is_zero() {
            let message = "the review ran out of time; change fewer goals at once".to_owned();
            review.errors.push(goal.format_error(0, message));
            break;
        }
        if validate(review, db, evaluator, proposed, goal).await? && is_changed {
            let with_old_data = old.filter(|_| proposed.is_defined_as_before(goal, current));
            let versions = Versions { goal, with_old_data: with_old_data.map(Arc::as_ref) };
            if add_preview(review, db, evaluator, proposed, versions, time_left).await? {
                still_confirmed.insert(name.clone());
            }
        }
    }
    Ok(still_confirmed)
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
    }
    if let Some(program) = proposed.repair_of(goal).and_then(|repair| repair.program.as_ref())
        && !programs::all(db).await?.contains_key(program)
    {
        let message = format!("no worker has [programs.{program}] in its configuration");
        review.warnings.push(goal.format_error(goal.text.find("repair:").unwrap_or(0), message));
    }
    Ok(true)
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
