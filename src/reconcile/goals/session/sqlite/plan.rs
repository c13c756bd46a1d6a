//! Query plans on SQLite. `EXPLAIN QUERY PLAN` reports aliases, so full scans are detected in the
//! bytecode instead: as a rewound cursor on a table or on a complete index.

use std::collections::{BTreeMap, BTreeSet};

use sqlx::Row as _;
use trued_model::Timestamp;
use trued_model::goal_check::QueryPlan;

use super::{Session, SessionError, SqliteConnector, arguments, dynamic_sql, explain_error};
use crate::session::scans::{LARGE_TABLES, table_scans};
use crate::session::statement::{Statement, recheck_query};
use crate::session::{CHECK_TIMEOUT, GoalError};
use crate::value::ParamValue;
use crate::{Goal, SqlEngine};

pub async fn plan(connector: &SqliteConnector, goal: &Goal) -> Result<QueryPlan, GoalError> {
    let mut session = Session::open(connector, CHECK_TIMEOUT).await?;
    match read_plan(&mut session, goal).await {
        Ok(plan) => Ok(plan),
        Err(SessionError::Problem(problem)) => Err(problem),
        Err(SessionError::Sql(error)) => {
            Err(explain_error(&mut session, goal, error, CHECK_TIMEOUT).await)
        }
    }
}

async fn read_plan(session: &mut Session, goal: &Goal) -> Result<QueryPlan, SessionError> {
    let Statement { text: query, values, .. } =
        Statement::evaluation(goal, Timestamp::EPOCH, SqlEngine::Sqlite)?;
    let lines = plan_lines(session, &query, &values).await?;

    let tables = full_scans(session, &query, &values).await?;
    let by_recheck = match recheck_query(goal)? {
        Some(Statement { text, values, .. }) => full_scans(session, &text, &values).await?,
        None => Vec::new(),
    };

    let counters: Vec<(String, i64)> = sqlx::query_as(
        r"/* goal.counters */
          SELECT name, value
            FROM counters",
    )
    .fetch_all(&mut session.connection)
    .await?;
    let recheck_scans = table_scans(by_recheck, &counters);
    Ok(QueryPlan { lines, cost: None, scans: table_scans(tables, &counters), recheck_scans })
}

/// Returns the readable plan, with each step indented below its parent.
async fn plan_lines(
    session: &mut Session,
    query: &str,
    values: &[ParamValue],
) -> Result<Vec<String>, SessionError> {
    let text = dynamic_sql(format!("EXPLAIN QUERY PLAN {query}"));
    let rows = sqlx::query_with(text, arguments(values)?).persistent(false);
    let rows = rows.fetch_all(&mut session.connection).await?;

    let mut depths = BTreeMap::from([(0, 0)]);
    let mut lines = Vec::with_capacity(rows.len());
    // Columns of `EXPLAIN QUERY PLAN`: id, parent, unused, detail.
    for row in rows {
        let id: i64 = row.try_get_unchecked(0)?;
        let parent: i64 = row.try_get_unchecked(1)?;
        let detail: String = row.try_get_unchecked(3)?;
        let depth = depths.get(&parent).copied().unwrap_or(0);
        depths.insert(id, depth + 1);
        lines.push("  ".repeat(depth) + &detail);
    }
    Ok(lines)
}

/// Returns the large tables that a query reads in full.
async fn full_scans(
    session: &mut Session,
    query: &str,
    values: &[ParamValue],
) -> Result<Vec<String>, SessionError> {
    // Partial indexes are left out, because scanning one reads only part of its table.
    let text = r"/* goal.scan_root_pages */
        SELECT rootpage, tbl_name
          FROM sqlite_schema
         WHERE rootpage > 0 AND (type = 'table' OR coalesce(sql, '') NOT LIKE '% WHERE %')";
    let roots: Vec<(i64, String)> = sqlx::query_as(text).fetch_all(&mut session.connection).await?;
    let roots: BTreeMap<_, _> = roots.into_iter().collect();

    let text = dynamic_sql(format!("EXPLAIN {query}"));
    let program = sqlx::query_with(text, arguments(values)?).persistent(false);
    let program = program.fetch_all(&mut session.connection).await?;
    let mut opened = Vec::new();
    let mut rewound = BTreeSet::new();
    for row in program {
        // Columns of `EXPLAIN`: address, opcode, p1 (the cursor), p2 (the root page).
        let cursor: i64 = row.try_get_unchecked(2)?;
        match row.try_get_unchecked::<String, _>(1)?.as_str() {
            "OpenRead" | "ReopenIdx" => opened.push((cursor, row.try_get_unchecked::<i64, _>(3)?)),
            "Rewind" | "Last" | "Count" => {
                rewound.insert(cursor);
            }
            _ => {}
        }
    }

    let scanned = opened.iter().filter(|(cursor, _)| rewound.contains(cursor));
    let tables = scanned
        .filter_map(|(_, root)| roots.get(root))
        .filter(|table| LARGE_TABLES.contains(&table.as_str()));
    Ok(tables.cloned().collect())
}
