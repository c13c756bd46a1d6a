//! Dependencies shared by all admin operations.

use super::sampler::MetricsSampler;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use tokio_util::sync::CancellationToken;
use trued_db::Database;
use trued_goals::library::GoalEntry;
use trued_goals::overrides::GoalOverride;
use trued_goals::session::GoalEvaluator;
use trued_model::Timestamp;
use trued_model::checksum::ChecksumKey;
use trued_model::fleet::Fileserver;
use trued_model::goal::GoalEvent;
use trued_model::id::RepositoryId;
use trued_model::key::PublicKey;
use trued_model::push::{RefListing, RefUpdateError, UndoError, UndoOrder, UndoPlan};
use trued_model::wire::push::{RefCommand, RefName};
use trued_object_store::lfs::LfsStore;
use trued_planner::RepairRegistry;
use trued_queue::{Outbox, TransportStatus};

/// Signs a grant that lets a client key import a repository on a fileserver until a given time.
pub type SignImportHook =
    dyn Fn(RepositoryId, &Fileserver, PublicKey, Timestamp) -> String + Send + Sync;

/// Triggers an immediate evaluation of the named goals.
pub type EvaluateHook = dyn Fn(&[String]) + Send + Sync;

/// Reloads the goal files.
pub type ReloadGoalsHook = dyn Fn() -> BoxFuture<'static, ()> + Send + Sync;

/// Returns the path of a repository on a fileserver.
pub type ReplicaPathHook = dyn Fn(&Fileserver, RepositoryId) -> String + Send + Sync;

/// Each ref's name and rejection reason in request order, or an error for the whole request.
pub type RefUpdateResults = Result<Vec<(RefName, Option<String>)>, RefUpdateError>;

/// Updates refs as the named operator if they have their expected old values. The flag makes the
/// update atomic.
pub type UpdateRefsHook = dyn Fn(RepositoryId, String, Vec<RefCommand>, bool) -> BoxFuture<'static, RefUpdateResults>
    + Send
    + Sync;

/// Points a repository's HEAD at a branch. Takes the operator's name and the branch's full name.
pub type SetHeadHook = dyn Fn(RepositoryId, String, String) -> BoxFuture<'static, Result<(), RefUpdateError>>
    + Send
    + Sync;

/// Reverts a push.
pub type UndoHook = dyn Fn(RepositoryId, UndoOrder) -> BoxFuture<'static, Result<UndoPlan, UndoError>>
    + Send
    + Sync;

/// Returns whether each update from an old to a new object ID was forced, as far as is known.
pub type FindForcedHook = dyn Fn(RepositoryId, Vec<(String, String)>) -> BoxFuture<'static, Vec<Option<bool>>>
    + Send
    + Sync;

/// Delivers a repository's pending removal markers, best effort.
pub type DeliverMarkersHook = dyn Fn(RepositoryId) -> BoxFuture<'static, ()> + Send + Sync;

/// Returns whether a repository has no refs.
pub type IsEmptyHook =
    dyn Fn(RepositoryId) -> BoxFuture<'static, Result<bool, RefUpdateError>> + Send + Sync;

/// Populates an empty repository as the named operator, with refs and a pack of their objects.
pub type PopulateHook = dyn Fn(
        RepositoryId,
        String,
        RefListing,
        BoxStream<'static, std::io::Result<Bytes>>,
    ) -> BoxFuture<'static, Result<(), RefUpdateError>>
    + Send
    + Sync;

/// Operations that are injected because this crate must not perform them directly.
#[derive(Clone)]
pub struct AdminHooks {
    /// Signs a grant that lets a client key import a repository on a fileserver until a given time.
    pub sign_import: Arc<SignImportHook>,
    /// Triggers an immediate evaluation of the named goals.
    pub evaluate: Arc<EvaluateHook>,
    /// Reports an event after its change is committed. Controllers also derive most events from
    /// the audit log, about a second later.
    pub raise: Arc<dyn Fn(GoalEvent) + Send + Sync>,
    /// Returns a repository's path on a fileserver. The path is relative until the agent has
    /// reported its storage root.
    pub replica_path: Arc<ReplicaPathHook>,
    /// Updates refs through a quorum vote.
    pub update_refs: Arc<UpdateRefsHook>,
    /// Updates HEAD through a quorum vote.
    pub set_head: Arc<SetHeadHook>,
    /// Reverts a push through a quorum vote.
    pub undo: Arc<UndoHook>,
    /// Classifies ref updates on one replica.
    pub find_forced: Arc<FindForcedHook>,
    /// Records a removal or undelete on the fileservers. The controller retries failures.
    pub deliver_markers: Arc<DeliverMarkersHook>,
    /// Returns whether a repository is empty and can be populated.
    pub is_empty: Arc<IsEmptyHook>,
    /// Populates an empty repository through a quorum vote.
    pub populate: Arc<PopulateHook>,
    /// Returns the currently loaded goals, without overrides.
    pub goals: Arc<dyn Fn() -> Vec<GoalEntry> + Send + Sync>,
    /// Reloads the goal files now instead of at the next poll.
    pub reload_goals: Arc<ReloadGoalsHook>,
}

/// Limits from the repair files and the configuration, without run-time overrides.
#[derive(Debug, Clone, Default)]
pub struct ConfiguredLimits {
    /// Current repair definitions.
    pub repairs: RepairRegistry,
    /// Maximum number of concurrent attempts in the fleet.
    pub in_flight: u32,
}

/// Dependencies of the admin operations. Cheap to clone.
#[derive(Clone)]
pub struct Admin {
    /// The fleet database.
    pub db: Database,
    /// Runs goal queries.
    pub source: GoalEvaluator,
    /// Limits from the repair files and the configuration, without run-time overrides.
    pub limits: ConfiguredLimits,
    /// Goal overrides from the configuration.
    pub config_overrides: Arc<Vec<GoalOverride>>,
    /// Injected operations.
    pub hooks: AdminHooks,
    /// Fleet ID.
    pub fleet: String,
    /// ID of the controller that serves this API.
    pub component_id: String,
    /// The fleet's checksum key, included in agent credentials.
    pub checksum_key: ChecksumKey,
    /// Base URL of the routers for clone URLs; empty if not configured.
    pub clone_base: String,
    /// Base URL of the routers' SSH servers; empty if not configured.
    pub ssh_base: String,
    /// The store of Git LFS objects, if configured.
    pub lfs: Option<LfsStore>,
    /// Maximum disk utilization for placing new replicas, in percent.
    pub max_utilization: i64,
    /// Outbox for notifications between processes, if configured.
    pub outbox: Option<Outbox>,
    /// Current rate of this process's controller, in percent of normal.
    pub rate_percent: Arc<AtomicU32>,
    /// Samples metrics from the database.
    pub sampler: Arc<MetricsSampler>,
    /// Cancelled when the process stops serving.
    pub stopping: CancellationToken,
}

impl Admin {
    /// Returns the Redis error, if Redis is configured and unreachable.
    #[must_use]
    pub fn redis_error(&self) -> Option<String> {
        match self.outbox.as_ref()?.transport_status() {
            TransportStatus::Down { reason: cause, .. } => Some(cause),
            TransportStatus::Unknown | TransportStatus::Up => None,
        }
    }
}
