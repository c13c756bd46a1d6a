//! Creates a fork: a new repository with the branches and tags of another, and exactly the objects
//! that they reach.
//!
//! The refs are read once. Agents then write the replicas under a new ID, the LFS objects are
//! copied, and one transaction makes the fork visible. A fork that fails before that is abandoned:
//! its replicas are deleted as orphans. One whose process dies waits for an admin.

mod adoption;
mod lfs;
mod refs;
mod replicas;
mod source_record;
mod spread;

pub use adoption::ForkAdoption;

use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::time::{Instant, timeout};
use trued_db::DatabaseError;
use trued_db::access::audit;
use trued_db::policy::{branch_rules, fleet_settings};
use trued_db::storage::repositories;
use trued_db::storage::repositories::forking::{
    self, ForkOutcome, Siblings, SourceDetails, WrittenFork,
};
use trued_db::topology::fileservers;
use trued_db::topology::labels::{self, LabelOwner};
use trued_db::write_gate;
use trued_model::audit::AuditAction;
use trued_model::checksum::Checksum;
use trued_model::client::Client;
use trued_model::fleet::Repository;
use trued_model::hidden_refs::HiddenRefs;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::labels::{LabelChange, Labels};
use trued_model::placement::NewRepository;
use trued_model::push::RefListing;
use trued_model::refusal::Refusal;
use trued_model::refusal::RefusalKind;
use trued_model::write_gate::{Actor, Create, Permit};
use trued_object_store::lfs::{LfsListing, LfsStore};
use trued_runtime::memory::MemoryError;
use trued_runtime::shutdown::failpoint;

use self::lfs::{CopiedObjects, LfsCopy};
use self::replicas::ForkWriter;
use super::on_push::place_first;
use super::quota::Account;
use super::{CreateError, Creation, RepositoryCreator};
use crate::push::PushCoordinator;
use crate::push::forking::{ForkSource, SourceError, find_refusal, read_source, run_hook};

/// Repeats the authorization of a fork.
pub trait ForkAccessCheck: std::fmt::Debug + Send + Sync {
    /// Checks that the client may still read the source and create the new name.
    fn verify(&self) -> BoxFuture<'_, Result<(), Refusal>>;
}

/// What to fork, and for whom. The caller has authorized the request.
#[derive(Debug, Clone)]
pub struct ForkOptions<'a> {
    pub source: RepositoryId,
    pub name: &'a str,
    /// The short name of the only branch to take, without tags. It becomes the default branch.
    pub branch: Option<&'a [u8]>,
    pub hidden_refs: &'a HiddenRefs,
    pub user: &'a str,
    /// For the audit log.
    pub reason: Option<&'a str>,
    /// Whether it counts towards [`RepositoryCreator::quota`] even if it succeeds.
    pub is_charged: bool,
    /// `None` for the fleet's default.
    pub replication_factor: Option<u32>,
    /// Added to the source's labels, which a fork inherits so that the same rules select it.
    pub labels: Labels,
    /// The store that `lfs.url` names.
    pub lfs: Option<&'a LfsStore>,
    /// Set for a Git client, and verified just before the fork becomes visible. The
    /// branch rules and the pre-receive hook must then allow the user to create every ref of the
    /// fork. A hook that reads objects does not run, so the caller must decide in its place.
    pub access_check: Option<Arc<dyn ForkAccessCheck>>,
}

/// Why a fork was not created. The messages are fit for Git users.
#[derive(Debug, thiserror::Error)]
pub enum ForkError {
    #[error("the repository to fork does not exist")]
    SourceNotFound,
    #[error("the repository to fork has no such branch")]
    NoSuchBranch,
    /// A repository or an import has the name.
    #[error("a repository with this name already exists")]
    Exists,
    #[error(transparent)]
    Create(#[from] CreateError),
    #[error(transparent)]
    Refused(#[from] Refusal),
}

impl From<DatabaseError> for ForkError {
    fn from(error: DatabaseError) -> Self {
        Self::Create(error.into())
    }
}

impl From<MemoryError> for ForkError {
    fn from(error: MemoryError) -> Self {
        Refusal::overloaded(error.to_string()).into()
    }
}

impl From<SourceError> for ForkError {
    fn from(error: SourceError) -> Self {
        match error {
            SourceError::NotFound => Self::SourceNotFound,
            SourceError::Refused(refusal) => refusal.into(),
            SourceError::Database(error) => error.into(),
        }
    }
}

/// A fork that has an ID and is not visible yet.
struct PendingFork<'a> {
    id: RepositoryId,
    creator: &'a RepositoryCreator,
    coordinator: &'a PushCoordinator,
    options: &'a ForkOptions<'a>,
    client: Client,
    source: ForkSource,
    details: SourceDetails,
    /// Empty for a fork of all branches.
    branch: String,
    refs: RefListing,
    permit: Permit<Create>,
    /// What every replica must have.
    checksum: Checksum,
    siblings: Siblings,
    /// Whether it was placed without regard to where its objects are.
    is_spread: bool,
}

impl RepositoryCreator {
    /// Creates a fork. The first of a large repository can take minutes. If the future is dropped,
    /// the fork is complete or absent, and an admin has to adopt or abandon what it leaves.
    pub async fn fork(
        &self,
        coordinator: &Arc<PushCoordinator>,
        options: ForkOptions<'_>,
    ) -> Result<Repository, ForkError> {
        self.run_fork(coordinator, &options).await
    }

    async fn run_fork(
        &self,
        coordinator: &PushCoordinator,
        options: &ForkOptions<'_>,
    ) -> Result<Repository, ForkError> {
        let db = &self.database;
        // An admin's fork is no restore either, so it waits for one like a client's.
        let permit =
            write_gate::permit_name(db, Create::New, Actor::Client, options.name, None).await??;
        let client = Client::new(options.user, Client::default().address);
        let selection = refs::selection(options.branch, options.hidden_refs)?;
        let source = read_source(coordinator, options.source, &client, &selection).await?;
        let refs = refs::select(&source.listing, options.branch, options.hidden_refs)?;
        let branch = String::from_utf8_lossy(options.branch.unwrap_or_default()).into_owned();
        let details = forking::source_details(db, options.source, &branch).await?;
        let details = details.ok_or(ForkError::SourceNotFound)?;

        let checksum = refs.checksum(&coordinator.checksum_key, source.repository.object_format);
        let siblings = forking::siblings(db, options.source, &checksum).await?;

        let mut repository = self.describe_fork(options, &source).await?;
        // Nothing was transferred to a fileserver that has the source.
        let holders = &repository.preferred;
        let copies = siblings.copies.iter().filter(|&on| !holders.contains(on)).count();
        repository.preferred.extend(siblings.twins.keys());
        let is_spread = spread::is_due(
            details.relatives,
            siblings.count,
            copies,
            repository.replication_factor,
            repository.bytes,
        );
        if is_spread {
            repository.preferred.clear();
        }
        let fleet = fileservers::all(db).await?;
        let creation = Creation::new(repository, &*self.placement, &fleet).await;
        let mut creation = creation.map_err(CreateError::from)?;
        if creation.rules.iter().any(|rule| rule.is_strict) {
            source_record::check(self, options.source, &fleet).await?;
        }
        let chosen = place_first(&creation)?;

        // A failure after this point counts too, because it can leave a plan and replicas behind.
        if options.is_charged {
            self.quota.charge(Account::Creations(options.user), None, Instant::now())?;
        } else if options.access_check.is_some() {
            self.quota.check(Account::RefusedForks(options.user), Instant::now())?;
        }
        let id = forking::begin(db, options.source, source.version, &creation.repository, &chosen)
            .await?;
        let id = id.ok_or(ForkError::Exists)?;
        failpoint("fork.planned");

        let creator = self;
        let fork = PendingFork {
            id,
            creator,
            coordinator,
            options,
            client,
            source,
            details,
            branch,
            refs,
            permit,
            checksum,
            siblings,
            is_spread,
        };
        let work = self.while_renewing(id, fork.complete(&mut creation, chosen));
        let timed_out = |_| Err(Refusal::held("the fork timed out").into());
        let created = match timeout(forking::TIMEOUT, work).await.unwrap_or_else(timed_out) {
            Ok(created) => created,
            Err(error) => return fork.abandon(error).await,
        };

        creation.record_restriction(db, id).await;
        if options.access_check.is_some() && !creation.repository.labels.is_empty() {
            self.wait_for_record(id).await;
        }
        tracing::info!(
            repository.id = %id,
            name = options.name,
            source = %options.source,
            actor = options.user,
            "repository forked"
        );
        Ok(created)
    }

    async fn describe_fork(
        &self,
        options: &ForkOptions<'_>,
        source: &ForkSource,
    ) -> Result<NewRepository, ForkError> {
        let db = &self.database;
        let replication_factor = match options.replication_factor {
            Some(requested) => requested,
            None => fleet_settings::default_replication_factor(db).await?,
        };
        let id = options.source.0;
        let inherited = labels::of(db, LabelOwner::Repository, vec![id]).await?.remove(&id);
        let change = LabelChange { set: options.labels.clone(), ..LabelChange::default() };
        let labels = options
            .labels
            .check()
            .and_then(|()| change.apply(&inherited.unwrap_or_default()))
            .map_err(|error| {
                ForkError::Refused(Refusal::invalid(format!("cannot label the fork: {error}")))
            })?;
        Ok(NewRepository {
            name: options.name.to_owned(),
            object_format: source.repository.object_format,
            replication_factor,
            bytes: source.repository.bytes,
            labels,
            parent_id: Some(options.source),
            preferred: source.holders.iter().map(|holder| holder.id).collect(),
            shared_bytes: source.repository.bytes,
        })
    }
}

impl PendingFork<'_> {
    async fn complete(
        &self,
        creation: &mut Creation<'_>,
        chosen: Vec<FileserverId>,
    ) -> Result<Repository, ForkError> {
        if let Err(error) = self.check_refs(&creation.repository.labels).await {
            // No fileserver has anything to clean up.
            repositories::replan_import(&self.creator.database, self.id, &[]).await?;
            return Err(error);
        }

        let result = self.write_and_finish(creation, chosen).await;
        // An outage must not use up the limit of a platform that retries.
        let is_refused = matches!(
            result,
            Err(ForkError::Refused(Refusal {
                kind: RefusalKind::Forbidden | RefusalKind::Invalid,
                ..
            }) | ForkError::Exists
                | ForkError::SourceNotFound)
        );
        if is_refused && !self.options.is_charged {
            // It fails only if the account is already at its limit.
            let account = Account::RefusedForks(self.options.user);
            let _ = self.creator.quota.charge(account, None, Instant::now());
        }
        result
    }

    async fn write_and_finish(
        &self,
        creation: &mut Creation<'_>,
        chosen: Vec<FileserverId>,
    ) -> Result<Repository, ForkError> {
        let db = &self.creator.database;
        let options = self.options;
        let replication_factor = creation.repository.replication_factor;
        let mut writer = ForkWriter::new(self, creation.identity(self.id))?;
        let mut written = creation.write_replicas(db, self.id, chosen, &mut writer).await?;
        let replicas = writer.agreeing(&written)?;
        failpoint("fork.written");
        // After the replicas, because the purge of an orphan is what deletes leftover LFS objects.
        let copied = if self.details.has_lfs_objects {
            let copy = LfsCopy {
                creator: self.creator,
                memory: &self.coordinator.memory,
                client: &self.client,
                store: options.lfs,
                source: options.source,
                fork: self.id,
                existing: &LfsListing::default(),
            };
            copy.run(&replicas, creation.fleet).await?
        } else {
            CopiedObjects::default()
        };
        written.drop_drained(db).await?;
        let replicas = writer.agreeing(&written)?;
        if let Some(check) = &options.access_check {
            check.verify().await?;
        }

        let event = audit::AuditEvent {
            actor: options.user,
            action: AuditAction::RepoFork,
            subject: options.name,
            reason: options.reason,
            detail: serde_json::json!({
                "source": self.source.repository.name,
                "source_id": options.source,
                "branch": options.branch.map(|_| &self.branch),
                "labels": creation.repository.labels,
                "replicas": replicas.len(),
                "replication_factor": replication_factor,
            }),
        };
        let written = WrittenFork {
            id: self.id,
            permit: &self.permit,
            source: options.source,
            source_version: self.source.version,
            branch: &self.branch,
            checksum: self.checksum,
            replicas: &replicas,
            lfs_oids: &copied.oids,
            is_lfs_replicated: copied.is_replicated,
        };
        match forking::finish(&db.with_audit(&event), &written).await? {
            ForkOutcome::Created(created) => {
                copied.record_missed(db, self.id).await;
                super::record_ref_count(db, &created, self.refs.refs.len()).await;
                Ok(*created)
            }
            ForkOutcome::NameTaken => Err(ForkError::Exists),
            ForkOutcome::SourceRemoved => Err(ForkError::SourceNotFound),
            ForkOutcome::SourceChanged => {
                let reason = "objects of the source were purged or lost during the fork: try again";
                Err(ForkError::Refused(Refusal::unavailable(reason.to_owned())))
            }
        }
    }

    /// Refuses refs that a Git client could not push, so that a fork is no way around the rules or
    /// the hook.
    async fn check_refs(&self, labels: &Labels) -> Result<(), ForkError> {
        let options = self.options;
        if options.access_check.is_none() {
            return Ok(());
        }
        let rules = branch_rules::current(&self.creator.database).await?;
        let rules = rules.select(options.name, labels);
        let refusal = find_refusal(&self.refs, &rules, options.user).await;
        if let Some(reason) = refusal {
            return Err(ForkError::Refused(Refusal::forbidden(reason)));
        }
        // The hook is told only the name and the ID.
        let name = options.name.to_owned();
        let fork = Repository { id: self.id, name, ..self.source.repository.clone() };
        Ok(run_hook(self.coordinator, &fork, &self.client, &self.refs).await?)
    }

    /// Cleans up after `error` and returns it, unless the fork turns out to have finished: the
    /// outcome of a commit that returned an error is unknown.
    async fn abandon(&self, error: ForkError) -> Result<Repository, ForkError> {
        let db = &self.creator.database;
        if !forking::abandon(db, self.id).await? {
            // The timeout may have interrupted the wait that follows the commit.
            trued_db::route_leases::wait_for_outdated(db, self.id).await;
            if let Some(created) = repositories::by_id(db, self.id).await? {
                return Ok(created);
            }
        }
        if self.details.has_lfs_objects
            && let Some(store) = self.options.lfs
            && let Err(cause) = store.delete_repository(self.id).await
        {
            tracing::warn!(error = %cause, "cannot delete the LFS objects of an abandoned fork");
        }
        // A creation that wins the name during the last transaction violates a constraint.
        let is_taken = matches!(error, ForkError::Create(CreateError::Database(_)))
            && repositories::by_name(db, self.options.name).await?.is_some();
        Err(if is_taken { ForkError::Exists } else { error })
    }
}

#[cfg(test)]
mod tests;
