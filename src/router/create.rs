//! Creates a repository on its first push, if enabled. It is placed like any new repository and
//! becomes visible once a quorum of empty replicas exists. It remains even if the push fails.
//!
//! Concurrent first pushes create a single repository, because a name has only one import plan.

mod quota;

pub use quota::CreationQuota;

use futures::future::join_all;
use std::sync::Arc;
use tokio::time::Instant;
use trued_db::repositories::{self, Import};
use trued_db::{Database, DatabaseError, audit, fileservers, fleet_settings};
use trued_model::checksum::Checksum;
use trued_model::fleet::{DiskState, Fileserver, ObjectFormat, is_repository_name, quorum};
use trued_model::id::FileserverId;
use trued_model::rng::Rng;
use trued_planner::placement;
use trued_planner::view::FleetView;
use trued_replication::push::CreationFailure;
use trued_rpc::AgentClient;

/// Creates repositories on first push.
#[derive(Debug)]
pub struct RepositoryCreator {
    /// The metadata database.
    pub database: Database,
    /// Agent client for creating the replicas.
    pub agents: AgentClient,
    /// Whether auto-creation is enabled.
    pub enabled: bool,
    /// Limits creations per user.
    pub quota: CreationQuota,
    /// Maximum disk utilization for new replicas, in percent.
    pub max_utilization: i64,
    /// Source of placement seeds.
    pub rng: Arc<Rng>,
}

/// Why a repository could not be created.
#[derive(Debug, thiserror::Error)]
pub enum CreateError {
    /// The name is invalid.
    #[error("invalid repository name {0:?}")]
    InvalidName(String),
    /// The name ends in `.git` and would capture the clones and pushes of the name without that
    /// suffix.
    #[error("cannot create repository {0:?}: it would shadow the name without .git")]
    GitSuffix(String),
    /// The user has reached the hourly limit.
    #[error(
        "creation limit reached (router.auto_create_per_hour = {0}): try again later, or use \
         `trued repo create`"
    )]
    QuotaExceeded(usize),
    /// Too few fileservers have space for a replica.
    #[error("the repository cannot be created: a fileserver's disk is full; tell an operator")]
    DiskFull,
    /// Too few fileservers accepted a replica.
    #[error(
        "{available} of {replication_factor} replicas can be created, {needed} required: try again"
    )]
    TooFewReplicas {
        /// Number of replicas available.
        available: usize,
        /// The replication factor.
        replication_factor: u32,
        /// The write quorum.
        needed: u32,
    },
    /// An import with this name is in progress.
    #[error("{0} is being imported: try again when the import has finished")]
    ImportInProgress(String),
    /// A database operation failed.
    #[error("cannot create the repository: the database is down")]
    Database(#[from] DatabaseError),
}

impl From<CreateError> for CreationFailure {
    fn from(error: CreateError) -> Self {
        match error {
            CreateError::InvalidName(_)
            | CreateError::GitSuffix(_)
            | CreateError::QuotaExceeded(_) => Self::Rejected(error.to_string()),
            CreateError::DiskFull
            | CreateError::TooFewReplicas { .. }
            | CreateError::ImportInProgress(_)
            | CreateError::Database(_) => Self::Unavailable(error.to_string()),
        }
    }
}

impl RepositoryCreator {
    /// Validates a name for auto-creation.
    ///
    /// # Errors
    /// [`CreateError::InvalidName`] or [`CreateError::GitSuffix`].
    pub fn validate_name(name: &str) -> Result<(), CreateError> {
        if name.strip_suffix(".git").is_some() {
            return Err(CreateError::GitSuffix(name.to_owned()));
        }
        if is_repository_name(name) {
            Ok(())
        } else {
            Err(CreateError::InvalidName(name.to_owned()))
        }
    }

    /// Creates an empty repository with the default replication factor. Also succeeds if it was
    /// created concurrently.
    ///
    /// # Errors
    /// See [`CreateError`].
    pub async fn create(&self, name: &str, user: &str) -> Result<(), CreateError> {
        Self::validate_name(name)?;
        let replication_factor = fleet_settings::default_replication_factor(&self.database).await?;
        let fleet = fileservers::all(&self.database).await?;
        let chosen = self.place_replicas(&fleet, Vec::new(), replication_factor);
        require_quorum(chosen.len(), replication_factor).map_err(|too_few| {
            let is_full = fleet.iter().any(|server| server.disk_state == DiskState::Full);
            if is_full { CreateError::DiskFull } else { too_few }
        })?;
        // A failure after this point counts too, because it can leave a plan and replicas behind.
        self.quota.charge(user, name, Instant::now())?;
        let format = ObjectFormat::Sha1;
        let plan =
            repositories::plan_import(&self.database, name, format, replication_factor, 0, &chosen)
                .await;
        let Some(mut import) = unless_exists(plan)? else { return Ok(()) };
        // An operator's import of an empty repository is equivalent and can be shared.
        if import.bytes > 0 || import.object_format != format {
            return Err(CreateError::ImportInProgress(name.to_owned()));
        }
        if unless_exists(self.replan_if_stale(&mut import, &fleet).await)?.is_none() {
            return Ok(());
        }
        let Some(created) = unless_exists(self.create_with_fallback(&import, &fleet).await)? else {
            return Ok(());
        };
        if let Err(error) = require_quorum(created.len(), import.replication_factor) {
            // A concurrent first push may have won and already written to the replicas.
            let exists = repositories::by_name(&self.database, name).await?.is_some();
            return if exists { Ok(()) } else { Err(error) };
        }
        // All empty replicas have the same checksum.
        let Some(checksum) = created.first().map(|(_, checksum)| *checksum) else { return Ok(()) };
        let matching: Vec<_> = created
            .iter()
            .filter(|(_, other)| *other == checksum)
            .map(|(id, _)| (*id, 0))
            .collect();
        require_quorum(matching.len(), import.replication_factor)?;
        let finished =
            repositories::finish_import(&self.database, import.id, &checksum, &matching).await;
        if unless_exists(finished)?.is_some() {
            let detail = serde_json::json!({ "replicas": matching.len(), "replication_factor": import.replication_factor });
            let (action, reason) = ("repo.create", Some("created by first push"));
            let event = audit::AuditEvent { actor: user, action, subject: name, reason, detail };
            audit::append(&self.database, &event).await?;
            tracing::info!(repository.id = %import.id, name, actor = user, "repository created by first push");
        }
        Ok(())
    }

    /// Extends an existing selection of fileservers up to the replication factor.
    fn place_replicas<'a>(
        &self,
        eligible: impl IntoIterator<Item = &'a Fileserver>,
        retained: Vec<FileserverId>,
        replication_factor: u32,
    ) -> Vec<FileserverId> {
        let view = FleetView {
            fileservers: eligible
                .into_iter()
                .map(|fileserver| (fileserver.id, fileserver.clone()))
                .collect(),
            max_utilization: self.max_utilization,
            ..FleetView::default()
        };
        placement::complete_placement(&view, retained, replication_factor, 0, self.rng.next())
    }

    /// Replans an earlier unfinished creation if any of its fileservers no longer accepts replicas.
    async fn replan_if_stale(
        &self,
        import: &mut Import,
        fleet: &[Fileserver],
    ) -> trued_db::Result<()> {
        let accepts = |id: &FileserverId| {
            fleet
                .iter()
                .any(|fileserver| fileserver.id == *id && placement::accepts_replicas(fileserver))
        };
        if import.fileservers.iter().all(accepts) {
            return Ok(());
        }
        import.fileservers = self.place_replicas(fleet, Vec::new(), import.replication_factor);
        repositories::replan_import(&self.database, import.id, &import.fileservers).await
    }

    /// Creates the planned replicas and returns those that succeeded. If they are too few, replaces
    /// the fileservers that failed: a full disk may show only when it rejects a request, and it
    /// would reject the next push too.
    async fn create_with_fallback(
        &self,
        import: &Import,
        fleet: &[Fileserver],
    ) -> trued_db::Result<Vec<(FileserverId, Checksum)>> {
        let mut created = self.create_replicas(import, &import.fileservers, fleet).await;
        if require_quorum(created.len(), import.replication_factor).is_ok() {
            return Ok(created);
        }
        let retained: Vec<_> = created.iter().map(|(id, _)| *id).collect();
        let eligible = fleet.iter().filter(|fileserver| {
            !import.fileservers.contains(&fileserver.id) || retained.contains(&fileserver.id)
        });
        let placement = self.place_replicas(eligible, retained.clone(), import.replication_factor);
        if require_quorum(placement.len(), import.replication_factor).is_err() {
            return Ok(created);
        }
        repositories::replan_import(&self.database, import.id, &placement).await?;
        let others: Vec<_> = placement.into_iter().filter(|id| !retained.contains(id)).collect();
        created.extend(self.create_replicas(import, &others, fleet).await);
        Ok(created)
    }

    /// Requests an empty replica from each fileserver and returns those that succeeded.
    async fn create_replicas(
        &self,
        import: &Import,
        targets: &[FileserverId],
        fleet: &[Fileserver],
    ) -> Vec<(FileserverId, Checksum)> {
        let requests =
            fleet.iter().filter(|server| targets.contains(&server.id)).map(async |server| {
                let to = server.endpoint();
                match self
                    .agents
                    .create(
                        &to,
                        import.id,
                        &import.name,
                        import.object_format,
                        import.replication_factor,
                    )
                    .await
                {
                    Ok(response) => Some((server.id, response.checksum)),
                    Err(error) => {
                        let error = &error as &dyn std::error::Error;
                        tracing::warn!(
                            error,
                            fileserver.name = to.name,
                            "cannot create an empty replica"
                        );
                        None
                    }
                }
            });
        join_all(requests).await.into_iter().flatten().collect()
    }
}

fn require_quorum(available: usize, replication_factor: u32) -> Result<(), CreateError> {
    let needed = quorum(replication_factor);
    if available < needed as usize {
        Err(CreateError::TooFewReplicas { available, replication_factor, needed })
    } else {
        Ok(())
    }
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
