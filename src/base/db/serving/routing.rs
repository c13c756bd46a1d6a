//! Router queries: resolving names to readable replicas, and storing observations of fileserver
//! health.

use std::time::Duration;

use sqlx::types::Json;
use std::collections::BTreeMap;
use trued_model::fleet::{Health, Intent, ReplicaState};
use trued_model::grant::Endpoint;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::routing_rules::{Attributes, ReadSource};
use trued_model::sql::{AgentKeys, EngineRow};
use trued_model::wire::read::RefState;
use trued_model::{Millis, Timestamp};

use crate::{Database, Result};

/// A repository and its readable replicas.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Route {
    pub id: RepositoryId,
    pub name: String,
    /// Whether `name` with `.git` appended is the name of another repository.
    pub has_git_namesake: bool,
    /// The live or leaving replicas that are in sync. While the database is behind, those that are
    /// furthest ahead of it.
    pub replicas: Vec<ReadReplica>,
    /// The other live or leaving replicas. They can catch up and vote after the route was read.
    pub out_of_sync: Vec<ReadReplica>,
    /// The authoritative refs. `None` until the repository has been created.
    pub refs: Option<RefState>,
    /// The highest version of any replica, if that is ahead of the database.
    pub version_ahead: Option<i64>,
    /// The voter count, from which the write quorum is computed.
    pub voter_count: u32,
    /// Whether the route comes from a router's cache because the database is down. Its replicas
    /// may then have missed pushes.
    pub is_fallback: bool,
    pub is_mirror: bool,
    /// The name to which a mirror's upstream redirects. A reader needs access to that name too.
    pub renamed_to: Option<String>,
    /// The version of the repository's record.
    pub record_version: Option<i64>,
}

impl Route {
    pub const fn empty(id: RepositoryId, name: String) -> Self {
        Self {
            id,
            name,
            has_git_namesake: false,
            replicas: Vec::new(),
            out_of_sync: Vec::new(),
            refs: None,
            version_ahead: None,
            voter_count: 0,
            is_fallback: false,
            is_mirror: false,
            renamed_to: None,
            record_version: None,
        }
    }
}

/// A readable replica and its fileserver's state at query time.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ReadReplica {
    pub fileserver: FileserverId,
    /// The fileserver's name and agent URL.
    pub endpoint: Endpoint,
    pub rack: String,
    /// The fileserver's desired state.
    pub intent: Intent,
    /// The fileserver's health, as last observed by the controllers.
    pub health: Health,
    /// Whether the storage root differs from the one that stored its replicas.
    pub root_replaced: bool,
    /// Load average over one minute, in thousandths.
    pub load: i64,
    pub state: ReplicaState,
}

/// A repository joined with one of its replicas. The replica columns are null if it has none.
struct RouteRow {
    id: RepositoryId,
    name: String,
    refs: Option<RefState>,
    voter_count: u32,
    has_git_namesake: bool,
    is_mirror: bool,
    renamed_to: Option<String>,
    record_version: i64,
    in_sync: bool,
    /// The replica's version, if it is ahead of the database.
    version_ahead: Option<i64>,
    /// `None` unless the replica is live or leaving.
    replica: Option<ReadReplica>,
}

impl<R: EngineRow> sqlx::FromRow<'_, R> for RouteRow {
    fn from_row(row: &R) -> sqlx::Result<Self> {
        let version = row.read("version")?;
        let in_sync: Option<bool> = row.read("in_sync")?;
        Ok(Self {
            id: row.read("id")?,
            name: row.read("name")?,
            refs: row.read_checksum("checksum")?.map(|checksum| RefState { version, checksum }),
            voter_count: row.read_u32("voter_count")?,
            in_sync: in_sync == Some(true),
            has_git_namesake: row.read("has_git_namesake")?,
            is_mirror: row.read("is_mirror")?,
            renamed_to: row.read("renamed_to")?,
            record_version: row.read("record_version")?,
            version_ahead: row.read("version_ahead")?,
            replica: replica_from_row(row)?,
        })
    }
}

/// Returns the route for `name`, or for `fallback` if no repository has that name.
pub async fn by_name(db: &Database, name: &str, fallback: &str) -> Result<Option<Route>> {
    let mut rows: Vec<RouteRow> = db
        .read(
            r"/* routing::by_name */
              SELECT r.id, r.name, r.version, r.checksum, r.checksum_key, r.voter_count,
                     r.record_version,
                     (SELECT n.id
                        FROM repositories n
                       WHERE n.name = r.name || '.git' AND n.removed_at IS NULL)
                       IS NOT NULL AS has_git_namesake,
                     (SELECT m.repository_id FROM mirrors m WHERE m.repository_id = r.id)
                       IS NOT NULL AS is_mirror,
                     (SELECT m.renamed_to FROM mirrors m WHERE m.repository_id = r.id)
                       AS renamed_to,
                     (SELECT l.version
                        FROM replicas_ahead l
                       WHERE l.repository_id = r.id
                         AND l.fileserver_id = p.fileserver_id
                         AND l.version > r.version) AS version_ahead,
                     p.fileserver_id, p.in_sync, p.state,
                     f.name AS fileserver, f.url, k.name AS rack, f.intent, f.health, f.empty_since,
                     f.load, c.public_key, c.next_public_key
                FROM repositories r
                LEFT JOIN replicas p ON p.repository_id = r.id
                LEFT JOIN fileservers f ON f.id = p.fileserver_id AND p.state IN ('live', 'leaving')
                LEFT JOIN components c ON c.id = f.name AND c.revoked_at IS NULL
                LEFT JOIN racks k ON k.id = f.rack_id
               WHERE r.name IN ($1, $2) AND r.removed_at IS NULL
               ORDER BY r.id, p.fileserver_id",
        )
        .bind(name)
        .bind(fallback)
        .fetch_all()
        .await?;

    // The query returns both repositories if both names exist. `name` takes precedence.
    let has_name = rows.iter().any(|row| row.name == name);
    rows.retain(|row| !has_name || row.name == name);
    let Some(first) = rows.first() else { return Ok(None) };
    let version_ahead = rows.iter().filter_map(|row| row.version_ahead).max();
    let mut route = Route {
        has_git_namesake: first.has_git_namesake,
        is_mirror: first.is_mirror,
        renamed_to: first.renamed_to.clone(),
        record_version: Some(first.record_version),
        refs: first.refs,
        version_ahead,
        voter_count: first.voter_count,
        ..Route::empty(first.id, first.name.clone())
    };
    for row in rows {
        // `in_sync` compares a replica with the database, so it means nothing if that is behind.
        let is_current =
            if version_ahead.is_some() { row.version_ahead == version_ahead } else { row.in_sync };
        let list = if is_current { &mut route.replicas } else { &mut route.out_of_sync };
        list.extend(row.replica);
    }
    Ok(Some(route))
}

/// Like [`by_name`], but falls back to former names. The route always has the repository's current
/// name.
///
/// A former name belongs to the last repository that had it, and resolves to `None` if that one was
/// removed. Below a mirrored prefix, it belongs to the upstream's repository.
pub async fn resolve(db: &Database, name: &str, fallback: &str) -> Result<Option<Route>> {
    if let Some(route) = by_name(db, name, fallback).await? {
        return Ok(Some(route));
    }

    let renamed: Option<(RepositoryId, String)> = db
        .read(
            r#"/* routing::resolve */
              SELECT id, name
                FROM repositories
               WHERE removed_at IS NULL
                 AND NOT EXISTS (SELECT 1
                                   FROM mirrored_prefixes
                                  WHERE substr(lower($1 {postgres: COLLATE "C"}), 1, length(prefix))
                                        = prefix)
                 AND id = COALESCE((SELECT repository_id
                                      FROM former_names
                                     WHERE name = $1
                                     ORDER BY generation DESC, repository_id DESC
                                     LIMIT 1),
                                   (SELECT repository_id
                                      FROM former_names
                                     WHERE name = $2
                                     ORDER BY generation DESC, repository_id DESC
                                     LIMIT 1))"#,
        )
        .bind(name)
        .bind(fallback)
        .fetch_optional()
        .await?;
    let Some((id, current_name)) = renamed else { return Ok(None) };

    // A second rename between the queries must not look like a free name, which a push could claim.
    let route = by_name(db, &current_name, &current_name).await?.filter(|route| route.id == id);
    Ok(Some(route.unwrap_or(Route::empty(id, current_name))))
}

fn replica_from_row(row: &impl EngineRow) -> sqlx::Result<Option<ReadReplica>> {
    // The columns come from outer joins. Without a fileserver, all of them are NULL.
    let Some(name) = row.read::<Option<String>>("fileserver")? else { return Ok(None) };
    let AgentKeys(keys) = sqlx::FromRow::from_row(row)?;
    Ok(Some(ReadReplica {
        fileserver: row.read("fileserver_id")?,
        endpoint: Endpoint { name, url: row.read("url")?, keys },
        rack: row.read::<Option<String>>("rack")?.unwrap_or_default(),
        intent: row.read("intent")?,
        health: row.read("health")?,
        root_replaced: row.read::<Option<Timestamp>>("empty_since")?.is_some(),
        load: row.read("load")?,
        state: row.read("state")?,
    }))
}

/// One observation of a fileserver's reachability.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileserverObservation {
    pub fileserver: FileserverId,
    /// Whether the fileserver responded.
    pub online: bool,
}

/// JSON form of a [`FileserverObservation`]. `verdict` is `online` or `offline`.
#[derive(serde::Serialize)]
struct ObservationRow {
    id: i64,
    verdict: Health,
}

/// Stores an observer's results in one statement, timestamped by the database clock. Observers
/// without a known rack share rack 0 and count as a single vote.
pub async fn record_observations(
    db: &Database,
    observer: &str,
    rack: &str,
    observations: &[FileserverObservation],
) -> Result<u64> {
    let rows: Vec<_> = observations
        .iter()
        .map(|observation| ObservationRow {
            id: observation.fileserver.0,
            verdict: if observation.online { Health::Online } else { Health::Offline },
        })
        .collect();
    let sql = r"/* routing::record_observations */
        INSERT INTO observations (observer, rack_id, fileserver_id, verdict, at)
        SELECT $1,
               COALESCE((SELECT id FROM racks WHERE name = $2), 0),
               f.id, v.verdict,
               (SELECT now FROM clock)
          FROM {ROWS $3 AS v (id BIGINT, verdict TEXT)}
          JOIN fileservers f ON f.id = v.id
         WHERE true
            ON CONFLICT (observer, fileserver_id) DO UPDATE
           SET rack_id = excluded.rack_id,
               verdict = excluded.verdict,
               at = excluded.at";
    db.write(sql).bind(observer).bind(rack).bind(Json(&rows)).execute().await
}

/// A stored observation of a fileserver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerReport {
    pub observer: String,
    /// The observer's rack ID, or 0 if unknown.
    pub rack: i64,
    /// The zone of the observer's rack. `None` also if the whole fleet is in one zone.
    pub zone: Option<String>,
    pub fileserver: FileserverId,
    /// Whether the fileserver responded.
    pub online: bool,
}

/// A row of `observations`. `verdict` is `online` or `offline`.
#[derive(sqlx_macros::FromRow)]
struct PeerReportRow {
    observer: String,
    rack_id: i64,
    zone: Option<String>,
    fileserver_id: FileserverId,
    verdict: Health,
}

/// Returns observations newer than `max_age` by the database clock.
pub async fn peer_reports(db: &Database, max_age: Duration) -> Result<Vec<PeerReport>> {
    let rows: Vec<PeerReportRow> = db
        .read(
            r"/* routing::peer_reports */
              SELECT observer, rack_id, fileserver_id, verdict,
                     CASE
                       WHEN (SELECT count(DISTINCT COALESCE(zone, '')) FROM racks) > 1
                       THEN (SELECT zone FROM racks WHERE racks.id = observations.rack_id)
                     END AS zone
                FROM observations
               WHERE at > (SELECT now FROM clock) - $1
               ORDER BY observer, fileserver_id",
        )
        .bind(Millis::from(max_age))
        .fetch_all()
        .await?;
    let to_report = |row: PeerReportRow| PeerReport {
        observer: row.observer,
        rack: row.rack_id,
        zone: row.zone,
        fileserver: row.fileserver_id,
        online: row.verdict == Health::Online,
    };
    Ok(rows.into_iter().map(to_report).collect())
}

/// Describes `replicas` to the rules, in the same order.
pub fn sources<'a>(
    replicas: &'a [ReadReplica],
    attributes: &'a BTreeMap<FileserverId, Attributes>,
) -> Vec<ReadSource<'a>> {
    let describe = |replica: &'a ReadReplica| ReadSource {
        name: &replica.endpoint.name,
        rack: &replica.rack,
        attributes: attributes.get(&replica.fileserver),
    };
    replicas.iter().map(describe).collect()
}
