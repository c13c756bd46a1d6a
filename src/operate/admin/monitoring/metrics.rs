//! The metrics that describe the fleet, which a controller samples from the database, and those of
//! a process's connections to the database and Redis.

use std::time::Duration;
use trued_api_types::{HealthCode, HealthLevel};
use trued_model::ByteSize;
use trued_model::finding::FindingState;
use trued_model::fleet::{Availability, Health};
use trued_model::goal::{GoalState, GoalStatus, Severity};
use trued_model::grant::Role;
use trued_runtime::telemetry::metrics::gauge_value;

trued_runtime::metrics! {
    pub struct FleetMetrics {
        #[metric("goal_findings", "Open findings after the last completed evaluation")]
        goal_findings: Gauge[goal],
        #[metric("goal_state", "1 for the goal's state: met, unmet, unknown or off")]
        goal_state: Gauge[goal, state],
        #[metric("goal_severity", "1 for the goal's severity")]
        goal_severity: Gauge[goal, severity],
        #[metric("goal_muted", "1 while the goal's findings raise no warning")]
        goal_muted: Gauge[goal],
        #[metric("goals_paused", "Goals paused by an operator")]
        goals_paused: Gauge,
        #[metric("goal_evaluations", "Completed evaluations by outcome")]
        goal_evaluations: Counter[goal, outcome],
        #[metric(
            "goal_forecast_seconds",
            "Estimated time until the goal's last finding closes at the current rate",
        )]
        goal_forecast: Gauge[goal],
        #[metric(
            "background_scan_drift",
            "Violations outside the candidate set and incorrect counts found by the background \
             scan",
        )]
        scan_drift: Counter,

        #[metric("attempts", "Completed attempts by repair and outcome")]
        attempts: Counter[repair, outcome],
        #[metric("backlog_findings", "Findings that need a repair, by state")]
        backlog: Gauge[state],
        #[metric("backlog_oldest_seconds", "Age of the oldest finding that needs a repair")]
        backlog_age: Gauge,
        #[metric(
            "queue_notifications",
            "Notifications for other processes, by whether Redis accepted them",
        )]
        notifications: Counter[outcome],
        #[metric(
            "backpressure_rate_ratio",
            "Dispatch and evaluation rate relative to normal; below 1 under database backpressure",
        )]
        rate_ratio: FloatGauge,

        #[metric("repositories", "Repositories by availability; absent while unknown")]
        repositories: Gauge[availability],
        #[metric("components", "Components that are up or down, by role")]
        components: Gauge[role, state],
        #[metric("fileservers", "Fileservers by last observed health")]
        fileservers: Gauge[health],
        #[metric("fileserver_disk_used_bytes", "Disk space used on the fileserver")]
        disk_used: Gauge[fileserver, rack],
        #[metric("fileserver_disk_capacity_bytes", "Usable disk capacity of the fileserver")]
        disk_capacity: Gauge[fileserver, rack],
        #[metric("fileserver_zone", "1 for the fileserver's zone; absent if it has none")]
        fileserver_zone: Gauge[fileserver, zone],
        #[metric("fileserver_maintenance", "1 while the fileserver has a maintenance lease")]
        fileserver_maintenance: Gauge[fileserver],
        #[metric(
            "fileserver_locks_removed",
            "Stale git lock files removed by the agent since it started",
        )]
        locks_removed: Gauge[fileserver],
        #[metric("health_code", "1 while the health code is raised and not muted")]
        health_codes: Gauge[code],
        #[metric("health_level", "1 for the fleet's health: HEALTH_OK, HEALTH_WARN or HEALTH_ERR")]
        health_level: Gauge[level],
    }
}

impl FleetMetrics {
    pub fn set_goal_status(&self, status: &GoalStatus) {
        let goal = status.goal.as_str();
        self.goal_findings.with([goal]).set(status.findings);
        for variant in GoalState::ALL {
            self.goal_state.with([goal, variant.as_str()]).set(i64::from(*variant == status.state));
        }
    }

    pub fn set_goal_severity(&self, goal: &str, severity: Severity) {
        for variant in Severity::LEVELS {
            self.goal_severity
                .with([goal, variant.as_str()])
                .set(i64::from(variant == severity.level()));
        }
    }

    pub fn set_health_level(&self, level: HealthLevel) {
        for variant in HealthLevel::ALL {
            self.health_level.with([variant.as_str()]).set(i64::from(*variant == level));
        }
    }

    pub fn set_goal_muted(&self, goal: &str, muted: bool) {
        self.goal_muted.with([goal]).set(i64::from(muted));
    }

    /// Removes a goal's status gauges. Its counters stay.
    pub fn remove_goal(&self, goal: &str) {
        self.goal_findings.remove([goal]);
        self.goal_muted.remove([goal]);
        for state in GoalState::ALL {
            self.goal_state.remove([goal, state.as_str()]);
        }
        for severity in Severity::LEVELS {
            self.goal_severity.remove([goal, severity.as_str()]);
        }
    }

    pub fn set_paused_goals(&self, paused: usize) {
        self.goals_paused.set(gauge_value(paused));
    }

    pub fn count_evaluations(&self, goal: &str, outcome: GoalState, count: u64) {
        self.goal_evaluations.with([goal, outcome.as_str()]).inc_by(count);
    }

    /// Replaces the estimated times until goals are met. Omitted goals are met or have no estimate.
    pub fn set_forecasts<'a>(&self, seconds: impl Iterator<Item = (&'a str, i64)>) {
        self.goal_forecast.clear();
        for (goal, seconds) in seconds {
            self.goal_forecast.with([goal]).set(seconds);
        }
    }

    pub fn count_scan_drift(&self, count: u64) {
        self.scan_drift.inc_by(count);
    }

    pub fn count_attempts(&self, repair: &str, outcome: &str, count: u64) {
        self.attempts.with([repair, outcome]).inc_by(count);
    }

    pub fn set_backlog_size(&self, state: FindingState, count: i64) {
        self.backlog.with([state.as_str()]).set(count);
    }

    pub fn set_backlog_age(&self, age: Duration) {
        self.backlog_age.set(i64::try_from(age.as_secs()).unwrap_or(i64::MAX));
    }

    pub fn count_notifications(&self, outcome: &str, count: u64) {
        self.notifications.with([outcome]).inc_by(count);
    }

    pub fn set_rate_ratio(&self, percent: u32) {
        self.rate_ratio.set(f64::from(percent) / 100.0);
    }

    /// An unknown count removes the series, so that it cannot be mistaken for zero.
    pub fn set_repository_count(&self, availability: Availability, count: Option<i64>) {
        if let Some(count) = count {
            self.repositories.with([availability.as_str()]).set(count);
        } else {
            self.repositories.remove([availability.as_str()]);
        }
    }

    pub fn set_component_counts(&self, role: Role, up: i64, down: i64) {
        self.components.with([role.as_str(), "up"]).set(up);
        self.components.with([role.as_str(), "down"]).set(down);
    }

    pub fn set_fileserver_count(&self, health: Health, count: i64) {
        self.fileservers.with([health.as_str()]).set(count);
    }

    pub fn set_disk_usage(&self, fileserver: &str, rack: &str, used: ByteSize, capacity: ByteSize) {
        self.disk_used.with([fileserver, rack]).set(used.as_i64());
        self.disk_capacity.with([fileserver, rack]).set(capacity.as_i64());
    }

    /// Replaces the zones of all fileservers, given as pairs of a fileserver and its zone.
    pub fn set_zones<'a>(&self, zones: impl IntoIterator<Item = (&'a str, &'a str)>) {
        self.fileserver_zone.clear();
        for (fileserver, zone) in zones {
            self.fileserver_zone.with([fileserver, zone]).set(1);
        }
    }

    /// Replaces the set of fileservers that have a maintenance lease.
    pub fn set_maintenance<'a>(&self, fileservers: impl IntoIterator<Item = &'a str>) {
        self.fileserver_maintenance.clear();
        for fileserver in fileservers {
            self.fileserver_maintenance.with([fileserver]).set(1);
        }
    }

    pub fn set_locks_removed(&self, fileserver: &str, count: i64) {
        self.locks_removed.with([fileserver]).set(count);
    }

    pub fn remove_fileserver(&self, fileserver: &str, rack: &str) {
        self.disk_used.remove([fileserver, rack]);
        self.disk_capacity.remove([fileserver, rack]);
        self.locks_removed.remove([fileserver]);
    }

    pub fn set_health_code(&self, code: HealthCode, raised: bool) {
        self.health_codes.with([code.as_str()]).set(i64::from(raised));
    }
}

trued_runtime::metrics! {
    /// Exported by controllers, workers and routers.
    pub struct DependencyMetrics {
        #[metric("database_up", "1 while the database is reachable and writable")]
        database_up: Gauge,
        #[metric("database_round_trip_seconds", "Latest round-trip time of a database write")]
        database_round_trip: FloatGauge[],
        #[metric("redis_up", "1 while Redis accepts writes from this process")]
        redis_up: Gauge[],
    }
}

impl DependencyMetrics {
    pub fn set_database_status(&self, up: bool, round_trip: Option<Duration>) {
        self.database_up.set(i64::from(up));
        if let Some(round_trip) = round_trip {
            self.database_round_trip.with([]).set(round_trip.as_secs_f64());
        }
    }

    pub fn set_redis_up(&self, up: bool) {
        self.redis_up.with([]).set(i64::from(up));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_runtime::telemetry::metrics::Registry;

    #[test]
    fn names_have_prefix_and_counter_suffix() {
        let registry = Registry::default();
        let metrics: FleetMetrics = registry.register();
        let status = GoalStatus {
            state: GoalState::Unmet,
            findings: 3,
            ..GoalStatus::new("replicas-match")
        };
        metrics.set_goal_status(&status);
        metrics.count_evaluations("replicas-match", GoalState::Unmet, 2);
        metrics.count_attempts("resync", "succeeded", 1);
        metrics.set_fileserver_count(Health::Online, 4);
        let text = registry.text();
        for line in [
            "trued_goal_findings{goal=\"replicas-match\"} 3",
            "trued_goal_evaluations_total{goal=\"replicas-match\",outcome=\"unmet\"} 2",
            "trued_attempts_total{repair=\"resync\",outcome=\"succeeded\"} 1",
            "trued_fileservers{health=\"online\"} 4",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
    }
}
