//! Serves Git LFS: the batch API, basic transfers and `git-lfs-authenticate`.

mod external;
mod lookup;
mod objects;
mod replicated;

use axum::http::StatusCode;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use lookup::Availability;
use objects::{RepositoryObjects, permit};
use percent_encoding::utf8_percent_encode;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use trued_db::DatabaseError;
use trued_db::error::format_chain;
use trued_db::serving::routing::Route;
use trued_model::Timestamp;
use trued_model::client::Client;
use trued_model::id::RepositoryId;
use trued_model::request_counts::{RequestKind, RequestOutcome};
use trued_model::write_gate::LfsWrite;
use trued_object_store::StoreError;
use trued_object_store::lfs::LfsObject;
use trued_replication::lfs::{LfsError, LfsReplicas, LiveStore};
use trued_replication::push::AccessCheck as _;
use trued_replication::request_tally::Circumstances;
use trued_runtime::body::ByteStream;
use trued_runtime::memory::hold;
use trued_runtime::telemetry::{LogLimit, with_causes};

use super::context::RequestContext;
use super::recheck::Proof;
use super::{Backend, GitError, GitResponse};
use crate::authorize::{Access, CredentialReference};
use crate::lfs::{Holder, LfsContext, LfsToken, TOKEN_HEADER, TOKEN_TTL};
use crate::target::NAME_ESCAPES;

/// How long an upload waits for memory, because git-lfs starts eight at once. It gives up after
/// 30 s without progress.
const UPLOAD_MEMORY_TIMEOUT: Duration = Duration::from_secs(20);
/// Objects that a copy looks up at once, as git-lfs does.
const COPY_BATCH: usize = 100;
const CONCURRENT_COPIES: usize = 4;

/// An LFS operation and its parameters.
pub struct LfsRequest {
    /// A token that replaces the client's credentials, not yet verified.
    pub token: Option<String>,
    /// The HTTP base URL at which the client reaches the routers, or empty if it is unknown.
    pub base_url: String,
    pub call: LfsCall,
}

/// An LFS operation. The first two respond with JSON.
pub enum LfsCall {
    /// Returns the URL of the batch API and a token for it.
    Authenticate(Access),
    /// Returns the transfers that are needed to download or upload these objects.
    Batch(Access, Vec<LfsObject>),
    /// Returns an object's content from an offset, which is 0 or less than its size.
    Download(LfsObject, u64),
    /// Stores an object.
    Upload(LfsObject, ByteStream),
}

impl LfsCall {
    /// Returns the access that the operation requires.
    pub(crate) const fn access(&self) -> Access {
        match self {
            Self::Authenticate(access) | Self::Batch(access, _) => *access,
            Self::Download(..) => Access::Read,
            Self::Upload(..) => Access::Write,
        }
    }
}

impl Backend {
    pub(super) async fn serve_lfs(
        &self,
        context: &RequestContext,
        route: Option<Arc<Route>>,
        request: LfsRequest,
    ) -> Result<GitResponse, GitError> {
        let LfsRequest { base_url, call, .. } = request;
        let found = match self.lfs.as_deref() {
            Some(lfs) => lfs.store(&self.creator.database).await.map(|store| (lfs, store)),
            None => Err(LfsError::Off),
        };
        let (lfs, store) = match found {
            Ok(found) => found,
            Err(error) => {
                return match call {
                    LfsCall::Batch(Access::Read, objects) if context.can_relay() => {
                        self.relay_lfs(context, &objects).await
                    }
                    _ => Err(error.into()),
                };
            }
        };
        if base_url.is_empty() {
            let message = "this server has no URL for Git LFS; its operator must set router.url";
            return Err(GitError::Forbidden(message.to_owned()));
        }

        let access = call.access();
        if context.claim.ref_limit().is_some_and(<[String]>::is_empty) {
            let message = "a token that may write no ref cannot upload LFS objects";
            return Err(GitError::Forbidden(message.to_owned()));
        }
        if route.is_none() && self.settings.auto_create && call.access() == Access::Write {
            require_first_upload(lfs, &call)?;
        }
        let route = self.lfs_repository(context, route, call.access()).await?;

        let now = lfs.clock.fleet_time();
        let token = transfer_token(context, route.id, access, now);
        let expires_in = token.expires_at.since(now).as_secs().max(1);
        let token = token.sign(&lfs.key).map_err(|error| GitError::Failed(error.to_string()))?;
        // `.git` is not appended, because `NAME.git` may be another repository.
        let url = format!("{base_url}/{}/info/lfs", utf8_percent_encode(&route.name, NAME_ESCAPES));

        let memory = &self.settings.memory;
        let client = &context.client;
        let stored = self.lfs_objects(store.clone(), &route);
        let response = match call {
            LfsCall::Authenticate(_) => {
                let header = json!({ "Authorization": format!("Bearer {token}") });
                json!({ "href": url, "header": header, "expires_in": expires_in })
            }
            LfsCall::Batch(_, objects) => {
                // The client's credentials set the token's size. Each entry repeats it, as a value
                // and then as text.
                let tokens = 2 * objects.len() * token.len();
                let _buffers =
                    memory.reserve(client, stored.lookup_memory(objects.len(), access) + tokens)?;
                let action = json!({ "header": { TOKEN_HEADER: token }, "expires_in": expires_in });
                let entry = |(object, availability)| {
                    batch_entry(lfs, access, object, availability, &url, action.clone())
                };
                let objects = stored.look_up(objects, access).await?;
                if access != Access::Read
                    && objects.iter().any(|(_, found)| matches!(found, Availability::Absent))
                {
                    permit(&self.creator.database, LfsWrite::Add, route.id).await?;
                }
                let relayed = self.relay_missing(context, access, &objects).await;
                let entry = |found: (LfsObject, Availability)| {
                    relayed.get(&found.0.oid.to_string()).cloned().unwrap_or_else(|| entry(found))
                };
                let objects: Vec<Value> = objects.into_iter().map(entry).collect();
                json!({ "transfer": "basic", "objects": objects })
            }
            LfsCall::Download(object, offset) => {
                self.recent_reads.add(route.id);
                let body = self.download_lfs(store, client, &route, object, offset).await?;
                return Ok(GitResponse::streaming(body));
            }
            LfsCall::Upload(object, body) => {
                log_transfer(client, &route, "upload", object);
                let write = stored.check_upload(object, size_violation(lfs, &object)).await?;
                let needed = store.upload_memory(object.size);
                let _buffers = memory.reserve_within(client, needed, UPLOAD_MEMORY_TIMEOUT).await?;
                stored.upload(write, object, body).await?;
                json!({})
            }
        };

        // The spare capacity of the string would not be charged.
        let body = response.to_string().into_bytes().into_boxed_slice();
        Ok(GitResponse::buffered(body.into()))
    }

    /// Returns the upstream's entries, by object ID, for the objects that a mirror lacks.
    async fn relay_missing(
        &self,
        context: &RequestContext,
        access: Access,
        objects: &[(LfsObject, Availability)],
    ) -> HashMap<String, Value> {
        let missing: Vec<_> = objects
            .iter()
            .filter(|(_, found)| matches!(found, Availability::Absent | Availability::Damaged))
            .map(|(object, _)| *object)
            .collect();
        if access != Access::Read || missing.is_empty() || !context.can_relay() {
            return HashMap::new();
        }
        let entries = self.relay_batch(context, &missing).await.unwrap_or_default();
        let keyed = |entry: Value| Some((entry.get("oid")?.as_str()?.to_owned(), entry));
        entries.into_iter().filter_map(keyed).collect()
    }

    /// Streams one of the repository's own objects from `offset`.
    pub(super) async fn download_lfs(
        &self,
        store: LiveStore,
        client: &Client,
        route: &Route,
        object: LfsObject,
        offset: u64,
    ) -> Result<ByteStream, GitError> {
        log_transfer(client, route, "download", object);
        let buffers = self.settings.memory.reserve(client, store.download_memory(object.size))?;
        let stored = self.lfs_objects(store, route);
        let tally = self.metrics.tally.clone();
        let id = route.id;
        let body = stored.download(client, object, offset).await?.inspect_err(move |error| {
            let outcome = RequestOutcome::Broken;
            tally.count(RequestKind::Read, outcome, Circumstances::new(id, &error.to_string()));
        });
        Ok(hold(body.boxed(), buffers))
    }

    /// Gives `target` those of `objects` that it lacks and `source` has. A push decides whether it
    /// can do without the others.
    pub(super) async fn copy_lfs(
        &self,
        store: &LiveStore,
        client: &Client,
        source: &Route,
        target: &Route,
        objects: &[LfsObject],
    ) -> Result<(), GitError> {
        let from = &self.lfs_objects(store.clone(), source);
        let to = &self.lfs_objects(store.clone(), target);
        let memory = &self.settings.memory;
        let copy = |(object, availability): (LfsObject, Availability)| async move {
            match availability {
                Availability::Stored(size) if size == object.size => {}
                Availability::Damaged => {
                    let oid = object.oid;
                    return Err(GitError::Unavailable(format!("LFS object {oid} awaits a repair")));
                }
                _ => return Ok(()),
            }
            let too_large = self.lfs.as_deref().and_then(|lfs| size_violation(lfs, &object));
            let write = to.check_upload(object, too_large).await?;
            let needed = store.download_memory(object.size) + store.upload_memory(object.size);
            let _buffers = memory.reserve_within(client, needed, UPLOAD_MEMORY_TIMEOUT).await?;
            to.upload(write, object, from.download(client, object, 0).await?).await
        };
        for batch in objects.chunks(COPY_BATCH) {
            let _buffers = memory.reserve(client, to.lookup_memory(batch.len(), Access::Write))?;
            let mut found = to.look_up(batch.to_vec(), Access::Write).await?;
            found
                .retain(|(_, found)| matches!(found, Availability::Absent | Availability::Damaged));
            let lacking = found.into_iter().map(|(object, _)| object).collect();
            let copies = stream::iter(from.look_up(lacking, Access::Read).await?).map(copy);
            copies.buffer_unordered(CONCURRENT_COPIES).boxed().try_collect::<()>().await?;
        }
        Ok(())
    }

    fn lfs_objects(&self, store: LiveStore, route: &Route) -> RepositoryObjects {
        let replicas =
            LfsReplicas::of_route(&self.creator.agents, route, &self.reads.settings.rack);
        let agents = self.creator.agents.clone();
        RepositoryObjects {
            db: self.creator.database.clone(),
            agents,
            store,
            replicas,
            id: route.id,
        }
    }

    /// Returns the repository, if it accepts the operation. An upload may create it, because
    /// git-lfs uploads the objects of a first push before git sends the refs.
    async fn lfs_repository(
        &self,
        context: &RequestContext,
        route: Option<Arc<Route>>,
        access: Access,
    ) -> Result<Arc<Route>, GitError> {
        match (route, access) {
            (Some(route), Access::Read) => Ok(route),
            (Some(route), Access::Write | Access::Admin) => {
                permit(&self.creator.database, LfsWrite::Replace, route.id).await?;
                Ok(route)
            }
            (None, Access::Write) if self.settings.auto_create => Ok(self.create(context).await?),
            (None, _) => Err(GitError::NotFound),
        }
    }
}

/// Fails unless the call can start the uploads of a first push that will succeed.
fn require_first_upload(lfs: &LfsContext, call: &LfsCall) -> Result<(), GitError> {
    match call {
        // The token that an SSH client gets names the repository's ID.
        LfsCall::Authenticate(_) => Ok(()),
        LfsCall::Batch(_, objects) if !objects.is_empty() => {
            let too_large = objects.iter().find_map(|object| size_violation(lfs, object));
            too_large.map_or(Ok(()), |message| Err(GitError::InvalidRequest(message)))
        }
        LfsCall::Batch(..) | LfsCall::Download(..) | LfsCall::Upload(..) => Err(GitError::NotFound),
    }
}

/// Returns the token for the client's next requests. A token never yields a new one, or it would
/// outlive the credentials that obtained it.
fn transfer_token(
    context: &RequestContext,
    repository: RepositoryId,
    access: Access,
    now: Timestamp,
) -> LfsToken {
    match &context.claim.proof {
        Proof::LfsToken(token) => token.clone(),
        Proof::Credentials(credentials) => {
            let user = context.client.user.clone();
            let mut expires_at = now + TOKEN_TTL;
            let mut issued_to = Holder::new(credentials.as_ref());
            let granted = context.claim.granted.get();
            if let Some(signed) = granted.and_then(|granted| granted.signed.as_deref()) {
                expires_at = expires_at.min(signed.expires_at);
                issued_to = Holder::Reference(CredentialReference::SignedToken(signed.clone()));
            }
            LfsToken { repository, access, expires_at, user, issued_to }
        }
    }
}

/// Logs the start of a download or upload, which no agent's operation log sees.
fn log_transfer(client: &Client, route: &Route, direction: &str, object: LfsObject) {
    static TRANSFERS: LogLimit = LogLimit::new();
    if let Some(suppressed) = TRANSFERS.allow(client.address) {
        tracing::info!(
            client = %client.address,
            user = client.user,
            repository = route.name,
            oid = %object.oid,
            bytes = object.size.as_u64(),
            suppressed,
            "LFS {direction}"
        );
    }
}

/// Returns an object's entry in a batch response. `action` lacks only the URL.
fn batch_entry(
    lfs: &LfsContext,
    access: Access,
    object: LfsObject,
    availability: Availability,
    url: &str,
    mut action: Value,
) -> Value {
    let oid = object.oid;
    let size = object.size.as_u64();
    let error = |status: StatusCode, message: &str| {
        let error = json!({ "code": status.as_u16(), "message": message });
        json!({ "oid": oid, "size": size, "error": error })
    };

    let operation = match (access, availability) {
        (_, Availability::Purged) => return error(StatusCode::GONE, &LfsError::Purged.to_string()),
        (_, Availability::Stored(stored)) if stored != object.size => {
            let stored = stored.as_u64();
            return error(
                StatusCode::UNPROCESSABLE_ENTITY,
                &format!("the object has {stored} bytes, not {size}"),
            );
        }
        (Access::Read, Availability::Absent) => {
            return error(StatusCode::NOT_FOUND, "the object does not exist");
        }
        (Access::Read, Availability::Damaged) => {
            let message = "the server's copy of the object is missing or corrupt; it is restored \
                           if a backup has it, or by `git lfs push --all`";
            return error(StatusCode::NOT_FOUND, message);
        }
        (Access::Read, Availability::Stored(_)) => "download",
        // An entry without actions tells git-lfs to skip the upload.
        (Access::Write | Access::Admin, Availability::Stored(_)) => return json!(object),
        // The size limit is for new objects. An import may have stored a larger one.
        (Access::Write | Access::Admin, Availability::Damaged) => "upload",
        (Access::Write | Access::Admin, Availability::Absent) => match size_violation(lfs, &object)
        {
            Some(message) => return error(StatusCode::UNPROCESSABLE_ENTITY, &message),
            None => "upload",
        },
    };

    action["href"] = format!("{url}/objects/{oid}/{size}").into();
    json!({ "oid": oid, "size": size, "authenticated": true, "actions": { operation: action } })
}

/// Returns the error message if an object is too large to upload.
fn size_violation(lfs: &LfsContext, object: &LfsObject) -> Option<String> {
    let size = object.size.as_u64();
    let limit = lfs.settings.max_object_size.as_u64();
    (limit > 0 && size > limit)
        .then(|| format!("the object has {size} bytes, but lfs.max_object_size is {limit} bytes"))
}

/// Logs the cause, which is not meant for clients.
fn database_error(id: RepositoryId, error: &DatabaseError) -> GitError {
    tracing::warn!(repository.id = id.0, error = %format_chain(error), "LFS upload rejected");
    if error.is_statement_error() {
        return GitError::Failed(
            "the LFS upload failed; the router's log has the cause".to_owned(),
        );
    }
    GitError::Unavailable("the database is down: LFS uploads are unavailable".to_owned())
}

impl From<LfsError> for GitError {
    fn from(error: LfsError) -> Self {
        match error {
            LfsError::Off | LfsError::Purged => Self::Forbidden(error.to_string()),
            // The messages of these two are not meant for clients.
            LfsError::WrongStore(_) | LfsError::Database(_) => {
                tracing::warn!(error = with_causes(&error), "LFS request refused");
                Self::Unavailable(
                    "Git LFS is unavailable; the router's log has the cause".to_owned(),
                )
            }
            LfsError::Refused(refusal) => refusal.into(),
            LfsError::Store(error) => error.into(),
        }
    }
}

impl From<StoreError> for GitError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::NotFound(_) => Self::NotFound,
            StoreError::Mismatch(_) | StoreError::Source(_) => {
                Self::InvalidRequest(format!("the object was not stored: {error}"))
            }
            // The store's message contains its location, which is not meant for clients.
            _ => {
                tracing::warn!(%error, "LFS store request failed");
                Self::Unavailable("the LFS store is unavailable; try again later".to_owned())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_db::scratch::ScratchDatabase;

    #[tokio::test]
    async fn invalid_statement_is_not_an_outage() {
        let scratch = ScratchDatabase::create(None).await.unwrap();
        let db = scratch.database();
        trued_db::testing::query(db, "ALTER TABLE mirrors RENAME TO away").execute().await.unwrap();
        let error = trued_db::serving::pushes::blockers(db, RepositoryId(1)).await.unwrap_err();
        assert!(matches!(database_error(RepositoryId(1), &error), GitError::Failed(_)));
        scratch.close().await;
    }
}
