//! Sandboxes SQLite queries by inspecting their bytecode before they run.
//!
//! SQLite has no roles, so this replaces the privileges of the PostgreSQL goal role: no writes, and
//! only published tables. The bytecode refers to tables by root page. Pages
//! are resolved in the same transaction, so that both are consistent.

use std::collections::BTreeMap;

use futures::TryStreamExt as _;
use hashlink::LruCache;
use parking_lot::Mutex;
use sqlx::sqlite::{SqliteArguments, SqliteRow};
use sqlx::{Row as _, SqliteConnection};

use super::memory;
use crate::sqlstate::{self, FORBIDDEN, READ_ONLY};

/// Maximum number of queries in [`AcceptedQueries`].
const MAX_ACCEPTED: usize = 256;

const SCHEMA_HINT: &str = "use the views that `trued sql` lists";

/// Opcodes that write or otherwise act on the file.
const WRITE_OPCODES: [&str; 14] = [
    "OpenWrite",
    "CreateBtree",
    "Clear",
    "Destroy",
    "SetCookie",
    "ParseSchema",
    "SqlExec",
    "Vacuum",
    "IncrVacuum",
    "JournalMode",
    "Checkpoint",
    "VCreate",
    "VDestroy",
    "VUpdate",
];

/// Functions that access resources outside the database.
const EXTERNAL_FUNCTIONS: [&str; 5] =
    ["sqlite_attach", "sqlite_detach", "load_extension", "readfile", "writefile"];

/// The reason a query may not run.
pub struct SandboxViolation {
    /// Message with error code and hint.
    pub message: String,
    /// The table concerned, if any.
    pub table: Option<String>,
}

impl SandboxViolation {
    fn new(problem: &str, code: &str, hint: &str) -> Self {
        Self { message: sqlstate::message(problem, code, hint), table: None }
    }
}

/// Queries that passed the sandbox, with the schema version at that time.
/// Reading a query's bytecode costs more than most evaluations.
pub struct AcceptedQueries(Mutex<LruCache<String, i64>>);

impl Default for AcceptedQueries {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(MAX_ACCEPTED)))
    }
}

impl AcceptedQueries {
    /// Returns the reason a query may not run, if any.
    /// An accepted query is inspected again for another `version` of the schema.
    pub async fn find_violation(
        &self,
        connection: &mut SqliteConnection,
        version: i64,
        text: &str,
        is_published: fn(&str) -> bool,
    ) -> Result<Option<SandboxViolation>, sqlx::Error> {
        if self.0.lock().get(text) == Some(&version) {
            return Ok(None);
        }

        let violation = inspect(connection, text, is_published).await?;
        if violation.is_none() {
            self.0.lock().insert(text.to_owned(), version);
        }
        Ok(violation)
    }
}

/// Returns a number that every change of the schema increases.
pub async fn schema_version(connection: &mut SqliteConnection) -> Result<i64, sqlx::Error> {
    sqlx::query_scalar("/* goal.schema */ PRAGMA schema_version").fetch_one(connection).await
}

/// Checks a query's bytecode.
async fn inspect(
    connection: &mut SqliteConnection,
    text: &str,
    is_published: fn(&str) -> bool,
) -> Result<Option<SandboxViolation>, sqlx::Error> {
    let program = explain(connection, text).await?;
    if reads_engine_internals(connection, &program).await? {
        let problem = "the query reads a table that is internal to the database engine";
        return Ok(Some(SandboxViolation::new(problem, FORBIDDEN, SCHEMA_HINT)));
    }

    let text = r"/* goal.root_pages */
        SELECT rootpage, lower(tbl_name)
          FROM sqlite_schema
         WHERE rootpage > 0";
    let mut pages = BTreeMap::new();
    for row in fetch_all(connection, text.to_owned()).await? {
        pages.insert(row.try_get(0)?, row.try_get(1)?);
    }
    Ok(program.iter().find_map(|step| step.find_violation(&pages, is_published)))
}

/// Whether a program opens a virtual table other than those for JSON, such as `dbstat`. The
/// tokenizer cannot rule that out, because SQLite also accepts a string literal as a table name.
async fn reads_engine_internals(
    connection: &mut SqliteConnection,
    program: &[Instruction],
) -> Result<bool, sqlx::Error> {
    let opened: Vec<_> = program.iter().filter_map(Instruction::virtual_table).collect();
    if opened.is_empty() {
        return Ok(false);
    }
    let json = explain(connection, "SELECT 1 FROM json_each('[]'), json_tree('[]')").await?;
    let allowed: Vec<_> = json.iter().filter_map(Instruction::virtual_table).collect();
    Ok(opened.iter().any(|table| !allowed.contains(table)))
}

async fn explain(
    connection: &mut SqliteConnection,
    text: &str,
) -> Result<Vec<Instruction>, sqlx::Error> {
    let rows = fetch_all(connection, format!("EXPLAIN {text}")).await?;
    rows.iter().map(Instruction::decode).collect()
}

async fn fetch_all(
    connection: &mut SqliteConnection,
    text: String,
) -> Result<Vec<SqliteRow>, sqlx::Error> {
    memory::fetch(connection, text, SqliteArguments::default()).try_collect().await
}

/// One bytecode instruction.
struct Instruction {
    name: String,
    p1: i64,
    p2: i64,
    p3: i64,
    p4: String,
}

impl Instruction {
    fn decode(row: &SqliteRow) -> Result<Self, sqlx::Error> {
        Ok(Self {
            name: row.try_get("opcode")?,
            p1: row.try_get("p1")?,
            p2: row.try_get("p2")?,
            p3: row.try_get("p3")?,
            p4: row.try_get::<Option<String>, _>("p4")?.unwrap_or_default(),
        })
    }

    fn find_violation(
        &self,
        pages: &BTreeMap<i64, String>,
        is_published: fn(&str) -> bool,
    ) -> Option<SandboxViolation> {
        // In `Transaction`, `p1` is the database, 0 for the main one, and `p2` requests writing.
        let is_transaction = self.name == "Transaction";
        if WRITE_OPCODES.contains(&self.name.as_str()) || (is_transaction && self.p2 != 0) {
            let problem = "the query would write, but goals are read-only";
            let hint = "return the violations with a SELECT and let a repair fix them";
            return Some(SandboxViolation::new(problem, READ_ONLY, hint));
        }
        if self.function().is_some_and(|name| EXTERNAL_FUNCTIONS.contains(&name)) {
            let problem = format!("{} is not allowed: goals may only read tables", self.p4);
            return Some(SandboxViolation::new(&problem, FORBIDDEN, SCHEMA_HINT));
        }
        if is_transaction && self.p1 != 0 {
            let problem = "the query would access another database";
            return Some(SandboxViolation::new(problem, FORBIDDEN, SCHEMA_HINT));
        }
        if !matches!(self.name.as_str(), "OpenRead" | "ReopenIdx") {
            return None;
        }

        // In these opcodes, `p2` is the root page and `p3` is the database.
        let table = if self.p3 == 0 { pages.get(&self.p2) } else { None };
        if table.is_some_and(|table| is_published(table)) {
            return None;
        }
        let name = table.map_or("(engine internal)", String::as_str);
        let message =
            sqlstate::message(&format!("table {name} is not published"), FORBIDDEN, SCHEMA_HINT);
        Some(SandboxViolation { message, table: table.cloned() })
    }

    /// Identifies the virtual table that the instruction opens. The bytecode has no name for it,
    /// only an address that is valid for the connection.
    fn virtual_table(&self) -> Option<&str> {
        (self.name == "VOpen").then_some(&self.p4)
    }

    /// Returns the name of the function that the instruction calls. `p4` is `name(arity)`.
    fn function(&self) -> Option<&str> {
        let is_call = matches!(self.name.as_str(), "Function" | "PureFunc" | "AggStep");
        if is_call { self.p4.split('(').next() } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sqlx::Connection as _;

    #[tokio::test]
    async fn only_json_virtual_tables_can_be_read() {
        let mut connection = SqliteConnection::connect("sqlite::memory:").await.unwrap();
        for (tables, is_allowed) in [
            ("json_each('[1]') a, json_each('[2]') b, json_tree('{}')", true),
            ("'dbstat'", false),
            ("json_each('[1]'), 'pragma_database_list'", false),
        ] {
            let text = format!("SELECT 1 FROM {tables}");
            let violation = inspect(&mut connection, &text, |_| false).await.unwrap();
            assert_eq!(violation.is_none(), is_allowed, "{tables}");
        }
    }

    #[tokio::test]
    async fn accepted_query_is_inspected_again_after_schema_change() {
        // No session keeps its prepared statements across a schema change.
        let options = sqlx::sqlite::SqliteConnectOptions::new().statement_cache_capacity(0);
        let mut connection = SqliteConnection::connect_with(&options).await.unwrap();
        let accepted = AcceptedQueries::default();
        let mut is_rejected_after = async |change: &'static str| {
            sqlx::raw_sql(change).execute(&mut connection).await.unwrap();
            let version = schema_version(&mut connection).await.unwrap();
            let found =
                accepted.find_violation(&mut connection, version, "SELECT x FROM v", |name| {
                    name == "a"
                });
            found.await.unwrap().is_some()
        };
        let schema = "CREATE TABLE a (x); CREATE TABLE b (x); CREATE VIEW v AS SELECT x FROM a";
        assert!(!is_rejected_after(schema).await);
        assert_eq!(accepted.0.lock().len(), 1);
        assert!(is_rejected_after("DROP VIEW v; CREATE VIEW v AS SELECT x FROM b").await);
        assert!(is_rejected_after("INSERT INTO b VALUES (1)").await);
    }
}
