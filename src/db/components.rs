//! Components and their public keys.
//!
//! The ID of a revoked component is never reused. `next_public_key` is a key that was registered
//! but not used yet. It equals `public_key` if the old key was revoked without waiting for that.
use super::transaction::{Tx, within};
use super::values::parse_enum;
use super::{Database, DatabaseError, Result, SqlContext, on, on_writer};

use trued_model::Timestamp;
use trued_model::grant::{Component, Role};
use trued_model::key::PublicKey;

/// The columns of `components` that the model uses.
#[derive(sqlx::FromRow)]
struct ComponentRow {
    id: String,
    role: String,
    name: String,
    public_key: Vec<u8>,
    next_public_key: Option<Vec<u8>>,
}

impl TryFrom<ComponentRow> for Component {
    type Error = DatabaseError;

    fn try_from(row: ComponentRow) -> Result<Self> {
        let parse_key = |bytes: &[u8]| {
            PublicKey::try_from(bytes)
                .map_err(|error| DatabaseError::Rejected(format!("component {}: {error}", row.id)))
        };
        Ok(Self {
            public_key: parse_key(&row.public_key)?,
            next_public_key: row.next_public_key.as_deref().map(parse_key).transpose()?,
            role: parse_enum(&row.role)?,
            id: row.id,
            name: row.name,
        })
    }
}

/// Returns the trusted components, ordered by ID: all except revoked ones and the agents of retired
/// fileservers.
///
/// # Errors
/// Fails on a database error.
pub async fn list(db: &Database) -> Result<Vec<Component>> {
    let rows: Vec<ComponentRow> = on!(db, p => sqlx::query_as(
        "/* components::list */ SELECT id, role, name, public_key, next_public_key \
         FROM components WHERE revoked_at IS NULL \
         AND id NOT IN (SELECT f.name FROM fileservers f WHERE f.intent = 'retire')",
    )
    .fetch_all(p).await)
    .sql_context("reading components")?;
    let mut components: Vec<Component> = super::rows::convert_all(rows)?;
    // Sort by bytes instead of the server's collation, because agents compare a digest of this
    // list.
    components.sort_by(|a, b| a.id.cmp(&b.id));
    Ok(components)
}

/// The last heartbeat of a controller, worker or router.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ComponentHeartbeat {
    /// Component ID.
    pub id: String,
    /// Component role.
    pub role: Role,
    /// Time of the last heartbeat, if any.
    pub seen_at: Option<Timestamp>,
}

/// Returns the last heartbeat of every component except agents, ordered by role and ID. Agent
/// liveness is stored with the fileserver.
///
/// # Errors
/// Fails on a database error.
pub async fn heartbeats(db: &Database) -> Result<Vec<ComponentHeartbeat>> {
    let rows: Vec<(String, String, Option<Timestamp>)> = on!(db, p => sqlx::query_as(
        "/* components::heartbeats */ SELECT id, role, seen_at FROM components \
          WHERE revoked_at IS NULL AND role <> 'agent' ORDER BY role, id LIMIT 1000",
    )
    .fetch_all(p).await)
    .sql_context("reading component heartbeats")?;
    rows.into_iter()
        .map(|(id, role, seen_at)| Ok(ComponentHeartbeat { id, role: parse_enum(&role)?, seen_at }))
        .collect()
}

/// Adds a component. Does nothing if it already exists.
///
/// # Errors
/// Fails if the ID belongs to another key, or on a database error.
pub async fn add(db: &Database, component: &Component) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    insert(&mut tx, component).await?;
    tx.commit().await
}

/// Like [`add`], for an operator who requests credentials. Replaces unused credentials with the
/// same name and role, because the earlier response with the key may have been lost.
///
/// # Errors
/// Fails if the ID belongs to a component that has already run, or on a database error.
pub async fn enroll(db: &Database, component: &Component) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    delete_unused(&mut tx, component).await?;
    insert(&mut tx, component).await?;
    tx.commit().await
}

/// Deletes the key of a component that never started. An agent's activity is recorded only on its
/// fileserver.
pub(super) async fn delete_unused(tx: &mut Tx, component: &Component) -> Result<()> {
    within!(tx, c => sqlx::query(
        "/* components::delete_unused */ DELETE FROM components WHERE id = $1 AND role = $2 \
         AND revoked_at IS NULL AND started_at IS NULL AND seen_at IS NULL \
         AND NOT EXISTS (SELECT 1 FROM fileservers f WHERE f.name = components.id \
         AND f.seen_at IS NOT NULL)",
    )
    .bind(&component.id).bind(component.role.as_str()).execute(c).await.map(drop))
    .sql_context("deleting unused credentials")
}

/// Like [`add`], within a transaction.
pub(super) async fn insert(tx: &mut Tx, component: &Component) -> Result<()> {
    let context = "adding a component";
    let key = component.public_key.0.to_vec();
    let next_key = component.next_public_key.map(|key| key.0.to_vec());
    let inserted = within!(tx, c => sqlx::query(
        "/* components::insert */ INSERT INTO components (id, role, name, public_key, \
         next_public_key, created_at) SELECT $1, $2, $3, $4, $5, now FROM clock WHERE true \
         ON CONFLICT (id) DO NOTHING",
    )
    .bind(&component.id).bind(component.role.as_str()).bind(&component.name).bind(&key)
    .bind(&next_key)
    .execute(c).await.map(|result| result.rows_affected()))
    .sql_context(context)?;
    if inserted == 1 {
        return Ok(());
    }
    let matching: i64 = within!(tx, c => sqlx::query_scalar(
        "/* components::same */ SELECT count(*) FROM components \
          WHERE id = $1 AND role = $2 AND $3 IN (public_key, next_public_key) \
         AND revoked_at IS NULL",
    )
    .bind(&component.id).bind(component.role.as_str()).bind(&key)
    .fetch_one(c).await)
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
///
/// # Errors
/// Fails on a database error.
pub async fn revoke(db: &Database, id: &str) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    let revoked = within!(&mut tx, c => sqlx::query(
        "/* components::revoke */ UPDATE components SET revoked_at = (SELECT now FROM clock) \
          WHERE id = $1 AND revoked_at IS NULL",
    )
    .bind(id).execute(c).await.map(|result| result.rows_affected()))
    .sql_context("revoking a component")?;
    tx.commit().await?;
    Ok(revoked > 0)
}

/// Returns whether a component was revoked. An unknown component is not considered revoked, because
/// the database may be older than the component.
///
/// # Errors
/// Fails on a database error.
pub async fn is_revoked(db: &Database, id: &str) -> Result<bool> {
    let found: i64 = on!(db, p => sqlx::query_scalar(
        "/* components::is_revoked */ SELECT count(*) FROM components WHERE id = $1 \
         AND revoked_at IS NOT NULL",
    )
    .bind(id).fetch_one(p).await)
    .sql_context("checking whether a component was revoked")?;
    Ok(found > 0)
}

/// Registers a component's next key, in place of any earlier one. The current key stays valid until
/// [`promote`], unless `revoke_old` is set. Idempotent.
///
/// # Errors
/// Fails if the component is unknown or revoked, or on a database error.
pub async fn rotate(db: &Database, id: &str, key: PublicKey, revoke_old: bool) -> Result<()> {
    let key = key.0.to_vec();
    let mut tx = Tx::begin(db).await?;
    let updated = within!(&mut tx, c => sqlx::query(
        "/* components::rotate */ UPDATE components \
         SET public_key = CASE WHEN $3 THEN $2 ELSE public_key END, \
         next_public_key = CASE WHEN public_key = $2 AND NOT $3 THEN next_public_key ELSE $2 END \
         WHERE id = $1 AND revoked_at IS NULL",
    )
    .bind(id).bind(&key).bind(revoke_old).execute(c).await.map(|result| result.rows_affected()))
    .sql_context("rotating a component's key")?;
    if updated == 0 {
        return Err(DatabaseError::Rejected(format!("component {id} is unknown or revoked")));
    }
    tx.commit().await
}

/// Completes a rotation: makes `key` the component's only key, if it is the next key. Returns
/// whether it was.
///
/// # Errors
/// Fails on a database error.
pub async fn promote(db: &Database, id: &str, key: PublicKey) -> Result<bool> {
    let key = key.0.to_vec();
    let updated = on_writer!(db, p => sqlx::query(
        "/* components::promote */ UPDATE components SET public_key = $2, next_public_key = NULL \
         WHERE id = $1 AND next_public_key = $2 AND revoked_at IS NULL",
    )
    .bind(id).bind(&key).execute(p).await.map(|result| result.rows_affected()))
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
    /// The component was revoked.
    Revoked,
}

/// Returns the status of `key` as a key of component `id`.
///
/// # Errors
/// Fails on a database error.
pub async fn key_status(db: &Database, id: &str, key: PublicKey) -> Result<KeyStatus> {
    type Row = (Vec<u8>, Option<Vec<u8>>, Option<Timestamp>);
    let row: Option<Row> = on!(db, p => sqlx::query_as(
        "/* components::key_status */ SELECT public_key, next_public_key, revoked_at \
         FROM components WHERE id = $1",
    )
    .bind(id).fetch_optional(p).await)
    .sql_context("checking a component's key")?;
    Ok(match row {
        None => KeyStatus::Unknown,
        Some((_, _, Some(_))) => KeyStatus::Revoked,
        Some((_, Some(next), _)) if next == key.0 => KeyStatus::Next,
        Some((current, _, _)) if current == key.0 => KeyStatus::Current,
        Some(_) => KeyStatus::Replaced,
    })
}

/// Records that the router or agent `name` is rejecting Git clients because of the described limit.
///
/// # Errors
/// Fails on a database error.
pub async fn record_saturation(db: &Database, name: &str, saturation: &str) -> Result<()> {
    // The text can come from an agent, and is printed on terminals.
    let saturation: String = saturation.chars().filter(|c| !c.is_control()).take(256).collect();
    on_writer!(db, p => sqlx::query(
        "/* components::record_saturation */ UPDATE components SET saturation = $2, \
         saturated_at = (SELECT now FROM clock) WHERE name = $1 AND revoked_at IS NULL",
    )
    .bind(name).bind(&saturation)
    .execute(p).await.map(drop))
    .sql_context("recording a component's saturation")
}

/// Returns the name and the limit of each component that reported saturation after `since`, ordered
/// by name.
///
/// # Errors
/// Fails on a database error.
pub async fn saturated(db: &Database, since: Timestamp) -> Result<Vec<(String, String)>> {
    on!(db, p => sqlx::query_as(
        "/* components::saturated */ SELECT name, saturation FROM components \
         WHERE saturated_at > $1 AND revoked_at IS NULL ORDER BY name LIMIT 1000",
    )
    .bind(since).fetch_all(p).await)
    .sql_context("reading saturated components")
}

/// Records why an update of the trusted keys of agent `name` failed, or `None` after a success.
///
/// # Errors
/// Fails on a database error.
pub async fn record_key_update(db: &Database, name: &str, error: Option<&str>) -> Result<()> {
    // The text can come from an agent, and is printed on terminals.
    let error: Option<String> =
        error.map(|text| text.chars().filter(|c| !c.is_control()).take(256).collect());
    on_writer!(db, p => sqlx::query(
        "/* components::record_key_update */ UPDATE components SET key_error = $2, \
         key_error_at = (SELECT now FROM clock) WHERE id = $1",
    )
    .bind(name).bind(&error)
    .execute(p).await.map(drop))
    .sql_context("recording a key update")
}

/// Returns the name and the error of each agent whose last key update failed after `since`, ordered
/// by name.
///
/// # Errors
/// Fails on a database error.
pub async fn key_errors(db: &Database, since: Timestamp) -> Result<Vec<(String, String)>> {
    on!(db, p => sqlx::query_as(
        "/* components::key_errors */ SELECT name, key_error FROM components \
         WHERE key_error_at > $1 AND key_error IS NOT NULL AND revoked_at IS NULL \
         ORDER BY name LIMIT 1000",
    )
    .bind(since).fetch_all(p).await)
    .sql_context("reading failed key updates")
}

/// Why a component cannot use each of the dependencies that it can run without. `None` means that
/// the dependency works, or that the component does not use it.
#[derive(Debug, Clone, Default, PartialEq, Eq, sqlx::FromRow)]
pub struct DependencyErrors {
    /// Component ID.
    pub component: String,
    /// The error of the store at `lfs.url`.
    pub lfs_store: Option<String>,
    /// The error of the store at `backup.url`.
    pub backup_store: Option<String>,
    /// The error of the server at `redis.url`.
    pub redis: Option<String>,
}

/// Replaces a component's errors. Writes nothing if they are unchanged.
///
/// # Errors
/// Fails on a database error.
pub async fn record_dependency_errors(db: &Database, errors: &DependencyErrors) -> Result<()> {
    // The text can come from another server, and is printed on terminals.
    let printable = |error: Option<&str>| -> Option<String> {
        Some(error?.chars().filter(|c| !c.is_control()).take(512).collect())
    };
    on_writer!(db, p => sqlx::query(
        r"/* components::record_dependency_errors */
          UPDATE components
             SET lfs_store_error = $2, backup_store_error = $3, redis_error = $4
           WHERE id = $1
             AND (lfs_store_error IS DISTINCT FROM CAST($2 AS TEXT)
                  OR backup_store_error IS DISTINCT FROM CAST($3 AS TEXT)
                  OR redis_error IS DISTINCT FROM CAST($4 AS TEXT))",
    )
    .bind(&errors.component)
    .bind(printable(errors.lfs_store.as_deref()))
    .bind(printable(errors.backup_store.as_deref()))
    .bind(printable(errors.redis.as_deref()))
    .execute(p).await.map(drop))
    .sql_context("recording the state of a component's dependencies")
}

/// Returns the components that have an error and sent a heartbeat after `since`, ordered by ID.
///
/// # Errors
/// Fails on a database error.
pub async fn dependency_errors(db: &Database, since: Timestamp) -> Result<Vec<DependencyErrors>> {
    on!(db, p => sqlx::query_as(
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
    .bind(since).fetch_all(p).await)
    .sql_context("reading the state of the components' dependencies")
}

/// Records a heartbeat, and the start time if `started` is set.
///
/// # Errors
/// Fails on a database error.
pub async fn record_heartbeat(db: &Database, id: &str, started: bool) -> Result<()> {
    on_writer!(db, p => sqlx::query(
        "/* components::record_heartbeat */ UPDATE components SET seen_at = (SELECT now \
         FROM clock), started_at = CASE WHEN $2 THEN (SELECT now FROM clock) ELSE started_at END \
         WHERE id = $1",
    )
    .bind(id).bind(started)
    .execute(p).await.map(drop))
    .sql_context("recording a component heartbeat")
}
