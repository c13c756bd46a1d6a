//! Tokens of Git clients. Only hashes are stored.
use super::tokens::USAGE_UPDATE_INTERVAL_MS;
use super::transaction::{Tx, within};
use super::{Database, DatabaseError, Result, SqlContext, on, on_writer};
use sqlx::types::Json;
use trued_model::permissions::Permissions;
use trued_model::{DurationMs, Timestamp};

/// Maximum number of valid tokens.
const MAX_TOKENS: i64 = 100_000;

/// Token metadata for display.
#[derive(Debug, Clone, PartialEq, Eq, sqlx::FromRow)]
pub struct GitTokenRow {
    /// Token name.
    pub name: String,
    /// The user recorded for pushes.
    pub user_name: String,
    /// The access that the token grants.
    pub permissions: Json<Permissions>,
    /// Creation time.
    pub created_at: Timestamp,
    /// The operator who created it.
    pub created_by: String,
    /// Expiry time, if any.
    pub expires_at: Option<Timestamp>,
    /// Time of last use, accurate to ten minutes.
    pub used_at: Option<Timestamp>,
    /// Revocation time.
    pub revoked_at: Option<Timestamp>,
}

/// Parameters for creating a token.
#[derive(Debug, Clone, Copy)]
pub struct NewGitToken<'a> {
    /// Token name.
    pub name: &'a str,
    /// The user recorded for pushes.
    pub user: &'a str,
    /// The access that the token grants.
    pub permissions: &'a Permissions,
    /// Hash of the secret.
    pub hash: &'a [u8; 32],
    /// The operator who creates it.
    pub created_by: &'a str,
    /// Lifetime, or `None` if it is valid until revoked.
    pub ttl: Option<DurationMs>,
}

/// A Git token or SSH key that is neither expired nor revoked.
#[derive(Debug, Clone, PartialEq, Eq, sqlx::FromRow)]
pub struct ValidCredential {
    /// The user recorded for pushes.
    pub user_name: String,
    /// The access that the credential grants.
    pub permissions: Json<Permissions>,
    /// Time until expiry by the database clock, or `None` if it is valid until revoked.
    pub remaining: Option<DurationMs>,
    /// Whether the caller should record the use.
    pub usage_outdated: bool,
}

/// Creates a token and returns its expiry time.
///
/// # Errors
/// Fails if the name is taken or the token limit is reached, or on a database error.
pub async fn create(db: &Database, new: &NewGitToken<'_>) -> Result<Option<Timestamp>> {
    let mut tx = Tx::begin(db).await?;
    let created: Option<Option<Timestamp>> = within!(&mut tx, c => sqlx::query_scalar(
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
    .bind(new.name).bind(new.hash.as_slice()).bind(new.user).bind(Json(new.permissions))
    .bind(new.created_by).bind(new.ttl).bind(MAX_TOKENS).fetch_optional(c).await)
    .sql_context("creating a Git token")?;
    if let Some(expires_at) = created {
        tx.commit().await?;
        return Ok(expires_at);
    }
    drop(tx);
    Err(DatabaseError::Rejected(if by_name(db, new.name).await?.is_some() {
        format!("Git token name {} is already used; choose another", new.name)
    } else {
        format!("the limit of {MAX_TOKENS} valid Git tokens is reached; revoke unused tokens")
    }))
}

/// Returns a page of tokens with names after `after`, ordered by name.
///
/// # Errors
/// Fails on a database error.
pub async fn page(db: &Database, after: &str, limit: i64) -> Result<Vec<GitTokenRow>> {
    on!(db, p => sqlx::query_as(
        "/* git_tokens::page */ SELECT name, user_name, permissions, created_at, created_by, \
         expires_at, used_at, revoked_at FROM git_tokens WHERE name > $1 ORDER BY name LIMIT $2",
    )
    .bind(after).bind(limit).fetch_all(p).await)
    .sql_context("listing Git tokens")
}

/// Returns the token with this name.
///
/// # Errors
/// Fails on a database error.
pub async fn by_name(db: &Database, name: &str) -> Result<Option<GitTokenRow>> {
    on!(db, p => sqlx::query_as(
        "/* git_tokens::by_name */ SELECT name, user_name, permissions, created_at, created_by, \
         expires_at, used_at, revoked_at FROM git_tokens WHERE name = $1",
    )
    .bind(name).fetch_optional(p).await)
    .sql_context("reading a Git token")
}

/// Revokes a token. Returns `false` if it is unknown or already revoked.
///
/// # Errors
/// Fails on a database error.
pub async fn revoke(db: &Database, name: &str) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    let revoked = within!(&mut tx, c => sqlx::query(
        "/* git_tokens::revoke */ UPDATE git_tokens SET revoked_at = (SELECT now FROM clock) \
          WHERE name = $1 AND revoked_at IS NULL",
    )
    .bind(name).execute(c).await.map(|result| result.rows_affected()))
    .sql_context("revoking a Git token")?;
    tx.commit().await?;
    Ok(revoked > 0)
}

/// Returns the token with this hash, if it is valid.
///
/// # Errors
/// Fails on a database error.
pub async fn authenticate(db: &Database, hash: &[u8; 32]) -> Result<Option<ValidCredential>> {
    on!(db, p => sqlx::query_as(
        "/* git_tokens::authenticate */ SELECT t.user_name, t.permissions, \
         t.expires_at - c.now AS remaining, \
         (t.used_at IS NULL OR c.now - t.used_at >= $2) AS usage_outdated \
         FROM git_tokens t, clock c WHERE t.hash = $1 AND t.revoked_at IS NULL \
         AND (t.expires_at IS NULL OR t.expires_at > c.now)",
    )
    .bind(hash.as_slice()).bind(USAGE_UPDATE_INTERVAL_MS).fetch_optional(p).await)
    .sql_context("authenticating a Git token")
}

/// Records that the token with this hash is in use.
///
/// # Errors
/// Fails on a database error.
pub async fn record_use(db: &Database, hash: &[u8; 32]) -> Result<()> {
    on_writer!(db, p => sqlx::query(
        "/* git_tokens::record_use */ UPDATE git_tokens SET used_at = (SELECT now FROM clock) \
          WHERE hash = $1",
    )
    .bind(hash.as_slice()).execute(p).await.map(drop))
    .sql_context("recording Git token use")
}
