//! Public keys of SSH clients, by fingerprint.

use std::time::Duration;

use sqlx::types::Json;
use trued_model::permissions::Permissions;
use trued_model::revocation::Revocation;
use trued_model::ssh_key::SshPublicKey;
use trued_model::{Millis, Timestamp};

use super::credentials::{USAGE_UPDATE_INTERVAL, ValidCredential};
use super::revocations::RevocationLock;
use crate::engine::transaction::{Transactional, Tx};
use crate::{Database, DatabaseError, Result};

/// Maximum number of keys that have not expired.
const MAX_KEYS: i64 = 100_000;

#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct SshKeyRow {
    /// SHA-256 fingerprint.
    pub fingerprint: String,
    pub algorithm: String,
    /// Comment in the public key file.
    pub comment: String,
    /// The user recorded for pushes.
    pub user_name: String,
    pub permissions: Json<Permissions>,
    pub created_at: Timestamp,
    pub created_by: String,
    pub expires_at: Option<Timestamp>,
    /// Time of last use, accurate to ten minutes.
    pub used_at: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy)]
pub struct NewSshKey<'a> {
    pub key: &'a SshPublicKey,
    /// The user recorded for pushes.
    pub user: &'a str,
    pub permissions: &'a Permissions,
    pub created_by: &'a str,
    /// Lifetime, or `None` if it is valid until removed.
    pub ttl: Option<Duration>,
}

/// Adds a key, replacing it if it has expired.
///
/// # Errors
/// Fails if the key exists or the key limit is reached.
pub async fn add(db: &dyn Transactional, new: &NewSshKey<'_>) -> Result<()> {
    let SshPublicKey { fingerprint, algorithm, comment } = new.key;
    let mut tx = Tx::begin(db).await?;
    let lock = RevocationLock::acquire(&mut tx).await?;
    tx.query(
        r"/* ssh_keys::delete_expired */
          DELETE FROM ssh_keys
           WHERE fingerprint = $1
             AND expires_at <= (SELECT now FROM clock)",
    )
    .bind(fingerprint)
    .execute()
    .await?;

    let created_at: Option<Timestamp> = tx
        .query(
            r"/* ssh_keys::add */
              INSERT INTO ssh_keys
                     (fingerprint, algorithm, comment, user_name, permissions, created_at,
                      created_by, expires_at)
              SELECT $1, $2, $3, $4, $5, now, $6, now + $7
                FROM clock
               WHERE (SELECT count(*)
                        FROM ssh_keys
                       WHERE expires_at IS NULL OR expires_at > clock.now) < $8
                  ON CONFLICT (fingerprint) DO NOTHING
              RETURNING created_at",
        )
        .bind(fingerprint)
        .bind(algorithm)
        .bind(comment)
        .bind(new.user)
        .bind(Json(new.permissions))
        .bind(new.created_by)
        .bind(new.ttl.map(Millis::from))
        .bind(MAX_KEYS)
        .optional_scalar()
        .await?;
    if let Some(created_at) = created_at {
        lock.record(&mut tx, &Revocation::Creation { name: fingerprint.clone(), created_at })
            .await?;
        tx.commit().await?;
        return Ok(());
    }

    // Release SQLite's only write connection before reading why nothing was inserted.
    drop(tx);
    if by_fingerprint(db.unaudited(), fingerprint).await?.is_some() {
        return Err(DatabaseError::Rejected(format!("SSH key {fingerprint} already exists")));
    }
    Err(limit_reached())
}

/// Fails as [`add`] would if the key limit is reached.
pub async fn check_limit(db: &Database) -> Result<()> {
    let count: i64 = db
        .read(
            r"/* ssh_keys::check_limit */
              SELECT count(*)
                FROM ssh_keys
               WHERE expires_at IS NULL OR expires_at > (SELECT now FROM clock)",
        )
        .scalar()
        .await?;
    if count < MAX_KEYS { Ok(()) } else { Err(limit_reached()) }
}

fn limit_reached() -> DatabaseError {
    DatabaseError::Rejected(format!(
        "the limit of {MAX_KEYS} SSH keys is reached; remove unused keys"
    ))
}

/// Returns a page of keys with fingerprints after `after`, ordered by fingerprint.
pub async fn page(db: &Database, after: &str, limit: i64) -> Result<Vec<SshKeyRow>> {
    db.read(
        r"/* ssh_keys::page */
          SELECT fingerprint, algorithm, comment, user_name, permissions, created_at, created_by,
                 expires_at, used_at
            FROM ssh_keys
           WHERE fingerprint > $1
           ORDER BY fingerprint
           LIMIT $2",
    )
    .bind(after)
    .bind(limit)
    .fetch_all()
    .await
}

/// Returns the key with this fingerprint, even if it has expired.
pub async fn by_fingerprint(db: &Database, fingerprint: &str) -> Result<Option<SshKeyRow>> {
    db.read(
        r"/* ssh_keys::by_fingerprint */
          SELECT fingerprint, algorithm, comment, user_name, permissions, created_at, created_by,
                 expires_at, used_at
            FROM ssh_keys
           WHERE fingerprint = $1",
    )
    .bind(fingerprint)
    .fetch_optional()
    .await
}

/// Removes a key. Returns `false` if it is unknown.
pub async fn remove(db: &dyn Transactional, fingerprint: &str) -> Result<bool> {
    // Only a transaction writes the handle's audit entries.
    let mut tx = Tx::begin(db).await?;
    let lock = RevocationLock::acquire(&mut tx).await?;
    let created_at: Option<Timestamp> = tx
        .query(
            r"/* ssh_keys::remove */
              DELETE FROM ssh_keys
               WHERE fingerprint = $1
              RETURNING created_at",
        )
        .bind(fingerprint)
        .optional_scalar()
        .await?;
    let Some(created_at) = created_at else { return Ok(false) };
    let fingerprint = fingerprint.to_owned();
    lock.record(&mut tx, &Revocation::SshKey { fingerprint, created_at }).await?;
    tx.commit().await?;
    Ok(true)
}

/// Repeats a removal that the database has lost. A key that was added again stays.
pub(crate) async fn apply_revocation(
    tx: &mut Tx,
    fingerprint: &str,
    created_at: Timestamp,
) -> Result<()> {
    let sql = r"/* ssh_keys::apply_revocation */
        DELETE FROM ssh_keys
         WHERE fingerprint = $1 AND created_at = $2";
    tx.query(sql).bind(fingerprint).bind(created_at).execute().await.map(drop)
}

/// Returns the key with this fingerprint, if it is valid.
pub async fn authenticate(db: &Database, fingerprint: &str) -> Result<Option<ValidCredential>> {
    db.read(
        r"/* ssh_keys::authenticate */
          SELECT k.user_name, k.permissions,
                 k.expires_at - c.now AS remaining,
                 (k.used_at IS NULL OR c.now - k.used_at >= $2) AS usage_outdated
            FROM ssh_keys k, clock c
           WHERE k.fingerprint = $1 AND (k.expires_at IS NULL OR k.expires_at > c.now)",
    )
    .bind(fingerprint)
    .bind(Millis::from(USAGE_UPDATE_INTERVAL))
    .fetch_optional()
    .await
}

/// Records that the key with this fingerprint is in use.
pub async fn record_use(db: &Database, fingerprint: &str) -> Result<()> {
    db.write(
        r"/* ssh_keys::record_use */
          UPDATE ssh_keys
             SET used_at = (SELECT now FROM clock)
           WHERE fingerprint = $1",
    )
    .bind(fingerprint)
    .execute()
    .await?;
    Ok(())
}
