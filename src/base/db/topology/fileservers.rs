//! Fileservers, racks and zones.
//!
//! A change of health or intent updates one row and never rewrites replicas. Desired state
//! (`intent`) and observed state (`health`, `counts_for_replication`) are written by separate
//! functions.

use sqlx::types::Json;
use trued_model::fleet::{Fileserver, Health, Intent};
use trued_model::grant::Component;
use trued_model::id::FileserverId;
use trued_model::wire::AgentStatus;
use trued_model::{Millis, Timestamp};

use crate::access::components;
use crate::engine::transaction::{Transactional, Tx};
use crate::engine::values::Ids;
use crate::events::outages;
use crate::{Database, DatabaseError, Result, webhook_events};

/// Returns all fileservers, ordered by name. A fleet is expected to have at most a few hundred.
pub async fn all(db: &Database) -> Result<Vec<Fileserver>> {
    db.read(
        r"/* fileservers::all */
          SELECT f.id, f.name, f.rack_id,
                 r.name AS rack, r.zone,
                 f.url, f.intent, f.health, f.health_since, f.offline_ms,
                 f.counts_for_replication, f.empty_since, f.compared_start_id, f.start_id,
                 f.first_scan_percent,
                 f.root_id, f.root, f.capacity, f.disk_used, f.disk_free, f.disk_state,
                 f.inodes_total, f.inodes_used,
                 f.self_test_error, f.load, f.processes, f.long_reads, f.weight, f.agent_version,
                 f.git_version, f.inventory_generation, f.seen_at, c.public_key,
                 c.next_public_key
            FROM fileservers f
            LEFT JOIN components c ON c.id = f.name AND c.revoked_at IS NULL
            JOIN racks r ON r.id = f.rack_id
           ORDER BY f.name",
    )
    .fetch_all()
    .await
}

/// Returns the fileservers that are not retired, ordered by name. Only these are monitored and
/// reported.
pub async fn active(db: &Database) -> Result<Vec<Fileserver>> {
    let mut fileservers = all(db).await?;
    fileservers.retain(|fileserver| fileserver.intent != Intent::Retire);
    Ok(fileservers)
}

/// Returns the fileservers with these IDs in no particular order, omitting unknown IDs.
pub async fn by_ids(db: &Database, ids: &[FileserverId]) -> Result<Vec<Fileserver>> {
    let sql = r"/* fileservers::by_ids */
        SELECT f.id, f.name, f.rack_id,
               r.name AS rack, r.zone,
               f.url, f.intent, f.health, f.health_since, f.offline_ms,
               f.counts_for_replication, f.empty_since, f.compared_start_id, f.start_id,
               f.first_scan_percent,
               f.root_id, f.root, f.capacity, f.disk_used, f.disk_free, f.disk_state,
               f.inodes_total, f.inodes_used,
               f.self_test_error, f.load, f.processes, f.long_reads, f.weight,
               f.agent_version, f.git_version, f.inventory_generation, f.seen_at,
               c.public_key, c.next_public_key
          FROM fileservers f
          LEFT JOIN components c ON c.id = f.name AND c.revoked_at IS NULL
          JOIN racks r ON r.id = f.rack_id
         WHERE f.id {IN $1}";
    let ids = Ids::of(ids);
    db.read(sql).bind(&ids).fetch_all().await
}

/// Where a new fileserver is.
#[derive(Debug, Clone, Copy)]
pub struct AgentLocation<'a> {
    pub rack: &'a str,
    /// Must be the rack's zone, if the rack has one. `None` leaves the rack as it is.
    pub zone: Option<&'a str>,
    pub url: &'a str,
}

/// Adds a fileserver, its agent component and, if new, its rack in one transaction. If it already
/// exists with the same rack and key, only its URL is updated.
///
/// # Errors
/// Fails if the name exists with another rack or key.
pub async fn add(
    db: &Database,
    name: &str,
    rack: &str,
    url: &str,
    component: &Component,
) -> Result<FileserverId> {
    add_at(db, name, AgentLocation { rack, zone: None, url }, component).await
}

/// Like [`add`], with a zone, which a rack without one adopts.
///
/// # Errors
/// Also fails if the rack is in another zone.
pub async fn add_at(
    db: &Database,
    name: &str,
    location: AgentLocation<'_>,
    component: &Component,
) -> Result<FileserverId> {
    let mut tx = Tx::begin(db).await?;
    let id = insert(&mut tx, name, location, component).await?;
    tx.commit().await?;
    Ok(id)
}

/// Like [`add_at`], for an operator who requests credentials. Replaces the credentials of an agent
/// that has never responded, because the earlier response with its key may have been lost.
///
/// # Errors
/// See [`add_at`].
pub async fn enroll(
    db: &dyn Transactional,
    name: &str,
    location: AgentLocation<'_>,
    component: &Component,
) -> Result<FileserverId> {
    let mut tx = Tx::begin(db).await?;
    let change = components::KeyChange::begin(&mut tx, &component.id, component.public_key).await?;
    components::delete_unused(&mut tx, component).await?;
    let id = insert(&mut tx, name, location, component).await?;
    change.finish(&mut tx).await?;
    tx.commit().await?;
    Ok(id)
}

/// Fails as [`enroll`] would, but rolls its transaction back.
pub async fn check_enroll(
    db: &Database,
    name: &str,
    location: AgentLocation<'_>,
    component: &Component,
) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    components::KeyChange::begin(&mut tx, &component.id, component.public_key).await?;
    components::delete_unused(&mut tx, component).await?;
    insert(&mut tx, name, location, component).await.map(drop)
}

/// Like [`add_at`], within a transaction.
pub(crate) async fn insert(
    tx: &mut Tx,
    name: &str,
    location: AgentLocation<'_>,
    component: &Component,
) -> Result<FileserverId> {
    let AgentLocation { rack, zone, url } = location;
    components::insert(tx, component).await?;
    ensure_rack(tx, rack, zone).await?;

    tx.query(
        r"/* fileservers::add */
          INSERT INTO fileservers (name, rack_id, url, health_since)
          SELECT $1, r.id, $3, (SELECT now FROM clock)
            FROM racks r
           WHERE r.name = $2
              ON CONFLICT (name) DO UPDATE
             SET url = excluded.url
           WHERE fileservers.rack_id = excluded.rack_id AND fileservers.url <> excluded.url",
    )
    .bind(name)
    .bind(rack)
    .bind(url)
    .execute()
    .await?;

    // `RETURNING` would yield no row for an existing fileserver that the upsert left unchanged.
    let (id, actual_rack): (FileserverId, String) = tx
        .query(
            r"/* fileservers::added */
              SELECT f.id, r.name
                FROM fileservers f
                JOIN racks r ON r.id = f.rack_id
               WHERE f.name = $1",
        )
        .bind(name)
        .fetch_one()
        .await?;
    if actual_rack != rack {
        return Err(DatabaseError::Rejected(format!(
            "fileserver {name} is in rack {actual_rack}, not {rack}"
        )));
    }
    Ok(id)
}

pub(crate) const ADD_RACK: &str = r"/* fileservers::add_rack */
    INSERT INTO racks (name, zone)
    VALUES ($1, $2)
        ON CONFLICT (name) DO UPDATE
       SET zone = excluded.zone
     WHERE racks.zone IS NULL AND excluded.zone IS NOT NULL";

/// Adds a rack if it is new. A rack without a zone adopts `zone`.
async fn ensure_rack(tx: &mut Tx, rack: &str, zone: Option<&str>) -> Result<()> {
    tx.query(ADD_RACK).bind(rack).bind(zone).execute().await?;

    let Some(zone) = zone else { return Ok(()) };
    let actual: String = tx
        .query(
            r"/* fileservers::rack_zone */
              SELECT zone
                FROM racks
               WHERE name = $1",
        )
        .bind(rack)
        .scalar()
        .await?;
    if actual != zone {
        return Err(DatabaseError::Rejected(format!(
            "rack {rack} is in zone {actual}, not {zone}; rack names are unique across zones, so \
             choose another, or move the rack with `trued fileserver set RACK --zone ZONE`"
        )));
    }
    Ok(())
}

/// Moves racks into a zone, or out of theirs if `zone` is `None`, in one transaction.
///
/// # Errors
/// Fails without a change if a rack does not exist.
pub async fn set_zone(db: &dyn Transactional, racks: &[String], zone: Option<&str>) -> Result<()> {
    // Concurrent requests lock the rows in the same order.
    let mut racks = racks.to_vec();
    racks.sort_unstable();
    let mut tx = Tx::begin(db).await?;
    for rack in &racks {
        let changed = tx
            .query(
                r"/* fileservers::set_zone */
                  UPDATE racks
                     SET zone = $2
                   WHERE name = $1",
            )
            .bind(rack.as_str())
            .bind(zone)
            .execute()
            .await?;
        if changed == 0 {
            return Err(DatabaseError::Rejected(format!("no rack is named {rack}")));
        }
    }

    // Goals see the change at once in a small fleet. The background scan applies it to the other
    // repositories. It hurries through the rest of its pass, and then through a whole one.
    let sql = r"/* fileservers::first_repositories */
        SELECT id
          FROM repositories
         ORDER BY id
         LIMIT 1000";
    let first = Ids(tx.query(sql).scalars().await?);
    crate::repository_lock::lock_all(&mut tx, &first).await?;
    update_evenness(&mut tx, &first).await?;
    tx.query(
        r"/* fileservers::hasten_scan */
          INSERT INTO counters (name, value)
          VALUES ('scan_hurried_passes', 2)
              ON CONFLICT (name, part) DO UPDATE
             SET value = excluded.value",
    )
    .execute()
    .await?;
    tx.commit().await
}

/// Recomputes `uneven_from` for the current zones. The caller must have locked the repositories.
pub(crate) async fn update_evenness(tx: &mut Tx, repositories: &Ids) -> Result<()> {
    let sql = r"/* fileservers::update_evenness */
        UPDATE repositories
           SET uneven_from = (SELECT u.uneven_from
                                FROM zone_evenness u
                               WHERE u.repository_id = repositories.id)
         WHERE id {IN $1}";
    tx.query(sql).bind(repositories).execute().await?;
    Ok(())
}

/// Marks a reachable fileserver as online and countable without comparing its inventory.
pub async fn mark_countable(db: &Database, id: FileserverId) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    tx.query(
        r"/* fileservers::mark_countable */
          UPDATE fileservers
             SET health = 'online',
                 counts_for_replication = TRUE,
                 health_since = (SELECT now FROM clock)
           WHERE id = $1",
    )
    .bind(id)
    .execute()
    .await?;
    outages::update(&mut tx).await?;
    tx.commit().await
}

/// Changes the URL of a fileserver's agent.
///
/// # Errors
/// Fails if the fileserver does not exist.
pub async fn set_url(db: &dyn Transactional, id: FileserverId, url: &str) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    let changed = tx
        .query(
            r"/* fileservers::set_url */
              UPDATE fileservers
                 SET url = $2
               WHERE id = $1",
        )
        .bind(id)
        .bind(url)
        .execute()
        .await?;
    ensure_found(id, changed)?;
    tx.commit().await
}

/// Sets a fileserver's placement weight, in percent.
///
/// # Errors
/// Fails if the fileserver does not exist.
pub async fn set_weight(db: &dyn Transactional, id: FileserverId, weight: u32) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    let changed = tx
        .query(
            r"/* fileservers::set_weight */
              UPDATE fileservers
                 SET weight = $2
               WHERE id = $1",
        )
        .bind(id)
        .bind(i64::from(weight))
        .execute()
        .await?;
    ensure_found(id, changed)?;
    tx.commit().await
}

/// Sets the intent. Evacuating or retiring also clears `counts_for_replication` immediately.
///
/// # Errors
/// Fails if the fileserver does not exist or would retire while it has replicas.
pub async fn set_intent(db: &dyn Transactional, id: FileserverId, intent: Intent) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    if intent == Intent::Retire {
        // A script can retire the fileserver before a controller sees that it is empty.
        webhook_events::fleet::add_drain_done(&mut tx, id).await?;
    }
    let changed = tx
        .query(
            r"/* fileservers::set_intent */
              UPDATE fileservers
                 SET intent = $2,
                     counts_for_replication =
                         CASE
                           WHEN $2 IN ('evacuate', 'retire') THEN FALSE
                           ELSE counts_for_replication
                         END,
                     drain_since = CASE
                                     WHEN $2 = 'evacuate'
                                     THEN COALESCE(drain_since, (SELECT now FROM clock))
                                   END,
                     drain_replicas = CASE WHEN $2 = 'evacuate' THEN drain_replicas END,
                     drain_left = CASE WHEN $2 = 'evacuate' THEN drain_left END,
                     drain_moved_at = CASE WHEN $2 = 'evacuate' THEN drain_moved_at END,
                     lost_at = CASE WHEN $2 = 'evacuate' THEN lost_at END
               WHERE id = $1",
        )
        .bind(id)
        .bind(intent)
        .execute()
        .await?;
    ensure_found(id, changed)?;

    if intent == Intent::Retire {
        let found_replicas: i64 = tx
            .query(
                r"/* fileservers::has_replicas */
                  SELECT count(*)
                    FROM (SELECT 1 AS one
                            FROM replicas
                           WHERE fileserver_id = $1
                           LIMIT 1) AS held",
            )
            .bind(id)
            .scalar()
            .await?;
        if found_replicas > 0 {
            return Err(DatabaseError::Rejected(
                "the fileserver still has replicas; evacuate it before retiring it".to_owned(),
            ));
        }
        forget_observations(&mut tx, id).await?;
    }
    tx.commit().await
}

/// Deletes what is known about a retired fileserver's disk, so that no goal waits for its agent. If
/// it returns to service, a full inventory comparison finds its files again.
async fn forget_observations(tx: &mut Tx, id: FileserverId) -> Result<()> {
    let statements = [
        r"/* fileservers::forget_status */
          UPDATE fileservers
             SET health = 'offline',
                 health_since = (SELECT now FROM clock),
                 empty_since = NULL,
                 self_test_error = NULL,
                 disk_state = 'ok',
                 compared_start_id = NULL
           WHERE id = $1",
        r"/* fileservers::forget_drift */
          DELETE FROM inventory_drift
           WHERE fileserver_id = $1",
        r"/* fileservers::forget_quarantine */
          DELETE FROM quarantine
           WHERE fileserver_id = $1",
        r"/* fileservers::forget_prunes */
          DELETE FROM pending_prunes
           WHERE fileserver_id = $1",
        r"/* fileservers::forget_reports */
          DELETE FROM observations
           WHERE fileserver_id = $1",
        r"/* fileservers::forget_lease */
          DELETE FROM maintenance_leases
           WHERE fileserver_id = $1",
    ];
    for sql in statements {
        tx.query(sql).bind(id).execute().await?;
    }
    outages::update(tx).await
}

fn ensure_found(id: FileserverId, rows: u64) -> Result<()> {
    if rows == 1 {
        Ok(())
    } else {
        Err(DatabaseError::Rejected(format!("fileserver {id} does not exist")))
    }
}

/// Records an agent's status report: start ID, root, disk usage, load, versions, problems and
/// `seen_at`.
///
/// The root is stored as `seen_root_id` and copied to `root_id` only by
/// [`record_inventory_comparison`]. This prevents an agent on an empty disk from being mistaken for
/// the one that stored the replicas.
pub async fn record_status(
    db: &Database,
    id: FileserverId,
    status: &AgentStatus,
    at: Timestamp,
) -> Result<()> {
    db.write(
        r"/* fileservers::record_status */
          UPDATE fileservers
             SET start_id = $2,
                 root_changed_at = CASE WHEN seen_root_id <> $3 THEN $13 ELSE root_changed_at END,
                 seen_root_id = $3,
                 capacity = $4,
                 disk_used = $5,
                 disk_free = $6,
                 load = $7,
                 processes = $8,
                 long_reads = $9,
                 agent_version = $10,
                 git_version = $11,
                 self_test_error = $12,
                 seen_at = $13,
                 root = $14,
                 locks_removed = $15,
                 whole_disk = $16,
                 bytes_per_second = $17,
                 disk_state = $18,
                 first_scan_percent = $19,
                 inodes_total = $20,
                 inodes_used = $21
           WHERE id = $1",
    )
    .bind(id)
    .bind(&status.start_id)
    .bind(&status.root_id)
    .bind(status.capacity)
    .bind(status.disk_used)
    .bind(status.disk_free)
    .bind(status.load)
    .bind(status.processes)
    .bind(status.long_reads)
    .bind(&status.agent_version)
    .bind(&status.git_version)
    .bind(&status.self_test_error)
    .bind(at)
    .bind(&status.root)
    .bind(status.locks_removed)
    .bind(status.whole_disk)
    .bind(status.bytes_per_second)
    .bind(status.disk_state)
    .bind((!status.inventory_complete).then_some(status.first_scan_percent))
    .bind(status.inodes.total)
    .bind(status.inodes.used)
    .execute()
    .await?;
    Ok(())
}

/// The health assessment of one fileserver, stored as a single row update. Its JSON form is bound
/// to the statement, so the field names are those of the columns.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct HealthAssessment {
    pub id: FileserverId,
    pub health: Health,
    pub health_since: Timestamp,
    /// Accumulated offline time.
    pub offline_ms: Millis,
    /// Whether its replicas count towards the replication factor.
    #[serde(rename = "counts_for_replication")]
    pub counts: bool,
    /// Since when its storage root has differed from the one that stored its replicas.
    pub empty_since: Option<Timestamp>,
}

/// Stores the assessments that differ from the current rows and returns their number. An assessment
/// that predates an operator's `evacuate` or `retire` does not make replicas countable again, and
/// a retired fileserver stays offline.
pub async fn record_assessments(db: &Database, assessments: &[HealthAssessment]) -> Result<u64> {
    if assessments.is_empty() {
        return Ok(0);
    }

    let sql = r"/* fileservers::record_assessments */
        UPDATE fileservers
           SET health = v.health,
               health_since = v.health_since,
               offline_ms = v.offline_ms,
               empty_since = v.empty_since,
               counts_for_replication = v.counts_for_replication
                                        AND fileservers.intent IN ('serve', 'quiesce')
          FROM {ROWS $1 AS v (id BIGINT,
                              health TEXT,
                              health_since BIGINT,
                              offline_ms BIGINT,
                              counts_for_replication BOOLEAN,
                              empty_since BIGINT)}
         WHERE fileservers.id = v.id
           AND fileservers.intent <> 'retire'
           AND (fileservers.health <> v.health
                OR fileservers.health_since <> v.health_since
                OR fileservers.offline_ms <> v.offline_ms
                OR fileservers.counts_for_replication <> (
                       v.counts_for_replication AND fileservers.intent IN ('serve', 'quiesce'))
                OR fileservers.empty_since IS DISTINCT FROM v.empty_since)";
    let mut tx = Tx::begin(db).await?;
    let changed = tx.query(sql).bind(Json(assessments)).execute().await?;
    outages::update(&mut tx).await?;
    tx.commit().await?;
    Ok(changed)
}

/// Records the agent's start ID and the inventory generation that was compared, and adopts the
/// reported `root_id`. Lowers `inventory_drift` rows with a higher generation, left from before an
/// agent restart, because verification could otherwise never clear them.
///
/// A comparison of the changes `since` a generation counts only if the database has reached that
/// one. After a failover it may not have, and the gap shows what it has lost.
pub async fn record_inventory_comparison(
    db: &Database,
    id: FileserverId,
    start_id: &str,
    since: Option<i64>,
    generation: i64,
) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    tx.query(
        r"/* fileservers::record_inventory_comparison */
          UPDATE fileservers
             SET compared_start_id = $2,
                 inventory_generation = $3,
                 root_id = COALESCE(seen_root_id, root_id),
                 disk_token = NULL
           WHERE id = $1
             AND (CAST($4 AS BIGINT) IS NULL
                  OR (compared_start_id = $2 AND inventory_generation >= $4))",
    )
    .bind(id)
    .bind(start_id)
    .bind(generation)
    .bind(since)
    .execute()
    .await?;

    tx.query(
        r"/* fileservers::lower_drift_generations */
          UPDATE inventory_drift
             SET generation = $2
           WHERE fileserver_id = $1 AND generation > $2",
    )
    .bind(id)
    .bind(generation)
    .execute()
    .await?;
    tx.commit().await
}

/// Returns the maintained replica counter of each fileserver that has replicas.
pub async fn replica_counts(db: &Database) -> Result<Vec<(FileserverId, i64)>> {
    // A counter is named `replicas@ID`, so the ID starts at the tenth character.
    db.read(
        r"/* fileservers::replica_counts */
          SELECT CAST(substr(name, 10) AS BIGINT) AS fileserver_id, CAST(sum(value) AS BIGINT)
            FROM counters
           WHERE name LIKE 'replicas@%'
           GROUP BY name
          HAVING sum(value) > 0
           ORDER BY fileserver_id",
    )
    .fetch_all()
    .await
}
