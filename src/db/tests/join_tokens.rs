//! Tests of join tokens.

use super::{component, on_each_engine};
use crate::join_tokens::{self, NewJoinToken};
use crate::{Database, components, fileservers};
use futures::future::join_all;
use trued_model::DurationMs;
use trued_model::grant::Role;

const LOCATION: Option<(&str, &str)> = Some(("rack", "https://127.0.0.1:1"));

/// Creates a token with three uses. `name` must be one letter.
async fn create(db: &Database, name: &str, role: Role, ttl: DurationMs) {
    let hash = [name.as_bytes()[0]; 32];
    let new = NewJoinToken { name, hash: &hash, role, max_uses: 3, created_by: "ann", ttl };
    join_tokens::create(db, &new).await.unwrap();
}

async fn uses(db: &Database, name: &str) -> i64 {
    join_tokens::by_name(db, name).await.unwrap().unwrap().uses
}

on_each_engine! {
    async fn concurrent_joins_cannot_exceed_the_uses(db) {
        create(db, "t", Role::Agent, 3_600_000).await;
        let agents: Vec<_> = (1..=6).map(|n| component(&format!("fs{n}"), n)).collect();
        let joins = agents.iter().map(|agent| join_tokens::redeem(db, "t", agent, LOCATION));
        let results = join_all(joins).await;
        assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 3, "{results:?}");
        assert_eq!((uses(db, "t").await, fileservers::all(db).await.unwrap().len()), (3, 3));
    }

    async fn failed_join_changes_nothing(db) {
        create(db, "t", Role::Agent, 3_600_000).await;
        create(db, "e", Role::Agent, -1).await;
        create(db, "w", Role::Worker, 3_600_000).await;
        create(db, "r", Role::Agent, 3_600_000).await;
        assert!(join_tokens::revoke(db, "r").await.unwrap());
        for invalid in ["e", "w", "r"] {
            join_tokens::redeem(db, invalid, &component("fs", 1), LOCATION).await.unwrap_err();
        }
        // Unlike `enroll`, joining does not replace credentials that were never used.
        join_tokens::redeem(db, "t", &component("fs", 1), LOCATION).await.unwrap();
        for key in [1, 2] {
            let elsewhere = Some(("rack", "https://127.0.0.1:2"));
            join_tokens::redeem(db, "t", &component("fs", key), elsewhere).await.unwrap_err();
        }
        assert_eq!(components::list(db).await.unwrap(), [component("fs", 1)]);
        assert_eq!(fileservers::all(db).await.unwrap()[0].url, "https://127.0.0.1:1");
        assert_eq!(uses(db, "t").await, 1);
    }
}
