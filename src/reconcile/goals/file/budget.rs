//! The `budget` header, which limits what a goal may destroy without a confirmation.

use super::header_values::parse_integer;

/// Describes the syntax in error messages.
pub(super) const SYNTAX: &str = "a number of subjects per day, or none";

/// Small enough that an operator can undo a day's mistakes by hand.
const DEFAULT_PER_DAY: u64 = 10;

/// How many subjects a goal's destructive repair may affect in 24 hours, beyond the confirmed ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Budget {
    /// The goal has no `budget` header.
    #[default]
    Default,
    PerDay(u64),
    Unlimited,
}

impl Budget {
    /// Parses a header value. Returns `None` if it is invalid.
    pub fn parse(text: &str) -> Option<Self> {
        if text == "none" { Some(Self::Unlimited) } else { parse_integer(text).map(Self::PerDay) }
    }

    /// Whether the header declares that the goal is meant to destroy something later.
    pub const fn declares_destruction(self) -> bool {
        matches!(self, Self::PerDay(1..) | Self::Unlimited)
    }

    /// Returns `None` if there is no limit.
    pub const fn per_day(self) -> Option<u64> {
        match self {
            Self::Default => Some(DEFAULT_PER_DAY),
            Self::PerDay(subjects) => Some(subjects),
            Self::Unlimited => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::{Goal, SqlEngine};

    #[test]
    fn header_sets_the_daily_budget() {
        let per_day = |header: &str| {
            let text = format!("-- summary: X.\n{header}SELECT 1;");
            let goal = Goal::parse(Path::new("x.sql"), &text, SqlEngine::Sqlite);
            goal.map(|goal| goal.budget.per_day())
        };
        assert_eq!(per_day(""), Ok(Some(10)));
        assert_eq!(per_day("-- budget: 0\n"), Ok(Some(0)));
        assert_eq!(per_day("-- budget: 1,000\n"), Ok(Some(1_000)));
        assert_eq!(per_day("-- budget: none\n"), Ok(None));
        assert!(per_day("-- budget: -1\n").is_err());
        assert!(per_day("-- budget: 5%\n").is_err());
    }
}
