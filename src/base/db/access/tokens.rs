//! API tokens and the browser sessions created with them. Only hashes are stored.
//!
//! The audit log identifies actors by token name. An expired or revoked token therefore keeps its
//! row, and so its name, for as long as the log has changes that it made.

use std::time::Duration;

use trued_model::operator::{Operator, OperatorRole};
use trued_model::{Millis, Timestamp};

use crate::credentials::{TokenKind, USAGE_UPDATE_INTERVAL};
use crate::engine::transaction::Tx;
use crate::{Database, Result, SqlContext};

/// Maximum number of sessions per token. Those that expire first are evicted. Concurrent logins can
/// exceed it until the next login.
const MAX_SESSIONS_PER_TOKEN: i64 = 100;

/// Token metadata for display.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct TokenRow {
    pub name: String,
    pub role: String,
    pub created_at: Timestamp,
    pub created_by: String,
    pub expires_at: Option<Timestamp>,
    /// Time of last use, accurate to ten minutes.
    pub used_at: Option<Timestamp>,
    pub revoked_at: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy)]
pub struct NewToken<'a> {
    pub name: &'a str,
    pub role: OperatorRole,
    /// Hash of the secret.
    pub hash: &'a [u8; 32],
    pub created_by: &'a str,
    /// Lifetime, or `None` if it is valid until revoked.
    pub ttl: Option<Duration>,
}

/// The token that matches a token or session hash.
#[derive(sqlx_macros::FromRow)]
struct TokenOwnerRow {
    name: String,
    role: OperatorRole,
    used_at: Option<Timestamp>,
    now: Timestamp,
}

/// Creates a token and returns its expiry time.
///
/// # Errors
/// Fails if the name was used before or the token limit is reached.
pub async fn create(db: &Database, new: &NewToken<'_>) -> Result<Option<Timestamp>> {
    let mut tx = Tx::begin(db).await?;
    // The count takes no lock, so the limit is approximate; see `TokenKind::max_valid`.
    let created: Option<Option<Timestamp>> = tx
        .query(
            r"/* tokens::create */
              INSERT INTO tokens (name, hash, role, created_at, created_by, expires_at)
              SELECT $1, $2, $3, now, $4, now + $5
                FROM clock
               WHERE (SELECT count(*)
                        FROM tokens
                       WHERE revoked_at IS NULL
                         AND (expires_at IS NULL OR expires_at > clock.now)) < $6
                  ON CONFLICT (name) DO NOTHING
              RETURNING expires_at",
        )
        .bind(new.name)
        .bind(new.hash.as_slice())
        .bind(new.role)
        .bind(new.created_by)
        .bind(new.ttl.map(Millis::from))
        .bind(TokenKind::Api.max_valid())
        .optional_scalar()
        .await
        .sql_context("creating a token")?;
    if let Some(expires_at) = created {
        tx.commit().await?;
        return Ok(expires_at);
    }

    // Release SQLite's only write connection before reading why nothing was inserted.
    drop(tx);
    let is_taken = by_name(db, new.name).await?.is_some();
    Err(TokenKind::Api.rejection(new.name, is_taken))
}

/// Returns a page of tokens with names after `after`, ordered by name.
pub async fn page(db: &Database, after: &str, limit: i64) -> Result<Vec<TokenRow>> {
    db.read(
        r"/* tokens::page */
          SELECT name, role, created_at, created_by, expires_at, used_at, revoked_at
            FROM tokens
           WHERE name > $1
           ORDER BY name
           LIMIT $2",
    )
    .bind(after)
    .bind(limit)
    .fetch_all()
    .await
    .sql_context("listing tokens")
}

pub async fn by_name(db: &Database, name: &str) -> Result<Option<TokenRow>> {
    db.read(
        r"/* tokens::by_name */
          SELECT name, role, created_at, created_by, expires_at, used_at, revoked_at
            FROM tokens
           WHERE name = $1",
    )
    .bind(name)
    .fetch_optional()
    .await
    .sql_context("reading a token")
}

/// Returns the operator for a token hash, if the token is valid.
pub async fn authenticate(db: &Database, hash: &[u8; 32]) -> Result<Option<Operator>> {
    let found: Option<TokenOwnerRow> = db
        .read(
            r"/* tokens::authenticate */
              SELECT t.name, t.role, t.used_at, c.now
                FROM tokens t, clock c
               WHERE t.hash = $1
                 AND t.revoked_at IS NULL
                 AND (t.expires_at IS NULL OR t.expires_at > c.now)",
        )
        .bind(hash.as_slice())
        .fetch_optional()
        .await
        .sql_context("authenticating a token")?;
    resolve_operator(db, found).await
}

/// Returns the operator for a session cookie hash, if the session is valid.
pub async fn authenticate_session(db: &Database, hash: &[u8; 32]) -> Result<Option<Operator>> {
    let found: Option<TokenOwnerRow> = db
        .read(
            r"/* tokens::authenticate_session */
              SELECT t.name, t.role, t.used_at, c.now
                FROM sessions l
                JOIN tokens t ON t.name = l.token, clock c
               WHERE l.hash = $1
                 AND l.expires_at > c.now
                 AND t.revoked_at IS NULL
                 AND (t.expires_at IS NULL OR t.expires_at > c.now)",
        )
        .bind(hash.as_slice())
        .fetch_optional()
        .await
        .sql_context("authenticating a session")?;
    resolve_operator(db, found).await
}

async fn resolve_operator(db: &Database, found: Option<TokenOwnerRow>) -> Result<Option<Operator>> {
    let Some(owner) = found else { return Ok(None) };
    if owner.used_at.is_none_or(|at| owner.now.since(at) >= USAGE_UPDATE_INTERVAL) {
        let recorded = db
            .write(
                r"/* tokens::record_use */
                  UPDATE tokens
                     SET used_at = $2
                   WHERE name = $1",
            )
            .bind(&owner.name)
            .bind(owner.now)
            .execute()
            .await
            .sql_context("recording token use");
        // Authentication must still work while the database is read-only.
        if let Err(error) = recorded {
            tracing::debug!(error = &error as &dyn std::error::Error, "failed to record token use");
        }
    }
    Ok(Some(Operator { role: owner.role, name: owner.name }))
}

/// Creates a browser session for a token and deletes expired sessions.
pub async fn create_session(
    db: &Database,
    token: &str,
    hash: &[u8; 32],
    ttl: Duration,
) -> Result<()> {
    let context = "creating a session";
    let mut tx = Tx::begin(db).await?;

    tx.query(
        r"/* tokens::expire_sessions */
          DELETE FROM sessions
           WHERE expires_at <= (SELECT now FROM clock)
              OR token = $1
                 AND hash NOT IN (SELECT hash
                                    FROM sessions
                                   WHERE token = $1
                                   ORDER BY expires_at DESC
                                   LIMIT $2)",
    )
    .bind(token)
    // Leave room for the new session.
    .bind(MAX_SESSIONS_PER_TOKEN - 1)
    .execute()
    .await
    .sql_context(context)?;

    tx.query(
        r"/* tokens::create_session */
          INSERT INTO sessions (hash, token, expires_at)
          SELECT $1, $2, now + $3
            FROM clock",
    )
    .bind(hash.as_slice())
    .bind(token)
    .bind(Millis::from(ttl))
    .execute()
    .await
    .sql_context(context)?;
    tx.commit().await
}

pub async fn delete_session(db: &Database, hash: &[u8; 32]) -> Result<()> {
    db.write(
        r"/* tokens::delete_session */
          DELETE FROM sessions
           WHERE hash = $1",
    )
    .bind(hash.as_slice())
    .execute()
    .await
    .sql_context("deleting a session")?;
    Ok(())
}
