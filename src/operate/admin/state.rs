//! Dependencies shared by all admin operations.

pub mod rankings;
pub mod review_slots;
pub mod snapshot;

use crate::storage::Storage;
use futures::future::BoxFuture;
use rankings::RankingCache;
use review_slots::ReviewSlots;
use snapshot::StatusSnapshot;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use trued_db::Database;
use trued_goals::session::GoalEvaluator;
use trued_model::checksum::ChecksumKey;
use trued_model::revision::DefinitionFiles;
use trued_model::simulation::{Scenario, SimulationError, SimulationReport};
use trued_notify::{ReconcileTrigger, SendBuffer, TransportStatus};
use trued_object_store::lfs::LfsStore;
use trued_replication::creation::RepositoryCreator;
use trued_revisions::{ActiveDefinitions, Definitions};
use trued_runtime::recovery_key::RecoveryKeys;

/// Predicts what controllers and workers would do.
///
/// The server implements this trait, because it runs the controller's own code.
pub trait Simulator: Send + Sync {
    /// Returns the difference that `proposed` and `scenario` make, compared with `current`.
    /// `proposed` is `None` if nothing would be applied.
    fn run<'a>(
        &'a self,
        current: Arc<Definitions>,
        proposed: Option<Arc<Definitions>>,
        scenario: &'a Scenario,
    ) -> BoxFuture<'a, Result<SimulationReport, SimulationError>>;
}

/// Applies the files that are saved in the directories of `trued up`.
pub trait FileWatcher: Send + Sync {
    /// Waits until the files saved so far are applied or refused. Gives up after a few seconds, and
    /// returns at once if no file changed.
    fn sync(&self) -> BoxFuture<'_, ()>;

    fn unapplied(&self) -> Option<UnappliedEdit>;

    /// Returns the files in the directory, or none if it cannot be read.
    fn saved(&self) -> BoxFuture<'_, DefinitionFiles>;
}

/// Saved files that `trued up` has not applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnappliedEdit {
    /// Such as `goals/NAME.sql`.
    pub paths: Vec<String>,
    pub reason: String,
    /// The command that applies the files, unless they are invalid.
    pub command: Option<String>,
}

impl std::fmt::Display for UnappliedEdit {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.command {
            Some(command) => write!(formatter, "{}; review it with `{command}`", self.reason),
            None => formatter.write_str(&self.reason),
        }
    }
}

/// Dependencies of the admin operations. Cheap to clone.
#[derive(Clone)]
pub struct Admin {
    pub db: Database,
    /// Runs goal queries.
    pub source: GoalEvaluator,
    /// The goals and repairs in force.
    pub definitions: ActiveDefinitions,
    /// Schedule of the goals that define none, if known.
    pub default_schedule: Option<cron::Schedule>,
    pub grace: GracePeriods,
    pub simulator: Arc<dyn Simulator>,
    /// Set only in `trued up`.
    pub file_watcher: Option<Arc<dyn FileWatcher>>,
    pub review_slots: Arc<ReviewSlots>,
    /// Wakes the controller after a change is committed. Controllers also derive most events from
    /// the audit log, about a second later.
    pub trigger: ReconcileTrigger,
    pub storage: Arc<dyn Storage>,
    pub fleet: String,
    /// ID of the controller that serves this API, or of the worker that runs a restore.
    pub component_id: String,
    /// The fleet's checksum key, included in agent credentials.
    pub checksum_key: ChecksumKey,
    pub recovery_keys: RecoveryKeys,
    /// Base URL of the routers for clone URLs; empty if not configured.
    pub clone_base: String,
    /// Base URL of the routers' SSH servers; empty if not configured.
    pub ssh_base: String,
    /// The store that `lfs.url` names.
    pub lfs: Option<LfsStore>,
    /// Maximum disk utilization for placing new replicas, in percent.
    pub max_utilization: i64,
    pub creator: Arc<RepositoryCreator>,
    /// Send buffer for notifications between processes, if configured.
    pub send_buffer: Option<SendBuffer>,
    pub snapshot: Arc<StatusSnapshot>,
    pub rankings: Arc<RankingCache>,
    /// Cancelled when the process stops serving.
    pub stopping: CancellationToken,
}

impl Admin {
    pub(crate) fn unapplied_edit(&self) -> Option<UnappliedEdit> {
        self.file_watcher.as_ref()?.unapplied()
    }

    /// Returns the Redis error, if Redis is configured and unreachable.
    pub fn redis_error(&self) -> Option<String> {
        match self.send_buffer.as_ref()?.transport_status() {
            TransportStatus::Down { reason, .. } => Some(reason),
            TransportStatus::Unknown | TransportStatus::Up => None,
        }
    }
}

/// How long re-replication waits for offline fileservers.
#[derive(Debug, Clone, Copy, Default)]
pub struct GracePeriods {
    /// `fleet.grace`.
    pub fileserver: Duration,
    /// `fleet.rack_grace`, which also applies to a zone.
    pub rack: Duration,
}
