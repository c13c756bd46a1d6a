//! Reads the part of the fleet that a round's assignments depend on.

use std::collections::{BTreeMap, BTreeSet};

use trued_db::Database;
use trued_db::storage::{bases, lfs, repositories};
use trued_model::ByteSize;
use trued_model::attempt::Attempt;
use trued_model::base::BaseId;
use trued_model::finding::Finding;
use trued_model::fleet::Fileserver;
use trued_model::id::{FileserverId, RepositoryId};
use trued_planner::per_id::PerId;
use trued_planner::view::{FleetView, RepositoryView};

use super::outflow::OutflowCache;
use super::placement_rules::placing_repair;
use crate::ControllerContext;

/// Repositories read by one statement.
const LOAD_BATCH_SIZE: usize = 5_000;

/// Builds the fleet view, including the repositories of the findings. Independent queries run
/// concurrently.
pub(super) async fn load(
    shared: &ControllerContext,
    fileservers: Vec<Fileserver>,
    ready: &[&Finding],
    running: &[Attempt],
    outflow: &mut OutflowCache,
) -> trued_db::Result<FleetView> {
    let db = &shared.database;
    let ids: BTreeSet<RepositoryId> =
        ready.iter().filter_map(|finding| finding.subject.repository()).collect();
    let ids: Vec<_> = ids.into_iter().collect();

    // Only repairs that place a new replica need the data on transfers.
    let repairs = shared.repairs();
    let needs_flows = ready.iter().any(|finding| placing_repair(&repairs, finding).is_some());
    let unreported = async { if needs_flows { outflow.refresh(db).await } else { Ok(Vec::new()) } };
    let (repositories, lfs_sizes, unreported) =
        tokio::try_join!(load_repository_views(db, &ids), lfs::sizes::of(db, &ids), unreported)?;

    let linked: BTreeSet<BaseId> = repositories
        .values()
        .flat_map(|view| &view.replicas)
        .filter_map(|replica| Some(replica.base?.id))
        .collect();
    let base_holders = bases::holders(db, &linked).await?;

    let mut view = FleetView {
        base_holders,
        fileservers: fileservers.into_iter().map(|server| (server.id, server)).collect(),
        repositories,
        lfs_sizes,
        arriving: arriving_bytes(running),
        leaving: outflow.bytes(),
        inode_flows: outflow.inodes(),
        max_utilization: shared.settings.fleet.max_utilization,
        ..FleetView::default()
    };
    if ready
        .iter()
        .any(|finding| trued_model::finding::desired_replicas(&finding.evidence).is_some())
    {
        view.min_replication_factor =
            trued_db::policy::fleet_settings::min_replication_factor(db).await?;
    }
    for (fileserver, bytes) in unreported {
        // Bytes from live attempts, including resyncs, are already counted.
        *view.arriving.slot(fileserver) += bytes;
    }
    Ok(view)
}

/// Loads repositories with their replicas.
async fn load_repository_views(
    db: &Database,
    ids: &[RepositoryId],
) -> trued_db::Result<BTreeMap<RepositoryId, RepositoryView>> {
    let mut views: BTreeMap<RepositoryId, RepositoryView> = BTreeMap::new();
    for chunk in ids.chunks(LOAD_BATCH_SIZE) {
        // In this order, a concurrent push can only make the replica rows newer than their
        // repository.
        let rows = repositories::by_ids(db, chunk).await?;
        let replicas = repositories::replicas_of(db, chunk).await?;
        for repository in rows {
            views.insert(repository.id, RepositoryView { repository, replicas: Vec::new() });
        }
        for replica in replicas {
            if let Some(entry) = views.get_mut(&replica.repository_id) {
                entry.replicas.push(replica);
            }
        }
    }
    Ok(views)
}

/// Bytes that live attempts are transferring to each fileserver.
fn arriving_bytes(running: &[Attempt]) -> PerId<FileserverId, ByteSize> {
    let mut arriving = PerId::default();
    for Attempt { assignment, .. } in running {
        if assignment.step.transfers_data()
            && let Some(destination) = assignment.destination_id
        {
            *arriving.slot(destination) += assignment.bytes;
        }
    }
    arriving
}
