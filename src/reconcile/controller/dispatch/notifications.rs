//! Keeps findings out of the queue while no webhook would get their notification. Attempts for them
//! would use up the limits that the findings of other goals need.

use std::time::Duration;

use trued_db::reconcile::findings::{self, DeferredFinding};
use trued_db::{Database, Result, webhook_events};
use trued_model::finding::{Deferral, Finding};
use trued_revisions::Definitions;

const RETRY_AFTER: Duration = Duration::from_secs(15);

/// Defers the findings whose notification no webhook accepts, and returns the others.
pub(super) async fn defer_unheard(
    db: &Database,
    definitions: &Definitions,
    selected: Vec<Finding>,
) -> Result<Vec<Finding>> {
    let notifies = |finding: &Finding| {
        let repair = finding.repair.as_deref().and_then(|name| definitions.repairs.get(name));
        repair.is_some_and(|repair| repair.step.only_reports())
    };
    if !selected.iter().any(notifies) {
        return Ok(selected);
    }

    let recipients = webhook_events::notifications::recipients(db).await?;
    let is_heard = |name: &str| {
        let severity = definitions.goals.get(name).map(|goal| goal.severity);
        recipients.iter().any(|recipient| recipient.goal_filter.accepts(name, severity))
    };
    let (unheard, others): (Vec<_>, Vec<_>) =
        selected.into_iter().partition(|finding| notifies(finding) && !is_heard(&finding.goal));
    if !unheard.is_empty() {
        let until = Some(db.now().await? + RETRY_AFTER);
        let deferred: Vec<_> = unheard
            .iter()
            .map(|finding| DeferredFinding { id: finding.id, deferral: Deferral::NoWebhook, until })
            .collect();
        findings::defer(db, &deferred).await?;
    }
    Ok(others)
}
