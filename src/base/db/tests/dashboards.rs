//! Tests that the published views match their list and documentation and use indexes, and that the
//! dashboard role reads them and nothing private.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr as _;

use sqlx::postgres::PgConnectOptions;
use sqlx::{ConnectOptions as _, Row as _};
use trued_model::published::{self, PRIVATE, PUBLISHED};

use super::*;
use crate::Engine;
use crate::access::dashboards_role;
use crate::access::goals_role::RoleStatus;
use crate::testing::backlog::SyntheticBacklog;

const VIEWS_DOC: &str = include_str!("../../../../docs/reference/views.md");

const GRAFANA_DASHBOARDS: [&str; 3] = [
    include_str!("../../../../packaging/grafana/fleet.json"),
    include_str!("../../../../packaging/grafana/backlog.json"),
    include_str!("../../../../packaging/grafana/routers.json"),
];

/// The title and the query of each SQL panel of the dashboards, for the first two minutes of time.
fn panels() -> BTreeMap<String, String> {
    let boards =
        GRAFANA_DASHBOARDS.map(|board| serde_json::from_str::<serde_json::Value>(board).unwrap());
    let mut found = BTreeMap::new();
    for panel in boards.iter().flat_map(|board| board["panels"].as_array().unwrap()) {
        let targets = panel["targets"].as_array().unwrap();
        for text in targets.iter().filter_map(|target| target["rawSql"].as_str()) {
            let sql = text.replace("$__from", "0").replace("$__to", "120000");
            assert_eq!(found.insert(panel["title"].as_str().unwrap().to_owned(), sql), None);
        }
    }
    found
}

/// The example queries of the documentation.
fn examples() -> Vec<&'static str> {
    let blocks = VIEWS_DOC.split("```sql\n").skip(1);
    blocks.map(|block| block.split_once(";\n```").unwrap().0).collect()
}

/// The columns that the reference promises. Its generator reads SQL text, not a database.
fn documented(view: &str) -> BTreeSet<&'static str> {
    let section = VIEWS_DOC.split(&format!("## `{view}`\n")).nth(1).unwrap_or_default();
    let section = section.split("\n## ").next().unwrap_or_default().trim_start();
    if let Some((_, rest)) = section.split_once("\nThe rows of `") {
        return documented(rest.split_once('`').unwrap().0);
    }
    let is_list = |text: &&str| text.starts_with("Columns:") || text.starts_with("Other columns:");
    let lists = section.split("\n\n").filter(is_list);
    let items = section.lines().filter_map(|line| line.strip_prefix("- ")?.split(':').next());
    lists.chain(items).flat_map(|text| text.split('`').skip(1).step_by(2)).collect()
}

/// Returns the type of each column. Those of SQLite's views have none.
async fn columns(db: &Database, view: &str) -> BTreeMap<String, String> {
    let text = db.engine().sql(
        "SELECT name, '' FROM pragma_table_xinfo($1)",
        r"SELECT column_name::text, data_type::text
            FROM information_schema.columns
           WHERE table_name = $1 AND table_schema = current_schema()",
    );
    let columns: Vec<(String, String)> = db.read(text).bind(view).fetch_all().await.unwrap();
    columns.into_iter().collect()
}

/// Typical dashboard queries, each with the table that it must not scan.
const INDEXED_QUERIES: [(&str, &str); 9] = [
    ("SELECT * FROM open_findings WHERE goal = 'a'", "findings"),
    ("SELECT * FROM closed_findings WHERE closed_at >= 9000000000000", "finding_history"),
    ("SELECT * FROM evaluations WHERE goal = 'a'", "evaluations"),
    ("SELECT * FROM repair_backlog ORDER BY priority DESC, finding_id LIMIT 100", "findings"),
    ("SELECT * FROM goal_status ORDER BY goal", "findings"),
    ("SELECT * FROM fileserver_status ORDER BY fileserver", "replicas"),
    (
        r"SELECT *
            FROM repair_history
           WHERE finished_at >= 9000000000000
           ORDER BY finished_at DESC
           LIMIT 100",
        "attempt_history",
    ),
    ("SELECT * FROM repository_redundancy WHERE repository = 'a'", "repositories"),
    ("SELECT * FROM impaired_repositories ORDER BY availability LIMIT 100", "repositories"),
];

/// The first fileserver has just died, the last is being evacuated, and a repair fails and waits.
const DAMAGE: [&str; 5] = [
    r"INSERT INTO backlog_history (minute, findings, findings_by_goal, bytes_to_copy, sampled_at)
      VALUES (0, 5, '{}', 500, 0), (60000, 3, '{}', 300, 60000)",
    "UPDATE fileservers SET health = 'offline' WHERE id = 1",
    "UPDATE fileservers SET intent = 'evacuate', drain_since = 1 WHERE id = 6",
    r#"UPDATE findings SET state = 'ready', deferral = '{"why": "no_source"}'"#,
    r"INSERT INTO attempt_history
             (id, finding_id, goal, repair, step, number, outcome, subject, repository_id,
              queued_at, finished_at, message, plan, bytes, epoch)
      SELECT o.number, n.id, n.goal, n.repair, 'resync', o.number, o.outcome, n.subject,
             n.repository_id, 1, 2, o.outcome, n.hints, 0, 1
        FROM findings n,
             (SELECT 1 AS number, 'failed' AS outcome UNION SELECT 2, 'succeeded') AS o",
];

/// For each panel, one column and its values after [`DAMAGE`].
const EXPECTED_ROWS: [(&str, &str, &[&str]); 10] = [
    ("To copy", "bytes_to_copy", &["300"]),
    ("By goal", "goal || ' ' || findings || ' ' || bytes", &["a 1 100"]),
    ("Why it waits", "wait_reason || ' ' || findings", &["no_source 1"]),
    ("The last 31 days", "findings || ' ' || bytes_to_copy", &["5 500"]),
    ("Most urgent findings", "repository", &["stranded"]),
    ("Failed attempts", "repository || ' ' || message", &["stranded failed"]),
    ("Repositories that are not healthy", "repository", &["short", "stranded"]),
    ("Goals that are not met", "goal || ' ' || state", &["a unmet"]),
    (
        "Fileservers by rack",
        "health || ' ' || intent",
        &[
            "offline serve",
            "online evacuate",
            "online serve",
            "online serve",
            "online serve",
            "online serve",
        ],
    ),
    ("Evacuations", "fileserver", &["fs6"]),
];

/// Returns the sorted values of a query's only column.
#[allow(clippy::disallowed_types, reason = "the queries come from the bundled dashboards")]
async fn texts(db: &Database, sql: String) -> Vec<String> {
    let mut values: Vec<String> = db.read(sqlx::AssertSqlSafe(sql)).scalars().await.unwrap();
    values.sort();
    values
}

#[allow(clippy::disallowed_types, reason = "the queries come from the documentation")]
async fn assert_runs(db: &Database, sql: &str) {
    let text = sqlx::AssertSqlSafe(sql.to_owned());
    db.read(text).execute().await.expect(sql);
}

#[allow(clippy::disallowed_types, reason = "the queries are test constants")]
async fn plan(db: &Database, query: &str) -> Vec<String> {
    let explain = if db.engine() == Engine::Sqlite { "EXPLAIN QUERY PLAN " } else { "EXPLAIN " };
    let text = format!("{explain}{query}");
    match db.pools() {
        crate::engine::Pools::Sqlite(pools) => {
            let rows = sqlx::query(sqlx::AssertSqlSafe(text)).fetch_all(&pools.read).await.unwrap();
            rows.iter().map(|row| row.get("detail")).collect()
        }
        crate::engine::Pools::Postgres(server) => {
            // A sequential scan is correct for small tables. Disable it to check that an index
            // could be used.
            let mut tx = server.pool().begin().await.unwrap();
            sqlx::query("SET LOCAL enable_seqscan = off").execute(&mut *tx).await.unwrap();
            sqlx::query_scalar(sqlx::AssertSqlSafe(text)).fetch_all(&mut *tx).await.unwrap()
        }
    }
}

on_each_engine! {
    async fn published_columns_match_the_list_and_the_documentation(db) {
        let mut types = BTreeMap::new();
        for relation in PUBLISHED {
            let view = relation.name;
            let columns = columns(db, view).await;
            let names: BTreeSet<_> = columns.keys().map(String::as_str).collect();
            let mut subjects = vec!["repository_id", "fileserver_id", "owner", "key"];
            subjects.retain(|column| names.contains(column));
            assert_eq!(relation.subject_columns, subjects, "{view}");
            if !relation.stable {
                continue;
            }
            let promised = documented(view);
            // This table also holds the state of pushes and backups, which is not promised.
            if view == "repositories" {
                assert!(promised.contains("id") && promised.is_subset(&names), "{promised:?}");
            } else {
                assert_eq!(names, promised, "{view}");
            }
            assert!(!names.contains("repository") || names.contains("owner"), "{view}");
            for (name, kind) in columns {
                let first = types.entry(name.clone()).or_insert_with(|| kind.clone());
                assert_eq!(*first, kind, "{view}.{name} has another type in another view");
            }
        }
    }

    async fn each_panel_shows_its_part_of_a_damaged_fleet(db) {
        let on = fileservers(db, 6).await;
        let stranded = repository(db, "stranded", 3, &on[..3]).await.id;
        repository(db, "intact", 3, &on[1..4]).await;
        repository(db, "short", 3, &on[1..3]).await;
        repository(db, "surplus", 3, &on[1..5]).await;
        evaluate(db, "a", &repository_rows([stranded.0])).await;
        for damage in DAMAGE {
            execute(db, damage).await;
        }

        let mut panels = panels();
        for (title, column, expected) in EXPECTED_ROWS {
            let sql = panels.remove(title).expect(title);
            let sql = format!("SELECT CAST({column} AS TEXT) FROM ({sql}) AS panel");
            assert_eq!(texts(db, sql).await, expected, "{title}");
        }
        assert!(panels.is_empty(), "these panels lack expected rows: {panels:?}");
    }

    async fn documented_queries_run(db) {
        assert!(examples().len() >= 2);
        for sql in examples() {
            assert_runs(db, sql).await;
        }
    }

    async fn report_only_findings_are_listed_while_open_and_afterwards(db) {
        let on = fileservers(db, 3).await;
        let id = repository(db, "big", 3, &on).await.id;
        let label = "INSERT INTO repository_labels SELECT id, 'team', 'web' FROM repositories";
        execute(db, label).await;
        let goal = crate::reconcile::goals::GoalRegistration {
            goal: "a".to_owned(),
            digest: "d".to_owned(),
            severity: Some(trued_model::goal::Severity::High),
        };
        crate::tests::register_goals(db, &[goal]).await.unwrap();
        let report = |at| crate::reconcile::findings::MergeParams { repair: None, ..merge_target("a", at) };

        merge(db, report(next_tick(db).await), &repository_rows([id.0])).await;
        let open = r"
            SELECT n.bytes
              FROM open_findings n
              JOIN repository_labels l ON l.repository_id = n.repository_id
             WHERE n.repository = 'big' AND n.severity = 'high' AND l.value = 'web'
               AND CAST(n.evidence ->> 'countable' AS BIGINT) = 2";
        assert_eq!(query_i64(db, open).await, 100);

        let notified = "SELECT count(*) FROM open_findings WHERE state = 'notified'";
        assert_eq!(query_i64(db, notified).await, 0);
        execute(db, "UPDATE findings SET notified_by = 'notify'").await;
        assert_eq!(query_i64(db, notified).await, 1);

        merge(db, report(next_tick(db).await), &[]).await;
        assert_eq!(query_i64(db, "SELECT count(*) FROM open_findings").await, 0);
        let closed = "SELECT count(*) FROM closed_findings WHERE repository = 'big'";
        assert_eq!(query_i64(db, closed).await, 1);
        assert_eq!(query_i64(db, "SELECT max(closed) FROM evaluations").await, 1);
    }

    #[ignore = "slow"]
    async fn dashboard_queries_use_indexes(db) {
        SyntheticBacklog { fileservers: 6, open: 20_000, due: 2_000 }.fill(db).await.unwrap();
        for (query, table) in INDEXED_QUERIES {
            let plan = plan(db, query).await;
            let is_full_scan = |line: &&String| {
                let line = line.trim_start();
                // SQLite shows the alias. An index scan in the requested order stops at the limit.
                line.contains(&format!("Seq Scan on {table}"))
                    || (line.starts_with("SCAN ") && is_large(line))
            };
            assert!(!plan.iter().any(|line| is_full_scan(&line)), "{query}\n{}", plan.join("\n"));
        }
    }
}

/// Whether the step scans a large table without an index. `n`, `h` and `r` are their aliases in the
/// views.
fn is_large(line: &str) -> bool {
    ["SCAN n", "SCAN h", "SCAN r"].contains(&line)
}

#[tokio::test]
#[ignore = "slow"]
async fn dashboard_role_reads_only_published_relations() {
    let Some(scratch) = postgres().await else { return };
    let db = scratch.database();
    let RoleStatus::Ready { role, .. } = dashboards_role::ensure(db).await.unwrap() else {
        panic!("creating the role was rejected")
    };
    assert_eq!(
        dashboards_role::ensure(db).await.unwrap(),
        RoleStatus::Ready { role: role.clone(), extra_privileges: vec![] },
        "the second call changes nothing"
    );
    set_password(db, &role).await;
    let options = PgConnectOptions::from_str(scratch.url()).unwrap().username(&role).password("p");
    let mut session = options.connect().await.unwrap();
    for view in published::names() {
        run_query(&mut session, format!("SELECT count(*) FROM {view}")).await.expect(view);
    }
    for sql in panels().into_values().chain(examples().into_iter().map(str::to_owned)) {
        run_query(&mut session, sql.clone()).await.expect(&sql);
    }
    for table in PRIVATE {
        assert!(
            run_query(&mut session, format!("SELECT 1 FROM {table}")).await.is_err(),
            "the role can read {table}"
        );
    }
}

#[tokio::test]
async fn dashboard_role_reads_the_rows_of_a_report_only_goal() {
    let Some(scratch) = postgres().await else { return };
    let db = scratch.database();
    let on = fileservers(db, 3).await;
    let id = repository(db, "big", 3, &on).await.id;
    execute(db, "INSERT INTO repository_labels SELECT id, 'team', 'web' FROM repositories").await;
    let target = merge_target("a", next_tick(db).await);
    let report = crate::reconcile::findings::MergeParams { repair: None, ..target };
    merge(db, report, &repository_rows([id.0])).await;

    let RoleStatus::Ready { role, .. } = dashboards_role::ensure(db).await.unwrap() else {
        panic!("creating the role was rejected")
    };
    set_password(db, &role).await;
    let options = PgConnectOptions::from_str(scratch.url()).unwrap().username(&role).password("p");
    let mut session = options.connect().await.unwrap();
    let rows: Vec<String> = sqlx::query_scalar(
        r"SELECT concat_ws(' ', n.goal, n.repository, l.value, n.bytes, n.evidence ->> 'countable')
            FROM open_findings n
            JOIN repository_labels l ON l.repository_id = n.repository_id",
    )
    .fetch_all(&mut session)
    .await
    .unwrap();
    assert_eq!(rows, ["a big web 100 2"]);
}

/// Sets the role's password, as an operator would.
#[allow(clippy::disallowed_types, reason = "ALTER ROLE takes no parameters")]
async fn set_password(db: &Database, role: &str) {
    let crate::engine::Pools::Postgres(server) = db.pools() else { unreachable!() };
    let text = sqlx::AssertSqlSafe(format!("ALTER ROLE {role} PASSWORD 'p'"));
    sqlx::query(text).execute(&server.pool()).await.unwrap();
}

#[allow(clippy::disallowed_types, reason = "the names are test constants")]
async fn run_query(session: &mut sqlx::PgConnection, text: String) -> Result<(), sqlx::Error> {
    sqlx::query(sqlx::AssertSqlSafe(text)).execute(session).await.map(drop)
}
