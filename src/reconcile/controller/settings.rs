//! The settings of the controller's loops and webhooks.

use std::path::PathBuf;
use std::time::Duration;

use trued_model::event::{EventQueue, FleetEventKind, GoalFilter, GoalPattern};
use trued_model::goal::Severity;
use trued_model::settings::format::{
    count, duration, http_url, list, parsed, path, positive_duration, schedule,
};
use trued_model::settings::value::mask_url;
use trued_model::settings_section;
use trued_runtime::http::TrustedRoots;

const DAY: Duration = Duration::from_hours(24);

/// The sections that the controller's loops read.
#[derive(Debug, Clone, Default)]
pub struct ControllerSettings {
    pub goals: GoalsSettings,
    pub fleet: FleetSettings,
    pub heartbeat: HeartbeatSettings,
    pub dispatch: DispatchSettings,
    pub background_scan: BackgroundScanSettings,
    pub retention: RetentionSettings,
}

settings_section! {
    /// The `[goals]` section.
    pub struct GoalsSettings {
        /// Default evaluation schedule for goals, as a cron expression with seconds, in UTC. A
        /// goal's triggers evaluate it earlier, so a more frequent schedule gains little. If
        /// evaluations are more than 20 s apart, the goals that verify, scrub and repack are
        /// delayed by half that interval, up to a minute.
        #[format(schedule())]
        schedule: Option<cron::Schedule> = trued_goals::schedule::default(),

        /// Interval between checks for a new revision. Controllers also check
        /// before each evaluation and dispatch round, and workers before each attempt.
        #[format(positive_duration())]
        poll_interval: Duration = Duration::from_secs(5),
    }
    internal {
        /// Built-in goals that one controller evaluates concurrently, each in its own session.
        concurrency: usize = 4,
    }
}

settings_section! {
    /// The `[fleet]` section.
    #[derive(Copy)]
    pub struct FleetSettings {
        /// How long a fileserver may be offline, summed over flaps, before its replicas stop
        /// counting and are re-replicated. The default exceeds a reboot with a disk check.
        #[format(duration())]
        grace: Duration = Duration::from_mins(30),

        /// Grace period when a whole rack or zone of at least two fileservers goes down, before its
        /// replicas are re-replicated. Switch and power failures are usually temporary.
        #[format(duration())]
        rack_grace: Duration = Duration::from_hours(1),

        /// Maximum disk utilization, in percent, for placing new replicas. The remainder is
        /// reserved for pushes to existing replicas.
        #[format(count(10..=100))]
        max_utilization: i64 = 90,
    }
}

settings_section! {
    /// The `[heartbeat]` section. A dead agent is marked `offline` within `interval + 2 × suspect +
    /// timeout`.
    #[derive(Copy)]
    pub struct HeartbeatSettings {
        /// Interval between status requests to each agent.
        #[format(positive_duration())]
        interval: Duration = Duration::from_secs(10),

        /// Timeout for a status request. Failed requests are retried after one second, so the
        /// defaults detect a dead agent within 13 s.
        #[format(positive_duration())]
        timeout: Duration = Duration::from_secs(1),
    }
    internal {
        /// Interval for a suspect fileserver. Should not be shorter than `timeout`.
        suspect: Duration = Duration::from_secs(1),

        /// Interval for an offline fileserver, short so that recovery is detected quickly.
        offline: Duration = Duration::from_secs(2),

        /// Time online after which the accumulated offline time resets.
        reset_after: Duration = Duration::from_hours(1),
    }
}

settings_section! {
    /// The `[dispatch]` section.
    #[derive(Copy)]
    pub struct DispatchSettings {
        /// Interval between dispatch rounds, which create attempts for findings.
        #[format(positive_duration())]
        interval: Duration = Duration::from_secs(1),

    }
}

settings_section! {
    /// The `[background_scan]` section.
    #[derive(Copy)]
    pub struct BackgroundScanSettings {
        /// Minimum number of repositories that the background scan checks every two minutes. The
        /// scan finds faults that the view `candidate_redundancy` misses. A large fleet gets larger
        /// batches, for one pass a day. 0 disables the scan.
        #[format(count(0..=10_000_000))]
        batch_size: i64 = 2_000,
    }
    internal {
        /// Interval between batches.
        interval: Duration = Duration::from_mins(2),
    }
}

settings_section! {
    /// The `[retention]` section.
    #[derive(Copy)]
    pub struct RetentionSettings {
        /// Retention of events, the backlog's history, finished attempts and closed findings. Two
        /// hours of attempts are always kept, because limits depend on the last hour. Evaluations
        /// are kept for at most 30 days, and successful checks, repacks and backups for at most 3.
        #[format(duration())]
        history: Duration = 90 * DAY,

        /// Retention of the audit log. The default is a year, plus a month to review it.
        #[format(duration())]
        audit: Duration = 400 * DAY,

        /// Retention of the per-minute totals in the traffic view and the web UI's charts. A busy
        /// fileserver adds about 100 rows per minute, and an idle one adds one.
        #[format(duration())]
        traffic: Duration = DAY,
    }
    internal {
        /// Interval between the rounds that delete expired history.
        expiry_interval: Duration = Duration::from_mins(5),
    }
}

settings_section! {
    /// The `[webhooks.NAME]` section.
    pub struct WebhookSettings {
        /// URL that events are posted to. Required. `trued config show` hides its path, which is
        /// often a secret.
        #[format(http_url().masked(hide_path))]
        url: String = String::new(),

        /// File with the key that signs each event. Required.
        #[format(path())]
        secret_file: PathBuf = PathBuf::new(),

        /// Kinds of event to deliver. Empty means the default, which omits `push`,
        /// `repository-created` and `repository-removed`, because they would flood a chat channel.
        #[format(list("event kinds", parsed("an event kind")))]
        events: Vec<FleetEventKind> = default_events(),

        /// Goals whose events to deliver: names, or prefixes such as `team-*`. Empty means all.
        /// Events without a goal are always delivered.
        #[format(list("goal names", parsed("a goal name")))]
        goals: Vec<GoalPattern> = Vec::new(),

        /// Lowest severity of a goal whose events to deliver.
        #[format(parsed("low, normal or high"))]
        min_severity: Severity = Severity::Low,
    }
    internal {
        /// The `NAME` of the section.
        name: String = String::new(),

        /// Certificate authorities trusted for an HTTPS URL.
        roots: TrustedRoots = TrustedRoots::default(),
    }
}

impl WebhookSettings {
    pub(crate) fn goal_filter(&self) -> GoalFilter {
        GoalFilter { goals: self.goals.clone(), min_severity: self.min_severity }
    }
}

fn default_events() -> Vec<FleetEventKind> {
    FleetEventKind::ALL
        .iter()
        .copied()
        .filter(|kind| kind.queue() != EventQueue::Repository)
        .collect()
}

fn hide_path(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
    let authority = rest.split(['/', '?']).next().unwrap_or_default();
    mask_url(&format!("{scheme}://{authority}/…"))
}
