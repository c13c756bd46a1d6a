//! API, Git and join tokens. Only hashes are stored, and every lookup binds the kind.
//!
//! The audit log identifies actors by the names of their API tokens. An expired or revoked one
//! therefore keeps its row, and so its name, for as long as the log has changes that it made.

use std::time::Duration;

use sqlx::types::Json;
use trued_model::operator::Operator;
use trued_model::permissions::Permissions;
use trued_model::revocation::Revocation;
use trued_model::token::{ApiScope, GitScope, Scope, TokenKind, TokenScope};
use trued_model::{Millis, Timestamp};
use trued_runtime::telemetry::with_causes;

use super::credentials::{USAGE_UPDATE_INTERVAL, ValidCredential};
use super::revocations::RevocationLock;
use crate::engine::transaction::{Transactional, Tx};
use crate::{Database, DatabaseError, Result};

/// A token without its hash. `S` is the scope of its kind, or that of any kind.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct TokenRow<S = TokenScope> {
    pub name: String,
    pub scope: Json<S>,
    /// Number of components that have joined with it.
    pub uses: i64,
    pub created_at: Timestamp,
    pub created_by: String,
    pub expires_at: Option<Timestamp>,
    /// Time of last use, accurate to ten minutes.
    pub used_at: Option<Timestamp>,
    pub revoked_at: Option<Timestamp>,
    /// When the row was read, by the database clock.
    now: Timestamp,
}

impl<S> TokenRow<S> {
    pub fn has_expired(&self) -> bool {
        self.expires_at.is_some_and(|at| at <= self.now)
    }

    fn is_valid(&self) -> bool {
        self.revoked_at.is_none() && !self.has_expired()
    }

    fn is_usage_outdated(&self) -> bool {
        self.used_at.is_none_or(|at| self.now.since(at) >= USAGE_UPDATE_INTERVAL)
    }
}

#[derive(Debug, Clone, Copy)]
pub struct NewToken<'a> {
    pub name: &'a str,
    pub scope: &'a TokenScope,
    pub hash: &'a [u8; 32],
    pub created_by: &'a str,
    /// Lifetime, or `None` if it is valid until revoked.
    pub ttl: Option<Duration>,
}

/// Returns the maximum number of tokens that are neither expired nor revoked. The limit only bounds
/// the table, so it is deliberately approximate: concurrent inserts do not count each other.
const fn max_valid(kind: TokenKind) -> i64 {
    match kind {
        TokenKind::Api | TokenKind::Join => 10_000,
        TokenKind::Git => 100_000,
    }
}

fn name_taken(kind: TokenKind, name: &str) -> DatabaseError {
    DatabaseError::Rejected(format!("{} name {name} is already used; choose another", kind.noun()))
}

/// Fails as [`create`] would, but changes nothing.
pub async fn check_new(db: &Database, kind: TokenKind, name: &str) -> Result<()> {
    if by_name(db, kind, name).await?.is_some() {
        return Err(name_taken(kind, name));
    }
    let valid: i64 = db
        .read(
            r"/* tokens::count_valid */
              SELECT count(*)
                FROM tokens
               WHERE kind = $1
                 AND revoked_at IS NULL
                 AND (expires_at IS NULL OR expires_at > (SELECT now FROM clock))",
        )
        .bind(kind)
        .scalar()
        .await?;
    let limit = max_valid(kind);
    if valid >= limit {
        return Err(DatabaseError::Rejected(format!(
            "the limit of {limit} valid {}s is reached; revoke unused tokens",
            kind.noun()
        )));
    }
    Ok(())
}

/// Creates a token and returns its expiry time.
///
/// # Errors
/// Fails if a token of its kind has the name, or if the limit for that kind is reached.
pub async fn create(db: &dyn Transactional, new: &NewToken<'_>) -> Result<Option<Timestamp>> {
    let kind = new.scope.kind();
    check_new(db.unaudited(), kind, new.name).await?;

    let mut tx = Tx::begin(db).await?;
    let lock = RevocationLock::acquire(&mut tx).await?;
    // Without a `WHERE` clause, SQLite would parse `ON CONFLICT` as a join condition.
    let created: Option<(Timestamp, Option<Timestamp>)> = tx
        .query(
            r"/* tokens::create */
              INSERT INTO tokens (kind, name, hash, scope, created_at, created_by, expires_at)
              SELECT $1, $2, $3, $4, now, $5, now + $6
                FROM clock
               WHERE true
                  ON CONFLICT (kind, name) DO NOTHING
              RETURNING created_at, expires_at",
        )
        .bind(kind)
        .bind(new.name)
        .bind(new.hash.as_slice())
        .bind(Json(new.scope))
        .bind(new.created_by)
        .bind(new.ttl.map(Millis::from))
        .fetch_optional()
        .await?;
    let (created_at, expires_at) = created.ok_or_else(|| name_taken(kind, new.name))?;
    lock.record(&mut tx, &Revocation::Creation { name: new.name.to_owned(), created_at }).await?;
    tx.commit().await?;
    Ok(expires_at)
}

/// Returns a page of the tokens with names after `after`, ordered by name.
pub async fn page(
    db: &Database,
    kind: TokenKind,
    after: &str,
    limit: i64,
) -> Result<Vec<TokenRow>> {
    db.read(
        r"/* tokens::page */
          SELECT name, scope, uses, created_at, created_by, expires_at, used_at, revoked_at,
                 (SELECT now FROM clock) AS now
            FROM tokens
           WHERE kind = $1 AND name > $2
           ORDER BY name
           LIMIT $3",
    )
    .bind(kind)
    .bind(after)
    .bind(limit)
    .fetch_all()
    .await
}

pub async fn by_name(db: &Database, kind: TokenKind, name: &str) -> Result<Option<TokenRow>> {
    db.read(
        r"/* tokens::by_name */
          SELECT name, scope, uses, created_at, created_by, expires_at, used_at, revoked_at, now
            FROM tokens, clock
           WHERE kind = $1 AND name = $2",
    )
    .bind(kind)
    .bind(name)
    .fetch_optional()
    .await
}

/// Returns the token of the kind of `S` that has this hash, even if it is no longer valid.
pub async fn by_hash<S: Scope>(db: &Database, hash: &[u8]) -> Result<Option<TokenRow<S>>> {
    db.read(
        r"/* tokens::by_hash */
          SELECT name, scope, uses, created_at, created_by, expires_at, used_at, revoked_at, now
            FROM tokens, clock
           WHERE kind = $1 AND hash = $2",
    )
    .bind(S::KIND)
    .bind(hash)
    .fetch_optional()
    .await
}

/// Returns the holder of a valid API token, and records the use.
pub async fn authenticate_operator(db: &Database, hash: &[u8]) -> Result<Option<Operator>> {
    let found = by_hash::<ApiScope>(db, hash).await?;
    let Some(token) = found.filter(TokenRow::is_valid) else { return Ok(None) };
    // Authentication must still work while the database is read-only.
    if token.is_usage_outdated()
        && let Err(error) = record_use(db, TokenKind::Api, hash).await
    {
        tracing::debug!(error = with_causes(&error), "failed to record token use");
    }
    Ok(Some(Operator { role: token.scope.role, name: token.name }))
}

/// Returns what a valid Git token permits.
pub async fn authenticate_git(db: &Database, hash: &[u8]) -> Result<Option<ValidCredential>> {
    let found = by_hash::<GitScope>(db, hash).await?;
    let Some(token) = found.filter(TokenRow::is_valid) else { return Ok(None) };
    let remaining = token.expires_at.map(|at| Millis::from(at.since(token.now)));
    let usage_outdated = token.is_usage_outdated();
    let GitScope { user, read, write, admin } = token.scope.0;
    let permissions = Json(Permissions { read, write, admin });
    let token_name = Some(token.name);
    Ok(Some(ValidCredential {
        user_name: user,
        token_name,
        permissions,
        remaining,
        usage_outdated,
    }))
}

pub async fn record_use(db: &Database, kind: TokenKind, hash: &[u8]) -> Result<()> {
    db.write(
        r"/* tokens::record_use */
          UPDATE tokens
             SET used_at = (SELECT now FROM clock)
           WHERE kind = $1 AND hash = $2",
    )
    .bind(kind)
    .bind(hash)
    .execute()
    .await?;
    Ok(())
}

/// Revokes a token, which ends its sessions. Returns `false` if it is unknown or already revoked.
pub async fn revoke(db: &dyn Transactional, kind: TokenKind, name: &str) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    let lock = RevocationLock::acquire(&mut tx).await?;
    let created_at: Option<Timestamp> = tx
        .query(
            r"/* tokens::revoke */
              UPDATE tokens
                 SET revoked_at = (SELECT now FROM clock)
               WHERE kind = $1
                 AND name = $2
                 AND revoked_at IS NULL
              RETURNING created_at",
        )
        .bind(kind)
        .bind(name)
        .optional_scalar()
        .await?;
    let Some(created_at) = created_at else { return Ok(false) };
    lock.record(&mut tx, &Revocation::Token { kind, name: name.to_owned(), created_at }).await?;
    tx.commit().await?;
    Ok(true)
}

/// Repeats a revocation that the database has lost. A later token with the same name stays valid.
pub(crate) async fn apply_revocation(
    tx: &mut Tx,
    kind: TokenKind,
    name: &str,
    created_at: Timestamp,
) -> Result<()> {
    let sql = r"/* tokens::apply_revocation */
        UPDATE tokens
           SET revoked_at = (SELECT now FROM clock)
         WHERE kind = $1
           AND name = $2
           AND created_at = $3
           AND revoked_at IS NULL";
    tx.query(sql).bind(kind).bind(name).bind(created_at).execute().await.map(drop)
}
