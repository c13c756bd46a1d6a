//! Sandboxes SQLite queries by inspecting their bytecode before they run.
//!
//! SQLite has no roles, so this replaces the privileges of the PostgreSQL goal role: no writes, and
//! only published tables on the fleet's database. The bytecode refers to tables by root page. Pages
//! are resolved in the same transaction, so that both are consistent.

use super::dynamic_sql;
use crate::sqlstate::{self, FORBIDDEN, READ_ONLY};
use sqlx::{Row as _, SqliteConnection};
use std::collections::BTreeMap;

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

/// Returns the reason a query may not run, if any. `published` lists the readable tables, and
/// `None` allows all.
pub async fn find_violation(
    connection: &mut SqliteConnection,
    text: &str,
    published: Option<&[&str]>,
) -> Result<Option<SandboxViolation>, sqlx::Error> {
    let program = sqlx::query(dynamic_sql(format!("EXPLAIN {text}")))
        .persistent(false)
        .fetch_all(&mut *connection)
        .await?;
    let pages: Vec<(i64, String)> = sqlx::query_as(
        "/* goal.pages */ SELECT rootpage, lower(tbl_name) FROM sqlite_schema WHERE rootpage > 0",
    )
    .persistent(false)
    .fetch_all(connection)
    .await?;
    let pages: BTreeMap<i64, String> = pages.into_iter().collect();
    for step in &program {
        let (name, p1): (String, i64) = (step.try_get("opcode")?, step.try_get("p1")?);
        let (p2, p3): (i64, i64) = (step.try_get("p2")?, step.try_get("p3")?);
        let p4: Option<String> = step.try_get("p4")?;
        let step = Instruction { name: &name, p1, p2, p3, p4: p4.as_deref().unwrap_or_default() };
        if let Some(violation) = step.find_violation(&pages, published) {
            return Ok(Some(violation));
        }
    }
    Ok(None)
}

/// One bytecode instruction.
struct Instruction<'a> {
    name: &'a str,
    p1: i64,
    p2: i64,
    p3: i64,
    p4: &'a str,
}

impl Instruction<'_> {
    fn find_violation(
        &self,
        pages: &BTreeMap<i64, String>,
        published: Option<&[&str]>,
    ) -> Option<SandboxViolation> {
        let writes =
            WRITE_OPCODES.contains(&self.name) || (self.name == "Transaction" && self.p2 != 0);
        if writes {
            let problem = "the query would write, but goals are read-only";
            let message = sqlstate::message(
                problem,
                READ_ONLY,
                "return the violations with a SELECT and let a repair fix them",
            );
            return Some(SandboxViolation { message, table: None });
        }
        if self.is_function_call()
            && EXTERNAL_FUNCTIONS.iter().any(|name| self.p4.starts_with(name))
        {
            let problem = format!("{} is not allowed: goals may only read tables", self.p4);
            let message = sqlstate::message(
                &problem,
                FORBIDDEN,
                "use the tables in docs/reference/schema.md",
            );
            return Some(SandboxViolation { message, table: None });
        }
        let published = published?;
        let opens = matches!(self.name, "OpenRead" | "ReopenIdx");
        let other_database = self.name == "Transaction" && self.p1 != 0;
        if !opens && !other_database {
            return None;
        }
        let table = (self.p3 == 0).then(|| pages.get(&self.p2)).flatten();
        match table {
            _ if other_database => {
                let hint = "use `-- database:` in the header to select another one";
                let message =
                    sqlstate::message("the query would access another database", FORBIDDEN, hint);
                Some(SandboxViolation { message, table: None })
            }
            Some(table) if published.contains(&table.as_str()) => None,
            table => {
                let name = table.map_or("(engine internal)", String::as_str);
                let hint = format!(
                    "tables and views: {}; see docs/reference/schema.md",
                    published.join(", ")
                );
                let message =
                    sqlstate::message(&format!("table {name} is not published"), FORBIDDEN, &hint);
                Some(SandboxViolation { message, table: table.cloned() })
            }
        }
    }

    fn is_function_call(&self) -> bool {
        matches!(self.name, "Function" | "PureFunc")
    }
}
