//! Components and their public keys.
//!
//! The ID of a revoked component is never reused. `next_public_key` is a key that was registered
//! but not used yet. It equals `public_key` if the old key was revoked without waiting for that.

use trued_model::Timestamp;
use trued_model::grant::{Component, Role};
use trued_model::key::PublicKey;

use crate::engine::transaction::Tx;
use crate::{Database, DatabaseError, Result, SqlContext};

/// Maximum length of a stored saturation or key update error, in characters.
const MAX_STATUS_CHARS: usize = 256;
/// Maximum length of a stored dependency error, in characters.
const MAX_DEPENDENCY_ERROR_CHARS: usize = 512;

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
        .await
        .sql_context("reading components")?;
    // Sort by bytes instead of the server's collation, because agents compare a digest of this
    // list.
    components.sort_by(|left, right| left.id.cmp(&right.id));
    Ok(components)
}

/// The last heartbeat of a controller, worker or router.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct ComponentHeartbeat {
    pub id: String,
    pub role: Role,
    pub seen_at: Option<Timestamp>,
    pub version: Option<String>,
}

/// Returns the last heartbeat of up to 1,000 components, ordered by role and ID. Omits revoked
/// components and agents. Agent liveness is stored with the fileserver.
pub async fn heartbeats(db: &Database) -> Result<Vec<ComponentHeartbeat>> {
    db.read(
        r"/* components::heartbeats */
          SELECT id, role, seen_at, version
            FROM components
           WHERE revoked_at IS NULL AND role <> 'agent'
           ORDER BY role, id
           LIMIT 1000",
    )
    .fetch_all()
    .await
    .sql_context("reading component heartbeats")
}

/// Adds a component. Does nothing if it already exists.
///
/// # Errors
/// Fails if the ID belongs to another key.
pub async fn add(db: &Database, component: &Component) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    insert(&mut tx, component).await?;
    tx.commit().await
}

/// Like [`add`], for an operator who requests credentials. Replaces unused credentials with the
/// same name and role, because the earlier response with the key may have been lost.
///
/// # Errors
/// Fails if the ID belongs to a component that has already run.
pub async fn enroll(db: &Database, component: &Component) -> Result<()> {
    begin_enroll(db, component).await?.commit().await
}

/// Fails as [`enroll`] would, but changes nothing.
pub async fn check_enroll(db: &Database, component: &Component) -> Result<()> {
    begin_enroll(db, component).await.map(drop)
}

async fn begin_enroll(db: &Database, component: &Component) -> Result<Tx> {
    let mut tx = Tx::begin(db).await?;
    delete_unused(&mut tx, component).await?;
    insert(&mut tx, component).await?;
    Ok(tx)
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
    .await
    .sql_context("deleting unused credentials")?;
    Ok(())
}

/// Like [`add`], within a transaction.
pub(crate) async fn insert(tx: &mut Tx, component: &Component) -> Result<()> {
    let context = "adding a component";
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
        .await
        .sql_context(context)?;
    if inserted == 1 {
        return Ok(());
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
        .await
        .sql_context(context)?;
    if matching == 1 {
        return Ok(());
    }
    Err(DatabaseError::Rejected(format!(
        "ID {} is already used by another component or key",
        component.id
    )))
}

/// Permanently revokes a component. Returns whether it was active.
pub async fn revoke(db: &Database, id: &str) -> Result<bool> {
    // Only a transaction writes the handle's audit entries.
    let mut tx = Tx::begin(db).await?;
    let revoked = tx
        .query(
            r"/* components::revoke */
              UPDATE components
                 SET revoked_at = (SELECT now FROM clock)
               WHERE id = $1 AND revoked_at IS NULL",
        )
        .bind(id)
        .execute()
        .await
        .sql_context("revoking a component")?;
    tx.commit_if_changed(revoked).await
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
        .await
        .sql_context("checking whether a component was revoked")?;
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
/// Fails if the component is unknown or revoked.
pub async fn rotate(db: &Database, id: &str, key: PublicKey, old_key: OldKey) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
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
        .await
        .sql_context("rotating a component's key")?;
    if updated == 0 {
        return Err(DatabaseError::Rejected(format!("component {id} is unknown or revoked")));
    }
    tx.commit().await
}

/// Completes a rotation: makes `key` the component's only key, if it is the next key. Returns
/// whether it was.
pub async fn promote(db: &Database, id: &str, key: PublicKey) -> Result<bool> {
    let updated = db
        .write(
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
        .await
        .sql_context("completing a key rotation")?;
    Ok(updated > 0)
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
    /// The component is registered with other keys.
    Replaced,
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
        .await
        .sql_context("checking a component's key")?;
    Ok(match row {
        None => KeyStatus::Unknown,
        Some(row) if row.revoked_at.is_some() => KeyStatus::Revoked,
        // Checked first, because both columns hold the new key after `OldKey::Revoke`.
        Some(row) if row.next_public_key == Some(key) => KeyStatus::Next,
        Some(row) if row.public_key == key => KeyStatus::Current,
        Some(_) => KeyStatus::Replaced,
    })
}

/// Prepares text that comes from another host and is printed on terminals.
fn printable(text: &str, max_chars: usize) -> String {
    text.chars().filter(|character| !character.is_control()).take(max_chars).collect()
}

/// Records that the router or agent `name` is rejecting Git clients because of the described limit.
pub async fn record_saturation(db: &Database, name: &str, saturation: &str) -> Result<()> {
    db.write(
        r"/* components::record_saturation */
          UPDATE components
             SET saturation = $2, saturated_at = (SELECT now FROM clock)
           WHERE name = $1 AND revoked_at IS NULL",
    )
    .bind(name)
    .bind(printable(saturation, MAX_STATUS_CHARS))
    .execute()
    .await
    .sql_context("recording a component's saturation")?;
    Ok(())
}

/// Returns the name and the limit of up to 1,000 components that reported saturation after `since`,
/// ordered by name.
pub async fn saturated(db: &Database, since: Timestamp) -> Result<Vec<(String, String)>> {
    db.read(
        r"/* components::saturated */
          SELECT name, saturation
            FROM components
           WHERE saturated_at > $1 AND revoked_at IS NULL
           ORDER BY name
           LIMIT 1000",
    )
    .bind(since)
    .fetch_all()
    .await
    .sql_context("reading saturated components")
}

/// Records that the described requests keep failing on the router `name`.
pub async fn record_failure(db: &Database, name: &str, failure: &str) -> Result<()> {
    db.write(
        r"/* components::record_failure */
          UPDATE components
             SET failure = $2, failing_at = (SELECT now FROM clock)
           WHERE name = $1 AND revoked_at IS NULL",
    )
    .bind(name)
    .bind(printable(failure, MAX_DEPENDENCY_ERROR_CHARS))
    .execute()
    .await
    .sql_context("recording failing requests")?;
    Ok(())
}

/// Returns up to 1,000 different failures that routers reported after `since`.
pub async fn failures(db: &Database, since: Timestamp) -> Result<Vec<String>> {
    db.read(
        r"/* components::failures */
          SELECT DISTINCT failure
            FROM components
           WHERE failing_at > $1 AND revoked_at IS NULL
           ORDER BY failure
           LIMIT 1000",
    )
    .bind(since)
    .fetch_all()
    .await
    .map(|rows: Vec<(String,)>| rows.into_iter().map(|(failure,)| failure).collect())
    .sql_context("reading failing requests")
}

/// Records why an update of the trusted keys of agent `name` failed, or `None` after a success.
pub async fn record_key_update(db: &Database, name: &str, error: Option<&str>) -> Result<()> {
    db.write(
        r"/* components::record_key_update */
          UPDATE components
             SET key_error = $2, key_error_at = (SELECT now FROM clock)
           WHERE id = $1",
    )
    .bind(name)
    .bind(error.map(|text| printable(text, MAX_STATUS_CHARS)))
    .execute()
    .await
    .sql_context("recording a key update")?;
    Ok(())
}

/// Returns the name and the error of up to 1,000 agents whose last key update failed after `since`,
/// ordered by name.
pub async fn key_errors(db: &Database, since: Timestamp) -> Result<Vec<(String, String)>> {
    db.read(
        r"/* components::key_errors */
          SELECT name, key_error
            FROM components
           WHERE key_error_at > $1
             AND key_error IS NOT NULL
             AND revoked_at IS NULL
           ORDER BY name
           LIMIT 1000",
    )
    .bind(since)
    .fetch_all()
    .await
    .sql_context("reading failed key updates")
}

/// Why a component cannot use each of the dependencies that it can run without. `None` means that
/// the dependency works, or that the component does not use it.
#[derive(Debug, Clone, Default, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct DependencyErrors {
    pub component: String,
    /// The error of the store at `lfs.url`.
    pub lfs_store: Option<String>,
    /// The error of the store at `backup.url`.
    pub backup_store: Option<String>,
    /// The error of the server at `redis.url`.
    pub redis: Option<String>,
}

/// Replaces a component's errors. Writes nothing if they are unchanged.
pub async fn record_dependency_errors(db: &Database, errors: &DependencyErrors) -> Result<()> {
    let sanitize =
        |error: Option<&str>| error.map(|text| printable(text, MAX_DEPENDENCY_ERROR_CHARS));
    db.write(
        r"/* components::record_dependency_errors */
          UPDATE components
             SET lfs_store_error = $2, backup_store_error = $3, redis_error = $4
           WHERE id = $1
             AND (lfs_store_error IS DISTINCT FROM CAST($2 AS TEXT)
                  OR backup_store_error IS DISTINCT FROM CAST($3 AS TEXT)
                  OR redis_error IS DISTINCT FROM CAST($4 AS TEXT))",
    )
    .bind(&errors.component)
    .bind(sanitize(errors.lfs_store.as_deref()))
    .bind(sanitize(errors.backup_store.as_deref()))
    .bind(sanitize(errors.redis.as_deref()))
    .execute()
    .await
    .sql_context("recording the state of a component's dependencies")?;
    Ok(())
}

/// Returns up to 1,000 components that have an error and sent a heartbeat after `since`, ordered by
/// ID.
pub async fn dependency_errors(db: &Database, since: Timestamp) -> Result<Vec<DependencyErrors>> {
    db.read(
        r"/* components::dependency_errors */
          SELECT id AS component, lfs_store_error AS lfs_store,
                 backup_store_error AS backup_store, redis_error AS redis
            FROM components
           WHERE seen_at > $1
             AND revoked_at IS NULL
             AND COALESCE(lfs_store_error, backup_store_error, redis_error) IS NOT NULL
           ORDER BY id
           LIMIT 1000",
    )
    .bind(since)
    .fetch_all()
    .await
    .sql_context("reading the state of the components' dependencies")
}

/// Whether a heartbeat is the first of its process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Heartbeat {
    /// Also records the component's start time.
    First,
    Later,
}

/// Records that this process runs as component `id`, and its version.
pub async fn record_heartbeat(db: &Database, id: &str, heartbeat: Heartbeat) -> Result<()> {
    db.write(
        r"/* components::record_heartbeat */
          UPDATE components
             SET seen_at = (SELECT now FROM clock),
                 started_at = CASE WHEN $2 THEN (SELECT now FROM clock) ELSE started_at END,
                 version = $3
           WHERE id = $1",
    )
    .bind(id)
    .bind(heartbeat == Heartbeat::First)
    .bind(trued_runtime::version())
    .execute()
    .await
    .sql_context("recording a component heartbeat")?;
    Ok(())
}
