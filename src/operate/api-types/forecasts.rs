//! API types for completion forecasts.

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
    /// Formats the rate, for example `41/min`.
    pub fn rate(&self) -> String {
        match self.per_hour {
            // Whole findings per minute would be too coarse for fewer than two.
            slow @ ..120 => format!("{slow}/h"),
            fast => format!("{}/min", format_number(fast / 60)),
        }
    }
}
