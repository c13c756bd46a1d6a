//! Creates a repository from an [`Upload`]: for an import, a restore, a mirror, a first push or an
//! empty repository.
//!
//! A name has only one unfinished import. Concurrent requests therefore create a single repository,
//! and a repeated request keeps the replicas that an earlier one has published.

mod upload;

pub use upload::Upload;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;
use trued_db::DatabaseError;
use trued_db::access::audit::AuditEvent;
use trued_db::storage::repositories::{self, Import};
use trued_model::fleet::{ObjectFormat, Repository};
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::wire::RpcErrorCode;
use trued_model::write_gate::{Create, Permit};
use trued_runtime::shutdown::failpoint;

use self::upload::UploadWriter;
use super::replicas::{Agreement, NewReplicas};
use super::{Creation, NoQuorum, PlacementError, RepositoryCreator};

/// A finished import.
#[derive(Debug)]
pub struct Imported {
    pub repository: Repository,
    /// Why each fileserver, by name, has no replica. Not fit for Git users.
    pub causes: BTreeMap<String, String>,
}

/// Why an import created no repository.
#[derive(Debug)]
pub enum ImportError {
    Exists,
    /// The unfinished import of the name has this other object format.
    OtherFormat(ObjectFormat),
    Placement(PlacementError),
    /// The client's stream failed.
    Interrupted(std::io::Error),
    TooFewReplicas(Box<Shortfall>),
    Database(DatabaseError),
}

/// Fewer agents than a quorum have written their replica.
#[derive(Debug)]
pub struct Shortfall {
    pub no_quorum: NoQuorum,
    /// Why each fileserver, by name, has no replica. Not fit for Git users.
    pub causes: BTreeMap<String, String>,
    /// The fileservers that the next request should not fall back on.
    pub failed: BTreeSet<FileserverId>,
    pub remedy: Remedy,
}

/// What overcomes a [`Shortfall`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remedy {
    /// The next request gets other fileservers or another ID.
    RepeatNow,
    RepeatLater,
    FreeSpace,
    FixContent,
    /// A quorum has other content under this ID. It may be a repository that a restored database
    /// has lost, so only an operator may abandon it.
    Abandon(RepositoryId),
}

impl From<PlacementError> for ImportError {
    fn from(error: PlacementError) -> Self {
        Self::Placement(error)
    }
}

impl From<DatabaseError> for ImportError {
    fn from(error: DatabaseError) -> Self {
        Self::Database(error)
    }
}

impl RepositoryCreator {
    /// Records an import on the `chosen` fileservers, or returns the unfinished one of the name.
    pub async fn begin_import(
        &self,
        permit: &Permit<Create>,
        creation: &Creation<'_>,
        chosen: &[FileserverId],
    ) -> Result<Import, ImportError> {
        let repository = &creation.repository;
        let former_id = creation.record.map(|record| record.repository);
        match repositories::begin_import(&self.database, permit, repository, chosen, former_id)
            .await
        {
            Ok(import) if import.object_format == repository.object_format => Ok(import),
            Ok(other) => Err(ImportError::OtherFormat(other.object_format)),
            Err(error) => Err(self.unless_exists(&repository.name, error.into()).await),
        }
    }

    /// Writes the replicas, makes the repository visible, and audits it with `event`, whose detail
    /// must be an object. If the future is dropped, the repository is complete or absent.
    pub async fn complete_import(
        &self,
        creation: Creation<'_>,
        import: &Import,
        upload: Upload,
        event: AuditEvent<'_>,
    ) -> Result<Imported, ImportError> {
        let work = self.write_and_finish(creation, import, upload, event);
        match self.while_renewing(import.id, work).await {
            Ok(created) => Ok(created),
            Err(error) => Err(self.unless_exists(&import.name, error).await),
        }
    }

    /// A concurrent request that creates the repository can make any step fail.
    async fn unless_exists(&self, name: &str, error: ImportError) -> ImportError {
        match repositories::by_name(&self.database, name).await {
            Ok(Some(_)) => ImportError::Exists,
            Ok(None) | Err(_) => error,
        }
    }

    async fn write_and_finish(
        &self,
        mut creation: Creation<'_>,
        import: &Import,
        upload: Upload,
        mut event: AuditEvent<'_>,
    ) -> Result<Imported, ImportError> {
        let db = &self.database;
        let id = import.id;
        creation.adopt(import).await?;
        let replaced = creation.replace_unusable(import)?;
        if let Some(fileservers) = &replaced {
            repositories::replan_import(db, id, fileservers).await?;
        }
        let chosen = replaced.unwrap_or_else(|| import.fileservers.clone());
        failpoint("import.planned");

        let is_empty = upload.is_empty();
        let refs = upload.count_refs();
        let mut writer = UploadWriter::new(&self.agents, creation.identity(id), upload);
        let mut replicas = creation.write_replicas(db, id, chosen, &mut writer).await?;
        failpoint("import.written");
        replicas.drop_drained(db).await?;
        let Agreement { checksum, sizes } = match replicas.agreement() {
            Ok(agreement) => agreement,
            Err(no_quorum) => {
                let remedy = self.clear_the_way(id, &replicas, no_quorum.needed() as usize).await?;
                let failed = creation.failed;
                let shortfall = Shortfall { no_quorum, causes: replicas.causes, failed, remedy };
                return Err(ImportError::TooFewReplicas(Box::new(shortfall)));
            }
        };

        event.detail["replicas"] = json!(sizes.len());
        event.detail["replication_factor"] = json!(import.replication_factor);
        if !import.labels.is_empty() {
            event.detail["labels"] = json!(import.labels);
        }
        let audited = db.with_audit(&event);
        let created = match creation.record {
            Some(record) => {
                repositories::finish_restore(&audited, id, &checksum, &sizes, record).await?
            }
            None => repositories::finish_import(&audited, id, &checksum, &sizes).await?,
        };

        super::record_ref_count(db, &created, refs).await;

        // The rules may have changed during an upload. They then move the replicas that they
        // forbid. Without a restriction, strict rules allow no copy until they can be evaluated.
        creation.repository.bytes = created.bytes;
        if is_empty || creation.evaluate_rules().await.is_ok() {
            creation.record_restriction(db, id).await;
        }
        tracing::info!(
            repository.id = %id,
            name = import.name,
            actor = event.actor,
            "repository created"
        );
        Ok(Imported { repository: created, causes: replicas.causes })
    }

    /// Abandons an import that is not worth resuming, and returns what is left to do.
    async fn clear_the_way(
        &self,
        id: RepositoryId,
        replicas: &NewReplicas,
        quorum: usize,
    ) -> trued_db::Result<Remedy> {
        let conflicts = replicas.count_rejections(RpcErrorCode::Exists);
        if conflicts >= quorum || replicas.count_rejections(RpcErrorCode::DatabaseBehind) > 0 {
            Ok(Remedy::Abandon(id))
        } else if conflicts > 0 {
            // The source changed after an earlier request had published some replicas.
            repositories::abandon_import(&self.database, id).await?;
            Ok(Remedy::RepeatNow)
        } else if replicas.count_rejections(RpcErrorCode::BadRequest) >= quorum {
            repositories::abandon_import(&self.database, id).await?;
            Ok(Remedy::FixContent)
        } else if replicas.is_replanned {
            Ok(Remedy::RepeatNow)
        } else if replicas.count_rejections(RpcErrorCode::DiskFull) > 0 {
            Ok(Remedy::FreeSpace)
        } else {
            Ok(Remedy::RepeatLater)
        }
    }
}
