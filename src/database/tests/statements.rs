//! Prepares every SQL statement of the database module on the engines that it targets.

use crate::database::Engine;
use crate::database::scratch::ScratchDatabase;
use sqlx::{Connection, Executor, PgConnection, SqliteConnection};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// A statement and the label from its leading comment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Statement {
    pub(crate) label: String,
    pub(crate) text: String,
}

impl Statement {
    pub(crate) fn is_for(&self, engine: Engine) -> bool {
        match engine {
            Engine::Sqlite => !self.label.ends_with(", postgres"),
            Engine::Postgres => !self.label.ends_with(", sqlite"),
        }
    }

    /// Whether the statement creates a temporary table that other statements read.
    pub(crate) fn creates_temp_table(&self) -> bool {
        self.text.contains("CREATE TEMP TABLE")
    }
}

fn sources(directory: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(directory).expect("the database module's sources") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            if path.file_name().is_some_and(|name| name != "tests") {
                sources(&path, found);
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
}

/// Extracts the string literals that start with an SQL comment, unescaped as by the compiler.
fn literals(source: &str) -> Vec<String> {
    let mut texts = Vec::new();
    let mut rest = source;
    while let Some(at) = rest.find("\"/* ") {
        let mut text = String::new();
        let mut characters = rest[at + 1..].char_indices();
        let mut end = rest.len();
        while let Some((offset, character)) = characters.next() {
            match character {
                '"' => {
                    end = at + 1 + offset + 1;
                    break;
                }
                '\\' => match characters.next().map(|(_, next)| next) {
                    Some('\n') => {
                        let after = characters.as_str();
                        let skipped = after.len() - after.trim_start().len();
                        for _ in 0..after[..skipped].chars().count() {
                            characters.next();
                        }
                    }
                    Some(other) => text.push(other),
                    None => {}
                },
                other => text.push(other),
            }
        }
        texts.push(text);
        rest = &rest[end..];
    }
    texts
}

pub(crate) fn statements() -> Vec<Statement> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = vec![root.join("database.rs")];
    sources(&root.join("database"), &mut files);
    let mut statements = Vec::new();
    for file in files {
        let source = std::fs::read_to_string(&file).expect("a source file");
        let code = source.lines().filter(|line| !line.trim_start().starts_with("//"));
        let source = code.collect::<Vec<_>>().join("\n");
        for text in literals(&source) {
            let label = text.trim_start_matches("/* ").split(" */").next().unwrap_or_default().to_owned();
            statements.push(Statement { label, text });
        }
    }
    assert!(statements.len() > 80, "only {} statements were found", statements.len());
    statements.sort_by_key(|statement| (!statement.creates_temp_table(), statement.label.clone()));
    statements
}

#[test]
fn statement_labels_are_unique() {
    let statements = statements();
    let names: BTreeSet<&str> = statements.iter().map(|statement| statement.label.as_str()).collect();
    assert_eq!(names.len(), statements.len(), "two statements have the same label");
    for name in names {
        let plain = name.trim_end_matches(", sqlite").trim_end_matches(", postgres");
        assert!(plain.split_once("::").is_some(), "{name:?} is not of the form module::function");
    }
}

#[test]
fn sqlite_statements_have_postgres_counterparts() {
    let labels: BTreeSet<String> = statements().into_iter().map(|statement| statement.label).collect();
    for label in labels.iter().filter(|label| label.ends_with(", sqlite")) {
        assert!(labels.contains(&label.replace(", sqlite", ", postgres")), "{label} has no PostgreSQL counterpart");
    }
}

#[tokio::test]
#[allow(clippy::disallowed_types, reason = "statements are extracted from this module's source")]
async fn every_statement_is_prepared_on_sqlite() {
    let scratch = ScratchDatabase::sqlite().await.expect("a scratch database");
    let path = scratch.url().replace("sqlite:", "sqlite://");
    let mut connection = SqliteConnection::connect(&path).await.expect("a connection");
    for Statement { label, text } in statements().into_iter().filter(|statement| statement.is_for(Engine::Sqlite)) {
        if text.contains("CREATE TEMP TABLE") {
            connection
                .execute(sqlx::AssertSqlSafe(text))
                .await
                .unwrap_or_else(|error| panic!("{label}: {error}"));
        } else {
            let prepared =
                (&mut connection).prepare(sqlx::SqlSafeStr::into_sql_str(sqlx::AssertSqlSafe(text))).await;
            prepared.unwrap_or_else(|error| panic!("{label}: {error}"));
        }
    }
}

#[tokio::test]
#[allow(clippy::disallowed_types, reason = "statements are extracted from this module's source")]
async fn every_statement_is_prepared_on_postgres() {
    let Some(scratch) = super::postgres().await else { return };
    let mut connection = PgConnection::connect(scratch.url()).await.expect("a connection");
    for Statement { label, text } in statements().into_iter().filter(|statement| statement.is_for(Engine::Postgres)) {
        if text.contains("CREATE TEMP TABLE") {
            connection
                .execute(sqlx::AssertSqlSafe(text))
                .await
                .unwrap_or_else(|error| panic!("{label}: {error}"));
        } else {
            let prepared =
                (&mut connection).prepare(sqlx::SqlSafeStr::into_sql_str(sqlx::AssertSqlSafe(text))).await;
            prepared.unwrap_or_else(|error| panic!("{label}: {error}"));
        }
    }
}
