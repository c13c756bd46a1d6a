//! Finds out whether new labels make a goal delete data or lose redundancy. Such a change needs
//! what an edit of the goal with that effect would need.

mod redundancy;

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use trued_api_types::ROLL_LABELS;
use trued_db::reconcile::programs;
use trued_db::topology::labels::LabelOwner;
use trued_goals::Goal;
use trued_goals::session::Assumption;
use trued_model::finding::{Subject, desired_replicas};
use trued_model::humanize::{format_count, format_list};
use trued_model::labels::LabelChange;
use trued_model::operator::{Operator, OperatorRole};
use trued_model::revision::ChangeReview;
use trued_revisions::{Definitions, check_confirmation, count_lowered};

use crate::error::AdminError;
use crate::loaded_goals::fresh_definitions;
use crate::state::Admin;

/// Time for all queries. It is well below the timeout of the CLI.
const TIMEOUT: Duration = Duration::from_secs(10);
/// A deletion that falls due within this time counts, as in a plan.
const HORIZON: Duration = Duration::from_hours(24);
const MAX_ROWS: u64 = 100_000;
const MAX_NAMED: usize = 5;

#[derive(Clone, Copy)]
pub(super) struct Relabelling<'a> {
    pub(super) owner: LabelOwner,
    pub(super) ids: &'a [i64],
    pub(super) change: &'a LabelChange,
}

impl<'a> Relabelling<'a> {
    pub(super) const fn assumption(self) -> Assumption<'a> {
        let Self { ids, change, .. } = self;
        match self.owner {
            LabelOwner::Fileserver => Assumption::FileserverLabels { ids, change },
            LabelOwner::Repository => Assumption::RepositoryLabels { ids, change },
        }
    }

    fn concerns(self, definitions: &Definitions, goal: &Goal) -> bool {
        let table = match self.owner {
            LabelOwner::Fileserver => "fileserver_labels",
            LabelOwner::Repository => "repository_labels",
        };
        let mut keys = self.change.set.0.keys().chain(&self.change.remove);
        keys.any(|key| {
            // A roll cannot confirm anything, so its labels count only for a goal that names them.
            let is_meant = !ROLL_LABELS.contains(&key.as_str())
                || goal.constants(definitions.engine).contains(&key.as_str());
            is_meant && goal.reads_label(table, key, definitions.engine)
        })
    }
}

/// Refuses the change unless the operator has the role and has confirmed the number.
pub(super) fn check(
    review: &ChangeReview,
    operator: &Operator,
    confirmed: Option<u64>,
) -> Result<(), AdminError> {
    let message = review.requirements().join("; ");
    if review.needs_admin() && !operator.has_role(OperatorRole::Admin) {
        let hint = format!("nothing was changed; {} has the role {}", operator.name, operator.role);
        return Err(AdminError::needs_admin(message).hint(hint));
    }
    check_confirmation(review.confirmation, confirmed).map_err(|_| {
        AdminError::unsafe_now(message)
            .hint("nothing was changed; if that is intended, repeat the command with that flag")
    })
}

/// Returns what the change needs. Runs no query of a goal that does not read the labels.
pub(super) async fn review(
    admin: &Admin,
    relabelling: Relabelling<'_>,
) -> Result<ChangeReview, AdminError> {
    let definitions = fresh_definitions(admin).await?;
    let mut review = ChangeReview::default();
    let goals = definitions.goals.values().filter(|goal| relabelling.concerns(&definitions, goal));
    let goals: Vec<_> = goals.collect();
    if goals.is_empty() {
        return Ok(review);
    }

    let deadline = Instant::now() + TIMEOUT;
    let mut add = |goals: &str, effect: Option<Result<Effect, AdminError>>| match effect {
        Some(Ok(Effect { subjects: 0, .. })) => {}
        Some(Ok(effect)) => {
            review.add_destructive(effect.subjects, format!("{goals} {}", effect.text));
        }
        Some(Err(error)) => {
            review
                .add_destructive(0, format!("the effect of {goals} is unknown: {}", error.message));
        }
        None => review.add_destructive(0, format!("the check of {goals} timed out")),
    };
    let harmless = programs::harmless(&admin.db).await?;
    for goal in &goals {
        if definitions.repair_of(goal).is_some_and(|repair| repair.can_delete(&harmless)) {
            let effect = Box::pin(deletions(admin, &definitions, goal, relabelling));
            add(&goal.name, timeout_at(deadline, effect).await.ok());
        }
    }
    let rules = goals.iter().filter(|goal| goal.is_enforced_placement_rule());
    let rules: Vec<_> = rules.map(|rule| &rule.name).collect();
    if !rules.is_empty() {
        let effect = Box::pin(redundancy::lost(admin, &definitions, relabelling));
        add(&format_list(&rules, MAX_NAMED), timeout_at(deadline, effect).await.ok());
    }
    Ok(review)
}

struct Effect {
    subjects: u64,
    /// Completes a sentence about the goals.
    text: String,
}

/// Counts the subjects that a destructive goal returns only with the new labels.
async fn deletions(
    admin: &Admin,
    definitions: &Definitions,
    goal: &Goal,
    relabelling: Relabelling<'_>,
) -> Result<Effect, AdminError> {
    let now = admin.db.now().await?;
    let mut added = BTreeMap::new();
    for at in [now + HORIZON, now] {
        let mut results = [BTreeMap::new(), BTreeMap::new()];
        for (is_made, result) in [false, true].into_iter().zip(&mut results) {
            let narrowed =
                relabelling.assumption().relabelled_rows(goal, is_made, definitions.engine);
            let narrowed = narrowed.as_ref().unwrap_or(goal);
            let (rows, summary) = admin.source.collect_at(narrowed, MAX_ROWS, Some(at)).await?;
            if summary.truncated {
                return Err(AdminError::failed(format!("it returns more than {MAX_ROWS} rows")));
            }
            result
                .extend(rows.into_iter().map(|row| (row.subject, desired_replicas(&row.evidence))));
        }
        let [before, after] = results;
        added.extend(after.into_iter().filter(|(subject, to)| before.get(subject) != Some(to)));
    }

    if definitions.repair_of(goal).is_some_and(|repair| repair.step.sets_factor()) {
        let desired = |(subject, to): (Subject, Option<u32>)| subject.repository().zip(to);
        let desired = added.into_iter().filter_map(desired).collect();
        let lowered = count_lowered(&admin.db, &desired, definitions.policy.replication.minimum);
        let subjects = lowered.await?.to_confirm(goal).unwrap_or(0);
        let factors = format_count(subjects, "replication factor");
        return Ok(Effect { subjects, text: format!("would lower {factors}") });
    }
    let subjects = added.len() as u64;
    let repair = goal.repair.as_deref().unwrap_or_default();
    let text = format!("would run {repair} for {}", format_count(subjects, "subject"));
    Ok(Effect { subjects, text })
}
