//! API tokens and the browser sessions created with them. Only hashes are stored.
//!
//! The audit log identifies actors by token name. An expired or revoked token therefore keeps its
//! row, and so its name, for as long as the log has changes that it made.
use super::transaction::{Tx, within};
use super::values::parse_enum;
use super::{Database, DatabaseError, Result, SqlContext, on, on_writer};
use trued_model::operator::{Operator, OperatorRole};
use trued_model::{DurationMs, Timestamp};

/// Maximum number of valid tokens.
const MAX_TOKENS: i64 = 10_000;

/// Maximum number of sessions per token. Those that expire first are evicted.
const MAX_SESSIONS_PER_TOKEN: i64 = 100;

/// Minimum interval between updates of `used_at`, so that frequent scrapes cause no writes.
pub(crate) const USAGE_UPDATE_INTERVAL_MS: DurationMs = 600_000;

/// Token metadata for display.
#[derive(Debug, Clone, PartialEq, Eq, sqlx::FromRow)]
pub struct TokenRow {
    /// Token name.
    pub name: String,
    /// The role that the token grants.
    pub role: String,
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
pub struct NewToken<'a> {
    /// Token name.
    pub name: &'a str,
    /// The role that the token grants.
    pub role: OperatorRole,
    /// Hash of the secret.
    pub hash: &'a [u8; 32],
    /// The operator who creates it.
    pub created_by: &'a str,
    /// Lifetime, or `None` if it is valid until revoked.
    pub ttl: Option<DurationMs>,
}

/// The token that matches a token or session hash.
#[derive(sqlx::FromRow)]
struct TokenOwnerRow {
    name: String,
    role: String,
    used_at: Option<Timestamp>,
    now: Timestamp,
}

/// Creates a token and returns its expiry time.
///
/// # Errors
/// Fails if the name was used before or the token limit is reached, or on a database error.
pub async fn create(db: &Database, new: &NewToken<'_>) -> Result<Option<Timestamp>> {
    let mut tx = Tx::begin(db).await?;
    let created: Option<Option<Timestamp>> = within!(&mut tx, c => sqlx::query_scalar(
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
    .bind(new.name).bind(new.hash.as_slice()).bind(new.role.as_str()).bind(new.created_by).bind(new.ttl).bind(MAX_TOKENS)
    .fetch_optional(c).await)
    .sql_context("creating a token")?;
    if let Some(expires_at) = created {
        tx.commit().await?;
        return Ok(expires_at);
    }
    drop(tx);
    Err(DatabaseError::Rejected(if by_name(db, new.name).await?.is_some() {
        format!(
            "token name {} was already used; names identify actors in the audit log, so choose \
             another",
            new.name
        )
    } else {
        format!("the limit of {MAX_TOKENS} valid tokens is reached; revoke unused tokens")
    }))
}

/// Returns a page of tokens with names after `after`, ordered by name.
///
/// # Errors
/// Fails on a database error.
pub async fn page(db: &Database, after: &str, limit: i64) -> Result<Vec<TokenRow>> {
    on!(db, p => sqlx::query_as(
        "/* tokens::page */ SELECT name, role, created_at, created_by, expires_at, used_at, \
         revoked_at FROM tokens WHERE name > $1 ORDER BY name LIMIT $2",
    )
    .bind(after).bind(limit).fetch_all(p).await)
    .sql_context("listing tokens")
}

/// Returns the token with this name.
///
/// # Errors
/// Fails on a database error.
pub async fn by_name(db: &Database, name: &str) -> Result<Option<TokenRow>> {
    on!(db, p => sqlx::query_as(
        "/* tokens::by_name */ SELECT name, role, created_at, created_by, expires_at, used_at, \
         revoked_at FROM tokens WHERE name = $1",
    )
    .bind(name).fetch_optional(p).await)
    .sql_context("reading a token")
}

/// Revokes a token and ends its sessions. Returns `false` if it is unknown or already revoked.
///
/// # Errors
/// Fails on a database error.
pub async fn revoke(db: &Database, name: &str) -> Result<bool> {
    let context = "revoking a token";
    let mut tx = Tx::begin(db).await?;
    let revoked = within!(&mut tx, c => sqlx::query(
        "/* tokens::revoke */ UPDATE tokens SET revoked_at = (SELECT now FROM clock) \
          WHERE name = $1 AND revoked_at IS NULL",
    )
    .bind(name).execute(c).await.map(|result| result.rows_affected()))
    .sql_context(context)?;
    within!(&mut tx, c => sqlx::query("/* tokens::delete_sessions */ DELETE FROM sessions WHERE token = $1")
        .bind(name).execute(c).await.map(drop))
    .sql_context(context)?;
    tx.commit().await?;
    Ok(revoked > 0)
}

/// Returns the operator for a token hash, if the token is valid.
///
/// # Errors
/// Fails on a database error.
pub async fn authenticate(db: &Database, hash: &[u8; 32]) -> Result<Option<Operator>> {
    let found: Option<TokenOwnerRow> = on!(db, p => sqlx::query_as(
        "/* tokens::authenticate */ SELECT t.name, t.role, t.used_at, c.now \
         FROM tokens t, clock c WHERE t.hash = $1 AND t.revoked_at IS NULL \
         AND (t.expires_at IS NULL OR t.expires_at > c.now)",
    )
    .bind(hash.as_slice()).fetch_optional(p).await)
    .sql_context("authenticating a token")?;
    resolve_operator(db, found).await
}

/// Returns the operator for a session cookie hash, if the session is valid.
///
/// # Errors
/// Fails on a database error.
pub async fn authenticate_session(db: &Database, hash: &[u8; 32]) -> Result<Option<Operator>> {
    let found: Option<TokenOwnerRow> = on!(db, p => sqlx::query_as(
        "/* tokens::authenticate_session */ SELECT t.name, t.role, t.used_at, c.now \
           FROM sessions l JOIN tokens t ON t.name = l.token, clock c \
          WHERE l.hash = $1 AND l.expires_at > c.now AND t.revoked_at IS NULL \
            AND (t.expires_at IS NULL OR t.expires_at > c.now)",
    )
    .bind(hash.as_slice()).fetch_optional(p).await)
    .sql_context("authenticating a session")?;
    resolve_operator(db, found).await
}

async fn resolve_operator(db: &Database, found: Option<TokenOwnerRow>) -> Result<Option<Operator>> {
    let Some(owner) = found else { return Ok(None) };
    if owner.used_at.is_none_or(|at| owner.now - at >= USAGE_UPDATE_INTERVAL_MS) {
        let recorded = on_writer!(db, p => sqlx::query("/* tokens::used */ UPDATE tokens SET used_at = $2 WHERE name = $1")
            .bind(&owner.name).bind(owner.now).execute(p).await.map(drop))
        .sql_context("recording token use");
        // Authentication must still work while the database is read-only.
        if let Err(error) = recorded {
            tracing::debug!(error = &error as &dyn std::error::Error, "failed to record token use");
        }
    }
    Ok(Some(Operator { role: parse_enum(&owner.role)?, name: owner.name }))
}

/// Creates a browser session for a token and deletes expired sessions.
///
/// # Errors
/// Fails on a database error.
pub async fn create_session(
    db: &Database,
    token: &str,
    hash: &[u8; 32],
    ttl: DurationMs,
) -> Result<()> {
    let context = "creating a session";
    let mut tx = Tx::begin(db).await?;
    within!(&mut tx, c => sqlx::query(
        "/* tokens::prune_sessions */ DELETE FROM sessions WHERE expires_at <= (SELECT now \
         FROM clock) OR token = $1 AND hash NOT IN (SELECT hash FROM sessions WHERE token = $1 \
         ORDER BY expires_at DESC LIMIT $2)",
    )
    .bind(token).bind(MAX_SESSIONS_PER_TOKEN - 1).execute(c).await.map(drop))
    .sql_context(context)?;
    within!(&mut tx, c => sqlx::query(
        "/* tokens::create_session */ INSERT INTO sessions (hash, token, expires_at) \
         SELECT $1, $2, now + $3 FROM clock",
    )
    .bind(hash.as_slice()).bind(token).bind(ttl).execute(c).await.map(drop))
    .sql_context(context)?;
    tx.commit().await
}

/// Deletes a browser session.
///
/// # Errors
/// Fails on a database error.
pub async fn delete_session(db: &Database, hash: &[u8; 32]) -> Result<()> {
    on_writer!(db, p => sqlx::query("/* tokens::delete_session */ DELETE FROM sessions WHERE hash = $1")
        .bind(hash.as_slice()).execute(p).await.map(drop))
    .sql_context("deleting a session")
}
