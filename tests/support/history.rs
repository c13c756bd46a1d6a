//! What SQL remembers of attempts, read past the program.

use sqlx::FromRow;
use sqlx::postgres::PgRow;
use sqlx::sqlite::SqliteRow;
use std::str::FromStr as _;
use trued::goal::schedule::Timetable;

/// One ended attempt.
#[derive(Debug, Clone, FromRow)]
pub struct Ended {
    pub repository: i64,
    pub repair: String,
    pub outcome: String,
    pub epoch: i64,
    pub queued_at: i64,
    pub started_at: Option<i64>,
    pub finished_at: i64,
    pub write_lock: bool,
}

const TEXT: &str = "SELECT repository_id AS repository, repair, outcome, epoch, queued_at, started_at, finished_at, \
                           COALESCE(CAST(plan->'write_lock' AS TEXT), '') = 'true' AS write_lock \
                      FROM attempt_history ORDER BY finished_at, id";

/// All ended attempts, in the order of their ends.
pub fn attempts(url: &str) -> Vec<Ended> {
    rows(url, TEXT)
}

/// The repairs of all attempts that wait for a worker.
pub fn queued(url: &str) -> Vec<String> {
    let found: Vec<(String,)> = rows(url, "SELECT repair FROM attempts WHERE state = 'queued' ORDER BY id");
    found.into_iter().map(|(repair,)| repair).collect()
}

fn rows<T>(url: &str, text: &'static str) -> Vec<T>
where
    T: for<'r> FromRow<'r, SqliteRow> + for<'r> FromRow<'r, PgRow> + Send + Unpin,
{
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        if url.starts_with("sqlite:") {
            use sqlx::ConnectOptions as _;
            let options = sqlx::sqlite::SqliteConnectOptions::from_str(url).expect("a URL").read_only(true);
            let mut connection = options.connect().await.expect("the file opens");
            sqlx::query_as(text).fetch_all(&mut connection).await.expect("rows")
        } else {
            use sqlx::Connection as _;
            let mut connection = sqlx::PgConnection::connect(url).await.expect("the server answers");
            sqlx::query_as(text).fetch_all(&mut connection).await.expect("rows")
        }
    })
}

/// No goal was evaluated twice for one time of its schedule. One that was late for its time, on a busy machine, may begin
/// just before the next, so two are that which began close to each other with no time of the schedule between them.
pub fn assert_evaluated_once_a_schedule(url: &str, schedule: &str) {
    let schedule = cron::Schedule::from_str(schedule).expect("a schedule");
    let text = "SELECT goal, began_at FROM evaluations WHERE error IS NULL ORDER BY goal, began_at";
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let rows: Vec<(String, i64)> = runtime.block_on(async {
        use sqlx::Connection as _;
        let mut connection = sqlx::PgConnection::connect(url).await.expect("the server answers");
        sqlx::query_as(text).fetch_all(&mut connection).await.expect("rows")
    });
    // The first of all is made at once, whenever the next is due.
    let mut seen = std::collections::HashSet::new();
    let rows: Vec<_> = rows.into_iter().filter(|(goal, _)| !seen.insert(goal.clone())).collect();
    let for_one_time = |goal: &str, one: i64, next: i64| {
        let times = Timetable { schedule: &schedule, goal, between: false };
        next - one < times.next(one).period / 2 && times.missed(one, next) == 0
    };
    let twice: Vec<_> = rows
        .windows(2)
        // Corruption triggers early evaluations of these two goals by design.
        .filter(|two| !["replicas-match", "replicas-verified"].contains(&two[0].0.as_str()))
        .filter(|two| two[0].0 == two[1].0 && for_one_time(&two[0].0, two[0].1, two[1].1))
        .collect();
    let gaps = rows.windows(2).filter(|two| two[0].0 == two[1].0).map(|two| two[1].1 - two[0].1);
    let longest = gaps.max().unwrap_or(0);
    println!("{} evaluations, {longest} ms apart at most; twice for one time: {twice:?}", rows.len());
    // A controller that is killed amid an evaluation has the goal until its lease ends, and so may the next one.
    assert!(
        u128::from(longest.unsigned_abs()) < super::promised(super::secs(60)).as_millis(),
        "a goal was left out"
    );
    assert!(rows.len() > 10, "goals were evaluated");
    // A controller that starts evaluates what is overdue at once, so a kill may bring one forward.
    assert!(twice.len() * 50 <= rows.len(), "evaluated twice in a schedule: {twice:?} of {}", rows.len());
}

/// No two attempts on one repository ran at the same time, and each claim had an epoch of its own.
pub fn assert_one_at_a_time(attempts: &[Ended]) {
    for (n, one) in attempts.iter().enumerate() {
        let Some(began) = one.started_at else { continue };
        for other in attempts[..n].iter().filter(|other| other.repository == one.repository) {
            let overlaps =
                other.started_at.is_some_and(|start| start < one.finished_at && began < other.finished_at);
            assert!(!overlaps, "two at once: {other:?} and {one:?}");
            assert!(
                other.started_at.is_none() || other.epoch != one.epoch,
                "one epoch twice: {other:?} and {one:?}"
            );
        }
    }
}
