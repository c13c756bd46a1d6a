//! Database tests. Each runs on SQLite, and on PostgreSQL if `TRUED_TEST_POSTGRES_URL` is set.

use std::cell::Cell;
use std::time::Duration;

use trued_model::checksum::Checksum;
use trued_model::finding::{AssignmentHints, Subject, Violation};
use trued_model::fleet::{ObjectFormat, Repository};
use trued_model::goal::SubjectKind;
use trued_model::grant::{Component, Role};
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::key::PublicKey;
use trued_model::{ByteSize, Millis, Timestamp};

use crate::Database;
use crate::reconcile::goals::{GoalRegistration, replace_all};
use crate::storage::repositories;
use crate::testing::postgres;
use crate::topology::fileservers;

mod attempts;
mod availability;
mod backups;
mod bases;
mod batches;
mod branch_rules;
mod budgets;
mod candidates;
mod catalog;
mod circuit_breakers;
mod concurrency;
mod dashboards;
mod description;
mod drains;
mod events;
mod expiry;
mod facts;
mod findings;
mod floods;
mod forge_readers;
mod forking;
mod history;
mod inventory;
mod join_tokens;
mod key_rotation;
mod lfs;
mod lfs_accounting;
mod lfs_choice;
mod migrating;
mod misdated;
mod operator_actions;
mod pauses;
mod policy;
mod prunes;
mod pushes;
mod rebuild;
mod records;
mod recovered_tables;
mod removals;
mod replicas;
mod repository_ids;
mod repository_summaries;
mod restrictions;
mod revisions;
mod revocations;
mod routing;
mod row_limit;
mod scans;
mod sessions;
mod statements;
mod storage_limits;
mod traffic_minutes;
mod trends;
mod use_times;
mod webhook_events;
mod write_times;

/// Runs a test body on each available engine.
macro_rules! on_each_engine {
    ($($(#[$marker:meta])? async fn $name:ident($db:ident) $body:block)+) => { $(
        mod $name {
            use super::*;

            async fn body($db: &$crate::Database) $body

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            $(#[$marker])?
            async fn on_sqlite() {
                let scratch = $crate::scratch::ScratchDatabase::sqlite().await.unwrap();
                body(scratch.database()).await;
                scratch.close().await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            $(#[$marker])?
            async fn on_postgres() {
                let Some(scratch) = $crate::testing::postgres().await else { return };
                body(scratch.database()).await;
                scratch.close().await;
            }
        }
    )+ };
}
pub(super) use on_each_engine;

thread_local! {
    /// The statements that this thread has started, without `BEGIN` and `COMMIT`.
    static STATEMENTS: Cell<usize> = const { Cell::new(0) };
}

pub(crate) fn count_statement() {
    STATEMENTS.set(STATEMENTS.get() + 1);
}

fn component(name: &str, byte: u8) -> Component {
    let id = name.to_owned();
    let public_key = PublicKey([byte; 32]);
    Component { name: id.clone(), id, role: Role::Agent, public_key, next_public_key: None }
}

/// Adds online, countable fileservers, each in its own rack.
async fn fileservers(db: &Database, count: u8) -> Vec<FileserverId> {
    let mut ids = Vec::new();
    for number in 1..=count {
        let name = format!("fs{number}");
        let rack = format!("rack{number}");
        let component = component(&name, number);
        let id = fileservers::add(db, &name, &rack, "https://127.0.0.1:1", &component).await;
        ids.push(id.unwrap());
    }
    let assessments: Vec<_> = ids.iter().map(|&id| online(id)).collect();
    fileservers::record_assessments(db, &assessments).await.unwrap();
    ids
}

fn online(id: FileserverId) -> fileservers::HealthAssessment {
    fileservers::HealthAssessment {
        id,
        health: trued_model::fleet::Health::Online,
        health_since: Timestamp::from_millis(1),
        offline_ms: Millis::ZERO,
        counts: true,
        empty_since: None,
    }
}

fn test_checksum(byte: u8) -> Checksum {
    Checksum { key: 1, sum: [byte; 32] }
}

/// Creates a repository with healthy replicas on these fileservers, at version 1 with the test
/// checksum for byte 1.
async fn repository(
    db: &Database,
    name: &str,
    replication_factor: u32,
    on: &[FileserverId],
) -> Repository {
    let import = repositories::plan_import(
        db,
        name,
        ObjectFormat::Sha1,
        replication_factor,
        ByteSize::new(10),
        on,
    )
    .await
    .unwrap();
    let holders: Vec<_> = on.iter().map(|&id| (id, ByteSize::new(100))).collect();
    repositories::finish_import(db, import.id, &test_checksum(1), &holders).await.unwrap()
}

fn violation(subject: Subject, priority: i32) -> Violation {
    let evidence = serde_json::json!({ "countable": 2, "ratio": 0.5, "name": "ü\"x" });
    let serde_json::Value::Object(evidence) = evidence else { unreachable!() };
    Violation {
        subject,
        priority,
        reason: Some("two of three".to_owned()),
        hints: AssignmentHints::default(),
        evidence,
    }
}

fn repository_rows(ids: impl IntoIterator<Item = i64>) -> Vec<Violation> {
    ids.into_iter().map(|id| violation(Subject::Repository(RepositoryId(id)), 100)).collect()
}

fn merge_target(name: &str, started_at: Timestamp) -> crate::reconcile::findings::MergeParams {
    crate::reconcile::findings::MergeParams {
        goal: name.to_owned(),
        digest: "d".to_owned(),
        subject: SubjectKind::Repository,
        repair: Some("re-replicate".to_owned()),
        last_replicas: false,
        started_at,
        lag: Duration::ZERO,
        backoff: vec![Duration::ZERO, Duration::from_mins(1)],
        stuck_after: 3,
        breaker: None,
        step: None,
        max_findings: 500_000,
    }
}

/// Merges `rows` as an evaluation that starts now.
async fn evaluate(
    db: &Database,
    name: &str,
    rows: &[Violation],
) -> crate::reconcile::findings::MergeSummary {
    let now = db.now().await.unwrap();
    merge(db, merge_target(name, now), rows).await
}

async fn merge(
    db: &Database,
    into: crate::reconcile::findings::MergeParams,
    rows: &[Violation],
) -> crate::reconcile::findings::MergeSummary {
    let mut merge = crate::reconcile::findings::FindingMerge::new(db, into);
    for chunk in rows.chunks(1_000) {
        merge.add(chunk).await.unwrap();
    }
    merge.finish(Duration::from_millis(5)).await.unwrap()
}

/// Runs a parameterless query that returns one integer.
async fn query_i64(db: &Database, text: &'static str) -> i64 {
    db.read(text).scalar().await.unwrap()
}

/// Executes raw SQL to set up a state that the database API cannot.
async fn execute(db: &Database, text: &'static str) {
    db.write(text).execute().await.unwrap();
}

/// Waits until the database clock advances, so that later timestamps are strictly greater.
async fn next_tick(db: &Database) -> Timestamp {
    let before = db.now().await.unwrap();
    loop {
        let now = db.now().await.unwrap();
        if now > before {
            return now;
        }
        tokio::task::yield_now().await;
    }
}

/// Registers the complete set of goals without storing a revision.
async fn register_goals(db: &Database, goals: &[GoalRegistration]) -> crate::Result<()> {
    let mut tx = crate::engine::transaction::Tx::begin(db).await?;
    replace_all(&mut tx, goals).await?;
    tx.commit().await
}
