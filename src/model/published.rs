//! Lists the tables and views that are readable by goals, readable by dashboards, or private.
//!
//! Database grants follow these lists, and goal sessions on SQLite enforce the first. A test fails
//! if a table is in none of them.

/// Tables and views that goals may read.
pub const PUBLISHED: [&str; 45] = [
    "adoptions",
    "attempt_history",
    "attempts",
    "audit_log",
    "candidate_redundancy",
    "candidates",
    "circuit_breakers",
    "clock",
    "countable_replicas",
    "counters",
    "evaluations",
    "fileserver_flows",
    "fileserver_labels",
    "fileserver_usage",
    "fileservers",
    "finding_history",
    "findings",
    "fleet_settings",
    "goal_backlogs",
    "goal_settings",
    "goal_states",
    "healthy_replicas",
    "imports",
    "inventory_drift",
    "leases",
    "limits",
    "live_candidates",
    "maintenance_leases",
    "observations",
    "pauses",
    "placements",
    "possible_placements",
    "pushes",
    "quarantine",
    "racks",
    "replica_details",
    "replicas",
    "replicas_ahead",
    "repositories",
    "repository_labels",
    "repository_redundancy",
    "surplus_replicas",
    "tombstones",
    "traffic",
    "traffic_minutes",
];

/// Tables that goals may not read, such as keys, passwords and migration metadata.
pub const PRIVATE: [&str; 16] = [
    "_sqlx_migrations",
    "components",
    "debug_rules",
    "fleet",
    "former_names",
    "git_tokens",
    "goals_role",
    "quota_overrides",
    "removal_markers",
    "repair_definitions",
    "route_leases",
    "routing_rules",
    "secrets",
    "sessions",
    "ssh_keys",
    "tokens",
];

/// Dashboard views, whose stable columns are documented in `docs/reference/views.md`. The dashboard
/// role can read only these.
pub const DASHBOARDS: [&str; 7] = [
    "dashboard_views",
    "fileserver_status",
    "goal_status",
    "repair_backlog",
    "repair_history",
    "repository_health",
    "traffic",
];
