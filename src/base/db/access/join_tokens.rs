//! Join tokens, with which a limited number of components of one role can join the fleet. Only
//! hashes are stored.

use std::time::Duration;

use trued_model::grant::{Component, Role};
use trued_model::key::PublicKey;
use trued_model::{Millis, Timestamp};

use crate::credentials::TokenKind;
use crate::engine::transaction::Tx;
use crate::{Database, DatabaseError, Result, SqlContext, components, fileservers};

const JOINING: &str = "joining the fleet";

/// A join token without its hash.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct JoinTokenRow {
    pub name: String,
    /// Role of the components that may join with it.
    pub role: String,
    /// The fileserver whose key it replaces. Such a token admits no new component.
    pub fileserver: Option<String>,
    pub uses: i64,
    pub max_uses: i64,
    pub created_at: Timestamp,
    pub created_by: String,
    pub expires_at: Timestamp,
    pub revoked_at: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy)]
pub struct NewJoinToken<'a> {
    pub name: &'a str,
    /// Hash of the token.
    pub hash: &'a [u8; 32],
    /// Role of the components that may join with it.
    pub role: Role,
    /// The fileserver whose key it replaces.
    pub fileserver: Option<&'a str>,
    pub max_uses: i64,
    pub created_by: &'a str,
    pub ttl: Duration,
}

/// Creates a join token and returns its expiry time.
///
/// # Errors
/// Fails if the name is taken or the token limit is reached.
pub async fn create(db: &Database, new: &NewJoinToken<'_>) -> Result<Timestamp> {
    let mut tx = Tx::begin(db).await?;
    // The count takes no lock, so the limit is approximate; see `TokenKind::max_valid`.
    let created: Option<Timestamp> = tx
        .query(
            r"/* join_tokens::create */
              INSERT INTO join_tokens
                     (name, hash, role, max_uses, created_at, created_by, expires_at, fileserver)
              SELECT $1, $2, $3, $4, now, $5, now + $6, $8
                FROM clock
               WHERE (SELECT count(*)
                        FROM join_tokens
                       WHERE revoked_at IS NULL
                         AND expires_at > clock.now) < $7
                  ON CONFLICT (name) DO NOTHING
              RETURNING expires_at",
        )
        .bind(new.name)
        .bind(new.hash.as_slice())
        .bind(new.role)
        .bind(new.max_uses)
        .bind(new.created_by)
        .bind(Millis::from(new.ttl))
        .bind(TokenKind::Join.max_valid())
        .bind(new.fileserver)
        .optional_scalar()
        .await
        .sql_context("creating a join token")?;
    if let Some(expires_at) = created {
        tx.commit().await?;
        return Ok(expires_at);
    }

    // Release SQLite's only write connection before reading why nothing was inserted.
    drop(tx);
    let is_taken = by_name(db, new.name).await?.is_some();
    Err(TokenKind::Join.rejection(new.name, is_taken))
}

/// Returns a page of join tokens with names after `after`, ordered by name.
pub async fn page(db: &Database, after: &str, limit: i64) -> Result<Vec<JoinTokenRow>> {
    db.read(
        r"/* join_tokens::page */
          SELECT name, role, fileserver, uses, max_uses, created_at, created_by, expires_at,
                 revoked_at
            FROM join_tokens
           WHERE name > $1
           ORDER BY name
           LIMIT $2",
    )
    .bind(after)
    .bind(limit)
    .fetch_all()
    .await
    .sql_context("listing join tokens")
}

pub async fn by_name(db: &Database, name: &str) -> Result<Option<JoinTokenRow>> {
    db.read(
        r"/* join_tokens::by_name */
          SELECT name, role, fileserver, uses, max_uses, created_at, created_by, expires_at,
                 revoked_at
            FROM join_tokens
           WHERE name = $1",
    )
    .bind(name)
    .fetch_optional()
    .await
    .sql_context("reading a join token")
}

/// Returns the join token with this hash, even if it is no longer valid.
pub async fn by_hash(db: &Database, hash: &[u8; 32]) -> Result<Option<JoinTokenRow>> {
    db.read(
        r"/* join_tokens::by_hash */
          SELECT name, role, fileserver, uses, max_uses, created_at, created_by, expires_at,
                 revoked_at
            FROM join_tokens
           WHERE hash = $1",
    )
    .bind(hash.as_slice())
    .fetch_optional()
    .await
    .sql_context("verifying a join token")
}

/// Takes one use of the token named `token` and adds a component, in one transaction. An agent has
/// a `location`, and also gets a fileserver.
///
/// # Errors
/// Fails without a change if the token is not valid for the component, if any component or
/// fileserver ever had its name, or if a fileserver that is neither retired nor lost has its URL.
pub async fn redeem(
    db: &Database,
    token: &str,
    component: &Component,
    location: Option<fileservers::AgentLocation<'_>>,
) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    // The row lock serializes joins with one token, so the name check sees every earlier one.
    take_use(&mut tx, token, component.role, None).await?;
    ensure_name_unused(&mut tx, component).await?;
    if let Some(location) = location {
        ensure_url_unused(&mut tx, location.url).await?;
        fileservers::insert(&mut tx, &component.id, location, component).await?;
    } else {
        components::insert(&mut tx, component).await?;
    }
    tx.commit().await
}

/// Takes the use of a token that was created for `fileserver`, makes `key` its agent's only key,
/// and allows one [disk replacement](crate::disk_replacement), in one transaction.
///
/// # Errors
/// Fails without a change if the token is not valid for the fileserver, or if that is retired.
pub async fn replace_key(
    db: &Database,
    token: &str,
    fileserver: &str,
    key: PublicKey,
) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    take_use(&mut tx, token, Role::Agent, Some(fileserver)).await?;
    let updated = tx
        .query(
            r"/* join_tokens::replace_key */
              UPDATE components
                 SET public_key = $2, next_public_key = NULL
               WHERE id = $1
                 AND role = 'agent'
                 AND revoked_at IS NULL
                 AND EXISTS (SELECT 1
                               FROM fileservers f
                              WHERE f.name = $1 AND f.intent <> 'retire')",
        )
        .bind(fileserver)
        .bind(key)
        .execute()
        .await
        .sql_context(JOINING)?;
    if updated == 0 {
        return Err(DatabaseError::Rejected(format!(
            "fileserver {fileserver} is retired; join under a new name, or first run `trued \
             fileserver serve {fileserver}`"
        )));
    }
    tx.query(
        r"/* join_tokens::allow_new_disk */
          UPDATE fileservers
             SET disk_token = $2
           WHERE name = $1",
    )
    .bind(fileserver)
    .bind(token)
    .execute()
    .await
    .sql_context(JOINING)?;
    tx.commit().await
}

async fn take_use(tx: &mut Tx, token: &str, role: Role, fileserver: Option<&str>) -> Result<()> {
    let updated = tx
        .query(
            r"/* join_tokens::take_use */
              UPDATE join_tokens
                 SET uses = uses + 1
               WHERE name = $1
                 AND role = $2
                 AND fileserver IS NOT DISTINCT FROM CAST($3 AS TEXT)
                 AND uses < max_uses
                 AND revoked_at IS NULL
                 AND expires_at > (SELECT now FROM clock)",
        )
        .bind(token)
        .bind(role)
        .bind(fileserver)
        .execute()
        .await
        .sql_context(JOINING)?;
    if updated == 0 {
        return Err(DatabaseError::Rejected(format!("join token {token} is no longer valid")));
    }
    Ok(())
}

async fn ensure_name_unused(tx: &mut Tx, component: &Component) -> Result<()> {
    let existing: i64 = tx
        .query(
            r"/* join_tokens::name_in_use */
              SELECT (SELECT count(*) FROM components WHERE id = $1)
                       + (SELECT count(*) FROM fileservers WHERE name = $1)",
        )
        .bind(&component.id)
        .scalar()
        .await
        .sql_context(JOINING)?;
    if existing > 0 {
        let remedy = if component.role == Role::Agent {
            format!("a token from `trued join-token create NAME --fileserver {}`", component.id)
        } else {
            format!("`trued component rotate {}`", component.id)
        };
        return Err(DatabaseError::Rejected(format!(
            "the name {0} is already used, and this token never replaces a component; choose \
             another with --name, or replace a lost key with {remedy}",
            component.id
        )));
    }
    Ok(())
}

/// Ignores lost fileservers: a replacement may need the address before the lost one can be retired.
async fn ensure_url_unused(tx: &mut Tx, url: &str) -> Result<()> {
    let owner: Option<String> = tx
        .query(
            r"/* join_tokens::url_in_use */
              SELECT name
                FROM fileservers
               WHERE url = $1
                 AND intent <> 'retire'
                 AND lost_at IS NULL
               LIMIT 1",
        )
        .bind(url)
        .optional_scalar()
        .await
        .sql_context(JOINING)?;
    if let Some(owner) = owner {
        return Err(DatabaseError::Rejected(format!(
            "fileserver {owner} already has the agent URL {url}; choose another with \
             --agent-url, or first run `trued fileserver set`, `retire` or `lost` for {owner}"
        )));
    }
    Ok(())
}
