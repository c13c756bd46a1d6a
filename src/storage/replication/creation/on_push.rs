//! Creates a repository on its first push or through the content API. It is placed like any new
//! repository and becomes visible once a quorum of empty replicas exists. It remains even if the
//! push fails.
//!
//! Concurrent first pushes create a single repository, because a name has only one import plan.

use super::quota::Account;
use super::{
    Agreement, Creation, CreationQuota, NoQuorum, PlacementError, WrittenReplica, require_quorum,
};
use crate::push::CreationFailure;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::time::Instant;
use trued_db::repositories::{self, Import};
use trued_db::{Database, DatabaseError, audit, fileservers, fleet_settings, storage_limits};
use trued_model::ByteSize;
use trued_model::fleet::{
    DiskState, Fileserver, ObjectFormat, RESERVED_NAME_PREFIX, is_repository_name,
};
use trued_model::id::FileserverId;
use trued_model::labels::Labels;
use trued_model::placement::{NewRepository, Placement};
use trued_model::storage_limit::GrowthRefusal;
use trued_rpc::AgentClient;

#[derive(Debug)]
pub struct RepositoryCreator {
    pub database: Database,
    pub agents: AgentClient,
    pub enabled: bool,
    /// Limits creations per user.
    pub quota: CreationQuota,
    pub placement: Arc<dyn Placement>,
}

/// An empty repository that a client of a router asks for.
#[derive(Debug, Clone, Copy)]
pub struct CreateRequest<'a> {
    pub name: &'a str,
    pub user: &'a str,
    pub object_format: ObjectFormat,
    /// Whether it counts towards [`RepositoryCreator::quota`].
    pub is_charged: bool,
    /// For the audit log.
    pub reason: &'static str,
}

/// Why a repository could not be created.
#[derive(Debug, thiserror::Error)]
pub enum CreateError {
    #[error("invalid repository name {0:?}")]
    InvalidName(String),
    /// The name ends in `.git` and would capture the clones and pushes of the name without that
    /// suffix.
    #[error("cannot create repository {0:?}: it would shadow the name without .git")]
    GitSuffix(String),
    #[error(
        "cannot create repository {0:?}: names under {RESERVED_NAME_PREFIX} are reserved for the \
         content API"
    )]
    Reserved(String),
    /// The user has reached the hourly limit.
    #[error(
        "creation limit reached (router.auto_create_per_hour = {0}): try again later, or use \
         `trued repo create`"
    )]
    QuotaExceeded(usize),
    #[error(transparent)]
    StorageLimit(GrowthRefusal),
    /// Too few fileservers have space for a replica.
    #[error("the repository cannot be created: a fileserver's disk is full; tell an operator")]
    DiskFull,
    /// Too few fileservers accepted a replica.
    #[error(
        "{available} of {replication_factor} replicas can be created, {needed} required: try again"
    )]
    TooFewReplicas { available: usize, replication_factor: u32, needed: u32 },
    /// A strict placement rule prevents it, or might.
    #[error("the repository cannot be created: {0}; tell an operator")]
    PlacementRule(PlacementError),
    #[error("{0} is being imported: try again when the import has finished")]
    ImportInProgress(String),
    #[error("cannot create the repository: the database is down")]
    Database(#[from] DatabaseError),
}

impl From<NoQuorum> for CreateError {
    fn from(error: NoQuorum) -> Self {
        Self::TooFewReplicas {
            available: error.available,
            replication_factor: error.replication_factor,
            needed: error.needed(),
        }
    }
}

impl From<PlacementError> for CreateError {
    fn from(error: PlacementError) -> Self {
        match error {
            PlacementError::NoQuorum(no_quorum) => no_quorum.into(),
            error => Self::PlacementRule(error),
        }
    }
}

impl From<CreateError> for CreationFailure {
    fn from(error: CreateError) -> Self {
        match error {
            CreateError::InvalidName(_)
            | CreateError::GitSuffix(_)
            | CreateError::Reserved(_)
            | CreateError::StorageLimit(_)
            | CreateError::QuotaExceeded(_) => Self::Rejected(error.to_string()),
            CreateError::DiskFull
            | CreateError::TooFewReplicas { .. }
            | CreateError::PlacementRule(_)
            | CreateError::ImportInProgress(_)
            | CreateError::Database(_) => Self::Unavailable(error.to_string()),
        }
    }
}

impl RepositoryCreator {
    /// Validates a name for auto-creation.
    pub fn validate_name(name: &str) -> Result<(), CreateError> {
        if name.strip_suffix(".git").is_some() {
            return Err(CreateError::GitSuffix(name.to_owned()));
        }
        if name.starts_with(RESERVED_NAME_PREFIX) {
            return Err(CreateError::Reserved(name.to_owned()));
        }
        if is_repository_name(name) {
            Ok(())
        } else {
            Err(CreateError::InvalidName(name.to_owned()))
        }
    }

    pub(super) async fn check_storage_limit(&self, name: &str) -> Result<(), CreateError> {
        let refusal = storage_limits::of_new_name(&self.database, name).await?;
        refusal.map_or(Ok(()), |refusal| Err(CreateError::StorageLimit(refusal)))
    }

    /// Creates the repository of a first push. Also succeeds if it was created concurrently.
    pub async fn create(&self, name: &str, user: &str) -> Result<(), CreateError> {
        let request = CreateRequest {
            name,
            user,
            object_format: ObjectFormat::Sha1,
            is_charged: true,
            reason: "created by first push",
        };
        self.create_new(request).await.map(drop)
    }

    /// Creates an empty repository with the default replication factor. Returns `false` if it
    /// exists. Of concurrent calls for one name, at most one returns `true`.
    pub async fn create_new(&self, request: CreateRequest<'_>) -> Result<bool, CreateError> {
        let CreateRequest { name, user, object_format, .. } = request;
        Self::validate_name(name)?;
        self.check_storage_limit(name).await?;
        let db = &self.database;
        let repository = NewRepository {
            name: name.to_owned(),
            object_format,
            replication_factor: fleet_settings::default_replication_factor(db).await?,
            bytes: ByteSize::ZERO,
            labels: Labels::default(),
            parent_id: None,
            preferred: BTreeSet::new(),
            shared_bytes: ByteSize::ZERO,
        };

        let fleet = fileservers::all(db).await?;
        let mut creation = Creation::new(repository, &*self.placement, &fleet).await?;
        let chosen = place_first(&creation)?;

        // A failure after this point counts too, because it can leave a plan and replicas behind.
        if request.is_charged {
            self.quota.charge(Account::Creations(user), Some(name), Instant::now())?;
        }
        let Some(mut import) = unless_exists(creation.begin(db, &chosen).await)? else {
            return Ok(false);
        };
        // An operator's import of an empty repository is equivalent and can be shared.
        if import.bytes > ByteSize::ZERO || import.object_format != object_format {
            return Err(CreateError::ImportInProgress(name.to_owned()));
        }

        creation.adopt(&import).await?;
        let replaced =
            creation.replace_unusable(&import, |server| self.placement.accepts_replicas(server))?;
        if let Some(fileservers) = replaced {
            let replanned = repositories::replan_import(db, import.id, &fileservers).await;
            if unless_exists(replanned)?.is_none() {
                return Ok(false);
            }
            import.fileservers = fileservers;
        }

        match unless_exists(self.create_with_fallback(&mut creation, &import, &fleet).await)? {
            Some(created) => self.finish(&creation, &import, &created, request).await,
            None => Ok(false),
        }
    }

    /// Makes the repository visible and audits its creation, unless another request already has.
    async fn finish(
        &self,
        creation: &Creation<'_>,
        import: &Import,
        created: &[WrittenReplica],
        request: CreateRequest<'_>,
    ) -> Result<bool, CreateError> {
        let db = &self.database;
        let name = import.name.as_str();
        let agreement = match Agreement::find(created, import.replication_factor) {
            Ok(agreement) => agreement,
            Err(no_quorum) => {
                // A concurrent first push may have won and already written to the replicas.
                let exists = repositories::by_name(db, name).await?.is_some();
                return if exists { Ok(false) } else { Err(no_quorum.into()) };
            }
        };

        let Agreement { checksum, replicas } = agreement;
        let event = audit::AuditEvent {
            actor: request.user,
            action: "repo.create",
            subject: name,
            reason: Some(request.reason),
            detail: serde_json::json!({
                "replicas": replicas.len(),
                "replication_factor": import.replication_factor,
            }),
        };
        let audited = db.with_audit(&event);
        let finished = repositories::finish_import(&audited, import.id, &checksum, &replicas).await;
        if unless_exists(finished)?.is_none() {
            return Ok(false);
        }

        creation.record_restriction(db, import.id).await;
        tracing::info!(
            repository.id = %import.id,
            name,
            actor = request.user,
            "repository {}",
            request.reason
        );
        Ok(true)
    }

    /// Creates the planned replicas and returns those that succeeded. If they are too few, replaces
    /// the fileservers that failed: a full disk may show only when it rejects a request, and it
    /// would reject the next push too.
    async fn create_with_fallback(
        &self,
        creation: &mut Creation<'_>,
        import: &Import,
        fleet: &[Fileserver],
    ) -> trued_db::Result<Vec<WrittenReplica>> {
        let mut created = self.create_replicas(import, &import.fileservers, fleet).await;
        if require_quorum(created.len(), import.replication_factor).is_ok() {
            return Ok(created);
        }

        let retained: Vec<_> = created.iter().map(|replica| replica.fileserver).collect();
        creation.exclude(|fileserver| {
            import.fileservers.contains(&fileserver.id) && !retained.contains(&fileserver.id)
        });
        let Ok(mut chosen) = creation.place(retained.clone()) else { return Ok(created) };
        repositories::replan_import(&self.database, import.id, &chosen).await?;
        chosen.retain(|id| !retained.contains(id));
        created.extend(self.create_replicas(import, &chosen, fleet).await);
        Ok(created)
    }

    /// Requests an empty replica from each fileserver and returns those that succeeded.
    async fn create_replicas(
        &self,
        import: &Import,
        targets: &[FileserverId],
        fleet: &[Fileserver],
    ) -> Vec<WrittenReplica> {
        let fileservers = fleet.iter().filter(|fileserver| targets.contains(&fileserver.id));
        let requests = fileservers.map(|fileserver| self.create_replica(import, fileserver));
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Logs a failure and returns `None`.
    async fn create_replica(
        &self,
        import: &Import,
        fileserver: &Fileserver,
    ) -> Option<WrittenReplica> {
        let agent = fileserver.endpoint();
        let Import { id, object_format, replication_factor, .. } = *import;
        let created =
            self.agents.create(&agent, id, &import.name, object_format, replication_factor).await;
        match created {
            Ok(response) => Some(WrittenReplica {
                fileserver: fileserver.id,
                checksum: response.checksum,
                bytes: ByteSize::ZERO,
            }),
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(
                    error,
                    fileserver.name = agent.name,
                    "cannot create an empty replica"
                );
                None
            }
        }
    }
}

/// Chooses the fileservers of a new repository, and names a full disk as the cause of a failure.
pub(super) fn place_first(creation: &Creation<'_>) -> Result<Vec<FileserverId>, CreateError> {
    creation.place(Vec::new()).map_err(|error| {
        let is_full = creation.fleet.iter().any(|server| server.disk_state == DiskState::Full);
        match error {
            PlacementError::NoQuorum(_) if is_full => CreateError::DiskFull,
            error => error.into(),
        }
    })
}

/// Returns `None` if the repository already exists or its import was finished concurrently.
fn unless_exists<T>(created: trued_db::Result<T>) -> trued_db::Result<Option<T>> {
    match created {
        Ok(created) => Ok(Some(created)),
        Err(DatabaseError::Rejected(cause)) => {
            tracing::debug!(reason = cause, "repository was created concurrently");
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests;
