//! The events that the history records, and those that webhooks get.

use crate::goal::Severity;
use crate::humanize::is_bidi_override;
use crate::id::RepositoryId;
use crate::{Timestamp, keyword_enum};
use serde::{Deserialize, Serialize};

keyword_enum!(
    /// What the subject of an event in the history is.
    EventKind, "kind of event" {
        Health = "health",
        Fileserver = "fileserver",
        Breaker = "breaker",
        Goal = "goal",
        Repair = "repair",
        /// Whatever an entry of the audit log has changed.
        Action = "action",
    }
);

keyword_enum!(
    /// The kinds of event that a webhook can deliver.
    FleetEventKind, "event" {
        /// An evaluation returned new subjects.
        FindingOpened = "finding-opened",
        /// An evaluation stopped returning some subjects.
        FindingClosed = "finding-closed",
        /// A circuit breaker tripped or reset.
        CircuitBreaker = "breaker",
        /// The level of health or its codes changed.
        Health = "health",
        /// A finding needs operator intervention.
        Stuck = "stuck",
        /// A draining fileserver is now empty and idle.
        DrainDone = "drain-done",
        /// A finding's repair is `notify`.
        Notification = "notification",
        /// A repository was created, imported, restored, forked or undeleted.
        RepositoryCreated = "repository-created",
        /// A push committed.
        Push = "push",
        /// A repository was removed.
        RepositoryRemoved = "repository-removed",
    }
);

keyword_enum!(
    /// The queues of one webhook. A flood in one never delays another.
    EventQueue, "queue" {
        /// In order for each repository.
        Repository = "repository",
        /// In any order.
        Notification = "notification",
        /// In order, one at a time.
        Fleet = "fleet",
    }
);

impl FleetEventKind {
    pub const fn queue(self) -> EventQueue {
        match self {
            Self::RepositoryCreated | Self::Push | Self::RepositoryRemoved => {
                EventQueue::Repository
            }
            Self::Notification => EventQueue::Notification,
            Self::FindingOpened
            | Self::FindingClosed
            | Self::CircuitBreaker
            | Self::Health
            | Self::Stuck
            | Self::DrainDone => EventQueue::Fleet,
        }
    }
}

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
    /// The goal's severity. Unknown once the goal is deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub severity: Option<Severity>,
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
    /// The new level of health, such as `HEALTH_WARN`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub level: Option<String>,
    /// All health codes that are now raised.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub codes: Option<Vec<String>>,
    /// The repository that was created or removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repository: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repository_id: Option<RepositoryId>,
}

impl FleetEvent {
    /// Creates an event with no optional fields.
    pub fn new(event: FleetEventKind, at: Timestamp, text: &str) -> Self {
        Self {
            event,
            at,
            text: sanitize_for_chat(text),
            goal: None,
            severity: None,
            count: None,
            findings: Vec::new(),
            name: None,
            tripped: None,
            level: None,
            codes: None,
            repository: None,
            repository_id: None,
        }
    }

    /// Names the event's repository or first finding.
    pub fn subject(&self) -> Option<String> {
        self.repository.clone().or_else(|| self.findings.first().map(EventFinding::display_name))
    }

    /// Creates the event that the `notify` step sends.
    pub fn notification(
        goal: &str,
        severity: Severity,
        finding: EventFinding,
        at: Timestamp,
    ) -> Self {
        let subject = finding.display_name();
        let text = match &finding.reason {
            Some(reason) => format!("goal {goal}: {subject}: {reason}"),
            None => format!("goal {goal}: {subject}"),
        };
        Self {
            goal: Some(goal.to_owned()),
            severity: Some(severity.level()),
            count: Some(1),
            findings: vec![finding],
            ..Self::new(FleetEventKind::Notification, at, &text)
        }
    }
}

/// Selects the goals whose events a webhook receives.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GoalFilter {
    /// Empty means every goal.
    pub goals: Vec<GoalPattern>,
    pub min_severity: Severity,
}

impl GoalFilter {
    /// An unknown severity passes, because a needless event does less harm than a missing one.
    pub fn accepts(&self, goal: &str, severity: Option<Severity>) -> bool {
        (self.goals.is_empty() || self.goals.iter().any(|pattern| pattern.matches(goal)))
            && severity
                .is_none_or(|severity| severity.level() >= self.min_severity.min(Severity::High))
    }
}

/// A goal's name, or a prefix followed by `*`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GoalPattern(String);

impl GoalPattern {
    fn matches(&self, goal: &str) -> bool {
        self.0.strip_suffix('*').map_or(self.0 == goal, |prefix| goal.starts_with(prefix))
    }
}

impl std::str::FromStr for GoalPattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let prefix = text.strip_suffix('*').unwrap_or(text);
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        if text.is_empty() || !prefix.bytes().all(is_allowed) {
            return Err(format!("{text:?} is not a goal's name, or a prefix followed by *"));
        }
        Ok(Self(text.to_owned()))
    }
}

impl std::fmt::Display for GoalPattern {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, sqlx_macros::FromRow)]
pub struct EventFinding {
    pub id: i64,
    pub subject: String,
    pub repository: Option<String>,
    pub fileserver: Option<String>,
    /// The reason given by the goal.
    pub reason: Option<String>,
}

impl EventFinding {
    /// Describes the subject by repository and fileserver name, where available.
    pub fn display_name(&self) -> String {
        match (&self.repository, &self.fileserver) {
            (Some(repository), Some(fileserver)) => format!("{repository} on {fileserver}"),
            (Some(name), None) | (None, Some(name)) => name.clone(),
            (None, None) => self.subject.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_requires_a_matching_name_and_severity() {
        let goals = ["small", "team-*"].map(|text| text.parse().unwrap()).to_vec();
        let filter = GoalFilter { goals, min_severity: Severity::Normal };
        assert!(filter.accepts("small", Some(Severity::Normal)));
        assert!(filter.accepts("team-a", Some(Severity::High)));
        assert!(filter.accepts("team-a", Some(Severity::Routine)));
        assert!(filter.accepts("team-a", None));
        assert!(!filter.accepts("smaller", Some(Severity::High)));
        assert!(!filter.accepts("small", Some(Severity::Low)));
        for invalid in ["", "*-a", "a**", "a b"] {
            assert!(invalid.parse::<GoalPattern>().is_err(), "{invalid}");
        }
    }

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
