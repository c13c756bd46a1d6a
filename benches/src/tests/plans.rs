//! Checks that every statement in `trued-db` and every built-in goal uses an index and never fully
//! scans a table that grows with the fleet.
//!
//! `plans.txt` is a snapshot of SQLite's plans, which are the same on every machine. An unchanged
//! statement must keep its plan, even if indexes change. New or changed statements are only checked
//! for full scans until the snapshot is updated with `INSTA_UPDATE=always cargo test --lib
//! plans::`. PostgreSQL plans depend on the data, so that test creates a fleet.

use crate::synthetic_fleet::{self, SyntheticFleet};
use sqlx::{Connection as _, Executor as _, PgConnection, Row as _, SqliteConnection};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use trued_db::Engine;
use trued_db::scratch::ScratchDatabase;
use trued_db::testing::backlog::SyntheticBacklog;
use trued_db::testing::postgres;
use trued_db::testing::statements::{Statement, statements_for};
use trued_goals::builtin;
use trued_goals::session::GoalEvaluator;

/// Tables that grow with the fleet or over time.
const LARGE_TABLES: [&str; 8] = [
    "lfs_objects",
    "repositories",
    "repository_labels",
    "replicas",
    "findings",
    "attempt_history",
    "finding_history",
    "traffic",
];

/// Label prefixes of statements that may do a full scan, with the reason.
const FULL_SCAN_ALLOWLIST: &[(&str, &str)] = &[
    ("goals::close", "closes the findings of removed goals, which may be all findings"),
    ("goals::all_repositories_removed", "stops at the first repository that is not removed"),
    ("webhook_events::opened", "reads a limited number of the newest findings"),
    ("history::", "batches use a limit that the generic plan does not know"),
    ("lfs::has_replicated", "run when the store changes; stops at the first replicated object"),
    ("report::backlog::by_fileserver", "counts the backlog"),
    ("report::backlog::counts", "counts the backlog"),
    ("report::backlog::ids", "pages through the findings that an operator selected"),
    ("report::timeline::closed, of a fileserver", "reads newest first, up to a limit"),
    ("report::timeline::finished, of a fileserver", "reads newest first, up to a limit"),
    ("maintenance_leases::count_affected", "run on demand; reads every repository of a fileserver"),
    ("candidates::populations", "the background scan counts everything once per pass"),
    ("fileservers::first_repositories", "reads a fixed number of the first IDs, in order"),
    ("candidates::upper_bound", "finds the end of a batch by reading a fixed number of IDs"),
    ("repositories::sample", "reads a fixed number of the first IDs, in order"),
    ("outbox::to_resign", "reads a fixed number of IDs from a given one, in order"),
    ("restrictions::page", "reads a fixed number of IDs from a given one, in order"),
    ("simulation::random_repositories", "run on demand; only PostgreSQL can sample pages"),
];

/// Statements that only PostgreSQL may plan with a full scan, with the reason.
const POSTGRES_SCAN_ALLOWLIST: &[(&str, &str)] = &[
    ("change_probes::goals_affected_by_repairs", "1,000 lookups cost more than this small table"),
    ("disk_replacement::last_replicas", "run on demand; reads every repository of a fileserver"),
    ("drains::already_stored", "the generic plan assumes ten fileservers, a tenth of the fleet"),
    ("drains::compute_totals", "the generic plan assumes ten fileservers, a tenth of the fleet"),
    ("lfs::count_unmoved", "run on demand; counts what may be all objects"),
    ("lfs::recover_moved", "run in a recovery; updates what may be all objects"),
    ("report::backlog::list", "reads in order of urgency, up to a limit"),
    ("report::traffic::heaviest", "the generic plan assumes a window of a third of the table"),
];

/// A partial index that nevertheless covers almost every row.
const NEARLY_COMPLETE_INDEX: &str = "findings_by_urgency";

fn may_scan(label: &str) -> bool {
    FULL_SCAN_ALLOWLIST.iter().any(|(prefix, _)| label.starts_with(prefix))
}

fn may_scan_on_postgres(label: &str) -> bool {
    may_scan(label) || POSTGRES_SCAN_ALLOWLIST.iter().any(|(prefix, _)| label.starts_with(prefix))
}

/// Returns the names and aliases under which a statement reads large tables.
fn large_names(text: &str) -> BTreeSet<String> {
    let words: Vec<&str> = text
        .split(|c: char| !(c.is_alphanumeric() || c == '_'))
        .filter(|word| !word.is_empty())
        .collect();
    let mut names = BTreeSet::new();
    for (index, table) in words.iter().enumerate().filter(|(_, word)| LARGE_TABLES.contains(word)) {
        // Skip columns with the same name.
        if index == 0 || !["FROM", "JOIN", "INTO", "UPDATE"].contains(&words[index - 1]) {
            continue;
        }
        names.insert((*table).to_owned());
        let next = words[index + 1..].iter().find(|word| **word != "AS");
        names.extend(next.filter(|word| word.len() == 1).map(|word| (*word).to_owned()));
    }
    names
}

/// Plan markers for an open-ended ID range. A `LIMIT` does not bound such a scan if a join discards
/// most rows.
const OPEN_RANGES: [&str; 3] = ["(id>?)", "(repository_id>?)", "(rowid>?)"];

/// Whether a step of an SQLite plan fully scans a large table or a complete index, including
/// open-ended ID ranges.
fn is_full_scan(step: &str, names: &BTreeSet<String>, partial: &BTreeSet<String>) -> bool {
    let mut words = step.split(' ');
    let mode = words.next();
    let large = words.next().is_some_and(|name| names.contains(name));
    let full_scan = match mode {
        Some("SCAN") => true,
        Some("SEARCH") => words.next_back().is_some_and(|range| OPEN_RANGES.contains(&range)),
        _ => false,
    };
    large
        && full_scan
        && !words
            .next_back()
            .is_some_and(|index| partial.contains(index) && index != NEARLY_COMPLETE_INDEX)
}

#[test]
fn open_ended_range_is_a_full_scan() {
    let names = BTreeSet::from(["r".to_owned()]);
    let partial = BTreeSet::from(["replicas_not_live".to_owned()]);
    let full_scan = |step: &str| is_full_scan(step, &names, &partial);
    assert!(full_scan("SCAN r") && full_scan("SEARCH r USING PRIMARY KEY (repository_id>?)"));
    assert!(!full_scan("SCAN f") && !full_scan("SCAN r USING COVERING INDEX replicas_not_live"));
    assert!(!full_scan("SEARCH r USING INDEX replicas_not_live (repository_id>?)"));
    assert!(!full_scan(
        "SEARCH r USING INDEX replicas_by_fileserver (fileserver_id=? AND repository_id>?)"
    ));
}

/// Ignores whitespace, so that a statement keeps its snapshot when only its layout changes.
fn digest(text: &str) -> String {
    let words: String = text.split_whitespace().collect();
    blake3::hash(words.as_bytes()).to_hex().chars().take(8).collect()
}

type Plans = BTreeMap<String, Vec<String>>;

/// Compares the plans with the snapshot, or updates it.
fn assert_snapshot(plans: &Plans) {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/plans.txt");
    if std::env::var("INSTA_UPDATE").is_ok_and(|mode| mode == "always") {
        let mut text = String::new();
        for (name, steps) in plans {
            let _ = writeln!(text, "{name}\n  {}\n", steps.join("\n  "));
        }
        std::fs::write(path, text).expect("write the plan snapshot");
    }
    let text = std::fs::read_to_string(path).expect("the plan snapshot");
    let block = |block: &str| {
        let mut lines =
            block.lines().map(|line| line.trim_start().to_owned()).filter(|line| !line.is_empty());
        Some((lines.next()?, lines.collect::<Vec<_>>()))
    };
    let snapshot: Plans = text.split("\n\n").filter_map(block).collect();
    let known = plans.iter().filter_map(|(name, steps)| Some((name, steps, snapshot.get(name)?)));
    assert!(
        known.clone().count() > plans.len() / 2,
        "most statements are new: update the plan snapshot"
    );
    let changed: Vec<_> = known.filter(|(_, steps, before)| steps != before).collect();
    assert!(changed.is_empty(), "plans changed (name, new, old): {changed:#?}");
}

#[tokio::test]
#[allow(
    clippy::disallowed_types,
    reason = "statements are extracted from the database module's source"
)]
async fn no_full_scans_and_stable_plans_on_sqlite() {
    let scratch = ScratchDatabase::sqlite().await.expect("a scratch database");
    let path = scratch.url().replace("sqlite:", "sqlite://");
    let mut connection = SqliteConnection::connect(&path).await.expect("connect to the database");
    let partial = "SELECT name FROM sqlite_schema WHERE type = 'index' AND sql LIKE '% WHERE %'";
    let partial: Vec<String> =
        sqlx::query_scalar(partial).fetch_all(&mut connection).await.expect("list partial indexes");
    let partial: BTreeSet<_> = partial.into_iter().collect();
    let views = "SELECT name, sql FROM sqlite_schema WHERE type = 'view'";
    let views: Vec<(String, String)> =
        sqlx::query_as(views).fetch_all(&mut connection).await.expect("list views");
    let mut plans = Plans::new();
    let mut violations = Vec::new();
    for statement in statements_for(Engine::Sqlite) {
        if statement.creates_temp_table() {
            connection
                .execute(sqlx::AssertSqlSafe(statement.text))
                .await
                .expect("create a temporary table");
            continue;
        }
        let Statement { label, text } = statement;
        let explain = sqlx::query(sqlx::AssertSqlSafe(format!("EXPLAIN QUERY PLAN {text}")));
        // Statements other than queries and DML have no plan.
        let Ok(rows) = explain.fetch_all(&mut connection).await else { continue };
        let steps: Vec<String> = rows.iter().map(|row| row.get(3)).collect();
        // A plan also names the tables of the views that the statement reads.
        let read = views
            .iter()
            .filter(|(name, _)| text.contains(name.as_str()))
            .map(|(_, text)| text.as_str());
        let names = read.chain([text.as_str()]).flat_map(large_names).collect();
        let full_scan =
            steps.iter().filter(|step| !may_scan(&label) && is_full_scan(step, &names, &partial));
        violations.extend(full_scan.map(|step| format!("{label}: {step}")));
        plans.insert(format!("{label} {}", digest(&text)), steps);
    }
    let source = GoalEvaluator::new(scratch.url()).expect("create the goal evaluator");
    for goal in builtin::builtin_goals(source.engine()).expect("load built-in goals") {
        let plan = source.plan(&goal).await.expect("explain the goal query");
        let name = format!("goal {}", goal.name);
        let full_scan = plan.scans.iter().filter(|_| !may_scan(&name));
        violations.extend(full_scan.map(|scan| format!("{name}: {}", scan.table)));
        let recheck_scans = plan.recheck_scans.iter();
        violations.extend(recheck_scans.map(|scan| format!("{name}, recheck: {}", scan.table)));
        let steps = plan.lines.iter().map(|line| line.trim_start().to_owned()).collect();
        plans.insert(format!("goal {} {}", goal.name, digest(&goal.text)), steps);
    }
    violations.extend(scans_by_owner(&source).await);
    assert!(violations.is_empty(), "{violations:#?}");
    assert_snapshot(&plans);
}

/// Returns the full scans of goals that select one owner.
async fn scans_by_owner(source: &GoalEvaluator) -> Vec<String> {
    let mut violations = Vec::new();
    for view in ["placements", "replica_details", "repository_redundancy"] {
        let sql = format!("SELECT repository_id FROM {view} WHERE owner = 'eu'");
        let goal = super::goal_kinds::goal(source, &sql);
        let scans = source.plan(&goal).await.expect("explain the goal query").scans;
        violations.extend(scans.iter().map(|scan| format!("{view}, by owner: {}", scan.table)));
    }
    violations
}

/// Seeds history and findings for many goals, like a fleet that has run for a while.
const SEED_HISTORY: &str = r"
    UPDATE findings
       SET goal = 'g' || id % 40, opened_evaluation = id % 1000;
    INSERT INTO attempt_history
           (id, finding_id, goal, subject, repository_id, repair, step, number, outcome, plan,
            source_id, destination_id, bytes, epoch, worker, queued_at, started_at, finished_at,
            message)
    SELECT i, i,
           'g' || i % 40,
           'repository:' || i,
           i, 'verify', 'verify', 1, 'succeeded', '{}',
           1 + i % 300,
           1 + i % 300,
           0, 1, 'w',
           now - i * 1000,
           now - i * 1000,
           now - i * 1000,
           ''
      FROM generate_series(1, 34000) i, clock;
    INSERT INTO finding_history
           (id, goal, subject, repository_id, fileserver_id, priority, evidence, opened_at,
            closed_at, tries, ineffective)
    SELECT i,
           'g' || i % 40,
           'repository:' || i,
           i,
           1 + i % 300,
           1, '{}',
           now - i * 1000,
           now - i * 1000,
           0, 0
      FROM generate_series(1, 34000) i, clock;
    INSERT INTO repository_labels (repository_id, key, value)
    SELECT id, 'team', 't' || id % 100
      FROM repositories;
    INSERT INTO lfs_objects (repository_id, oid, bytes, state, checked_at)
    SELECT 1 + i % 3400, lpad(to_hex(i), 64, '0'), 1, 'intact', now - i * 1000
      FROM generate_series(1, 34000) i, clock;
    VACUUM ANALYZE";

/// Collects the large tables that a PostgreSQL plan scans fully.
fn collect_full_scans(
    node: &serde_json::Value,
    partial: &BTreeSet<String>,
    found: &mut BTreeSet<String>,
) {
    let text = |key: &str| node[key].as_str().unwrap_or_default();
    let unbounded = node["Index Cond"].is_null()
        && (text("Index Name") == NEARLY_COMPLETE_INDEX || !partial.contains(text("Index Name")));
    let read = match text("Node Type") {
        "Seq Scan" => true,
        "Index Scan" | "Index Only Scan" => unbounded,
        _ => false,
    };
    if read && LARGE_TABLES.contains(&text("Relation Name")) {
        found.insert(text("Relation Name").to_owned());
    }
    node["Plans"]
        .as_array()
        .into_iter()
        .flatten()
        .for_each(|node| collect_full_scans(node, partial, found));
}

/// Returns the generic plan of a prepared statement.
#[allow(
    clippy::disallowed_types,
    reason = "statements are extracted from the database module's source"
)]
async fn plan(connection: &mut PgConnection, text: &str) -> Option<serde_json::Value> {
    let head = text.split_once("*/")?.1.split_whitespace().next()?;
    if !["SELECT", "INSERT", "UPDATE", "DELETE", "WITH"].contains(&head) {
        return None;
    }
    let arguments =
        (1..=99).take_while(|number| text.contains(&format!("${number}"))).map(|_| "NULL");
    let arguments = arguments.collect::<Vec<_>>().join(", ");
    let arguments = if arguments.is_empty() { arguments } else { format!("({arguments})") };
    sqlx::raw_sql(sqlx::AssertSqlSafe(format!("PREPARE one AS {text}")))
        .execute(&mut *connection)
        .await
        .expect(text);
    let explain = sqlx::AssertSqlSafe(format!("EXPLAIN (FORMAT JSON) EXECUTE one{arguments}"));
    let row = sqlx::raw_sql(explain).fetch_one(&mut *connection).await.expect(text);
    sqlx::raw_sql("DEALLOCATE one").execute(connection).await.expect("deallocate the statement");
    let json: String = row.try_get_unchecked(0).expect("the plan text");
    serde_json::from_str::<serde_json::Value>(&json).ok().map(|mut plan| plan[0]["Plan"].take())
}

#[tokio::test]
#[allow(
    clippy::disallowed_types,
    reason = "statements are extracted from the database module's source"
)]
async fn no_full_scans_on_postgres() {
    let Some(scratch) = postgres().await else { return };
    let fleet = SyntheticFleet {
        repositories: 34_000,
        fileservers: 300,
        racks: 30,
        // With two zones, the index of uneven repositories lists every repository.
        zones: 2,
        replication_factor: 3,
        stale_per_million: 100,
        seed: 1,
    };
    fleet.create(scratch.database(), |_| {}).await.expect("create the synthetic fleet");
    synthetic_fleet::insert_ready_findings(scratch.database(), 0, 10_000)
        .await
        .expect("insert findings");
    SyntheticBacklog::add_traffic(scratch.database(), 3).await.expect("insert traffic");
    let mut connection =
        PgConnection::connect(scratch.url()).await.expect("connect to the database");
    for text in SEED_HISTORY.split(';') {
        connection.execute(sqlx::AssertSqlSafe(text)).await.expect("insert test data");
    }
    connection
        .execute("SET plan_cache_mode = force_generic_plan")
        .await
        .expect("force generic plans");
    let partial =
        "SELECT CAST(indexrelid AS regclass)::text FROM pg_index WHERE indpred IS NOT NULL";
    let partial: Vec<String> =
        sqlx::query_scalar(partial).fetch_all(&mut connection).await.expect("list partial indexes");
    let partial: BTreeSet<_> = partial.into_iter().collect();
    let mut violations = Vec::new();
    for statement in statements_for(Engine::Postgres) {
        if statement.creates_temp_table() {
            connection
                .execute(sqlx::AssertSqlSafe(statement.text))
                .await
                .expect("create a temporary table");
            continue;
        }
        let mut found = BTreeSet::new();
        let plan = plan(&mut connection, &statement.text).await;
        if let Some(plan) = plan.filter(|_| !may_scan_on_postgres(&statement.label)) {
            collect_full_scans(&plan, &partial, &mut found);
        }
        violations.extend(found.iter().map(|table| format!("{}: {table}", statement.label)));
    }
    let source = GoalEvaluator::new(scratch.url()).expect("create the goal evaluator");
    for goal in builtin::builtin_goals(source.engine()).expect("load built-in goals") {
        let plan = source.plan(&goal).await.expect("explain the goal query");
        let name = format!("goal {}", goal.name);
        let full_scan = plan.scans.iter().filter(|_| !may_scan(&name));
        violations.extend(full_scan.map(|scan| format!("{name}: {}", scan.table)));
        let recheck_scans = plan.recheck_scans.iter();
        violations.extend(recheck_scans.map(|scan| format!("{name}, recheck: {}", scan.table)));
    }
    violations.extend(scans_with_bloated_fileservers(&source, &mut connection).await);
    violations.extend(merge_joins_with_first_batch(&source, &mut connection).await);
    violations.extend(scans_with_large_batch(&source, &mut connection).await);
    violations.extend(scans_after_loss(&scratch, &source, &mut connection).await);
    violations.extend(scans_by_owner(&source).await);
    assert!(violations.is_empty(), "{violations:#?}");
    scratch.close().await;
}

/// Returns the full scans of goals that iterate over all fileservers when that table is bloated.
/// Heartbeats grow it far beyond its analyzed size, and PostgreSQL scales its row estimate
/// accordingly.
async fn scans_with_bloated_fileservers(
    source: &GoalEvaluator,
    connection: &mut PgConnection,
) -> Vec<String> {
    let grow = "UPDATE pg_class SET reltuples = reltuples * 12 WHERE relname = 'fileservers'";
    connection.execute(grow).await.expect("grow the fleet");
    let mut violations = Vec::new();
    let goals = builtin::builtin_goals(source.engine()).expect("load built-in goals");
    for goal in goals
        .iter()
        .filter(|goal| ["replicas-verified", "replicas-scrubbed"].contains(&goal.name.as_str()))
    {
        let lines = source.plan(goal).await.expect("explain the goal query").lines;
        let full_scan = lines.iter().filter(|line| line.contains("Seq Scan on replicas "));
        violations.extend(
            full_scan
                .map(|line| format!("{}, with a bloated fileservers table: {line}", goal.name)),
        );
    }
    violations
}

/// Returns the merge joins of candidate-scoped goals while the candidates are the lowest
/// IDs. The planner expects them to end with the batch, but one whose other side has no matching
/// row reads that whole table.
async fn merge_joins_with_first_batch(
    source: &GoalEvaluator,
    connection: &mut PgConnection,
) -> Vec<String> {
    set_candidate_batch(connection, 300).await;
    candidate_goal_steps(source, "with the first batch", |line| line.contains("Merge Cond")).await
}

/// Returns the full scans of candidate-scoped goals when 3 % of all repositories are candidates.
async fn scans_with_large_batch(
    source: &GoalEvaluator,
    connection: &mut PgConnection,
) -> Vec<String> {
    // Plans are made for time 0, so later timestamps would be too recent for goals with a minimum
    // age.
    for text in [
        "UPDATE fileservers SET health_since = health_since - (SELECT created_at FROM fleet)",
        "UPDATE replicas SET state_since = state_since - (SELECT created_at FROM fleet)",
        "VACUUM (FULL, ANALYZE) fileservers, replicas, repositories",
    ] {
        connection.execute(text).await.expect("timestamps are shifted");
    }
    set_candidate_batch(connection, 1_000).await;
    candidate_goal_steps(source, "with a large batch", scans_a_large_table).await
}

/// Makes the IDs up to `until` the only candidates until the next refresh.
async fn set_candidate_batch(connection: &mut PgConnection, until: i64) {
    connection.execute("DELETE FROM candidates").await.expect("clear candidates");
    sqlx::query(
        "INSERT INTO candidates (repository_id) SELECT id FROM repositories WHERE id <= $1",
    )
    .bind(until)
    .execute(&mut *connection)
    .await
    .expect("add candidates");
    connection.execute("ANALYZE candidates").await.expect("analyze tables");
}

fn scans_a_large_table(line: &str) -> bool {
    LARGE_TABLES.iter().any(|table| line.contains(&format!("Seq Scan on {table} ")))
}

/// Returns the full scans of candidate-scoped goals after one of 300 fileservers is lost, which
/// makes 1 % of repositories candidates.
async fn scans_after_loss(
    scratch: &ScratchDatabase,
    source: &GoalEvaluator,
    connection: &mut PgConnection,
) -> Vec<String> {
    let lose = r"
        UPDATE fileservers
           SET health = 'offline', counts_for_replication = FALSE
         WHERE name = 'fs-1'";
    connection.execute(lose).await.expect("simulate a fileserver loss");
    trued_db::reconcile::candidates::refresh(scratch.database()).await.expect("refresh candidates");
    connection.execute("ANALYZE candidates, fileservers").await.expect("analyze tables");
    candidate_goal_steps(source, "after a loss", scans_a_large_table).await
}

/// Returns the matching plan steps of candidate-scoped goals, each labelled with its goal and
/// scenario.
async fn candidate_goal_steps(
    source: &GoalEvaluator,
    scenario: &str,
    is_violation: impl Fn(&str) -> bool,
) -> Vec<String> {
    let mut violations = Vec::new();
    for goal in builtin::builtin_goals(source.engine())
        .expect("load built-in goals")
        .iter()
        .filter(|goal| goal.candidates_only)
    {
        let lines = source.plan(goal).await.expect("explain the goal query").lines;
        let steps = lines.iter().filter(|line| is_violation(line));
        violations.extend(steps.map(|line| format!("{}, {scenario}: {line}", goal.name)));
    }
    violations
}
