//! Tests that expired and revoked rows do not count towards limits, and are deleted.

use trued_model::operator::OperatorRole;
use trued_model::permissions::Permissions;
use trued_model::ssh_key::SshPublicKey;
use trued_model::token::{ApiScope, GitScope, JoinScope, TokenKind, TokenScope};

use super::*;
use crate::DatabaseError;
use crate::access::{sessions, ssh_keys, tokens};
use crate::reconcile::history::{self, HistoryTable};

const NO_ACCESS: Permissions =
    Permissions { read: Vec::new(), write: Vec::new(), admin: Vec::new() };

/// Runs `insert`, which selects from `numbered (name, hash)`, with `count` distinct rows.
#[allow(clippy::disallowed_types, reason = "the statement differs only by table")]
async fn fill(db: &Database, count: i64, insert: &str) {
    let bytes = db.engine().sql("BLOB", "BYTEA");
    let text = format!(
        r"WITH RECURSIVE n (i) AS (
            SELECT 1
             UNION ALL
            SELECT i + 1
              FROM n
             WHERE i < {count}
          ),
          numbered (name, hash) AS (SELECT 'n' || i, CAST('n' || i AS {bytes}) FROM n) {insert}"
    );
    db.write(sqlx::AssertSqlSafe(text)).execute().await.unwrap();
}

async fn expire(db: &Database, table: HistoryTable) -> u64 {
    history::expire(db, table, db.now().await.unwrap(), 1_000_000).await.unwrap()
}

#[track_caller]
fn assert_rejected<T: std::fmt::Debug>(result: &crate::Result<T>, text: &str) {
    assert!(
        matches!(result, Err(DatabaseError::Rejected(why)) if why.contains(text)),
        "{result:?}"
    );
}

async fn create_token(db: &Database, kind: TokenKind, name: &str, byte: u8) -> crate::Result<()> {
    let scope = &match kind {
        TokenKind::Api => TokenScope::Api(ApiScope { role: OperatorRole::Viewer }),
        TokenKind::Git => TokenScope::Git(GitScope::default()),
        TokenKind::Join => {
            TokenScope::Join(JoinScope { role: Role::Agent, fileserver: None, max_uses: 1 })
        }
    };
    let new = tokens::NewToken { name, scope, hash: &[byte; 32], created_by: "me", ttl: None };
    tokens::create(db, &new).await.map(drop)
}

on_each_engine! {
    #[ignore = "slow"]
    async fn only_valid_tokens_of_the_same_kind_count_and_remain(db) {
        for (kind, limit, other_kind) in [
            (TokenKind::Api, 10_000, TokenKind::Join),
            (TokenKind::Join, 10_000, TokenKind::Api),
            (TokenKind::Git, 100_000, TokenKind::Api),
        ] {
            execute(db, "DELETE FROM tokens").await;
            create_token(db, kind, "first", 1).await.unwrap();
            sessions::create(db, &[1; 32], &[9; 32], Duration::from_hours(1)).await.unwrap();
            let insert = r"
                INSERT INTO tokens (kind, name, hash, scope, created_at, created_by)
                SELECT t.kind, n.name, n.hash, t.scope, 1, 'me'
                  FROM numbered n, tokens t";
            fill(db, limit - 1, insert).await;
            assert_rejected(&create_token(db, kind, "a", 2).await, "limit");
            assert_rejected(&tokens::check_new(db, kind, "a").await, "limit");
            assert_rejected(&tokens::check_new(db, kind, "n1").await, "already used");
            create_token(db, other_kind, "n1", 4).await.unwrap();

            execute(db, "UPDATE tokens SET expires_at = 2 WHERE name = 'first'").await;
            execute(db, "UPDATE tokens SET revoked_at = 2 WHERE name = 'n2'").await;
            create_token(db, kind, "a", 2).await.unwrap();
            create_token(db, kind, "b", 3).await.unwrap();
            assert_eq!(expire(db, HistoryTable::Tokens).await, 2);
            assert_eq!(query_i64(db, "SELECT count(*) FROM sessions").await, 0);
        }
    }

    async fn revoked_api_token_keeps_its_name_while_the_audit_log_has_its_changes(db) {
        create_token(db, TokenKind::Api, "ann", 1).await.unwrap();
        create_token(db, TokenKind::Git, "ann", 3).await.unwrap();
        execute(db, "UPDATE tokens SET revoked_at = 2").await;
        let change = r"
            INSERT INTO audit_log (at, actor, action, subject)
            VALUES (1, 'ann', 'a', 's')";
        execute(db, change).await;
        assert_eq!(expire(db, HistoryTable::Tokens).await, 1, "only the Git token");
        assert_rejected(&create_token(db, TokenKind::Api, "ann", 2).await, "already used");
        expire(db, HistoryTable::Audit).await;
        assert_eq!(expire(db, HistoryTable::Tokens).await, 1);
    }

    #[ignore = "slow"]
    async fn expired_ssh_keys_do_not_count_and_can_be_added_again(db) {
        let insert = r"
            INSERT INTO ssh_keys
                   (fingerprint, algorithm, comment, user_name, permissions, created_at,
                    created_by, expires_at)
            SELECT name, 'a', '', 'ann', '{}', 1, 'me', 2
              FROM numbered";
        fill(db, 100_000, insert).await;
        execute(db, "UPDATE ssh_keys SET expires_at = NULL").await;
        assert_rejected(&ssh_keys::check_limit(db).await, "limit");
        execute(db, "UPDATE ssh_keys SET expires_at = 2").await;
        ssh_keys::check_limit(db).await.unwrap();
        for fingerprint in ["new", "n1"] {
            let key = SshPublicKey {
                algorithm: "a".to_owned(),
                fingerprint: fingerprint.to_owned(),
                comment: String::new(),
            };
            let new = ssh_keys::NewSshKey {
                key: &key,
                user: "bob",
                permissions: &NO_ACCESS,
                created_by: "me",
                ttl: None,
            };
            ssh_keys::add(db, &new).await.unwrap();
            assert_rejected(&ssh_keys::add(db, &new).await, "already exists");
        }
        assert_eq!(expire(db, HistoryTable::SshKeys).await, 99_999);
    }

    async fn expired_sessions_and_exceptions_are_deleted(db) {
        create_token(db, TokenKind::Api, "ann", 1).await.unwrap();
        sessions::create(db, &[1; 32], &[1; 32], Duration::from_hours(1)).await.unwrap();
        sessions::create(db, &[1; 32], &[2; 32], Duration::ZERO).await.unwrap();
        next_tick(db).await;
        let insert = r"
            INSERT INTO exceptions
            VALUES (1, 'pause', 'old', '', 'me', 'r', 1, 2),
                   (2, 'pause', 'endless', '', 'me', 'r', 1, NULL),
                   (3, 'mute', 'new', '', 'me', 'r', 1, 9000000000000)";
        execute(db, insert).await;
        for table in [HistoryTable::Sessions, HistoryTable::Exceptions] {
            assert_eq!(expire(db, table).await, 1, "{table:?}");
        }
    }
}
