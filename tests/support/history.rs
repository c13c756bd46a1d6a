//! Reads attempt and evaluation history directly from the database.

use sqlx::FromRow;
use sqlx::postgres::PgRow;
use sqlx::sqlite::SqliteRow;
use std::str::FromStr as _;
use trued_goals::schedule::Timetable;

/// A finished attempt.
#[derive(Debug, Clone, FromRow)]
pub struct FinishedAttempt {
    pub repository: i64,
    pub repair: String,
    pub outcome: String,
    pub epoch: i64,
    pub queued_at: i64,
    pub started_at: Option<i64>,
    pub finished_at: i64,
    pub write_lock: bool,
}

const HISTORY_QUERY: &str = "SELECT repository_id AS repository, repair, outcome, epoch, queued_at, started_at, \
     finished_at, COALESCE(CAST(plan->'write_lock' AS TEXT), '') = 'true' AS write_lock \
     FROM attempt_history ORDER BY finished_at, id";

/// Returns all finished attempts in order of completion.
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

fn rows<T>(url: &str, text: &'static str) -> Vec<T>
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

/// Asserts that goals are evaluated once per scheduled time. A late evaluation can start just
/// before the next, so two count as duplicates only if they are close together with no scheduled
/// time between them.
pub fn assert_no_duplicate_evaluations(url: &str, schedule: &str) {
    let schedule = cron::Schedule::from_str(schedule).expect("parse schedule");
    let text =
        "SELECT goal, started_at FROM evaluations WHERE error IS NULL ORDER BY goal, started_at";
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("build runtime");
    let rows: Vec<(String, i64)> = runtime.block_on(async {
        use sqlx::Connection as _;
        let mut connection = sqlx::PgConnection::connect(url).await.expect("connect to PostgreSQL");
        sqlx::query_as(text).fetch_all(&mut connection).await.expect("rows")
    });
    // Skip each goal's first evaluation, which runs immediately regardless of the schedule.
    let mut seen = std::collections::HashSet::new();
    let rows: Vec<_> = rows.into_iter().filter(|(goal, _)| !seen.insert(goal.clone())).collect();
    let same_slot = |goal: &str, current: i64, next: i64| {
        let times = Timetable { schedule: &schedule, goal, staggered: false };
        next - current < times.next(current).period / 2 && times.missed(current, next) == 0
    };
    // Events cause additional evaluations by design.
    let goals =
        trued_goals::builtin::builtin_goals(trued_goals::SqlEngine::Postgres).expect("goals");
    let has_triggers =
        |name: &str| goals.iter().any(|goal| goal.name == name && !goal.triggers.is_empty());
    let duplicates: Vec<_> = rows
        .windows(2)
        .filter(|pair| !has_triggers(&pair[0].0))
        .filter(|pair| pair[0].0 == pair[1].0 && same_slot(&pair[0].0, pair[0].1, pair[1].1))
        .collect();
    let gaps =
        rows.windows(2).filter(|pair| pair[0].0 == pair[1].0).map(|pair| pair[1].1 - pair[0].1);
    let longest = gaps.max().unwrap_or(0);
    println!("{} evaluations, longest gap {longest} ms; duplicates: {duplicates:?}", rows.len());
    // A controller killed during an evaluation blocks the goal until its lease expires, and this
    // can happen twice in a row.
    assert!(
        u128::from(longest.unsigned_abs()) < super::scaled_timeout(super::secs(60)).as_millis(),
        "a goal was not evaluated for too long"
    );
    assert!(rows.len() > 10, "too few evaluations");
    // A restarted controller evaluates overdue goals immediately, so allow a few early evaluations.
    assert!(
        duplicates.len() * 50 <= rows.len(),
        "duplicate evaluations: {duplicates:?} of {}",
        rows.len()
    );
}

/// Asserts that attempts on the same repository never overlapped and had distinct epochs.
pub fn assert_no_overlapping_attempts(attempts: &[FinishedAttempt]) {
    for (n, current) in attempts.iter().enumerate() {
        let Some(started) = current.started_at else { continue };
        for other in attempts[..n].iter().filter(|other| other.repository == current.repository) {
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
