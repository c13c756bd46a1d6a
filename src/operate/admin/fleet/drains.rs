//! Operations that evacuate fileservers after a feasibility check, report progress and blockers,
//! and handle lost fileservers and replaced disks.

mod blockers;
mod feasibility;
pub(crate) mod progress;

use crate::change::{Change, changed, unchanged};
use crate::error::AdminError;
use crate::forecasts::{self, Outlook};
use crate::loaded_goals::fresh_definitions;
use crate::lookup::find_fileserver;
use crate::state::Admin;
use blockers::{RepairObstacles, find_blockers, repair_obstacles, unreachable_blocker};
use feasibility::{check_feasibility, load_fleet_view};
use progress::progress;
use serde_json::json;
use std::fmt::Write as _;
use trued_api_types::{
    ChangeRequest, ChangeResponse, DrainBlocker, DrainDetails, DrainList, DrainQuery,
    EvacuateRequest,
};
use trued_db::topology::disk_replacement;
use trued_db::topology::drains::{self, Drain, Evacuation, ReplicaUsage};
use trued_model::Timestamp;
use trued_model::audit::AuditAction;
use trued_model::fleet::{Fileserver, Health, Intent};
use trued_model::goal::GoalEvent;
use trued_model::humanize::{format_count, format_size};
use trued_model::id::FileserverId;
use trued_model::operator::Operator;
use trued_planner::feasibility::InfeasibleEvacuation;

fn refusal(names: &str, cause: &InfeasibleEvacuation) -> AdminError {
    let hint = if matches!(cause, InfeasibleEvacuation::Zones { .. }) {
        "add a zone first, or give this one up as \"Retire a zone\" in \
             docs/how-to/manage-fileservers.md describes; nothing was changed"
    } else {
        "add fileservers or disks, or return others to service; nothing was changed"
    };
    AdminError::unsafe_now(format!("{names} cannot be evacuated: {cause}")).hint(hint)
}

/// Fails as [`evacuate`] would if the fileservers cannot be evacuated. Changes nothing.
pub(crate) async fn check_evacuation(
    admin: &Admin,
    names: &str,
    ids: &[FileserverId],
) -> Result<(), AdminError> {
    let view = load_fleet_view(admin).await?;
    let evacuation = Evacuation { fileservers: ids, lost: false, dry_run: true };
    let decided = drains::evacuate(&admin.db, evacuation, |leaving, totals| {
        check_feasibility(&view, leaving, totals)
    })
    .await?;
    decided.map(drop).map_err(|cause| refusal(names, &cause))
}

/// Starts evacuating all of the given fileservers, or none.
pub async fn evacuate(
    admin: &Admin,
    operator: Operator,
    request: EvacuateRequest,
) -> Result<ChangeResponse, AdminError> {
    let mut targets = Vec::new();
    for name in &request.fileservers {
        let fileserver = find_fileserver(admin, name).await?;
        ensure_not_retired(&fileserver)?;
        // A fileserver that is already evacuating was checked when its evacuation started.
        if fileserver.intent != Intent::Evacuate {
            targets.push(fileserver);
        }
    }
    if targets.is_empty() {
        let message = format!("{} is being evacuated already", request.fileservers.join(", "));
        return Ok(unchanged(message));
    }

    let names =
        targets.iter().map(|fileserver| fileserver.name.as_str()).collect::<Vec<_>>().join(", ");
    let ids: Vec<FileserverId> = targets.iter().map(|fileserver| fileserver.id).collect();
    let view = load_fleet_view(admin).await?;

    let change = Change::new(&admin.db, &operator.name, request.reason.as_deref(), request.dry_run);
    let entries = targets.iter().map(|fileserver| {
        let detail = json!({ "was": fileserver.intent, "is": Intent::Evacuate });
        (fileserver.name.as_str(), detail)
    });
    let db = change.audited_each(AuditAction::FileserverEvacuate, entries);

    // A dry run makes the same check in a transaction that writes nothing.
    let evacuation = Evacuation { fileservers: &ids, lost: false, dry_run: request.dry_run };
    let decided = drains::evacuate(&db, evacuation, |leaving, totals| {
        check_feasibility(&view, leaving, totals)
    })
    .await?;
    let feasible = decided.map_err(|cause| refusal(&names, &cause))?;

    // Omit the placeable total: it assumes one replica per rack and would suggest that the disks
    // are full.
    let totals =
        format!("{} to move, enough free space is available", format_size(feasible.needed));
    let preview = async {
        let mut message = format!("{names} would be evacuated: {totals}");
        for fileserver in &targets {
            append_blockers(&mut message, fileserver, find_blockers(admin, fileserver).await?);
        }
        if !fresh_definitions(admin).await?.placement_rules().is_empty() {
            message += "\nplacement rules were not checked: `trued plan --evacuate` shows whether \
                        they block the evacuation";
        }
        Ok(unchanged(message))
    };
    let announce = async { Ok(changed(format!("{names} is being evacuated: {totals}"))) };
    change.preview_or_apply(preview, announce).await
}

fn ensure_not_retired(fileserver: &Fileserver) -> Result<(), AdminError> {
    if fileserver.intent == Intent::Retire {
        return Err(AdminError::refused(format!("fileserver {} is retired", fileserver.name)));
    }
    Ok(())
}

fn append_blockers(message: &mut String, fileserver: &Fileserver, blockers: Vec<DrainBlocker>) {
    for DrainBlocker { subject, reason } in blockers {
        let _ = write!(message, "\n{}  blocked by {subject}: {reason}", fileserver.name);
    }
}

/// Lists evacuations with their progress and blockers.
pub async fn list(admin: &Admin, query: DrainQuery) -> Result<DrainList, AdminError> {
    let mut ids = Vec::new();
    for name in query.fileservers.split_terminator(',') {
        ids.push(find_fileserver(admin, name).await?.id);
    }

    let mut rows = Vec::new();
    let now = admin.db.now().await?;
    let outlooks = forecasts::outlooks(admin, now).await?;
    for drain in drains::all(&admin.db).await? {
        if ids.is_empty() || ids.contains(&drain.id) {
            rows.push(drain_details(admin, drain, &outlooks, now).await?);
        }
    }
    Ok(DrainList { drains: rows })
}

/// Returns the progress and blockers of one fileserver's evacuation, if it has one.
pub(crate) async fn of_fileserver(
    admin: &Admin,
    id: FileserverId,
    now: Timestamp,
) -> Result<Option<DrainDetails>, AdminError> {
    let all = drains::all(&admin.db).await?;
    let Some(drain) = all.into_iter().find(|drain| drain.id == id) else { return Ok(None) };
    let outlooks = forecasts::outlooks(admin, now).await?;
    drain_details(admin, drain, &outlooks, now).await.map(Some)
}

async fn drain_details(
    admin: &Admin,
    drain: Drain,
    outlooks: &[Outlook],
    now: Timestamp,
) -> Result<DrainDetails, AdminError> {
    let ReplicaUsage { replicas: left, bytes } = admin.snapshot.usage(&admin.db, drain.id).await?;
    let estimate = progress(&drain, outlooks, now).seconds_left;

    let mut blockers = Vec::new();
    if drain.lost_at.is_none() {
        blockers.extend(unreachable_blocker(&drain.name, drain.health));
    }
    let repairs = if left > 0 {
        repair_obstacles(admin, drain.id).await?
    } else {
        RepairObstacles::default()
    };
    blockers.extend(repairs.blockers);
    let drain_goals = || outlooks.iter().filter(|outlook| outlook.serves_drains && left > 0);
    // The findings of an observed goal have no repair, so the search for blockers skips them.
    blockers.extend(drain_goals().filter(|outlook| outlook.is_observed).map(|outlook| {
        DrainBlocker {
            subject: format!("goal {}", outlook.forecast.goal),
            reason: "it is in observe mode, so its findings are not repaired".to_owned(),
        }
    }));

    let bottleneck =
        drain_goals().find_map(|outlook| outlook.throughput_limit.clone()).or(repairs.bottleneck);
    let seconds_left = estimate.filter(|_| left > 0 && blockers.is_empty());
    Ok(DrainDetails {
        bottleneck,
        done: drain.is_done(left),
        name: drain.name,
        since: drain.since,
        replicas: drain.replicas.max(left),
        left,
        seconds_left,
        bytes,
        processes: drain.processes,
        lost: drain.lost_at.is_some(),
        moved_at: drain.moved_at,
        blockers,
    })
}

/// Marks a fileserver as permanently lost.
pub async fn lost(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: ChangeRequest,
) -> Result<ChangeResponse, AdminError> {
    let fileserver = find_fileserver(admin, &name).await?;
    ensure_not_retired(&fileserver)?;
    if fileserver.health == Health::Online {
        return Err(AdminError::unsafe_now(format!(
            "cannot mark fileserver {} as lost: it is online",
            fileserver.name
        ))
        .hint("use `trued fileserver evacuate` for an online fileserver"));
    }

    let warning = last_replicas_warning(admin, &fileserver).await?;

    let change = Change::new(&admin.db, &operator.name, request.reason.as_deref(), request.dry_run);
    let preview = async {
        let replica_count = drains::replica_usage(&admin.db, fileserver.id).await?.replicas;
        let mut message = format!(
            "{} would be marked lost; its {replica_count} replicas would be forgotten once \
             re-replicated{warning}",
            fileserver.name
        );
        let repairs = repair_obstacles(admin, fileserver.id).await?;
        append_blockers(&mut message, &fileserver, repairs.blockers);
        Ok(unchanged(message))
    };
    let write = async {
        let detail = json!({ "was": fileserver.intent });
        let db = change.audited(AuditAction::FileserverLost, &fileserver.name, detail);
        // Skip the feasibility check: the fileserver is gone whether or not the others have space.
        let evacuation = Evacuation { fileservers: &[fileserver.id], lost: true, dry_run: false };
        let done: Result<(), InfeasibleEvacuation> =
            drains::evacuate(&db, evacuation, |_, _| Ok(())).await?;
        done.map_err(|cause| AdminError::failed(cause.to_string()))?;
        let message = format!(
            "fileserver {} marked lost: its replicas will be forgotten once \
             re-replicated{warning}",
            fileserver.name
        );
        Ok(changed(message))
    };
    change.preview_or_apply(preview, write).await
}

/// Returns a clause about the replicas that only this fileserver is known to have, or nothing.
async fn last_replicas_warning(
    admin: &Admin,
    fileserver: &Fileserver,
) -> Result<String, AdminError> {
    let sources = admin.storage.confirm_sources().await?;
    let last = disk_replacement::last_replicas(&admin.db, fileserver.id, &sources).await?;
    if last == 0 {
        return Ok(String::new());
    }
    let replicas = format_count(last, "replica");
    Ok(format!("; warning: no available fileserver has a healthy copy of {replicas}"))
}

/// Confirms a disk replacement so that its replicas are rebuilt.
pub async fn accept_empty(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: ChangeRequest,
) -> Result<ChangeResponse, AdminError> {
    let fileserver = find_fileserver(admin, &name).await?;
    if fileserver.empty_since.is_none() {
        return Err(AdminError::refused(format!(
            "fileserver {}: its storage root has not changed",
            fileserver.name
        )));
    }
    let ReplicaUsage { replicas: replica_count, bytes } =
        drains::replica_usage(&admin.db, fileserver.id).await?;
    let warning = last_replicas_warning(admin, &fileserver).await?;

    let change = Change::new(&admin.db, &operator.name, request.reason.as_deref(), request.dry_run);
    let preview = format!(
        "{replica_count} replicas on {} would be rebuilt ({}){warning}",
        fileserver.name,
        format_size(bytes)
    );
    let write = async {
        // Write the audit entry first: the change spans many transactions and may be interrupted
        // partway.
        let detail = json!({ "replicas": replica_count });
        change.record(AuditAction::FileserverAcceptEmpty, &fileserver.name, detail).await?;
        let marked = drains::accept_empty(&admin.db, fileserver.id).await?;
        admin.trigger.raise(GoalEvent::ReplicaStale);
        let message = format!(
            "fileserver {}: new storage root accepted, rebuilding {marked} replicas{warning}",
            fileserver.name
        );
        Ok(changed(message))
    };
    change.apply(preview, write).await
}

/// Checks that a fileserver stores no replicas and can be retired.
pub async fn ensure_retirable(admin: &Admin, fileserver: &Fileserver) -> Result<(), AdminError> {
    let replica_count = drains::replica_usage(&admin.db, fileserver.id).await?.replicas;
    if replica_count == 0 {
        return Ok(());
    }
    let name = &fileserver.name;
    let hint = if fileserver.health == Health::Offline {
        format!("if it will never return, run trued fileserver lost {name}, then retire it")
    } else {
        format!("trued fileserver evacuate {name} --watch, then retire it")
    };
    let replicas = format_count(replica_count, "replica");
    Err(AdminError::unsafe_now(format!("fileserver {name} still stores {replicas}")).hint(hint))
}
