//! An operator's own query on SQLite. Its session is never reused.

use futures::TryStreamExt as _;
use sqlx::{Column as _, Executor as _, Statement as _};
use trued_model::query::QueryResult;

use super::{
    Session, SessionError, SqliteConnector, arguments, check_sandbox, decode_row, explain_error,
    known_columns, memory,
};
use crate::Goal;
use crate::session::explain::KnownColumn;
use crate::session::query_result::RowCollector;
use crate::session::statement::Statement;
use crate::session::{CHECK_TIMEOUT, GoalError, dynamic_sql};

/// Returns the first rows of the goal's query as written.
pub async fn query(
    connector: &SqliteConnector,
    goal: &Goal,
    limit: usize,
) -> Result<QueryResult, GoalError> {
    let mut session = Session::open(connector, goal.timeout).await?;
    match read(&mut session, goal, limit).await {
        Ok(result) => Ok(result),
        Err(SessionError::Problem(problem)) => Err(problem),
        Err(SessionError::Sql(error)) => {
            Err(explain_error(&mut session, goal, error, goal.timeout).await)
        }
    }
}

async fn read(
    session: &mut Session,
    goal: &Goal,
    limit: usize,
) -> Result<QueryResult, SessionError> {
    memory::limit_values(&mut session.connection, memory::MAX_QUERY_VALUE).await?;
    sqlx::query("/* goal.begin */ BEGIN").execute(&mut session.connection).await?;
    let Statement { text, values, .. } = Statement::written(goal, session.now().await?)?;
    check_sandbox(session, goal, &text).await?;
    let prepared = (&mut session.connection).prepare(dynamic_sql(text.clone())).await?;
    let columns = prepared.columns().iter().map(|column| column.name().to_owned()).collect();

    let mut rows = RowCollector::new(columns, limit);
    let mut stream = memory::fetch(&mut session.connection, text, arguments(&values)?);
    while !rows.result.truncated
        && let Some(row) = stream.try_next().await?
    {
        rows.push(goal, decode_row(&row)?)?;
    }
    Ok(rows.result)
}

/// Returns the columns of all tables and views.
pub async fn catalog(connector: &SqliteConnector) -> Result<Vec<KnownColumn>, GoalError> {
    let mut session = Session::open(connector, CHECK_TIMEOUT).await?;
    Ok(known_columns(&mut session).await)
}
