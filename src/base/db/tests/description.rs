//! Tests of versioning the fleet description, and of which copies it may replace.

use trued_model::exception::Effect;
use trued_runtime::recovery_key::RecoveryKeys;

use super::{execute, fileservers, next_tick, on_each_engine};
use crate::access::secrets::{self, Secret};
use crate::description::{CopyState, Describer, recover};
use crate::policy::exceptions;
use crate::reconcile::recovery_hold;

/// Leaves the database as a dump from before the first description would.
const FORGET_VERSIONS: &str =
    "UPDATE fleet_settings SET description_versions = '[]', superseded_through = 0";

on_each_engine! {
    async fn every_change_and_nothing_else_creates_a_version(db) {
        fileservers(db, 2).await;
        let describer = Describer { db, keys: &RecoveryKeys::from_secret([1; 32]), fleet: "f" };
        let mut last = describer.current().await.unwrap().unwrap();
        for change in [
            "UPDATE fileservers SET weight = 5",
            "UPDATE racks SET zone = 'z'",
            "INSERT INTO fileserver_labels SELECT id, 'region', 'eu' FROM fileservers",
            "UPDATE branch_rules SET version = 9",
            "INSERT INTO revisions (number, at, actor, reason, summary) VALUES (99, 1, '', '', '')",
            r#"INSERT INTO exceptions (kind, target, effect, author, reason, since)
               VALUES ('pause', 'g', '{"kind":"pause","goal":"g"}', '', '', 1)"#,
            "DELETE FROM exceptions",
        ] {
            execute(db, "UPDATE fileservers SET disk_used = disk_used + 1").await;
            assert_eq!(describer.version().await.unwrap(), Some(last.content.version));
            execute(db, change).await;
            let next = describer.current().await.unwrap().unwrap();
            let state = describer.check(&next, Some(&last.text)).await.unwrap();
            assert_eq!(state, CopyState::Outdated, "{change}");
            last = next;
        }
        let rotated = Describer { keys: &RecoveryKeys::from_secret([2; 32]), ..describer };
        let next = rotated.current().await.unwrap().unwrap();
        assert_eq!(rotated.check(&next, Some(&last.text)).await.unwrap(), CopyState::Outdated);
    }

    async fn older_database_holds_the_fleet_instead_of_overwriting_its_policy(db) {
        fileservers(db, 2).await;
        execute(db, "INSERT INTO fileserver_labels SELECT id, 'a', 'b' FROM fileservers").await;
        secrets::ensure(db, Secret::SshHostKey, [7; 32]).await.unwrap();
        let describer = Describer { db, keys: &RecoveryKeys::from_secret([1; 32]), fleet: "f" };
        let stored = describer.current().await.unwrap().unwrap();
        let check = async |text: &str| {
            execute(db, FORGET_VERSIONS).await;
            next_tick(db).await;
            let current = describer.current().await.unwrap().unwrap();
            describer.check(&current, Some(text)).await.unwrap()
        };
        assert_eq!(check(&stored.text).await, CopyState::Current);

        execute(db, "DELETE FROM fileserver_labels").await;
        execute(db, "UPDATE racks SET zone = 'stale'").await;
        execute(db, "DELETE FROM secrets").await;
        let forged = stored.text.replacen("\"version\":", "\"version\":9", 1);
        assert_eq!(check(&forged).await, CopyState::Outdated);
        assert_eq!(check(&stored.text).await, CopyState::Ahead);
        assert!(recovery_hold::awaits_policy(db).await.unwrap());
        assert!(describer.current().await.unwrap().is_none());

        let pause = Effect::Pause { goal: "g".to_owned() };
        exceptions::put(db, &pause, "admin", "for the recovery", None).await.unwrap();
        recover::store(db, "f", &stored.content, Some([7; 32])).await.unwrap();
        recovery_hold::policy_recovered(db).await.unwrap();
        let mut next = describer.current().await.unwrap().unwrap();
        assert_eq!(describer.check(&next, Some(&stored.text)).await.unwrap(), CopyState::Outdated);
        assert_eq!(next.content.policy.exceptions.pop().unwrap().effect, pause);
        assert_eq!(next.content.policy, stored.content.policy);
    }
}
