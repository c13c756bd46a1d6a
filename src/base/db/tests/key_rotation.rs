//! Tests of key rotation.

use trued_model::key::PublicKey;

use super::{component, on_each_engine};
use crate::access::components::{self, KeyStatus};
use crate::{Database, DatabaseError};

const fn key(byte: u8) -> PublicKey {
    PublicKey([byte; 32])
}

/// Returns the status of keys 1 to 3 for component `a`.
async fn statuses(db: &Database) -> Vec<KeyStatus> {
    let mut statuses = Vec::new();
    for byte in 1..=3 {
        statuses.push(components::key_status(db, "a", key(byte)).await.unwrap());
    }
    statuses
}

on_each_engine! {
    async fn both_keys_are_valid_until_promotion(db) {
        use KeyStatus::{Current, Next, Replaced, Unknown};
        assert_eq!(statuses(db).await, [Unknown; 3]);
        components::add(db, &component("a", 1)).await.unwrap();
        components::rotate(db, "a", key(3), components::OldKey::Keep).await.unwrap();
        components::rotate(db, "a", key(2), components::OldKey::Keep).await.unwrap();
        assert_eq!(statuses(db).await, [Current, Next, Replaced]);
        components::add(db, &component("a", 2)).await.expect("the next key is registered");
        assert!(!components::promote(db, "a", key(1)).await.unwrap());
        assert!(!components::promote(db, "a", key(3)).await.unwrap());
        assert_eq!(components::list(db).await.unwrap()[0].keys(), [key(1), key(2)]);
        assert!(components::promote(db, "a", key(2)).await.unwrap());
        components::rotate(db, "a", key(2), components::OldKey::Keep)
            .await
            .expect("a late retry changes nothing");
        assert_eq!(statuses(db).await, [Replaced, Current, Replaced]);
        assert_eq!(components::list(db).await.unwrap(), [component("a", 2)]);
    }

    async fn revoke_old_replaces_current_and_next_key(db) {
        use KeyStatus::{Current, Next, Replaced};
        components::add(db, &component("a", 1)).await.unwrap();
        components::rotate(db, "a", key(2), components::OldKey::Keep).await.unwrap();
        components::rotate(db, "a", key(3), components::OldKey::Revoke).await.unwrap();
        assert_eq!(statuses(db).await, [Replaced, Replaced, Next]);
        assert!(!components::promote(db, "a", key(2)).await.unwrap());
        assert!(components::promote(db, "a", key(3)).await.unwrap());
        assert_eq!(statuses(db).await, [Replaced, Replaced, Current]);
    }

    async fn revoked_component_cannot_rotate(db) {
        components::add(db, &component("a", 1)).await.unwrap();
        components::rotate(db, "a", key(2), components::OldKey::Keep).await.unwrap();
        components::revoke(db, "a").await.unwrap();
        for id in ["a", "unknown"] {
            let result = components::rotate(db, id, key(3), components::OldKey::Revoke).await;
            assert!(matches!(result, Err(DatabaseError::Rejected(_))), "{result:?}");
        }
        assert!(!components::promote(db, "a", key(2)).await.unwrap());
        assert_eq!(statuses(db).await, [KeyStatus::Revoked; 3]);
    }
}
