//! The SQL vocabulary: the tables and views that goals, dashboards and `trued sql` can read.
//!
//! Database grants follow this list, and goal sessions on SQLite enforce it. They see through
//! views, so the tables behind a published view must be published too. A test compares the lists
//! with the schema of both engines.

/// A published table or view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Relation {
    pub name: &'static str,
    pub description: &'static str,
    /// Its columns among `repository_id`, `fileserver_id`, `owner` and `key`, in that order.
    pub subject_columns: &'static [&'static str],
    /// Whether it is in `docs/reference/views.md`. Anything not listed there may change.
    pub stable: bool,
}

type Columns = &'static [&'static str];

const NONE: Columns = &[];
const FILESERVER: Columns = &["fileserver_id"];
const REPOSITORY: Columns = &["repository_id"];
const REPLICA: Columns = &["repository_id", "fileserver_id"];
const NAMED_REPOSITORY: Columns = &["repository_id", "owner"];
const NAMED_REPLICA: Columns = &["repository_id", "fileserver_id", "owner"];

const fn stable(name: &'static str, columns: Columns, description: &'static str) -> Relation {
    Relation { name, description, subject_columns: columns, stable: true }
}

const fn internal(name: &'static str, columns: Columns, description: &'static str) -> Relation {
    Relation { stable: false, ..stable(name, columns, description) }
}

/// The stable relations, then the others. None may contain a secret.
pub const PUBLISHED: &[Relation] = &[
    stable("backlog_history", NONE, "The backlog and the impaired repositories, per minute"),
    stable("backup_details", REPOSITORY, "Backup chains with their last point and trial restore"),
    stable("branch_rule_details", NONE, "Branch rules with their patterns"),
    stable(
        "candidate_redundancy",
        NAMED_REPOSITORY,
        "Replica counts of possibly degraded repositories",
    ),
    stable("closed_findings", NAMED_REPLICA, "Findings that have closed"),
    stable("countable_replicas", REPLICA, "Replicas that count towards the factor"),
    stable("disk_growth", FILESERVER, "How fast each disk fills"),
    stable("due_backups", REPOSITORY, "Repositories whose backup is out of date"),
    stable("evaluations", NONE, "Past evaluations of goals"),
    stable("events", NONE, "Outages, changes of health, repairs and operators' actions"),
    stable("expired_objects", REPLICA, "Replicas that may store expired unreachable objects"),
    stable("failure_domains", FILESERVER, "The zone or rack that can fail with a fileserver"),
    stable("features", NONE, "Optional features in use"),
    stable("fileserver_labels", &["fileserver_id", "key"], "Labels of fileservers"),
    stable("fileserver_status", FILESERVER, "Fileservers with their rack, health and disk usage"),
    stable("fleet_status", NONE, "One row with the values that apply to the whole fleet"),
    stable("forbidden_copies", REPLICA, "Quarantined replicas that a strict rule forbids"),
    stable("forbidden_placements", REPLICA, "Fileservers that rules forbid for a repository"),
    stable("goal_status", NONE, "Goals with their latest result"),
    stable("healthy_replicas", REPLICA, "Replicas that can serve the current refs"),
    stable(
        "impaired_repositories",
        NAMED_REPOSITORY,
        "Repositories that are not healthy, and the risk",
    ),
    stable("leftover_copies", NAMED_REPLICA, "Copies on the disks that are not replicas"),
    stable("held_mirrors", REPOSITORY, "Mirrors that are closed to the forge's tokens"),
    stable("lfs_details", REPOSITORY, "LFS objects with their state"),
    stable("lfs_gaps", REPLICA, "Copies of LFS objects that replicas lack"),
    stable("lfs_sizes", REPOSITORY, "Space that LFS objects take in each replica"),
    stable("lfs_unmoved", REPOSITORY, "LFS objects that await their move to the fileservers"),
    stable("mirror_status", NAMED_REPOSITORY, "Mirrors with their upstream and last pull"),
    stable("open_findings", NAMED_REPLICA, "Open findings of all goals"),
    stable("owner_usage", &["owner"], "Storage used by each owner"),
    stable("placements", NAMED_REPLICA, "Where each replica is, for placement rules"),
    stable("protected_repositories", NAMED_REPOSITORY, "The repositories of each branch rule"),
    stable("purged_backups", REPOSITORY, "Backup chains that a purge deletes"),
    stable("ref_counts", NAMED_REPOSITORY, "The number of refs of each repository"),
    stable("repair_backlog", NAMED_REPLICA, "Open findings that have a repair"),
    stable("repair_history", NAMED_REPOSITORY, "Finished repair attempts"),
    stable("replica_details", NAMED_REPLICA, "Replicas with their state, size and maintenance"),
    stable(
        "repositories",
        &["owner"],
        "All repositories, including removed ones. Only the documented columns are stable",
    ),
    stable("repository_labels", &["repository_id", "key"], "Labels of repositories"),
    stable(
        "repository_redundancy",
        NAMED_REPOSITORY,
        "Repositories with their size and replica counts",
    ),
    stable("spread_options", REPOSITORY, "Zones that would improve a repository's spread"),
    stable("surplus_replicas", REPLICA, "Replicas that their repository does not need"),
    stable("token_details", NONE, "The names and dates of tokens"),
    stable("traffic", REPLICA, "Git requests per minute and fileserver"),
    internal("adoptions", REPLICA, "Requests to make a replica authoritative"),
    internal("attempt_history", REPOSITORY, "The table behind repair_history"),
    internal("attempts", REPOSITORY, "Queued and running repair attempts"),
    internal("audit_log", NONE, "Changes with their actor and reason"),
    internal("backup_chains", REPOSITORY, "The table behind backup_details"),
    internal("branch_rules", NONE, "The table behind branch_rule_details"),
    internal("candidates", REPOSITORY, "live_candidates plus what the background scan found"),
    internal("circuit_breakers", NONE, "Tripped or approved circuit breakers"),
    internal("clock", NONE, "The database's current time"),
    internal("counters", NONE, "Row counts and the position of the background scan"),
    internal("destructive_actions", REPOSITORY, "Charges to a goal's budget, and raised factors"),
    internal("event_log", NONE, "The table behind events, without the actions"),
    internal("exceptions", NONE, "Pauses, mutes, quotas, debug rules and temporary limits"),
    internal("expirable_backup_chains", REPOSITORY, "Backup chains that may be deleted"),
    internal("explained_findings", REPLICA, "Findings with their own or their queue's deferral"),
    internal("failing_goals", NONE, "Goals whose evaluations keep failing"),
    internal("fileserver_bases", FILESERVER, "The bases that forks link on each fileserver"),
    internal("fileserver_flows", FILESERVER, "Bytes in transit for each fileserver"),
    internal("fileserver_minutes", FILESERVER, "Disk use and load of fileservers, per minute"),
    internal("fileservers", NONE, "The table behind fileserver_status"),
    internal("finding_history", REPLICA, "The table behind closed_findings"),
    internal("findings", REPLICA, "The table behind open_findings"),
    internal("fleet_settings", NONE, "Default and minimum factors, routing rules and stores"),
    internal("forge_refusals", NONE, "Recent failed logins, limits and relays of forges"),
    internal("goal_states", NONE, "The table behind goal_status"),
    internal("imports", NONE, "Unfinished imports and forks"),
    internal("inventory_drift", REPLICA, "Differences between a disk and the database"),
    internal("lfs_missing_copies", REPLICA, "The table behind lfs_gaps"),
    internal("lfs_objects", REPOSITORY, "The table behind lfs_details"),
    internal("live_candidates", REPOSITORY, "Repositories that may have a redundancy problem"),
    internal("maintenance_leases", FILESERVER, "Permissions to stop a fileserver"),
    internal("mirror_holds", REPOSITORY, "Changes of an upstream that a mirror has not followed"),
    internal("mirror_lookups", NONE, "Names that clients want to be mirrored"),
    internal("mirrors", REPOSITORY, "The table behind mirror_status"),
    internal("object_expiries", REPLICA, "The table behind expired_objects"),
    internal("observations", FILESERVER, "Whether each router can reach a fileserver"),
    internal("owners", &["owner"], "Storage used by each owner, without pending changes"),
    internal("pending_prunes", REPLICA, "Fileservers that may still store purged objects"),
    internal("possible_placements", NAMED_REPLICA, "Every pair of repository and fileserver"),
    internal("prune_requests", REPOSITORY, "Requests to purge unreachable objects"),
    internal("pushes", REPOSITORY, "Open and recent pushes"),
    internal("quarantine", REPLICA, "Quarantined replicas"),
    internal("racks", NONE, "Racks with their zone"),
    internal("replicas", REPLICA, "The table behind replica_details"),
    internal("replicas_ahead", REPLICA, "Replicas that are newer than the database"),
    internal("repository_refusals", REPOSITORY, "Why each repository may not grow, or NULL"),
    internal("restriction_verdicts", FILESERVER, "Whether a placement rule allows a fileserver"),
    internal("restriction_zones", NONE, "The number of zones that each restriction allows"),
    internal("restrictions", NONE, "Distinct results of the placement rules"),
    internal("stalled_repairs", NONE, "Goals with ready findings whose repair makes no progress"),
    internal("steps", NONE, "The properties of each repair step"),
    internal("storage_limits", NONE, "The goals whose findings refuse growth now"),
    internal("tombstones", REPOSITORY, "Purged repositories and abandoned imports"),
    internal("uneven_repositories", REPOSITORY, "Repositories whose zones could be more even"),
    internal("usage_changes", &["owner"], "Pending changes to the usage of owners"),
    internal("webhook_events", REPOSITORY, "Undelivered webhook events"),
    internal("webhook_subscriptions", NONE, "The events that each webhook gets"),
    internal("zone_evenness", REPOSITORY, "What repositories.uneven_from should be"),
];

/// Tables that only trued reads, such as keys, passwords and migration metadata.
pub const PRIVATE: [&str; 27] = [
    "_sqlx_migrations",
    "bases",
    "components",
    "definition_texts",
    "due_records",
    "fleet",
    "forge_readers",
    "former_names",
    "goals_role",
    "leases",
    "mirror_credentials",
    "mirrored_prefixes",
    "overruled_replicas",
    "pending_worker_prunes",
    "request_minutes",
    "restore_events",
    "restores",
    "revision_files",
    "revisions",
    "revocation_cursors",
    "revocations",
    "route_leases",
    "scanned_fileservers",
    "secrets",
    "sessions",
    "ssh_keys",
    "tokens",
];

/// Returns the published relation of this name.
pub fn find(name: &str) -> Option<&'static Relation> {
    PUBLISHED.iter().find(|relation| relation.name == name)
}

pub fn is_published(name: &str) -> bool {
    find(name).is_some()
}

/// Returns the names of the published relations.
pub fn names() -> impl Iterator<Item = &'static str> {
    PUBLISHED.iter().map(|relation| relation.name)
}

/// Returns the column `owner` for a repository's name: its first segment, which may be all of it.
pub fn owner_of(name: &str) -> &str {
    name.split_once('/').map_or(name, |(owner, _)| owner)
}
