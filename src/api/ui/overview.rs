//! The overview page: current problems, their causes, repair progress and estimated completion, at
//! a glance.

use super::super::auth::UiUser;
use super::filters;
use super::layout::{PageLayout, PageResult, page, parse_query};
use askama::Template;
use axum::extract::State;
use std::fmt::Write as _;
use trued_admin::{Admin, backlog, status};
use trued_api_types::{
    BacklogForecast, BacklogRow, BacklogSummary, FileserverSummary, FleetStatus, GoalForecast,
    GoalSummary, needs_attention,
};
use trued_model::finding::FindingState;
use trued_model::fleet::Health;
use trued_model::goal::GoalState;
use trued_model::humanize::{format_count, format_duration, format_number};

/// Maximum number of findings shown. The backlog page lists all of them.
const MAX_FINDINGS_SHOWN: i64 = 5;

#[derive(Template)]
#[template(path = "overview.html")]
struct OverviewPage {
    layout: PageLayout,
    headline: Headline,
    forecast: Option<BacklogForecast>,
    states: Vec<(FindingState, i64)>,
    shares: Vec<BarSegment>,
    shares_label: String,
    urgent: Vec<BacklogRow>,
    met: usize,
    unmet: Vec<(GoalSummary, String)>,
    online: usize,
    unavailable: Vec<FileserverSummary>,
    status: FleetStatus,
}

/// The status banner at the top of the page.
#[derive(Debug, PartialEq, Eq)]
struct Headline {
    tone: &'static str,
    sign: &'static str,
    title: &'static str,
    subtitle: String,
}

/// One state's segment of the backlog bar, in thousandths of its width.
#[derive(Debug, PartialEq, Eq)]
struct BarSegment {
    state: FindingState,
    from: i64,
    width: i64,
}

/// `GET /`
///
/// # Errors
/// Fails on a database error.
pub async fn show(State(admin): State<Admin>, user: UiUser) -> PageResult {
    let status = status::read(&admin).await?;
    let urgent = if status.backlog.total > 0 {
        backlog::list(&admin, parse_query(serde_json::json!({ "limit": MAX_FINDINGS_SHOWN }))?)
            .await?
            .findings
    } else {
        Vec::new()
    };
    let by_state = state_counts(&status.backlog);
    let count_in_state = |state| status.goals.iter().filter(|goal| goal.state == state).count();
    let is_notable = |goal: &&GoalSummary| {
        goal.state != GoalState::Met || goal.error.is_some() || needs_attention(goal)
    };
    page(&OverviewPage {
        layout: PageLayout::new("/", &user),
        headline: headline(&status),
        forecast: BacklogForecast::of(&status.forecasts),
        shares: bar_segments(&by_state),
        shares_label: by_state
            .iter()
            .map(|(state, count)| format!("{count} {state}"))
            .collect::<Vec<_>>()
            .join(", "),
        urgent,
        met: count_in_state(GoalState::Met),
        unmet: status
            .goals
            .iter()
            .filter(is_notable)
            .map(|goal| (goal.clone(), format_eta(goal, &status.forecasts)))
            .collect(),
        online: status.fileservers.iter().filter(|item| item.health == Health::Online).count(),
        unavailable: status
            .fileservers
            .iter()
            .filter(|item| item.health != Health::Online)
            .cloned()
            .collect(),
        states: by_state,
        status,
    })
}

fn headline(status: &FleetStatus) -> Headline {
    let unmet = status.goals.iter().filter(|goal| goal.state != GoalState::Met).count();
    let backlog = &status.backlog;
    let mut subtitle = match (unmet, status.goals.len()) {
        (0, 0) => "No goal has been evaluated yet.".to_owned(),
        (0, all) => format!("All {} are met.", format_count(all, "goal")),
        (unmet, all) => {
            format!(
                "{unmet} of {} {} not met.",
                format_count(all, "goal"),
                if unmet == 1 { "is" } else { "are" }
            )
        }
    };
    if backlog.total > 0 {
        let open = format_number(backlog.total);
        let running = format_number(backlog.running);
        let _ = match BacklogForecast::of(&status.forecasts).and_then(|forecast| forecast.likely) {
            Some(seconds) => {
                let eta = format_duration(seconds * 1_000);
                write!(subtitle, " {open} to repair, {running} running; about {eta} remaining.")
            }
            None => write!(subtitle, " {open} to repair, {running} running; no estimate yet."),
        };
    }
    if backlog.stuck > 0 {
        let need = if backlog.stuck == 1 { "needs" } else { "need" };
        let _ = write!(
            subtitle,
            " {} {need} manual intervention.",
            format_count(backlog.stuck, "finding")
        );
    }
    let (tone, sign, title) = match status.health.level.as_str() {
        "HEALTH_OK" => ("good", "✓", "Healthy"),
        "HEALTH_ERR" => ("bad", "✕", "Data is at risk"),
        _ if !status.health.codes.is_empty() => ("warn", "!", "Attention needed"),
        _ => ("warn", "▸", "Repairs in progress"),
    };
    Headline { tone, sign, title, subtitle }
}

/// Formats the estimated time until a goal's findings are closed.
fn format_eta(goal: &GoalSummary, forecasts: &[GoalForecast]) -> String {
    let Some(forecast) = forecasts.iter().find(|item| item.goal == goal.name) else {
        return String::new();
    };
    let bottleneck = forecast
        .bottleneck
        .as_ref()
        .map_or_else(String::new, |limit| format!("; bottleneck: {limit}"));
    match forecast.seconds {
        Some(seconds) => format!("~{}{bottleneck}", format_duration(seconds * 1_000)),
        None => format!("no estimate{bottleneck}"),
    }
}

/// Returns the non-zero count of each state, running first.
fn state_counts(backlog: &BacklogSummary) -> Vec<(FindingState, i64)> {
    let all = [
        (FindingState::Running, backlog.running),
        (FindingState::Ready, backlog.ready),
        (FindingState::Waiting, backlog.waiting),
        (FindingState::Blocked, backlog.held),
        (FindingState::Stuck, backlog.stuck),
    ];
    all.into_iter().filter(|(_, count)| *count > 0).collect()
}

/// Computes proportional bar segments, with a minimum width so that each is visible.
fn bar_segments(states: &[(FindingState, i64)]) -> Vec<BarSegment> {
    let total: i64 = states.iter().map(|(_, count)| count).sum();
    let mut from = 0;
    let share = |(state, count): &(FindingState, i64)| {
        let width = (count * 1_000 / total.max(1)).max(6);
        let share = BarSegment { state: *state, from, width };
        from += width;
        share
    };
    states.iter().map(share).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_stuck_finding_is_visible_in_bar() {
        let shares = bar_segments(&[(FindingState::Running, 350_000), (FindingState::Stuck, 1)]);
        assert_eq!((shares[0].width, shares[1].from, shares[1].width), (999, 999, 6));
        assert!(super::bar_segments(&[]).is_empty());
    }

    #[test]
    fn forecast_names_bottleneck() {
        let goal = GoalSummary {
            name: "replicas-suffice".into(),
            state: GoalState::Unmet,
            findings: 3,
            is_lower_bound: false,
            evaluated_at: None,
            duration_ms: None,
            error: None,
            file_error: None,
            no_version: false,
            health: None,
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
