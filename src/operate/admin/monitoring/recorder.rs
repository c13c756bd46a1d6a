//! Samples the fleet's status into its history, and tells webhooks when health changes.

use super::status;
use crate::error::AdminError;
use crate::state::Admin;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;
use trued_api_types::{FleetStatus, GoalSummary, HealthCode, HealthLevel};
use trued_db::events::backlog_history::{self, Sample};
use trued_db::events::{self, Condition};
use trued_db::reconcile::leases;
use trued_db::report::{BacklogCounts, GoalBacklog};
use trued_db::topology::fileservers;
use trued_db::webhook_events::health;
use trued_model::event::EventKind;
use trued_model::goal::{GoalState, Severity};
use trued_model::humanize::format_count;
use trued_runtime::periodic::Ticker;

/// A sample takes about 40 statements, which is 4% of what an idle fleet sends in this time.
const INTERVAL: Duration = Duration::from_secs(20);
/// Controllers can differ, for example about Redis, and would contradict each other for ever.
const LEASE: &str = "history";

/// What the controller that holds the lease remembers between samples.
#[derive(Default)]
struct Recorder {
    /// The level at the last sample, if this controller took it.
    level: Option<HealthLevel>,
    /// When and why this controller first found the database down.
    database_outage: Option<(Instant, String)>,
}

/// Runs until `stop` is cancelled.
pub async fn run(admin: Admin, stop: CancellationToken) {
    let mut recorder = Recorder::default();
    let mut ticker = Ticker::delayed(&stop);
    while ticker.tick(INTERVAL).await {
        if let Some(Err(error)) = stop.run_until_cancelled(recorder.sample(&admin)).await {
            tracing::warn!(%error, "cannot record the fleet's history");
        }
    }
}

impl Recorder {
    async fn sample(&mut self, admin: &Admin) -> Result<(), AdminError> {
        let db = &admin.db;
        let previous_level = self.level.take();
        if db.health().is_down() {
            let problem = db.health().problem().unwrap_or_default();
            self.database_outage.get_or_insert((Instant::now(), problem));
            return Ok(());
        }
        if !leases::acquire(db, LEASE, &admin.component_id, 2 * INTERVAL).await? {
            self.database_outage = None;
            return Ok(());
        }
        let now = db.now().await?;
        if let Some((since, problem)) = &self.database_outage {
            let outage = Condition::new(HealthCode::DatabaseDown.as_str(), "raised", problem);
            events::record_ended(db, EventKind::Health, &outage, now - since.elapsed()).await?;
            self.database_outage = None;
        }

        let backlog = admin.snapshot.backlog(db).await?;
        let all = fileservers::active(db).await?;
        let status = status::assess(admin, &backlog, &all, None).await?;
        self.level = Some(status.health.level);
        // A new goal's first evaluation or a restart causes no event. Codes that keep changing must
        // not hide a level that lasts.
        if self.level == previous_level {
            record_health(admin, &status).await?;
        }
        let goals: Vec<_> = status.goals.iter().filter_map(goal_condition).collect();
        events::record(db, EventKind::Goal, &goals).await?;

        let bytes = backlog_history::bytes_of(db, &awaiting_copies(admin, &backlog)).await?;
        let sample = Sample::new(now, &backlog.goals, bytes, status.repositories.as_ref());
        let healing = status.goals.iter().filter(|goal| !goal.is_routine());
        let healing = healing.map(|goal| goal.name.clone()).collect();
        Ok(backlog_history::record(db, sample, healing).await?)
    }
}

async fn record_health(admin: &Admin, status: &FleetStatus) -> trued_db::Result<()> {
    let report = &status.health;
    let causes = report.details.iter().map(|cause| format!("{}: {}", cause.code, cause.message));
    let lines = [report.level.to_string()].into_iter().chain(causes);
    let text = lines.chain(status.causes_without_code()).collect::<Vec<_>>().join("; ");

    let raised = report.details.iter();
    let mut conditions: Vec<_> =
        raised.map(|cause| Condition::new(&cause.code, "raised", &cause.message)).collect();
    if report.level != HealthLevel::Ok {
        let causes = [report.codes.clone(), status.causes_without_code()].concat().join("; ");
        conditions.push(Condition::new(report.level.as_str(), "raised", &causes));
    }
    health::record(&admin.db, &conditions, report.level.as_str(), &report.codes, &text).await
}

/// Routine goals are unmet most of the time, and a goal is unknown until its first evaluation.
fn goal_condition(goal: &GoalSummary) -> Option<Condition> {
    let message = match goal.state {
        GoalState::Unknown => goal.error.clone()?,
        GoalState::Unmet if goal.severity != Some(Severity::Routine) => {
            format_count(goal.findings, "finding")
        }
        GoalState::Unmet | GoalState::Met | GoalState::Off => return None,
    };
    Some(Condition::new(&goal.name, goal.state.as_str(), &message))
}

fn awaiting_copies<'a>(admin: &Admin, backlog: &'a BacklogCounts) -> Vec<&'a GoalBacklog> {
    let definitions = admin.definitions.current();
    let copies = |entry: &&GoalBacklog| {
        definitions.repairs.get(&entry.repair).is_some_and(|repair| repair.step.transfers_data())
    };
    backlog.goals.iter().filter(copies).collect()
}
