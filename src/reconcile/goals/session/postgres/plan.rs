//! Query plans on PostgreSQL: the actual plan and cost, plus a plan with sequential scans disabled
//! that predicts behaviour on a larger fleet.

use serde_json::Value as Json;
use sqlx::PgConnection;
use trued_model::Timestamp;
use trued_model::goal_check::QueryPlan;

use super::{
    BackendHandle, PgConnector, SessionError, arguments, close, dynamic_sql, explain_error, open,
    tune_planner,
};
use crate::session::scans::{LARGE_ROW_COUNT, LARGE_TABLES, table_scans};
use crate::session::statement::{Statement, recheck_query};
use crate::session::{CHECK_TIMEOUT, GoalError};
use crate::value::ParamValue;
use crate::{Goal, SqlEngine};

/// Makes each row cost more than any page, as in a large fleet. Otherwise scanning a table of a few
/// pages is as cheap as two index lookups.
const SET_HIGH_TUPLE_COST: &str = r"/* goal.high_tuple_cost */
    SET LOCAL cpu_tuple_cost = 100;
    SET LOCAL cpu_index_tuple_cost = 100";

pub async fn plan(
    connector: &PgConnector,
    goal: &Goal,
    backend: &BackendHandle,
) -> Result<QueryPlan, GoalError> {
    let mut connection = open(connector, CHECK_TIMEOUT, backend).await?;
    match read_plan(&mut connection, goal).await {
        Ok(plan) => {
            close(connection).await;
            Ok(plan)
        }
        Err(failed) => Err(explain_error(connection, goal, failed, CHECK_TIMEOUT).await),
    }
}

async fn read_plan(connection: &mut PgConnection, goal: &Goal) -> Result<QueryPlan, SessionError> {
    tune_planner(connection, goal).await?;
    let Statement { text: query, values, prefix_len } =
        Statement::evaluation(goal, Timestamp::EPOCH, SqlEngine::Postgres)?;

    let head = "EXPLAIN ";
    let text = dynamic_sql(format!("{head}{query}"));
    let lines = sqlx::query_scalar_with(text, arguments(&values)?).persistent(false);
    let lines: Vec<String> = lines.fetch_all(&mut *connection).await.map_err(|error| {
        SessionError::Sql { error, prefix_len: prefix_len.map(|len| len + head.len()) }
    })?;
    let actual = explain_json(connection, &query, &values).await?;
    let cost = actual["Total Cost"].as_f64();

    // A scan that remains now has no index to use, so a large fleet would need it too.
    sqlx::query("/* goal.disable_seqscan */ SET LOCAL enable_seqscan = off")
        .execute(&mut *connection)
        .await?;
    let at_scale = explain_json(connection, &query, &values).await?;
    let text = r"/* goal.partial_indexes */
        SELECT c.relname::text
          FROM pg_index i
          JOIN pg_class c ON c.oid = i.indexrelid
         WHERE i.indpred IS NOT NULL";
    let partial_indexes: Vec<String> = sqlx::query_scalar(text).fetch_all(&mut *connection).await?;
    let mut scans = large_table_scans(&at_scale, &partial_indexes);

    // A table that is already large also counts if only the actual plan scans it.
    let text = r"/* goal.counters */
        SELECT name, CAST(sum(value) AS BIGINT)
          FROM counters
         GROUP BY name";
    let counters: Vec<(String, i64)> = sqlx::query_as(text).fetch_all(&mut *connection).await?;
    let is_large = |table: &String| {
        counters.iter().any(|(name, rows)| name == table && *rows >= LARGE_ROW_COUNT)
    };
    scans.extend(full_scans(&actual, &partial_indexes).into_iter().filter(is_large));

    let mut recheck_scans = Vec::new();
    if let Some(recheck) = recheck_query(goal)? {
        // This lasts until the transaction ends, so the recheck is planned last.
        sqlx::raw_sql(SET_HIGH_TUPLE_COST).execute(&mut *connection).await?;
        let plan = explain_json(connection, &recheck.text, &recheck.values).await?;
        recheck_scans = large_table_scans(&plan, &partial_indexes);
    }

    Ok(QueryPlan {
        lines,
        cost,
        scans: table_scans(scans, &counters),
        recheck_scans: table_scans(recheck_scans, &counters),
    })
}

async fn explain_json(
    connection: &mut PgConnection,
    query: &str,
    values: &[ParamValue],
) -> Result<Json, SessionError> {
    let text = dynamic_sql(format!("EXPLAIN (FORMAT JSON) {query}"));
    let statement = sqlx::query_scalar_with(text, arguments(values)?).persistent(false);
    let mut output: Json = statement.fetch_one(connection).await?;
    Ok(output[0]["Plan"].take())
}

fn large_table_scans(plan: &Json, partial: &[String]) -> Vec<String> {
    let mut tables = full_scans(plan, partial);
    tables.retain(|table| LARGE_TABLES.contains(&table.as_str()));
    tables
}

/// Returns the tables that a plan scans in full, either sequentially or through an index that is
/// not in `partial`.
fn full_scans(node: &Json, partial: &[String]) -> Vec<String> {
    let text = |key: &str| node[key].as_str().unwrap_or_default();
    let scans_whole_index = |node: &Json| {
        node["Index Cond"].is_null()
            && !partial.iter().any(|index| node["Index Name"] == index.as_str())
    };
    let is_full_scan = match text("Node Type") {
        "Seq Scan" | "Sample Scan" => true,
        "Index Scan" | "Index Only Scan" => scans_whole_index(node),
        // Its rows come from the index scan below it.
        "Bitmap Heap Scan" => {
            let below = &node["Plans"][0];
            below["Node Type"] == "Bitmap Index Scan" && scans_whole_index(below)
        }
        _ => false,
    };
    let mut tables = Vec::new();
    if is_full_scan {
        tables.push(text("Relation Name").to_owned());
    }
    for child in node["Plans"].as_array().into_iter().flatten() {
        tables.extend(full_scans(child, partial));
    }
    tables
}
