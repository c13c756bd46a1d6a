//! Operation that reverses a revision's destructive repairs. A rollback restores files, not data.

use crate::change::Change;
use crate::error::AdminError;
use crate::reconciliation::loaded_goals::fresh_definitions;
use crate::state::Admin;
use serde_json::json;
use std::collections::BTreeSet;
use trued_api_types::{UndoRevisionRequest, UndoRevisionResponse};
use trued_db::budgets::{self, DestructiveAction};
use trued_db::{DatabaseError, repositories, revisions, route_leases};
use trued_goals::overrides::effective_digest;
use trued_model::humanize::format_count;
use trued_model::id::{FindingId, RepositoryId};
use trued_model::operator::Operator;
use trued_model::step::Step;
use trued_revisions::Definitions;

/// Actions read per statement.
const PAGE_SIZE: i64 = 5_000;
/// Actions assessed for a rollback's note, which must not delay the rollback.
const MAX_NOTED: u16 = 5_000;
/// Reversals per request. Each is a transaction, and may call agents.
const MAX_REVERSALS: usize = 500;
/// Reversals, and irreversible actions, that a response names.
const MAX_LISTED: usize = 50;

/// What can still be reversed of the destructive repairs of some revisions.
#[derive(Debug, Default)]
pub struct Reversible {
    /// Replication factors that are still lower than before.
    pub factors: u64,
    /// Repositories that are removed but not yet purged.
    pub repositories: u64,
    pub irreversible: u64,
    /// The revisions that have something to reverse.
    pub revisions: BTreeSet<i64>,
    /// The first [`MAX_REVERSALS`].
    reversals: Vec<Reversal>,
    /// Descriptions of the first [`MAX_LISTED`] irreversible actions.
    losses: Vec<String>,
    /// Names and digests of the goals whose actions can be reversed.
    versions: BTreeSet<(String, String)>,
    /// The revision of the first action that was not assessed. If set, the counts are lower bounds.
    unchecked_from: Option<i64>,
}

impl Reversible {
    /// Assesses up to `limit` of the actions, which are ordered by revision.
    fn of_first(actions: &[DestructiveAction], limit: usize) -> Self {
        let unchecked_from = actions.get(limit).map(|action| action.revision);
        let mut found = Self { unchecked_from, ..Self::default() };
        for action in actions.iter().take(limit) {
            found.add(action);
        }
        found
    }

    /// Describes what remains and how to reverse it, or returns `None` if nothing remains.
    pub fn note(&self) -> Option<String> {
        let at_least = if self.unchecked_from.is_some() { "at least " } else { "" };
        let mut parts = Vec::new();
        if !self.revisions.is_empty() {
            let commands: Vec<_> =
                self.revisions.iter().map(|number| format!("`trued goal undo {number}`")).collect();
            parts.push(format!(
                "to restore {at_least}{}, run {}",
                self.counts(),
                commands.join(", ")
            ));
        }
        if self.irreversible > 0 {
            let repairs = format_count(self.irreversible, "destructive repair");
            parts.push(format!("{at_least}{repairs} cannot be reversed"));
        }
        if let Some(revision) = self.unchecked_from {
            parts.push(format!(
                "more repairs were not counted: run `trued goal undo N --dry-run` for revision \
                 {revision} and later"
            ));
        }
        (!parts.is_empty()).then(|| parts.join("; "))
    }

    fn counts(&self) -> String {
        describe_counts(self.factors, self.repositories)
    }

    fn add(&mut self, action: &DestructiveAction) {
        match assess(action) {
            Assessment::Intact => {}
            Assessment::Lost(why) => self.add_loss(action, why),
            Assessment::Reversible(reversal) => {
                match reversal.kind {
                    ReversalKind::RestoreFactor { .. } => self.factors += 1,
                    ReversalKind::Undelete => self.repositories += 1,
                }
                self.revisions.insert(action.revision);
                self.versions.insert((action.goal.clone(), action.digest.clone()));
                if self.reversals.len() < MAX_REVERSALS {
                    self.reversals.push(reversal);
                }
            }
        }
    }

    fn add_loss(&mut self, action: &DestructiveAction, why: &str) {
        self.irreversible += 1;
        if self.losses.len() < MAX_LISTED {
            let subject = action.name.as_ref().unwrap_or(&action.subject);
            self.losses.push(format!("{subject} (goal {}): {why}", action.goal));
        }
    }

    /// Counts the reversals that do not fit in one request.
    fn postponed(&self) -> u64 {
        self.factors + self.repositories - self.reversals.len() as u64
    }

    /// Builds a response from `lines` and the losses.
    fn response(&self, mut lines: Vec<String>) -> UndoRevisionResponse {
        let postponed = self.postponed();
        if postponed > 0 {
            lines.push(format!("{postponed} more can be restored by running the command again"));
        }
        lines.extend(self.loss_lines());
        let unreversed = self.irreversible + postponed;
        UndoRevisionResponse { message: lines.join("\n"), changed: false, unreversed }
    }

    fn reversal_lines(&self) -> Vec<String> {
        let listed = self.reversals.iter().take(MAX_LISTED);
        let mut lines: Vec<_> = listed.map(Reversal::describe).collect();
        let unlisted = self.factors + self.repositories - lines.len() as u64;
        if unlisted > 0 {
            lines.push(format!("would restore {unlisted} more: see table destructive_actions"));
        }
        lines
    }

    fn loss_lines(&self) -> Vec<String> {
        let mut lines: Vec<_> =
            self.losses.iter().map(|loss| format!("cannot reverse {loss}")).collect();
        let unlisted = self.irreversible - self.losses.len() as u64;
        if unlisted > 0 {
            lines.push(format!("cannot reverse {unlisted} more: see table destructive_actions"));
        }
        lines
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Reversal {
    repository: RepositoryId,
    name: String,
    kind: ReversalKind,
}

impl Reversal {
    fn describe(&self) -> String {
        let name = &self.name;
        match self.kind {
            ReversalKind::RestoreFactor { current, previous } => {
                format!("would raise the replication factor of {name} from {current} to {previous}")
            }
            ReversalKind::Undelete => format!("would undelete {name}"),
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
    if removed_repository && action.removed_by_step_at.is_none() {
        return Assessment::Intact;
    }
    if !ran_program && !removed_repository && action.previous_factor.is_none() {
        return Assessment::Lost("the repair deletes data");
    }
    let Some(repository) = action.repository_id else { return Assessment::Lost(PROGRAM_RAN) };
    let (Some(name), Some(current)) = (&action.name, action.replication_factor) else {
        return Assessment::Lost("the repository was purged");
    };

    let previous = action.previous_factor.and_then(|factor| u32::try_from(factor).ok());
    let kind = match (previous, action.removed_at) {
        (None, Some(at)) if action.removed_by_step_at == Some(at) => ReversalKind::Undelete,
        // It was undeleted, and any later removal is not this repair's.
        (None, _) if removed_repository => return Assessment::Intact,
        // A program does not report what it did, so only the time is known.
        (None, Some(at)) if at >= action.at => ReversalKind::Undelete,
        (None, _) => return Assessment::Lost(PROGRAM_RAN),
        (Some(previous), _) if current >= i64::from(previous) => return Assessment::Intact,
        (Some(_), Some(_)) => return Assessment::Lost("the repository is removed"),
        (Some(previous), None) => ReversalKind::RestoreFactor { current, previous },
    };
    Assessment::Reversible(Reversal { repository, name: name.clone(), kind })
}

/// Assesses the first few thousand destructive repairs that started under the revisions
/// `from_revision` to `to_revision`, inclusive.
pub async fn reversible(
    admin: &Admin,
    from_revision: i64,
    to_revision: i64,
) -> Result<Reversible, AdminError> {
    let start = FindingId::default();
    let limit = i64::from(MAX_NOTED) + 1;
    let actions = budgets::actions(&admin.db, from_revision, to_revision, start, limit).await?;
    Ok(Reversible::of_first(&actions, usize::from(MAX_NOTED)))
}

/// Assesses every destructive repair of a revision. With a cap, a repeated undo would never get
/// past those that are reversed already.
async fn assess_revision(admin: &Admin, revision: i64) -> Result<Reversible, AdminError> {
    let mut found = Reversible::default();
    let mut after = FindingId::default();
    loop {
        let page = budgets::actions(&admin.db, revision, revision, after, PAGE_SIZE).await?;
        let Some(last) = page.last() else { return Ok(found) };
        after = last.finding_id;
        for action in &page {
            let obstacle = undelete_obstacle(admin, action, &found.reversals).await?;
            match obstacle {
                Some(why) => found.add_loss(action, &why),
                None => found.add(action),
            }
        }
    }
}

/// Returns why the action's undelete would be refused after the `earlier` reversals, so that a dry
/// run predicts the result and refused undeletes do not fill every request.
async fn undelete_obstacle(
    admin: &Admin,
    action: &DestructiveAction,
    earlier: &[Reversal],
) -> Result<Option<String>, AdminError> {
    let Assessment::Reversible(reversal) = assess(action) else { return Ok(None) };
    let Reversal { repository, name, kind } = reversal;
    if kind != ReversalKind::Undelete || earlier.len() >= MAX_REVERSALS {
        return Ok(None);
    }
    let why = if earlier.iter().any(|other| other.name == name && other.repository != repository) {
        "another repository gets its name".to_owned()
    } else {
        match repositories::check_undelete(&admin.db, repository, &name).await {
            Ok(()) => return Ok(None),
            Err(DatabaseError::Rejected(why)) => why,
            Err(error) => return Err(error.into()),
        }
    };
    Ok(Some(format!("{why}; see `trued repo undelete {repository}`")))
}

/// Restores the replication factors that a revision lowered and undeletes the repositories that its
/// repairs removed. Can be repeated, and continues where an earlier request stopped.
pub async fn undo(
    admin: &Admin,
    operator: Operator,
    request: UndoRevisionRequest,
) -> Result<UndoRevisionResponse, AdminError> {
    let number = request.revision;
    if revisions::get(&admin.db, number).await?.is_none() {
        return Err(AdminError::not_found(format!("revision {number} not found"))
            .hint("`trued goal revisions` lists them"));
    }
    let found = assess_revision(admin, number).await?;
    let definitions = fresh_definitions(admin).await?;
    if found.reversals.is_empty() {
        let nothing = format!("revision {number} left nothing to restore");
        return Ok(found.response(vec![nothing]));
    }

    let mut lines = vec![format!("{} would be restored", found.counts())];
    if let Some(goal) = repeating_goal(&definitions, &found) {
        let problem = format!("goal {goal} would repeat its repairs");
        let hint =
            format!("first run `trued goal rollback` or `trued goal set {goal} --mode observe`");
        // An admin reads the dry run to decide whether to stop the goal.
        if !request.dry_run {
            return Err(AdminError::refused(problem).hint(hint));
        }
        lines.push(format!("warning: {problem}; {hint}"));
    }
    lines.extend(found.reversal_lines());
    let change = Change::new(&admin.db, &operator.name, request.reason.as_deref(), request.dry_run);
    let preview = std::future::ready(Ok(found.response(lines)));
    change.preview_or_apply(preview, reverse_all(admin, &change, number, &found)).await
}

/// Returns a goal that is in force as it was. A goal that changed since then needed a new
/// confirmation to stay destructive.
fn repeating_goal<'a>(definitions: &Definitions, found: &'a Reversible) -> Option<&'a str> {
    for (name, digest) in &found.versions {
        let Some(goal) = definitions.goals.get(name) else { continue };
        if definitions.repair_of(goal).is_some() && effective_digest(goal) == *digest {
            return Some(name.as_str());
        }
    }
    None
}

async fn reverse_all(
    admin: &Admin,
    change: &Change,
    revision: i64,
    found: &Reversible,
) -> Result<UndoRevisionResponse, AdminError> {
    let mut factors = 0;
    let mut undeleted = Vec::new();
    let mut failures = Vec::new();
    let mut seen = BTreeSet::new();
    for reversal in &found.reversals {
        // Of several actions on one repository, the first has the original factor.
        if !seen.insert(reversal.repository) {
            continue;
        }
        match reverse(admin, change, revision, reversal).await {
            Ok(()) if reversal.kind == ReversalKind::Undelete => {
                undeleted.push(reversal.repository);
            }
            Ok(()) => factors += 1,
            Err(DatabaseError::Rejected(why)) => {
                failures.push(format!("cannot restore {}: {why}", reversal.name));
            }
            Err(error) => return Err(error.into()),
        }
    }
    for &repository in &undeleted {
        route_leases::wait_for_outdated(&admin.db, repository).await;
    }

    let mut lines = vec![format!("restored {}", describe_counts(factors, undeleted.len() as u64))];
    let refused = failures.len() as u64;
    lines.extend(failures);
    let mut response = found.response(lines);
    response.changed = factors > 0 || !undeleted.is_empty();
    response.unreversed += refused;
    Ok(response)
}

async fn reverse(
    admin: &Admin,
    change: &Change,
    revision: i64,
    reversal: &Reversal,
) -> trued_db::Result<()> {
    let id = reversal.repository;
    let name = &reversal.name;
    match reversal.kind {
        ReversalKind::RestoreFactor { current, previous } => {
            let detail = json!({ "was": current, "is": previous, "undoes": revision });
            let db = change.audited("repo.set-replicas", name, detail);
            repositories::set_replication_factor(&db, id, previous).await?;
        }
        ReversalKind::Undelete => {
            let detail = json!({ "id": id, "was": name, "undoes": revision });
            let db = change.audited("repo.undelete", name, detail);
            repositories::undelete(&db, id, name).await?;
            admin.storage.deliver_removal_markers(id).await;
        }
    }
    Ok(())
}

fn describe_counts(factors: u64, repositories: u64) -> String {
    format!(
        "{} and {}",
        format_count(factors, "replication factor"),
        format_count(repositories, "removed repository")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::Timestamp;

    fn action(step: Step) -> DestructiveAction {
        DestructiveAction {
            finding_id: FindingId(1),
            goal: "g".into(),
            digest: "d".into(),
            revision: 2,
            subject: "repository:1".into(),
            repository_id: Some(RepositoryId(1)),
            step: step.as_str().into(),
            previous_factor: None,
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
        let lowered = |from| DestructiveAction {
            previous_factor: Some(from),
            ..action(Step::SetReplication)
        };
        let actions = [lowered(2), lowered(3), action(Step::Remove), lowered(3)];
        let note = |limit| Reversible::of_first(&actions, limit).note().unwrap();
        assert!(note(4).starts_with("to restore 2 replication factors"), "{}", note(4));
        assert!(!note(4).contains("not counted"), "{}", note(4));
        assert!(note(3).starts_with("to restore at least 1 replication factor"), "{}", note(3));
        assert!(note(3).contains("at least 1 destructive repair cannot"), "{}", note(3));
        assert!(note(1).ends_with("for revision 2 and later"), "{}", note(1));
    }

    #[test]
    fn purged_repository_is_listed_as_lost() {
        let mut found = Reversible::default();
        found.add(&DestructiveAction { name: None, ..action(Step::Exec) });
        let expected = "cannot reverse repository:1 (goal g): the repository was purged";
        assert_eq!(found.loss_lines(), [expected]);
    }
}
