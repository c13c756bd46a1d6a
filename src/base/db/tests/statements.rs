//! Prepares every SQL statement of the database module on the engines that it targets.

use std::collections::{BTreeMap, BTreeSet};

use sqlx::{Connection, Executor, PgConnection, SqliteConnection};

use crate::Engine;
use crate::engine::markers;
use crate::scratch::ScratchDatabase;
use crate::simulation::{SimulationDatabase, Snapshot};
use crate::testing::statements::{Statement, statements, statements_for};

#[test]
fn statement_labels_are_unique() {
    let statements = statements();
    let names: BTreeSet<&str> =
        statements.iter().map(|statement| statement.label.as_str()).collect();
    assert_eq!(names.len(), statements.len(), "two statements have the same label");
    for name in names {
        let plain = name.trim_end_matches(", sqlite").trim_end_matches(", postgres");
        assert!(plain.split_once("::").is_some(), "{name:?} is not of the form module::function");
    }
}

/// Reduces a statement to its words, without its label, list binding, row locks, casts and hints.
fn essence(text: &str) -> String {
    const SPELLINGS: [(&str, &str); 14] = [
        (" in select value from json_each ", " in "),
        (" = any array ", " in "),
        (" = any ", " in "),
        (" < > all ", " not in "),
        (" for no key update ", " for update "),
        (" for share ", " for update "),
        (" skip locked ", " "),
        (" cast ", " "),
        (" as bigint ", " "),
        (" as text ", " "),
        (" as boolean ", " "),
        (" cross join ", " join "),
        (" + 0 ", " "),
        (" | | ' ' ", " "),
    ];
    const WITH_OPERAND: [&str; 4] = [" for update of ", " : : ", " collate ", " indexed by "];

    let text = markers::expand(text, Engine::Postgres).to_lowercase();
    let mut spaced = String::new();
    for character in text.split_once("*/").unwrap().1.chars() {
        match character {
            '(' | ')' | '[' | ']' | '"' => spaced.push(' '),
            'a'..='z' | '0'..='9' | '_' | '$' => spaced.push(character),
            _ => spaced.extend([' ', character, ' ']),
        }
    }
    let mut words = spaced.split_whitespace().collect::<Vec<_>>().join(" ") + " ";
    for (spelling, plain) in SPELLINGS {
        words = words.replace(spelling, plain);
    }
    for keyword in WITH_OPERAND {
        while let Some((before, after)) = words.split_once(keyword) {
            words = format!("{before} {}", after.split_once(' ').unwrap().1);
        }
    }
    words.replace(" for update ", " ")
}

#[test]
fn essence_ignores_list_binding_locks_casts_and_hints() {
    let plain = essence("/* a */ FROM t WHERE id {IN $1}");
    for variant in [
        "/* b */ FROM t INDEXED BY i WHERE id + 0 IN (SELECT value FROM json_each($1))",
        "/* c */ FROM t WHERE id = ANY($1::bigint[]) FOR NO KEY UPDATE OF t SKIP LOCKED",
        "/* d */ FROM t WHERE CAST(id AS BIGINT) {IN $1} {FOR UPDATE}",
    ] {
        assert_eq!(essence(variant), plain);
    }
    assert_ne!(essence("/* e */ FROM t WHERE id {NOT IN $1}"), plain);
}

#[test]
fn statements_differ_in_more_than_list_binding_locks_casts_and_hints() {
    let mut labels: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for Statement { label, text } in statements() {
        labels.entry(essence(&text)).or_default().push(label);
    }
    let alike: Vec<_> = labels.values().filter(|labels| labels.len() > 1).collect();
    assert!(alike.is_empty(), "share one statement, with markers if needed: {alike:?}");
}

// These suffixes exempt a statement from the checks on a fleet's database.
#[test]
fn exempt_statements_are_what_their_labels_say() {
    for statement in statements() {
        let Statement { label, text } = &statement;
        assert!(!statement.is_template() || text.contains('{'), "{label} has no placeholder");
        assert!(
            !statement.is_for_simulation() || label.starts_with("simulation::"),
            "{label} is not in the module that owns a plan's copy"
        );
    }
}

#[tokio::test]
#[allow(clippy::disallowed_types, reason = "statements are extracted from this module's source")]
async fn every_simulation_statement_is_prepared_on_a_copy() {
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let copy = SimulationDatabase::create().await.unwrap();
    let snapshot = Snapshot::read(scratch.database(), &copy, None).await.unwrap();
    copy.restore(&snapshot).await.unwrap();
    let path = copy.database().url().replace("sqlite:", "sqlite://");
    let mut connection = SqliteConnection::connect(&path).await.unwrap();
    for Statement { label, text } in statements().into_iter().filter(Statement::is_for_simulation) {
        // `restore` has run these, and they are valid only once.
        if text.contains("DROP VIEW") || text.contains("CREATE TABLE") {
            continue;
        }
        let prepared = (&mut connection)
            .prepare(sqlx::SqlSafeStr::into_sql_str(sqlx::AssertSqlSafe(text)))
            .await;
        prepared.unwrap_or_else(|error| panic!("{label}: {error}"));
    }
}

#[test]
fn sqlite_statements_have_postgres_counterparts() {
    let labels: BTreeSet<String> =
        statements().into_iter().map(|statement| statement.label).collect();
    for label in labels.iter().filter(|label| label.ends_with(", sqlite")) {
        assert!(
            labels.contains(&label.replace(", sqlite", ", postgres")),
            "{label} has no PostgreSQL counterpart"
        );
    }
}

#[tokio::test]
#[allow(clippy::disallowed_types, reason = "statements are extracted from this module's source")]
async fn every_statement_is_prepared_on_sqlite() {
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let path = scratch.url().replace("sqlite:", "sqlite://");
    let mut connection = SqliteConnection::connect(&path).await.unwrap();
    for Statement { label, text } in statements_for(Engine::Sqlite) {
        if text.contains("CREATE TEMP TABLE") {
            connection
                .execute(sqlx::AssertSqlSafe(text))
                .await
                .unwrap_or_else(|error| panic!("{label}: {error}"));
        } else {
            let prepared = (&mut connection)
                .prepare(sqlx::SqlSafeStr::into_sql_str(sqlx::AssertSqlSafe(text)))
                .await;
            prepared.unwrap_or_else(|error| panic!("{label}: {error}"));
        }
    }
}

/// Returns the label and the number of result columns of each statement on PostgreSQL.
#[allow(clippy::disallowed_types, reason = "statements are extracted from this module's source")]
async fn prepare_on_postgres(url: &str) -> Vec<(String, usize)> {
    let mut connection = PgConnection::connect(url).await.unwrap();
    let mut widths = Vec::new();
    for Statement { label, text } in statements_for(Engine::Postgres) {
        if text.contains("CREATE TEMP TABLE") {
            connection
                .execute(sqlx::AssertSqlSafe(text))
                .await
                .unwrap_or_else(|error| panic!("{label}: {error}"));
        } else {
            let prepared = (&mut connection)
                .prepare(sqlx::SqlSafeStr::into_sql_str(sqlx::AssertSqlSafe(text)))
                .await;
            let prepared = prepared.unwrap_or_else(|error| panic!("{label}: {error}"));
            widths.push((label, sqlx::Statement::columns(&prepared).len()));
        }
    }
    widths
}

// PostgreSQL fails a prepared statement whose result changes, for as long as the connection lasts.
// So `SELECT *` on a table would break the running version when the next one adds a column.
#[tokio::test]
async fn every_statement_is_prepared_on_postgres_and_ignores_new_columns() {
    const ADD_COLUMNS: &str = r"
        DO $$ DECLARE name text; BEGIN
          FOR name IN SELECT tablename FROM pg_tables WHERE schemaname = current_schema() LOOP
            EXECUTE format('ALTER TABLE %I ADD COLUMN added_later TEXT', name);
          END LOOP;
        END $$";
    let Some(scratch) = crate::testing::postgres().await else { return };
    let before = prepare_on_postgres(scratch.url()).await;
    super::execute(scratch.database(), ADD_COLUMNS).await;
    for (before, after) in before.into_iter().zip(prepare_on_postgres(scratch.url()).await) {
        assert_eq!(before, after, "name the columns instead of using `*`");
    }
}
