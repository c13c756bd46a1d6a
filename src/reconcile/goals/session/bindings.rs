//! The values of a query's placeholders, and the statement that rechecks one subject.

use trued_model::Timestamp;
use trued_model::finding::Subject;
use trued_model::goal::SubjectKind;
use trued_model::id::{FileserverId, RepositoryId};

use super::GoalError;
use crate::Goal;
use crate::contract::subject_columns;
use crate::sql::GoalQuery;
use crate::sqlstate::{self, PARAMETER};
use crate::value::ParamValue;

/// Returns the values for a query's placeholders, in order.
pub(super) fn bindings(
    goal: &Goal,
    query: &GoalQuery,
    now: Timestamp,
    subject: &Subject,
) -> Result<Vec<ParamValue>, GoalError> {
    let value_of = |name: &String| {
        let value = match goal.params.get(name) {
            Some(value) => Some(value.clone()),
            None if name == "goal" => Some(ParamValue::Text(goal.name.clone())),
            None => builtin_param(name, now, subject),
        };
        value.ok_or_else(|| {
            let message = unavailable_param_message(goal.subject, name);
            GoalError::definition(goal.format_error(query.file_offset(0), message))
        })
    };
    query.names.iter().map(value_of).collect()
}

fn unavailable_param_message(kind: SubjectKind, name: &str) -> String {
    let message = format!("parameter :{name} is not available for a {kind}");
    sqlstate::message(&message, PARAMETER, "a replica has :repository_id and :fileserver_id")
}

fn builtin_param(name: &str, now: Timestamp, subject: &Subject) -> Option<ParamValue> {
    Some(match (name, subject) {
        ("now", _) => ParamValue::Integer(now.as_millis()),
        ("repository_id", subject) => ParamValue::Integer(subject.repository()?.0),
        ("fileserver_id", subject) => ParamValue::Integer(subject.fileserver()?.0),
        ("key" | "subject", Subject::Key(key)) => ParamValue::Text(key.clone()),
        ("subject", Subject::Repository(id)) => ParamValue::Integer(id.0),
        ("subject", Subject::Fileserver(id)) => ParamValue::Integer(id.0),
        _ => return None,
    })
}

/// Returns a dummy subject of the goal's kind, for preparing queries.
pub(super) fn dummy_subject(goal: &Goal) -> Subject {
    match goal.subject {
        SubjectKind::Repository => Subject::Repository(RepositoryId(0)),
        SubjectKind::Replica => Subject::Replica(RepositoryId(0), FileserverId(0)),
        SubjectKind::Fileserver => Subject::Fileserver(FileserverId(0)),
        SubjectKind::Key => Subject::Key(String::new()),
    }
}

/// SQL that contains a goal's query.
pub(super) struct WrappedQuery {
    pub(super) text: String,
    /// Length of the text before the goal's query, for locating errors.
    pub(super) prefix_len: usize,
}

/// Builds the query for one subject: the goal's own recheck, or the main query with a filter.
/// `placeholder` renders a placeholder from its number.
pub(super) fn recheck_statement(
    goal: &Goal,
    placeholder: impl Fn(usize) -> String,
) -> WrappedQuery {
    if let Some(query) = &goal.recheck {
        return WrappedQuery { text: query.with_placeholders(placeholder), prefix_len: 0 };
    }
    let prefix = "/* goal.recheck */ SELECT 1 FROM (";
    let columns = subject_columns(goal.subject).iter().zip(goal.query.names.len() + 1..);
    let conditions: Vec<_> =
        columns.map(|(column, number)| format!("g.{column} = {}", placeholder(number))).collect();
    let filter = conditions.join(" AND ");
    let text = format!("{prefix}{}\n) AS g WHERE {filter} LIMIT 1", goal.query.text);
    WrappedQuery { text, prefix_len: prefix.len() }
}

/// Renders a standard `$n` placeholder.
pub(super) fn numbered_placeholder(number: usize) -> String {
    format!("${number}")
}

/// Returns the values for the placeholders of [`recheck_statement`], in order.
pub(super) fn recheck_values(
    goal: &Goal,
    subject: &Subject,
    now: Timestamp,
) -> Result<Vec<ParamValue>, GoalError> {
    if let Some(query) = &goal.recheck {
        return bindings(goal, query, now, subject);
    }
    let mut values = bindings(goal, &goal.query, now, subject)?;
    let columns = subject_columns(goal.subject).iter();
    values.extend(columns.filter_map(|column| builtin_param(column, now, subject)));
    Ok(values)
}
