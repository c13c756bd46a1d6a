//! Tokens of Git clients. Only hashes are stored.

use std::time::Duration;

use sqlx::types::Json;
use trued_model::permissions::Permissions;
use trued_model::{Millis, Timestamp};

use crate::credentials::{TokenKind, USAGE_UPDATE_INTERVAL, ValidCredential};
use crate::engine::transaction::Tx;
use crate::{Database, Result, SqlContext};

/// Token metadata for display.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct GitTokenRow {
    pub name: String,
    /// The user recorded for pushes.
    pub user_name: String,
    pub permissions: Json<Permissions>,
    pub created_at: Timestamp,
    pub created_by: String,
    pub expires_at: Option<Timestamp>,
    /// Time of last use, accurate to ten minutes.
    pub used_at: Option<Timestamp>,
    pub revoked_at: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy)]
pub struct NewGitToken<'a> {
    pub name: &'a str,
    /// The user recorded for pushes.
    pub user: &'a str,
    pub permissions: &'a Permissions,
    /// Hash of the secret.
    pub hash: &'a [u8; 32],
    pub created_by: &'a str,
    /// Lifetime, or `None` if it is valid until revoked.
    pub ttl: Option<Duration>,
}

/// Creates a token and returns its expiry time.
///
/// # Errors
/// Fails if the name is taken or the token limit is reached.
pub async fn create(db: &Database, new: &NewGitToken<'_>) -> Result<Option<Timestamp>> {
    let mut tx = Tx::begin(db).await?;
    // The count takes no lock, so the limit is approximate; see `TokenKind::max_valid`.
    let created: Option<Option<Timestamp>> = tx
        .query(
            r"/* git_tokens::create */
              INSERT INTO git_tokens (name, hash, user_name, permissions, created_at, created_by,
                                      expires_at)
              SELECT $1, $2, $3, $4, now, $5, now + $6
                FROM clock
               WHERE (SELECT count(*)
                        FROM git_tokens
                       WHERE revoked_at IS NULL
                         AND (expires_at IS NULL OR expires_at > clock.now)) < $7
                  ON CONFLICT (name) DO NOTHING
              RETURNING expires_at",
        )
        .bind(new.name)
        .bind(new.hash.as_slice())
        .bind(new.user)
        .bind(Json(new.permissions))
        .bind(new.created_by)
        .bind(new.ttl.map(Millis::from))
        .bind(TokenKind::Git.max_valid())
        .optional_scalar()
        .await
        .sql_context("creating a Git token")?;
    if let Some(expires_at) = created {
        tx.commit().await?;
        return Ok(expires_at);
    }

    // Release SQLite's only write connection before reading why nothing was inserted.
    drop(tx);
    let is_taken = by_name(db, new.name).await?.is_some();
    Err(TokenKind::Git.rejection(new.name, is_taken))
}

/// Returns a page of tokens with names after `after`, ordered by name.
pub async fn page(db: &Database, after: &str, limit: i64) -> Result<Vec<GitTokenRow>> {
    db.read(
        r"/* git_tokens::page */
          SELECT name, user_name, permissions, created_at, created_by, expires_at, used_at,
                 revoked_at
            FROM git_tokens
           WHERE name > $1
           ORDER BY name
           LIMIT $2",
    )
    .bind(after)
    .bind(limit)
    .fetch_all()
    .await
    .sql_context("listing Git tokens")
}

pub async fn by_name(db: &Database, name: &str) -> Result<Option<GitTokenRow>> {
    db.read(
        r"/* git_tokens::by_name */
          SELECT name, user_name, permissions, created_at, created_by, expires_at, used_at,
                 revoked_at
            FROM git_tokens
           WHERE name = $1",
    )
    .bind(name)
    .fetch_optional()
    .await
    .sql_context("reading a Git token")
}

/// Returns the token with this hash, if it is valid.
pub async fn authenticate(db: &Database, hash: &[u8; 32]) -> Result<Option<ValidCredential>> {
    db.read(
        r"/* git_tokens::authenticate */
          SELECT t.user_name, t.permissions,
                 t.expires_at - c.now AS remaining,
                 (t.used_at IS NULL OR c.now - t.used_at >= $2) AS usage_outdated
            FROM git_tokens t, clock c
           WHERE t.hash = $1
             AND t.revoked_at IS NULL
             AND (t.expires_at IS NULL OR t.expires_at > c.now)",
    )
    .bind(hash.as_slice())
    .bind(Millis::from(USAGE_UPDATE_INTERVAL))
    .fetch_optional()
    .await
    .sql_context("authenticating a Git token")
}

/// Records that the token with this hash is in use.
pub async fn record_use(db: &Database, hash: &[u8; 32]) -> Result<()> {
    db.write(
        r"/* git_tokens::record_use */
          UPDATE git_tokens
             SET used_at = (SELECT now FROM clock)
           WHERE hash = $1",
    )
    .bind(hash.as_slice())
    .execute()
    .await
    .sql_context("recording Git token use")?;
    Ok(())
}
