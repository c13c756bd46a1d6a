//! Reads the availability of repositories from the views `repository_redundancy` and
//! `impaired_repositories`.

use std::collections::{BTreeMap, BTreeSet};

use trued_model::Timestamp;
use trued_model::fleet::Availability;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::simulation::{AffectedRepositories, MAX_LISTED_SUBJECTS};

use crate::engine::values::Ids;
use crate::report::lfs_gaps;
use crate::report::rows::{RepositoryCounts, RepositoryGroup};
use crate::{Database, Result};

/// Repositories that one statement of [`count_loss`] reads.
const LOSS_PAGE: i64 = 2_000;

/// Returns the strict rules that forbid every fileserver that could take a new replica of a
/// repository that `goal` reports, alone or together. Examines the goal's first 100 findings.
///
/// `|| ''` makes SQLite look verdicts up by fileserver, instead of reading them in order of goal.
pub async fn confining_rules(db: &Database, goal: &str) -> Result<Vec<String>> {
    db.read(
        r"/* report::availability::confining_rules */
          WITH reported AS MATERIALIZED (
            SELECT n.repository_id,
                   (SELECT p.restriction_id
                      FROM repositories p
                     WHERE p.id = n.repository_id) AS restriction_id
              FROM findings n
             WHERE n.goal = $1
             ORDER BY n.goal, n.subject
             LIMIT 100
          ),
          destinations AS MATERIALIZED (
            SELECT s.repository_id,
                   (SELECT min(v.goal || '')
                      FROM restriction_verdicts v
                     WHERE v.restriction_id = s.restriction_id
                       AND v.fileserver_id = f.id
                       AND v.strict
                       AND NOT v.allowed) AS rule
              FROM reported s
             CROSS JOIN fileservers f
             WHERE s.restriction_id <> 0
               AND f.accepts_replicas
               AND (SELECT r.state
                      FROM replicas r
                     WHERE r.repository_id = s.repository_id
                       AND r.fileserver_id = f.id
                       AND r.state <> 'creating') IS NULL
          )
          SELECT DISTINCT rule
            FROM destinations
           WHERE repository_id NOT IN (SELECT repository_id FROM destinations WHERE rule IS NULL)
           ORDER BY rule",
    )
    .bind(goal)
    .scalars()
    .await
}

/// Returns whether [`count`] reads fewer than `limit` index entries. Reads at most `limit` entries
/// of each index itself.
pub async fn is_cheap_to_count(db: &Database, limit: i64) -> Result<bool> {
    // One term for each source of `impaired_repositories`, and one for `lfs_gaps`.
    let entries: i64 = db
        .read(
            r"/* report::availability::is_cheap_to_count */
              SELECT (SELECT count(*)
                        FROM (SELECT id
                                FROM repositories
                               WHERE miscounted
                               LIMIT $1) AS s)
                       + (SELECT count(*)
                            FROM (SELECT id
                                    FROM repositories
                                   WHERE shares_rack
                                   LIMIT $1) AS s)
                       + (SELECT count(*)
                            FROM (SELECT 1 AS n FROM uneven_repositories LIMIT $1) AS s)
                       + (SELECT count(*)
                            FROM (SELECT 1 AS n
                                    FROM replicas
                                   WHERE NOT in_sync
                                   LIMIT $1) AS s)
                       + (SELECT count(*)
                            FROM (SELECT 1 AS n
                                    FROM replicas
                                   WHERE state <> 'live'
                                   LIMIT $1) AS s)
                       + (SELECT count(*)
                            FROM (SELECT 1 AS n FROM replicas_ahead LIMIT $1) AS s)
                       + (SELECT count(*)
                            FROM (SELECT 1 AS n FROM lfs_missing_copies LIMIT $1) AS s)
                       + (SELECT count(*)
                            FROM (SELECT 1 AS n
                                    FROM pushes
                                   WHERE state = 'open' AND undecided IS NOT NULL
                                   LIMIT $1) AS s)
                       + (SELECT count(*)
                            FROM (SELECT id
                                    FROM repositories
                                   WHERE replication_factor < 3
                                     AND replication_factor
                                         < (SELECT min_replication_factor FROM fleet_settings)
                                   LIMIT $1) AS s)
                       + (SELECT CAST(COALESCE(sum(c.value), 0) AS BIGINT)
                            FROM fileservers f
                            JOIN counters c ON c.name = 'replicas@' || f.id
                           WHERE NOT f.counts_for_replication OR f.health <> 'online')",
        )
        .bind(limit)
        .scalar()
        .await?;
    Ok(entries < limit)
}

/// The repositories with one availability and risk. `first` and `last` have the extreme IDs.
#[derive(sqlx_macros::FromRow)]
struct ImpairedRow {
    availability: Availability,
    risk: Option<String>,
    count: i64,
    first: String,
    last: String,
}

impl ImpairedRow {
    fn add_to(&self, group: &mut RepositoryGroup) {
        group.count += self.count;
        group.examples.extend([self.first.clone(), self.last.clone()]);
        // `first` and `last` are the same repository in a group of one.
        group.examples.dedup();
        group.examples.truncate(2);
    }
}

/// Counts repositories by availability. The cost grows with the number of unhealthy replicas, and
/// is about a second for each dead fileserver in a large fleet.
pub async fn count(db: &Database) -> Result<RepositoryCounts> {
    let (counted_at, total): (Timestamp, i64) = db
        .read(
            r"/* report::availability::total */
              SELECT (SELECT now FROM clock),
                     CAST(sum(value) AS BIGINT)
                     - (SELECT count(*) FROM repositories WHERE removed_at IS NOT NULL)
                FROM counters
               WHERE name = 'repositories'",
        )
        .fetch_one()
        .await?;

    let rows: Vec<ImpairedRow> = db
        .read(
            r"/* report::availability::count */
              SELECT g.availability, g.risk, g.total AS count,
                     (SELECT name FROM repositories WHERE id = g.first_id) AS first,
                     (SELECT name FROM repositories WHERE id = g.last_id) AS last
                FROM (SELECT availability, risk,
                             count(*) AS total,
                             min(repository_id) AS first_id,
                             max(repository_id) AS last_id
                        FROM impaired_repositories
                       GROUP BY availability, risk) AS g
               ORDER BY g.first_id",
        )
        .fetch_all()
        .await?;

    let lfs = lfs_gaps::risks(db).await?;
    let mut counts = RepositoryCounts { counted_at, lfs, ..RepositoryCounts::default() };
    for row in rows {
        match row.availability {
            Availability::Healthy => {}
            Availability::Degraded => row.add_to(&mut counts.degraded),
            Availability::ReadOnly => row.add_to(&mut counts.read_only),
            Availability::Unavailable => row.add_to(&mut counts.unavailable),
        }
        match (row.risk.as_deref(), row.availability) {
            (Some("no-replica"), _) => row.add_to(&mut counts.no_replica),
            (Some("last-replica"), _) => row.add_to(&mut counts.last_replica),
            (Some(_), Availability::Degraded) => row.add_to(&mut counts.under_replicated),
            _ => {}
        }
    }

    // The two queries do not share a snapshot, so the difference can be negative.
    counts.healthy = (total - counts.total()).max(0);
    Ok(counts)
}

/// Returns the availability of these repositories. Omits removed ones.
pub async fn of(
    db: &Database,
    ids: &[RepositoryId],
) -> Result<BTreeMap<RepositoryId, Availability>> {
    let ids = Ids::of(ids);
    let sql = r"/* report::availability::of */
        SELECT repository_id, availability
          FROM repository_redundancy
         WHERE repository_id {IN $1}";
    let rows: Vec<(RepositoryId, Availability)> = db.read(sql).bind(&ids).fetch_all().await?;
    Ok(rows.into_iter().collect())
}

/// Repositories that [`confined_to_one_zone`] examines, in about 50 ms.
const MAX_CONFINED: i64 = 5_000;

/// Returns the zones whose loss would take every replica of some repositories, with their number,
/// largest first. Also returns whether there may be more. Only useful with several zones.
pub async fn confined_to_one_zone(db: &Database) -> Result<(Vec<(String, i64)>, bool)> {
    // `uneven_from` is 2 for replicas in one zone, and for some that are in two.
    let sql = r"/* report::availability::confined_to_one_zone */
        SELECT (SELECT CASE WHEN count(DISTINCT COALESCE(c.zone, '')) = 1
                            THEN COALESCE(min(c.zone), '(none)') END
                  FROM countable_replicas c
                 WHERE c.repository_id = s.id) AS zone,
               count(*)
          FROM (SELECT id
                  FROM repositories
                 WHERE restriction_id IN (SELECT restriction_id FROM restriction_zones)
                   AND uneven_from = 2
                 LIMIT $1) AS s
         GROUP BY 1
         ORDER BY 2 DESC, 1";
    let rows: Vec<(Option<String>, i64)> = db.read(sql).bind(MAX_CONFINED).fetch_all().await?;
    let is_cut = rows.iter().map(|(_, count)| count).sum::<i64>() == MAX_CONFINED;
    let zones = rows.into_iter().filter_map(|(zone, count)| Some((zone?, count)));
    Ok((zones.collect(), is_cut))
}

/// The effect of losing fileservers, before any repair.
#[derive(Debug, Default)]
pub struct Loss {
    pub lost: AffectedRepositories,
    pub read_only: AffectedRepositories,
}

/// Adds to `loss` the repositories with a current copy on `fileservers` that would have no current
/// copy or no write quorum without them. `fileservers` must be distinct, and may be offline.
///
/// The cost grows with their replicas. A caller that cancels this keeps lower bounds in `loss`.
pub async fn count_loss(
    db: &Database,
    fileservers: &[FileserverId],
    loss: &mut Loss,
) -> Result<()> {
    for &fileserver in fileservers {
        let mut after = RepositoryId(0);
        loop {
            let page = stored_on(db, fileserver, after, RepositoryId(i64::MAX), LOSS_PAGE).await?;
            let Some(&last) = page.last() else { break };
            after = last;
            for (name, availability) in after_loss(db, &page, fileservers, fileserver).await? {
                let group = match availability {
                    Some(Availability::Unavailable) => &mut loss.lost,
                    Some(Availability::ReadOnly) => &mut loss.read_only,
                    _ => continue,
                };
                group.count += 1;
                if group.names.len() < MAX_LISTED_SUBJECTS {
                    group.names.push(name);
                }
            }
        }
    }
    Ok(())
}

/// Returns names with their availability without `lost`, as `repository_redundancy` defines it, or
/// with `None` if the write quorum survives. Losing the last copy of an LFS object counts as being
/// unavailable. So that each repository counts once, it is returned only if `fileserver` has the
/// lowest ID among the lost holders of its current copies.
async fn after_loss(
    db: &Database,
    ids: &[RepositoryId],
    lost: &[FileserverId],
    fileserver: FileserverId,
) -> Result<Vec<(String, Option<Availability>)>> {
    let sql = r"/* report::availability::after_loss */
        SELECT p.name,
               (SELECT CASE WHEN count(*) = 0 THEN 'unavailable'
                            WHEN EXISTS (
                                   SELECT 1
                                     FROM lfs_gaps g
                                    WHERE g.repository_id = p.id
                                    GROUP BY g.oid
                                   HAVING count(*) < p.voter_count
                                      AND count(*) FILTER (WHERE g.fileserver_id {NOT IN $2})
                                          = (SELECT count(*)
                                               FROM replicas r
                                              WHERE r.repository_id = p.id
                                                AND r.fileserver_id {NOT IN $2}
                                                AND r.state IN ('live', 'leaving')))
                            THEN 'unavailable'
                            WHEN count(*) - count(l.version) <= p.voter_count / 2
                            THEN 'read-only' END
                  FROM healthy_replicas h
                  LEFT JOIN replicas_ahead l
                    ON l.repository_id = h.repository_id AND l.fileserver_id = h.fileserver_id
                 WHERE h.repository_id = p.id
                   AND NOT (h.fileserver_id {IN $2}))
          FROM repositories p
         WHERE p.id {IN $1}
           AND p.removed_at IS NULL
           AND $3 = (SELECT min(r.fileserver_id)
                       FROM replicas r
                      WHERE r.repository_id = p.id
                        AND r.fileserver_id {IN $2}
                        AND (r.in_sync OR EXISTS (SELECT 1
                                                    FROM lfs_missing_copies m
                                                   WHERE m.repository_id = p.id))
                        AND r.state IN ('live', 'leaving'))";
    db.read(sql).bind(Ids::of(ids)).bind(Ids::of(lost)).bind(fileserver).fetch_all().await
}

/// Returns the repositories that are not healthy among the first `window` suspects with an ID above
/// `after`, in ascending order. A suspect is in one of the sources of `impaired_repositories`. Also
/// returns the last suspect if more may follow.
///
/// Unlike a query on `impaired_repositories`, the cost does not grow with the size of an outage.
pub async fn impaired_after(
    db: &Database,
    after: RepositoryId,
    window: u16,
) -> Result<(Vec<RepositoryId>, Option<RepositoryId>)> {
    let size = usize::from(window);
    let limit = i64::from(window);
    let mut suspects: BTreeSet<_> = flagged_after(db, after, limit).await?.into_iter().collect();
    for fileserver in unreachable_fileservers(db).await? {
        // Each fileserver narrows the range for the next one.
        let until = window_end(&suspects, size).unwrap_or(RepositoryId(i64::MAX));
        let stored = stored_on(db, fileserver, after, until, limit).await?;
        suspects.extend(stored);
        while suspects.len() > size {
            suspects.pop_last();
        }
    }
    let next = window_end(&suspects, size);

    let ids: Vec<_> = suspects.into_iter().collect();
    let mut impaired = of(db, &ids).await?;
    impaired.retain(|_, availability| *availability != Availability::Healthy);
    Ok((impaired.into_keys().collect(), next))
}

/// Returns the last suspect if a window of `size` is full.
fn window_end(suspects: &BTreeSet<RepositoryId>, size: usize) -> Option<RepositoryId> {
    if suspects.len() < size {
        return None;
    }
    suspects.last().copied()
}

/// Returns the first repositories above `after` that are miscounted, or have a replica that is out
/// of sync, not live or ahead of the database, or have an undecided push or a factor below the
/// minimum. Each such factor has its own term, so that the index returns its IDs in order.
async fn flagged_after(
    db: &Database,
    after: RepositoryId,
    limit: i64,
) -> Result<Vec<RepositoryId>> {
    db.read(
        r"/* report::availability::suspects */
          SELECT id
            FROM (SELECT id
                    FROM repositories
                   WHERE miscounted AND id > $1
                   ORDER BY id
                   LIMIT $2) AS a
           UNION
          SELECT id
            FROM (SELECT DISTINCT repository_id AS id
                    FROM replicas
                   WHERE NOT in_sync AND repository_id > $1
                   ORDER BY 1
                   LIMIT $2) AS b
           UNION
          SELECT id
            FROM (SELECT DISTINCT repository_id AS id
                    FROM replicas
                   WHERE state <> 'live' AND repository_id > $1
                   ORDER BY 1
                   LIMIT $2) AS c
           UNION
          SELECT id
            FROM (SELECT DISTINCT repository_id AS id
                    FROM replicas_ahead
                   WHERE repository_id > $1
                   ORDER BY 1
                   LIMIT $2) AS d
           UNION
          SELECT id
            FROM (SELECT id
                    FROM repositories
                   WHERE replication_factor < 3 AND id > $1
                     AND replication_factor = (SELECT 1
                                                 FROM fleet_settings
                                                WHERE min_replication_factor > 1)
                   ORDER BY id
                   LIMIT $2) AS e
           UNION
          SELECT id
            FROM (SELECT id
                    FROM repositories
                   WHERE replication_factor < 3 AND id > $1
                     AND replication_factor = (SELECT 2
                                                 FROM fleet_settings
                                                WHERE min_replication_factor > 2)
                   ORDER BY id
                   LIMIT $2) AS f
           UNION
          SELECT id
            FROM (SELECT repository_id AS id
                    FROM pushes
                   WHERE state = 'open' AND undecided IS NOT NULL AND repository_id > $1
                   ORDER BY 1
                   LIMIT $2) AS g
           ORDER BY 1
           LIMIT $2",
    )
    .bind(after)
    .bind(limit)
    .scalars()
    .await
}

/// Returns the fileservers that are offline or whose storage root was replaced.
async fn unreachable_fileservers(db: &Database) -> Result<Vec<FileserverId>> {
    db.read(
        r"/* report::availability::down */
          SELECT id
            FROM fileservers
           WHERE health = 'offline' OR empty_since IS NOT NULL",
    )
    .scalars()
    .await
}

/// Returns the first repositories in `(after, until]` that have a replica on `fileserver`.
async fn stored_on(
    db: &Database,
    fileserver: FileserverId,
    after: RepositoryId,
    until: RepositoryId,
    limit: i64,
) -> Result<Vec<RepositoryId>> {
    db.read(
        r"/* report::availability::suspects_on */
          SELECT repository_id
            FROM replicas
           WHERE fileserver_id = $1
             AND repository_id > $2
             AND repository_id <= $3
           ORDER BY repository_id
           LIMIT $4",
    )
    .bind(fileserver)
    .bind(after)
    .bind(until)
    .bind(limit)
    .scalars()
    .await
}
