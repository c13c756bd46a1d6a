//! Which tables and views goals may read, which dashboards may, and which nobody else.
//!
//! The database grants by these lists, goal sessions on SQLite look by the first, and a
//! test finds a table that stands in none.

/// What goals may read, by name.
pub const PUBLISHED: [&str; 31] = [
    "adoptions",
    "attempt_history",
    "attempts",
    "audit",
    "brakes",
    "clock",
    "countable_replicas",
    "counters",
    "evaluations",
    "fileserver_flows",
    "fileservers",
    "finding_history",
    "findings",
    "goal_settings",
    "goal_states",
    "imports",
    "inventory",
    "leases",
    "limits",
    "lost_histories",
    "observations",
    "pauses",
    "pushes",
    "quarantine",
    "racks",
    "replicas",
    "repositories",
    "stops",
    "suspect",
    "suspects",
    "tombstones",
];

/// What they may not: keys, passwords, and the migrations' own notes.
pub const PRIVATE: [&str; 9] = [
    "_sqlx_migrations",
    "fleet",
    "former_names",
    "goals_role",
    "logins",
    "parts",
    "removal_markers",
    "repair_texts",
    "tokens",
];

/// Views for dashboards, whose columns are promised: `docs/reference/views.md`. Their role reads these and nothing else.
pub const DASHBOARDS: [&str; 6] = [
    "dashboard_views",
    "fileserver_status",
    "goal_status",
    "repair_backlog",
    "repair_history",
    "repository_health",
];
