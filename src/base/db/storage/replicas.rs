//! Replica creation and checksum recording.
//!
//! Every checksum write first locks the repository row (`FOR NO KEY UPDATE` on PostgreSQL), then
//! requires the version at which the checksums were taken and that no push is open. Without the
//! lock, a concurrent commit could leave a stale replica marked as in sync.

use sqlx::types::Json;
use trued_model::ByteSize;
use trued_model::checksum::Checksum;
use trued_model::fleet::Repository;
use trued_model::id::{FileserverId, RepositoryId};

use crate::engine::transaction::{Tx, retry_conflicts};
use crate::repositories::{lock_live, push_is_open};
use crate::{Database, DatabaseError, Engine, Result, SqlContext};

/// Measurements of one replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaMeasurement {
    pub fileserver_id: FileserverId,
    /// Its checksum, or `None` if it is corrupt or missing.
    pub checksum: Option<Checksum>,
    /// Bytes on disk, if measured.
    pub bytes: Option<ByteSize>,
    pub pack_stats: Option<PackStats>,
    /// The inventory generation, if this was a full verification. Sets `verified_at` and clears
    /// inventory flags up to this generation.
    pub verified_generation: Option<i64>,
}

/// Object storage statistics of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PackStats {
    pub packs: i64,
    /// Number of loose objects.
    pub loose: i64,
    /// Whether it has a bitmap and a commit-graph.
    pub indexed: bool,
}

/// Result of a write that is guarded by version and epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteOutcome {
    Written,
    /// Nothing was written: the repository has another version, has an open push or no longer
    /// exists.
    RepositoryChanged,
    /// Nothing was written: a newer attempt has superseded this epoch.
    StaleEpoch,
}

/// JSON form of a measurement, for bulk updates.
#[derive(serde::Serialize)]
struct MeasurementRow {
    fileserver_id: FileserverId,
    checksum: Option<String>,
    checksum_key: Option<i64>,
    in_sync: bool,
    bytes: Option<ByteSize>,
    packs: Option<i64>,
    loose: Option<i64>,
    indexed: Option<bool>,
    generation: Option<i64>,
}

impl MeasurementRow {
    fn new(measured: &ReplicaMeasurement, authoritative: Option<&Checksum>) -> Self {
        let checksum = measured.checksum.as_ref();
        Self {
            fileserver_id: measured.fileserver_id,
            checksum: checksum.map(|checksum| hex::encode(checksum.sum)),
            checksum_key: checksum.map(|checksum| checksum.key),
            in_sync: checksum.is_some() && checksum == authoritative,
            bytes: measured.bytes,
            packs: measured.pack_stats.map(|stats| stats.packs),
            loose: measured.pack_stats.map(|stats| stats.loose),
            indexed: measured.pack_stats.map(|stats| stats.indexed),
            generation: measured.verified_generation,
        }
    }
}

/// Atomically records measurements of several replicas at `version`. Derives `in_sync` and
/// `out_of_sync_since` from the authoritative checksum; a missing checksum means corrupt. Skips
/// replicas in state `creating` and those with corrupt objects, since a matching ref checksum does
/// not prove their integrity. Raises the voter count like [`finish_copy`].
pub async fn record(
    db: &Database,
    repository: RepositoryId,
    version: i64,
    epoch: i64,
    measured: &[ReplicaMeasurement],
) -> Result<WriteOutcome> {
    retry_conflicts(|| try_record(db, repository, version, epoch, measured)).await
}

async fn try_record(
    db: &Database,
    repository: RepositoryId,
    version: i64,
    epoch: i64,
    measured: &[ReplicaMeasurement],
) -> Result<WriteOutcome> {
    let mut tx = Tx::begin(db).await?;
    let row = match lock_and_check(&mut tx, repository, Some(version), epoch).await? {
        Ok(row) => row,
        Err(rejection) => return Ok(rejection),
    };

    write_measurements(&mut tx, &row, version, measured).await?;
    update_repository_size(&mut tx, repository, measured).await?;
    raise_voter_count(&mut tx, repository).await?;
    tx.commit().await?;
    Ok(WriteOutcome::Written)
}

/// Locks the repository and checks that `epoch` is current. With `version`, also checks that the
/// version is unchanged and no push is open.
pub(crate) async fn lock_and_check(
    tx: &mut Tx,
    id: RepositoryId,
    version: Option<i64>,
    epoch: i64,
) -> Result<std::result::Result<Repository, WriteOutcome>> {
    let Some(row) = lock_live(tx, id).await? else {
        return Ok(Err(WriteOutcome::RepositoryChanged));
    };
    if row.repair_epoch != epoch {
        return Ok(Err(WriteOutcome::StaleEpoch));
    }
    if let Some(version) = version
        && (row.version != version || push_is_open(tx, id).await?)
    {
        return Ok(Err(WriteOutcome::RepositoryChanged));
    }
    Ok(Ok(row))
}

/// Stores the measurements, and clears the inventory flags that they verify.
async fn write_measurements(
    tx: &mut Tx,
    repository: &Repository,
    version: i64,
    measured: &[ReplicaMeasurement],
) -> Result<()> {
    let rows: Vec<MeasurementRow> = measured
        .iter()
        .map(|replica| MeasurementRow::new(replica, repository.checksum.as_ref()))
        .collect();
    let sql = tx.engine().sql(
        r"/* replicas::record, sqlite */
          UPDATE replicas
             SET checksum = unhex(t.checksum),
                 checksum_key = t.checksum_key,
                 in_sync = t.in_sync,
                 version = CASE WHEN t.in_sync THEN $2 ELSE replicas.version END,
                 out_of_sync_since = CASE
                                       WHEN t.in_sync THEN NULL
                                       ELSE COALESCE(replicas.out_of_sync_since,
                                                     (SELECT now FROM clock))
                                     END,
                 bytes = COALESCE(t.bytes, replicas.bytes),
                 packs = COALESCE(t.packs, replicas.packs),
                 loose = COALESCE(t.loose, replicas.loose),
                 indexed = COALESCE(t.indexed, replicas.indexed),
                 verified_at = CASE
                                 WHEN t.generation IS NULL THEN replicas.verified_at
                                 ELSE (SELECT now FROM clock)
                               END
            FROM (SELECT value->>'fileserver_id' AS fileserver_id,
                         value->>'checksum' AS checksum,
                         value->>'checksum_key' AS checksum_key,
                         value->>'in_sync' AS in_sync,
                         value->>'bytes' AS bytes,
                         value->>'packs' AS packs,
                         value->>'loose' AS loose,
                         value->>'indexed' AS indexed,
                         value->>'generation' AS generation
                    FROM json_each($3)) AS t
           WHERE replicas.repository_id = $1
             AND replicas.fileserver_id = t.fileserver_id
             AND replicas.state <> 'creating'
             AND replicas.corruption IS NULL",
        r"/* replicas::record, postgres */
          UPDATE replicas
             SET checksum = decode(t.checksum, 'hex'),
                 checksum_key = t.checksum_key,
                 in_sync = t.in_sync,
                 version = CASE WHEN t.in_sync THEN $2 ELSE replicas.version END,
                 out_of_sync_since = CASE
                                       WHEN t.in_sync THEN NULL
                                       ELSE COALESCE(replicas.out_of_sync_since,
                                                     (SELECT now FROM clock))
                                     END,
                 bytes = COALESCE(t.bytes, replicas.bytes),
                 packs = COALESCE(t.packs, replicas.packs),
                 loose = COALESCE(t.loose, replicas.loose),
                 indexed = COALESCE(t.indexed, replicas.indexed),
                 verified_at = CASE
                                 WHEN t.generation IS NULL THEN replicas.verified_at
                                 ELSE (SELECT now FROM clock)
                               END
            FROM jsonb_to_recordset($3) AS t (fileserver_id BIGINT,
                                              checksum TEXT,
                                              checksum_key BIGINT,
                                              in_sync BOOLEAN,
                                              bytes BIGINT,
                                              packs BIGINT,
                                              loose BIGINT,
                                              indexed BOOLEAN,
                                              generation BIGINT)
           WHERE replicas.repository_id = $1
             AND replicas.fileserver_id = t.fileserver_id
             AND replicas.state <> 'creating'
             AND replicas.corruption IS NULL",
    );
    tx.query(sql)
        .bind(repository.id)
        .bind(version)
        .bind(Json(&rows))
        .execute()
        .await
        .sql_context("recording replica checksums")?;
    clear_flags(tx, repository.id, &rows).await
}

/// Clears inventory flags up to the verified generation. Later changes stay flagged.
async fn clear_flags(tx: &mut Tx, repository: RepositoryId, rows: &[MeasurementRow]) -> Result<()> {
    for row in rows {
        let Some(generation) = row.generation else { continue };
        tx.query(
            r"/* replicas::clear_flags */
              DELETE FROM inventory_drift
               WHERE repository_id = $1
                 AND fileserver_id = $2
                 AND found IN ('changed', 'missing')
                 AND generation <= $3",
        )
        .bind(repository)
        .bind(row.fileserver_id)
        .bind(generation)
        .execute()
        .await
        .sql_context("clearing verified inventory flags")?;
    }
    Ok(())
}

/// Sets the repository's size to that of the largest replica just measured.
async fn update_repository_size(
    tx: &mut Tx,
    repository: RepositoryId,
    measured: &[ReplicaMeasurement],
) -> Result<()> {
    let intact = measured.iter().filter(|replica| replica.checksum.is_some());
    let Some(bytes) = intact.filter_map(|replica| replica.bytes).max() else { return Ok(()) };
    tx.query(
        r"/* replicas::update_repository_size */
          UPDATE repositories
             SET bytes = $2
           WHERE id = $1 AND bytes <> $2",
    )
    .bind(repository)
    .bind(bytes)
    .execute()
    .await
    .sql_context("recording a repository's size")?;
    Ok(())
}

/// Raises the voter count towards the replication factor if there are more live, in-sync replicas
/// than voters. Reachable replicas must still form a quorum, or the next push would fail. Nothing
/// else raises the count: not a failure, a returning fileserver or a higher replication factor
/// alone.
///
/// The caller must hold the repository row lock and have checked that no push is open.
pub(crate) async fn raise_voter_count(tx: &mut Tx, repository: RepositoryId) -> Result<()> {
    // `there` counts the reachable replicas: a majority of at most `2 * there - 1` voters.
    tx.query(
        r"/* replicas::raise_voter_count */
          UPDATE repositories
             SET voter_count = CASE
                                 WHEN l.most < replication_factor THEN l.most
                                 ELSE replication_factor
                               END
            FROM (SELECT CASE WHEN c.live < 2 * c.there THEN c.live ELSE 2 * c.there - 1 END AS most
                    FROM (SELECT count(*) AS live,
                                 count(CASE
                                         WHEN f.health <> 'offline' AND f.empty_since IS NULL THEN 1
                                       END) AS there
                            FROM replicas r
                            JOIN fileservers f ON f.id = r.fileserver_id
                           WHERE r.repository_id = $1
                             AND r.state = 'live'
                             AND r.in_sync) AS c) AS l
           WHERE id = $1
             AND voter_count < replication_factor
             AND l.most > voter_count",
    )
    .bind(repository)
    .execute()
    .await
    .sql_context("raising a repository's voter count")?;
    Ok(())
}

/// Inserts a replica row in state `creating`, or keeps an existing one in that state. The row
/// tracks the source, so that a later attempt can resume.
///
/// # Errors
/// Fails if a replica in another state exists.
pub async fn begin_copy(
    db: &Database,
    repository: RepositoryId,
    fileserver: FileserverId,
    epoch: i64,
) -> Result<WriteOutcome> {
    let context = "starting replica creation";
    if db.engine() == Engine::Postgres && begin_copy_fast(db, repository, fileserver, epoch).await?
    {
        return Ok(WriteOutcome::Written);
    }
    let mut tx = Tx::begin(db).await?;
    if let Err(rejection) = lock_and_check(&mut tx, repository, None, epoch).await? {
        return Ok(rejection);
    }

    tx.query(
        r"/* replicas::begin_copy */
          INSERT INTO replicas (repository_id, fileserver_id, state, state_since)
          SELECT $1, $2, 'creating', now
            FROM clock
           WHERE true
              ON CONFLICT (repository_id, fileserver_id) DO NOTHING",
    )
    .bind(repository)
    .bind(fileserver)
    .execute()
    .await
    .sql_context(context)?;

    let state: String = tx
        .query(
            r"/* replicas::state */
              SELECT state
                FROM replicas
               WHERE repository_id = $1 AND fileserver_id = $2",
        )
        .bind(repository)
        .bind(fileserver)
        .scalar()
        .await
        .sql_context(context)?;
    if state != "creating" {
        return Err(DatabaseError::Rejected(format!(
            "fileserver {fileserver} already has a replica of repository {repository} in state \
             {state}"
        )));
    }
    tx.commit().await?;
    Ok(WriteOutcome::Written)
}

/// Handles the common case of [`begin_copy`] in one statement, and returns whether it inserted the
/// row. Each insert locks the global replica counter until commit, so extra round trips would
/// serialize replica creation across the fleet.
async fn begin_copy_fast(
    db: &Database,
    repository: RepositoryId,
    fileserver: FileserverId,
    epoch: i64,
) -> Result<bool> {
    let inserted = db
        .write(
            r"/* replicas::begin_copy_fast, postgres */
              INSERT INTO replicas (repository_id, fileserver_id, state, state_since)
              SELECT id, $2, 'creating', (SELECT now FROM clock)
                FROM repositories
               WHERE id = $1
                 AND repair_epoch = $3
                 AND removed_at IS NULL
                 FOR NO KEY UPDATE SKIP LOCKED
                  ON CONFLICT (repository_id, fileserver_id) DO NOTHING",
        )
        .bind(repository)
        .bind(fileserver)
        .bind(epoch)
        .execute()
        .await
        .sql_context("starting replica creation")?;
    Ok(inserted == 1)
}

/// Marks a new replica as live and verified at `version`, and as in sync if its checksum is the
/// authoritative one. Raises the voter count towards the replication factor if possible. Returns
/// [`WriteOutcome::RepositoryChanged`] if the row is no longer in state `creating` because it was
/// abandoned.
///
/// # Errors
/// Fails if the measurement has no checksum.
pub async fn finish_copy(
    db: &Database,
    repository: RepositoryId,
    version: i64,
    epoch: i64,
    measured: &ReplicaMeasurement,
) -> Result<WriteOutcome> {
    finish_move(db, repository, version, epoch, measured, None).await
}

/// Like [`finish_copy`], but also marks the live replica `replaces` as leaving. This happens in the
/// same transaction and only if the new replica is in sync, so the countable replicas never
/// decrease.
pub async fn finish_move(
    db: &Database,
    repository: RepositoryId,
    version: i64,
    epoch: i64,
    measured: &ReplicaMeasurement,
    replaces: Option<FileserverId>,
) -> Result<WriteOutcome> {
    if measured.checksum.is_none() {
        return Err(DatabaseError::Rejected(
            "cannot finish a replica without a checksum".to_owned(),
        ));
    }
    retry_conflicts(|| try_finish_copy(db, repository, version, epoch, measured, replaces)).await
}

async fn try_finish_copy(
    db: &Database,
    repository: RepositoryId,
    version: i64,
    epoch: i64,
    measured: &ReplicaMeasurement,
    replaces: Option<FileserverId>,
) -> Result<WriteOutcome> {
    let context = "finishing replica creation";
    let mut tx = Tx::begin(db).await?;
    let row = match lock_and_check(&mut tx, repository, Some(version), epoch).await? {
        Ok(row) => row,
        Err(rejection) => return Ok(rejection),
    };

    let affected = tx
        .query(
            r"/* replicas::finish_copy */
              UPDATE replicas
                 SET state = 'live',
                     version = $3,
                     state_since = (SELECT now FROM clock),
                     verified_at = (SELECT now FROM clock)
               WHERE repository_id = $1
                 AND fileserver_id = $2
                 AND state = 'creating'",
        )
        .bind(repository)
        .bind(measured.fileserver_id)
        .bind(version)
        .execute()
        .await
        .sql_context(context)?;
    if affected != 1 {
        return Ok(WriteOutcome::RepositoryChanged);
    }
    write_measurements(&mut tx, &row, version, std::slice::from_ref(measured)).await?;
    // Existing inventory flags refer to the previous replica at this location.
    tx.query(
        r"/* replicas::clear_previous_flags */
          DELETE FROM inventory_drift
           WHERE repository_id = $1 AND fileserver_id = $2",
    )
    .bind(repository)
    .bind(measured.fileserver_id)
    .execute()
    .await
    .sql_context(context)?;

    update_repository_size(&mut tx, repository, std::slice::from_ref(measured)).await?;

    let is_in_sync = measured.checksum == row.checksum;
    if is_in_sync && let Some(replaces) = replaces {
        mark_leaving(&mut tx, repository, replaces).await?;
    }
    raise_voter_count(&mut tx, repository).await?;
    tx.commit().await?;
    Ok(WriteOutcome::Written)
}

async fn mark_leaving(
    tx: &mut Tx,
    repository: RepositoryId,
    fileserver: FileserverId,
) -> Result<()> {
    tx.query(
        r"/* replicas::mark_leaving */
          UPDATE replicas
             SET state = 'leaving', state_since = (SELECT now FROM clock)
           WHERE repository_id = $1
             AND fileserver_id = $2
             AND state = 'live'",
    )
    .bind(repository)
    .bind(fileserver)
    .execute()
    .await
    .sql_context("marking a replica as leaving")?;
    Ok(())
}

/// Returns a leaving, in-sync replica to the live state because it is needed again. Raises the
/// voter count like [`finish_copy`]. Returns [`WriteOutcome::RepositoryChanged`] if a push is open
/// or there is no such replica.
pub async fn reinstate(
    db: &Database,
    repository: RepositoryId,
    fileserver: FileserverId,
    epoch: i64,
) -> Result<WriteOutcome> {
    retry_conflicts(|| try_reinstate(db, repository, fileserver, epoch)).await
}

async fn try_reinstate(
    db: &Database,
    repository: RepositoryId,
    fileserver: FileserverId,
    epoch: i64,
) -> Result<WriteOutcome> {
    let mut tx = Tx::begin(db).await?;
    if let Err(rejection) = lock_and_check(&mut tx, repository, None, epoch).await? {
        return Ok(rejection);
    }

    // Every push checks the replica's contents, but the voter count must not change during a push.
    if push_is_open(&mut tx, repository).await? {
        return Ok(WriteOutcome::RepositoryChanged);
    }

    let updated = tx
        .query(
            r"/* replicas::reinstate */
              UPDATE replicas
                 SET state = 'live', state_since = (SELECT now FROM clock)
               WHERE repository_id = $1
                 AND fileserver_id = $2
                 AND state = 'leaving'
                 AND in_sync",
        )
        .bind(repository)
        .bind(fileserver)
        .execute()
        .await
        .sql_context("reinstating a leaving replica")?;
    if updated != 1 {
        return Ok(WriteOutcome::RepositoryChanged);
    }
    raise_voter_count(&mut tx, repository).await?;
    tx.commit().await?;
    Ok(WriteOutcome::Written)
}

/// Deletes the row of an unfinished replica. Affects only state `creating`.
pub async fn abandon_copy(
    db: &Database,
    repository: RepositoryId,
    fileserver: FileserverId,
    epoch: i64,
) -> Result<WriteOutcome> {
    let mut tx = Tx::begin(db).await?;
    if let Err(rejection) = lock_and_check(&mut tx, repository, None, epoch).await? {
        return Ok(rejection);
    }

    tx.query(
        r"/* replicas::abandon_copy */
          DELETE FROM replicas
           WHERE repository_id = $1
             AND fileserver_id = $2
             AND state = 'creating'",
    )
    .bind(repository)
    .bind(fileserver)
    .execute()
    .await
    .sql_context("deleting an unfinished replica")?;
    tx.commit().await?;
    Ok(WriteOutcome::Written)
}
