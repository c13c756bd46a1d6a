//! An operator's own query on PostgreSQL. Its session is never reused.

use futures::TryStreamExt as _;
use sqlx::PgConnection;
use trued_model::query::QueryResult;

use super::{
    BackendHandle, PgConnector, SessionError, arguments, close, describe, explain_error,
    known_columns, open, query_now, row_error, tune_planner,
};
use crate::Goal;
use crate::session::explain::KnownColumn;
use crate::session::query_result::RowCollector;
use crate::session::statement::Statement;
use crate::session::{CHECK_TIMEOUT, GoalError, dynamic_sql};

/// Returns the first rows of the goal's query as written.
pub async fn query(
    connector: &PgConnector,
    goal: &Goal,
    limit: usize,
    backend: &BackendHandle,
) -> Result<QueryResult, GoalError> {
    let mut connection = open(connector, goal.timeout, backend).await?;
    match read(&mut connection, goal, limit).await {
        Ok(result) => {
            // With unread rows, drop the connection so that the server stops sending.
            if !result.truncated {
                close(connection).await;
            }
            Ok(result)
        }
        Err(failed) => Err(explain_error(connection, goal, failed, goal.timeout).await),
    }
}

async fn read(
    connection: &mut PgConnection,
    goal: &Goal,
    limit: usize,
) -> Result<QueryResult, SessionError> {
    tune_planner(connection, goal).await?;
    let written = Statement::written(goal, query_now(connection).await?)?;
    let (layout, statement) = describe(connection, goal, &written).await?;
    // The server then plans for the first rows. One more row shows that the result is truncated.
    let text = format!("{} LIMIT {}", statement.text, limit + 1);
    let query = sqlx::query_with(dynamic_sql(text), arguments(&statement.values)?);

    let mut rows = RowCollector::new(layout.names(), limit);
    let mut stream = query.persistent(false).fetch(connection);
    let in_query = |error| SessionError::Sql { error, prefix_len: statement.prefix_len };
    while !rows.result.truncated
        && let Some(row) = stream.try_next().await.map_err(in_query)?
    {
        let number = rows.result.rows.len() as u64 + 1;
        rows.push(goal, layout.cells(&row).map_err(|reason| row_error(goal, number, &reason))?)?;
    }
    Ok(rows.result)
}

/// Returns the columns of the tables and views that the role may read.
pub async fn catalog(connector: &PgConnector) -> Result<Vec<KnownColumn>, GoalError> {
    let mut connection = open(connector, CHECK_TIMEOUT, &BackendHandle::default()).await?;
    let columns = tokio::time::timeout(CHECK_TIMEOUT, known_columns(&mut connection)).await;
    close(connection).await;
    Ok(columns.unwrap_or_default())
}
