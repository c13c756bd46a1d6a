//! Reads attempt and evaluation history directly from the database.

use sqlx::FromRow;
use sqlx::postgres::PgRow;
use sqlx::sqlite::SqliteRow;
use std::str::FromStr as _;
use trued_model::Timestamp;

/// A finished attempt.
#[derive(Debug, Clone, sqlx_macros::FromRow)]
pub struct FinishedAttempt {
    pub repository: i64,
    pub repair: String,
    pub outcome: String,
    pub epoch: i64,
    pub queued_at: Timestamp,
    pub started_at: Option<Timestamp>,
    pub finished_at: Timestamp,
    pub write_lock: bool,
}

const HISTORY_QUERY: &str = r"
      SELECT repository_id AS repository, repair, outcome, epoch, queued_at, started_at,
             finished_at, COALESCE(CAST(plan->'write_lock' AS TEXT), '') = 'true' AS write_lock
        FROM attempt_history
       WHERE repository_id IS NOT NULL
    ORDER BY finished_at, id";

/// Returns all finished attempts on repositories, in order of completion.
pub fn attempts(url: &str) -> Vec<FinishedAttempt> {
    rows(url, HISTORY_QUERY)
}

/// Returns the repair name of each queued attempt.
pub fn queued(url: &str) -> Vec<String> {
    let found: Vec<(String,)> =
        rows(url, "SELECT repair FROM attempts WHERE state = 'queued' ORDER BY id");
    found.into_iter().map(|(repair,)| repair).collect()
}

/// Returns the ref updates of each committed push, as JSON.
pub fn committed_pushes(url: &str) -> Vec<String> {
    let found: Vec<(String,)> =
        rows(url, "SELECT CAST(commands AS TEXT) FROM pushes WHERE state = 'committed'");
    found.into_iter().map(|(commands,)| commands).collect()
}

/// Runs a query on its own connection, for tests that have no async runtime.
pub fn rows<T>(url: &str, text: &'static str) -> Vec<T>
where
    T: for<'r> FromRow<'r, SqliteRow> + for<'r> FromRow<'r, PgRow> + Send + Unpin,
{
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("build runtime");
    runtime.block_on(async {
        if url.starts_with("sqlite:") {
            use sqlx::ConnectOptions as _;
            let options = sqlx::sqlite::SqliteConnectOptions::from_str(url)
                .expect("parse database URL")
                .read_only(true);
            let mut connection = options.connect().await.expect("open SQLite file");
            sqlx::query_as(text).fetch_all(&mut connection).await.expect("rows")
        } else {
            use sqlx::Connection as _;
            let mut connection =
                sqlx::PgConnection::connect(url).await.expect("connect to PostgreSQL");
            sqlx::query_as(text).fetch_all(&mut connection).await.expect("rows")
        }
    })
}

/// Asserts that attempts on the same repository never overlapped and had distinct epochs.
pub fn assert_no_overlapping_attempts(attempts: &[FinishedAttempt]) {
    for (index, current) in attempts.iter().enumerate() {
        let Some(started) = current.started_at else { continue };
        for other in attempts[..index].iter().filter(|other| other.repository == current.repository)
        {
            let overlaps = other
                .started_at
                .is_some_and(|start| start < current.finished_at && started < other.finished_at);
            assert!(!overlaps, "overlapping attempts: {other:?} and {current:?}");
            assert!(
                other.started_at.is_none() || other.epoch != current.epoch,
                "duplicate epoch: {other:?} and {current:?}"
            );
        }
    }
}
