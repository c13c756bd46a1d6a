//! `trued sql`: runs a query in the goals' sandbox, or lists the views that it may read.

use crate::args::{GlobalArgs, OutputFormat};
use crate::client::ApiClient;
use crate::failure::{CliError, Exit};
use crate::help::examples;
use crate::output;
use clap::Args;
use serde_json::Value as Json;
use std::fmt::Write as _;
use std::fs::File;
use std::io::Read;
use std::ops::Range;
use std::path::{Path, PathBuf};
use trued_api_types::{DEFAULT_QUERY_ROWS, ListViews, QueryRequest, RunQuery};
use trued_goals::file::MAX_FILE_BYTES;
use trued_model::Timestamp;
use trued_model::query::{PublishedView, QueryResult};

const LINE_WIDTH: usize = 100;

#[derive(Debug, Args)]
#[command(after_help = examples(&[
    "trued sql",
    "trued sql 'SELECT owner, bytes FROM owner_usage ORDER BY bytes DESC LIMIT 10'",
    "trued sql -f goals/eu-stays-in-eu.sql -o csv",
]))]
pub struct SqlArgs {
    /// One SELECT, or - to read it from standard input. Put -- before one that begins with a
    /// comment.
    query: Option<String>,
    /// Read the query from a file, such as a goal with its parameters.
    #[arg(short = 'f', long, value_name = "FILE", conflicts_with = "query")]
    query_file: Option<PathBuf>,
    /// Maximum number of rows, up to 10,000.
    #[arg(long, default_value_t = DEFAULT_QUERY_ROWS, value_name = "N")]
    limit: usize,
}

pub async fn run(global: &GlobalArgs, args: SqlArgs) -> anyhow::Result<Exit> {
    let query = match (&args.query_file, args.query.as_deref()) {
        (Some(path), _) => read_query(path)?,
        (None, Some("-")) => read_query(Path::new("-"))?,
        (None, Some(path)) if Path::new(path).is_file() => {
            let problem = CliError::usage(format!("{path} is a file, not a query"));
            return Err(problem.hint(format!("run `trued sql -f {path}`")).into());
        }
        (None, Some(query)) => query.to_owned(),
        (None, None) => return list_views(global).await,
    };
    let path = args.query_file.map(|path| path.display().to_string());
    let request = QueryRequest { query, path, limit: Some(args.limit) };
    let result = ApiClient::new(global)?.with_long_timeout().call_with(RunQuery, &request).await?;

    match global.output {
        OutputFormat::Table | OutputFormat::Wide => {
            let columns: Vec<_> =
                result.columns.iter().map(|name| output::single_line(name)).collect();
            let columns: Vec<_> = columns.iter().map(String::as_str).collect();
            output::line(&output::table(&columns, cells(&with_dates(&result), "NULL")));
        }
        OutputFormat::Csv => output::line(&output::csv(&result.columns, &cells(&result, ""))?),
        OutputFormat::Json => output::print_value(global.output, &result, String::new)?,
    }

    let count = output::counted(result.rows.len(), "row");
    if result.truncated {
        let hint = if result.rows.len() == args.limit { ", or raise --limit" } else { "" };
        eprintln!("truncated after {count}: narrow the query{hint}");
    } else if global.output == OutputFormat::Table {
        eprintln!("{count}");
    }
    Ok(Exit::Done)
}

/// Reads a file, or standard input for `-`.
fn read_query(path: &Path) -> Result<String, CliError> {
    // With one byte too many, the server rejects the query instead of running its beginning.
    let read =
        |source: &mut dyn Read| std::io::read_to_string(source.take(MAX_FILE_BYTES as u64 + 1));
    let text = if path == Path::new("-") {
        read(&mut std::io::stdin())
    } else {
        File::open(path).and_then(|mut file| read(&mut file))
    };
    text.map_err(|error| CliError::usage(format!("cannot read {}: {error}", path.display())))
}

/// Replaces the times with dates. SQL has one type for them and for other numbers, so both the name
/// of the column and the value must suggest a time.
fn with_dates(result: &QueryResult) -> QueryResult {
    // From 2001 to 2128.
    const PLAUSIBLE: Range<i64> = 1_000_000_000_000..5_000_000_000_000;
    let mut result = result.clone();
    for row in &mut result.rows {
        for (value, _) in
            row.iter_mut().zip(&result.columns).filter(|(_, name)| output::names_time(name))
        {
            if let Some(millis) = value.as_i64().filter(|millis| PLAUSIBLE.contains(millis)) {
                *value = output::format_utc(Timestamp::from_millis(millis)).into();
            }
        }
    }
    result
}

fn cells(result: &QueryResult, null: &str) -> Vec<Vec<String>> {
    let cell = |value: &Json| match value {
        Json::Null => null.to_owned(),
        Json::String(text) => text.clone(),
        other => other.to_string(),
    };
    result.rows.iter().map(|row| row.iter().map(cell).collect()).collect()
}

async fn list_views(global: &GlobalArgs) -> anyhow::Result<Exit> {
    let list = ApiClient::new(global)?.call(ListViews).await?;
    output::print_value(global.output, &list, || format_views(&list.views))?;
    Ok(Exit::Done)
}

fn format_views(views: &[PublishedView]) -> String {
    let mut text = String::new();
    for PublishedView { name, description, stable, columns } in views {
        let note = if *stable { "" } else { " (internal: may change in an upgrade)" };
        let columns = output::wrap_text(&format!("    {}", columns.join(", ")), LINE_WIDTH, "    ");
        let _ = writeln!(text, "{name}: {description}{note}\n{columns}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_times_become_dates() {
        let columns = ["closed_at", "max(since)", "scrubbed_at", "bytes", "bytes_per_day"];
        let time = 1_772_352_000_000_i64;
        let result = QueryResult {
            columns: columns.map(str::to_owned).to_vec(),
            rows: vec![[time, time, 0, time, time].map(Json::from).to_vec()],
            truncated: false,
        };
        let date = "2026-03-01 08:00:00Z";
        let size = "1772352000000";
        assert_eq!(cells(&with_dates(&result), ""), [[date, date, "0", size, size]]);
    }
}
