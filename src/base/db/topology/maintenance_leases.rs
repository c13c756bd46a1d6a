//! Maintenance leases: checks whether fileservers can be stopped safely and reserves the right to
//! stop them.
//!
//! Granting a lease locks the fileserver rows, so concurrent requests cannot together leave a
//! repository without a quorum. The lock also blocks status updates, so repositories are counted
//! before it is taken, and recounted under it only if other leases changed meanwhile.
//!
//! A lease with a holder is exclusive. If two processes shared one, the first to finish would
//! release it while the other still had the fileserver stopped.

use std::time::Duration;

use trued_model::id::FileserverId;
use trued_model::{Millis, Timestamp};

use super::drains;
use crate::engine::transaction::Tx;
use crate::engine::values::Ids;
use crate::{Database, Result};

/// A lease that has not expired.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct Lease {
    pub fileserver_id: FileserverId,
    pub until: Timestamp,
    pub actor: String,
    pub reason: Option<String>,
}

/// Who requests a lease, and why.
#[derive(Debug, Clone, Copy)]
pub struct Requester<'a> {
    pub actor: &'a str,
    pub reason: Option<&'a str>,
    /// Identifies a process that needs the lease for itself.
    pub holder: Option<&'a str>,
}

/// The impact of stopping a set of fileservers now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StopImpact {
    /// Number of repositories with a replica on them.
    pub repositories: i64,
    /// Number of those that would lose their write quorum, or a quorum of an LFS object's copies.
    pub below_quorum: i64,
    /// Number of those that would lose only the latter.
    pub lacking_lfs: i64,
    /// Number of repositories that would lose either if one more replica stopped.
    pub at_quorum: i64,
    /// Name of one repository that would lose a quorum.
    pub example: Option<String>,
    /// Other fileservers that have a maintenance lease.
    pub reserved: Vec<FileserverId>,
    /// Requested fileservers whose lease has a different holder, which prevents a grant.
    pub taken: Vec<FileserverId>,
    /// Expiry time of the lease, or `None` if none was granted.
    pub until: Option<Timestamp>,
}

/// Checks the impact of stopping the fileservers and, if it is safe, grants a lease for `ttl`. A
/// `ttl` of zero only checks.
pub async fn request(
    db: &Database,
    ids: &[FileserverId],
    ttl: Duration,
    requester: Requester<'_>,
) -> Result<StopImpact> {
    let targets = Ids::of(ids);
    let stopped =
        |reserved: &[FileserverId]| Ids(ids.iter().chain(reserved).map(|id| id.0).collect());

    // Reading the leases also deletes expired ones. A separate transaction releases those row locks
    // before the count, which scans every replica on the fileservers.
    let mut tx = Tx::begin(db).await?;
    let reserved_before = other_leases(&mut tx, ids, requester.holder).await?.reserved;
    tx.commit().await?;

    let mut tx = Tx::begin(db).await?;
    let mut counts = count_affected(&mut tx, &targets, &stopped(&reserved_before)).await?;

    drains::lock(&mut tx).await?;
    let OtherLeases { reserved, taken } = other_leases(&mut tx, ids, requester.holder).await?;
    if reserved != reserved_before {
        counts = count_affected(&mut tx, &targets, &stopped(&reserved)).await?;
    }

    let Affected { repositories, below_quorum, lacking_lfs, at_quorum, example } = counts;
    let mut until = None;
    if below_quorum == 0 && taken.is_empty() && !ttl.is_zero() {
        for id in ids {
            until = Some(reserve(&mut tx, *id, ttl, requester).await?);
        }
        tx.commit().await?;
    }
    Ok(StopImpact {
        repositories,
        below_quorum,
        lacking_lfs,
        at_quorum,
        example,
        reserved,
        taken,
        until,
    })
}

/// Extends the unexpired leases of `holder` without a check, because its fileservers may have
/// stopped already. Returns the new expiry if they include all of `ids`.
pub async fn renew(
    db: &Database,
    ids: &[FileserverId],
    ttl: Duration,
    holder: &str,
) -> Result<Option<Timestamp>> {
    let renewed: Vec<(FileserverId, Timestamp)> = db
        .write(
            r"/* maintenance_leases::renew */
              UPDATE maintenance_leases
                 SET until = (SELECT now FROM clock) + $2
               WHERE holder = $1 AND until > (SELECT now FROM clock)
              RETURNING fileserver_id, until",
        )
        .bind(holder)
        .bind(Millis::from(ttl))
        .fetch_all()
        .await?;
    let has_all = ids.iter().all(|id| renewed.iter().any(|(held, _)| held == id));
    Ok(renewed.first().filter(|_| has_all).map(|(_, until)| *until))
}

/// Releases leases before they expire: those of `holder`, or without one, anybody's.
pub async fn release(db: &Database, ids: &[FileserverId], holder: Option<&str>) -> Result<u64> {
    let sql = r"/* maintenance_leases::release */
        DELETE FROM maintenance_leases
         WHERE fileserver_id {IN $1}
           AND (CAST($2 AS TEXT) IS NULL OR holder = $2)";
    let ids = Ids::of(ids);
    let delete = db.write(sql).bind(&ids).bind(holder);
    delete.execute().await
}

/// Returns the leases that have not expired.
pub async fn active(db: &Database) -> Result<Vec<Lease>> {
    db.read(
        r"/* maintenance_leases::active */
          SELECT fileserver_id, until, actor, reason
            FROM maintenance_leases
           WHERE until > (SELECT now FROM clock)",
    )
    .fetch_all()
    .await
}

/// The lists of a [`StopImpact`].
#[derive(Default)]
struct OtherLeases {
    reserved: Vec<FileserverId>,
    taken: Vec<FileserverId>,
}

/// Deletes expired leases and returns those that a request must respect.
async fn other_leases(
    tx: &mut Tx,
    requested: &[FileserverId],
    holder: Option<&str>,
) -> Result<OtherLeases> {
    tx.query(
        r"/* maintenance_leases::expire */
          DELETE FROM maintenance_leases
           WHERE until <= (SELECT now FROM clock)",
    )
    .execute()
    .await?;
    let all: Vec<(FileserverId, Option<String>)> = tx
        .query(
            r"/* maintenance_leases::all */
              SELECT fileserver_id, holder
                FROM maintenance_leases
               ORDER BY fileserver_id",
        )
        .fetch_all()
        .await?;
    let mut others = OtherLeases::default();
    for (id, held_by) in all {
        if !requested.contains(&id) {
            others.reserved.push(id);
        } else if held_by.as_deref() != holder {
            others.taken.push(id);
        }
    }
    Ok(others)
}

/// The counts of a [`StopImpact`].
#[derive(sqlx_macros::FromRow)]
struct Affected {
    repositories: i64,
    below_quorum: i64,
    lacking_lfs: i64,
    at_quorum: i64,
    example: Option<String>,
}

/// Counts the repositories on `requested`, and their quorums without the `stopped` fileservers.
/// Each LFS object needs a quorum too, of the healthy replicas that have it.
async fn count_affected(tx: &mut Tx, requested: &Ids, stopped: &Ids) -> Result<Affected> {
    let sql = r"/* maintenance_leases::count_affected */
        WITH remaining AS (
          SELECT id
            FROM fileservers
           WHERE health = 'online' AND empty_since IS NULL AND id {NOT IN $2}
        ),
        by_object AS (
          SELECT g.repository_id, count(*) AS gaps
            FROM lfs_gaps g
           WHERE g.fileserver_id + 0 IN (SELECT id FROM remaining)
             AND (SELECT o.in_sync
                    FROM replicas o
                   WHERE o.repository_id = g.repository_id AND o.fileserver_id = g.fileserver_id)
           GROUP BY g.repository_id, g.oid
        ),
        looked AS MATERIALIZED (
          SELECT p.name,
                 p.voter_count / 2 + 1 AS quorum,
                 (SELECT count(*)
                    FROM replicas o
                    JOIN fileservers g ON g.id = o.fileserver_id
                   WHERE o.repository_id = p.id
                     AND o.state IN ('live', 'leaving')
                     AND o.in_sync
                     AND g.health = 'online'
                     AND g.empty_since IS NULL
                     AND g.id {NOT IN $2}) AS healthy,
                 COALESCE(worst.gaps, 0) AS gaps
            FROM repositories p
            LEFT JOIN (SELECT repository_id, max(gaps) AS gaps
                         FROM by_object
                        GROUP BY repository_id) AS worst ON worst.repository_id = p.id
           WHERE p.removed_at IS NULL
             AND p.id IN (SELECT repository_id
                            FROM replicas
                           WHERE fileserver_id {IN $1}
                             AND state IN ('live', 'leaving'))
        )
        SELECT count(*) AS repositories,
               count(*) FILTER (WHERE healthy - gaps < quorum) AS below_quorum,
               count(*) FILTER (WHERE healthy - gaps < quorum AND healthy >= quorum) AS lacking_lfs,
               count(*) FILTER (WHERE healthy - gaps = quorum) AS at_quorum,
               min(CASE WHEN healthy - gaps < quorum THEN name END) AS example
          FROM looked";
    tx.query(sql).bind(requested).bind(stopped).fetch_one().await
}

async fn reserve(
    tx: &mut Tx,
    id: FileserverId,
    ttl: Duration,
    requester: Requester<'_>,
) -> Result<Timestamp> {
    // Without `WHERE true`, SQLite would parse `ON CONFLICT` as the start of a join condition.
    tx.query(
        r"/* maintenance_leases::reserve */
          INSERT INTO maintenance_leases (fileserver_id, until, actor, reason, holder)
          SELECT $1, now + $2, $3, $4, $5
            FROM clock
           WHERE true
              ON CONFLICT (fileserver_id) DO UPDATE
             SET until = excluded.until,
                 actor = excluded.actor,
                 reason = excluded.reason
          RETURNING until",
    )
    .bind(id)
    .bind(Millis::from(ttl))
    .bind(requester.actor)
    .bind(requester.reason)
    .bind(requester.holder)
    .scalar()
    .await
}
