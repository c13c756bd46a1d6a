//! Query plans on PostgreSQL: the actual plan and cost, plus a plan with sequential scans disabled
//! that predicts behaviour on a larger fleet.

use super::{
    BackendHandle, PgConnector, SessionError, arguments, bindings, close, dummy_subject,
    dynamic_sql, explain_error, open, tune_planner,
};
use crate::session::plan::{
    LARGE_ROW_COUNT, LARGE_TABLES, QueryPlan, population_query, recheck_query, table_scans,
};
use crate::session::statement::Statement;
use crate::session::{CHECK_TIMEOUT, GoalError};
use crate::value::ParamValue;
use crate::{Goal, SqlEngine};
use serde_json::Value as Json;
use sqlx::PgConnection;

/// Makes each row cost more than any page, as in a large fleet. Otherwise scanning a table of a few
/// pages is as cheap as two index lookups.
const SET_HIGH_TUPLE_COST: &str =
    "/* goal.dear */ SET LOCAL cpu_tuple_cost = 100; SET LOCAL cpu_index_tuple_cost = 100";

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
        Err(failed) => {
            Err(explain_error(connection, goal, &goal.query, failed, CHECK_TIMEOUT).await)
        }
    }
}

async fn read_plan(connection: &mut PgConnection, goal: &Goal) -> Result<QueryPlan, SessionError> {
    tune_planner(connection, goal).await?;
    let Statement { text: query, values, prefix_len } =
        Statement::evaluation(goal, 0, SqlEngine::Postgres)?;
    let head = "EXPLAIN ";
    let text = dynamic_sql(format!("{head}{query}"));
    let lines = sqlx::query_scalar_with(text, arguments(&values)?).persistent(false);
    let lines: Vec<String> = lines
        .fetch_all(&mut *connection)
        .await
        .map_err(|error| SessionError::Sql(error, prefix_len.map(|len| len + head.len())))?;
    let actual = explain_json(connection, &query, &values).await?;
    let cost = actual["Total Cost"].as_f64();
    if !goal.uses_fleet_database() {
        return Ok(QueryPlan { lines, cost, ..QueryPlan::default() });
    }
    sqlx::query("/* goal.grown */ SET LOCAL enable_seqscan = off")
        .execute(&mut *connection)
        .await?;
    let grown = explain_json(connection, &query, &values).await?;
    let text =
        "/* goal.partial */ SELECT c.relname::text FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid
                 WHERE i.indpred IS NOT NULL";
    let partial: Vec<String> = sqlx::query_scalar(text).fetch_all(&mut *connection).await?;
    let mut tables = Vec::new();
    collect_full_scans(&grown, &partial, &mut tables);
    tables.retain(|table| LARGE_TABLES.contains(&table.as_str()));
    let text = "/* goal.counters */ SELECT name, value FROM counters";
    let counters: Vec<(String, i64)> = sqlx::query_as(text).fetch_all(&mut *connection).await?;
    let mut current_scans = Vec::new();
    collect_full_scans(&actual, &partial, &mut current_scans);
    let is_large = |table: &String| {
        counters.iter().any(|(name, rows)| name == table && *rows >= LARGE_ROW_COUNT)
    };
    tables.extend(current_scans.into_iter().filter(is_large));
    let mut by_population = Vec::new();
    if let Some(query) = population_query(goal) {
        let values = bindings(goal, query, 0, Some(&dummy_subject(goal)))?;
        collect_full_scans(
            &explain_json(connection, &query.text, &values).await?,
            &partial,
            &mut by_population,
        );
        by_population.retain(|table| LARGE_TABLES.contains(&table.as_str()));
    }
    let mut by_recheck = Vec::new();
    if let Some((text, values)) = recheck_query(goal)? {
        sqlx::raw_sql(SET_HIGH_TUPLE_COST).execute(&mut *connection).await?;
        collect_full_scans(
            &explain_json(connection, &text, &values).await?,
            &partial,
            &mut by_recheck,
        );
        by_recheck.retain(|table| LARGE_TABLES.contains(&table.as_str()));
    }
    let population_scans = table_scans(by_population, &counters);
    let recheck_scans = table_scans(by_recheck, &counters);
    Ok(QueryPlan {
        lines,
        cost,
        scans: table_scans(tables, &counters),
        population_scans,
        recheck_scans,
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

/// Collects the tables that a plan scans in full, either sequentially or through a complete index.
fn collect_full_scans(node: &Json, partial: &[String], tables: &mut Vec<String>) {
    let text = |key: &str| node[key].as_str().unwrap_or_default();
    let scans_whole_index = |node: &Json| {
        node["Index Cond"].is_null()
            && !partial.iter().any(|index| node["Index Name"] == index.as_str())
    };
    let read = match text("Node Type") {
        "Seq Scan" | "Sample Scan" => true,
        "Index Scan" | "Index Only Scan" => scans_whole_index(node),
        // Its rows come from the index scan below it.
        "Bitmap Heap Scan" => {
            let below = &node["Plans"][0];
            below["Node Type"] == "Bitmap Index Scan" && scans_whole_index(below)
        }
        _ => false,
    };
    if read {
        tables.push(text("Relation Name").to_owned());
    }
    for child in node["Plans"].as_array().into_iter().flatten() {
        collect_full_scans(child, partial, tables);
    }
}
