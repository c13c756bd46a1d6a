//! Components and their public keys.
//!
//! The ID of a revoked component is never reused. `next_public_key` is a key that was registered
//! but not used yet. It equals `public_key` if the old key was revoked without waiting for that.

use trued_model::Timestamp;
use trued_model::grant::{Component, Role};
use trued_model::key::PublicKey;
use trued_model::revocation::{ComponentKeys, KeyHistory, Revocation};

use super::revocations::{self, RevocationLock};
use crate::engine::transaction::{Transactional, Tx};
use crate::{Database, DatabaseError, Result};

/// Returns the trusted components, ordered by ID: all except revoked ones and the agents of retired
/// fileservers.
pub async fn list(db: &Database) -> Result<Vec<Component>> {
    let mut components: Vec<Component> = db
        .read(
            r"/* components::list */
              SELECT id, role, name, public_key, next_public_key
                FROM components
               WHERE revoked_at IS NULL
                 AND id NOT IN (SELECT f.name FROM fileservers f WHERE f.intent = 'retire')",
        )
        .fetch_all()
        .await?;
    // Sort by bytes instead of the server's collation, because agents compare a digest of this
    // list.
    components.sort_by(|left, right| left.id.cmp(&right.id));
    Ok(components)
}

/// Adds a component. Does nothing if it already exists.
///
/// # Errors
/// Fails if the ID belongs to another key.
pub async fn add(db: &dyn Transactional, component: &Component) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    insert(&mut tx, component).await?;
    tx.commit().await
}

/// Like [`add`], for an operator who requests credentials. Replaces unused credentials with the
/// same name and role, because the earlier response with the key may have been lost.
///
/// # Errors
/// Fails if the ID belongs to a component that has already run.
pub async fn enroll(db: &dyn Transactional, component: &Component) -> Result<()> {
    begin_enroll(db, component).await?.commit().await
}

/// Fails as [`enroll`] would, but changes nothing.
pub async fn check_enroll(db: &Database, component: &Component) -> Result<()> {
    begin_enroll(db, component).await.map(drop)
}

async fn begin_enroll(db: &dyn Transactional, component: &Component) -> Result<Tx> {
    let mut tx = Tx::begin(db).await?;
    let change = KeyChange::begin(&mut tx, &component.id, component.public_key).await?;
    delete_unused(&mut tx, component).await?;
    insert(&mut tx, component).await?;
    change.finish(&mut tx).await?;
    Ok(tx)
}

/// Surrounds the statements that give a component another key, and records the keys that they drop.
pub(crate) struct KeyChange<'a> {
    id: &'a str,
    lock: RevocationLock,
    before: Option<ComponentKeys>,
}

impl<'a> KeyChange<'a> {
    /// # Errors
    /// Fails if the `new` key is revoked, because a recovery would revoke it again.
    pub(crate) async fn begin(tx: &mut Tx, id: &'a str, new: PublicKey) -> Result<Self> {
        let lock = RevocationLock::acquire(tx).await?;
        if KeyHistory(&revocations::named_in(tx, id).await?).successor(new).is_some() {
            return Err(DatabaseError::Rejected(format!(
                "this key of component {id} was revoked; generate a new one"
            )));
        }
        Ok(Self { id, lock, before: registered_keys(tx, id).await? })
    }

    pub(crate) async fn finish(self, tx: &mut Tx) -> Result<()> {
        if let Some((before, after)) = self.before.zip(registered_keys(tx, self.id).await?) {
            for revocation in before.revocations(self.id, after) {
                self.lock.record(tx, &revocation).await?;
            }
        }
        Ok(())
    }
}

async fn registered_keys(tx: &mut Tx, id: &str) -> Result<Option<ComponentKeys>> {
    let sql = r"/* components::registered_keys */
        SELECT public_key, next_public_key
          FROM components
         WHERE id = $1";
    tx.query(sql).bind(id).fetch_optional().await
}

/// Makes a component's row agree with the recorded revocations.
pub(crate) async fn apply_revocations(tx: &mut Tx, id: &str) -> Result<()> {
    let recorded = revocations::named_in(tx, id).await?;
    if recorded.is_empty() {
        return Ok(());
    }
    let Some(registered) = registered_keys(tx, id).await? else { return Ok(()) };
    let history = KeyHistory(&recorded);
    let keys = history.roll_forward(registered);
    tx.query(
        r"/* components::apply_revocations */
          UPDATE components
             SET public_key = $2,
                 next_public_key = $3,
                 revoked_at = CASE WHEN $4 THEN (SELECT now FROM clock) END
           WHERE id = $1 AND revoked_at IS NULL",
    )
    .bind(id)
    .bind(keys.public_key)
    .bind(keys.next_public_key)
    .bind(history.ends(keys))
    .execute()
    .await
    .map(drop)
}

/// Adds a revoked component that the database does not know, so that its ID is not reused.
pub(crate) async fn reserve_id(tx: &mut Tx, id: &str, role: Role, key: PublicKey) -> Result<()> {
    // Without a `WHERE` clause, SQLite would parse `ON CONFLICT` as a join condition.
    let sql = r"/* components::reserve_id */
        INSERT INTO components (id, role, name, public_key, created_at, revoked_at)
        SELECT $1, $2, $1, $3, now, now
          FROM clock
         WHERE true
            ON CONFLICT (id) DO NOTHING";
    tx.query(sql).bind(id).bind(role).bind(key).execute().await.map(drop)
}

/// Deletes the key of a component that never started. An agent's activity is recorded only on its
/// fileserver.
pub(crate) async fn delete_unused(tx: &mut Tx, component: &Component) -> Result<()> {
    tx.query(
        r"/* components::delete_unused */
          DELETE FROM components
           WHERE id = $1
             AND role = $2
             AND revoked_at IS NULL
             AND started_at IS NULL
             AND seen_at IS NULL
             AND NOT EXISTS (SELECT 1
                               FROM fileservers f
                              WHERE f.name = components.id AND f.seen_at IS NOT NULL)",
    )
    .bind(&component.id)
    .bind(component.role)
    .execute()
    .await?;
    Ok(())
}

/// Like [`add`], within a transaction.
pub(crate) async fn insert(tx: &mut Tx, component: &Component) -> Result<()> {
    // Without a `WHERE` clause, SQLite would parse `ON CONFLICT` as a join condition.
    let inserted = tx
        .query(
            r"/* components::insert */
              INSERT INTO components (id, role, name, public_key, next_public_key, created_at)
              SELECT $1, $2, $3, $4, $5, now
                FROM clock
               WHERE true
                  ON CONFLICT (id) DO NOTHING",
        )
        .bind(&component.id)
        .bind(component.role)
        .bind(&component.name)
        .bind(component.public_key)
        .bind(component.next_public_key)
        .execute()
        .await?;
    if inserted == 1 {
        // A rebuild takes keys from files and agents, which may have missed a revocation.
        return apply_revocations(tx, &component.id).await;
    }

    // The ID exists. Repeating a registration succeeds, even during a key rotation.
    let matching: i64 = tx
        .query(
            r"/* components::count_matching */
              SELECT count(*)
                FROM components
               WHERE id = $1
                 AND role = $2
                 AND $3 IN (public_key, next_public_key)
                 AND revoked_at IS NULL",
        )
        .bind(&component.id)
        .bind(component.role)
        .bind(component.public_key)
        .scalar()
        .await?;
    if matching == 1 {
        return Ok(());
    }
    Err(DatabaseError::Rejected(format!(
        "ID {} is already used by another component or key",
        component.id
    )))
}

/// Permanently revokes a component. Returns whether it was active.
pub async fn revoke(db: &dyn Transactional, id: &str) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    let lock = RevocationLock::acquire(&mut tx).await?;
    let revoked: Option<(Role, PublicKey)> = tx
        .query(
            r"/* components::revoke */
              UPDATE components
                 SET revoked_at = (SELECT now FROM clock)
               WHERE id = $1 AND revoked_at IS NULL
              RETURNING role, public_key",
        )
        .bind(id)
        .fetch_optional()
        .await?;
    let Some((role, key)) = revoked else { return Ok(false) };
    lock.record(&mut tx, &Revocation::Component { id: id.to_owned(), role, key }).await?;
    tx.commit().await?;
    Ok(true)
}

/// Returns whether a component was revoked. An unknown component is not considered revoked, because
/// the database may be older than the component.
pub async fn is_revoked(db: &Database, id: &str) -> Result<bool> {
    let found: i64 = db
        .read(
            r"/* components::is_revoked */
              SELECT count(*)
                FROM components
               WHERE id = $1 AND revoked_at IS NOT NULL",
        )
        .bind(id)
        .scalar()
        .await?;
    Ok(found > 0)
}

/// What a rotation does with the key that it replaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OldKey {
    /// It stays valid until [`promote`].
    Keep,
    Revoke,
}

/// Registers a component's next key, in place of any earlier one. Idempotent.
///
/// # Errors
/// Fails if the component is unknown or revoked, or if the key is revoked.
pub async fn rotate(
    db: &dyn Transactional,
    id: &str,
    key: PublicKey,
    old_key: OldKey,
) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    let change = KeyChange::begin(&mut tx, id, key).await?;
    let updated = tx
        .query(
            r"/* components::rotate */
              UPDATE components
                 SET public_key = CASE WHEN $3 THEN $2 ELSE public_key END,
                     next_public_key = CASE
                                         WHEN public_key = $2 AND NOT $3 THEN next_public_key
                                         ELSE $2
                                       END
               WHERE id = $1 AND revoked_at IS NULL",
        )
        .bind(id)
        .bind(key)
        .bind(old_key == OldKey::Revoke)
        .execute()
        .await?;
    if updated == 0 {
        return Err(DatabaseError::Rejected(format!("component {id} is unknown or revoked")));
    }
    change.finish(&mut tx).await?;
    tx.commit().await
}

/// Completes a rotation: makes `key` the component's only key, if it is the next key. Returns
/// whether it was.
pub async fn promote(db: &Database, id: &str, key: PublicKey) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    let lock = RevocationLock::acquire(&mut tx).await?;
    let change = KeyChange { id, lock, before: registered_keys(&mut tx, id).await? };
    let updated = tx
        .query(
            r"/* components::promote */
              UPDATE components
                 SET public_key = $2, next_public_key = NULL
               WHERE id = $1
                 AND next_public_key = $2
                 AND revoked_at IS NULL",
        )
        .bind(id)
        .bind(key)
        .execute()
        .await?;
    change.finish(&mut tx).await?;
    tx.commit_if_changed(updated).await
}

/// How a key relates to a component's registration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyStatus {
    /// The component is not registered. The database may be older than the component.
    Unknown,
    /// The key is the component's current key.
    Current,
    /// The key is registered and awaits [`promote`].
    Next,
    /// Another key has replaced it.
    Replaced,
    /// The component has other keys, but this one is not known to be revoked. The database may have
    /// lost the rotation to it, which a controller then restores from the fileservers.
    Unregistered,
    Revoked,
}

#[derive(sqlx_macros::FromRow)]
struct KeysRow {
    public_key: PublicKey,
    next_public_key: Option<PublicKey>,
    revoked_at: Option<Timestamp>,
}

/// Returns the status of `key` as a key of component `id`.
pub async fn key_status(db: &Database, id: &str, key: PublicKey) -> Result<KeyStatus> {
    let row: Option<KeysRow> = db
        .read(
            r"/* components::key_status */
              SELECT public_key, next_public_key, revoked_at
                FROM components
               WHERE id = $1",
        )
        .bind(id)
        .fetch_optional()
        .await?;
    Ok(match row {
        None => KeyStatus::Unknown,
        Some(row) if row.revoked_at.is_some() => KeyStatus::Revoked,
        // Checked first, because both columns hold the new key after `OldKey::Revoke`.
        Some(row) if row.next_public_key == Some(key) => KeyStatus::Next,
        Some(row) if row.public_key == key => KeyStatus::Current,
        Some(_) => match KeyHistory(&revocations::named(db, id).await?).successor(key) {
            Some(_) => KeyStatus::Replaced,
            None => KeyStatus::Unregistered,
        },
    })
}
