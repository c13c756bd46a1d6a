//! The components page: every process of the fleet and whether it responds.

use super::filters;
use super::layout::{PageLayout, PageResult, page};
use crate::auth::UiUser;
use askama::Template;
use axum::extract::State;
use trued_admin::Admin;
use trued_admin::fleet::fileservers;
use trued_admin::monitoring::status;
use trued_api_types::{FileserverDetails, FleetStatus, RoleCount};
use trued_model::Timestamp;
use trued_model::fleet::Health;
use trued_model::grant::Role;

#[derive(Template)]
#[template(path = "components.html")]
struct ComponentsPage {
    layout: PageLayout,
    now: Timestamp,
    status: FleetStatus,
    agents: Vec<FileserverDetails>,
}

/// `GET /components`
pub async fn list(State(admin): State<Admin>, user: UiUser) -> PageResult {
    // Both lists start with the processes that do not respond, because `false` sorts first.
    let mut status = status::read(&admin).await?;
    status.components.sort_by_key(|component| !component.down);
    let mut agents = fileservers::all(&admin).await?;
    agents.sort_by_key(|agent| agent.row.health == Health::Online);

    let now = admin.db.now().await?;
    page(&ComponentsPage { layout: PageLayout::new("/components", &user), now, status, agents })
}

/// The components of one role, prepared for display.
pub struct RoleSummary<'a> {
    /// Plural name of the role.
    pub title: &'static str,
    /// CSS class.
    pub tone: &'static str,
    /// Number of components that respond.
    pub up: i64,
    /// Number of components.
    pub total: i64,
    /// Names of the components that do not respond.
    pub down: &'a [String],
}

/// Summarizes each role.
pub fn roles(counts: &[RoleCount]) -> Vec<RoleSummary<'_>> {
    let summaries = counts.iter().map(|count| RoleSummary {
        title: match count.role {
            Role::Controller => "Controllers",
            Role::Router => "Routers",
            Role::Worker => "Workers",
            Role::Agent => "Fileservers",
        },
        tone: match (count.up, count.down.len()) {
            (0, 0) => "plain",
            (0, _) => "bad",
            (_, 0) => "good",
            _ => "warn",
        },
        up: count.up,
        total: count.total(),
        down: &count.down,
    });
    summaries.collect()
}
