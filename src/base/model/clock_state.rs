//! Decides whether the database's clock can be trusted, and which times it has recorded wrongly.
//!
//! A running controller *measures* a step against a clock that cannot be set. That error lasts
//! until the opposite step, even if all other clocks have followed. A controller that starts can
//! only *estimate* an error: from the agents' clocks, or because time has run backwards.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::humanize::format_duration;
use crate::{Millis, Timestamp};

/// Smaller errors are ignored. They shorten no retention noticeably, and a slow query or heartbeat
/// could look like one.
pub const TOLERANCE: Duration = Duration::from_mins(5);
/// Longest query whose reading of the clock is used, and so the uncertainty of every reading.
pub const MAX_ROUND_TRIP: Duration = Duration::from_secs(30);
/// Bounds the state while a clock keeps jumping. Further periods are not corrected.
const MAX_MISDATED: usize = 64;

/// What the controllers know about the database's clock.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClockState {
    /// Raised by each new verdict, so that controllers that see one step count it once.
    pub revision: i64,
    /// The latest reading.
    pub read_at: Timestamp,
    /// How far the clock is ahead. Negative if it is behind, and 0 if it is trusted.
    pub error: Millis,
    /// Recorded times that await their correction.
    pub misdated: Vec<Misdated>,
    /// The latest reading that the agents have confirmed.
    trusted_at: Timestamp,
    is_measured: bool,
    /// Whether most agents disagree with a clock that is in doubt.
    is_disputed: bool,
    /// The earliest time that the clock can have shown with this error.
    wrong_since: Timestamp,
}

/// Times that a wrong clock has recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Misdated {
    /// Times from `from` on, which have not come yet. They would delay work.
    Future { from: Timestamp },
    /// Times in this range, which are too early `by` so much. They would shorten retentions.
    Past { from: Timestamp, to: Timestamp, by: Millis },
}

/// One reading of the database's clock, and what it can be compared with.
#[derive(Debug, Clone, Copy)]
pub struct ClockObservation {
    pub now: Timestamp,
    /// Time since [`ClockState::read_at`], including suspension. `None` if the controller starts.
    pub elapsed: Option<Duration>,
    /// The result of [`skew`].
    pub skew: Option<Millis>,
    /// Whether the controller has not compared the clock with its agents' before. A disagreement
    /// that begins later, and without a step, is the agents' fault.
    pub is_first_vote: bool,
}

/// Returns how far `now` is ahead of the agents' clocks if most of them disagree, and otherwise 0.
/// Returns `None` without any.
pub fn skew(now: Timestamp, agents: impl Iterator<Item = Timestamp>) -> Option<Millis> {
    let mut skews: Vec<_> = agents.map(|time| significant(difference(now, time))).collect();
    skews.sort_unstable_by_key(|skew| skew.0.unsigned_abs());
    skews.get(skews.len().checked_sub(1)? / 2).copied()
}

impl ClockState {
    pub const fn is_in_doubt(&self) -> bool {
        self.error.0 != 0
    }

    /// Returns the true time at which the clock shows `reading`.
    pub const fn corrected(&self, reading: Timestamp) -> Timestamp {
        Timestamp::from_millis(reading.as_millis().saturating_sub(self.error.0))
    }

    /// Explains why nothing may be deleted because of its age.
    pub fn hold_reason(&self) -> Option<String> {
        if self.is_in_doubt() {
            let direction = if self.error.0 > 0 { "ahead" } else { "behind" };
            let seconds = Duration::from_millis(self.error.0.unsigned_abs()).as_secs();
            let amount = format_duration(Duration::from_mins((seconds + 30) / 60));
            return Some(format!(
                "the database's clock is {amount} {direction}, so deletions wait"
            ));
        }
        let has_past = self.misdated.iter().any(|times| matches!(times, Misdated::Past { .. }));
        has_past.then(|| "deletions wait while the times of a wrong clock are corrected".to_owned())
    }

    pub fn observe(&self, observation: ClockObservation) -> Self {
        let ClockObservation { now, skew, .. } = observation;
        let (error, is_measured) = self.judge(observation);
        let mut next = Self { read_at: now, error, is_measured, ..self.clone() };
        next.is_disputed = next.is_in_doubt() && skew.map_or(self.is_disputed, |skew| skew.0 != 0);
        if !next.is_in_doubt() && skew == Some(Millis(0)) {
            next.trusted_at = now;
        }

        let has_moved = next.is_in_doubt() != self.is_in_doubt()
            || significant(error.0.saturating_sub(self.error.0)).0 != 0;
        if has_moved {
            next.wrong_since = shifted(self.corrected(self.read_at), error) - MAX_ROUND_TRIP;
            let wrong_until = shifted(next.corrected(now), self.error) + MAX_ROUND_TRIP;
            if self.error.0 > 0 {
                next.add(Misdated::Future { from: self.wrong_since });
            } else if self.error.0 < 0 {
                let by = Millis(self.error.0.saturating_neg());
                next.add(Misdated::Past { from: self.wrong_since, to: wrong_until, by });
            }
        }
        if has_moved || (is_measured, next.is_disputed) != (self.is_measured, self.is_disputed) {
            next.revision += 1;
        }
        next
    }

    /// Returns the clock's error, and whether it is a measured one.
    fn judge(&self, observation: ClockObservation) -> (Millis, bool) {
        let ClockObservation { now, elapsed, skew, is_first_vote } = observation;
        match elapsed {
            Some(elapsed) if self.is_measured || !self.is_in_doubt() => {
                let step = significant(difference(now, self.read_at + elapsed));
                let error = significant(self.error.0.saturating_add(step.0));
                if error.0 != 0 || self.is_measured || !is_first_vote {
                    return (error, error.0 != 0);
                }
            }
            // All clocks jumped together, and nothing shows that they have returned.
            None if self.is_measured
                && (self.error.0 > 0 || now + TOLERANCE < self.trusted_at)
                && !self.is_disputed
                && now + TOLERANCE >= self.read_at =>
            {
                return (self.error, true);
            }
            _ => {}
        }
        let estimate = match skew {
            Some(skew) if skew.0 != 0 => skew,
            None if self.is_disputed => self.error,
            _ => significant(difference(now, self.trusted_at).min(0)),
        };
        (estimate, false)
    }

    /// Takes an admin's word that the clock is right.
    pub fn accept(&mut self, now: Timestamp) {
        if self.error.0 < 0 {
            self.add(Misdated::Future { from: now });
        }
        let misdated = std::mem::take(&mut self.misdated);
        let revision = self.revision + 1;
        *self = Self { revision, read_at: now, trusted_at: now, misdated, ..Self::default() };
    }

    /// Records that these times have been corrected.
    pub fn forget(&mut self, corrected: Misdated) {
        self.misdated.retain(|times| *times != corrected);
        self.revision += 1;
    }

    fn add(&mut self, times: Misdated) {
        if self.misdated.len() < MAX_MISDATED {
            self.misdated.push(times);
        }
    }
}

const fn difference(later: Timestamp, earlier: Timestamp) -> i64 {
    later.as_millis().saturating_sub(earlier.as_millis())
}

const fn shifted(time: Timestamp, by: Millis) -> Timestamp {
    Timestamp::from_millis(time.as_millis().saturating_add(by.0))
}

fn significant(millis: i64) -> Millis {
    Millis(if Duration::from_millis(millis.unsigned_abs()) > TOLERANCE { millis } else { 0 })
}

#[cfg(test)]
mod tests;
