//! Summarizes how many processes of each role respond.

use trued_api_types::RoleCount;
use trued_model::grant::Role;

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
    /// Names of the fileservers that are stopped for planned maintenance.
    pub maintenance: &'a [String],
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
        maintenance: &count.maintenance,
    });
    summaries.collect()
}
