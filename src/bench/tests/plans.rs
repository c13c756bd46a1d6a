//! How the engines answer each statement of `database/` and each shipped goal: by an index, and never by reading a table
//! whole that grows with the fleet.
//!
//! `plans.txt` keeps SQLite's plans, which are the same on every machine. A text that stayed must keep its plan, whatever
//! happens to indexes; one that is new or changed is judged by the rule alone until the file is written anew:
//! `INSTA_UPDATE=always cargo test --lib plans::`. On PostgreSQL a plan depends on what there is, so there is a fleet.

use crate::database::Engine;
use crate::database::sample::{self, Sample};
use crate::database::scratch::Scratch;
use crate::database::tests::postgres;
use crate::database::tests::statements::{Statement, statements};
use crate::goal::session::Source;
use crate::goal::shipped;
use sqlx::{Connection as _, Executor as _, PgConnection, Row as _, SqliteConnection};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

/// Tables that grow with the fleet, or with time.
const LARGE: [&str; 5] = ["repositories", "replicas", "findings", "attempt_history", "finding_history"];

/// Those that may read one whole, by the beginnings of their names, and why.
const MAY: &[(&str, &str)] = &[
    ("crowd::", "makes a fleet for tests"),
    ("sample::", "makes a fleet for measuring, or watches a measurement"),
    ("drains::blockers", "asked by a person who empties a fileserver: looks through what waits"),
    ("goals::close", "findings of goals whose files are gone: they may be all that there are"),
    (
        "goal disks-balance",
        "a window of what the fullest hold, which is most of a small fleet; and the last number",
    ),
    ("happenings::opened", "the newest findings, up to a bound"),
    ("history::", "batches of a bound that no plan for all bounds knows"),
    ("report::backlog::by_fileserver", "counts the backlog"),
    ("report::backlog::counts", "counts the backlog"),
    ("report::backlog::ids", "the findings that a person chose, page by page"),
    ("report::story::closed, of a fileserver", "from the newest on, until there are enough"),
    ("report::story::ended, of a fileserver", "from the newest on, until there are enough"),
    ("repositories::page_behind", "suspects that lack copies: counts those of each"),
    ("stops::count", "asked by a person: every repository of a fileserver"),
    ("suspects::populations", "the audit counts all, once a pass"),
    ("suspects::upper_bound", "the end of a slice: so many ids on, and nothing but ids"),
];

/// An index that has a condition, and all the same holds nearly every row.
const NEARLY_WHOLE: &str = "findings_by_urgency";

fn may(label: &str) -> bool {
    MAY.iter().any(|(beginning, _)| label.starts_with(beginning))
}

/// Under which names a statement reads large tables.
fn large_names(text: &str) -> BTreeSet<String> {
    let words: Vec<&str> =
        text.split(|c: char| !(c.is_alphanumeric() || c == '_')).filter(|word| !word.is_empty()).collect();
    let mut names = BTreeSet::new();
    for (index, table) in words.iter().enumerate().filter(|(_, word)| LARGE.contains(word)) {
        // Columns have such names, too.
        if index == 0 || !["FROM", "JOIN", "INTO", "UPDATE"].contains(&words[index - 1]) {
            continue;
        }
        names.insert((*table).to_owned());
        let next = words[index + 1..].iter().find(|word| **word != "AS");
        names.extend(next.filter(|word| word.len() == 1).map(|word| (*word).to_owned()));
    }
    names
}

/// How a plan tells that rows are read from some number on to the last: a bound on the answer is none on them, where a
/// join leaves few.
const ONWARD: [&str; 3] = ["(id>?)", "(repository_id>?)", "(rowid>?)"];

/// Whether a step of SQLite's plan reads a large table whole: all rows, or an index that holds all, or either from some
/// number on.
fn reads_whole(step: &str, names: &BTreeSet<String>, partial: &BTreeSet<String>) -> bool {
    let mut words = step.split(' ');
    let how = words.next();
    let large = words.next().is_some_and(|name| names.contains(name));
    let whole = match how {
        Some("SCAN") => true,
        Some("SEARCH") => words.next_back().is_some_and(|range| ONWARD.contains(&range)),
        _ => false,
    };
    large && whole && !words.next_back().is_some_and(|index| partial.contains(index) && index != NEARLY_WHOLE)
}

#[test]
fn reading_from_a_number_on_is_reading_whole() {
    let names = BTreeSet::from(["r".to_owned()]);
    let partial = BTreeSet::from(["replicas_not_live".to_owned()]);
    let whole = |step: &str| reads_whole(step, &names, &partial);
    assert!(whole("SCAN r") && whole("SEARCH r USING PRIMARY KEY (repository_id>?)"));
    assert!(!whole("SCAN f") && !whole("SCAN r USING COVERING INDEX replicas_not_live"));
    assert!(!whole("SEARCH r USING INDEX replicas_not_live (repository_id>?)"));
    assert!(!whole("SEARCH r USING INDEX replicas_by_fileserver (fileserver_id=? AND repository_id>?)"));
}

fn digest(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex().chars().take(8).collect()
}

type Plans = BTreeMap<String, Vec<String>>;

/// Holds the plans against those that are kept, or writes them.
fn hold(plans: &Plans) {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/bench/tests/plans.txt");
    if std::env::var("INSTA_UPDATE").is_ok_and(|how| how == "always") {
        let mut text = String::new();
        for (name, steps) in plans {
            let _ = writeln!(text, "{name}\n  {}\n", steps.join("\n  "));
        }
        std::fs::write(path, text).expect("written");
    }
    let text = std::fs::read_to_string(path).expect("the plans that are kept");
    let block = |block: &str| {
        let mut lines =
            block.lines().map(|line| line.trim_start().to_owned()).filter(|line| !line.is_empty());
        Some((lines.next()?, lines.collect::<Vec<_>>()))
    };
    let kept: Plans = text.split("\n\n").filter_map(block).collect();
    let known = plans.iter().filter_map(|(name, steps)| Some((name, steps, kept.get(name)?)));
    assert!(known.clone().count() > plans.len() / 2, "most texts are new: write the plans anew");
    let others: Vec<_> = known.filter(|(_, steps, before)| steps != before).collect();
    assert!(others.is_empty(), "other plans than before (name, now, before): {others:#?}");
}

#[tokio::test]
#[allow(clippy::disallowed_types, reason = "texts of the database's room, read from its sources")]
async fn nothing_reads_a_large_table_whole_on_sqlite_and_plans_stay() {
    let scratch = Scratch::sqlite().await.expect("a scratch database");
    let path = scratch.url().replace("sqlite:", "sqlite://");
    let mut connection = SqliteConnection::connect(&path).await.expect("a connection");
    let partial = "SELECT name FROM sqlite_schema WHERE type = 'index' AND sql LIKE '% WHERE %'";
    let partial: Vec<String> = sqlx::query_scalar(partial).fetch_all(&mut connection).await.expect("indexes");
    let partial: BTreeSet<_> = partial.into_iter().collect();
    let views = "SELECT name, sql FROM sqlite_schema WHERE type = 'view'";
    let views: Vec<(String, String)> = sqlx::query_as(views).fetch_all(&mut connection).await.expect("views");
    let (mut plans, mut broken) = (Plans::new(), Vec::new());
    for one in statements().into_iter().filter(|one| one.is_for(Engine::Sqlite)) {
        if one.makes_a_table() {
            connection.execute(sqlx::AssertSqlSafe(one.text)).await.expect("made");
            continue;
        }
        let Statement { label, text } = one;
        let asked = sqlx::query(sqlx::AssertSqlSafe(format!("EXPLAIN QUERY PLAN {text}")));
        // What is no question and no change has no plan.
        let Ok(rows) = asked.fetch_all(&mut connection).await else { continue };
        let steps: Vec<String> = rows.iter().map(|row| row.get(3)).collect();
        // A plan has the names of the views that a statement reads, too.
        let read =
            views.iter().filter(|(name, _)| text.contains(name.as_str())).map(|(_, text)| text.as_str());
        let names = read.chain([text.as_str()]).flat_map(large_names).collect();
        let whole = steps.iter().filter(|step| !may(&label) && reads_whole(step, &names, &partial));
        broken.extend(whole.map(|step| format!("{label}: {step}")));
        plans.insert(format!("{label} {}", digest(&text)), steps);
    }
    let source = Source::new(scratch.url()).expect("a source");
    for goal in shipped::shipped(source.engine()).expect("goals") {
        let plan = source.plan(&goal).await.expect("a plan");
        let name = format!("goal {}", goal.name);
        let whole = plan.scans.iter().filter(|_| !may(&name));
        broken.extend(whole.map(|scan| format!("{name}: {}", scan.table)));
        let again = plan.recheck_scans.iter();
        broken.extend(again.map(|scan| format!("{name}, before each repair: {}", scan.table)));
        let steps = plan.lines.iter().map(|line| line.trim_start().to_owned()).collect();
        plans.insert(format!("goal {} {}", goal.name, digest(&goal.text)), steps);
    }
    assert!(broken.is_empty(), "{broken:#?}");
    hold(&plans);
}

/// Histories and findings of many goals, as a fleet has them after a while.
const WORK: &str = "UPDATE findings SET goal = 'g' || id % 40, opened_evaluation = id % 1000;
    INSERT INTO attempt_history (id, finding_id, goal, subject, repository_id, repair, step, number, outcome, plan,
           source_id, destination_id, bytes, epoch, worker, queued_at, started_at, finished_at, message)
    SELECT i, i, 'g' || i % 40, 'repository:' || i, i, 'verify', 'verify', 1, 'succeeded', '{}', 1 + i % 300, 1 + i % 300,
           0, 1, 'w', now - i * 1000, now - i * 1000, now - i * 1000, '' FROM generate_series(1, 34000) i, clock;
    INSERT INTO finding_history (id, goal, subject, repository_id, fileserver_id, priority, evidence, opened_at, closed_at,
           tries, ineffective)
    SELECT i, 'g' || i % 40, 'repository:' || i, i, 1 + i % 300, 1, '{}', now - i * 1000, now - i * 1000, 0, 0
      FROM generate_series(1, 34000) i, clock;
    VACUUM ANALYZE";

/// Large tables that a plan of PostgreSQL reads whole.
fn whole(node: &serde_json::Value, partial: &BTreeSet<String>, found: &mut BTreeSet<String>) {
    let text = |key: &str| node[key].as_str().unwrap_or_default();
    let along = node["Index Cond"].is_null()
        && (text("Index Name") == NEARLY_WHOLE || !partial.contains(text("Index Name")));
    let read = match text("Node Type") {
        "Seq Scan" => true,
        "Index Scan" | "Index Only Scan" => along,
        _ => false,
    };
    if read && LARGE.contains(&text("Relation Name")) {
        found.insert(text("Relation Name").to_owned());
    }
    node["Plans"].as_array().into_iter().flatten().for_each(|node| whole(node, partial, found));
}

/// The plan that a prepared statement comes to, whatever it is given.
#[allow(clippy::disallowed_types, reason = "texts of the database's room, read from its sources")]
async fn plan(connection: &mut PgConnection, text: &str) -> Option<serde_json::Value> {
    let head = text.split(" */ ").nth(1).and_then(|rest| rest.split_whitespace().next())?;
    if !["SELECT", "INSERT", "UPDATE", "DELETE", "WITH"].contains(&head) {
        return None;
    }
    let given = (1..=99).take_while(|number| text.contains(&format!("${number}"))).map(|_| "NULL");
    let given = given.collect::<Vec<_>>().join(", ");
    let given = if given.is_empty() { given } else { format!("({given})") };
    sqlx::raw_sql(sqlx::AssertSqlSafe(format!("PREPARE one AS {text}")))
        .execute(&mut *connection)
        .await
        .expect(text);
    let asked = sqlx::AssertSqlSafe(format!("EXPLAIN (FORMAT JSON) EXECUTE one{given}"));
    let row = sqlx::raw_sql(asked).fetch_one(&mut *connection).await.expect(text);
    sqlx::raw_sql("DEALLOCATE one").execute(connection).await.expect("forgotten");
    let said: String = row.try_get_unchecked(0).expect("a text");
    serde_json::from_str::<serde_json::Value>(&said).ok().map(|mut plan| plan[0]["Plan"].take())
}

#[tokio::test]
#[allow(clippy::disallowed_types, reason = "texts of the database's room, read from its sources")]
async fn nothing_reads_a_large_table_whole_on_postgres() {
    let Some(scratch) = postgres().await else { return };
    let fleet = Sample { repositories: 34_000, fileservers: 300, racks: 30, wanted: 3, stale: 100, seed: 1 };
    fleet.make(scratch.database(), |_| {}).await.expect("a fleet");
    sample::ready(scratch.database(), 0, 10_000).await.expect("findings");
    let mut connection = PgConnection::connect(scratch.url()).await.expect("a connection");
    for text in WORK.split(';') {
        connection.execute(sqlx::AssertSqlSafe(text)).await.expect("work");
    }
    connection.execute("SET plan_cache_mode = force_generic_plan").await.expect("set");
    let partial = "SELECT CAST(indexrelid AS regclass)::text FROM pg_index WHERE indpred IS NOT NULL";
    let partial: Vec<String> = sqlx::query_scalar(partial).fetch_all(&mut connection).await.expect("indexes");
    let partial: BTreeSet<_> = partial.into_iter().collect();
    let mut broken = Vec::new();
    for one in statements().into_iter().filter(|one| one.is_for(Engine::Postgres)) {
        if one.makes_a_table() {
            connection.execute(sqlx::AssertSqlSafe(one.text)).await.expect("made");
            continue;
        }
        let mut found = BTreeSet::new();
        if let Some(plan) = plan(&mut connection, &one.text).await.filter(|_| !may(&one.label)) {
            whole(&plan, &partial, &mut found);
        }
        broken.extend(found.iter().map(|table| format!("{}: {table}", one.label)));
    }
    let source = Source::new(scratch.url()).expect("a source");
    for goal in shipped::shipped(source.engine()).expect("goals") {
        let plan = source.plan(&goal).await.expect("a plan");
        let name = format!("goal {}", goal.name);
        let whole = plan.scans.iter().filter(|_| !may(&name));
        broken.extend(whole.map(|scan| format!("{name}: {}", scan.table)));
        let again = plan.recheck_scans.iter();
        broken.extend(again.map(|scan| format!("{name}, before each repair: {}", scan.table)));
    }
    broken.extend(whole_with_grown_fileservers(&source, &mut connection).await);
    broken.extend(merged_with_the_first_slice(&scratch, &source, &mut connection).await);
    broken.extend(whole_with_a_large_slice(&scratch, &source, &mut connection).await);
    broken.extend(whole_after_a_loss(&scratch, &source, &mut connection).await);
    assert!(broken.is_empty(), "{broken:#?}");
    scratch.close().await;
}

/// Statuses make the table `fileservers` many times as large as it was when it was analyzed, and PostgreSQL believes in as many
/// more rows: what the goals that go through all of them read whole then.
async fn whole_with_grown_fileservers(source: &Source, connection: &mut PgConnection) -> Vec<String> {
    let grow = "UPDATE pg_class SET reltuples = reltuples * 12 WHERE relname = 'fileservers'";
    connection.execute(grow).await.expect("grown");
    let mut broken = Vec::new();
    let goals = shipped::shipped(source.engine()).expect("goals");
    for goal in
        goals.iter().filter(|goal| ["replicas-verified", "replicas-scrubbed"].contains(&goal.name.as_str()))
    {
        let lines = source.plan(goal).await.expect("a plan").lines;
        let whole = lines.iter().filter(|line| line.contains("Seq Scan on replicas "));
        broken.extend(whole.map(|line| format!("{}, with many statuses: {line}", goal.name)));
    }
    broken
}

/// Merge joins of goals over suspects while the audit is at the lowest ids. The planner takes them for ending with the slice;
/// one whose other side has no row that meets its condition reads that table to its end.
async fn merged_with_the_first_slice(
    scratch: &Scratch,
    source: &Source,
    connection: &mut PgConnection,
) -> Vec<String> {
    suspect_a_slice(scratch, connection, 300).await;
    steps_over_suspects(source, "with the first slice", |line| line.contains("Merge Cond")).await
}

/// What goals over suspects really read whole where the audit's slice is three in a hundred repositories, as the shipped one
/// is in a fleet of some millions.
async fn whole_with_a_large_slice(
    scratch: &Scratch,
    source: &Source,
    connection: &mut PgConnection,
) -> Vec<String> {
    // A plan is made for the moment 0: what came to be after it would all be too young for a goal with patience.
    for text in [
        "UPDATE fileservers SET health_since = health_since - (SELECT created_at FROM fleet)",
        "UPDATE replicas SET state_since = state_since - (SELECT created_at FROM fleet)",
        "VACUUM (FULL, ANALYZE) fileservers, replicas, repositories",
    ] {
        connection.execute(text).await.expect("times are moved");
    }
    suspect_a_slice(scratch, connection, 1_000).await;
    steps_over_suspects(source, "with a large slice", scans_a_large_table).await
}

/// Makes the ids up to `until` the only suspects, till the next refresh.
async fn suspect_a_slice(scratch: &Scratch, connection: &mut PgConnection, until: i64) {
    let slice =
        |until: i64| sqlx::query("UPDATE counters SET value = $1 WHERE name = 'audit_until'").bind(until);
    slice(until).execute(&mut *connection).await.expect("a slice");
    crate::database::suspects::refresh(scratch.database()).await.expect("suspects");
    connection.execute("DELETE FROM suspect WHERE slight; ANALYZE suspect").await.expect("analyzed");
    slice(0).execute(connection).await.expect("no slice");
}

fn scans_a_large_table(line: &str) -> bool {
    LARGE.iter().any(|table| line.contains(&format!("Seq Scan on {table} ")))
}

/// What goals over suspects really read whole once a fileserver of 300 is lost: one repository in a hundred is a suspect.
async fn whole_after_a_loss(
    scratch: &Scratch,
    source: &Source,
    connection: &mut PgConnection,
) -> Vec<String> {
    let lose = "UPDATE fileservers SET health = 'offline', counts = FALSE WHERE name = 'fs-1'";
    connection.execute(lose).await.expect("lost");
    crate::database::suspects::refresh(scratch.database()).await.expect("suspects");
    connection.execute("ANALYZE suspect, fileservers").await.expect("analyzed");
    steps_over_suspects(source, "after a loss", scans_a_large_table).await
}

/// The steps that are `wrong` in the plans of goals over suspects, each with its goal and the `occasion`.
async fn steps_over_suspects(source: &Source, occasion: &str, wrong: impl Fn(&str) -> bool) -> Vec<String> {
    let mut broken = Vec::new();
    for goal in shipped::shipped(source.engine()).expect("goals").iter().filter(|goal| goal.suspects) {
        let lines = source.plan(goal).await.expect("a plan").lines;
        let steps = lines.iter().filter(|line| wrong(line));
        broken.extend(steps.map(|line| format!("{}, {occasion}: {line}", goal.name)));
    }
    broken
}
