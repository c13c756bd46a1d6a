//! How long standard tasks take before and after a change, and when that counts as slower.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::humanize::format_duration;
use crate::{Millis, keyword_enum};

/// A task is slower if it takes this many times as long, and over [`MIN_SLOWDOWN`] longer.
const SLOWDOWN_FACTOR: u32 = 4;
const MIN_SLOWDOWN: Duration = Duration::from_hours(1);

keyword_enum!(
    /// Work whose duration a plan shows.
    Task, "task" {
        HealFileserver = "heal-fileserver",
        FinishPush = "finish-push",
        BackUpChange = "back-up-change",
        ScrubEverything = "scrub-everything",
    }
);

/// The estimated duration of a task, including its delays.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Timing {
    pub task: Task,
    /// Null if no goal does the task.
    pub before_ms: Option<Millis>,
    /// The same after the change.
    pub after_ms: Option<Millis>,
}

impl Timing {
    pub fn is_slower(&self) -> bool {
        self.before_ms.map(Millis::to_duration).is_some_and(|before| {
            self.after_ms.map(Millis::to_duration).is_none_or(|after| {
                after / SLOWDOWN_FACTOR >= before && after.saturating_sub(before) > MIN_SLOWDOWN
            })
        })
    }
}

impl fmt::Display for Timing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let task = match self.task {
            Task::HealFileserver => "to heal a lost fileserver",
            Task::FinishPush => "to finish an interrupted push",
            Task::BackUpChange => "to back up a change",
            Task::ScrubEverything => "to scrub everything",
        };
        let [before, after] = [self.before_ms, self.after_ms].map(|time| {
            time.map_or_else(|| "never".to_owned(), |time| format_duration(time.to_duration()))
        });
        if before == after {
            write!(f, "{task}: {before}, as before")
        } else {
            write!(f, "{task}: {before} -> {after}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slower_is_four_times_as_long_and_over_an_hour_longer() {
        for (before, after, expected) in [
            (Some(30), Some(120), true),
            (Some(30), Some(119), false),
            (Some(1), Some(61), false),
            (Some(1), Some(62), true),
            (Some(1), None, true),
            (None, None, false),
        ] {
            let [before_ms, after_ms] =
                [before, after].map(|minutes| minutes.map(|n| Duration::from_mins(n).into()));
            let timing = Timing { task: Task::FinishPush, before_ms, after_ms };
            assert_eq!(timing.is_slower(), expected, "{timing}");
        }
    }
}
