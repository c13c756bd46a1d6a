//! Records changes of findings, circuit breakers and evacuations, for the history and for webhooks
//! in one transaction. Findings that change together share one event, however many they are.

use trued_model::Timestamp;
use trued_model::circuit_breaker::START;
use trued_model::event::{EventFinding, EventKind, FleetEvent, FleetEventKind};
use trued_model::humanize::format_count;
use trued_model::id::{EvaluationId, FileserverId};

use super::{Audience, insert};
use crate::Result;
use crate::engine::transaction::Tx;
use crate::engine::values::Ids;
use crate::events::{self, Condition};

/// Maximum number of findings that an event lists.
const MAX_LISTED: i64 = 20;
/// Number of newest findings searched for those that an evaluation opened.
const RECENT_FINDINGS: i64 = 5_000;

/// What the transaction did to findings of one goal.
#[derive(Clone, Copy)]
pub(crate) enum FindingChange<'a> {
    Opened { count: i64, by: EvaluationId },
    Closed { count: i64, at: Timestamp },
    Stuck(&'a Ids),
}

impl FindingChange<'_> {
    const fn kind(self) -> FleetEventKind {
        match self {
            Self::Opened { .. } => FleetEventKind::FindingOpened,
            Self::Closed { .. } => FleetEventKind::FindingClosed,
            Self::Stuck(_) => FleetEventKind::Stuck,
        }
    }

    fn count(self) -> i64 {
        match self {
            Self::Opened { count, .. } | Self::Closed { count, .. } => count,
            Self::Stuck(ids) => i64::try_from(ids.0.len()).unwrap_or(i64::MAX),
        }
    }

    fn describe(self, goal: &str, first: Option<&EventFinding>) -> String {
        let count = format_count(self.count().unsigned_abs(), "finding");
        let outcome = match self {
            Self::Opened { .. } => "opened",
            Self::Closed { .. } => "closed",
            Self::Stuck(_) => "stuck until an operator acts",
        };
        let example = first.map(|finding| format!(", including {}", finding.display_name()));
        format!("goal {goal}: {count} {outcome}{}", example.unwrap_or_default())
    }

    async fn first_findings(self, tx: &mut Tx, goal: &str) -> Result<Vec<EventFinding>> {
        let query = match self {
            Self::Opened { by, .. } => tx.query(OPENED).bind(goal).bind(by).bind(RECENT_FINDINGS),
            Self::Closed { at, .. } => tx.query(CLOSED).bind(goal).bind(at),
            Self::Stuck(ids) => tx.query(STUCK).bind(ids),
        };
        query.bind(self.count().min(MAX_LISTED)).fetch_all().await
    }
}

const OPENED: &str = r"/* webhook_events::opened */
    SELECT n.id, n.subject, COALESCE(r.removed_name, r.name) AS repository,
           f.name AS fileserver, n.reason
      FROM (SELECT id, goal, subject, repository_id, fileserver_id, reason, opened_evaluation
              FROM findings
             ORDER BY id DESC
             LIMIT $3) AS n
      LEFT JOIN repositories r ON r.id = n.repository_id
      LEFT JOIN fileservers f ON f.id = n.fileserver_id
     WHERE n.goal = $1 AND n.opened_evaluation = $2
     ORDER BY n.id
     LIMIT $4";

const CLOSED: &str = r"/* webhook_events::closed */
    SELECT h.id, h.subject, COALESCE(r.removed_name, r.name) AS repository,
           f.name AS fileserver, h.reason
      FROM (SELECT id, subject, repository_id, fileserver_id, reason
              FROM finding_history
             WHERE goal = $1 AND closed_at >= $2
             ORDER BY closed_at
             LIMIT $3) AS h
      LEFT JOIN repositories r ON r.id = h.repository_id
      LEFT JOIN fileservers f ON f.id = h.fileserver_id
     ORDER BY h.id";

const STUCK: &str = r"/* webhook_events::stuck */
    SELECT n.id, n.subject, COALESCE(r.removed_name, r.name) AS repository,
           f.name AS fileserver, n.reason
      FROM findings n
      LEFT JOIN repositories r ON r.id = n.repository_id
      LEFT JOIN fileservers f ON f.id = n.fileserver_id
     WHERE n.id {IN $1}
     ORDER BY n.id
     LIMIT $2";

/// Adds one event, unless no finding changed.
pub(crate) async fn add_findings(tx: &mut Tx, goal: &str, change: FindingChange<'_>) -> Result<()> {
    if change.count() == 0 {
        return Ok(());
    }
    if let FindingChange::Stuck(_) = change {
        let stuck = Condition::new(goal, "stuck", &format_count(change.count(), "finding"));
        events::add(tx, EventKind::Goal, &stuck, None).await?;
    }
    let Some(audience) = Audience::of(tx, change.kind(), Some(goal)).await? else { return Ok(()) };
    let findings = change.first_findings(tx, goal).await?;
    let text = change.describe(goal, findings.first());
    let event = FleetEvent {
        goal: Some(goal.to_owned()),
        severity: audience.severity,
        count: Some(change.count()),
        findings,
        ..FleetEvent::new(change.kind(), audience.now, &text)
    };
    insert(tx, &audience.webhooks, event).await
}

/// Adds an event for a breaker that `cause` tripped, or that is no longer tripped.
pub(crate) async fn add_breaker(tx: &mut Tx, name: &str, cause: Option<&str>) -> Result<()> {
    // It trips at every start of a controller.
    if name == START {
        return Ok(());
    }
    let tripped = Condition::new(name, "tripped", cause.unwrap_or_default());
    match cause {
        Some(_) => events::begin(tx, EventKind::Breaker, &tripped).await?,
        None => events::end(tx, EventKind::Breaker, &tripped).await?,
    }
    let kind = FleetEventKind::CircuitBreaker;
    let Some(audience) = Audience::of(tx, kind, None).await? else { return Ok(()) };
    let text = match cause {
        Some(cause) => format!("circuit breaker {name} tripped: {cause}"),
        None => format!("circuit breaker {name} reset"),
    };
    let event = FleetEvent {
        name: Some(name.to_owned()),
        tripped: Some(cause.is_some()),
        ..FleetEvent::new(kind, audience.now, &text)
    };
    insert(tx, &audience.webhooks, event).await
}

/// Adds an event for the end of the fileserver's evacuation, unless it has had one.
pub(crate) async fn add_drain_done(tx: &mut Tx, id: FileserverId) -> Result<()> {
    let drain: Option<(String, Option<Timestamp>)> = tx
        .query(
            r"/* webhook_events::mark_drain_done */
              UPDATE fileservers
                 SET drain_reported = drain_since
               WHERE id = $1
                 AND intent = 'evacuate'
                 AND drain_reported IS DISTINCT FROM drain_since
              RETURNING name, drain_since",
        )
        .bind(id)
        .fetch_optional()
        .await?;
    let Some((name, since)) = drain else { return Ok(()) };
    events::add(tx, EventKind::Fileserver, &Condition::new(&name, "drained", ""), since).await?;
    let kind = FleetEventKind::DrainDone;
    let Some(audience) = Audience::of(tx, kind, None).await? else { return Ok(()) };
    let text = format!("fileserver {name} is empty and idle");
    let event = FleetEvent { name: Some(name), ..FleetEvent::new(kind, audience.now, &text) };
    insert(tx, &audience.webhooks, event).await
}
