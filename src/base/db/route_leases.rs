//! Records which replicas the routing map may list, and until when.
//!
//! A router records a lease, then reads the route that it caches. A writer commits, then reads the
//! leases. Either the router sees the change, or the writer sees the lease and waits for it to
//! expire. Writers need no configuration: while no router uses the map, the table is empty.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use futures::future::BoxFuture;
use sqlx::types::Json;
use trued_model::Millis;
use trued_model::id::{FileserverId, RepositoryId};
use trued_runtime::telemetry::with_causes;

use crate::engine::batches::{self, BatchedRead, read_alone};
use crate::engine::transaction::{Transactional, Tx};
use crate::{Database, Result};

/// How long a route in the map is valid. All components must agree, so it is not configurable.
pub const LEASE: Duration = Duration::from_secs(3);
/// Largest tolerated step of the database's clock.
const CLOCK_MARGIN: Duration = Duration::from_millis(500);
/// Time after which every lease that predates a change has expired.
const MAX_WAIT: Duration = LEASE.saturating_add(CLOCK_MARGIN);
/// Interval between attempts to read the leases.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Leases the readable replicas of the repository `name`, or else `fallback`, and returns them.
/// Only a route that is read afterwards and lists no other replica may be cached. Leases nothing
/// while the database is behind the repository, because `in_sync` then means nothing.
pub async fn record(
    db: &Database,
    name: &str,
    fallback: &str,
) -> Result<Vec<(RepositoryId, FileserverId)>> {
    // A concurrent statement with a later time may have finished first, so keep its expiry. One
    // that is much later predates a backward clock step.
    db.write(
        r"/* route_leases::record */
          INSERT INTO route_leases (repository_id, name, fileserver_id, expires_at)
          SELECT p.repository_id, $1, p.fileserver_id, (SELECT now FROM clock) + $3
            FROM replicas p
           WHERE p.repository_id = COALESCE((SELECT id FROM repositories WHERE name = $1),
                                            (SELECT id FROM repositories WHERE name = $2))
             AND p.in_sync
             AND p.state IN ('live', 'leaving')
             AND NOT EXISTS (SELECT 1
                               FROM replicas_ahead a
                               JOIN repositories r ON r.id = a.repository_id
                              WHERE a.repository_id = p.repository_id AND a.version > r.version)
           ORDER BY p.fileserver_id
              ON CONFLICT (repository_id, name, fileserver_id) DO UPDATE
             SET expires_at = CASE
                                WHEN route_leases.expires_at - excluded.expires_at BETWEEN 0 AND $3
                                THEN route_leases.expires_at
                                ELSE excluded.expires_at
                              END
          RETURNING repository_id, fileserver_id",
    )
    .bind(name)
    .bind(fallback)
    .bind(Millis::from(LEASE))
    .fetch_all()
    .await
}

/// Returns the time until no router can use an outdated route to the repository or for its name. A
/// lease is outdated if its replica is unreadable, the database is behind, or its name no longer
/// means its repository.
pub async fn outdated_for(db: &Database, repository: RepositoryId) -> Result<Duration> {
    read_alone(db, &LeaseRead(repository)).await
}

#[derive(Debug, Clone)]
pub(crate) struct LeaseRead(pub(crate) RepositoryId);

impl BatchedRead for LeaseRead {
    type Output = Duration;

    fn read<'a>(db: &'a Database, batch: &'a [Self]) -> BoxFuture<'a, Result<Vec<Duration>>> {
        Box::pin(all_outdated_for(db, batch))
    }
}

async fn all_outdated_for(db: &Database, batch: &[LeaseRead]) -> Result<Vec<Duration>> {
    let ids: Vec<RepositoryId> = batch.iter().map(|read| read.0).collect();
    // Takes JSON, because PostgreSQL would plan a statement with a short array for every push.
    let sql = r"/* route_leases::outdated_for */
        SELECT (SELECT max(l.expires_at) - (SELECT now FROM clock)
                  FROM route_leases l
                 WHERE (l.repository_id = t.id
                        OR l.name = (SELECT name FROM repositories WHERE id = t.id)
                        OR l.name = (SELECT name || '.git' FROM repositories WHERE id = t.id))
                   AND (SELECT r.id
                          FROM repositories r
                          JOIN replicas p ON p.repository_id = r.id
                         WHERE r.id = l.repository_id
                           AND p.fileserver_id = l.fileserver_id
                           AND p.in_sync
                           AND p.state IN ('live', 'leaving')
                           AND NOT EXISTS (SELECT 1
                                             FROM replicas_ahead a
                                            WHERE a.repository_id = r.id
                                              AND a.version > r.version)
                           AND (r.name = l.name
                                OR (r.name || '.git' = l.name
                                    AND (SELECT x.id
                                           FROM repositories x
                                          WHERE x.name = l.name) IS NULL))) IS NULL)
          FROM (SELECT CAST(value AS BIGINT) AS id, {sqlite: key} {postgres: ordinality} AS place
                  FROM {sqlite: json_each($1)}
                       {postgres: jsonb_array_elements_text($1) WITH ORDINALITY}) AS t
         ORDER BY t.place";
    let remaining: Vec<Option<Millis>> = db.read(sql).bind(Json(&ids)).scalars().await?;
    // The time is negative for a lease that has expired, which may still be within the margin.
    let with_margin = |left: Millis| Millis(left.0 + Millis::from(CLOCK_MARGIN).0).to_duration();
    Ok(remaining.into_iter().map(|left| left.map_or(Duration::ZERO, with_margin)).collect())
}

/// A transaction that changes where a repository's name leads, or which of its replicas may be
/// read. It cannot commit without waiting for outdated routes.
#[derive(Debug)]
pub(crate) struct RouteChange {
    tx: Tx,
    db: Database,
    repository: RepositoryId,
}

impl RouteChange {
    pub(crate) async fn begin(db: &dyn Transactional, repository: RepositoryId) -> Result<Self> {
        Ok(Self { tx: Tx::begin(db).await?, db: db.unaudited().clone(), repository })
    }

    /// Commits, and returns once the change may be acknowledged.
    pub(crate) async fn commit(self) -> Result<()> {
        let committed = self.tx.commit().await;
        // A commit that failed may still have been applied.
        wait_for_outdated(&self.db, self.repository).await;
        committed
    }
}

impl Deref for RouteChange {
    type Target = Tx;

    fn deref(&self) -> &Tx {
        &self.tx
    }
}

impl DerefMut for RouteChange {
    fn deref_mut(&mut self) -> &mut Tx {
        &mut self.tx
    }
}

/// Waits until routers can only use routes that reflect every committed change to the repository.
/// For those who report or act on a change that another task may have committed, such as a push.
/// Hold no lock meanwhile.
///
/// Usually returns after one indexed query. If the database is down, waits for the longest possible
/// lease instead.
pub async fn wait_for_outdated(db: &Database, repository: RepositoryId) {
    wait_with(|| outdated_for(db, repository)).await;
}

/// Like [`wait_for_outdated`], but shares its query with concurrent calls. For repairs: a client's
/// request must not queue behind them.
pub async fn wait_for_outdated_batched(db: &Database, repository: RepositoryId) {
    wait_with(|| batches::read(db, LeaseRead(repository))).await;
}

async fn wait_with<F: Future<Output = Result<Duration>>>(read_remaining: impl Fn() -> F) {
    let wait = async {
        loop {
            match read_remaining().await {
                Ok(remaining) if remaining.is_zero() => return,
                Ok(remaining) => {
                    tracing::debug!(?remaining, "waiting for outdated route leases to expire");
                    tokio::time::sleep(remaining).await;
                    return;
                }
                Err(error) => {
                    tracing::debug!(
                        error = with_causes(&error),
                        "cannot read route leases; retrying"
                    );
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    };

    // A timeout is not a failure: by then, every lease that predates the change has expired.
    let _ = tokio::time::timeout(MAX_WAIT, wait).await;
}

/// Deletes leases that expired over a minute (60000 ms) ago, or that expire over a minute from now
/// and so predate a backward clock step.
pub async fn expire(db: &Database) -> Result<()> {
    db.write(
        r"/* route_leases::expire */
          DELETE FROM route_leases
           WHERE abs(expires_at - (SELECT now FROM clock)) > 60000",
    )
    .execute()
    .await?;
    Ok(())
}
