//! A plan on PostgreSQL: its text and cost as they are, and a second one in which reading a table whole is the last
//! resort, for what the first would do on a larger fleet.

use super::{Door, Failed, Trace, arguments, bindings, close, explained, open, run_time, sample, steer};
use crate::goal::Goal;
use crate::goal::session::plan::{LARGE, MANY, Plan, population, recheck, scans};
use crate::goal::session::{CHECK_TIMEOUT, Problem};
use crate::goal::value::Value;
use serde_json::Value as Json;
use sqlx::PgConnection;

/// Where a table has a few pages, reading all of it once is as cheap as looking up one subject twice. With this each
/// row costs more than any page, as it comes to in a large fleet.
const DEAR_ROWS: &str =
    "/* goal.dear */ SET LOCAL cpu_tuple_cost = 100; SET LOCAL cpu_index_tuple_cost = 100";

pub async fn plan(door: &Door, goal: &Goal, trace: &Trace) -> Result<Plan, Problem> {
    let mut connection = open(door, CHECK_TIMEOUT, trace).await?;
    match read(&mut connection, goal).await {
        Ok(plan) => {
            close(connection).await;
            Ok(plan)
        }
        Err(failed) => Err(explained(connection, goal, &goal.query, failed, CHECK_TIMEOUT).await),
    }
}

async fn read(connection: &mut PgConnection, goal: &Goal) -> Result<Plan, Failed> {
    steer(connection, goal).await?;
    let bound = bindings(goal, &goal.query, 0, Some(&sample(goal)))?;
    let head = "EXPLAIN ";
    let text = run_time(format!("{head}{}", goal.query.text));
    let lines = sqlx::query_scalar_with(text, arguments(&bound)?).persistent(false);
    let lines: Vec<String> =
        lines.fetch_all(&mut *connection).await.map_err(|error| Failed::Sql(error, Some(head.len())))?;
    let real = tree(connection, &goal.query.text, &bound).await?;
    let cost = real["Total Cost"].as_f64();
    if !goal.asks_fleet() {
        return Ok(Plan { lines, cost, ..Plan::default() });
    }
    sqlx::query("/* goal.grown */ SET LOCAL enable_seqscan = off").execute(&mut *connection).await?;
    let grown = tree(connection, &goal.query.text, &bound).await?;
    let text =
        "/* goal.partial */ SELECT c.relname::text FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid
                 WHERE i.indpred IS NOT NULL";
    let partial: Vec<String> = sqlx::query_scalar(text).fetch_all(&mut *connection).await?;
    let mut tables = Vec::new();
    whole(&grown, &partial, &mut tables);
    tables.retain(|table| LARGE.contains(&table.as_str()));
    let text = "/* goal.counters */ SELECT name, value FROM counters";
    let counters: Vec<(String, i64)> = sqlx::query_as(text).fetch_all(&mut *connection).await?;
    let mut now = Vec::new();
    whole(&real, &partial, &mut now);
    let many = |table: &String| counters.iter().any(|(name, rows)| name == table && *rows >= MANY);
    tables.extend(now.into_iter().filter(many));
    let mut by_population = Vec::new();
    if let Some(query) = population(goal) {
        let bound = bindings(goal, query, 0, Some(&sample(goal)))?;
        whole(&tree(connection, &query.text, &bound).await?, &partial, &mut by_population);
        by_population.retain(|table| LARGE.contains(&table.as_str()));
    }
    let mut by_recheck = Vec::new();
    if let Some((text, bound)) = recheck(goal)? {
        sqlx::raw_sql(DEAR_ROWS).execute(&mut *connection).await?;
        whole(&tree(connection, &text, &bound).await?, &partial, &mut by_recheck);
        by_recheck.retain(|table| LARGE.contains(&table.as_str()));
    }
    let population_scans = scans(by_population, &counters);
    let recheck_scans = scans(by_recheck, &counters);
    Ok(Plan { lines, cost, scans: scans(tables, &counters), population_scans, recheck_scans })
}

async fn tree(connection: &mut PgConnection, query: &str, bound: &[Value]) -> Result<Json, Failed> {
    let text = run_time(format!("EXPLAIN (FORMAT JSON) {query}"));
    let asked = sqlx::query_scalar_with(text, arguments(bound)?).persistent(false);
    let mut answer: Json = asked.fetch_one(connection).await?;
    Ok(answer[0]["Plan"].take())
}

/// Tables that a plan reads whole: one after the other, or along an index that holds all of them.
fn whole(node: &Json, partial: &[String], tables: &mut Vec<String>) {
    let text = |key: &str| node[key].as_str().unwrap_or_default();
    let all_of_it = |node: &Json| {
        node["Index Cond"].is_null() && !partial.iter().any(|index| node["Index Name"] == index.as_str())
    };
    let read = match text("Node Type") {
        "Seq Scan" | "Sample Scan" => true,
        "Index Scan" | "Index Only Scan" => all_of_it(node),
        // Its rows are those that the index below it names.
        "Bitmap Heap Scan" => {
            let below = &node["Plans"][0];
            below["Node Type"] == "Bitmap Index Scan" && all_of_it(below)
        }
        _ => false,
    };
    if read {
        tables.push(text("Relation Name").to_owned());
    }
    for child in node["Plans"].as_array().into_iter().flatten() {
        whole(child, partial, tables);
    }
}
