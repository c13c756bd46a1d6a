//! Database health as seen by this process: availability and durability.
//!
//! These are plain values. The monitor updates them, and readers get the latest probe result
//! without blocking.

use std::time::Duration;

use tokio::time::Instant;
use trued_model::Timestamp;

use super::standbys::Standbys;

/// Longer than the default interval between evaluations, which are an idle fleet's only inserts.
const DISK_FULL_FOR: Duration = Duration::from_mins(3);

/// Result of the latest database health probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatabaseHealth {
    pub state: DatabaseState,
    /// How long the slowest standby takes to flush a commit.
    pub replication_lag: Duration,
    /// The settings that endanger acknowledged writes.
    pub risks: Vec<String>,
    /// What prevents monitoring.
    pub note: Option<&'static str>,
    /// When a statement last failed for lack of disk space.
    pub(super) disk_full_at: Option<Instant>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DatabaseState {
    /// Reachable and writable.
    Available,
    /// Reachable but read-only.
    ReadOnly {
        /// Start time, by the local clock.
        since: Timestamp,
        /// The server's address.
        server: String,
    },
    /// Reachable, but writes are blocked on a synchronous standby.
    WaitingForStandby {
        /// Start time, by the local clock.
        since: Timestamp,
    },
    /// The SQLite file is readable but not writable.
    Unwritable {
        /// Start time, by the local clock.
        since: Timestamp,
        /// SQLite's error message.
        reason: String,
    },
    Down {
        /// Start time, by the local clock.
        since: Timestamp,
        /// The server or network error.
        reason: String,
    },
}

impl Default for DatabaseHealth {
    fn default() -> Self {
        Self {
            state: DatabaseState::Available,
            replication_lag: Duration::ZERO,
            risks: Vec::new(),
            note: None,
            disk_full_at: None,
        }
    }
}

impl DatabaseHealth {
    /// Describes for an operator why writes fail, or returns `None` if the database is available.
    pub fn problem(&self) -> Option<String> {
        match &self.state {
            DatabaseState::Available => None,
            DatabaseState::ReadOnly { server, .. } => Some(format!(
                "the database at {server} is read-only and no other configured address is writable"
            )),
            DatabaseState::WaitingForStandby { .. } => Some(
                "the database cannot commit writes: no synchronous standby is responding"
                    .to_owned(),
            ),
            DatabaseState::Unwritable { reason, .. } => {
                Some(format!("the database file is not writable: {reason}"))
            }
            DatabaseState::Down { reason, .. } => {
                Some(format!("the database is unreachable: {reason}"))
            }
        }
    }

    /// Describes a full disk of PostgreSQL. That is no [problem](Self::problem), because writes to
    /// pages that have room still succeed, and must be tried.
    pub fn disk_problem(&self) -> Option<&'static str> {
        let is_full = self.disk_full_at.is_some_and(|at| at.elapsed() < DISK_FULL_FOR);
        is_full.then_some("the database's disk is full")
    }

    pub const fn is_down(&self) -> bool {
        matches!(self.state, DatabaseState::Down { .. })
    }
}

/// PostgreSQL settings that affect durability.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct DurabilitySettings {
    /// Whether the server flushes writes to disk.
    pub fsync: bool,
    /// Whether the server can recover from torn pages.
    pub full_page_writes: bool,
    /// What a commit waits for: `on`, `remote_apply`, `remote_write`, `local`, `off`.
    pub synchronous_commit: String,
    /// The value of `synchronous_standby_names`.
    pub synchronous_standbys: String,
}

/// Returns what prevents the monitoring of standbys.
pub(super) fn monitoring_note(standbys: Standbys) -> Option<&'static str> {
    standbys.are_hidden.then_some(
        "cannot read PostgreSQL replication lag, so backpressure.max_replication_lag has no \
         effect, and a WAL archiver may be taken for a standby, even a synchronous one: GRANT \
         pg_read_all_stats TO the role of database.url",
    )
}

/// Returns warnings about settings that endanger acknowledged writes. `servers` is the number of
/// failover addresses in the URL.
pub(super) fn durability_warnings(
    settings: &DurabilitySettings,
    standbys: Standbys,
    servers: usize,
) -> Vec<String> {
    let mut warnings = Vec::new();
    if !settings.fsync || !settings.full_page_writes {
        let name = if settings.fsync { "full_page_writes" } else { "fsync" };
        warnings.push(format!(
            "AN ACKNOWLEDGED PUSH CAN BE LOST, and the database corrupted, by a crash of the \
             PostgreSQL host: {name} is off"
        ));
    }
    if settings.synchronous_commit == "off" {
        warnings.push(
            "AN ACKNOWLEDGED PUSH CAN BE LOST by a crash of PostgreSQL: synchronous_commit is off"
                .to_owned(),
        );
    }

    // A named standby may be disconnected, unless the name turns out to be an archiver's.
    let names_standby = !settings.synchronous_standbys.trim().is_empty() && !standbys.are_bypassed;
    let plans_failover = servers > 1 || names_standby;
    if (plans_failover || standbys.can_take_over)
        && let Some(reason) = failover_risk(settings, standbys)
    {
        // A connected client alone does not show that anyone would promote it.
        let risk = "AN ACKNOWLEDGED PUSH CAN BE LOST by a failover of PostgreSQL";
        warnings.push(if plans_failover {
            format!("{risk}: {reason}")
        } else if standbys.are_hidden {
            format!(
                "{risk}, if a replication client is a standby: {reason} (to tell standbys from \
                 WAL archivers, GRANT pg_read_all_stats TO the role of database.url)"
            )
        } else {
            format!(
                "{risk}: {reason} (if every standby is delayed on purpose, or never promoted, \
                 mute this code)"
            )
        });
    }
    warnings
}

/// Returns why an acknowledged commit may not be on a standby's disk, if the settings allow that.
fn failover_risk(settings: &DurabilitySettings, standbys: Standbys) -> Option<String> {
    if settings.synchronous_standbys.trim().is_empty() {
        return Some("synchronous_standby_names is empty".to_owned());
    }
    if standbys.are_bypassed {
        return Some(
            "synchronous_standby_names selects a WAL archiver or a logical consumer, but no standby"
                .to_owned(),
        );
    }
    let commit = settings.synchronous_commit.as_str();
    match commit {
        "local" | "off" => {
            Some(format!("synchronous_commit is {commit}, so no commit waits for a standby"))
        }
        "remote_write" => Some(
            "synchronous_commit is remote_write, so a standby has commits in memory but not on \
             disk"
                .to_owned(),
        ),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn safe() -> DurabilitySettings {
        DurabilitySettings {
            fsync: true,
            full_page_writes: true,
            synchronous_commit: "on".into(),
            synchronous_standbys: "ANY 1 (a, b)".into(),
        }
    }

    fn connected() -> Standbys {
        Standbys { can_take_over: true, ..Standbys::default() }
    }

    #[test]
    fn safe_configurations_have_no_warnings() {
        assert!(durability_warnings(&safe(), connected(), 2).is_empty());
        assert!(
            durability_warnings(
                &DurabilitySettings { synchronous_commit: "remote_apply".into(), ..safe() },
                connected(),
                2
            )
            .is_empty()
        );
        let standalone = DurabilitySettings { synchronous_standbys: String::new(), ..safe() };
        assert!(
            durability_warnings(&standalone, Standbys::default(), 1).is_empty(),
            "a single server cannot fail over"
        );
        let archived = Standbys { are_bypassed: true, ..Standbys::default() };
        assert!(durability_warnings(&safe(), archived, 1).is_empty(), "nor can it to an archiver");
    }

    #[test]
    fn warns_about_failover_data_loss() {
        let asynchronous = DurabilitySettings { synchronous_standbys: String::new(), ..safe() };
        for (settings, standbys, servers, expected) in [
            (safe(), Standbys { are_bypassed: true, ..connected() }, 1, "but no standby"),
            (asynchronous.clone(), connected(), 1, "synchronous_standby_names is empty"),
            (asynchronous, Standbys::default(), 2, "synchronous_standby_names is empty"),
            (
                DurabilitySettings { synchronous_commit: "local".into(), ..safe() },
                connected(),
                1,
                "no commit waits",
            ),
            (
                DurabilitySettings { synchronous_commit: "remote_write".into(), ..safe() },
                connected(),
                1,
                "in memory",
            ),
        ] {
            let warnings = durability_warnings(&settings, standbys, servers).join("; ");
            assert!(
                warnings.contains("CAN BE LOST by a failover") && warnings.contains(expected),
                "{warnings}"
            );
        }
    }

    #[test]
    fn failover_warning_admits_what_the_primary_cannot_tell() {
        let asynchronous = DurabilitySettings { synchronous_standbys: String::new(), ..safe() };
        let warn =
            |standbys, servers| durability_warnings(&asynchronous, standbys, servers).concat();
        let hidden = Standbys { are_hidden: true, ..connected() };
        for (standbys, doubt, remedy) in [
            (hidden, "if a replication client is a standby", "GRANT pg_read_all_stats"),
            (connected(), "delayed on purpose", "mute this code"),
        ] {
            let warning = warn(standbys, 1);
            assert!(warning.contains(doubt) && warning.contains(remedy), "{warning}");
            assert!(warn(standbys, 2).ends_with("is empty"), "the URL shows a failover is meant");
        }
    }

    #[test]
    fn warns_when_replication_lag_is_unreadable() {
        let hidden = Standbys { are_hidden: true, ..connected() };
        assert!(monitoring_note(hidden).unwrap().contains("GRANT pg_read_all_stats"));
        assert!(durability_warnings(&safe(), hidden, 2).is_empty(), "no commit is at risk");
        assert_eq!(monitoring_note(Standbys::default()), None, "there is no lag without standbys");
    }

    #[test]
    fn warns_about_crash_data_loss() {
        let warnings =
            durability_warnings(&DurabilitySettings { fsync: false, ..safe() }, connected(), 1);
        assert!(warnings[0].contains("fsync is off"), "{warnings:?}");
        let warnings = durability_warnings(
            &DurabilitySettings { synchronous_commit: "off".into(), ..safe() },
            connected(),
            1,
        );
        assert_eq!(warnings.len(), 2, "expected crash and failover warnings: {warnings:?}");
    }
}
