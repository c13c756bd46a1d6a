//! Tests of join tokens.

use std::time::Duration;

use futures::future::join_all;
use trued_model::grant::Role;
use trued_model::token::{JoinScope, TokenKind, TokenScope};

use super::{component, execute, on_each_engine, query_i64};
use crate::Database;
use crate::access::components;
use crate::access::tokens::{self, NewToken};
use crate::topology::fileservers::{self, AgentLocation};
use crate::topology::joining;

const LOCATION: Option<AgentLocation<'_>> =
    Some(AgentLocation { rack: "rack", zone: None, url: "https://127.0.0.1:1" });

/// Creates a token with three uses. `name` must be one letter.
async fn create(db: &Database, name: &str, role: Role, ttl: Duration) {
    create_with(db, name, JoinScope { role, fileserver: None, max_uses: 3 }, ttl).await;
}

async fn create_with(db: &Database, name: &str, scope: JoinScope, ttl: Duration) {
    let hash = &[name.as_bytes()[0]; 32];
    let scope = &TokenScope::Join(scope);
    let new = NewToken { name, scope, hash, created_by: "ann", ttl: Some(ttl) };
    tokens::create(db, &new).await.unwrap();
}

async fn uses(db: &Database, name: &str) -> i64 {
    tokens::by_name(db, TokenKind::Join, name).await.unwrap().unwrap().uses
}

on_each_engine! {
    async fn concurrent_joins_cannot_exceed_the_uses(db) {
        create(db, "t", Role::Agent, Duration::from_hours(1)).await;
        let agents: Vec<_> = (1..=6).map(|n| component(&format!("fs{n}"), n)).collect();
        let urls: Vec<_> = (1..=6).map(|n| format!("https://127.0.0.1:{n}")).collect();
        let joins = agents.iter().zip(&urls).map(|(agent, url)| {
            joining::redeem(db, "t", agent, Some(AgentLocation { rack: "rack", zone: None, url }))
        });
        let results = join_all(joins).await;
        assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 3, "{results:?}");
        assert_eq!(uses(db, "t").await, 3);
        assert_eq!(fileservers::all(db).await.unwrap().len(), 3);
    }

    async fn url_is_free_only_after_its_fileserver_is_lost_or_retired(db) {
        create(db, "t", Role::Agent, Duration::from_hours(1)).await;
        joining::redeem(db, "t", &component("fs1", 1), LOCATION).await.unwrap();
        let error = joining::redeem(db, "t", &component("fs2", 2), LOCATION).await.unwrap_err();
        assert!(error.to_string().contains("fs1 already has the agent URL"), "{error}");
        assert_eq!(uses(db, "t").await, 1);
        execute(db, "UPDATE fileservers SET intent = 'evacuate', lost_at = 1").await;
        joining::redeem(db, "t", &component("fs2", 2), LOCATION).await.unwrap();
        execute(db, "UPDATE fileservers SET intent = 'retire', lost_at = NULL").await;
        joining::redeem(db, "t", &component("fs3", 3), LOCATION).await.unwrap();
    }

    async fn token_for_a_fileserver_replaces_only_its_key_and_only_once(db) {
        create(db, "t", Role::Agent, Duration::from_hours(1)).await;
        let disk = JoinScope { role: Role::Agent, fileserver: Some("fs".into()), max_uses: 1 };
        create_with(db, "d", disk, Duration::from_hours(1)).await;
        joining::redeem(db, "d", &component("fs", 1), LOCATION).await.unwrap_err();
        joining::redeem(db, "t", &component("fs", 1), LOCATION).await.unwrap();
        let key = |seed| component("fs", seed).public_key;
        components::rotate(db, "fs", key(2), components::OldKey::Keep).await.unwrap();
        joining::replace_key(db, "t", "fs", key(3)).await.unwrap_err();
        execute(db, "UPDATE fileservers SET intent = 'retire'").await;
        joining::replace_key(db, "d", "fs", key(3)).await.unwrap_err();
        execute(db, "UPDATE fileservers SET intent = 'serve'").await;

        let results =
            join_all([3, 4].map(|seed| joining::replace_key(db, "d", "fs", key(seed)))).await;
        assert_ne!(results[0].is_ok(), results[1].is_ok(), "{results:?}");
        let winner = if results[0].is_ok() { 3 } else { 4 };
        assert_eq!(components::list(db).await.unwrap(), [component("fs", winner)]);
        let allowed = "SELECT count(*) FROM fileservers WHERE disk_token = 'd'";
        assert_eq!(query_i64(db, allowed).await, 1);
    }

    async fn failed_join_changes_nothing(db) {
        create(db, "t", Role::Agent, Duration::from_hours(1)).await;
        create(db, "e", Role::Agent, Duration::ZERO).await;
        create(db, "w", Role::Worker, Duration::from_hours(1)).await;
        create(db, "r", Role::Agent, Duration::from_hours(1)).await;
        assert!(tokens::revoke(db, TokenKind::Join, "r").await.unwrap());
        for invalid in ["e", "w", "r"] {
            joining::redeem(db, invalid, &component("fs", 1), LOCATION).await.unwrap_err();
        }
        // Unlike `enroll`, joining does not replace credentials that were never used.
        joining::redeem(db, "t", &component("fs", 1), LOCATION).await.unwrap();
        for key in [1, 2] {
            let elsewhere =
                Some(AgentLocation { rack: "rack", zone: None, url: "https://127.0.0.1:2" });
            joining::redeem(db, "t", &component("fs", key), elsewhere).await.unwrap_err();
        }
        assert_eq!(components::list(db).await.unwrap(), [component("fs", 1)]);
        assert_eq!(fileservers::all(db).await.unwrap()[0].url, "https://127.0.0.1:1");
        assert_eq!(uses(db, "t").await, 1);
    }
}
