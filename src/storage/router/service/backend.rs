//! What the code that serves reads, pushes, LFS and the content API shares.

use std::sync::Arc;

use trued_replication::creation::RepositoryCreator;
use trued_replication::push::PushCoordinator;
use trued_replication::reads::ReadRouter;

use super::mirror_waits::MirrorWaits;
use super::ref_locks::RefLocks;
use crate::RouterSettings;
use crate::lfs::LfsContext;
use crate::metrics::RouterMetrics;
use crate::recent_reads::RecentReads;
use crate::route_cache::RouteCache;

/// Serves authorized requests. `read`, `push` and `lfs` have its methods.
#[derive(Debug)]
pub(crate) struct Backend {
    pub(crate) settings: Arc<RouterSettings>,
    pub(crate) route_cache: Arc<RouteCache>,
    pub(crate) creator: RepositoryCreator,
    pub(crate) reads: Arc<ReadRouter>,
    pub(crate) recent_reads: Arc<RecentReads>,
    pub(crate) push_coordinator: Arc<PushCoordinator>,
    pub(crate) metrics: Arc<RouterMetrics>,
    pub(crate) lfs: Option<Arc<LfsContext>>,
    pub(crate) ref_locks: RefLocks,
    pub(crate) mirror_waits: MirrorWaits,
}
