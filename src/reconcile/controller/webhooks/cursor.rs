//! Detects new events since the last poll, using only small tables and index lookups.

use std::collections::{BTreeMap, BTreeSet};

use trued_db::events::{self, EvaluationChange};
use trued_db::report::tally;
use trued_db::{Database, Result, circuit_breakers, drains};
use trued_model::Timestamp;
use trued_model::circuit_breaker::START;
use trued_model::event::{EventFinding, FleetEvent, FleetEventKind};
use trued_model::humanize::format_count;

/// Maximum evaluations per poll.
const MAX_EVALUATIONS: i64 = 200;
/// Maximum findings listed in one event.
const MAX_LISTED_FINDINGS: i64 = 20;
/// Number of earlier evaluations to reread, because they can finish out of ID order.
const REREAD_WINDOW: i64 = 200;
/// Maximum stuck findings tracked.
const MAX_STUCK: i64 = 1_000;

/// State as of the last poll.
#[derive(Debug, Default, Clone)]
pub struct EventCursor {
    /// Highest evaluation ID seen.
    evaluation: i64,
    /// Recent evaluation IDs that were already reported.
    reported: BTreeSet<i64>,
    stuck: BTreeSet<i64>,
    /// Names of the tripped circuit breakers.
    tripped: BTreeSet<String>,
    /// Draining fileservers, and whether each is empty.
    drains: BTreeMap<String, bool>,
}

impl EventCursor {
    /// Creates a cursor at the current state. Earlier events are not reported.
    pub async fn at_current(db: &Database) -> Result<Self> {
        let evaluation = tally::last_evaluation_id(db).await?;
        let mut cursor = Self { evaluation, ..Self::default() };
        let before = events::changes(db, evaluation - REREAD_WINDOW, REREAD_WINDOW).await?;
        cursor.reported = before.into_iter().map(|change| change.id).collect();
        // This records the current state. Its events are discarded, because they are not new.
        cursor.state_changes(db).await?;
        Ok(cursor)
    }

    /// Returns the events since the last poll, in order. On an error the cursor is unchanged, so
    /// the next poll reports them all.
    pub async fn new_events(&mut self, db: &Database) -> Result<Vec<FleetEvent>> {
        let mut cursor = self.clone();
        let mut events = cursor.evaluation_events(db).await?;
        events.extend(cursor.state_changes(db).await?);
        events.sort_by_key(|event| event.at);
        *self = cursor;
        Ok(events)
    }

    async fn evaluation_events(&mut self, db: &Database) -> Result<Vec<FleetEvent>> {
        let last = tally::last_evaluation_id(db).await?;
        // A database that was rolled back issues the IDs above `last` again.
        if last < self.evaluation {
            self.evaluation = last;
            let known = events::changes(db, last - REREAD_WINDOW, REREAD_WINDOW).await?;
            self.reported = known.into_iter().map(|change| change.id).collect();
        }

        let mut events = Vec::new();
        let after = self.evaluation - REREAD_WINDOW;
        for change in events::changes(db, after, MAX_EVALUATIONS + REREAD_WINDOW).await? {
            if !self.reported.insert(change.id) {
                continue;
            }
            if change.opened > 0 {
                let findings = events::opened(db, &change, MAX_LISTED_FINDINGS).await?;
                events.push(finding_event(
                    &change,
                    FleetEventKind::FindingOpened,
                    change.opened,
                    findings,
                ));
            }
            if change.closed > 0 {
                let findings = events::closed(db, &change, MAX_LISTED_FINDINGS).await?;
                events.push(finding_event(
                    &change,
                    FleetEventKind::FindingClosed,
                    change.closed,
                    findings,
                ));
            }
            self.evaluation = self.evaluation.max(change.id);
        }

        // Also skip evaluations that changed nothing, unless this poll hit its limit.
        if i64::try_from(events.len()).is_ok_and(|count| count < MAX_EVALUATIONS) {
            self.evaluation = self.evaluation.max(last);
        }
        self.reported = self.reported.split_off(&(self.evaluation - REREAD_WINDOW));
        Ok(events)
    }

    /// Returns events for newly stuck findings, circuit breaker transitions and finished drains.
    async fn state_changes(&mut self, db: &Database) -> Result<Vec<FleetEvent>> {
        let now = db.now().await?;
        let mut events = self.stuck_events(db, now).await?;
        events.extend(self.breaker_events(db, now).await?);
        events.extend(self.drain_events(db, now).await?);
        Ok(events)
    }

    async fn stuck_events(&mut self, db: &Database, now: Timestamp) -> Result<Vec<FleetEvent>> {
        let mut events = Vec::new();
        let stuck = events::stuck(db, MAX_STUCK).await?;
        for (goal, finding) in &stuck {
            if self.stuck.contains(&finding.id) {
                continue;
            }
            let text = format!(
                "{} is stuck and needs an operator: the repair for {goal} is ineffective",
                finding.display_name()
            );
            events.push(FleetEvent {
                goal: Some(goal.clone()),
                count: Some(1),
                findings: vec![finding.clone()],
                ..FleetEvent::new(FleetEventKind::Stuck, now, &text)
            });
        }
        self.stuck = stuck.iter().map(|(_, finding)| finding.id).collect();
        Ok(events)
    }

    async fn breaker_events(&mut self, db: &Database, now: Timestamp) -> Result<Vec<FleetEvent>> {
        let mut breakers = circuit_breakers::all(db).await?;
        // The startup breaker trips at every controller start and is not an event.
        breakers.retain(|breaker| breaker.tripped && breaker.name != START);
        let event = |name: &str, text: String| FleetEvent {
            name: Some(name.to_owned()),
            ..FleetEvent::new(FleetEventKind::CircuitBreaker, now, &text)
        };
        let mut events = Vec::new();
        for breaker in breakers.iter().filter(|breaker| !self.tripped.contains(&breaker.name)) {
            let text = format!("circuit breaker {} tripped: {}", breaker.name, breaker.reason);
            events.push(FleetEvent { tripped: Some(true), ..event(&breaker.name, text) });
        }
        let tripped: BTreeSet<String> = breakers.into_iter().map(|breaker| breaker.name).collect();
        for name in self.tripped.difference(&tripped) {
            let text = format!("circuit breaker {name} reset");
            events.push(FleetEvent { tripped: Some(false), ..event(name, text) });
        }
        self.tripped = tripped;
        Ok(events)
    }

    async fn drain_events(&mut self, db: &Database, now: Timestamp) -> Result<Vec<FleetEvent>> {
        let mut events = Vec::new();
        let mut empty = BTreeMap::new();
        for drain in drains::all(db).await? {
            let done = drain.is_done(drain.left);
            if done && self.drains.get(&drain.name) != Some(&true) {
                let text = format!("fileserver {} is empty and idle", drain.name);
                events.push(FleetEvent {
                    name: Some(drain.name.clone()),
                    ..FleetEvent::new(FleetEventKind::DrainDone, now, &text)
                });
            }
            empty.insert(drain.name, done);
        }
        self.drains = empty;
        Ok(events)
    }
}

fn finding_event(
    change: &EvaluationChange,
    kind: FleetEventKind,
    count: i64,
    findings: Vec<EventFinding>,
) -> FleetEvent {
    let goal = &change.goal;
    let count_text = format_count(count.unsigned_abs(), "finding");
    let first = findings
        .first()
        .map_or_else(String::new, |finding| format!(", including {}", finding.display_name()));
    let text = match kind {
        FleetEventKind::FindingOpened => format!("goal {goal}: {count_text} opened{first}"),
        _ => format!("goal {goal}: {count_text} closed{first}"),
    };
    let goal = Some(goal.clone());
    let count = Some(count);
    FleetEvent { goal, count, findings, ..FleetEvent::new(kind, change.started_at, &text) }
}
