//! The periods that the web UI's charts cover.

use std::time::Duration;
use trued_model::keyword_enum;

keyword_enum!(
    /// How far back a chart reaches.
    Period, "period" {
        Hour = "hour",
        Day = "day",
    }
);

impl Period {
    pub const fn length(self) -> Duration {
        match self {
            Self::Hour => Duration::from_hours(1),
            Self::Day => Duration::from_hours(24),
        }
    }

    /// The time that one point of a chart covers.
    pub const fn step(self) -> Duration {
        match self {
            Self::Hour => Duration::from_mins(1),
            Self::Day => Duration::from_mins(10),
        }
    }
}
