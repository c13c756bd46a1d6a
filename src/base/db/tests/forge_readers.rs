//! Tests of what routers store about a forge's clients.

use std::time::Duration;

use super::{fileservers, on_each_engine, repository};
use crate::Engine;
use crate::access::forge_readers::{Reader, allow, standing};
use crate::reconcile::{recovery_hold, scans};
use crate::serving::routing;
use crate::storage::mirrors;

on_each_engine! {
    async fn recovery_and_failover_end_all_grace(db) {
        let on = fileservers(db, 3).await;
        let id = repository(db, "app", 3, &on).await.id;
        let reader = Reader { credential: "digest".to_owned(), question: "url".to_owned() };
        let grant = async || {
            allow(db, &reader, id, "ann", Duration::ZERO, Duration::from_hours(1)).await.unwrap();
        };
        let has_grace = async || standing(db, &reader, id).await.unwrap().is_some();

        grant().await;
        assert!(has_grace().await);
        scans::record_compared(db, on[0]).await.unwrap();
        assert_eq!(has_grace().await, db.engine() == Engine::Sqlite, "it has no failover");

        grant().await;
        recovery_hold::begin(db).await.unwrap();
        assert!(!has_grace().await);
    }

    async fn rename_at_the_upstream_outdates_cached_routes(db) {
        let id = repository(db, "app", 3, &fileservers(db, 3).await).await.id;
        let route = async || routing::by_name(db, "app", "").await.unwrap().unwrap();
        let cached = route().await.record_version;
        mirrors::set_renamed_to(db, id, Some("new")).await.unwrap();
        assert!(route().await.record_version > cached);
    }
}
