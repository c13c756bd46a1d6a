//! Sends changes of health to webhooks. The outbox is in the database, so only Prometheus can
//! report the loss of that.

use super::status;
use crate::error::AdminError;
use crate::state::Admin;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use trued_api_types::HealthReport;
use trued_db::reconcile::leases;
use trued_db::topology::fileservers;
use trued_db::webhook_events::health;
use trued_runtime::periodic::Ticker;

/// A check takes about 30 statements, which is 3% of what an idle fleet sends in this time.
const INTERVAL: Duration = Duration::from_secs(20);
/// Controllers can differ, for example about Redis, and would contradict each other for ever.
const LEASE: &str = "health-events";

/// Runs until `stop` is cancelled.
pub async fn run(admin: Admin, stop: CancellationToken) {
    let mut previous = None;
    let mut ticker = Ticker::delayed(&stop);
    while ticker.tick(INTERVAL).await {
        let checked = stop.run_until_cancelled(check(&admin, previous.take())).await;
        match checked {
            Some(Ok(report)) => previous = report,
            Some(Err(error)) => tracing::debug!(%error, "cannot announce the fleet's health"),
            None => {}
        }
    }
}

/// Announces what two checks in a row have seen, so that a new goal's first evaluation or a restart
/// causes no event. Returns the report, unless this controller has nothing to announce it to.
async fn check(
    admin: &Admin,
    previous: Option<HealthReport>,
) -> Result<Option<HealthReport>, AdminError> {
    let db = &admin.db;
    if !health::has_subscribers(db).await?
        || !leases::acquire(db, LEASE, &admin.component_id, 2 * INTERVAL).await?
    {
        return Ok(None);
    }
    let backlog = admin.snapshot.backlog(db).await?;
    let all = fileservers::active(db).await?;
    let status = status::assess(admin, &backlog, &all, None).await?;
    let report = status.health.clone();
    // Codes that keep changing must not hide a level that lasts.
    if previous.is_some_and(|previous| previous.level == report.level) {
        let causes =
            report.details.iter().map(|cause| format!("{}: {}", cause.code, cause.message));
        let lines = [report.level.to_string()].into_iter().chain(causes);
        let text = lines.chain(status.causes_without_code()).collect::<Vec<_>>().join("; ");
        health::announce(db, report.level.as_str(), &report.codes, &text).await?;
    }
    Ok(Some(report))
}
