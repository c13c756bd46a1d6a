//! Operations that apply, list and show revisions of the goals and repairs.
//!
//! A request names the revision that it was planned against, and one transaction stores the next
//! number. A request that is repeated, or whose client disconnects, therefore applies at most once.

use crate::error::{AdminError, check_role};
use crate::pagination::truncate_page;
use crate::reconciliation::loaded_goals::sync_files;
use crate::reconciliation::{plans, undo};
use crate::state::Admin;
use crate::validate::reason;
use trued_api_types::{
    ApplyRequest, ApplyResponse, ChangeSource, HistoryQuery, RevisionDetails, RevisionList,
};
use trued_db::{fleet_settings, revisions};
use trued_model::humanize::format_list_with;
use trued_model::operator::{Operator, OperatorRole};
use trued_model::revision::{Revision, RevisionFiles};
use trued_revisions::{ApplyError, Author, ConfirmationError, check_confirmation};

/// Maximum number of file errors in a message; the rest are counted.
const MAX_ERRORS: usize = 10;

/// Reviews a change and stores it as the next revision.
pub async fn apply(
    admin: &Admin,
    operator: Operator,
    request: ApplyRequest,
) -> Result<ApplyResponse, AdminError> {
    let author = Author { actor: &operator.name, reason: reason(&request.reason)? };
    let _slot = admin.review_slots.for_change().await?;
    let current = admin.definitions.refresh().await?;
    let base = request.base;
    if current.revision != base {
        return Err(superseded(base));
    }
    let is_rebuilt = fleet_settings::awaits_goals(&admin.db).await?;
    if is_rebuilt {
        check_after_rebuild(&operator, &request.source)?;
    }

    let rollback_to = match request.source {
        ChangeSource::Revision(number) => Some(number),
        _ => None,
    };
    let proposal = plans::review(admin, current, Some(request.source)).await?;
    let review = &proposal.review;
    if !review.errors.is_empty() {
        return Err(invalid(&review.errors));
    }
    if proposal.is_unchanged() && !is_rebuilt {
        let message = format!("revision {base} already has these goals and repairs");
        return Ok(ApplyResponse { message, changed: false, revision: base });
    }
    if review.confirmation.is_some() {
        check_role(&operator, OperatorRole::Admin).map_err(|problem| {
            problem.hint("the change is destructive, so an admin must apply it")
        })?;
    }
    check_confirmation(review.confirmation, request.confirm)
        .map_err(|error| unconfirmed(&error))?;
    if request.dry_run {
        let note = rollback_note(admin, rollback_to, base).await;
        let message = format!("would apply revision {}: {}{note}", base + 1, review.summary);
        return Ok(ApplyResponse { message, changed: false, revision: base });
    }

    let stored = trued_revisions::apply(&admin.db, &proposal, author, request.confirm).await;
    let revision = stored.map_err(|error| match error {
        ApplyError::Invalid(errors) => invalid(&errors),
        ApplyError::Unconfirmed(error) => unconfirmed(&error),
        ApplyError::Superseded { .. } => AdminError::refused(error.to_string())
            .hint("nothing was changed; `trued plan` shows what the change does now"),
        ApplyError::Database(error) => AdminError::from(error),
    })?;
    // The revision is committed, so the request must not fail now. The next poll loads it too.
    if let Err(error) = admin.definitions.refresh().await {
        tracing::debug!(%error, "cannot load the revision that was just applied");
    }
    let note = rollback_note(admin, rollback_to, base).await;
    let message = format!("applied revision {}: {}{note}", revision.number, revision.summary);
    Ok(ApplyResponse { message, changed: true, revision: revision.number })
}

/// Returns a suffix that says what a rollback leaves to undo: it restores files, not the data that
/// their repairs changed. Never fails, because the rollback may be committed already.
async fn rollback_note(admin: &Admin, rollback_to: Option<i64>, base: i64) -> String {
    let Some(target) = rollback_to else { return String::new() };
    match undo::reversible(admin, target + 1, base).await {
        Ok(found) => found.note().map(|note| format!("; {note}")).unwrap_or_default(),
        Err(error) => format!("; cannot tell what is left for `trued goal undo`: {error}"),
    }
}

/// The first revision after a rebuild releases the repairs that are held, so it must come from an
/// admin and state all of the operator's files.
fn check_after_rebuild(operator: &Operator, source: &ChangeSource) -> Result<(), AdminError> {
    const HINT: &str = "the database was rebuilt: an admin must run `trued goal apply DIR`, or \
                        `trued goal apply --builtin` if the fleet had no goals of its own";
    check_role(operator, OperatorRole::Admin).map_err(|problem| problem.hint(HINT))?;
    match source {
        ChangeSource::Files(_) => Ok(()),
        ChangeSource::Edit(_) | ChangeSource::Revision(_) => {
            Err(AdminError::refused("the goals of this fleet are not confirmed yet").hint(HINT))
        }
    }
}

fn superseded(base: i64) -> AdminError {
    AdminError::refused(format!(
        "the change was planned against revision {base}, which is not in force; nothing was changed"
    ))
    .hint("see what was applied since with `trued goal revisions`, then plan again")
}

fn invalid(errors: &[String]) -> AdminError {
    AdminError::bad_request(format_list_with(errors, MAX_ERRORS, "; "))
        .hint("nothing was changed; fix the files and apply them again")
}

fn unconfirmed(error: &ConfirmationError) -> AdminError {
    AdminError::unsafe_now(error.to_string())
        .hint("nothing was changed; `trued plan` shows what the change destroys")
}

/// Lists revisions, newest first.
pub async fn list(admin: &Admin, query: HistoryQuery) -> Result<RevisionList, AdminError> {
    sync_files(admin).await;
    let db = &admin.db;
    let limit = query.limit();
    let rows = revisions::list(db, query.before(), limit + 1).await?;
    let (page, more) = truncate_page(rows, limit);
    Ok(RevisionList {
        now: db.now().await?,
        next: page.last().filter(|_| more).map(|revision| revision.number),
        revisions: page,
        pending: revisions::pending(db).await?,
    })
}

/// Returns a revision with its files, and how they differ from those of the revision before it.
pub async fn show(admin: &Admin, number: i64) -> Result<RevisionDetails, AdminError> {
    let revision = find_revision(admin, number).await?;
    let files = revisions::files(&admin.db, number).await?;
    let before = if number > 1 {
        revisions::files(&admin.db, number - 1).await?
    } else {
        RevisionFiles::default()
    };
    let changes = trued_revisions::changes(&before, &files);
    Ok(RevisionDetails { revision, files, changes })
}

pub(crate) async fn find_revision(admin: &Admin, number: i64) -> Result<Revision, AdminError> {
    revisions::get(&admin.db, number).await?.ok_or_else(|| {
        AdminError::not_found(format!("revision {number} not found"))
            .hint("list revisions with `trued goal revisions`")
    })
}
