//! Dependencies shared by all admin operations.

use crate::fleet::drain_history::DrainHistory;
use crate::monitoring::snapshot::StatusSnapshot;
use crate::storage::Storage;
use crate::traffic::rankings::RankingCache;
use ed25519_dalek::SigningKey;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use tokio_util::sync::CancellationToken;
use trued_db::Database;
use trued_goals::library::GoalEntry;
use trued_goals::overrides::GoalOverride;
use trued_goals::session::GoalEvaluator;
use trued_model::checksum::ChecksumKey;
use trued_model::placement::Placement;
use trued_notify::{Outbox, ReconcileTrigger, TransportStatus};
use trued_object_store::lfs::LfsStore;
use trued_planner::RepairRegistry;

/// The goal files that this process has loaded.
///
/// The server implements this trait, because it also loads goals for workers.
pub trait GoalFiles: Send + Sync {
    /// Returns the goals as their files define them, without overrides.
    fn entries(&self) -> Vec<GoalEntry>;

    /// Reloads the files now instead of at the next poll. The loaded goals stay if that fails.
    fn reload(&self) -> BoxFuture<'_, ()>;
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
    pub db: Database,
    /// Runs goal queries.
    pub source: GoalEvaluator,
    /// Limits from the repair files and the configuration, without run-time overrides.
    pub limits: ConfiguredLimits,
    /// Goal overrides from the configuration.
    pub config_overrides: Arc<Vec<GoalOverride>>,
    /// Schedule of the goals that define none, if known.
    pub default_schedule: Option<cron::Schedule>,
    pub goal_files: Arc<dyn GoalFiles>,
    /// Wakes the controller after a change is committed. Controllers also derive most events from
    /// the audit log, about a second later.
    pub trigger: ReconcileTrigger,
    pub storage: Arc<dyn Storage>,
    pub fleet: String,
    /// ID of the controller that serves this API.
    pub component_id: String,
    /// That controller's key, which signs import grants.
    pub signing_key: Arc<SigningKey>,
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
    /// Chooses the fileservers of a new repository.
    pub placement: Arc<dyn Placement>,
    /// Outbox for notifications between processes, if configured.
    pub outbox: Option<Outbox>,
    /// Current rate of this process's controller, in percent of normal.
    pub rate_percent: Arc<AtomicU32>,
    pub snapshot: Arc<StatusSnapshot>,
    pub drain_history: Arc<DrainHistory>,
    pub rankings: Arc<RankingCache>,
    /// Cancelled when the process stops serving.
    pub stopping: CancellationToken,
}

impl Admin {
    /// Returns the Redis error, if Redis is configured and unreachable.
    pub fn redis_error(&self) -> Option<String> {
        match self.outbox.as_ref()?.transport_status() {
            TransportStatus::Down { reason, .. } => Some(reason),
            TransportStatus::Unknown | TransportStatus::Up => None,
        }
    }
}
