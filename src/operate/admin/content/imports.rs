//! Import operations. A plan issues grants; one transaction creates the repository once a quorum of
//! agents has signed receipts.
//!
//! The CLI sends the content directly to the agents, never through the API.

use crate::change::{Change, changed};
use crate::content::storage_limits;
use crate::error::AdminError;
use crate::state::Admin;
use crate::validate::{check_minimum_factor, check_new_repository_name, check_replication_factor};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use trued_api_types::{
    ChangeResponse, FinishImportRequest, ImportPlan, ImportTarget, PlanImportRequest,
    RepositoryDetails,
};
use trued_db::repositories::Import;
use trued_db::{Database, components, fileservers, fleet_settings, repositories};
use trued_model::fleet::{Fileserver, Health, Intent, ObjectFormat, Repository, quorum};
use trued_model::grant::{Action, Component, Grant, Receipt, Role, SignedReceipt};
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::key::PublicKey;
use trued_model::operator::Operator;
use trued_model::placement::NewRepository;
use trued_model::{ByteSize, Timestamp};
use trued_replication::creation::{Agreement, Creation, PlacementError, WrittenReplica};
use trued_runtime::clock;

/// The ID in the plan of a dry run, which gets no grants.
const PREVIEW_ID: RepositoryId = RepositoryId(0);
/// Base lifetime of import grants. Covers indexing and the connectivity check after the upload.
const BASE_GRANT_TTL: Duration = Duration::from_hours(24);
/// Slowest supported upload bandwidth in bytes per millisecond (2 Mbit/s). Extends the grant
/// lifetime by size.
const MIN_BYTES_PER_MS: u64 = 250;

/// The parts of a [`PlanImportRequest`] that determine the plan, with defaults resolved.
#[derive(Clone)]
struct ImportSpec {
    name: String,
    replication_factor: u32,
    object_format: ObjectFormat,
    bytes: ByteSize,
    client_key: PublicKey,
}

/// Selects fileservers and signs a grant for each. For an import in progress, returns the existing
/// plan with unavailable, full or forbidden fileservers replaced.
pub async fn plan(
    admin: &Admin,
    operator: Operator,
    request: PlanImportRequest,
) -> Result<ImportPlan, AdminError> {
    check_new_repository_name(&request.name)?;
    let PlanImportRequest {
        name,
        object_format,
        replication_factor,
        bytes,
        labels,
        client_key,
        full,
        is_restore,
        dry_run,
    } = request;
    labels.check().map_err(|error| AdminError::bad_request(error.to_string()))?;
    let replication_factor = match replication_factor {
        Some(requested) => requested,
        None => fleet_settings::default_replication_factor(&admin.db).await?,
    };
    check_replication_factor(replication_factor)?;
    let minimum = fleet_settings::min_replication_factor(&admin.db).await?;
    check_minimum_factor(replication_factor, minimum)?;
    let spec = ImportSpec { name, replication_factor, object_format, bytes, client_key };
    if repositories::by_name(&admin.db, &spec.name).await?.is_some() {
        return Err(AdminError::refused(format!("repository {:?} already exists", spec.name)));
    }
    if !is_restore {
        storage_limits::check_new_name(admin, &spec.name).await?;
    }

    let all = fileservers::all(&admin.db).await?;
    let repository = NewRepository {
        name: spec.name.clone(),
        object_format,
        replication_factor,
        bytes,
        labels,
        parent_id: None,
        preferred: BTreeSet::new(),
        shared_bytes: ByteSize::ZERO,
    };
    let mut creation = Creation::new(repository, &*admin.placement, &all)
        .await
        .map_err(|error| cannot_place(&spec.name, &error))?;
    creation.exclude(|fileserver| full.contains(&fileserver.name));
    let chosen = creation.place(Vec::new()).map_err(|error| cannot_place(&spec.name, &error))?;

    let change = Change::new(&admin.db, &operator.name, None, dry_run);
    let preview = async { Ok(build_plan(admin, PREVIEW_ID, &spec, &all, &chosen)) };
    let write = store_plan(admin, &change, creation, spec.clone(), &all, &chosen);
    change.preview_or_apply(preview, write).await
}

/// Records the import. If it is in progress already, replaces only its unusable fileservers.
async fn store_plan(
    admin: &Admin,
    change: &Change,
    mut creation: Creation<'_>,
    spec: ImportSpec,
    all: &[Fileserver],
    chosen: &[FileserverId],
) -> Result<ImportPlan, AdminError> {
    let db = audited_db(change, &spec, all, chosen);
    let import = creation.begin(&db, chosen).await?;
    if import.object_format != spec.object_format {
        return Err(AdminError::refused(format!(
            "an import of {:?} with object format {} is in progress",
            spec.name, import.object_format
        )));
    }

    let spec = ImportSpec { replication_factor: import.replication_factor, ..spec };
    creation.adopt(&import).await.map_err(|error| cannot_place(&spec.name, &error))?;
    let replaced = creation
        .replace_unusable(&import, is_usable)
        .map_err(|error| cannot_place(&spec.name, &error))?;
    if let Some(placements) = &replaced {
        let db = audited_db(change, &spec, all, placements);
        repositories::replan_import(&db, import.id, placements).await?;
    }
    let placements = replaced.unwrap_or(import.fileservers);
    Ok(build_plan(admin, import.id, &spec, all, &placements))
}

fn cannot_place(name: &str, error: &PlacementError) -> AdminError {
    let list_hint =
        "`trued fileserver list` shows which fileservers are serving, online and have free space";
    match error {
        PlacementError::NoQuorum(error) => {
            let cause = error.cause.as_ref().map_or_else(String::new, |cause| format!(": {cause}"));
            AdminError::refused(format!(
                "only {} of {} replicas of {name} can be placed, {} are required{cause}",
                error.available,
                error.replication_factor,
                error.needed()
            ))
            .hint(list_hint)
        }
        PlacementError::Forbidden { .. } => {
            AdminError::refused(format!("cannot place {name}: {error}")).hint(list_hint)
        }
        PlacementError::RuleFailed { goal, detail } => {
            AdminError::refused(format!("cannot place {name}: {error}: {detail}"))
                .hint(format!("try again, or fix the rule; see `trued goal show {goal}`"))
        }
        PlacementError::RulesUnknown { detail } => {
            AdminError::unavailable(format!("cannot place {name}: {error}: {detail}"))
        }
    }
}

/// Returns a database handle that audits the plan with its fileservers.
fn audited_db(
    change: &Change,
    spec: &ImportSpec,
    all: &[Fileserver],
    placements: &[FileserverId],
) -> Database {
    let chosen = all.iter().filter(|fileserver| placements.contains(&fileserver.id));
    let names: Vec<_> = chosen.map(|fileserver| fileserver.name.as_str()).collect();
    let detail = json!({ "replication_factor": spec.replication_factor, "fileservers": names });
    change.audited("repo.plan-import", &spec.name, detail)
}

/// Whether an import can continue on a planned fileserver. Ignores free space, which the import
/// itself may have used.
fn is_usable(fileserver: &Fileserver) -> bool {
    fileserver.health == Health::Online && fileserver.intent == Intent::Serve
}

fn build_plan(
    admin: &Admin,
    id: RepositoryId,
    spec: &ImportSpec,
    all: &[Fileserver],
    placements: &[FileserverId],
) -> ImportPlan {
    let expires = clock::now() + grant_ttl(spec.bytes);
    let replicas = placements
        .iter()
        .filter_map(|placement_id| all.iter().find(|fileserver| fileserver.id == *placement_id))
        .map(|fileserver| {
            let grant = if id == PREVIEW_ID {
                String::new()
            } else {
                sign_grant(admin, id, fileserver, spec.client_key, expires)
            };
            ImportTarget { to: fileserver.endpoint(), rack: fileserver.rack.clone(), grant }
        });
    ImportPlan {
        id,
        name: spec.name.clone(),
        replication_factor: spec.replication_factor,
        quorum: quorum(spec.replication_factor),
        replicas: replicas.collect(),
    }
}

/// Signs a grant that lets the holder of `client_key` upload the repository to one fileserver.
fn sign_grant(
    admin: &Admin,
    id: RepositoryId,
    fileserver: &Fileserver,
    client_key: PublicKey,
    expires_at: Timestamp,
) -> String {
    let grant = Grant {
        fleet: admin.fleet.clone(),
        component: admin.component_id.clone(),
        action: Action::Import,
        repository: Some(id),
        holder: Some(client_key),
        destination: fileserver.endpoint(),
        source: None,
        epoch: None,
        expires_at,
    };
    grant.sign(&admin.signing_key)
}

/// Returns the grant lifetime for an import of the given size.
fn grant_ttl(size: ByteSize) -> Duration {
    BASE_GRANT_TTL + Duration::from_millis(size.as_u64() / MIN_BYTES_PER_MS)
}

/// Verifies the agents' receipts and creates the repository if a quorum has the same checksum.
/// Skips fileservers drained since planning, because the drain may already have been reported
/// complete.
pub async fn finish(
    admin: &Admin,
    operator: Operator,
    id: i64,
    request: FinishImportRequest,
) -> Result<RepositoryDetails, AdminError> {
    let id = RepositoryId(id);
    let import =
        repositories::find_import(&admin.db, id).await?.ok_or_else(|| not_in_progress(id))?;
    let registered = components::list(&admin.db).await?;
    let all = fileservers::all(&admin.db).await?;

    let mut holders: BTreeMap<FileserverId, Receipt> = BTreeMap::new();
    let mut drained = BTreeSet::new();
    for signed in &request.receipts {
        let receipt = verify_receipt(admin, signed, id, &registered)?;
        let holder = all
            .iter()
            .find(|fileserver| fileserver.name == receipt.fileserver)
            .filter(|fileserver| import.fileservers.contains(&fileserver.id));
        let Some(holder) = holder else {
            let message = format!("{} is not a fileserver of this import", receipt.fileserver);
            return Err(AdminError::refused(message));
        };
        if holder.intent == Intent::Serve {
            holders.insert(holder.id, receipt);
        } else {
            drained.insert(format!("{} is set to {}", holder.name, holder.intent));
        }
    }

    let outcome = find_quorum(&holders, import.replication_factor);
    let Agreement { checksum, replicas: agreeing } =
        outcome.map_err(|problem| with_skipped_fileservers(problem, drained))?;

    let mut detail =
        json!({ "replicas": agreeing.len(), "replication_factor": import.replication_factor });
    if let Some(fields) = detail.as_object_mut().filter(|_| !import.labels.is_empty()) {
        fields.insert("labels".to_owned(), json!(import.labels));
    }
    let change = Change::unconditional(&admin.db, &operator.name, request.reason.as_deref());
    let db = change.audited("repo.import", &import.name, detail);
    let repository = repositories::finish_import(&db, id, &checksum, &agreeing).await?;
    record_restriction(admin, &import, &repository, &all).await;
    // The name may have led to another repository until now.
    trued_db::route_leases::wait_for_outdated(&admin.db, id).await;
    crate::content::repositories::details(admin, repository).await
}

/// Evaluates the rules again, because they may have changed during the upload. Replicas that they
/// forbid by now are registered anyway: their data is on disk, and the rule then moves it.
async fn record_restriction(
    admin: &Admin,
    import: &Import,
    created: &Repository,
    all: &[Fileserver],
) {
    let repository = NewRepository {
        name: import.name.clone(),
        object_format: import.object_format,
        replication_factor: import.replication_factor,
        bytes: created.bytes,
        labels: import.labels.clone(),
        parent_id: None,
        preferred: BTreeSet::new(),
        shared_bytes: ByteSize::ZERO,
    };
    // Without a restriction, strict rules allow no copy until they can be evaluated.
    if let Ok(creation) = Creation::new(repository, &*admin.placement, all).await {
        creation.record_restriction(&admin.db, created.id).await;
    }
}

/// Discards an unfinished import.
pub async fn abandon(
    admin: &Admin,
    operator: Operator,
    id: i64,
) -> Result<ChangeResponse, AdminError> {
    let id = RepositoryId(id);
    let import =
        repositories::find_import(&admin.db, id).await?.ok_or_else(|| not_in_progress(id))?;
    let detail = json!({ "id": id });
    let change = Change::unconditional(&admin.db, &operator.name, None);
    let db = change.audited("repo.abandon-import", &import.name, detail);
    repositories::abandon_import(&db, id).await?;
    Ok(changed(format!("import of {} abandoned", import.name)))
}

fn not_in_progress(id: RepositoryId) -> AdminError {
    AdminError::not_found(format!("no import with ID {id} is in progress"))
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

/// Returns the replicas whose receipts agree, if they are a quorum.
fn find_quorum(
    holders: &BTreeMap<FileserverId, Receipt>,
    replication_factor: u32,
) -> Result<Agreement, AdminError> {
    let written: Vec<_> = holders
        .iter()
        .map(|(&fileserver, receipt)| WrittenReplica {
            fileserver,
            checksum: receipt.checksum,
            bytes: receipt.bytes,
        })
        .collect();
    Agreement::find(&written, replication_factor).map_err(|error| {
        AdminError::refused(format!(
            "cannot finish the import: only {} of {} required replicas have the same checksum",
            error.available,
            error.needed()
        ))
    })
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

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::checksum::Checksum;

    fn receipt(sum: u8) -> Receipt {
        Receipt {
            fleet: "f".into(),
            fileserver: "fs".into(),
            repository: RepositoryId(1),
            checksum: Checksum { key: 1, sum: [sum; 32] },
            bytes: ByteSize::new(10),
            at: Timestamp::EPOCH,
        }
    }

    // Regression test: grants expired during the upload, so agents rejected the import and the next
    // run started over.
    #[test]
    fn grants_outlast_slow_large_upload() {
        let size = ByteSize::gib(200);
        let ten_megabits = 1_250;
        let upload = Duration::from_millis(size.as_u64() / ten_megabits);
        assert!(upload > BASE_GRANT_TTL);
        assert!(grant_ttl(size) > upload + BASE_GRANT_TTL / 2);
        assert_eq!(grant_ttl(ByteSize::ZERO), BASE_GRANT_TTL);
    }

    #[test]
    fn quorum_requires_matching_checksums() {
        let holders = |sums: &[u8]| -> BTreeMap<_, _> {
            sums.iter().zip(1..).map(|(sum, id)| (FileserverId(id), receipt(*sum))).collect()
        };
        let Agreement { checksum, replicas } = find_quorum(&holders(&[7, 8, 7]), 3).unwrap();
        assert_eq!(checksum.sum[0], 7);
        assert_eq!(
            replicas,
            vec![(FileserverId(1), ByteSize::new(10)), (FileserverId(3), ByteSize::new(10))]
        );
        assert!(find_quorum(&holders(&[7, 8, 9]), 3).is_err());
        assert!(find_quorum(&holders(&[7]), 3).is_err());
        assert!(find_quorum(&holders(&[]), 1).is_err());
    }
}
