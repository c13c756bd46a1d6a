//! Tests that revocations are recorded, and that a database which has lost them applies them again.

use trued_model::key::PublicKey;
use trued_model::permissions::Permissions;
use trued_model::recovery_hold::RecoveryHold;
use trued_model::revocation::Revocation;
use trued_model::ssh_key::SshPublicKey;
use trued_model::token::{GitScope, TokenKind, TokenScope};

use super::{component, execute, on_each_engine};
use crate::Database;
use crate::access::components::{self, KeyStatus, OldKey};
use crate::access::{revocations, ssh_keys, tokens};
use crate::reconcile::recovery_hold;
use crate::reconcile::revocation_cursors::{self, Cursor, Exchange};

const TABLES: [&str; 4] = ["tokens", "ssh_keys", "components", "revocations"];

const fn key(byte: u8) -> PublicKey {
    PublicKey([byte; 32])
}

/// Creates a Git token and an SSH key with this name.
async fn issue(db: &Database, name: &str, hash: u8) {
    let scope = &TokenScope::Git(GitScope::default());
    let token = tokens::NewToken { name, scope, hash: &[hash; 32], created_by: "ann", ttl: None };
    tokens::create(db, &token).await.unwrap();
    let key =
        &SshPublicKey { algorithm: "a".into(), fingerprint: name.into(), comment: String::new() };
    let permissions = &Permissions { read: Vec::new(), write: Vec::new(), admin: Vec::new() };
    let new = ssh_keys::NewSshKey { key, user: "ann", permissions, created_by: "ann", ttl: None };
    ssh_keys::add(db, &new).await.unwrap();
}

async fn revoke(db: &Database, name: &str) {
    assert!(tokens::revoke(db, TokenKind::Git, name).await.unwrap());
    assert!(ssh_keys::remove(db, name).await.unwrap());
}

async fn validity(db: &Database, name: &str, hash: u8) -> [bool; 2] {
    let token = tokens::authenticate_git(db, &[hash; 32]).await.unwrap();
    [token.is_some(), ssh_keys::authenticate(db, name).await.unwrap().is_some()]
}

async fn run(db: &Database, sql: String) {
    execute(db, sql.leak()).await;
}

async fn back_up(db: &Database) {
    for table in TABLES {
        run(db, format!("CREATE TABLE saved_{table} AS SELECT * FROM {table}")).await;
    }
}

/// Returns the revocations that the database had before.
async fn restore(db: &Database) -> Vec<Revocation> {
    let rows = revocations::after(db, 0).await.unwrap();
    for table in TABLES {
        run(db, format!("DELETE FROM {table}")).await;
        run(db, format!("INSERT INTO {table} SELECT * FROM saved_{table}")).await;
    }
    rows.into_iter().map(|row| row.revocation).collect()
}

async fn merge(db: &Database, received: &[Revocation]) -> usize {
    let cursor = &Cursor::default();
    let exchange =
        Exchange { fileserver: "fs", before: cursor, after: cursor, sent: &[], received };
    revocation_cursors::record(db, exchange).await.unwrap()
}

on_each_engine! {
    async fn lost_revocation_ends_its_credential_but_no_later_namesake(db) {
        issue(db, "old", 1).await;
        back_up(db).await;
        issue(db, "reused", 2).await;
        execute(db, "UPDATE tokens SET created_at = 1 WHERE name = 'reused'").await;
        execute(db, "UPDATE ssh_keys SET created_at = 1 WHERE fingerprint = 'reused'").await;
        revoke(db, "old").await;
        revoke(db, "reused").await;

        let mut lost = restore(db).await;
        lost.retain(|entry| !entry.is_creation());
        issue(db, "reused", 3).await;
        assert_eq!(validity(db, "old", 1).await, [true; 2]);
        assert_eq!(merge(db, &lost).await, 4);
        assert_eq!(merge(db, &lost).await, 0);
        assert_eq!(validity(db, "old", 1).await, [false; 2]);
        assert_eq!(validity(db, "reused", 3).await, [true; 2]);
    }

    async fn lost_credential_asks_for_a_review_once_and_a_kept_one_never(db) {
        let hold = async || recovery_hold::current(db).await.unwrap();
        issue(db, "kept", 1).await;
        back_up(db).await;
        merge(db, &restore(db).await).await;
        assert_eq!(hold().await, None);

        issue(db, "lost", 2).await;
        let stored = restore(db).await;
        merge(db, &stored).await;
        assert_eq!(hold().await, Some(RecoveryHold::Review));
        assert_eq!(validity(db, "kept", 1).await, [true; 2]);

        execute(db, "UPDATE fleet_settings SET recovery_hold = NULL").await;
        merge(db, &stored).await;
        assert_eq!(hold().await, None, "another fileserver's copy repeats the alarm");
    }

    async fn lost_changes_of_component_keys_return_in_any_order(db) {
        for (id, byte) in [("revoked", 1), ("rotated", 2), ("unused", 3)] {
            components::add(db, &component(id, byte)).await.unwrap();
        }
        back_up(db).await;
        components::rotate(db, "revoked", key(4), OldKey::Revoke).await.unwrap();
        components::revoke(db, "revoked").await.unwrap();
        components::rotate(db, "rotated", key(5), OldKey::Keep).await.unwrap();
        components::promote(db, "rotated", key(5)).await.unwrap();
        components::rotate(db, "rotated", key(6), OldKey::Keep).await.unwrap();
        components::enroll(db, &component("unused", 7)).await.unwrap();
        components::add(db, &component("newer", 8)).await.unwrap();
        components::revoke(db, "newer").await.unwrap();
        let expected = components::list(db).await.unwrap();

        let status = async |id, byte| components::key_status(db, id, key(byte)).await.unwrap();
        for _ in 0..2 {
            let mut lost = restore(db).await;
            assert_eq!(status("rotated", 5).await, KeyStatus::Unregistered);
            lost.reverse();
            merge(db, &lost).await;
            assert_eq!(components::list(db).await.unwrap(), expected);
            assert_eq!(status("rotated", 2).await, KeyStatus::Replaced);
            assert_eq!(status("newer", 8).await, KeyStatus::Revoked);
        }
        components::rotate(db, "rotated", key(2), OldKey::Keep).await.unwrap_err();

        execute(db, "DELETE FROM components").await;
        for (id, byte) in [("revoked", 1), ("rotated", 2), ("unused", 3)] {
            components::add(db, &component(id, byte)).await.unwrap();
        }
        assert_eq!(components::list(db).await.unwrap(), expected, "added from an outdated list");
    }

    async fn cursor_does_not_skip_a_number_that_was_reused_during_the_call(db) {
        issue(db, "lost", 1).await;
        issue(db, "new", 2).await;
        back_up(db).await;
        revoke(db, "lost").await;
        let sent = revocations::after(db, 0).await.unwrap();
        let received = restore(db).await;
        revoke(db, "new").await;

        let before = &Cursor::default();
        let after = &Cursor { sent: 2, ..Cursor::default() };
        let exchange =
            Exchange { fileserver: "fs", before, after, sent: &sent, received: &received };
        assert_eq!(revocation_cursors::record(db, exchange).await.unwrap(), 2);
        assert_eq!(revocation_cursors::find(db, "fs").await.unwrap(), *before);

        let sent = &revocations::after(db, 0).await.unwrap()[..2];
        revocation_cursors::record(db, Exchange { sent, ..exchange }).await.unwrap();
        assert_eq!(revocation_cursors::find(db, "fs").await.unwrap(), *after);
    }
}
