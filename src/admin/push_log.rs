//! Operations that read a repository's push log and undo a push.

use super::error::AdminError;
use super::fileservers::record_audit;
use super::history::HistoryQuery;
use super::pagination::truncate_page;
use super::refs::find_active;
use super::repositories::find;
use super::state::Admin;
use serde::Deserialize;
use trued_api_types::{
    LoggedRefChange, PushDetails, PushList, RefChange, UndoPushRequest, UndoPushResponse,
};
use trued_db::pushes::{self, LogFilter, PushRecord};
use trued_model::checksum::RefTarget;
use trued_model::humanize::format_count;
use trued_model::id::RepositoryId;
use trued_model::operator::Operator;
use trued_model::push::{RejectReason, UNDO_RETENTION_DAYS, UndoError, UndoOrder};
use trued_model::wire::push::{RefCommand, RefName};
use utoipa::ToSchema;

/// Pushes that one request searches for a ref.
const MAX_SEARCHED_PUSHES: i64 = 1_000;
/// Updates per request that are checked for being forced. Each costs a git process.
const MAX_ANCESTRY_CHECKS: usize = 500;
/// Refs that an error names.
const MAX_NAMED_REFS: usize = 50;

/// Filter and pagination parameters of the push log.
#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PushLogQuery {
    /// Return only updates of this ref: a branch, a full ref name or `HEAD`.
    #[serde(rename = "ref")]
    ref_name: Option<String>,
    /// Return only this push, with all of its ref updates.
    push: Option<i64>,
    /// Return only pushes with an ID below this one.
    before: Option<i64>,
    /// Maximum number of pushes to return.
    limit: Option<i64>,
}

/// Lists a repository's pushes, newest first, and marks forced updates.
///
/// # Errors
/// Fails if the repository does not exist, or on a database error.
pub async fn list(admin: &Admin, name: &str, query: PushLogQuery) -> Result<PushList, AdminError> {
    let id = find(admin, name).await?.id;
    let mut list = page(admin, id, query).await?;
    let (mut changes, mut updates) = (Vec::new(), Vec::new());
    for change in list.pushes.iter_mut().flat_map(|push| &mut push.refs) {
        let is_object = |value: &&String| !value.starts_with("refs/");
        if let Some(old) = change.old.as_ref().filter(is_object)
            && let Some(new) = change.new.as_ref().filter(is_object)
            && change.forced.is_none()
            && updates.len() < MAX_ANCESTRY_CHECKS
        {
            updates.push((old.clone(), new.clone()));
            changes.push(change);
        }
    }
    if !updates.is_empty() {
        let found = (admin.hooks.find_forced)(id, updates).await;
        for (change, forced) in changes.into_iter().zip(found) {
            change.forced = forced;
        }
    }
    Ok(list)
}

/// Like [`list`], but reads only the database, so most updates are not marked.
///
/// # Errors
/// Fails on a database error.
pub async fn page(
    admin: &Admin,
    id: RepositoryId,
    query: PushLogQuery,
) -> Result<PushList, AdminError> {
    let paging = HistoryQuery { before: query.before, limit: query.limit };
    let ref_name = query.ref_name.map(|name| {
        if name == "HEAD" || name.starts_with("refs/") {
            name
        } else {
            format!("refs/heads/{name}")
        }
    });
    let searched = if ref_name.is_some() { MAX_SEARCHED_PUSHES } else { paging.limit() };
    let filter = match query.push {
        Some(push) => LogFilter::one(push),
        None => LogFilter::page(paging.before(), searched + 1),
    };
    let filter = LogFilter { ref_name, ..filter };
    let (mut rows, more) = truncate_page(pushes::read_log(&admin.db, id, &filter).await?, searched);
    let unsearched = rows.last().filter(|_| more).map(|row| row.id);
    rows.retain(|row| filter.ref_name.is_none() || !row.commands.is_empty());
    let (rows, more) = truncate_page(rows, paging.limit());
    let next = rows.last().filter(|_| more).map(|row| row.id).or(unsearched);
    let pushes = rows.into_iter().map(push_details).collect();
    Ok(PushList { now: admin.db.now().await?, pushes, next })
}

fn push_details(row: PushRecord) -> PushDetails {
    let logged = |command| {
        let RefChange { name, old, new } = ref_change(command);
        // As in git, any change of an existing tag is forced.
        let is_update = old.is_some() && new.is_some();
        let forced =
            if is_update { name.starts_with("refs/tags/").then_some(true) } else { Some(false) };
        LoggedRefChange { name, old, new, forced }
    };
    PushDetails {
        id: row.id,
        state: row.state,
        base_version: row.base_version,
        router: row.router,
        pusher: row.pusher,
        recovered_by: row.recovered_by,
        undecided: row.undecided,
        refs: row.commands.into_iter().map(logged).collect(),
        changes: row.changes,
        opened_at: row.opened_at,
        closed_at: row.closed_at,
    }
}

fn ref_change(command: RefCommand) -> RefChange {
    let target_name = |target| match target {
        RefTarget::Object(name) | RefTarget::Symbolic(name) => name,
    };
    RefChange {
        name: command.name.to_string(),
        old: command.old.map(target_name),
        new: command.new.map(target_name),
    }
}

/// Reverts a committed push in one atomic update.
///
/// # Errors
/// Fails if the push is not in the log, a ref has moved since, the objects are gone, too few
/// replicas can vote, or on a database error.
pub async fn undo(
    admin: &Admin,
    operator: Operator,
    name: &str,
    request: UndoPushRequest,
) -> Result<UndoPushResponse, AdminError> {
    let repository = find_active(admin, name).await?;
    let UndoPushRequest { push, skip_moved, reason, dry_run } = request;
    let filter = push.map_or_else(LogFilter::latest, LogFilter::one);
    let filter = LogFilter { committed_only: true, ..filter };
    let Some(row) = pushes::read_log(&admin.db, repository.id, &filter).await?.pop() else {
        let id = push.map_or_else(String::new, |id| format!(" {id}"));
        let message = format!("the log of {} has no committed push{id}", repository.name);
        let hint = format!("`trued repo log` lists the pushes of {UNDO_RETENTION_DAYS} days");
        return Err(AdminError::not_found(message).hint(hint));
    };
    let subject = format!("push {} of {}", row.id, repository.name);
    super::prunes::check_undo(admin, repository.id, row.base_version, &subject).await?;
    let actor = operator.name.clone();
    let order = UndoOrder { actor, pushed: row.commands, skip_moved, dry_run };
    let result = (admin.hooks.undo)(repository.id, order).await;
    let result = result.map_err(|error| explain(&subject, error));
    if !dry_run {
        // Audit failures too: the update may have been committed despite the error.
        let detail = serde_json::json!({
            "id": repository.id,
            "push": row.id,
            "refs": result.as_ref().ok().map(|plan| plan.updates.len()),
            "error": result.as_ref().err().map(ToString::to_string),
        });
        record_audit(admin, &operator, "repo.undo", &repository.name, reason.as_deref(), detail)
            .await?;
    }
    let plan = result?;
    let count = format_count(plan.updates.len(), "ref");
    let message = match (plan.updates.is_empty(), dry_run) {
        (true, _) => format!("{subject} has no ref left to revert"),
        (false, true) => format!("undoing {subject} would revert {count}"),
        (false, false) => format!("undid {subject}: reverted {count}"),
    };
    Ok(UndoPushResponse {
        message,
        changed: !dry_run && !plan.updates.is_empty(),
        push: row.id,
        pusher: row.pusher,
        pushed_at: row.opened_at,
        refs: plan.updates.into_iter().map(ref_change).collect(),
        skipped: plan.skipped.iter().map(ToString::to_string).collect(),
    })
}

fn explain(subject: &str, error: UndoError) -> AdminError {
    let refused = |why: String| AdminError::refused(format!("cannot undo {subject}: {why}"));
    match error {
        UndoError::Moved(names) => refused(format!("refs have moved since: {}", name_list(&names)))
            .hint("undo the later pushes first, or pass --skip-moved to revert the other refs"),
        UndoError::Invalid(name, reason @ RejectReason::CurrentBranch) => {
            refused(format!("{name}: {reason}"))
                .hint("point HEAD at another branch with `trued repo set-head`")
        }
        UndoError::Invalid(name, reason) => refused(format!("{name}: {reason}")),
        UndoError::ObjectsGone(names) => refused(format!(
            "no replica has the earlier objects, which have expired or were purged: {}",
            name_list(&names)
        ))
        .hint("push them again from a clone, or restore a backup"),
        UndoError::ReplicaUnreachable => {
            refused("no reachable replica has the earlier objects".to_owned())
                .hint("they may have expired or been purged; try again when all replicas respond")
        }
        UndoError::Update(error) => refused(error.to_string()),
    }
}

fn name_list(names: &[RefName]) -> String {
    let shown: Vec<_> = names.iter().take(MAX_NAMED_REFS).map(ToString::to_string).collect();
    match names.len() - shown.len() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}
