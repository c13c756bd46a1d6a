//! How a request ended, as metrics and the request tally count it.

use trued_model::refusal::{Refusal, RefusalKind};

/// The outcome of a read, or of a write that the router rejected before it became a push.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestOutcome {
    Served,
    /// The client made an error or lacks access.
    Refused,
    /// A limit on load was reached.
    Overloaded,
    /// Something failed before the response started, through no fault of the client.
    Unavailable,
    /// The transfer of the response failed.
    Broken,
    /// The client disconnected, or did not complete its request.
    Abandoned,
    /// A write may or may not have been committed.
    Unknown,
}

impl RequestOutcome {
    /// Returns the value of the `outcome` label.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Served => "served",
            Self::Refused => "refused",
            Self::Overloaded => "overloaded",
            Self::Unavailable => "unavailable",
            Self::Broken => "broken",
            Self::Abandoned => "abandoned",
            Self::Unknown => "unknown",
        }
    }

    /// Must agree with [`Refusal::outcome`], by which pushes count their own refusals.
    pub(crate) const fn of_refusal(refusal: &Refusal) -> Self {
        match refusal.kind {
            RefusalKind::Overloaded => Self::Overloaded,
            RefusalKind::Unavailable => Self::Unavailable,
            RefusalKind::Unknown => Self::Unknown,
            _ => Self::Refused,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_has_the_label_that_a_push_gives_it() {
        use RefusalKind::{Held, Invalid, Overloaded, Unavailable, Unknown};
        for kind in [Held, Invalid, Overloaded, Unavailable, Unknown] {
            let refusal = Refusal::new(kind, "reason");
            assert_eq!(RequestOutcome::of_refusal(&refusal).as_str(), refusal.outcome());
        }
    }
}
