//! Row types and their conversion to model types.
//!
//! An unknown enum value or an invalid checksum is an error, never a guess. Statements list their
//! columns, because `*` would break prepared statements when a later version adds one.

use super::values::{checksum, parse_enum, to_u32};
use super::{DatabaseError, Result};
use sqlx::types::Json;
use trued_model::attempt::{Attempt, Plan};
use trued_model::finding::{Deferral, Finding, PlanHints, PriorityClass, Subject};
use trued_model::fleet::{Fileserver, Replica, Repository};
use trued_model::goal::GoalStatus;
use trued_model::id::{AttemptId, EvaluationId, FileserverId, FindingId, RackId, RepositoryId};
use trued_model::key::PublicKey;
use trued_model::{DurationMs, Timestamp};

/// Converts all rows to model types.
pub(crate) fn convert_all<R, T>(rows: Vec<R>) -> Result<Vec<T>>
where
    T: TryFrom<R, Error = DatabaseError>,
{
    rows.into_iter().map(T::try_from).collect()
}

pub(crate) fn parse_subject(text: &str) -> Result<Subject> {
    Subject::parse(text)
        .ok_or_else(|| DatabaseError::InvalidData(format!("invalid subject {text:?}")))
}

/// The columns of `repositories` that the model uses.
#[derive(Debug, sqlx::FromRow)]
pub(crate) struct RepositoryRow {
    id: RepositoryId,
    name: String,
    object_format: String,
    bytes: i64,
    replication_factor: i64,
    voter_count: i64,
    version: i64,
    checksum: Option<Vec<u8>>,
    checksum_key: Option<i64>,
    push_epoch: i64,
    repair_epoch: i64,
    write_lock_until: Option<Timestamp>,
    removed_at: Option<Timestamp>,
}

impl TryFrom<RepositoryRow> for Repository {
    type Error = DatabaseError;

    fn try_from(row: RepositoryRow) -> Result<Self> {
        Ok(Self {
            id: row.id,
            name: row.name,
            object_format: parse_enum(&row.object_format)?,
            bytes: row.bytes,
            replication_factor: to_u32(row.replication_factor, "replication factor")?,
            voter_count: to_u32(row.voter_count, "voter count")?,
            version: row.version,
            checksum: checksum(row.checksum.as_deref(), row.checksum_key)?,
            push_epoch: row.push_epoch,
            repair_epoch: row.repair_epoch,
            write_lock_until: row.write_lock_until,
            removed_at: row.removed_at,
        })
    }
}

/// The columns of `replicas` that the model uses.
#[derive(Debug, sqlx::FromRow)]
pub(crate) struct ReplicaRow {
    repository_id: RepositoryId,
    fileserver_id: FileserverId,
    state: String,
    version: Option<i64>,
    checksum: Option<Vec<u8>>,
    checksum_key: Option<i64>,
    in_sync: bool,
    out_of_sync_since: Option<Timestamp>,
    bytes: i64,
    verified_at: Option<Timestamp>,
    corruption: Option<String>,
    copied_from: Option<FileserverId>,
}

impl TryFrom<ReplicaRow> for Replica {
    type Error = DatabaseError;

    fn try_from(row: ReplicaRow) -> Result<Self> {
        Ok(Self {
            repository_id: row.repository_id,
            fileserver_id: row.fileserver_id,
            state: parse_enum(&row.state)?,
            version: row.version,
            checksum: checksum(row.checksum.as_deref(), row.checksum_key)?,
            in_sync: row.in_sync,
            out_of_sync_since: row.out_of_sync_since,
            bytes: row.bytes,
            verified_at: row.verified_at,
            corruption: row.corruption,
            copied_from: row.copied_from,
        })
    }
}

/// The keys of an agent, from an outer join with `components`.
#[derive(Debug, sqlx::FromRow)]
pub(crate) struct KeyColumns {
    public_key: Option<Vec<u8>>,
    next_public_key: Option<Vec<u8>>,
}

impl From<KeyColumns> for Vec<PublicKey> {
    fn from(columns: KeyColumns) -> Self {
        let keys = [columns.public_key, columns.next_public_key].into_iter().flatten();
        keys.filter_map(|key| key.as_slice().try_into().ok()).collect()
    }
}

/// The columns of `fileservers` that the model uses, with the rack name as `rack`.
#[derive(Debug, sqlx::FromRow)]
pub(crate) struct FileserverRow {
    id: FileserverId,
    name: String,
    rack_id: RackId,
    rack: String,
    url: String,
    #[sqlx(flatten)]
    keys: KeyColumns,
    intent: String,
    health: String,
    health_since: Timestamp,
    offline_ms: DurationMs,
    counts_for_replication: bool,
    empty_since: Option<Timestamp>,
    compared_start_id: Option<String>,
    start_id: Option<String>,
    root_id: Option<String>,
    root: Option<String>,
    capacity: i64,
    disk_used: i64,
    disk_free: i64,
    disk_state: String,
    self_test_error: Option<String>,
    load: i64,
    processes: i64,
    long_reads: i64,
    weight: i64,
    agent_version: Option<String>,
    git_version: Option<String>,
    inventory_generation: i64,
    seen_at: Option<Timestamp>,
}

impl TryFrom<FileserverRow> for Fileserver {
    type Error = DatabaseError;

    fn try_from(row: FileserverRow) -> Result<Self> {
        Ok(Self {
            id: row.id,
            name: row.name,
            rack_id: row.rack_id,
            rack: row.rack,
            url: row.url,
            keys: row.keys.into(),
            intent: parse_enum(&row.intent)?,
            health: parse_enum(&row.health)?,
            health_since: row.health_since,
            offline_ms: row.offline_ms,
            counts_for_replication: row.counts_for_replication,
            empty_since: row.empty_since,
            compared_start_id: row.compared_start_id,
            start_id: row.start_id,
            root_id: row.root_id,
            root: row.root,
            capacity: row.capacity,
            disk_used: row.disk_used,
            disk_free: row.disk_free,
            disk_state: parse_enum(&row.disk_state)?,
            self_test_error: row.self_test_error,
            load: row.load,
            processes: row.processes,
            long_reads: row.long_reads,
            weight: row.weight,
            agent_version: row.agent_version,
            git_version: row.git_version,
            inventory_generation: row.inventory_generation,
            seen_at: row.seen_at,
        })
    }
}

/// The columns of `findings` that the model uses.
#[derive(Debug, sqlx::FromRow)]
pub(crate) struct FindingRow {
    id: FindingId,
    goal: String,
    subject: String,
    repair: Option<String>,
    priority_class: i64,
    priority: i32,
    reason: Option<String>,
    hints: Json<PlanHints>,
    evidence: Json<serde_json::Map<String, serde_json::Value>>,
    opened_at: Timestamp,
    opened_evaluation: EvaluationId,
    state: String,
    deferral: Option<Json<Deferral>>,
    tries: i32,
    ineffective: i32,
    next_at: Timestamp,
}

impl TryFrom<FindingRow> for Finding {
    type Error = DatabaseError;

    fn try_from(row: FindingRow) -> Result<Self> {
        Ok(Self {
            id: row.id,
            goal: row.goal,
            subject: parse_subject(&row.subject)?,
            repair: row.repair,
            priority_class: PriorityClass::from_sql(row.priority_class),
            priority: row.priority,
            reason: row.reason,
            hints: row.hints.0,
            evidence: row.evidence.0,
            opened_at: row.opened_at,
            opened_evaluation: row.opened_evaluation,
            state: parse_enum(&row.state)?,
            deferral: row.deferral.map(|deferral| deferral.0),
            tries: row.tries,
            ineffective: row.ineffective,
            next_at: row.next_at,
        })
    }
}

/// The columns of `attempts` that the model uses.
#[derive(Debug, sqlx::FromRow)]
pub(crate) struct AttemptRow {
    id: AttemptId,
    finding_id: FindingId,
    goal: String,
    subject: String,
    repair: String,
    number: i32,
    state: String,
    priority_class: i64,
    priority: i32,
    plan: Json<Plan>,
    epoch: i64,
    worker: Option<String>,
    lease_until: Option<Timestamp>,
    queued_at: Timestamp,
    started_at: Option<Timestamp>,
    progress: Option<String>,
}

impl TryFrom<AttemptRow> for Attempt {
    type Error = DatabaseError;

    fn try_from(row: AttemptRow) -> Result<Self> {
        Ok(Self {
            id: row.id,
            finding_id: row.finding_id,
            goal: row.goal,
            subject: parse_subject(&row.subject)?,
            repair: row.repair,
            number: row.number,
            state: parse_enum(&row.state)?,
            priority_class: PriorityClass::from_sql(row.priority_class),
            priority: row.priority,
            plan: row.plan.0,
            epoch: row.epoch,
            worker: row.worker,
            lease_until: row.lease_until,
            queued_at: row.queued_at,
            started_at: row.started_at,
            progress: row.progress,
        })
    }
}

/// The columns of `goal_states` that the model uses.
#[derive(Debug, sqlx::FromRow)]
pub(crate) struct GoalStateRow {
    goal: String,
    state: String,
    findings: i64,
    is_lower_bound: bool,
    evaluated_at: Option<Timestamp>,
    finished_at: Option<Timestamp>,
    duration_ms: Option<DurationMs>,
    error: Option<String>,
    failures: i64,
    file_error: Option<String>,
    digest: Option<String>,
    completed_digest: Option<String>,
    rolled_back_digest: Option<String>,
    rolled_back_at: Option<Timestamp>,
}

/// Removes the digest of the overrides, leaving that of the goal definition.
fn strip_override_digest(mut digest: String) -> String {
    digest.truncate(digest.find('+').unwrap_or(digest.len()));
    digest
}

impl TryFrom<GoalStateRow> for GoalStatus {
    type Error = DatabaseError;

    fn try_from(row: GoalStateRow) -> Result<Self> {
        Ok(Self {
            goal: row.goal,
            state: parse_enum(&row.state)?,
            findings: row.findings,
            is_lower_bound: row.is_lower_bound,
            evaluated_at: row.evaluated_at,
            finished_at: row.finished_at,
            duration_ms: row.duration_ms,
            error: row.error,
            failures: row.failures,
            file_error: row.file_error,
            digest: row.digest,
            completed_digest: row.completed_digest.map(strip_override_digest),
            rolled_back_digest: row.rolled_back_digest,
            rolled_back_at: row.rolled_back_at,
        })
    }
}
