//! Tests that no time which a wrong clock has recorded stays in the future.

use std::collections::BTreeSet;
use std::time::Duration;

use trued_model::Timestamp;
use trued_model::clock_state::{Gap, Misdated};
use trued_model::operator::OperatorRole;
use trued_model::token::{ApiScope, TokenScope};

use super::{component, execute, on_each_engine};
use crate::access::component_status::request_failures;
use crate::access::{components, sessions, tokens};
use crate::clock_state;
use crate::engine::transaction::Tx;
use crate::reconcile::misdated::{affected, correct_lifetimes, correct_page};
use crate::scratch::ScratchDatabase;

/// The time columns that a correction leaves alone.
const UNCORRECTED: &[&str] = &[
    // They decide nothing, and stay as they were recorded.
    "audit_log.at",
    "backlog_history.sampled_at",
    "fleet.created_at",
    "revisions.at",
    "ssh_keys.created_at",
    "ssh_keys.used_at",
    "tokens.created_at",
    "tokens.used_at",
    // They only delay the deletion of an unused row.
    "restrictions.used_at",
    "tokens.revoked_at",
    // A row from the future does not count, and is deleted.
    "forge_refusals.refused_at",
    // Expiries belong in the future.
    "attempts.lease_until",
    "components.certificate_expires_at",
    "exceptions.until",
    "forge_readers.expires_at",
    "forge_refusals.expires_at",
    "leases.until",
    "maintenance_leases.until",
    "pushes.lease_until",
    "repositories.next_router_until",
    "repositories.write_barrier_until",
    "repositories.write_lock_until",
    "route_leases.expires_at",
    "sessions.expires_at",
    "ssh_keys.expires_at",
    "tokens.expires_at",
    // Replicas and backups have a copy, which must stay equal.
    "prune_requests.requested_at",
    // With the name, it identifies a token or an SSH key, whose `created_at` must stay equal.
    "revocations.created_at",
    // Copies, which follow `tokens`.
    "token_details.created_at",
    "token_details.expires_at",
    "token_details.revoked_at",
    "token_details.used_at",
    // The start of a day, which only labels a figure.
    "owners.grown_since",
];

#[tokio::test]
async fn every_time_column_is_corrected_or_exempt() {
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let db = scratch.database();
    let sql = r"
        SELECT t.name || '.' || c.name
          FROM sqlite_schema t, pragma_table_info(t.name) c
         WHERE t.type = 'table'";
    let columns: Vec<String> = db.read(sql).scalars().await.unwrap();
    let is_time =
        |name: &String| matches!(name.rsplit(['.', '_']).next(), Some("at" | "since" | "until"));
    let mut times: BTreeSet<_> = columns.into_iter().filter(is_time).collect();
    for table in affected(Misdated::Future { from: db.now().await.unwrap() }) {
        for column in table.columns {
            times.remove(&format!("{}.{column}", table.table));
        }
    }
    assert_eq!(times, UNCORRECTED.iter().map(ToString::to_string).collect());
}

on_each_engine! {
    async fn gap_moves_the_starts_of_retentions_and_no_fact(db) {
        let sql = r"
            INSERT INTO tombstones (repository_id, name, removed_at, backup_due_since)
            VALUES (1, 'before', 1000, 1000), (2, 'during', 8000, 1000), (3, 'after', 9500, 1000)";
        execute(db, sql).await;
        let at = Timestamp::from_millis;
        let gap = Misdated::Unobserved(Gap { from: at(2_000), to: at(9_000) });
        for columns in affected(gap) {
            correct_page(db, columns, gap, at(10_000), -1).await.unwrap();
        }
        let sql = "SELECT removed_at, backup_due_since FROM tombstones ORDER BY repository_id";
        let times: Vec<(i64, i64)> = db.read(sql).fetch_all().await.unwrap();
        assert_eq!(times, [(8_000, 1_000), (10_000, 1_000), (9_500, 1_000)]);
    }

    async fn retention_starts_no_earlier_than_the_last_reading_of_the_clock(db) {
        let stored = clock_state::read(db).await.unwrap();
        let mut state = stored.state.clone();
        state.read_at = stored.now + Duration::from_hours(1);
        assert!(clock_state::replace(db, &stored, &state).await.unwrap());
        let mut tx = Tx::begin(db).await.unwrap();
        assert_eq!(clock_state::retention_start(&mut tx).await.unwrap(), state.read_at);
        tx.commit().await.unwrap();
    }

    async fn token_from_the_future_keeps_only_its_lifetime(db) {
        let sql = r"
            INSERT INTO tokens (kind, name, hash, scope, created_at, created_by, expires_at)
            VALUES ('git', 'future', 'a', '{}', 9000000, 'ann', 9000500),
                   ('git', 'past', 'b', '{}', 100, 'ann', 9000500)";
        execute(db, sql).await;
        for _ in 0..2 {
            correct_lifetimes(db, Timestamp::from_millis(1_000)).await.unwrap();
        }
        let sql = "SELECT expires_at FROM tokens ORDER BY name";
        let expiries: Vec<i64> = db.read(sql).scalars().await.unwrap();
        assert_eq!(expiries, [1_500, 9_000_500]);
    }

    async fn session_from_the_future_does_not_outlast_its_lifetime(db) {
        let scope = &TokenScope::Api(ApiScope { role: OperatorRole::Admin });
        let hash = &[1; 32];
        let token = tokens::NewToken { name: "ann", scope, hash, created_by: "ann", ttl: None };
        tokens::create(db, &token).await.unwrap();
        sessions::create(db, hash, &[2; 32], Duration::from_hours(12)).await.unwrap();
        let is_valid = async || sessions::authenticate(db, &[2; 32]).await.unwrap().is_some();
        assert!(is_valid().await);

        execute(db, "UPDATE sessions SET expires_at = expires_at + 3600000").await;
        assert!(!is_valid().await, "it began an hour from now");

        // Two hours later, nothing shows that it began in the future.
        execute(db, "UPDATE sessions SET expires_at = expires_at - 7200000").await;
        correct_lifetimes(db, db.now().await.unwrap()).await.unwrap();
        assert!(!is_valid().await);
    }

    async fn exception_from_the_future_keeps_only_its_lifetime(db) {
        let sql = r"
            INSERT INTO exceptions (kind, target, effect, author, reason, since, until)
            VALUES ('mute', 'future', '{}', 'ann', '', 9000000, 9000500),
                   ('mute', 'past', '{}', 'ann', '', 100, 9000500)";
        execute(db, sql).await;
        for _ in 0..2 {
            correct_lifetimes(db, Timestamp::from_millis(1_000)).await.unwrap();
        }
        let sql = "SELECT until FROM exceptions ORDER BY target";
        let expiries: Vec<i64> = db.read(sql).scalars().await.unwrap();
        assert_eq!(expiries, [1_500, 9_000_500]);
    }

    async fn a_failure_that_was_reported_in_the_future_ages(db) {
        components::add(db, &component("rt-1", 1)).await.unwrap();
        request_failures::record(db, "rt-1", "git hangs").await.unwrap();
        execute(db, "UPDATE components SET failing_at = failing_at + 3600000").await;

        let now = db.now().await.unwrap();
        let future = Misdated::Future { from: now };
        for columns in affected(future) {
            correct_page(db, columns, future, now, -1).await.unwrap();
        }
        let earlier = now - Duration::from_secs(1);
        assert_eq!(request_failures::since(db, earlier).await.unwrap(), ["rt-1: git hangs"]);
        assert!(request_failures::since(db, now).await.unwrap().is_empty());
    }
}
