//! Join tokens, which admit a limited number of new components of one role. Only hashes are stored.
use super::transaction::{Tx, within};
use super::{Database, DatabaseError, Result, SqlContext, components, fileservers, on};
use trued_model::grant::{Component, Role};
use trued_model::{DurationMs, Timestamp};

/// Maximum number of join tokens that are neither expired nor revoked.
const MAX_TOKENS: i64 = 10_000;

/// A join token without its hash.
#[derive(Debug, Clone, PartialEq, Eq, sqlx::FromRow)]
pub struct JoinTokenRow {
    /// Token name.
    pub name: String,
    /// Role of the components that it admits.
    pub role: String,
    /// Number of components that have joined with it.
    pub uses: i64,
    /// Number of components that may join with it.
    pub max_uses: i64,
    /// Creation time.
    pub created_at: Timestamp,
    /// The operator who created it.
    pub created_by: String,
    /// Expiry time.
    pub expires_at: Timestamp,
    /// Revocation time.
    pub revoked_at: Option<Timestamp>,
}

/// Parameters for creating a join token.
#[derive(Debug, Clone, Copy)]
pub struct NewJoinToken<'a> {
    /// Token name.
    pub name: &'a str,
    /// Hash of the token.
    pub hash: &'a [u8; 32],
    /// Role of the components that it admits.
    pub role: Role,
    /// Number of components that may join with it.
    pub max_uses: i64,
    /// The operator who creates it.
    pub created_by: &'a str,
    /// Lifetime.
    pub ttl: DurationMs,
}

/// Creates a join token and returns its expiry time.
///
/// # Errors
/// Fails if the name is taken or the token limit is reached, or on a database error.
pub async fn create(db: &Database, new: &NewJoinToken<'_>) -> Result<Timestamp> {
    let mut tx = Tx::begin(db).await?;
    let created: Option<Timestamp> = within!(&mut tx, c => sqlx::query_scalar(
        r"/* join_tokens::create */
          INSERT INTO join_tokens (name, hash, role, max_uses, created_at, created_by, expires_at)
          SELECT $1, $2, $3, $4, now, $5, now + $6
            FROM clock
           WHERE (SELECT count(*)
                    FROM join_tokens
                   WHERE revoked_at IS NULL
                     AND expires_at > clock.now) < $7
              ON CONFLICT (name) DO NOTHING
          RETURNING expires_at",
    )
    .bind(new.name).bind(new.hash.as_slice()).bind(new.role.as_str()).bind(new.max_uses)
    .bind(new.created_by).bind(new.ttl).bind(MAX_TOKENS)
    .fetch_optional(c).await)
    .sql_context("creating a join token")?;
    if let Some(expires_at) = created {
        tx.commit().await?;
        return Ok(expires_at);
    }
    drop(tx);
    Err(DatabaseError::Rejected(if by_name(db, new.name).await?.is_some() {
        format!("join token name {} is already used; choose another", new.name)
    } else {
        format!("the limit of {MAX_TOKENS} valid join tokens is reached; revoke unused tokens")
    }))
}

/// Returns a page of join tokens with names after `after`, ordered by name.
///
/// # Errors
/// Fails on a database error.
pub async fn page(db: &Database, after: &str, limit: i64) -> Result<Vec<JoinTokenRow>> {
    on!(db, p => sqlx::query_as(
        "/* join_tokens::page */ SELECT name, role, uses, max_uses, created_at, created_by, \
         expires_at, revoked_at FROM join_tokens WHERE name > $1 ORDER BY name LIMIT $2",
    )
    .bind(after).bind(limit).fetch_all(p).await)
    .sql_context("listing join tokens")
}

/// Returns the join token with this name.
///
/// # Errors
/// Fails on a database error.
pub async fn by_name(db: &Database, name: &str) -> Result<Option<JoinTokenRow>> {
    on!(db, p => sqlx::query_as(
        "/* join_tokens::by_name */ SELECT name, role, uses, max_uses, created_at, created_by, \
         expires_at, revoked_at FROM join_tokens WHERE name = $1",
    )
    .bind(name).fetch_optional(p).await)
    .sql_context("reading a join token")
}

/// Returns the join token with this hash, even if it is no longer valid.
///
/// # Errors
/// Fails on a database error.
pub async fn by_hash(db: &Database, hash: &[u8; 32]) -> Result<Option<JoinTokenRow>> {
    on!(db, p => sqlx::query_as(
        "/* join_tokens::by_hash */ SELECT name, role, uses, max_uses, created_at, created_by, \
         expires_at, revoked_at FROM join_tokens WHERE hash = $1",
    )
    .bind(hash.as_slice()).fetch_optional(p).await)
    .sql_context("verifying a join token")
}

/// Revokes a join token. Returns `false` if it is unknown or already revoked.
///
/// # Errors
/// Fails on a database error.
pub async fn revoke(db: &Database, name: &str) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    let revoked = within!(&mut tx, c => sqlx::query(
        "/* join_tokens::revoke */ UPDATE join_tokens SET revoked_at = (SELECT now FROM clock) \
         WHERE name = $1 AND revoked_at IS NULL",
    )
    .bind(name).execute(c).await.map(|result| result.rows_affected()))
    .sql_context("revoking a join token")?;
    tx.commit().await?;
    Ok(revoked > 0)
}

/// Takes one use of the token named `token` and adds a component, in one transaction. `fileserver`
/// is the rack and URL of an agent.
///
/// # Errors
/// Fails without a change if the token is not valid for the component, if any component or
/// fileserver ever had its name, if a fileserver that is neither retired nor lost has its URL, or
/// on a database error.
pub async fn redeem(
    db: &Database,
    token: &str,
    component: &Component,
    fileserver: Option<(&str, &str)>,
) -> Result<()> {
    let context = "joining the fleet";
    let mut tx = Tx::begin(db).await?;
    // The row lock serializes joins with one token, so the name check sees every earlier one.
    let updated = within!(&mut tx, c => sqlx::query(
        "/* join_tokens::take_use */ UPDATE join_tokens SET uses = uses + 1 \
         WHERE name = $1 AND role = $2 AND uses < max_uses AND revoked_at IS NULL \
         AND expires_at > (SELECT now FROM clock)",
    )
    .bind(token).bind(component.role.as_str())
    .execute(c).await.map(|result| result.rows_affected()))
    .sql_context(context)?;
    if updated == 0 {
        return Err(DatabaseError::Rejected(format!("join token {token} is no longer valid")));
    }
    let existing: i64 = within!(&mut tx, c => sqlx::query_scalar(
        "/* join_tokens::name_in_use */ SELECT (SELECT count(*) FROM components WHERE id = $1) \
         + (SELECT count(*) FROM fileservers WHERE name = $1)",
    )
    .bind(&component.id).fetch_one(c).await)
    .sql_context(context)?;
    if existing > 0 {
        return Err(DatabaseError::Rejected(format!(
            "the name {0} is already used, and joining never replaces a component; choose another \
             with --name, or replace a lost key with `trued component rotate {0}`",
            component.id
        )));
    }
    if let Some((rack, url)) = fileserver {
        // The replacement of a lost fileserver may need its address before it can be retired.
        let owner: Option<String> = within!(&mut tx, c => sqlx::query_scalar(
            "/* join_tokens::url_in_use */ SELECT name FROM fileservers \
             WHERE url = $1 AND intent <> 'retire' AND lost_at IS NULL LIMIT 1",
        )
        .bind(url).fetch_optional(c).await)
        .sql_context(context)?;
        if let Some(owner) = owner {
            return Err(DatabaseError::Rejected(format!(
                "fileserver {owner} already has the agent URL {url}; choose another with \
                 --agent-url, or first run `trued fileserver set`, `retire` or `lost` for {owner}"
            )));
        }
        fileservers::insert(&mut tx, &component.id, rack, url, component).await?;
    } else {
        components::insert(&mut tx, component).await?;
    }
    tx.commit().await
}
