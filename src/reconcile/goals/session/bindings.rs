//! The values of a query's placeholders, and the statement that rechecks one subject.

use trued_model::Timestamp;
use trued_model::finding::Subject;
use trued_model::goal::SubjectKind;
use trued_model::id::{FileserverId, RepositoryId};

use super::GoalError;
use crate::Goal;
use crate::contract::subject_columns;
use crate::sqlstate::PARAMETER;
use crate::value::ParamValue;

/// Returns the values for the placeholders of the goal's query, in order.
pub(super) fn bindings(goal: &Goal, now: Timestamp) -> Result<Vec<ParamValue>, GoalError> {
    let value_of = |name: &String| match name.as_str() {
        "now" => Ok(ParamValue::Integer(now.as_millis())),
        "goal" => Ok(ParamValue::Text(goal.name.clone())),
        _ => goal.params.get(name).cloned().or_else(|| goal.data.page(name)).ok_or_else(|| {
            let message = format!("parameter :{name} has no value ({PARAMETER})");
            GoalError::definition(goal.format_error(goal.query.file_offset(0), message))
        }),
    };
    goal.query.names.iter().map(value_of).collect()
}

/// Returns a dummy subject of the goal's kind, for preparing queries.
pub(super) fn dummy_subject(goal: &Goal) -> Subject {
    match goal.subject {
        SubjectKind::Repository => Subject::Repository(RepositoryId(0)),
        SubjectKind::Replica => Subject::Replica(RepositoryId(0), FileserverId(0)),
        SubjectKind::Fileserver => Subject::Fileserver(FileserverId(0)),
        SubjectKind::Owner => Subject::Owner(String::new()),
        SubjectKind::Key => Subject::Key(String::new()),
    }
}

/// SQL that contains a goal's query.
pub(super) struct WrappedQuery {
    pub(super) text: String,
    /// Length of the text before the goal's query, for locating errors.
    pub(super) prefix_len: usize,
}

/// Builds the query for one subject: the goal's query with a filter.
/// `placeholder` renders a placeholder from its number.
pub(super) fn recheck_statement(
    goal: &Goal,
    placeholder: impl Fn(usize) -> String,
) -> WrappedQuery {
    // The candidates' counts date from their last refresh, but a repair needs the current ones.
    let has_repository = subject_columns(goal.subject).contains(&"repository_id");
    let prefix = if has_repository && goal.reads("candidate_redundancy") {
        r"/* goal.recheck */
          WITH candidate_redundancy AS NOT MATERIALIZED (SELECT * FROM repository_redundancy)
          SELECT 1
            FROM ("
    } else {
        "/* goal.recheck */ SELECT 1 FROM ("
    };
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
    let mut values = bindings(goal, now)?;
    values.extend(subject.repository().map(|id| ParamValue::Integer(id.0)));
    values.extend(subject.fileserver().map(|id| ParamValue::Integer(id.0)));
    if let Subject::Key(name) | Subject::Owner(name) = subject {
        values.push(ParamValue::Text(name.clone()));
    }
    Ok(values)
}
