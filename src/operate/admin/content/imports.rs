//! Operation that creates a repository from a client's stream.

use crate::change::Change;
use crate::content::recovery;
use crate::content::upload_body::UploadBody;
use crate::error::AdminError;
use crate::state::Admin;
use crate::validate::{check_minimum_factor, check_replication_factor};
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;
use trued_api_types::{ImportQuery, ImportResult, ImportTarget};
use trued_db::policy::fleet_settings;
use trued_db::storage::repositories;
use trued_db::topology::fileservers;
use trued_db::write_gate;
use trued_model::ByteSize;
use trued_model::audit::AuditAction;
use trued_model::checksum::RefTarget;
use trued_model::fleet::ObjectFormat;
use trued_model::id::FileserverId;
use trued_model::labels::{LabelChange, Labels};
use trued_model::operator::Operator;
use trued_model::placement::NewRepository;
use trued_model::push::RefListing;
use trued_model::record::{RecordedPrune, RepositoryRecord};
use trued_model::write_gate::Create;
use trued_replication::creation::import::{ImportError, Imported, Remedy, Shortfall};
use trued_replication::creation::{Creation, PlacementError, Upload};
use trued_runtime::body::ByteStream;

/// Bytes of memory per byte of the ref list, which the calls to all agents share.
const REF_LIST_OVERHEAD: usize = 1;

/// How long an import waits for another one of its name.
const TURN_TIMEOUT: Duration = Duration::from_secs(30);

/// Creates a repository. `body` is HEAD and the refs in the `model::wire` format, followed by a
/// pack of all reachable objects.
pub async fn import(
    admin: &Admin,
    operator: Operator,
    name: String,
    query: ImportQuery,
    body: ByteStream,
) -> Result<ImportResult, AdminError> {
    let mut body = UploadBody::new(body);
    let result = create(admin, &operator, &name, &query, &mut body).await;
    body.finish();
    result
}

async fn create(
    admin: &Admin,
    operator: &Operator,
    name: &str,
    query: &ImportQuery,
    body: &mut UploadBody,
) -> Result<ImportResult, AdminError> {
    let creator = &admin.creator;
    let record = match query.record {
        Some(length) => Some(read_record(operator, body, length).await?),
        None => None,
    };
    let is_restore = record.is_some() || query.ignore_storage_limit;
    let write = if is_restore { Create::Restore } else { Create::New };
    let mirror = record.as_ref().and_then(|record| record.mirror.as_ref());
    let upstream = mirror.map(|mirror| mirror.settings.url.as_str());
    let permit =
        write_gate::permit_mirror_name(&admin.db, write, operator.into(), name, None, upstream);
    let permit = permit.await??;
    let repository = describe(admin, name, query, record.as_ref()).await?;
    let factor = repository.replication_factor;
    let fleet = fileservers::all(&admin.db).await?;
    if record.is_some() {
        recovery::check_parent_is_known(admin, &repository).await?;
        recovery::check_locations_are_known(admin, &repository, &fleet).await?;
    }
    let creation = Creation::new(repository, &*creator.placement, &fleet).await;
    let creation = creation.map_err(|error| cannot_place(name, &error))?;
    let creation = creation.after_failures(parse_avoid(query)?).restoring(record.as_ref());
    let chosen = creation.place(Vec::new()).map_err(|error| match error {
        PlacementError::Forbidden { .. } if record.is_some() => {
            recovery::waits_for_labels(&error.to_string())
        }
        _ => cannot_place(name, &error),
    })?;

    let change = Change::new(&admin.db, &operator.name, query.reason.as_deref(), query.dry_run);
    let write = async {
        let listing = body.read_refs(operator, query.refs, REF_LIST_OVERHEAD).await?;
        let head = parse_head(&listing, query.object_format)?;
        let turn = tokio::time::timeout(TURN_TIMEOUT, creator.turns.wait(name)).await;
        let _turn = turn.map_err(|_| {
            AdminError::refused(format!("another import of {name} is running"))
                .hint("if it fails, run the same command again")
        })?;
        let explain = |error| explain_failure(name, error);
        let import = creator.begin_import(&permit, &creation, &chosen).await.map_err(explain)?;
        // An import that fails or is interrupted can leave data on the fileservers.
        change.record(AuditAction::RepoBeginImport, name, json!({ "id": import.id })).await?;

        let upload = Upload { head, listing, pack: body.take_pack() };
        let detail = json!({ "ignore_storage_limit": query.ignore_storage_limit });
        let event = change.event(AuditAction::RepoImport, name, detail);
        let created = creator.complete_import(creation, &import, upload, event).await;
        let Imported { repository, causes } = created.map_err(explain)?;
        recovery::store_record(admin, repository.id).await?;
        let details = crate::content::repositories::details(admin, repository).await;
        details.map(|details| (details, causes))
    };
    let (repository, failures) = change.unless_dry_run(write).await?.unzip();
    let failures = failures.unwrap_or_default();

    let planned = fleet
        .iter()
        .filter(|server| chosen.contains(&server.id))
        .map(|server| ImportTarget { fileserver: server.name.clone(), rack: server.rack.clone() })
        .collect();
    // A resumed import keeps the factor that it began with.
    let replication_factor =
        repository.as_ref().map_or(factor, |created| created.replication_factor);
    Ok(ImportResult { replication_factor, planned, failures, repository })
}

/// Reads the record of a repository that is restored. Its ID is 0 to request a new one.
async fn read_record(
    operator: &Operator,
    body: &mut UploadBody,
    length: usize,
) -> Result<RepositoryRecord, AdminError> {
    let text = body.read_refs(operator, length, REF_LIST_OVERHEAD).await?;
    let record: RepositoryRecord = serde_json::from_slice(&text)
        .map_err(|error| AdminError::bad_request(format!("invalid record: {error}")))?;
    // The versions and the removal belong to a history that this repository does not continue.
    // With its ID it keeps its earlier backup points, and so the time of its purge.
    let prune = record.prune.filter(|_| record.repository.0 != 0);
    let prune = prune.map(|prune| RecordedPrune { version: 0, ..prune });
    Ok(RepositoryRecord { prune, removed_at_version: None, ..record })
}

/// Validates the request, and resolves its defaults.
async fn describe(
    admin: &Admin,
    name: &str,
    query: &ImportQuery,
    record: Option<&RepositoryRecord>,
) -> Result<NewRepository, AdminError> {
    let labels = query.labels.as_deref().map(parse_labels).transpose()?.unwrap_or_default();
    let replication_factor = match query.replication_factor {
        Some(requested) => requested,
        None => fleet_settings::default_replication_factor(&admin.db).await?,
    };
    check_replication_factor(replication_factor)?;
    // A fleet returns as it was, also with a factor that predates its minimum.
    let is_as_before = record.is_some_and(|record| {
        record.repository.0 != 0 && record.replication_factor == replication_factor
    });
    if !is_as_before {
        let minimum = fleet_settings::min_replication_factor(&admin.db).await?;
        check_minimum_factor(replication_factor, minimum)?;
    }
    if repositories::by_name(&admin.db, name).await?.is_some() {
        return Err(explain_failure(name, ImportError::Exists));
    }
    Ok(NewRepository {
        name: name.to_owned(),
        object_format: query.object_format,
        replication_factor,
        bytes: query.bytes,
        labels,
        parent_id: record.and_then(|record| record.parent),
        preferred: BTreeSet::new(),
        shared_bytes: ByteSize::ZERO,
    })
}

fn parse_avoid(query: &ImportQuery) -> Result<BTreeSet<FileserverId>, AdminError> {
    let ids = query.avoid.as_deref().unwrap_or_default().split_terminator(',');
    ids.map(|id| id.parse().map(FileserverId))
        .collect::<Result<_, _>>()
        .map_err(|_| AdminError::bad_request("avoid must be fileserver IDs, separated by commas"))
}

fn parse_labels(text: &str) -> Result<Labels, AdminError> {
    let change = LabelChange::parse(&text.split(',').collect::<Vec<_>>())
        .map_err(|error| AdminError::bad_request(error.to_string()))?;
    if !change.remove.is_empty() {
        return Err(AdminError::bad_request("a new repository has no label to remove"));
    }
    Ok(change.set)
}

/// Parses only the first line, because parsed refs need several times the memory of their text.
fn parse_head(listing: &[u8], format: ObjectFormat) -> Result<RefTarget, AdminError> {
    let line = listing.split_inclusive(|byte| *byte == b'\n').next().unwrap_or_default();
    RefListing::parse(line, format)
        .map(|parsed| parsed.head)
        .map_err(|error| AdminError::bad_request(format!("invalid ref list: {error}")))
}

fn explain_failure(name: &str, error: ImportError) -> AdminError {
    match error {
        ImportError::Exists => AdminError::refused(format!("repository {name:?} already exists")),
        ImportError::OtherFormat(format) => AdminError::refused(format!(
            "an import of {name:?} with object format {format} is in progress"
        )),
        ImportError::Placement(error) => cannot_place(name, &error),
        ImportError::Interrupted(error) => {
            AdminError::bad_request(format!("the upload of {name} was interrupted: {error}"))
        }
        ImportError::TooFewReplicas(shortfall) => explain_shortfall(&shortfall),
        ImportError::Database(error) => error.into(),
    }
}

fn explain_shortfall(shortfall: &Shortfall) -> AdminError {
    let Shortfall { no_quorum, causes, failed, remedy } = shortfall;
    let mut parts = vec![format!(
        "{} of {} replicas were created, but {} are required",
        no_quorum.available,
        no_quorum.replication_factor,
        no_quorum.needed()
    )];
    parts.extend(causes.iter().map(|(fileserver, cause)| format!("{fileserver}: {cause}")));
    let message = parts.join("; ");
    let repeat = "run the same command again to resume the import";
    match remedy {
        Remedy::RepeatNow => {
            let ids: Vec<_> = failed.iter().map(|id| id.0.to_string()).collect();
            AdminError::replanned(message, ids.join(",")).hint(repeat)
        }
        Remedy::RepeatLater => AdminError::refused(message).hint(repeat),
        Remedy::FreeSpace => AdminError::refused(message).hint(
            "free space on the fileservers or add one; `trued fileserver list` shows free space",
        ),
        Remedy::FixContent => AdminError::bad_request(message),
        Remedy::Abandon(id) => AdminError::refused(format!(
            "{message}. If the database was restored, run `trued inventory rebuild`; otherwise an \
             interrupted import or restore had other content: repeat that command, or discard the \
             earlier content with `trued repo abandon {id}`"
        )),
    }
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
