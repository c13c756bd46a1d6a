//! Operation that reverses a goal's lasting repairs. A rollback restores files, not data.

use crate::change::Change;
use crate::error::AdminError;
use crate::gate;
use crate::loaded_goals::fresh_definitions;
use crate::pagination::{end_page, truncate_page};
use crate::state::Admin;
use serde_json::json;
use std::collections::BTreeSet;
use trued_api_types::{UndoGoalRequest, UndoGoalResponse};
use trued_db::DatabaseError;
use trued_db::reconcile::budgets::{self, DestructiveAction};
use trued_db::storage::repositories;
use trued_db::write_gate;
use trued_goals::Goal;
use trued_goals::file::GoalData;
use trued_goals::overrides::effective_digest;
use trued_model::audit::AuditAction;
use trued_model::humanize::format_count;
use trued_model::id::{FindingId, RepositoryId};
use trued_model::operator::Operator;
use trued_model::step::Step;
use trued_model::write_gate::{Actor, Conditions, Configure, Undelete, decide};
use trued_revisions::Definitions;

/// Actions per request. Each reversal is a transaction, and may call agents.
const PAGE_SIZE: i64 = 500;

#[derive(Debug, PartialEq, Eq)]
struct Reversal {
    repository: RepositoryId,
    name: String,
    kind: ReversalKind,
}

impl Reversal {
    fn describe(&self, dry_run: bool) -> String {
        let name = &self.name;
        match self.kind {
            ReversalKind::RestoreFactor { current, previous } => {
                let verb = match (current < i64::from(previous), dry_run) {
                    (true, true) => "would raise",
                    (true, false) => "raised",
                    (false, true) => "would lower",
                    (false, false) => "lowered",
                };
                format!("{verb} the replication factor of {name} from {current} to {previous}")
            }
            ReversalKind::Undelete if dry_run => format!("would undelete {name}"),
            ReversalKind::Undelete => format!("undeleted {name}"),
        }
    }

    /// Updates the state of the repository in actions that were read before this reversal.
    fn update(&self, actions: &mut [DestructiveAction]) {
        let id = Some(self.repository);
        for action in actions.iter_mut().filter(|action| action.repository_id == id) {
            match self.kind {
                ReversalKind::RestoreFactor { previous, .. } => {
                    action.replication_factor = Some(previous.into());
                }
                ReversalKind::Undelete => action.removed_at = None,
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReversalKind {
    RestoreFactor { current: i64, previous: u32 },
    Undelete,
}

#[derive(Debug, PartialEq, Eq)]
enum Assessment {
    /// The repair never took effect, or was reversed already.
    Intact,
    Reversible(Reversal),
    Lost(&'static str),
}

fn assess(action: &DestructiveAction) -> Assessment {
    const PROGRAM_RAN: &str = "its program may have had other effects";
    let ran_program = action.step == Step::Exec.as_str();
    let removed_repository = action.step == Step::RemoveRepository.as_str();
    let is_reversed = action.raised_to.is_some() && action.previous_factor.is_none();
    if is_reversed || (removed_repository && action.removed_by_step_at.is_none()) {
        return Assessment::Intact;
    }
    if !ran_program && !removed_repository && action.previous_factor.is_none() {
        return Assessment::Lost("the repair deletes data");
    }
    let Some(repository) = action.repository_id else { return Assessment::Lost(PROGRAM_RAN) };
    let (Some(name), Some(current)) = (&action.name, action.replication_factor) else {
        let is_raise = action.raised_to.is_some();
        return if is_raise {
            Assessment::Intact
        } else {
            Assessment::Lost("the repository was purged")
        };
    };
    let is_in_effect = match action.raised_to {
        Some(_) => Some(current) > action.previous_factor && action.removed_at.is_none(),
        None => Some(current) < action.previous_factor,
    };
    if is_in_effect && action.raised_to.is_some_and(|raised| raised != current) {
        return Assessment::Lost("its replication factor has changed since");
    }

    let previous = action.previous_factor.and_then(|factor| u32::try_from(factor).ok());
    let kind = match (previous, action.removed_at) {
        (None, Some(at)) if action.removed_by_step_at == Some(at) => ReversalKind::Undelete,
        // It was undeleted, and any later removal is not this repair's.
        (None, _) if removed_repository => return Assessment::Intact,
        // A program does not report what it did, so only the time is known.
        (None, Some(at)) if at >= action.at => ReversalKind::Undelete,
        (None, _) => return Assessment::Lost(PROGRAM_RAN),
        (Some(_), _) if !is_in_effect => return Assessment::Intact,
        (Some(_), Some(_)) => return Assessment::Lost("the repository is removed"),
        (Some(previous), None) => ReversalKind::RestoreFactor { current, previous },
    };
    Assessment::Reversible(Reversal { repository, name: name.clone(), kind })
}

/// Returns the digest of the goal's version in force, if it starts repairs. New data is not a new
/// version: it is routine, and reverses nothing.
fn repairing_version(definitions: &Definitions, name: &str) -> Option<String> {
    let goal = definitions.goals.get(name)?;
    definitions
        .repair_of(goal)
        .map(|_| effective_digest(&Goal { data: GoalData::default(), ..Goal::clone(goal) }))
}

/// Returns a suffix for the message of an apply: what is left to undo of the goals that it removes,
/// stops or changes. Never fails, because the revision may be committed already.
pub(crate) async fn note(admin: &Admin, current: &Definitions, proposed: &Definitions) -> String {
    let mut clauses = Vec::new();
    for goal in current.goals.keys() {
        let is_same = repairing_version(current, goal) == repairing_version(proposed, goal);
        if is_same && proposed.goals.contains_key(goal) {
            continue;
        }
        let remaining = match budgets::actions(&admin.db, goal, None, PAGE_SIZE + 1).await {
            Ok(actions) => describe_remaining(actions),
            Err(error) => Some(format!("cannot tell which repairs stay in effect ({error})")),
        };
        clauses.extend(remaining.map(|text| format!("; {text}: see `trued goal undo {goal}`")));
    }
    clauses.concat()
}

fn describe_remaining(actions: Vec<DestructiveAction>) -> Option<String> {
    let (actions, has_more) = truncate_page(actions, PAGE_SIZE);
    let count = actions.iter().filter(|action| assess(action) != Assessment::Intact).count();
    let at_least = if has_more { "at least " } else { "" };
    let repairs = format_count(count, "repair");
    (has_more || count > 0).then(|| format!("this does not reverse {at_least}{repairs}"))
}

/// Restores the replication factors that a goal changed and undeletes the repositories that it
/// removed, under any revision. A repeated request skips what is restored already.
pub async fn undo(
    admin: &Admin,
    operator: Operator,
    goal: String,
    request: UndoGoalRequest,
) -> Result<UndoGoalResponse, AdminError> {
    let conditions = gate::check_configurable(admin).await?;
    let UndoGoalRequest { since, before, reason, dry_run } = request;
    let definitions = fresh_definitions(admin).await?;
    let actions = budgets::actions(&admin.db, &goal, before.map(FindingId), PAGE_SIZE + 1).await?;
    if actions.is_empty() && before.is_none() {
        check_is_recorded(&definitions, &goal)?;
    }
    let (actions, next) = end_page(actions, PAGE_SIZE, |action| action.finding_id.0);
    // One that looks intact may come into effect again once a later one is reversed.
    let (mut selected, earlier): (Vec<_>, Vec<_>) = actions.into_iter().rev().partition(|action| {
        since.is_none_or(|since| action.removed_by_step_at.unwrap_or(action.at) >= since)
    });

    let mut lines = Vec::from_iter(check_is_stopped(&definitions, &goal, &selected, dry_run)?);
    let earlier = earlier.iter().filter(|action| assess(action) != Assessment::Intact).count();
    let mut response =
        UndoGoalResponse { next, earlier: earlier as u64, ..UndoGoalResponse::default() };
    let change = Change::new(&admin.db, &operator.name, reason.as_deref(), dry_run);
    let mut undo = GoalUndo {
        admin,
        actor: Actor::from(&operator),
        conditions,
        change,
        goal: &goal,
        undeleted: BTreeSet::new(),
    };
    // Newest first, so that a repository that was changed repeatedly ends in its original state.
    while let Some(action) = selected.pop() {
        let obstacle = match assess(&action) {
            Assessment::Intact => continue,
            Assessment::Lost(why) => why.to_owned(),
            Assessment::Reversible(reversal) => match undo.reverse(&reversal, dry_run).await {
                Ok(()) => {
                    if action.raised_to.is_some() && !dry_run {
                        budgets::mark_reversed(&admin.db, action.finding_id).await?;
                    }
                    reversal.update(&mut selected);
                    lines.push(reversal.describe(dry_run));
                    response.reversed += 1;
                    continue;
                }
                Err(DatabaseError::Rejected(why)) if reversal.kind == ReversalKind::Undelete => {
                    format!("{why}; see `trued repo undelete {}`", reversal.repository)
                }
                Err(DatabaseError::Rejected(why)) => why,
                Err(error) => return Err(error.into()),
            },
        };
        lines.push(format!("cannot reverse {}: {obstacle}", action.name.unwrap_or(action.subject)));
        response.unreversed += 1;
    }

    response.changed = !dry_run && response.reversed > 0;
    response.message = lines.join("\n");
    Ok(response)
}

/// Rejects a goal whose empty record does not show that it destroyed nothing.
fn check_is_recorded(definitions: &Definitions, goal: &str) -> Result<(), AdminError> {
    if definitions.is_shipped(goal) {
        let problem = format!("the repairs of the built-in goal {goal} cannot be undone");
        return Err(AdminError::refused(problem));
    }
    if !definitions.goals.contains_key(goal) {
        let problem = format!("no goal {goal:?} is in force or has recorded a repair to undo");
        return Err(AdminError::not_found(problem).hint(
            "`trued policy revisions` shows the names of removed goals; moves are not undone",
        ));
    }
    Ok(())
}

/// Rejects an undo that the goal would certainly repeat, and returns a warning if it might.
fn check_is_stopped(
    definitions: &Definitions,
    goal: &str,
    actions: &[DestructiveAction],
    dry_run: bool,
) -> Result<Option<String>, AdminError> {
    let Some(digest) = repairing_version(definitions, goal) else { return Ok(None) };
    let repeats = actions.iter().any(|action| {
        action.digest == digest && matches!(assess(action), Assessment::Reversible(_))
    });
    let verb = if repeats { "would" } else { "is in force and may" };
    let problem = format!("goal {goal} {verb} repeat its repairs");
    let hint = format!("run `trued goal remove {goal}`, or apply it with `-- mode: observe`");
    // An admin reads the dry run to decide whether to stop the goal.
    if repeats && !dry_run {
        return Err(AdminError::refused(problem).hint(hint));
    }
    let has_effects = actions.iter().any(|action| assess(action) != Assessment::Intact);
    Ok(has_effects.then(|| format!("warning: {problem}; {hint}")))
}

/// The reversals of one request.
struct GoalUndo<'a> {
    admin: &'a Admin,
    actor: Actor,
    conditions: Conditions,
    change: Change,
    goal: &'a str,
    /// By name, which lets a dry run predict that a name will be taken.
    undeleted: BTreeSet<String>,
}

impl GoalUndo<'_> {
    async fn reverse(&mut self, reversal: &Reversal, dry_run: bool) -> trued_db::Result<()> {
        let id = reversal.repository;
        let name = &reversal.name;
        let minimum = self.admin.definitions.current().policy.replication.minimum;
        match reversal.kind {
            ReversalKind::RestoreFactor { current, previous }
                if previous < minimum && i64::from(previous) < current =>
            {
                let why = format!("the fleet's minimum replication factor is now {minimum}");
                return Err(DatabaseError::Rejected(why));
            }
            ReversalKind::RestoreFactor { .. } if dry_run => {}
            ReversalKind::RestoreFactor { current, previous } => {
                let permit = decide(Configure, self.actor, id, &self.conditions)
                    .map_err(|refusal| DatabaseError::Rejected(refusal.reason))?;
                let detail = json!({ "was": current, "is": previous, "undoes": self.goal });
                let db = self.change.audited(AuditAction::RepoSetReplicas, name, detail);
                repositories::set_replication_factor(&db, permit, previous).await?;
            }
            ReversalKind::Undelete if self.undeleted.contains(name) => {
                return Err(DatabaseError::Rejected("a newer repository gets its name".to_owned()));
            }
            ReversalKind::Undelete => {
                let db = &self.admin.db;
                let permit =
                    write_gate::permit_name(db, Undelete::OwnName, self.actor, name, Some(id));
                let permit =
                    permit.await?.map_err(|refusal| DatabaseError::Rejected(refusal.reason))?;
                if dry_run {
                    repositories::check_undelete(&self.admin.db, id, name).await?;
                } else {
                    let detail = json!({ "id": id, "was": name, "undoes": self.goal });
                    let db = self.change.audited(AuditAction::RepoUndelete, name, detail);
                    repositories::undelete(&db, id, &permit).await?;
                    self.admin.storage.deliver_records(id..=id).await;
                }
                self.undeleted.insert(name.clone());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::Timestamp;

    fn action(step: Step) -> DestructiveAction {
        DestructiveAction {
            finding_id: FindingId(1),
            digest: "d".into(),
            subject: "repository:1".into(),
            repository_id: Some(RepositoryId(1)),
            step: step.as_str().into(),
            previous_factor: None,
            raised_to: None,
            at: Timestamp::from_secs(10),
            removed_by_step_at: None,
            name: Some("a".into()),
            replication_factor: Some(2),
            removed_at: None,
        }
    }

    #[test]
    fn restores_factor_only_while_it_is_lower() {
        let lowered_from = |factor| {
            let previous_factor = Some(factor);
            assess(&DestructiveAction { previous_factor, ..action(Step::SetReplication) })
        };
        assert!(matches!(lowered_from(3), Assessment::Reversible(_)));
        assert_eq!(lowered_from(2), Assessment::Intact);
    }

    #[test]
    fn lowers_a_raised_factor_only_while_nobody_has_changed_it() {
        let raised = |replication_factor| {
            assess(&DestructiveAction {
                previous_factor: Some(3),
                raised_to: Some(4),
                replication_factor: Some(replication_factor),
                ..action(Step::SetReplication)
            })
        };
        assert!(matches!(raised(4), Assessment::Reversible(_)));
        assert_eq!(raised(3), Assessment::Intact);
        assert!(matches!(raised(5), Assessment::Lost(_)));
    }

    #[test]
    fn undeletes_only_what_was_removed_after_the_repair_started() {
        let removed = |step, seconds| {
            let removed_at = Some(Timestamp::from_secs(seconds));
            assess(&DestructiveAction { removed_at, ..action(step) })
        };
        assert!(matches!(removed(Step::Exec, 11), Assessment::Reversible(_)));
        assert!(matches!(removed(Step::Exec, 9), Assessment::Lost(_)));
        assert_eq!(assess(&action(Step::RemoveRepository)), Assessment::Intact);
        assert!(matches!(removed(Step::Remove, 11), Assessment::Lost(_)));
    }

    #[test]
    fn undeletes_only_what_the_step_itself_removed() {
        let removed_at = Some(Timestamp::from_secs(12));
        let removed_by_step = |seconds: Option<_>| {
            assess(&DestructiveAction {
                removed_at,
                removed_by_step_at: seconds.map(Timestamp::from_secs),
                ..action(Step::RemoveRepository)
            })
        };
        assert!(matches!(removed_by_step(Some(12)), Assessment::Reversible(_)));
        assert_eq!(removed_by_step(None), Assessment::Intact, "only charged");
        assert_eq!(removed_by_step(Some(11)), Assessment::Intact, "removed again by hand");
    }

    #[test]
    fn capped_note_gives_lower_bounds() {
        let note = |count| describe_remaining(vec![action(Step::Remove); count]);
        assert_eq!(note(0), None);
        assert_eq!(note(500).unwrap(), "this does not reverse 500 repairs");
        assert_eq!(note(501).unwrap(), "this does not reverse at least 500 repairs");
    }

    #[test]
    fn purged_repository_is_listed_as_lost() {
        let purged = DestructiveAction { name: None, ..action(Step::Exec) };
        assert_eq!(assess(&purged), Assessment::Lost("the repository was purged"));
    }
}
