//! API types for completion forecasts.

use crate::FleetStatus;
use serde::{Deserialize, Serialize};
use trued_model::humanize::format_number;
use utoipa::ToSchema;

/// Estimate of when a goal's findings will be closed, based on recent progress.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GoalForecast {
    /// Goal name.
    pub goal: String,
    /// Findings closed per hour at the current rate.
    pub per_hour: i64,
    /// Most likely time remaining; null if there was no recent progress or findings open as fast as
    /// they close.
    pub seconds: Option<i64>,
    /// Lower bound of the estimate.
    pub min_seconds: Option<i64>,
    /// Upper bound of the estimate; null if the work may never finish at this rate.
    pub max_seconds: Option<i64>,
    /// The limit that determines the rate, such as `per_fileserver on fs-07` or
    /// `re-replicate.bytes_per_second`; null if there is none.
    pub bottleneck: Option<String>,
    /// Why some of its findings cannot be repaired now. There is then no estimate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocked: Option<String>,
}

/// Rate and time remaining, in seconds, for the whole backlog. A time is present only if every goal
/// has one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BacklogForecast {
    /// Findings closed per hour at the current rate.
    pub per_hour: i64,
    /// Most likely time remaining.
    pub likely: Option<i64>,
    /// Lower bound of the estimate.
    pub least: Option<i64>,
    /// Upper bound of the estimate; `None` if the work may never finish at this rate.
    pub most: Option<i64>,
}

impl BacklogForecast {
    /// Combines per-goal forecasts. Returns `None` if there is no progress.
    #[must_use]
    pub fn of(status: &FleetStatus) -> Option<Self> {
        let all = &status.forecasts;
        let mut unmet = status.goals.iter().filter(|goal| goal.findings > 0);
        let is_open_ended = unmet.any(|goal| goal.is_paused() || goal.is_lower_bound);
        let latest = |field: fn(&GoalForecast) -> Option<i64>| -> Option<i64> {
            let times = all.iter().map(field).collect::<Option<Vec<_>>>()?;
            times.into_iter().max().filter(|_| !is_open_ended)
        };
        let per_hour: i64 = all.iter().map(|forecast| forecast.per_hour).sum();
        (per_hour > 0).then(|| Self {
            per_hour,
            likely: latest(|forecast| forecast.seconds),
            least: latest(|forecast| forecast.min_seconds),
            most: latest(|forecast| forecast.max_seconds),
        })
    }

    /// Formats the rate, for example `41/min`.
    #[must_use]
    pub fn rate(&self) -> String {
        match self.per_hour {
            slow @ ..120 => format!("{slow}/h"),
            fast => format!("{}/min", format_number(fast / 60)),
        }
    }
}
