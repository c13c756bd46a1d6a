//! Operations that read the push log of a repository or of the whole fleet.

pub mod undo;

use crate::error::AdminError;
use crate::lookup::find_repository;
use crate::pagination::truncate_page;
use crate::state::Admin;
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use trued_api_types::{
    HistoryQuery, LoggedRefChange, PushDetails, PushList, PushLogQuery, RefChange,
};
use trued_db::serving::pushes::{self, CommandFilter, FleetLogFilter, LogFilter, PushRecord};
use trued_db::storage::repositories;
use trued_model::Timestamp;
use trued_model::checksum::RefTarget;
use trued_model::id::RepositoryId;
use trued_model::wire::push::RefCommand;

/// Pushes that one request searches for a ref, a user or a time.
const MAX_SEARCHED_PUSHES: i64 = 1_000;
/// Updates per request that are checked for being forced. Each costs a git process.
const MAX_ANCESTRY_CHECKS: usize = 500;
/// Pushes per page if their updates may be in different repositories, which are all checked at
/// once, or if all their updates are read to find the forced ones.
const MAX_CHECKED_PUSHES: i64 = 50;

fn command_filter(query: &PushLogQuery) -> CommandFilter {
    let ref_name = query.ref_name.clone().map(|name| {
        if name == "HEAD" || name.starts_with("refs/") {
            name
        } else {
            format!("refs/heads/{name}")
        }
    });
    let limit = match (query.push, query.forced) {
        (Some(_), _) => CommandFilter::ALL.limit,
        // The extra update stays unchecked, so a push with more is never taken for harmless.
        (None, true) => i64::try_from(MAX_ANCESTRY_CHECKS + 1).unwrap_or(i64::MAX),
        (None, false) => CommandFilter::FIRST.limit,
    };
    CommandFilter { ref_name, existing_only: query.forced, limit }
}

const fn is_selective(query: &PushLogQuery) -> bool {
    query.ref_name.is_some()
        || query.user.is_some()
        || query.since.is_some()
        || query.until.is_some()
}

fn is_selected(query: &PushLogQuery, push: &PushRecord) -> bool {
    let at = push.closed_at.unwrap_or(push.opened_at);
    (query.ref_name.is_none() || !push.commands.is_empty())
        && query.user.as_ref().is_none_or(|user| *user == push.pusher)
        && query.since.is_none_or(|since| at >= since)
        && query.until.is_none_or(|until| at < until)
}

/// Lists the pushes to one repository, newest first.
pub async fn list(
    admin: &Admin,
    name: String,
    query: PushLogQuery,
) -> Result<PushList, AdminError> {
    let repository = find_repository(admin, &name).await?;
    checked_page(admin, Some(repository.id), query).await
}

/// Lists the pushes to all repositories, newest first.
pub async fn list_all(admin: &Admin, mut query: PushLogQuery) -> Result<PushList, AdminError> {
    query.limit = query.limit.map(|limit| limit.min(MAX_CHECKED_PUSHES));
    checked_page(admin, None, query).await
}

/// Reads a page of the log and marks its forced updates.
async fn checked_page(
    admin: &Admin,
    repository: Option<RepositoryId>,
    query: PushLogQuery,
) -> Result<PushList, AdminError> {
    let forced_only = query.forced;
    let mut list = page(admin, repository, query).await?;
    if forced_only {
        end_page_at_check_limit(&mut list);
    }
    mark_forced(admin, &mut list.pushes).await;
    if forced_only {
        for push in &mut list.pushes {
            push.refs.retain(may_discard_history);
        }
        list.pushes.retain(|push| !push.refs.is_empty());
    }
    Ok(list)
}

/// Whether a change deletes a ref, was forced, or could not be checked.
fn may_discard_history(change: &LoggedRefChange) -> bool {
    change.new.is_none() || change.forced == Some(true) || unchecked_objects(change).is_some()
}

/// Returns the old and new object of an update that only a replica can classify.
fn unchecked_objects(change: &LoggedRefChange) -> Option<(&str, &str)> {
    let is_object = |value: &&str| !value.starts_with("refs/");
    let old = change.old.as_deref().filter(is_object)?;
    let new = change.new.as_deref().filter(is_object)?;
    change.forced.is_none().then_some((old, new))
}

/// Leaves the pushes whose updates exceed this request's checks to the next page.
fn end_page_at_check_limit(list: &mut PushList) {
    let mut checks = 0;
    let fitting = list.pushes.iter().take_while(|push| {
        checks += push.refs.iter().filter_map(unchecked_objects).count();
        checks <= MAX_ANCESTRY_CHECKS
    });
    // Keep at least one push, so that paging always advances.
    let kept = fitting.count().max(1);
    if kept < list.pushes.len() {
        list.pushes.truncate(kept);
        list.next = list.pushes.last().map(|push| push.id);
    }
}

/// Asks one replica of each repository which updates were forced.
async fn mark_forced(admin: &Admin, pushes: &mut [PushDetails]) {
    let mut by_repository: BTreeMap<RepositoryId, Vec<&mut LoggedRefChange>> = BTreeMap::new();
    let mut remaining = MAX_ANCESTRY_CHECKS;
    for push in pushes {
        let changes = push.refs.iter_mut().filter(|change| unchecked_objects(change).is_some());
        for change in changes.take(remaining) {
            by_repository.entry(push.repository_id).or_default().push(change);
            remaining -= 1;
        }
    }

    let mut checks = Vec::new();
    for (id, changes) in &by_repository {
        let updates = changes.iter().filter_map(|change| unchecked_objects(change));
        let updates = updates.map(|(old, new)| (old.to_owned(), new.to_owned())).collect();
        checks.push(admin.storage.find_forced(*id, updates));
    }
    let results = join_all(checks).await;
    for (changes, found) in by_repository.into_values().zip(results) {
        for (change, forced) in changes.into_iter().zip(found) {
            change.forced = forced;
        }
    }
}

/// Like [`list`], but reads only the database, so most updates are not marked.
pub async fn page(
    admin: &Admin,
    repository: Option<RepositoryId>,
    query: PushLogQuery,
) -> Result<PushList, AdminError> {
    let since = query.since.unwrap_or(Timestamp::EPOCH);
    let until = query.until.unwrap_or(Timestamp::MAX);
    if since >= until {
        return Err(AdminError::bad_request("the period is empty: since must be before until"));
    }

    let paging = HistoryQuery { before: query.before, limit: query.limit };
    let searched = if query.forced {
        MAX_CHECKED_PUSHES
    } else if query.ref_name.is_some() || (repository.is_some() && is_selective(&query)) {
        MAX_SEARCHED_PUSHES
    } else {
        paging.limit()
    };

    // The extra ID shows whether the log continues after the searched pushes.
    let ids = match (repository, query.push) {
        (Some(id), Some(push)) => pushes::search_log(&admin.db, id, &LogFilter::one(push)).await?,
        (Some(id), None) => {
            let filter = LogFilter::page(paging.before(), searched + 1);
            pushes::search_log(&admin.db, id, &filter).await?
        }
        (None, Some(push)) => vec![push],
        (None, None) => {
            let filter = FleetLogFilter {
                pusher: query.user.as_deref(),
                since,
                until,
                before: query.before,
                limit: searched + 1,
            };
            pushes::search_fleet_log(&admin.db, &filter).await?
        }
    };
    let (ids, log_continues) = truncate_page(ids, searched);

    let mut rows = pushes::read(&admin.db, &ids, &command_filter(&query)).await?;
    let passed_since = rows.last().and_then(|row| row.closed_at).is_some_and(|at| at < since);
    rows.retain(|row| is_selected(&query, row));
    let (rows, has_more_matches) = truncate_page(rows, paging.limit());
    let next = if has_more_matches {
        rows.last().map(|row| row.id)
    } else if log_continues && !passed_since {
        // Pushes that were not searched may still match, even if this page is empty.
        ids.last().copied()
    } else {
        None
    };

    let names = repository_names(admin, &rows).await?;
    let pushes = rows.into_iter().map(|row| push_details(row, &names)).collect();
    Ok(PushList { now: admin.db.now().await?, pushes, next })
}

async fn repository_names(
    admin: &Admin,
    pushes: &[PushRecord],
) -> Result<BTreeMap<RepositoryId, String>, AdminError> {
    let ids: BTreeSet<_> = pushes.iter().map(|push| push.repository_id).collect();
    Ok(repositories::display_names(&admin.db, &Vec::from_iter(ids)).await?)
}

fn push_details(row: PushRecord, names: &BTreeMap<RepositoryId, String>) -> PushDetails {
    PushDetails {
        id: row.id,
        repository_id: row.repository_id,
        repository: names.get(&row.repository_id).cloned().unwrap_or_default(),
        state: row.state,
        base_version: row.base_version,
        router: row.router,
        pusher: row.pusher,
        address: row.address,
        credential: row.credential,
        recovered_by: row.recovered_by,
        undecided: row.undecided,
        refs: row.commands.into_iter().map(logged_change).collect(),
        changes: row.changes,
        opened_at: row.opened_at,
        closed_at: row.closed_at,
    }
}

fn logged_change(command: RefCommand) -> LoggedRefChange {
    let RefChange { name, old, new } = ref_change(command);
    let forced = if old.is_none() || new.is_none() {
        Some(false)
    } else if name.starts_with("refs/tags/") {
        // As in git, any change of an existing tag is forced.
        Some(true)
    } else {
        None
    };
    LoggedRefChange { name, old, new, forced }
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
