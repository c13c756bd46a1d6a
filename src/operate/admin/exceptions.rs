//! Operations that list, add and end exceptions to the policy.
//!
//! A pause is the emergency brake, so these operations never wait for a review or a simulation.

mod effects;

use crate::change::{Change, changed, unchanged};
use crate::error::{AdminError, check_role, did_you_mean};
use crate::expiry::{format_timestamp, resolve_expiry};
use crate::state::Admin;
use crate::validate::reason;
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;
use trued_api_types::{
    AddExceptionRequest, ChangeResponse, EndExceptionRequest, ExceptionList, HealthCode, mutes,
};
use trued_db::policy::exceptions;
use trued_db::storage::repositories;
use trued_model::audit::AuditAction;
use trued_model::exception::{Effect, Exception, ExceptionKind};
use trued_model::id::RepositoryId;
use trued_model::operator::{Operator, OperatorRole};
use trued_model::traffic::Dimension;
use trued_revisions::Definitions;

const DAY: Duration = Duration::from_hours(24);

/// What the exceptions of one kind are subject to.
struct Bounds {
    /// The role that adds and ends them.
    role: OperatorRole,
    duration: Duration,
    /// Approximate, because concurrent requests do not count each other.
    count: usize,
}

impl Bounds {
    fn of(kind: ExceptionKind) -> Self {
        let role = OperatorRole::Operator;
        match kind {
            // Each needs a goal, code or limit that exists.
            ExceptionKind::Pause | ExceptionKind::Mute | ExceptionKind::Limit => {
                Self { role, duration: DAY * 366, count: usize::MAX }
            }
            // Every agent receives all of them.
            ExceptionKind::Quota => Self { role, duration: DAY * 30, count: 1_000 },
            // Routers compare every read with all of them.
            ExceptionKind::Debug => {
                Self { role: OperatorRole::Admin, duration: Duration::from_hours(1), count: 16 }
            }
        }
    }
}

pub async fn list(admin: &Admin) -> Result<ExceptionList, AdminError> {
    Ok(ExceptionList { now: admin.db.now().await?, exceptions: current(admin).await? })
}

/// Returns the exceptions in force for display, pauses first.
pub(crate) async fn current(admin: &Admin) -> trued_db::Result<Vec<Exception>> {
    let mut all = exceptions::all(&admin.db).await?;
    all.sort_by_key(|exception| exception.effect.kind());
    name_repositories(admin, all.iter_mut().map(|entry| &mut entry.effect).collect()).await?;
    Ok(all)
}

/// Replaces IDs by names. A quota is stored with the repository's ID, so that it survives a rename.
async fn name_repositories(admin: &Admin, effects: Vec<&mut Effect>) -> trued_db::Result<()> {
    let mut names = BTreeMap::new();
    for effect in effects {
        if let Effect::Quota { dimension: Dimension::Repository, name, .. } = effect
            && let Ok(id) = name.parse()
        {
            names.insert(RepositoryId(id), name);
        }
    }
    if names.is_empty() {
        return Ok(());
    }
    let ids: Vec<_> = names.keys().copied().collect();
    for (id, found) in repositories::display_names(&admin.db, &ids).await? {
        if let Some(name) = names.remove(&id) {
            *name = found;
        }
    }
    Ok(())
}

/// Adds an exception, or replaces the one with the same target.
pub async fn add(
    admin: &Admin,
    operator: Operator,
    request: AddExceptionRequest,
) -> Result<ChangeResponse, AdminError> {
    let kind = request.effect.kind();
    let bounds = Bounds::of(kind);
    check_role(&operator, bounds.role)?;
    let reason = reason(&request.reason)?;
    let effect = effects::validate(admin, request.effect).await?;
    let definitions = admin.definitions.refresh().await?;

    let now = admin.db.now().await?;
    let mut until = resolve_expiry(now, request.until, request.for_ms, bounds.duration)?;
    if let Effect::Pause { goal } = &effect {
        until = until.filter(|_| !definitions.pause_never_expires(goal));
    } else if until.is_none() {
        return Err(AdminError::bad_request(format!("a {kind} exception needs an expiry"))
            .hint("use --until 2026-03-01T08:00:00Z or --for 1h"));
    }
    if definitions.hinders_healing(&effect) && until.is_none_or(|until| until.since(now) > DAY) {
        check_role(&operator, OperatorRole::Admin).map_err(|error| {
            error.hint("an operator may pause or slow healing or backups for at most a day")
        })?;
    }

    let mut others = exceptions::of_kind(&admin.db, kind).await?;
    if let Some(replaced) = others.iter().find(|other| other.effect.target() == effect.target()) {
        check_may_end(&definitions, &operator, replaced)?;
    }
    others.retain(|other| other.effect.target() != effect.target());
    if others.len() >= bounds.count {
        let message = format!("the limit of {} {kind} exceptions is reached", bounds.count);
        return Err(AdminError::refused(message).hint("end one with `trued exception end`"));
    }

    let mut shown = effect.clone();
    name_repositories(admin, vec![&mut shown]).await?;
    let end = until.map_or_else(|| "ended".to_owned(), format_timestamp);
    let summary = format!("{shown} until {end}{}", note(&definitions, &effect));
    let change = Change::new(&admin.db, &operator.name, Some(reason), request.dry_run);
    let write = async {
        let detail = json!({ "effect": shown, "until": until });
        let db = change.audited(AuditAction::ExceptionAdd, &shown.target(), detail);
        let id = exceptions::put(&db, &effect, &operator.name, reason, until).await?;
        Ok(changed(format!("added exception {id}: {summary}")))
    };
    change.apply(format!("would add an exception: {summary}"), write).await
}

/// Returns a consequence that the operator may not expect, as the end of a message.
fn note(definitions: &Definitions, effect: &Effect) -> String {
    if definitions.hinders_healing(effect) {
        return "; this holds back healing or backups, and raises HEALING_PAUSED".to_owned();
    }
    let Effect::Pause { goal } = effect else { return String::new() };
    if definitions.pause_never_expires(goal) {
        return "; its repair can delete data, so the pause never expires".to_owned();
    }
    let Some(goal) = definitions.goals.get(goal).filter(|goal| goal.repair.is_none()) else {
        return "; it is still evaluated".to_owned();
    };
    if goal.is_enforced_storage_limit() {
        return "; it is still evaluated, but refuses no growth".to_owned();
    }
    format!(
        "; it has no repair, so the pause has no effect and it still raises a warning while unmet; \
         mute it with {}",
        effects::mute_command(&goal.name)
    )
}

/// Ends an exception, even if its goal, repair or repository is gone. Idempotent.
pub async fn end(
    admin: &Admin,
    operator: Operator,
    request: EndExceptionRequest,
) -> Result<ChangeResponse, AdminError> {
    let EndExceptionRequest { name, reason, dry_run } = request;
    let all = current(admin).await?;
    let is_named = |exception: &&Exception| {
        exception.id.to_string() == name
            || exception.effect.target() == name
            || exception.muted_code().is_some_and(|code| code.eq_ignore_ascii_case(&name))
    };
    let absent = format!("no exception {name:?} is in force");
    let Some(exception) = all.iter().find(is_named) else {
        if could_have_exception(&admin.definitions.current(), &name) {
            return Ok(unchanged(absent));
        }
        let targets: Vec<_> = all.iter().map(|exception| exception.effect.target()).collect();
        let hint = did_you_mean(&name, targets.iter().map(String::as_str))
            .unwrap_or_else(|| "see `trued exception list`".to_owned());
        return Err(AdminError::not_found(absent).hint(hint));
    };
    let kind = exception.effect.kind();
    check_role(&operator, Bounds::of(kind).role)?;
    check_may_end(&*admin.definitions.refresh().await?, &operator, exception)?;

    let target = exception.effect.target();
    let summary = format!("exception {}: {kind} {target}", exception.id);
    let change = Change::new(&admin.db, &operator.name, reason.as_deref(), dry_run);
    let write = async {
        let db = change.audited(AuditAction::ExceptionEnd, &target, json!({ "was": exception }));
        let existed = exceptions::end(&db, exception.id).await?;
        Ok(if existed { changed(format!("ended {summary}")) } else { unchanged(absent) })
    };
    change.apply(format!("would end {summary}"), write).await
}

/// Ending a pause can release deletions, which only its author or an admin may decide.
fn check_may_end(
    definitions: &Definitions,
    operator: &Operator,
    exception: &Exception,
) -> Result<(), AdminError> {
    let author = &exception.author;
    match &exception.effect {
        Effect::Pause { goal }
            if definitions.pause_never_expires(goal) && *author != operator.name =>
        {
            check_role(operator, OperatorRole::Admin).map_err(|error| {
                error.hint(format!("{goal} can delete data, and stays paused by {author}"))
            })
        }
        _ => Ok(()),
    }
}

/// Tells an exception that is already over from a misspelled name.
fn could_have_exception(definitions: &Definitions, name: &str) -> bool {
    name.parse::<i64>().is_ok()
        || name.split_once(':').is_some_and(|(kind, _)| kind.parse::<Dimension>().is_ok())
        || definitions.goals.contains_key(mutes::goal(name).unwrap_or(name))
        || HealthCode::parse_ignoring_case(name).is_some()
        || definitions.limits(&[]).effective(name).is_some()
}
