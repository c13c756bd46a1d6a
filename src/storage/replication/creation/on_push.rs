//! Creates an empty repository for a Git user, on its first push or through the content API. It
//! remains even if the push fails.

use super::import::ImportError;
use super::quota::Account;
use super::{Creation, NoQuorum, PlacementError, RepositoryCreator, Upload};
use crate::push::Refusal;
use std::collections::BTreeSet;
use tokio::time::Instant;
use trued_db::DatabaseError;
use trued_db::access::audit::AuditEvent;
use trued_db::policy::{fleet_settings, storage_limits};
use trued_db::reconcile::recovery_hold;
use trued_db::topology::fileservers;
use trued_model::ByteSize;
use trued_model::audit::AuditAction;
use trued_model::fleet::{DiskState, ObjectFormat, RESERVED_NAME_PREFIX, is_repository_name};
use trued_model::id::FileserverId;
use trued_model::labels::Labels;
use trued_model::placement::NewRepository;
use trued_model::recovery_hold::RecoveryHold;
use trued_model::storage_limit::GrowthRefusal;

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
    #[error("the repository cannot be created while the fleet is being recovered: try again later")]
    Recovering,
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

impl From<CreateError> for Refusal {
    fn from(error: CreateError) -> Self {
        match error {
            CreateError::InvalidName(_)
            | CreateError::GitSuffix(_)
            | CreateError::Reserved(_)
            | CreateError::StorageLimit(_)
            | CreateError::QuotaExceeded(_) => Self::forbidden(error.to_string()),
            CreateError::PlacementRule(_)
            | CreateError::ImportInProgress(_)
            | CreateError::Recovering => Self::held(error.to_string()),
            CreateError::DiskFull
            | CreateError::TooFewReplicas { .. }
            | CreateError::Database(_) => Self::unavailable(error.to_string()),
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

    /// Fails if a recovery or a storage limit keeps Git users from creating `name`.
    pub(super) async fn check_may_create(&self, name: &str) -> Result<(), CreateError> {
        match recovery_hold::current(&self.database).await? {
            Some(RecoveryHold::Policy | RecoveryHold::Restore) => {
                return Err(CreateError::Recovering);
            }
            Some(RecoveryHold::Review) | None => {}
        }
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
        self.check_may_create(name).await?;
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
        let creation = Creation::new(repository, &*self.placement, &fleet).await?;
        let chosen = place_first(&creation)?;

        // A failure after this point counts too, because it can leave a plan and replicas behind.
        if request.is_charged {
            self.quota.charge(Account::Creations(user), Some(name), Instant::now())?;
        }
        let import = match self.begin_import(&creation, &chosen).await {
            Ok(import) => import,
            Err(error) => return unless_exists(name, error),
        };
        // An operator's import of an empty repository is equivalent and can be shared.
        if import.bytes > ByteSize::ZERO {
            return Err(CreateError::ImportInProgress(name.to_owned()));
        }

        let event = AuditEvent {
            actor: user,
            action: AuditAction::RepoCreate,
            subject: name,
            reason: Some(request.reason),
            detail: serde_json::json!({}),
        };
        match self.complete_import(creation, &import, Upload::empty(), event).await {
            Ok(_) => Ok(true),
            Err(error) => unless_exists(name, error),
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

/// Returns `false` if the repository exists, and otherwise what a Git user may see of the error.
fn unless_exists(name: &str, error: ImportError) -> Result<bool, CreateError> {
    match error {
        ImportError::Exists => Ok(false),
        ImportError::OtherFormat(_)
        | ImportError::Interrupted(_)
        | ImportError::Database(DatabaseError::Rejected(_)) => {
            Err(CreateError::ImportInProgress(name.to_owned()))
        }
        ImportError::Placement(error) => Err(error.into()),
        ImportError::TooFewReplicas(shortfall) => Err(shortfall.no_quorum.into()),
        ImportError::Database(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests;
