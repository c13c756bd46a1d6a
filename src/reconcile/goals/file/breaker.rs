//! The circuit breaker threshold in a goal's header.

use trued_model::circuit_breaker::BreakerThreshold;
use trued_model::step::Step;

use crate::value::percentage;

/// Describes the accepted syntax in error messages.
pub(super) const SYNTAX: &str = "a count, a percentage such as 20%, both, or none";

/// Number of unexplained findings above which new repairs are blocked until an operator approves
/// them.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum BreakerSetting {
    /// Never blocks repairs.
    Never,
    /// Blocks repairs above the larger of the two limits.
    Above {
        /// Absolute number of findings.
        count: Option<u64>,
        /// Fraction of the population.
        share: Option<f64>,
    },
}

impl BreakerSetting {
    /// Default for a goal that has a repair.
    pub const DEFAULT: Self = Self::Above { count: Some(100), share: Some(0.2) };

    /// Parses `100`, `20%`, both, or `none`.
    pub fn parse(text: &str) -> Option<Self> {
        if text == "none" {
            return Some(Self::Never);
        }

        let mut count = None;
        let mut share = None;
        let parts = text.split(|c: char| c.is_whitespace() || c == ',');
        for part in parts.filter(|part| !part.is_empty() && *part != "and") {
            let fraction =
                part.strip_suffix('%').and_then(percentage).map(|percent| percent / 100.0);
            if share.is_none() && fraction.is_some() {
                share = fraction;
            } else if count.is_none() {
                count = Some(part.parse::<u64>().ok()?);
            } else {
                return None;
            }
        }
        (count.is_some() || share.is_some()).then_some(Self::Above { count, share })
    }

    /// Returns the limit for a goal whose repair performs `step`. The default does not apply to
    /// `set-replication`: raising a factor risks no data, and lowering has a budget. Nor does it
    /// apply to `notify`, which changes nothing and must not hide a large problem.
    pub fn limit_for(self, step: Option<Step>) -> Option<BreakerThreshold> {
        if step.is_some_and(|step| step.sets_factor() || step.only_reports())
            && self == Self::DEFAULT
        {
            return None;
        }
        self.limit()
    }

    /// Returns the limit, or `None` if the circuit breaker is disabled.
    pub const fn limit(self) -> Option<BreakerThreshold> {
        match self {
            Self::Never => None,
            Self::Above { count, share } => Some(BreakerThreshold { count, share }),
        }
    }
}
