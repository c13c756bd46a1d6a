//! The `notify` step: one transaction that stores an event for each matching webhook and takes the
//! finding out of the backlog. Controllers deliver the events.

use super::{StepContext, StepResult};
use crate::outcome::StepOutcome;
use trued_db::webhook_events;
use trued_model::finding::Deferral;
use trued_model::goal::Severity;

pub(super) async fn run(step: StepContext<'_>) -> StepResult {
    let StepContext { worker, attempt, definitions, .. } = step;
    let severity =
        definitions.goals.get(&attempt.goal).map_or(Severity::Normal, |goal| goal.severity);
    let webhooks: Vec<String> = webhook_events::notifications::recipients(&worker.database)
        .await?
        .into_iter()
        .filter(|recipient| recipient.goal_filter.accepts(&attempt.goal, Some(severity)))
        .map(|recipient| recipient.webhook)
        .collect();
    if webhooks.is_empty() {
        return Err(StepOutcome::Unavailable(Deferral::NoWebhook.to_string()));
    }

    let message =
        if webhook_events::notifications::notify(&worker.database, attempt, severity, &webhooks)
            .await?
        {
            format!("notified {}", webhooks.join(", "))
        } else {
            "another repair has already sent the notification".to_owned()
        };
    Ok(StepOutcome::succeeded(message))
}
