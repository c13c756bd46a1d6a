//! Operations that add a Git LFS object to a repository, for imports and restores, and purge one.

use crate::change::{Change, changed, unchanged};
use crate::content::forks;
use crate::error::AdminError;
use crate::gate;
use crate::lookup::{find_active_repository, find_repository};
use crate::state::Admin;
use crate::validate::reason;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::json;
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;
use trued_api_types::{ChangeResponse, LfsOidList, LfsUploadQuery, PurgeLfsRequest};
use trued_db::storage::lfs;
use trued_model::audit::AuditAction;
use trued_model::client::Client;
use trued_model::goal::GoalEvent;
use trued_model::humanize::format_count;
use trued_model::id::RepositoryId;
use trued_model::lfs::LfsState;
use trued_model::operator::Operator;
use trued_model::refusal::RefusalKind;
use trued_model::write_gate::{LfsWrite, Permit, Purge};
use trued_object_store::StoreError;
use trued_object_store::lfs::{LfsObject, LfsOid, LfsStore};
use trued_replication::lfs::{LfsError, LiveStore};
use trued_runtime::body::{ByteStream, drain};
use trued_runtime::memory::{MemoryBudget, Reservation};

/// How long an upload waits for others to release memory.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(20);
/// Concurrent requests to the store for one list of objects.
const CONCURRENT_LOOKUPS: usize = 16;
/// Objects that one request may purge.
const MAX_PURGED_OBJECTS: usize = 1_000;
/// How long a purge deletes from the LFS store itself before it leaves the rest to the repair.
const PURGE_TIME: Duration = Duration::from_secs(5);

/// Stores an object. Repeating the call is harmless, and replaces a corrupt copy. Skips a purged
/// object, so that the rest of an import or restore succeeds.
pub async fn upload(
    admin: &Admin,
    operator: Operator,
    name: String,
    query: LfsUploadQuery,
    body: ByteStream,
) -> Result<ChangeResponse, AdminError> {
    let admitted = match admit(admin, &operator, &name, &query).await {
        Ok(admitted) => admitted,
        Err(problem) => {
            drain(body).await;
            return Err(problem);
        }
    };

    let oid = parse_oid(&query.oid)?.to_string();
    let message = format!("LFS object {oid} was purged from {name} and is not stored again");
    let skipped = unchanged(message);
    let Some(UploadTarget { store, permit, object, memory: _memory }) = admitted else {
        drain(body).await;
        return Ok(skipped);
    };

    match store.upload(&admin.db, &admin.creator.agents, permit, object, body).await {
        Ok(()) => Ok(changed(format!("LFS object {oid} stored in {name}"))),
        Err(LfsError::Purged) => Ok(skipped),
        Err(error) => Err(store_failed(&name, &format!("LFS object {oid}"), error)),
    }
}

/// Returns those of the objects that the repository lacks, so that an import can resume.
pub async fn missing(
    admin: &Admin,
    name: String,
    request: LfsOidList,
) -> Result<LfsOidList, AdminError> {
    if request.oids.len() > LfsOidList::MAX_LEN {
        let message = format!("oids may have at most {} entries", LfsOidList::MAX_LEN);
        return Err(AdminError::bad_request(message));
    }

    let name = name.as_str();
    let (store, repository) = find_store(admin, name).await?;
    let store = &store;
    let records = lfs::find(&admin.db, repository, request.oids.clone()).await?;
    let states: &HashMap<_, _> =
        &records.into_iter().map(|record| (record.oid, record.state)).collect();

    let lookups = request.oids.into_iter().map(|oid| async move {
        match states.get(&oid) {
            Some(LfsState::Intact) => {}
            Some(state) if state.is_purged() => return Ok(None),
            // An upload repairs a damaged object, and records one that the database lacks.
            _ => return parse_oid(&oid).map(|_| Some(oid)),
        }
        // Goals replace the copies that replicas lose.
        let LiveStore::External(store) = store else { return Ok(None) };
        let size = store.size(repository, &parse_oid(&oid)?).await.map_err(|error| {
            AdminError::unavailable(format!("cannot look up LFS object {oid} in {name}: {error}"))
        })?;
        Ok::<_, AdminError>(size.is_none().then_some(oid))
    });
    let oids: Vec<_> = stream::iter(lookups).buffered(CONCURRENT_LOOKUPS).try_collect().await?;
    Ok(LfsOidList { oids: oids.into_iter().flatten().collect() })
}

struct UploadTarget {
    store: LiveStore,
    permit: Permit<LfsWrite>,
    object: LfsObject,
    memory: Reservation,
}

/// Does everything that precedes reading the body. Returns `None` if the object was purged.
async fn admit(
    admin: &Admin,
    operator: &Operator,
    name: &str,
    query: &LfsUploadQuery,
) -> Result<Option<UploadTarget>, AdminError> {
    let oid = parse_oid(&query.oid)?;
    let (store, repository) = find_store(admin, name).await?;
    let object = LfsObject { oid, size: query.size };

    let needed = store.upload_memory(object.size);
    let memory =
        MemoryBudget::process().reserve_within(&Client::default(), needed, MEMORY_TIMEOUT).await?;

    let mut write =
        if query.restored_from.is_some() { LfsWrite::Restore } else { LfsWrite::Repair };
    for id in [repository].into_iter().chain(query.restored_from.map(RepositoryId)) {
        let records = lfs::find(&admin.db, id, vec![oid.to_string()]).await?;
        if records.iter().any(|record| record.state.is_purged()) {
            return Ok(None);
        }
        // The store remembers a purge that a restored database has forgotten.
        let failed =
            |error: StoreError| store_failed(name, &format!("LFS object {oid}"), error.into());
        if let Some(external) = store.external()
            && external.is_purged(id, &oid).await.map_err(failed)?
        {
            return Ok(None);
        }
        // A restore, or a new copy of a recorded object, is a repair.
        if query.restored_from.is_none() && records.is_empty() {
            write = LfsWrite::Add;
        }
    }
    let permit = gate::permit(admin, operator, write, repository).await?;
    Ok(Some(UploadTarget { store, permit, object, memory }))
}

fn store_failed(name: &str, what: &str, error: LfsError) -> AdminError {
    let message = format!("cannot store {what} in {name}: {error}");
    match error {
        LfsError::Store(StoreError::Mismatch(_) | StoreError::Source(_)) => {
            AdminError::bad_request(message)
        }
        LfsError::Database(error) => error.into(),
        LfsError::Off | LfsError::WrongStore(_) | LfsError::Purged => AdminError::refused(message),
        LfsError::Refused(refusal) if refusal.kind == RefusalKind::OverLimit => {
            AdminError::refused(message)
        }
        LfsError::Refused(_) | LfsError::Store(_) => AdminError::unavailable(message),
    }
}

fn parse_oid(text: &str) -> Result<LfsOid, AdminError> {
    text.parse().map_err(|_| {
        AdminError::bad_request("oid must be a SHA-256 hash in lower-case hexadecimal")
    })
}

async fn find_store(admin: &Admin, name: &str) -> Result<(LiveStore, RepositoryId), AdminError> {
    let repository = find_active_repository(admin, name).await?;
    let store = LiveStore::load(&admin.db, admin.lfs.as_ref()).await;
    Ok((store.map_err(|error| store_failed(name, "LFS objects", error))?, repository.id))
}

/// Permanently deletes objects. Routers stop serving them at once, and a repair deletes the copies
/// in the backup. Repeating the call is harmless.
///
/// # Errors
/// Changes nothing if the reason is missing, the repository does not exist, or it does not have one
/// of the objects.
pub async fn purge(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: PurgeLfsRequest,
) -> Result<ChangeResponse, AdminError> {
    let reason = reason(&request.reason)?;
    if !(1..=MAX_PURGED_OBJECTS).contains(&request.oids.len()) {
        let message = format!("a purge takes 1 to {MAX_PURGED_OBJECTS} LFS object IDs");
        return Err(AdminError::bad_request(message));
    }
    let oids: BTreeSet<LfsOid> =
        request.oids.iter().map(|oid| parse_oid(oid)).collect::<Result<_, _>>()?;
    // A removed repository must not have to be undeleted, and so published, to lose a secret.
    let repository = find_repository(admin, &name).await?;
    let id = repository.id;
    let name = &repository.name;
    let permit = gate::permit(admin, &operator, Purge, id).await?;
    require_objects(admin, id, name, &oids).await?;

    let objects = format_count(oids.len(), "LFS object");
    let forks = forks::notice(admin, id).await?;

    let change = Change::new(&admin.db, &operator.name, Some(reason), request.dry_run);
    let preview = format!(
        "{objects} of {name} would be permanently deleted from its storage and from all of \
         the repository's backups, and could never be pushed to it again. Pointer files, \
         clones and other repositories would not change{forks}"
    );
    let write = async {
        let texts: Vec<_> = oids.iter().map(LfsOid::to_string).collect();
        let detail = json!({ "id": id, "oids": texts });
        let db = change.audited(AuditAction::RepoPurgeLfs, name, detail);
        lfs::purge(&db, permit, &texts).await?;
        admin.trigger.raise(GoalEvent::LfsChanged);
        // A router without the database serves what the store has, so do not wait for a worker.
        if let Some(store) = &admin.lfs {
            delete_from_store(store, id, oids).await;
        }
        let message = format!(
            "{objects} of {name} purged; a repair deletes all remaining copies, including those in \
             backups, and `trued why {name}` shows its progress{forks}"
        );
        Ok(changed(message))
    };
    change.apply(preview, write).await
}

/// Deletes purged objects for up to [`PURGE_TIME`]. The repair deletes any that remain.
async fn delete_from_store(store: &LfsStore, id: RepositoryId, oids: BTreeSet<LfsOid>) {
    let directory = store.directory(id);
    let deletions = async {
        for oid in oids {
            directory.purge(oid).await?;
        }
        Ok::<(), StoreError>(())
    };
    if let Ok(Err(error)) = tokio::time::timeout(PURGE_TIME, deletions).await {
        tracing::warn!(%error, "cannot delete purged LFS objects; a repair will retry");
    }
}

/// Rejects an ID that the repository never had, which is probably a mistake.
async fn require_objects(
    admin: &Admin,
    id: RepositoryId,
    name: &str,
    oids: &BTreeSet<LfsOid>,
) -> Result<(), AdminError> {
    let records = lfs::find(&admin.db, id, oids.iter().map(LfsOid::to_string).collect()).await?;
    let recorded: BTreeSet<_> = records.into_iter().map(|record| record.oid).collect();
    for oid in oids.iter().filter(|oid| !recorded.contains(&oid.to_string())) {
        let size = match &admin.lfs {
            Some(store) => store.size(id, oid).await.map_err(|error| {
                AdminError::unavailable(format!("cannot look up LFS object {oid}: {error}"))
            })?,
            None => None,
        };
        if size.is_none() {
            return Err(AdminError::not_found(format!("{name} has no LFS object {oid}"))
                .hint("`git lfs ls-files --all --long` lists the IDs in a clone"));
        }
    }
    Ok(())
}
