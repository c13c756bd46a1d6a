//! Tells standbys from the other clients of PostgreSQL's replication protocol.
//!
//! `pg_stat_replication` also lists WAL archivers, base backups and logical consumers. Their lag
//! can grow without bound, and none of them can be promoted.
//!
//! Every client that replays WAL is a standby, however late it does. The primary cannot read
//! `recovery_min_apply_delay`, so a delayed standby looks like one that cannot keep up.

use std::time::Duration;

use sqlx::PgConnection;
use trued_model::Millis;

/// The names that PostgreSQL's and Barman's tools give themselves. They decide only if the role may
/// not read what a client does.
const TOOLS: [&str; 4] =
    ["pg_receivewal", "pg_basebackup", "barman_receive_wal", "barman_streaming_backup"];

/// A replication client.
#[derive(Debug, Clone, sqlx_macros::FromRow)]
pub(super) struct Client {
    name: String,
    /// Whether it replays physical WAL. `None` if the role lacks `pg_read_all_stats` to tell.
    replays: Option<bool>,
    /// Whether commits wait for it.
    is_synchronous: bool,
    /// Whether it has yet to flush WAL that was sent.
    is_behind: bool,
    flush_lag_ms: Millis,
}

impl Client {
    fn is_standby(&self) -> bool {
        self.replays.unwrap_or_else(|| !TOOLS.contains(&self.name.as_str()))
    }
}

/// Lists the replication clients. Every role can see their names, and that one is connected to a
/// database, as only logical consumers are, or is taking a base backup.
pub(super) async fn clients(connection: &mut PgConnection) -> sqlx::Result<Vec<Client>> {
    sqlx::query_as(
        r"/* standbys::clients, postgres */
          SELECT COALESCE(r.application_name, '') AS name,
                 CASE WHEN a.datid IS NOT NULL THEN FALSE
                      WHEN r.pid IN (SELECT pid FROM pg_stat_progress_basebackup) THEN FALSE
                      WHEN r.state IS NOT NULL THEN r.replay_lsn IS NOT NULL
                 END AS replays,
                 COALESCE(r.sync_state IN ('sync', 'quorum'), FALSE) AS is_synchronous,
                 COALESCE(r.flush_lsn < r.sent_lsn, FALSE) AS is_behind,
                 COALESCE(CAST(EXTRACT(EPOCH FROM r.flush_lag) * 1000 AS BIGINT), 0)
                   AS flush_lag_ms
            FROM pg_stat_replication r
            JOIN pg_stat_activity a ON a.pid = r.pid",
    )
    .fetch_all(connection)
    .await
}

/// What the connected standbys mean for durability and backpressure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Standbys {
    /// Whether one could take over.
    pub(super) can_take_over: bool,
    /// Whether commits wait for an archiver or a logical consumer, and for no standby.
    pub(super) are_bypassed: bool,
    /// Whether there is one whose progress the role may not read, and which may be an archiver.
    pub(super) are_hidden: bool,
    /// How long the slowest one takes to flush a commit.
    pub(super) lag: Duration,
}

impl Standbys {
    pub(super) fn among(clients: &[Client]) -> Self {
        let mut standbys = Self::default();
        for client in clients.iter().filter(|client| client.is_standby()) {
            standbys.can_take_over = true;
            standbys.are_hidden |= client.replays.is_none();
            // The server keeps its last measurement until a standby has also applied everything.
            if client.is_behind {
                standbys.lag = standbys.lag.max(client.flush_lag_ms.to_duration());
            }
        }

        let mut awaited = clients.iter().filter(|client| client.is_synchronous).peekable();
        standbys.are_bypassed = awaited.peek().is_some() && !awaited.any(Client::is_standby);
        standbys
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn standby(flush_secs: u64) -> Client {
        Client {
            name: "walreceiver".to_owned(),
            replays: Some(true),
            is_synchronous: false,
            is_behind: flush_secs > 0,
            flush_lag_ms: Duration::from_secs(flush_secs).into(),
        }
    }

    fn archiver() -> Client {
        Client { replays: Some(false), ..standby(600) }
    }

    #[test]
    fn archivers_have_no_effect() {
        assert_eq!(Standbys::among(&[archiver()]), Standbys::default());
    }

    #[test]
    fn standby_that_has_flushed_everything_can_take_over_and_does_not_lag() {
        let caught_up = Client { is_behind: false, ..standby(40) };
        let expected = Standbys { can_take_over: true, ..Standbys::default() };
        assert_eq!(Standbys::among(&[caught_up]), expected);
    }

    #[test]
    fn slow_flush_is_lag_whatever_the_name() {
        let slow = Standbys::among(&[Client { name: "pg_receivewal".to_owned(), ..standby(40) }]);
        assert!(slow.can_take_over);
        assert_eq!(slow.lag, Duration::from_secs(40));
    }

    #[test]
    fn hidden_client_is_a_standby_unless_it_is_a_known_tool() {
        let hidden = Client { replays: None, ..standby(0) };
        let tool = Client { name: "barman_receive_wal".to_owned(), ..hidden.clone() };
        assert_eq!(Standbys::among(&[tool]), Standbys::default());
        let standbys = Standbys::among(&[hidden]);
        assert!(standbys.can_take_over && standbys.are_hidden);
    }

    #[test]
    fn synchronous_archiver_does_not_stand_in_for_a_standby() {
        let awaited = |client| Client { is_synchronous: true, ..client };
        assert!(Standbys::among(&[awaited(archiver()), standby(0)]).are_bypassed);
        assert!(!Standbys::among(&[awaited(archiver()), awaited(standby(0))]).are_bypassed);
    }
}
