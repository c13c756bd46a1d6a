//! Fleet events that operators are notified of immediately.

use crate::humanize::is_bidi_override;
use crate::{Timestamp, keyword_enum};
use serde::Serialize;

keyword_enum!(
    /// The kinds of event that a webhook can deliver.
    FleetEventKind, "event" {
        /// An evaluation returned new subjects.
        FindingOpened = "finding-opened",
        /// An evaluation stopped returning some subjects.
        FindingClosed = "finding-closed",
        /// A circuit breaker tripped or reset.
        CircuitBreaker = "breaker",
        /// A finding needs operator intervention.
        Stuck = "stuck",
        /// A draining fileserver is now empty and idle.
        DrainDone = "drain-done",
        /// A push committed. Sent from the outbox, and only to webhooks that list this kind.
        Push = "push",
    }
);

/// A fleet event, as delivered to webhooks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct FleetEvent {
    pub event: FleetEventKind,
    /// Event time by the database clock.
    pub at: Timestamp,
    /// Human-readable message, shown by chat services.
    pub text: String,
    /// The related goal, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub goal: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<i64>,
    /// The first few findings.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<EventFinding>,
    /// Name of the circuit breaker or fileserver.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Whether the circuit breaker is tripped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tripped: Option<bool>,
}

impl FleetEvent {
    /// Creates an event with no optional fields.
    pub fn new(event: FleetEventKind, at: Timestamp, text: &str) -> Self {
        Self {
            event,
            at,
            text: sanitize_for_chat(text),
            goal: None,
            count: None,
            findings: Vec::new(),
            name: None,
            tripped: None,
        }
    }
}

/// Maximum message length in characters. Names in a message can be long.
const MAX_MESSAGE_CHARS: usize = 1_000;

/// Neutralizes chat markup, because a repository may be named `<!channel>`.
fn sanitize_for_chat(text: &str) -> String {
    let neutralize = |ch: char| match ch {
        '<' => '‹',
        '>' => '›',
        '@' => '＠',
        '[' => '［',
        ']' => '］',
        '`' => '\'',
        ch if ch.is_control() || is_bidi_override(ch) => ' ',
        ch => ch,
    };
    text.chars().take(MAX_MESSAGE_CHARS).map(neutralize).collect()
}

/// Summary of a finding in an event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct EventFinding {
    pub id: i64,
    pub subject: String,
    pub repository: Option<String>,
    pub fileserver: Option<String>,
    /// The reason given by the goal.
    pub reason: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neutralizes_chat_mentions_and_links() {
        let text = "<!channel> @all [x](http://y)\n\u{1b}[31m";
        let event = FleetEvent::new(FleetEventKind::Stuck, Timestamp::EPOCH, text);
        assert_eq!(event.text, "‹!channel› ＠all ［x］(http://y)  ［31m");
        assert_eq!(
            FleetEvent::new(FleetEventKind::Stuck, Timestamp::EPOCH, &"x".repeat(1 << 20))
                .text
                .len(),
            MAX_MESSAGE_CHARS
        );
    }
}
