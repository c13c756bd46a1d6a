//! Works out when one repository lacked a replica.
//!
//! An outage is stored once, for its fileserver. The repository's attempts say whether it had a
//! replica there at the time, and when that was replaced.

use serde::{Deserialize, Serialize};
use trued_model::Timestamp;
use trued_model::id::RepositoryId;
use utoipa::ToSchema;

use crate::{Database, Result};

/// Rows that each statement reads, and gaps that are returned.
const MAX_ROWS: i64 = 1_000;
const MAX_GAPS: usize = 20;
const NEVER: Timestamp = Timestamp::from_millis(i64::MAX);

/// A period in which one of a repository's replicas could not serve it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema, sqlx_macros::FromRow)]
pub struct ReplicaGap {
    /// When the fault was noticed.
    pub since: Timestamp,
    /// When the replica returned or was replaced; null until then.
    pub until: Option<Timestamp>,
    /// The replica's fileserver.
    pub fileserver: String,
    /// How the gap began: `offline`, `empty` or `out of sync`.
    pub cause: String,
    /// Whether the gap ended with a copy on another fileserver.
    #[sqlx(skip)]
    pub is_replaced: bool,
}

impl ReplicaGap {
    fn end(&self) -> Timestamp {
        self.until.unwrap_or(NEVER)
    }

    fn replace_at(&mut self, time: Timestamp) {
        if time < self.end() {
            self.until = Some(time);
            self.is_replaced = true;
        }
    }
}

/// A successful attempt that added a replica, dropped one, or both.
#[derive(Debug, sqlx_macros::FromRow)]
struct Placement {
    at: Timestamp,
    added_to: Option<String>,
    dropped_from: Option<String>,
}

/// A fileserver that has a replica now, or was lost with one.
#[derive(Debug, sqlx_macros::FromRow)]
struct Holder {
    fileserver: String,
    is_lost: bool,
    repository_created_at: Timestamp,
}

/// The period in which a fileserver had a replica.
struct Tenure {
    fileserver: String,
    since: Timestamp,
    until: Timestamp,
}

/// Returns the latest gaps within the retention of the history, newest first.
pub async fn of(db: &Database, repository: RepositoryId) -> Result<Vec<ReplicaGap>> {
    let holders: Vec<Holder> = db.read(HOLDERS).bind(repository).fetch_all().await?;
    let placements: Vec<Placement> =
        db.read(PLACEMENTS).bind(repository).bind(MAX_ROWS).fetch_all().await?;

    let mut gaps: Vec<ReplicaGap> =
        db.read(OUT_OF_SYNC).bind(repository).bind(MAX_ROWS).fetch_all().await?;
    for tenure in tenures(&holders, &placements) {
        let query = db.read(OUTAGES).bind(&tenure.fileserver).bind(tenure.since);
        let outages: Vec<ReplicaGap> = query.bind(tenure.until).bind(MAX_ROWS).fetch_all().await?;
        for mut outage in outages {
            outage.since = outage.since.max(tenure.since);
            outage.replace_at(tenure.until);
            gaps.push(outage);
        }
    }

    let mut gaps = join_overlapping(gaps);
    for copy in placements.iter().rev().filter(|placement| placement.dropped_from.is_none()) {
        // A new replica replaces one missing replica.
        if let Some(gap) = gaps.iter_mut().find(|gap| gap.since < copy.at && copy.at < gap.end()) {
            gap.replace_at(copy.at);
        }
    }
    Ok(gaps.into_iter().rev().take(MAX_GAPS).collect())
}

/// Walks back from the present. `placements` are newest first.
fn tenures(holders: &[Holder], placements: &[Placement]) -> Vec<Tenure> {
    let created_at = holders.first().map_or(Timestamp::EPOCH, |first| first.repository_created_at);
    let tenure =
        |name: &str, until| Tenure { fileserver: name.to_owned(), since: created_at, until };
    // A lost replica is forgotten only once it has a replacement.
    let last_copy = placements.iter().find(|placement| placement.added_to.is_some());
    let lost_until = last_copy.map_or(created_at, |copy| copy.at);

    let until = |holder: &Holder| if holder.is_lost { lost_until } else { NEVER };
    let mut all: Vec<_> =
        holders.iter().map(|holder| tenure(&holder.fileserver, until(holder))).collect();
    for Placement { at, added_to, dropped_from } in placements {
        for later in &mut all {
            if added_to.as_ref() == Some(&later.fileserver) && *at < later.until {
                later.since = later.since.max(*at);
            }
        }
        all.extend(dropped_from.as_deref().map(|name| tenure(name, *at)));
    }
    all
}

/// Joins an outage with the resync that follows it. Returns the gaps oldest first.
fn join_overlapping(mut gaps: Vec<ReplicaGap>) -> Vec<ReplicaGap> {
    gaps.sort_by_key(|gap| gap.since);
    let mut joined: Vec<ReplicaGap> = Vec::new();
    for gap in gaps {
        match joined.iter_mut().rfind(|earlier| earlier.fileserver == gap.fileserver) {
            Some(earlier) if gap.since <= earlier.end() => {
                earlier.until = earlier.until.zip(gap.until).map(|(one, other)| one.max(other));
                earlier.is_replaced |= gap.is_replaced;
            }
            _ => joined.push(gap),
        }
    }
    joined
}

const HOLDERS: &str = r"/* report::replica_gaps::holders */
    SELECT f.name AS fileserver, h.is_lost,
           (SELECT created_at FROM repositories WHERE id = $1) AS repository_created_at
      FROM (SELECT fileserver_id, FALSE AS is_lost
              FROM replicas
             WHERE repository_id = $1 AND state <> 'creating'
             UNION ALL
            SELECT lost_replica_on, TRUE
              FROM repositories
             WHERE id = $1) AS h
      JOIN fileservers f ON f.id = h.fileserver_id";

const PLACEMENTS: &str = r"/* report::replica_gaps::placements */
    SELECT h.finished_at AS at,
           (SELECT f.name
              FROM fileservers f
             WHERE s.adds_replica AND f.id = h.destination_id) AS added_to,
           (SELECT f.name
              FROM fileservers f
             WHERE s.drops_replica
               AND h.subject = 'replica:' || h.repository_id || ':' || f.id) AS dropped_from
      FROM attempt_history h
      JOIN steps s ON s.name = h.step
     WHERE h.repository_id = $1
       AND h.outcome || '' = 'succeeded'
       AND (s.adds_replica OR s.drops_replica)
     ORDER BY h.finished_at DESC
     LIMIT $2";

const OUTAGES: &str = r"/* report::replica_gaps::outages */
    SELECT at AS since, ended_at AS until, subject AS fileserver, event AS cause
      FROM event_log
     WHERE subject = $1
       AND kind = 'fileserver'
       AND event IN ('offline', 'empty')
       AND at < $3
       AND COALESCE(ended_at, $3) > $2
     ORDER BY at DESC
     LIMIT $4";

/// A resync's finding keeps the time since which its replica was out of sync.
const OUT_OF_SYNC: &str = r"/* report::replica_gaps::out_of_sync */
    SELECT g.since, g.until, f.name AS fileserver, CAST('out of sync' AS TEXT) AS cause
      FROM (SELECT fileserver_id, out_of_sync_since AS since, CAST(NULL AS BIGINT) AS until
              FROM replicas
             WHERE repository_id = $1 AND state IN ('live', 'leaving')
             UNION ALL
            SELECT fileserver_id, since, until
              FROM (SELECT h.fileserver_id,
                           CAST(h.evidence ->> 'out_of_sync_since' AS BIGINT) AS since,
                           COALESCE((SELECT max(a.finished_at + 0)
                                       FROM attempt_history a
                                      WHERE a.finding_id = h.id AND a.outcome || '' = 'succeeded'),
                                    h.closed_at) AS until
                      FROM finding_history h
                     WHERE h.repository_id = $1
                       AND h.repair || '' = 'resync'
                       AND {postgres: jsonb_typeof}{sqlite: json_type}(
                             h.evidence -> 'out_of_sync_since') IN ('number', 'integer')
                     ORDER BY h.closed_at DESC
                     LIMIT $2) AS closed) AS g
      JOIN fileservers f ON f.id = g.fileserver_id
     WHERE g.since IS NOT NULL";
