//! The overview page: health and its causes first, then the fleet's totals, trends and events.

use super::causes::{self, Named, Segment};
use super::chart::{Chart, ChartParams, requests, usage};
use super::components::{RoleSummary, roles};
use super::events::EventLines;
use super::filters;
use super::layout::{PageLayout, PageResult, page};
use crate::auth::UiUser;
use crate::error::ApiError;
use askama::Template;
use axum::extract::{Query, State};
use std::cmp::Reverse;
use std::fmt::Write as _;
use std::time::Duration;
use trued_admin::Admin;
use trued_admin::fleet::fileservers;
use trued_admin::monitoring::status;
use trued_admin::monitoring::trends;
use trued_admin::reconciliation::backlog;
use trued_api_types::Period;
use trued_api_types::{
    BacklogForecast, BacklogQuery, BacklogSummary, FileserverDetails, FileserverSummary,
    FleetStatus, GoalForecast, GoalSummary, HealthCode, HealthLevel,
};
use trued_db::report::rows::{BacklogRow, RepositoryCounts};
use trued_model::finding::FindingState;
use trued_model::fleet::{Availability, Health};
use trued_model::goal::GoalState;
use trued_model::humanize::{format_count, format_duration, format_number};

/// Maximum number of findings shown. The backlog page lists all of them.
const MAX_FINDINGS_SHOWN: i64 = 5;
/// Maximum number of fileservers shown.
const MAX_FILESERVERS_SHOWN: usize = 8;

#[derive(Template)]
#[template(path = "overview.html")]
struct OverviewPage {
    layout: PageLayout,
    headline: Headline,
    period: Period,
    /// `None` while the database is down, when only the health is known.
    dashboard: Option<Dashboard>,
    status: FleetStatus,
}

/// The data below the health section that the status does not contain.
struct Dashboard {
    charts: [Chart; 4],
    events: EventLines,
    urgent: Vec<BacklogRow>,
    fileservers: Vec<FileserverDetails>,
}

/// The status banner at the top of the page.
#[derive(Debug, PartialEq, Eq)]
struct Headline {
    tone: &'static str,
    sign: &'static str,
    title: &'static str,
    subtitle: String,
}

/// One part of a total.
struct Part {
    label: &'static str,
    /// The CSS class of its segment.
    tone: &'static str,
    count: i64,
}

/// A [`Part`] with its segment of a bar, in thousandths of the width.
#[derive(Debug, PartialEq, Eq)]
struct Share {
    label: &'static str,
    tone: &'static str,
    count: i64,
    from: i64,
    width: i64,
}

/// `GET /?period=`
pub async fn show(
    State(admin): State<Admin>,
    user: UiUser,
    Query(charts): Query<ChartParams>,
) -> PageResult {
    let period = charts.period();
    let mut status = status::read(&admin).await?;
    status.health.details.sort_by_key(|cause| !cause.is_error);
    let is_database_down = status.health.raises(HealthCode::DatabaseDown);
    let dashboard =
        if is_database_down { None } else { Some(load_dashboard(&admin, &status, period).await?) };

    let layout = PageLayout::new("/", &user);
    page(&OverviewPage { layout, headline: headline(&status), period, dashboard, status })
}

async fn load_dashboard(
    admin: &Admin,
    status: &FleetStatus,
    period: Period,
) -> Result<Dashboard, ApiError> {
    let trends = trends::read(admin, period).await?;
    let urgent = if status.backlog.total > 0 {
        let query = BacklogQuery { limit: Some(MAX_FINDINGS_SHOWN), ..BacklogQuery::default() };
        backlog::list(admin, query).await?.findings
    } else {
        Vec::new()
    };
    let charts = [
        requests::rate(&trends),
        requests::errors(&trends),
        requests::latency(&trends),
        usage::backlog(&trends.backlog),
    ];
    let fileservers = fileservers::all(admin).await?;
    let events = EventLines::new(admin, trends.now, trends.events);
    Ok(Dashboard { charts, events, urgent, fileservers })
}

impl OverviewPage {
    fn roles(&self) -> Vec<RoleSummary<'_>> {
        roles(&self.status.roles)
    }

    /// Splits the message of a health code, or else one about goals, at the names that have pages.
    fn linked(&self, message: &str, code: Option<&str>) -> Vec<Segment> {
        let of_code = |code| causes::place_of(code).map_or(Named::Others, |place| place.named);
        let servers = self.dashboard.iter().flat_map(|dashboard| &dashboard.fileservers);
        let (prefix, names) = match code.map_or(Named::Goals, of_code) {
            Named::Fileservers => {
                ("/fileservers/", servers.map(|server| &*server.row.name).collect())
            }
            Named::Goals => ("/goals/", self.status.goals.iter().map(|goal| &*goal.name).collect()),
            Named::Others => ("", Vec::new()),
        };
        causes::link_names(message, prefix, &names)
    }

    fn forecast(&self) -> Option<BacklogForecast> {
        BacklogForecast::of(&self.status)
    }

    /// Returns the goals that are not met or need attention, each with its time remaining.
    fn notable_goals(&self) -> Vec<(&GoalSummary, String)> {
        let mut goals: Vec<_> = self.status.goals.iter().filter(|goal| goal.is_notable()).collect();
        goals.sort_by_key(|goal| goal.group);
        goals.into_iter().map(|goal| (goal, format_eta(goal, &self.status.forecasts))).collect()
    }

    /// Returns some fileservers, unresponsive ones first and then the fullest. Each has its
    /// utilization in percent.
    fn notable_fileservers(&self) -> Vec<(&FileserverSummary, i64)> {
        let servers = self.dashboard.iter().flat_map(|dashboard| &dashboard.fileservers);
        let mut all: Vec<_> = servers.map(|server| (&server.row, server.utilization())).collect();
        all.sort_by_key(|(row, used)| (row.health == Health::Online, Reverse(*used)));
        all.truncate(MAX_FILESERVERS_SHOWN);
        all
    }
}

fn headline(status: &FleetStatus) -> Headline {
    let subtitle = subtitle(status);
    match status.health.level {
        HealthLevel::Ok => Headline { tone: "good", sign: "✓", title: "Healthy", subtitle },
        HealthLevel::Error => {
            Headline { tone: "bad", sign: "✕", title: "Action required", subtitle }
        }
        HealthLevel::Warning => {
            Headline { tone: "warn", sign: "!", title: "Attention needed", subtitle }
        }
    }
}

/// Says how many goals are met. May be empty.
fn describe_goals(status: &FleetStatus) -> String {
    let (routine, unmet): (Vec<_>, Vec<_>) = status
        .goals
        .iter()
        .filter(|goal| !goal.state.is_settled())
        .partition(|goal| goal.is_routine() && goal.state == GoalState::Unmet);
    let off = status.goals.iter().filter(|goal| goal.state == GoalState::Off).count();
    match (unmet.len(), status.goals.len()) {
        // A met goal is no reassurance beside a problem, such as an outage in its grace period.
        (0, all) if all == 0 || !status.health.codes.is_empty() => String::new(),
        (0, _) if !routine.is_empty() => "Only routine work is due.".to_owned(),
        (0, all) if off > 0 => format!("{} met, {off} off.", format_count(all - off, "goal")),
        (0, all) => format!("All {} are met.", format_count(all, "goal")),
        (unmet, all) => {
            let verb = if unmet == 1 { "is" } else { "are" };
            format!("{unmet} of {} {verb} unmet or unknown.", format_count(all, "goal"))
        }
    }
}

fn subtitle(status: &FleetStatus) -> String {
    let backlog = &status.backlog;
    let mut subtitle = describe_goals(status);

    if backlog.total > backlog.routine {
        let open = format_number(backlog.total);
        let running = format_number(backlog.running);
        let _ = match BacklogForecast::of(status).and_then(|forecast| forecast.seconds) {
            Some(seconds) => {
                let eta = format_duration(Duration::from_secs(seconds.unsigned_abs()));
                write!(subtitle, " {open} to repair, {running} running; about {eta} remaining.")
            }
            None => write!(subtitle, " {open} to repair, {running} running; no estimate yet."),
        };
    } else if status.traffic.pushes > 0 {
        // The status counts requests at fileservers, which would contradict the charts.
        let pushes = format_count(status.traffic.per_minute(status.traffic.pushes), "push");
        let _ = write!(subtitle, " Serving {pushes} a minute.");
    }

    if backlog.stuck > 0 {
        let need = if backlog.stuck == 1 { "needs" } else { "need" };
        let _ = write!(
            subtitle,
            " {} {need} manual intervention.",
            format_count(backlog.stuck, "finding")
        );
    }
    subtitle
}

/// Formats the estimated time until a goal's findings are closed.
fn format_eta(goal: &GoalSummary, forecasts: &[GoalForecast]) -> String {
    let Some(forecast) = forecasts.iter().find(|forecast| forecast.goal == goal.name) else {
        return String::new();
    };
    if let Some(cause) = &forecast.blocked {
        return format!("blocked: {cause}");
    }
    let bottleneck = forecast
        .bottleneck
        .as_ref()
        .map_or_else(String::new, |limit| format!("; bottleneck: {limit}"));
    match forecast.seconds {
        Some(seconds) => {
            format!("~{}{bottleneck}", format_duration(Duration::from_secs(seconds.unsigned_abs())))
        }
        None => format!("no estimate{bottleneck}"),
    }
}

fn backlog_shares(backlog: &BacklogSummary) -> Vec<Share> {
    let part = |state: FindingState, tone, count| Part { label: state.as_str(), tone, count };
    let mut all = shares(&[
        part(FindingState::Running, "busy", backlog.running),
        part(FindingState::Ready, "ready", backlog.ready),
        part(FindingState::Waiting, "plain", backlog.waiting),
        part(FindingState::Blocked, "warn", backlog.held),
        part(FindingState::Stuck, "bad", backlog.stuck),
    ]);
    all.retain(|share| share.count > 0);
    all
}

fn repository_shares(counts: &RepositoryCounts) -> Vec<Share> {
    let part = |availability: Availability, tone| Part {
        label: availability.as_str(),
        tone,
        count: counts.of(availability),
    };
    shares(&[
        part(Availability::Healthy, "good"),
        part(Availability::Degraded, "warn"),
        part(Availability::ReadOnly, "severe"),
        part(Availability::Unavailable, "bad"),
    ])
}

/// Divides a bar among parts. Every part that is not empty gets a visible width.
fn shares(parts: &[Part]) -> Vec<Share> {
    const BAR_WIDTH: i64 = 1_000;
    const MIN_WIDTH: i64 = 20;
    let total: i64 = parts.iter().map(|part| part.count).sum();
    let reserved: i64 = parts.iter().filter(|part| part.count > 0).map(|_| MIN_WIDTH).sum();

    let mut shares = Vec::new();
    let mut from = 0;
    for &Part { label, tone, count } in parts {
        let width = if count > 0 { MIN_WIDTH + count * (BAR_WIDTH - reserved) / total } else { 0 };
        shares.push(Share { label, tone, count, from, width });
        from += width;
    }
    shares
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_stuck_finding_is_visible_in_bar() {
        let part = |label, count| Part { label, tone: "", count };
        let all = shares(&[part("running", 350_000), part("held", 0), part("stuck", 1)]);
        let segments: Vec<_> = all.iter().map(|share| (share.from, share.width)).collect();
        assert_eq!(segments, [(0, 979), (979, 0), (979, 20)]);
        assert_eq!(shares(&[part("running", 0)])[0].width, 0);
    }

    #[test]
    fn forecast_names_bottleneck() {
        let goal = GoalSummary {
            group: trued_api_types::GoalGroup::Own,
            no_subjects: false,
            warns: true,
            slowed_to_ms: None,
            name: "replicas-suffice".into(),
            state: GoalState::Unmet,
            findings: 3,
            is_lower_bound: false,
            evaluated_at: None,
            duration_ms: None,
            error: None,
            severity: None,
            paused: None,
        };
        let forecast = GoalForecast {
            goal: goal.name.clone(),
            seconds: Some(4_980),
            bottleneck: Some("per_fileserver on fs-07".into()),
            ..GoalForecast::default()
        };
        assert_eq!(format_eta(&goal, &[forecast]), "~1h23m; bottleneck: per_fileserver on fs-07");
        assert_eq!(format_eta(&goal, &[]), "");
    }
}
