//! Probes PostgreSQL every second, publishes its health and replaces the pool when needed.
//!
//! The monitor has its own connection, so that it measures the server rather than the pool's queue.
//! It also probes one pooled connection, which may lead to a different server. A server that times
//! out is considered down. If the database is down or read-only, the monitor tries every address
//! and switches to the first writable one. A rejected password is reloaded from its file.
//!
//! A server that has lost its synchronous standbys answers queries but cannot commit. The monitor
//! detects this from the blocked writes and leaves them waiting, because they complete when a
//! standby returns.

use std::collections::BTreeMap;
use std::time::Duration;

use sqlx::PgConnection;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_runtime::periodic::Ticker;

use super::health::{DurabilitySettings, durability_warnings, monitoring_note};
use super::standbys::{self, Standbys};
use crate::Database;
use crate::engine::postgres::{PostgresBackend, ProbeOutcome, is_auth_failure, is_read_only};
use crate::engine::transaction::Tx;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeouts for a query and for a new connection. Their sum is below ten seconds.
const QUERY_TIMEOUT: Duration = Duration::from_secs(4);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between reads of the server's settings and replication lag.
const SETTINGS_INTERVAL: Duration = Duration::from_secs(15);
/// A write that waits this long for a standby indicates that the standby is down.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(3);

/// State carried between probes.
#[derive(Default)]
struct MonitorState {
    connection: Option<PgConnection>,
    settings_at: Option<Instant>,
    standby_waits: StandbyWaits,
    probed: bool,
}

/// Identifies a statement by its process ID and its start time in milliseconds.
type StatementKey = (i32, i64);

/// When each write was first seen waiting for a standby.
#[derive(Default)]
struct StandbyWaits(BTreeMap<StatementKey, Instant>);

impl StandbyWaits {
    /// Replaces the set of waiting writes. Returns whether any has waited too long.
    fn update(&mut self, writes: Vec<StatementKey>, now: Instant) -> bool {
        let waits = writes.into_iter().map(|key| (key, self.0.get(&key).copied().unwrap_or(now)));
        self.0 = waits.collect();
        self.0.values().any(|since| now.duration_since(*since) >= STANDBY_TIMEOUT)
    }
}

/// Probes the server until `stop` is cancelled.
pub(crate) async fn run(server: &PostgresBackend, stop: CancellationToken) {
    let mut state = MonitorState::default();
    let mut ticker = Ticker::immediate(&stop);
    while ticker.tick(PROBE_INTERVAL).await {
        stop.run_until_cancelled(Box::pin(probe(server, &mut state))).await;
        state.probed = true;
    }
}

/// Checks the current server, and searches all addresses if it is not writable.
async fn probe(server: &PostgresBackend, state: &mut MonitorState) {
    if server.take_auth_failure() {
        server.reload_password().await;
    }
    if let Some(connection) = state.connection.take() {
        state.connection = check_current(server, state, connection).await;
    }
    if state.connection.is_none() {
        let replacement = if state.probed { ReplacePool::Always } else { ReplacePool::IfUnusable };
        state.connection = find_primary(server, replacement).await;
        state.settings_at = None;
    }
}

/// Publishes the health of the current server and returns the connection, unless the server is not
/// writable or the pool is unusable.
async fn check_current(
    server: &PostgresBackend,
    state: &mut MonitorState,
    mut connection: PgConnection,
) -> Option<PgConnection> {
    if !is_writable(&mut connection).await {
        return None;
    }

    // An existing connection does not prove that new ones succeed. If the pool is unusable,
    // reconnect to find out.
    if !is_pool_healthy(server).await {
        tracing::warn!(
            "pooled database connections are broken or lead to the wrong server; reconnecting"
        );
        return None;
    }

    let writes = waiting_writes(&mut connection).await;
    let stalled = state.standby_waits.update(writes, Instant::now());
    let outcome = if stalled { ProbeOutcome::WaitingForStandby } else { ProbeOutcome::Available };
    if server.record_probe(&outcome, |_| ()) {
        if let Some(problem) = server.health().problem() {
            tracing::error!("{problem}");
        } else {
            tracing::info!("the database is committing writes again");
        }
    }

    if state.settings_at.is_none_or(|at| at.elapsed() > SETTINGS_INTERVAL) {
        state.settings_at = Some(Instant::now());
        read_settings(server, &outcome, &mut connection).await;
    }
    Some(connection)
}

/// Times a commit that waits for the disk and the standbys. PostgreSQL logs a row lock like a
/// change, but this one blocks no other probe and leaves no dead row.
pub(crate) async fn probe_commit(db: &Database) -> crate::Result<()> {
    let mut tx = Tx::begin(db).await?;
    let write = async {
        let sql = r"/* pool_monitor::probe_commit, postgres */
            SELECT id
              FROM fleet
               FOR KEY SHARE SKIP LOCKED";
        tx.query(sql).execute().await?;
        tx.commit().await
    };
    db.write_times.time_probe(Box::pin(write)).await
}

/// When to replace the pool if the writable server turns out to be the current one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReplacePool {
    /// After a failed probe, statements may be stuck on the old pool.
    Always,
    IfUnusable,
}

/// Tries all addresses concurrently and returns a connection to the first writable server.
async fn find_primary(server: &PostgresBackend, replacement: ReplacePool) -> Option<PgConnection> {
    let probes = (0..server.addresses().len()).map(|index| {
        with_timeout(CONNECT_TIMEOUT, async move {
            let mut connection = connect_to(server, index).await?;
            let read_only = is_read_only(&mut connection).await?;
            Ok((connection, read_only))
        })
    });

    let mut readable = None;
    let mut connect_error = None;
    for (index, probe_result) in futures::future::join_all(probes).await.into_iter().enumerate() {
        match probe_result {
            Some(Ok((connection, false))) => {
                switch_to_primary(server, index, replacement).await;
                return Some(connection);
            }
            // Prefer the current server.
            Some(Ok((_, true))) if index == server.address_index() => readable = Some(index),
            Some(Ok((_, true))) => readable = readable.or(Some(index)),
            Some(Err(error)) => connect_error = connect_error.or(Some(error.to_string())),
            None => {}
        }
    }

    record_outage(server, readable, connect_error);
    None
}

/// Directs the pool to the writable server at `index` and publishes that it is available.
async fn switch_to_primary(server: &PostgresBackend, index: usize, replacement: ReplacePool) {
    if replacement == ReplacePool::Always
        || index != server.address_index()
        || !is_pool_healthy(server).await
    {
        server.replace_pool(index);
    }
    if server.record_probe(&ProbeOutcome::Available, |_| ()) {
        tracing::info!(server = server.display_address(index), "the database is available again");
    }
}

/// Publishes that no server is writable. `readable` is the index of a read-only one, if any.
fn record_outage(server: &PostgresBackend, readable: Option<usize>, connect_error: Option<String>) {
    let outcome = match (readable, connect_error) {
        (Some(index), _) => ProbeOutcome::ReadOnly(server.display_address(index)),
        (None, Some(reason)) => ProbeOutcome::Down(reason),
        (None, None) => {
            ProbeOutcome::Down(format!("no response within {} s", CONNECT_TIMEOUT.as_secs()))
        }
    };
    let changed = server.record_probe(&outcome, |_| ());
    if changed {
        let message = server.health().problem().unwrap_or_default();
        tracing::error!("{message}");
    }

    // Abort statements that are stuck on the old pool, and let reads continue on any read-only
    // server.
    if changed || readable.is_some_and(|index| index != server.address_index()) {
        server.replace_pool(readable.unwrap_or(server.address_index()));
    }
}

/// Connects to an address. If authentication fails, retries once with the password from the file.
async fn connect_to(server: &PostgresBackend, index: usize) -> Result<PgConnection, sqlx::Error> {
    let connect_error = match Box::pin(server.connect(index)).await {
        Err(error) if is_auth_failure(&error) => error,
        result => return result,
    };
    if server.reload_password().await {
        Box::pin(server.connect(index)).await
    } else {
        Err(connect_error)
    }
}

/// Returns whether the next spare connection and the next one in the pool respond and lead to a
/// writable server. Busy connections report their own failures. An empty pool must be able to open
/// a connection.
async fn is_pool_healthy(server: &PostgresBackend) -> bool {
    let connections = server.connections();
    if let Some(mut spare) = connections.take() {
        if !is_writable(&mut spare.connection).await {
            drop(spare.connection.detach());
            return false;
        }
        connections.keep(spare);
    }

    let pool = connections.pool();
    let mut connection = match pool.try_acquire() {
        Some(connection) => connection,
        None if pool.size() > 0 => return true,
        None => match with_timeout(QUERY_TIMEOUT, Box::pin(pool.acquire())).await {
            Some(Ok(connection)) => connection,
            _ => return false,
        },
    };
    let healthy = is_writable(&mut connection).await;
    if !healthy {
        // Keep the broken connection out of the pool.
        drop(connection.detach());
    }
    healthy
}

/// A server that fails or does not respond in time is not writable.
async fn is_writable(connection: &mut PgConnection) -> bool {
    matches!(with_timeout(QUERY_TIMEOUT, is_read_only(connection)).await, Some(Ok(false)))
}

/// Returns the process ID and start time of writes that wait for a synchronous standby. Only this
/// role's sessions are visible.
async fn waiting_writes(connection: &mut PgConnection) -> Vec<StatementKey> {
    let query = sqlx::query_as(
        r"/* pool_monitor::waiting_writes, postgres */
          SELECT pid, CAST(EXTRACT(EPOCH FROM query_start) * 1000 AS BIGINT)
            FROM pg_stat_activity
           WHERE current_setting('synchronous_standby_names') <> ''
             AND wait_event = 'SyncRep'
             AND query_start IS NOT NULL",
    )
    .fetch_all(connection);
    with_timeout(QUERY_TIMEOUT, query).await.and_then(Result::ok).unwrap_or_default()
}

/// Publishes the server's durability warnings and replication lag.
async fn read_settings(
    server: &PostgresBackend,
    outcome: &ProbeOutcome,
    connection: &mut PgConnection,
) {
    let query = sqlx::query_as::<_, DurabilitySettings>(
        r"/* pool_monitor::settings, postgres */
          SELECT current_setting('fsync') = 'on' AS fsync,
                 current_setting('full_page_writes') = 'on' AS full_page_writes,
                 current_setting('synchronous_commit') AS synchronous_commit,
                 current_setting('synchronous_standby_names') AS synchronous_standbys",
    )
    .fetch_one(&mut *connection);
    let Some(Ok(settings)) = with_timeout(QUERY_TIMEOUT, query).await else { return };
    let query = standbys::clients(connection);
    let Some(Ok(clients)) = with_timeout(QUERY_TIMEOUT, query).await else { return };
    let standbys = Standbys::among(&clients);
    let warnings = durability_warnings(&settings, standbys, server.addresses().len());
    server.record_probe(outcome, |health| {
        health.risks = warnings;
        health.note = monitoring_note(standbys);
        health.replication_lag = standbys.lag;
    });
}

/// Returns `None` on timeout.
async fn with_timeout<T>(
    timeout: Duration,
    work: impl Future<Output = Result<T, sqlx::Error>>,
) -> Option<Result<T, sqlx::Error>> {
    tokio::time::timeout(timeout, work).await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::postgres;

    #[test]
    fn detects_stalled_write_but_not_short_waits() {
        let mut standby_waits = StandbyWaits::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert!(
            (0..10).all(|n| !standby_waits.update(vec![(1, i64::try_from(n).unwrap())], at(n))),
            "distinct short waits are not a stall"
        );
        assert!(!standby_waits.update(vec![(1, 50), (2, 50)], at(10)));
        assert!(!standby_waits.update(vec![(2, 50)], at(12)));
        assert!(standby_waits.update(vec![(2, 50), (3, 60)], at(13)));
        assert!(!standby_waits.update(Vec::new(), at(14)), "the standby has returned");
    }

    #[tokio::test]
    async fn statement_that_finds_the_disk_full_is_remembered() {
        let Some(scratch) = postgres().await else { return };
        let db = scratch.database();
        assert_eq!(db.health().disk_problem(), None);
        let fail = "DO 'BEGIN RAISE disk_full; END'";
        assert!(crate::testing::query(db, fail).execute().await.unwrap_err().is_disk_full());
        assert_eq!(db.health().disk_problem(), Some("the database's disk is full"));
        assert_eq!(db.health().problem(), None, "other writes are still tried");
        scratch.close().await;
    }

    // Simulates a password change after all pooled connections have idled out.
    #[tokio::test]
    async fn replaces_pool_that_cannot_connect() {
        let Some(scratch) = postgres().await else { return };
        let server = PostgresBackend::open(scratch.url()).await.unwrap();
        let mut state = MonitorState {
            connection: find_primary(&server, ReplacePool::IfUnusable).await,
            probed: true,
            ..MonitorState::default()
        };
        assert!(state.connection.is_some());
        server.replace_pool(0);
        server.pool().set_connect_options(server.address(0).username("trued_nobody"));
        probe(&server, &mut state).await;
        assert!(server.pool().acquire().await.is_ok());
        server.close().await;
        scratch.close().await;
    }

    // A planned switchover: the old primary became read-only and then stopped, and the standby is
    // not promoted yet.
    #[tokio::test]
    async fn reads_fail_over_to_read_only_server() {
        let Some(scratch) = postgres().await else { return };
        let (before, host) =
            scratch.url().split_at(scratch.url().rfind('@').map_or(11, |at| at + 1));
        let and = if host.contains('?') { '&' } else { '?' };
        let url =
            format!("{before}127.0.0.1:1,{host}{and}options=-cdefault_transaction_read_only%3Don");
        let server = PostgresBackend::open(&url).await.unwrap();
        server.record_probe(&ProbeOutcome::ReadOnly("the old primary".to_owned()), |_| ());
        server.replace_pool(0);
        assert!(find_primary(&server, ReplacePool::Always).await.is_none());
        assert_eq!(server.address_index(), 1);
        server.close().await;
        scratch.close().await;
    }
}
