//! Reads the availability of repositories from the views `repository_health` and
//! `impaired_repositories`.

use std::collections::{BTreeMap, BTreeSet};

use super::super::values::{Ids, parse_enum};
use super::super::{Database, Result, SqlContext, on};
use trued_api_types::{RepositoryCounts, RepositoryGroup};
use trued_model::fleet::Availability;
use trued_model::id::{FileserverId, RepositoryId};

/// Returns whether [`count`] reads fewer than `limit` index entries. Reads at most `limit` entries
/// of each index itself.
///
/// # Errors
/// Fails on a database error.
pub async fn is_cheap_to_count(db: &Database, limit: i64) -> Result<bool> {
    // One term for each source of `impaired_repositories`.
    let entries: i64 = on!(db, p => sqlx::query_scalar(
        "/* report::availability::is_cheap_to_count */
         SELECT (SELECT count(*) FROM (SELECT id FROM repositories WHERE miscounted LIMIT $1) AS s)
              + (SELECT count(*) FROM (SELECT id FROM repositories WHERE shares_rack LIMIT $1) AS s)
              + (SELECT count(*) FROM (SELECT 1 AS n FROM replicas WHERE NOT in_sync LIMIT $1) AS s)
              + (SELECT count(*)
                   FROM (SELECT 1 AS n FROM replicas WHERE state <> 'live' LIMIT $1) AS s)
              + (SELECT count(*) FROM (SELECT 1 AS n FROM replicas_ahead LIMIT $1) AS s)
              + (SELECT CAST(COALESCE(sum(c.value), 0) AS BIGINT)
                   FROM fileservers f JOIN counters c ON c.name = 'replicas@' || f.id
                  WHERE NOT f.counts_for_replication OR f.health <> 'online')",
    )
    .bind(limit)
    .fetch_one(p)
    .await)
    .sql_context("estimating the number of impaired repositories")?;
    Ok(entries < limit)
}

/// Counts repositories by availability. The cost grows with the number of unhealthy replicas, and
/// is about a second for each dead fileserver in a large fleet.
///
/// # Errors
/// Fails on a database error.
pub async fn count(db: &Database) -> Result<RepositoryCounts> {
    let context = "counting repositories by availability";
    let (counted_at, total): (i64, i64) = on!(db, p => sqlx::query_as(
        "/* report::availability::total */
         SELECT (SELECT now FROM clock),
                value - (SELECT count(*) FROM repositories WHERE removed_at IS NOT NULL)
           FROM counters WHERE name = 'repositories'",
    )
    .fetch_one(p)
    .await)
    .sql_context(context)?;
    let rows: Vec<(String, i64, String, String)> = on!(db, p => sqlx::query_as(
        "/* report::availability::count */
         SELECT g.availability, g.total,
                (SELECT name FROM repositories WHERE id = g.first_id),
                (SELECT name FROM repositories WHERE id = g.last_id)
           FROM (SELECT availability, count(*) AS total, min(repository_id) AS first_id,
                        max(repository_id) AS last_id
                   FROM impaired_repositories GROUP BY availability) AS g",
    )
    .fetch_all(p)
    .await)
    .sql_context(context)?;
    let mut counts = RepositoryCounts { counted_at, ..RepositoryCounts::default() };
    for (availability, count, first, last) in rows {
        let mut examples = vec![first, last];
        examples.dedup();
        let group = RepositoryGroup { count, examples };
        match parse_enum::<Availability>(&availability)? {
            Availability::Healthy => {}
            Availability::Degraded => counts.degraded = group,
            Availability::ReadOnly => counts.read_only = group,
            Availability::Unavailable => counts.unavailable = group,
        }
    }
    counts.healthy = (total - counts.total()).max(0);
    Ok(counts)
}

/// Returns the availability of these repositories. Omits removed ones.
///
/// # Errors
/// Fails on a database error.
pub async fn of(
    db: &Database,
    ids: &[RepositoryId],
) -> Result<BTreeMap<RepositoryId, Availability>> {
    let ids = Ids(ids.iter().map(|id| id.0).collect());
    let sql = db.engine().sql(
        "/* report::availability::of, sqlite */ SELECT repository_id, availability \
         FROM repository_health WHERE repository_id IN (SELECT value FROM json_each($1))",
        "/* report::availability::of, postgres */ SELECT repository_id, availability \
         FROM repository_health WHERE repository_id = ANY($1)",
    );
    let rows: Vec<(i64, String)> = on!(db, p => sqlx::query_as(sql).bind(&ids).fetch_all(p).await)
        .sql_context("reading the availability of repositories")?;
    rows.into_iter().map(|(id, word)| Ok((RepositoryId(id), parse_enum(&word)?))).collect()
}

/// Returns the repositories that are not healthy among the first `window` candidates with an ID
/// above `after`, in ascending order. Also returns the last candidate if more may follow.
///
/// Unlike a query on `impaired_repositories`, the cost does not grow with the size of an outage.
///
/// # Errors
/// Fails on a database error.
pub async fn impaired_after(
    db: &Database,
    after: RepositoryId,
    window: u16,
) -> Result<(Vec<RepositoryId>, Option<RepositoryId>)> {
    let context = "listing under-replicated repositories";
    let (size, limit) = (usize::from(window), i64::from(window));
    let found: Vec<RepositoryId> = on!(db, p => sqlx::query_scalar(
        "/* report::availability::candidates */
         SELECT id FROM (SELECT id FROM repositories
                          WHERE miscounted AND id > $1 ORDER BY id LIMIT $2) AS a
         UNION SELECT id FROM (SELECT DISTINCT repository_id AS id FROM replicas
                                WHERE NOT in_sync AND repository_id > $1 ORDER BY 1 LIMIT $2) AS b
         UNION SELECT id FROM (SELECT DISTINCT repository_id AS id FROM replicas
                                WHERE state <> 'live' AND repository_id > $1
                                ORDER BY 1 LIMIT $2) AS c
         UNION SELECT id FROM (SELECT DISTINCT repository_id AS id FROM replicas_ahead
                                WHERE repository_id > $1 ORDER BY 1 LIMIT $2) AS d
         ORDER BY 1 LIMIT $2",
    )
    .bind(after).bind(limit).fetch_all(p).await)
    .sql_context(context)?;
    let mut candidates: BTreeSet<_> = found.into_iter().collect();
    let window_end =
        |ids: &BTreeSet<RepositoryId>| ids.last().copied().filter(|_| ids.len() >= size);
    let down: Vec<FileserverId> = on!(db, p => sqlx::query_scalar(
        "/* report::availability::down */ SELECT id FROM fileservers \
         WHERE health = 'offline' OR empty_since IS NOT NULL",
    )
    .fetch_all(p).await)
    .sql_context(context)?;
    for fileserver in down {
        // Each fileserver narrows the range for the next one.
        let until = window_end(&candidates).map_or(i64::MAX, |id| id.0);
        let found: Vec<RepositoryId> = on!(db, p => sqlx::query_scalar(
            "/* report::availability::candidates_on */ SELECT repository_id FROM replicas \
             WHERE fileserver_id = $1 AND repository_id > $2 AND repository_id <= $3 \
             ORDER BY repository_id LIMIT $4",
        )
        .bind(fileserver).bind(after).bind(until).bind(limit).fetch_all(p).await)
        .sql_context(context)?;
        candidates.extend(found);
        while candidates.len() > size {
            candidates.pop_last();
        }
    }
    let next = window_end(&candidates);
    let ids: Vec<_> = candidates.into_iter().collect();
    let mut impaired = of(db, &ids).await?;
    impaired.retain(|_, availability| *availability != Availability::Healthy);
    Ok((impaired.into_keys().collect(), next))
}
