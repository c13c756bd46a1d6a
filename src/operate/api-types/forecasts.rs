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
    /// Findings closed per hour at the current rate, minus those opened.
    pub per_hour: i64,
    /// Estimated time remaining; null if there was no recent progress or findings open as fast as
    /// they close.
    pub seconds: Option<i64>,
    /// The limit that determines the rate, such as `per_fileserver on fs-07` or
    /// `re-replicate.bytes_per_second`; null if there is none.
    pub bottleneck: Option<String>,
    /// Why some of its findings cannot be repaired now. There is then no estimate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocked: Option<String>,
}

/// Rate and time remaining for the whole backlog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BacklogForecast {
    /// Findings closed per hour at the current rate, minus those opened.
    pub per_hour: i64,
    /// Estimated time remaining; present only if every goal has an estimate.
    pub seconds: Option<i64>,
}

impl BacklogForecast {
    /// Combines per-goal forecasts. Returns `None` if there is no progress.
    pub fn of(status: &FleetStatus) -> Option<Self> {
        let forecasts = &status.forecasts;
        let mut unmet = status.goals.iter().filter(|goal| goal.findings > 0);
        let is_open_ended = unmet.any(|goal| goal.is_paused() || goal.is_lower_bound);
        let estimates: Option<Vec<i64>> = forecasts.iter().map(|goal| goal.seconds).collect();
        // Goals are repaired in parallel, so the slowest one determines the time.
        let longest = estimates.and_then(|estimates| estimates.into_iter().max());
        let seconds = if is_open_ended { None } else { longest };
        let per_hour: i64 = forecasts.iter().map(|goal| goal.per_hour).sum();
        (per_hour > 0).then_some(Self { per_hour, seconds })
    }

    /// Formats the rate, for example `41/min`.
    pub fn rate(&self) -> String {
        match self.per_hour {
            // Whole findings per minute would be too coarse for fewer than two.
            slow @ ..120 => format!("{slow}/h"),
            fast => format!("{}/min", format_number(fast / 60)),
        }
    }
}
