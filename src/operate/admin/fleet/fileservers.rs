//! Operations that list, show and add fileservers and set their intent, URL, weight or zone.

use crate::access::components;
use crate::change::{Change, changed, unchanged};
use crate::content::repositories::exclusion_reason;
use crate::content::strict_rules::{self, Proposed};
use crate::error::AdminError;
use crate::fleet::drains;
use crate::lookup::find_fileserver;
use crate::pagination::end_page;
use crate::state::Admin;
use crate::validate::{check_key, check_name, check_rack, normalize_url};
use serde_json::json;
use std::collections::BTreeMap;
use trued_api_types::{
    AddFileserverRequest, ChangeResponse, EvacuateRequest, FileserverDetails, FileserverList,
    FileserverSummary, FleetMembership, LabelRequest, MAX_WEIGHT, MaintenanceLease,
    ROLL_QUIESCED_LABEL, SetIntentRequest, SetUrlRequest, SetWeightRequest, SetZoneRequest,
    replica_health,
};
use trued_db::Database;
use trued_db::report::replicas::{self, StoredReplica};
use trued_db::topology::fileservers::{self, AgentLocation};
use trued_db::topology::labels::{self, LabelOwner};
use trued_db::topology::maintenance_leases::{self, Lease};
use trued_goals::session::Assumption;
use trued_model::audit::AuditAction;
use trued_model::fleet::{Fileserver, Health, Intent};
use trued_model::grant::{Component, Role};
use trued_model::humanize::format_count;
use trued_model::id::RepositoryId;
use trued_model::labels::Labels;
use trued_model::operator::Operator;

/// Lists the fileservers that are not retired.
pub async fn list(admin: &Admin) -> Result<FileserverList, AdminError> {
    let all = fileservers::active(&admin.db).await?;
    Ok(FileserverList { fileservers: summaries(admin, &all).await? })
}

/// Returns the details of the fileservers that are not retired, without `stale_replicas`.
pub async fn all(admin: &Admin) -> Result<Vec<FileserverDetails>, AdminError> {
    let all = fileservers::active(&admin.db).await?;
    load_details(admin, all).await
}

pub async fn show(admin: &Admin, name: String) -> Result<FileserverDetails, AdminError> {
    let fileserver = find_fileserver(admin, &name).await?;
    details(admin, fileserver).await
}

pub async fn details(
    admin: &Admin,
    fileserver: Fileserver,
) -> Result<FileserverDetails, AdminError> {
    // Until the comparison, replicas that the agent has lost still look in sync.
    let is_compared =
        fileserver.start_id.is_some() && fileserver.compared_start_id == fileserver.start_id;
    let stale = trued_db::report::lag::count_repairable(&admin.db, fileserver.id).await?;
    let stale_replicas = is_compared.then_some(i64::from(stale.count));
    let details = load_details(admin, vec![fileserver]).await?.pop();
    let details = details.map(|details| FileserverDetails { stale_replicas, ..details });
    details.ok_or_else(|| AdminError::failed("the fileserver was removed during the request"))
}

/// A replica with its [`replica_health`].
#[derive(Debug)]
pub struct ListedReplica {
    pub row: StoredReplica,
    pub health: &'static str,
}

/// A page of a fileserver's replicas.
#[derive(Debug)]
pub struct ReplicaPage {
    /// In the order of their repositories' IDs.
    pub replicas: Vec<ListedReplica>,
    /// Value of `after` for the next page; `None` on the last page.
    pub next: Option<RepositoryId>,
}

/// Lists up to `limit` replicas of a fileserver with a repository ID above `after`.
pub async fn replica_page(
    admin: &Admin,
    fileserver: &Fileserver,
    after: RepositoryId,
    limit: i64,
) -> Result<ReplicaPage, AdminError> {
    let rows = replicas::page(&admin.db, fileserver.id, after, limit + 1).await?;
    let (rows, next) = end_page(rows, limit, |row| row.repository_id);
    let with_health = |row: StoredReplica| {
        let health = replica_health(row.state, row.in_sync, exclusion_reason(fileserver));
        ListedReplica { row, health }
    };
    Ok(ReplicaPage { replicas: rows.into_iter().map(with_health).collect(), next })
}

async fn load_details(
    admin: &Admin,
    all: Vec<Fileserver>,
) -> Result<Vec<FileserverDetails>, AdminError> {
    let rows = summaries(admin, &all).await?;
    let findings = admin.snapshot.findings_by_fileserver(&admin.db).await?;
    let details = all.into_iter().zip(rows).map(|(fileserver, row)| {
        let count = findings.get(&fileserver.id).copied().unwrap_or(0);
        build_details(count, fileserver, row)
    });
    Ok(details.collect())
}

fn build_details(
    findings: i64,
    fileserver: Fileserver,
    row: FileserverSummary,
) -> FileserverDetails {
    FileserverDetails {
        row,
        findings,
        url: fileserver.url,
        health_since: fileserver.health_since,
        offline_ms: fileserver.offline_ms,
        empty_since: fileserver.empty_since,
        capacity: fileserver.capacity,
        inodes: fileserver.inodes,
        disk_state: fileserver.disk_state,
        load: fileserver.load,
        processes: fileserver.processes,
        long_reads: fileserver.long_reads,
        agent_version: fileserver.agent_version,
        git_version: fileserver.git_version,
        seen_at: fileserver.seen_at,
        start_id: fileserver.start_id,
        stale_replicas: None,
    }
}

pub async fn add(
    db: &Database,
    operator: Operator,
    request: AddFileserverRequest,
) -> Result<FleetMembership, AdminError> {
    check_name("a fileserver", &request.name)?;
    check_rack(&request.rack, request.zone.as_deref())?;
    let url = normalize_url(&request.url)?;
    let location = AgentLocation { rack: &request.rack, zone: request.zone.as_deref(), url };
    let component = Component {
        id: request.name.clone(),
        name: request.name.clone(),
        role: Role::Agent,
        public_key: request.public_key,
        next_public_key: None,
    };
    check_key(&component)?;

    let change = Change::new(db, &operator.name, request.reason.as_deref(), request.dry_run);
    let preview = async {
        fileservers::check_enroll(db, &request.name, location, &component).await?;
        Ok(())
    };
    let write = async {
        let detail = json!({ "rack": request.rack, "zone": request.zone, "url": url });
        let db = change.audited(AuditAction::FileserverAdd, &request.name, detail);
        fileservers::enroll(&db, &request.name, location, &component).await?;
        Ok(())
    };
    change.preview_or_apply(preview, write).await?;
    components::fleet_membership(db, Some(Role::Agent)).await
}

/// Changes the address of the fileserver's agent.
pub async fn set_url(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: SetUrlRequest,
) -> Result<ChangeResponse, AdminError> {
    let new_value = normalize_url(&request.url)?;
    let fileserver = find_fileserver(admin, &name).await?;
    let name = fileserver.name;
    let old_value = fileserver.url;
    if old_value == new_value {
        let message = format!("the agent URL of {name} is {new_value} already");
        return Ok(unchanged(message));
    }

    let change = Change::new(&admin.db, &operator.name, request.reason.as_deref(), request.dry_run);
    let preview =
        format!("the agent URL of {name} would be set to {new_value} instead of {old_value}");
    let write = async {
        let detail = json!({ "was": old_value, "is": new_value });
        let db = change.audited(AuditAction::FileserverSet, &name, detail);
        fileservers::set_url(&db, fileserver.id, new_value).await?;
        let message = format!("the agent URL of {name} is now {new_value} instead of {old_value}");
        Ok(changed(message))
    };
    change.apply(preview, write).await
}

/// Sets a fileserver's placement weight. Existing replicas stay.
pub async fn set_weight(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: SetWeightRequest,
) -> Result<ChangeResponse, AdminError> {
    let new_value = request.weight;
    if new_value > MAX_WEIGHT {
        return Err(AdminError::bad_request(format!(
            "the weight must be 0 to {MAX_WEIGHT} percent, not {new_value}"
        )));
    }
    let Fileserver { id, name, weight: old_value, .. } = find_fileserver(admin, &name).await?;
    if old_value == i64::from(new_value) {
        let message = format!("the weight of {name} is {new_value} already");
        return Ok(unchanged(message));
    }

    let change = Change::new(&admin.db, &operator.name, request.reason.as_deref(), request.dry_run);
    let preview = format!("the weight of {name} would be {new_value} instead of {old_value}");
    let write = async {
        let detail = json!({ "was": old_value, "is": new_value });
        let db = change.audited(AuditAction::FileserverWeight, &name, detail);
        fileservers::set_weight(&db, id, new_value).await?;
        let message = format!("the weight of {name} is now {new_value} instead of {old_value}");
        Ok(changed(message))
    };
    change.apply(preview, write).await
}

/// Rejects a zone that commands could not address, because a fileserver's name takes precedence.
fn check_zone_name(zone: Option<&str>, all: &[Fileserver]) -> Result<(), AdminError> {
    match zone.filter(|zone| all.iter().any(|fileserver| fileserver.name == *zone)) {
        Some(zone) => Err(AdminError::bad_request(format!("{zone} is the name of a fileserver"))
            .hint("choose another name for the zone")),
        None => Ok(()),
    }
}

/// Moves racks into a zone, or out of theirs. Goals then spread the replicas.
pub async fn set_zone(
    admin: &Admin,
    operator: Operator,
    request: SetZoneRequest,
) -> Result<ChangeResponse, AdminError> {
    if request.racks.is_empty() {
        return Err(AdminError::bad_request("name at least one rack"));
    }
    let zone = request.zone.as_deref();
    let all = fileservers::all(&admin.db).await?;
    check_zone_name(zone, &all)?;
    let mut old_zones = BTreeMap::new();
    for rack in &request.racks {
        check_rack(rack, zone)?;
        let Some(member) = all.iter().find(|fileserver| fileserver.rack == *rack) else {
            return Err(AdminError::bad_request(format!("no rack is named {rack}"))
                .hint("`trued fileserver list` shows the racks"));
        };
        if member.zone != request.zone {
            old_zones.insert(rack.clone(), member.zone.clone());
        }
    }
    let place = zone.map_or_else(|| "no zone".to_owned(), |zone| format!("zone {zone}"));
    if old_zones.is_empty() {
        return Ok(unchanged(format!("these racks are in {place} already")));
    }

    let change = Change::new(&admin.db, &operator.name, request.reason.as_deref(), request.dry_run);
    let racks: Vec<String> = old_zones.keys().cloned().collect();
    let count = format_count(racks.len(), "rack");
    let rezoned = Assumption::Zone { racks: &racks, zone };
    let notice = strict_rules::notice(admin, Proposed::Change(rezoned)).await?;
    let effect = format!("replicas may move to spread across zones{notice}");
    let preview = format!("{count} would be in {place}; {effect}");
    let entries =
        old_zones.iter().map(|(rack, old)| (rack.as_str(), json!({ "was": old, "is": zone })));
    let db = change.audited_each(AuditAction::FileserverSetZone, entries);
    let write = async {
        fileservers::set_zone(&db, &racks, zone).await?;
        Ok(changed(format!("{count} now in {place}; {effect}")))
    };
    change.apply(preview, write).await
}

/// Sets a fileserver's intent. An evacuation must be feasible, and only a fileserver without
/// replicas can retire.
pub async fn set_intent(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: SetIntentRequest,
) -> Result<ChangeResponse, AdminError> {
    let fileserver = find_fileserver(admin, &name).await?;
    if request.intent == Intent::Evacuate {
        let request = EvacuateRequest {
            fileservers: vec![fileserver.name],
            reason: request.reason,
            dry_run: request.dry_run,
        };
        return drains::evacuate(admin, operator, request).await;
    }
    if request.intent == Intent::Retire {
        drains::ensure_retirable(admin, &fileserver).await?;
    }

    // A roll must not undo this request, even if it only confirms the current intent.
    let current = labels::of(&admin.db, LabelOwner::Fileserver, vec![fileserver.id.0]).await?;
    if current.values().any(|labels| labels.0.contains_key(ROLL_QUIESCED_LABEL)) {
        let unlabel = LabelRequest {
            names: vec![fileserver.name.clone()],
            set: Labels::default(),
            remove: [ROLL_QUIESCED_LABEL.to_owned()].into(),
            confirm: None,
            reason: request.reason.clone(),
            dry_run: request.dry_run,
        };
        super::labels::change_fileservers(admin, operator.clone(), unlabel).await?;
    }

    let name = fileserver.name;
    let old_value = fileserver.intent;
    let new_value = request.intent;
    if old_value == new_value {
        let message = format!("fileserver {name} is set to {new_value} already");
        return Ok(unchanged(message));
    }

    let change = Change::new(&admin.db, &operator.name, request.reason.as_deref(), request.dry_run);
    let preview = format!("fileserver {name} would change from {old_value} to {new_value}");
    let write = async {
        let detail = json!({ "was": old_value, "is": new_value });
        let action = match new_value {
            Intent::Serve => AuditAction::FileserverServe,
            Intent::Quiesce => AuditAction::FileserverQuiesce,
            Intent::Evacuate => AuditAction::FileserverEvacuate,
            Intent::Retire => AuditAction::FileserverRetire,
        };
        let db = change.audited(action, &name, detail);
        fileservers::set_intent(&db, fileserver.id, new_value).await?;
        Ok(changed(format!("fileserver {name} changed from {old_value} to {new_value}")))
    };
    change.apply(preview, write).await
}

/// Returns fileserver summaries with replica counts, labels and maintenance leases.
pub(crate) async fn summaries(
    admin: &Admin,
    all: &[Fileserver],
) -> Result<Vec<FileserverSummary>, AdminError> {
    let counts: BTreeMap<_, _> =
        fileservers::replica_counts(&admin.db).await?.into_iter().collect();
    let ids = all.iter().map(|fileserver| fileserver.id.0).collect();
    let mut labels = labels::of(&admin.db, LabelOwner::Fileserver, ids).await?;
    let leases = maintenance_leases::active(&admin.db).await?;
    let summaries = all.iter().map(|fileserver| {
        let replicas = counts.get(&fileserver.id).copied().unwrap_or(0);
        let labels = labels.remove(&fileserver.id.0).unwrap_or_default();
        let lease = leases.iter().find(|lease| lease.fileserver_id == fileserver.id);
        fileserver_summary(fileserver, replicas, labels, lease)
    });
    Ok(summaries.collect())
}

fn fileserver_summary(
    fileserver: &Fileserver,
    replicas: i64,
    labels: Labels,
    lease: Option<&Lease>,
) -> FileserverSummary {
    let byte_percent = fileserver.disk_used.percent_of(fileserver.capacity);
    let inode_percent = fileserver.inodes.percent();
    FileserverSummary {
        name: fileserver.name.clone(),
        rack: fileserver.rack.clone(),
        zone: fileserver.zone.clone(),
        intent: fileserver.intent,
        health: fileserver.health,
        counts_for_replication: fileserver.counts_for_replication,
        replicas,
        disk_used: fileserver.disk_used,
        disk_free: fileserver.disk_free,
        inode_percent: (inode_percent > byte_percent).then_some(inode_percent),
        weight: fileserver.weight,
        labels,
        first_scan_percent: fileserver
            .first_scan_percent
            .filter(|_| fileserver.health != Health::Offline),
        maintenance: lease.map(|lease| MaintenanceLease {
            until: lease.until,
            by: lease.actor.clone(),
            reason: lease.reason.clone(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zone_cannot_be_named_after_a_fileserver() {
        let all = [trued_planner::testing::fileserver(1, 1)];
        assert!(check_zone_name(Some(&all[0].name), &all).is_err());
        assert!(check_zone_name(Some("eu-1"), &all).is_ok());
    }
}
