//! Import operations. A plan issues grants; one transaction creates the repository once a quorum of
//! agents has signed receipts.
//!
//! The CLI sends the content directly to the agents, never through the API.

use super::error::AdminError;
use super::fileservers::with_audit;
use super::repositories::check_replication_factor;
use super::state::Admin;
use std::collections::{BTreeMap, BTreeSet};
use trued_api_types::{
    ChangeResponse, FinishImportRequest, ImportPlan, ImportTarget, PlanImportRequest,
    RepositoryDetails,
};
use trued_db::{Database, components, fileservers, fleet_settings, repositories};
use trued_model::DurationMs;
use trued_model::checksum::Checksum;
use trued_model::fleet::{
    Fileserver, Health, Intent, MAX_REPOSITORY_NAME_LEN, is_repository_name, quorum,
};
use trued_model::grant::{Component, Receipt, Role, SignedReceipt};
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::key::PublicKey;
use trued_model::operator::Operator;
use trued_planner::placement;
use trued_planner::view::FleetView;
use trued_runtime::clock;

/// Base lifetime of import grants. Covers indexing and the connectivity check after the upload.
const BASE_GRANT_TTL: DurationMs = 24 * 3_600_000;
/// Slowest supported upload bandwidth in bytes per millisecond (2 Mbit/s). Extends the grant
/// lifetime by size.
const MIN_BYTES_PER_MS: i64 = 250;

/// The parts of a [`PlanImportRequest`] that determine the plan, with defaults resolved.
struct ImportSpec {
    name: String,
    replication_factor: u32,
    bytes: i64,
    client_key: PublicKey,
    full: Vec<String>,
}

/// Selects fileservers and signs a grant for each. For an import in progress, returns the existing
/// plan with unavailable or full fileservers replaced.
///
/// # Errors
/// Fails if the name is invalid or taken, if fewer than a quorum of replicas can be placed, or on a
/// database error.
pub async fn plan(
    admin: &Admin,
    operator: Operator,
    request: PlanImportRequest,
) -> Result<ImportPlan, AdminError> {
    check_repository_name(&request.name)?;
    let PlanImportRequest {
        name,
        object_format,
        replication_factor,
        bytes,
        client_key,
        full,
        dry_run,
    } = request;
    let replication_factor = match replication_factor {
        Some(requested) => requested,
        None => fleet_settings::default_replication_factor(&admin.db).await?,
    };
    check_replication_factor(replication_factor)?;
    let request = ImportSpec { name, replication_factor, bytes, client_key, full };
    if repositories::by_name(&admin.db, &request.name).await?.is_some() {
        return Err(AdminError::refused(format!("repository {:?} already exists", request.name)));
    }
    let all = fileservers::all(&admin.db).await?;
    let chosen = choose_fileservers(admin, &all, &request, Vec::new())?;
    if dry_run {
        return Ok(build_plan(admin, RepositoryId(0), &request, &all, &chosen));
    }
    let db = audited_db(admin, &operator, &request, &all, &chosen);
    let import = repositories::plan_import(
        &db,
        &request.name,
        object_format,
        request.replication_factor,
        request.bytes,
        &chosen,
    )
    .await?;
    if import.object_format != object_format {
        return Err(AdminError::refused(format!(
            "an import of {:?} with object format {} is in progress",
            request.name, import.object_format
        )));
    }
    let request = ImportSpec { replication_factor: import.replication_factor, ..request };
    let planned = import.fileservers.len();
    let mut placements = import.fileservers;
    placements.retain(|id| is_usable(&all, &request.full, *id));
    if placements.len() < planned {
        // Keep the usable fileservers: they may already have all the data.
        placements = choose_fileservers(admin, &all, &request, placements)?;
        let db = audited_db(admin, &operator, &request, &all, &placements);
        repositories::replan_import(&db, import.id, &placements).await?;
    }
    Ok(build_plan(admin, import.id, &request, &all, &placements))
}

/// Selects fileservers for all replicas, including those already chosen and excluding those
/// reported full.
fn choose_fileservers(
    admin: &Admin,
    all: &[Fileserver],
    request: &ImportSpec,
    retained: Vec<FileserverId>,
) -> Result<Vec<FileserverId>, AdminError> {
    let candidates = all.iter().filter(|fileserver| !request.full.contains(&fileserver.name));
    let view = FleetView {
        fileservers: candidates.map(|fileserver| (fileserver.id, fileserver.clone())).collect(),
        max_utilization: admin.max_utilization,
        ..FleetView::default()
    };
    // Randomness only breaks ties, so the name and the time are a sufficient seed.
    let seed = blake3::hash(format!("{}\0{}", request.name, clock::now()).as_bytes());
    let seed =
        seed.as_bytes().iter().take(8).fold(0_u64, |seed, byte| seed << 8 | u64::from(*byte));
    let chosen = placement::complete_placement(
        &view,
        retained,
        request.replication_factor,
        request.bytes,
        seed,
    );
    let needed = quorum(request.replication_factor);
    if u32::try_from(chosen.len()).unwrap_or(u32::MAX) < needed {
        let cause = placement::explain_shortfall(&view, &chosen, request.bytes);
        let cause = cause.map_or_else(String::new, |cause| format!(": {cause}"));
        return Err(AdminError::refused(format!(
            "only {} of {} replicas of {} can be placed, {needed} are required{cause}",
            chosen.len(),
            request.replication_factor,
            request.name
        ))
        .hint(
            "`trued fileserver list` shows which fileservers are serving, online and have free \
             space",
        ));
    }
    Ok(chosen)
}

/// Returns a database handle that audits the plan with its fileservers.
fn audited_db(
    admin: &Admin,
    operator: &Operator,
    request: &ImportSpec,
    all: &[Fileserver],
    placements: &[FileserverId],
) -> Database {
    let chosen = all.iter().filter(|fileserver| placements.contains(&fileserver.id));
    let names: Vec<_> = chosen.map(|fileserver| fileserver.name.as_str()).collect();
    let detail = serde_json::json!({ "replication_factor": request.replication_factor, "fileservers": names });
    with_audit(admin, operator, "repo.plan-import", &request.name, None, detail)
}

/// Whether an import can continue on a planned fileserver. Ignores free space, which the import
/// itself may have used.
fn is_usable(all: &[Fileserver], full: &[String], placement_id: FileserverId) -> bool {
    all.iter().any(|fileserver| {
        fileserver.id == placement_id
            && fileserver.health == Health::Online
            && fileserver.intent == Intent::Serve
            && !full.contains(&fileserver.name)
    })
}

fn build_plan(
    admin: &Admin,
    id: RepositoryId,
    request: &ImportSpec,
    all: &[Fileserver],
    placements: &[FileserverId],
) -> ImportPlan {
    let expires = clock::now() + grant_ttl(request.bytes);
    let replicas = placements
        .iter()
        .filter_map(|placement_id| all.iter().find(|fileserver| fileserver.id == *placement_id))
        .map(|fileserver| {
            let grant = if id.0 == 0 {
                String::new()
            } else {
                (admin.hooks.sign_import)(id, fileserver, request.client_key, expires)
            };
            ImportTarget { to: fileserver.endpoint(), rack: fileserver.rack.clone(), grant }
        });
    ImportPlan {
        id,
        name: request.name.clone(),
        replication_factor: request.replication_factor,
        quorum: quorum(request.replication_factor),
        replicas: replicas.collect(),
    }
}

/// Returns the grant lifetime for an import of the given size.
fn grant_ttl(bytes: i64) -> DurationMs {
    BASE_GRANT_TTL + bytes.max(0) / MIN_BYTES_PER_MS
}

/// Verifies the agents' receipts and creates the repository if a quorum has the same checksum.
/// Skips fileservers drained since planning, because the drain may already have been reported
/// complete.
///
/// # Errors
/// Fails if the import does not exist, a receipt is invalid, no quorum agrees, or on a database
/// error.
pub async fn finish(
    admin: &Admin,
    operator: Operator,
    id: i64,
    request: FinishImportRequest,
) -> Result<RepositoryDetails, AdminError> {
    let id = RepositoryId(id);
    let import = repositories::find_import(&admin.db, id)
        .await?
        .ok_or_else(|| AdminError::not_found(format!("no import with ID {id} is in progress")))?;
    let registered = components::list(&admin.db).await?;
    let all = fileservers::all(&admin.db).await?;
    let mut holders: BTreeMap<FileserverId, Receipt> = BTreeMap::new();
    let mut drained = BTreeSet::new();
    for signed in &request.receipts {
        let receipt = verify_receipt(admin, signed, id, &registered)?;
        let holder = all.iter().find(|fileserver| fileserver.name == receipt.fileserver);
        let holder = holder
            .filter(|fileserver| import.fileservers.contains(&fileserver.id))
            .ok_or_else(|| {
                AdminError::refused(format!(
                    "{} is not a fileserver of this import",
                    receipt.fileserver
                ))
            })?;
        if holder.intent == Intent::Serve {
            holders.insert(holder.id, receipt);
        } else {
            drained.insert(format!("{} is set to {}", holder.name, holder.intent));
        }
    }
    let outcome = find_quorum(&holders, quorum(import.replication_factor));
    let (checksum, agreeing) =
        outcome.map_err(|problem| with_skipped_fileservers(problem, drained))?;
    let detail = serde_json::json!({ "replicas": agreeing.len(), "replication_factor": import.replication_factor });
    let db = with_audit(
        admin,
        &operator,
        "repo.import",
        &import.name,
        request.reason.as_deref(),
        detail,
    );
    let repository = repositories::finish_import(&db, id, &checksum, &agreeing).await?;
    // The name may have led to another repository until now.
    trued_db::route_leases::wait_for_outdated(&admin.db, id).await;
    super::repositories::details(admin, repository).await
}

/// Discards an unfinished import.
///
/// # Errors
/// Fails if the import does not exist, or on a database error.
pub async fn abandon(
    admin: &Admin,
    operator: Operator,
    id: i64,
) -> Result<ChangeResponse, AdminError> {
    let id = RepositoryId(id);
    let import = repositories::find_import(&admin.db, id)
        .await?
        .ok_or_else(|| AdminError::not_found(format!("no import with ID {id} is in progress")))?;
    let detail = serde_json::json!({ "id": id });
    let db = with_audit(admin, &operator, "repo.abandon-import", &import.name, None, detail);
    repositories::abandon_import(&db, id).await?;
    Ok(ChangeResponse { message: format!("import of {} abandoned", import.name), changed: true })
}

fn verify_receipt(
    admin: &Admin,
    signed: &SignedReceipt,
    id: RepositoryId,
    registered: &[Component],
) -> Result<Receipt, AdminError> {
    let keys_of = |name: &str| {
        registered
            .iter()
            .find(|component| component.id == name && component.role == Role::Agent)
            .map(Component::keys)
            .unwrap_or_default()
    };
    let receipt = signed
        .verify(keys_of)
        .map_err(|error| AdminError::refused(format!("invalid receipt: {error}")))?;
    if receipt.fleet != admin.fleet || receipt.repository != id {
        return Err(AdminError::refused("a receipt belongs to another repository or fleet"));
    }
    Ok(receipt)
}

/// Returns the checksum that a quorum agrees on, and the agreeing fileservers with their replica
/// sizes.
fn find_quorum(
    holders: &BTreeMap<FileserverId, Receipt>,
    quorum: u32,
) -> Result<(Checksum, Vec<(FileserverId, i64)>), AdminError> {
    let with = |checksum: &Checksum| -> Vec<_> {
        let same = holders.iter().filter(|(_, receipt)| receipt.checksum == *checksum);
        same.map(|(id, receipt)| (*id, receipt.bytes)).collect()
    };
    let best = holders
        .values()
        .map(|receipt| (receipt.checksum, with(&receipt.checksum)))
        .max_by_key(|(_, holders)| holders.len());
    match best {
        Some((checksum, same)) if u32::try_from(same.len()).is_ok_and(|count| count >= quorum) => {
            Ok((checksum, same))
        }
        best => Err(AdminError::refused(format!(
            "cannot finish the import: only {} of {quorum} required replicas have the same \
             checksum",
            best.map_or(0, |(_, same)| same.len())
        ))),
    }
}

/// Adds the skipped fileservers to a no-quorum error.
fn with_skipped_fileservers(problem: AdminError, drained: BTreeSet<String>) -> AdminError {
    if drained.is_empty() {
        return problem;
    }
    let drained = drained.into_iter().collect::<Vec<_>>().join(", ");
    AdminError::refused(format!("{}: {drained}", problem.message))
        .hint("run the import again to select other fileservers")
}

/// Validates a repository name.
///
/// # Errors
/// Fails if the name is invalid.
pub fn check_repository_name(name: &str) -> Result<(), AdminError> {
    if !is_repository_name(name) {
        return Err(AdminError::bad_request(format!(
            "invalid repository name {name:?}: it must not have an empty, '.' or '..' segment, \
             contain '@' or control characters, be a bare number, or exceed \
             {MAX_REPOSITORY_NAME_LEN} bytes"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn receipt(sum: u8) -> Receipt {
        Receipt {
            fleet: "f".into(),
            fileserver: "fs".into(),
            repository: RepositoryId(1),
            checksum: Checksum { key: 1, sum: [sum; 32] },
            bytes: 10,
            at: 0,
        }
    }

    // Regression test: grants expired during the upload, so agents rejected the import and the next
    // run started over.
    #[test]
    fn grants_outlast_slow_large_upload() {
        let (bytes, ten_megabits): (i64, i64) = (200 << 30, 1_250);
        let upload_ms = bytes / ten_megabits;
        assert!(upload_ms > BASE_GRANT_TTL && grant_ttl(bytes) > upload_ms + BASE_GRANT_TTL / 2);
        assert_eq!(grant_ttl(-1), BASE_GRANT_TTL);
    }

    #[test]
    fn quorum_requires_matching_checksums() {
        let holders = |sums: &[u8]| -> BTreeMap<_, _> {
            sums.iter().zip(1..).map(|(sum, id)| (FileserverId(id), receipt(*sum))).collect()
        };
        let (checksum, same) = find_quorum(&holders(&[7, 8, 7]), 2).unwrap();
        assert_eq!(
            (checksum.sum[0], same),
            (7, vec![(FileserverId(1), 10), (FileserverId(3), 10)])
        );
        assert!(find_quorum(&holders(&[7, 8, 9]), 2).is_err());
        assert!(find_quorum(&holders(&[7]), 2).is_err());
        assert!(find_quorum(&holders(&[]), 1).is_err());
    }

    #[test]
    fn rejects_ambiguous_repository_names() {
        for valid in ["trued", "group/sub/repo", "Ünïcode", "a.b-c_d"] {
            assert!(check_repository_name(valid).is_ok(), "{valid}");
        }
        for bad in ["", "/a", "a/", "a//b", "../a", "a/..", "12", "a\nb", "a@fs-1"] {
            assert!(check_repository_name(bad).is_err(), "{bad}");
        }
    }
}
