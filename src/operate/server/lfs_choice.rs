//! Follows the fleet's choice of an LFS store: probes the external store while the fleet needs it,
//! reports a process that disagrees, and ends a move.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trued_db::Database;
use trued_db::storage::lfs::choice;
use trued_model::goal::GoalEvent;
use trued_model::lfs::StoreChoice;
use trued_notify::ReconcileTrigger;
use trued_object_store::Store;
use trued_runtime::periodic::Ticker;
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::with_causes;

/// How soon a process notices a change.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// How often a move triggers its goals.
const TRIGGER_INTERVAL: Duration = Duration::from_secs(10);

/// Returns why a process whose `lfs.url` names `store` cannot use LFS.
pub(crate) async fn problem(
    db: &Database,
    store: Option<&Store>,
) -> trued_db::Result<Option<String>> {
    // Read first, because a controller records its `lfs.url` before its first heartbeat.
    let awaits_controller = store.is_some() && !choice::is_published(db).await?;
    let chosen = choice::read(db).await?;
    let url = store.map(|store| store.url().to_string());
    Ok(match chosen.check(url.as_deref()) {
        Err(disagreement) => (!awaits_controller).then_some(disagreement),
        Ok(()) => chosen.external().and(store).and_then(Store::problem),
    })
}

/// Probes the store at `lfs.url` whenever the fleet has objects there, until shutdown.
pub(crate) fn monitor_external(db: &Database, store: Option<&Store>, shutdown: &Shutdown) {
    let Some(store) = store.cloned() else { return };
    let db = db.clone();
    shutdown.spawn("LFS store", move |stop| {
        let db = db.clone();
        let store = store.clone();
        async move {
            let url = store.url().to_string();
            let is_needed = |chosen: &StoreChoice| chosen.external() == Some(url.as_str());
            while stop.run_until_cancelled(wait_for(&db, is_needed)).await.is_some() {
                tokio::select! {
                    () = store.monitor(&stop, || std::future::ready(Ok(()))) => return,
                    () = wait_for(&db, |chosen| !is_needed(chosen)) => {}
                }
            }
        }
    });
}

/// Also waits while the database is down.
async fn wait_for(db: &Database, condition: impl Fn(&StoreChoice) -> bool) {
    while !choice::read(db).await.is_ok_and(|chosen| condition(&chosen)) {
        sleep(POLL_INTERVAL).await;
    }
}

/// Ends each move once the goals have done its work. Also triggers those goals, because no event
/// announces a requested comparison, or a move that `trued up` or a recovery has started.
pub(crate) fn finish_moves(db: &Database, trigger: &ReconcileTrigger, shutdown: &Shutdown) {
    let db = db.clone();
    let trigger = trigger.clone();
    shutdown.spawn("LFS move", move |stop| {
        let db = db.clone();
        let trigger = trigger.clone();
        async move {
            let mut triggered_at = None::<Instant>;
            let mut ticker = Ticker::immediate(&stop);
            while ticker.tick(POLL_INTERVAL).await {
                let Ok(StoreChoice::Moving { .. }) = choice::read(&db).await else { continue };
                if triggered_at.is_none_or(|at| at.elapsed() >= TRIGGER_INTERVAL) {
                    trigger.raise(GoalEvent::LfsChanged);
                    triggered_at = Some(Instant::now());
                }
                if let Err(error) = choice::finish_move(&db).await {
                    tracing::debug!(error = with_causes(&error), "cannot end the LFS move");
                }
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use trued_db::scratch::ScratchDatabase;
    use trued_db::testing::query;
    use trued_object_store::StoreUrl;
    use trued_runtime::http::TrustedRoots;

    use super::*;

    #[tokio::test]
    async fn reports_a_disagreement_and_only_a_store_that_the_fleet_needs() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let db = scratch.database();
        let directory = tempfile::tempdir().unwrap();
        let url = StoreUrl::Directory(directory.path().join("missing"));
        let store = Store::open(&url, &TrustedRoots::default()).unwrap();
        store.probe().await;
        assert_eq!(problem(db, Some(&store)).await.unwrap(), None, "no controller has run");

        choice::choose_external(db, &url.to_string()).await.unwrap();
        assert!(store.problem().is_some());
        assert_eq!(problem(db, Some(&store)).await.unwrap(), store.problem());
        assert!(problem(db, None).await.unwrap().unwrap().contains("lfs.url is not set"));

        let start =
            "UPDATE fleet_settings SET lfs_former_store = lfs_store, lfs_store = 'fileservers'";
        query(db, start).execute().await.unwrap();
        assert_eq!(problem(db, Some(&store)).await.unwrap(), store.problem());
        choice::finish_move(db).await.unwrap();
        for store in [Some(&store), None] {
            assert_eq!(problem(db, store).await.unwrap(), None);
        }
        scratch.close().await;
    }
}
