//! A persistent session that rechecks many subjects of one goal in a single statement.
//!
//! Each batch runs in its own transaction, after which the session is reset. It therefore sees
//! current data and leaves no settings or advisory locks behind.

use std::time::{Duration, Instant};

use sqlx::postgres::PgArguments;
use sqlx::{Arguments as _, PgConnection};
use trued_model::Timestamp;
use trued_model::finding::Subject;

use super::pool::reset;
use super::{
    BackendHandle, PgConnector, SessionError, add_argument, begin, close, open, query_now,
    unavailable_error,
};
use crate::Goal;
use crate::session::bindings::WrappedQuery;
use crate::session::{
    GoalError, dynamic_sql, numbered_placeholder, recheck_statement, recheck_values,
};
use crate::value::ParamValue;

/// Maximum session age. The host name may resolve to another server while the old one still
/// responds.
const MAX_AGE: Duration = Duration::from_secs(5);

/// A session that stays open between batches.
pub struct RecheckSession {
    connection: PgConnection,
    /// Database address at the time of connecting.
    address: Option<(String, u16)>,
    opened: Instant,
}

impl RecheckSession {
    pub async fn close(self) {
        close(self.connection).await;
    }
}

/// Returns whether the goal reports each subject, in order. The session stays in `cached` only on
/// success. Pass the same `backend` for as long as the session lives.
pub async fn recheck(
    connector: &PgConnector,
    goal: &Goal,
    subjects: &[Subject],
    cached: &mut Option<RecheckSession>,
    timeout: Duration,
    backend: &BackendHandle,
) -> Result<Vec<bool>, GoalError> {
    let address = connector.address();
    if let Some(old) =
        cached.take_if(|session| session.address != address || session.opened.elapsed() > MAX_AGE)
    {
        old.close().await;
    }

    let rechecking = async {
        let mut session = match cached.take() {
            Some(mut session) => {
                begin(&mut session.connection, timeout).await?;
                session
            }
            None => RecheckSession {
                connection: open(connector, timeout, backend).await?,
                address,
                opened: Instant::now(),
            },
        };

        let now = query_now(&mut session.connection).await?;
        let (text, arguments) = batch_query(goal, subjects, now)?;
        let query = sqlx::query_scalar_with(dynamic_sql(text), arguments).persistent(false);
        let found = query.fetch_all(&mut session.connection).await?;
        reset(&mut session.connection).await?;
        *cached = Some(session);
        Ok(found)
    };
    rechecking.await.map_err(|failed| match failed {
        SessionError::Problem(problem) => problem,
        SessionError::Sql { error, .. } => unavailable_error(&error),
    })
}

/// Builds a statement that runs the single-subject query once per subject. Values that differ
/// between subjects are bound as arrays and indexed. `OFFSET 0` stops the planner from turning it
/// into a join that would compute the whole goal.
fn batch_query(
    goal: &Goal,
    subjects: &[Subject],
    now: Timestamp,
) -> Result<(String, PgArguments), SessionError> {
    let per_subject: Vec<Vec<ParamValue>> = subjects
        .iter()
        .map(|subject| recheck_values(goal, subject, now))
        .collect::<Result<_, _>>()?;

    let mut arguments = PgArguments::default();
    let mut array_placeholders = Vec::new();
    for (index, first) in per_subject.first().into_iter().flatten().enumerate() {
        let values: Vec<_> = per_subject.iter().map(|values| values.get(index)).collect();
        if values.iter().all(|value| *value == Some(first)) {
            add_argument(&mut arguments, first)?;
        } else {
            add_array(&mut arguments, &values)?;
            array_placeholders.push(index + 1);
        }
    }

    let WrappedQuery { text: single, .. } = recheck_statement(goal, |number| {
        if array_placeholders.contains(&number) {
            format!("(${number}[trued_asked.n])")
        } else {
            numbered_placeholder(number)
        }
    });
    // The line break after the goal's query ends a trailing comment.
    let text = format!(
        r"/* goal.rechecks {} */
          SELECT EXISTS (SELECT FROM ({single}
                         ) AS one OFFSET 0)
            FROM generate_series(1, {}) AS trued_asked (n)
           ORDER BY trued_asked.n",
        goal.name,
        subjects.len()
    );
    Ok((text, arguments))
}

/// Binds subject identifiers as an array. They must be all integers or all text.
fn add_array(
    arguments: &mut PgArguments,
    values: &[Option<&ParamValue>],
) -> Result<(), sqlx::Error> {
    let mut numbers = Vec::new();
    let mut texts = Vec::new();
    for value in values {
        match value {
            Some(ParamValue::Integer(number)) if texts.is_empty() => numbers.push(*number),
            Some(ParamValue::Text(text)) if numbers.is_empty() => texts.push(text.as_str()),
            _ => return Err(sqlx::Error::Encode("the subjects have mixed types".into())),
        }
    }
    let added = if texts.is_empty() { arguments.add(numbers) } else { arguments.add(texts) };
    added.map_err(sqlx::Error::Encode)
}
