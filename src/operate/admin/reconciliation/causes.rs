//! Groups the backlog by cause, so that one outage reads as a few lines.

use crate::error::AdminError;
use crate::reconciliation::backlog::database_filter;
use crate::state::Admin;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use trued_api_types::BacklogQuery;
use trued_db::reconcile::goals::states;
use trued_db::report::rows::BacklogRow;
use trued_db::report::{BacklogFilter, backlog};
use trued_model::Timestamp;
use trued_model::finding::FindingState;

/// Findings that are read per goal. A goal with more gets lower bounds.
const SAMPLE_SIZE: u16 = 1_000;
/// Subjects that a cause names.
const MAX_EXAMPLES: usize = 3;

/// Findings of one goal that are in the same state for the same reason.
#[derive(Debug, Clone, PartialEq)]
pub struct BacklogCause {
    /// The most urgent of the findings.
    pub first: BacklogRow,
    pub count: usize,
    /// Whether the goal has further findings that were not read.
    pub is_lower_bound: bool,
    /// Names of the most urgent subjects.
    pub examples: Vec<String>,
    /// The fileserver of all these findings, if they share one.
    pub fileserver: Option<String>,
    /// When the oldest of them was opened.
    pub since: Timestamp,
}

/// Groups the findings that match the query's filter. Causes that need an operator come first, and
/// then the most urgent.
pub async fn list(admin: &Admin, query: &BacklogQuery) -> Result<Vec<BacklogCause>, AdminError> {
    let filter = database_filter(admin, query).await?;
    let mut causes = sample(admin, &filter).await?;
    if filter.goal.is_none() && causes.iter().any(|cause| cause.is_lower_bound) {
        // One large goal must not hide the others.
        causes.clear();
        for status in states(&admin.db).await? {
            let filter = BacklogFilter { goal: Some(status.goal), ..filter.clone() };
            causes.extend(sample(admin, &filter).await?);
        }
    }
    causes.sort_by_key(|cause| {
        let needs_operator =
            matches!(cause.first.state, FindingState::Stuck | FindingState::Blocked);
        Reverse((needs_operator, cause.first.priority, cause.count))
    });
    Ok(causes)
}

async fn sample(admin: &Admin, filter: &BacklogFilter) -> Result<Vec<BacklogCause>, AdminError> {
    let rows = backlog::list(&admin.db, filter, None, i64::from(SAMPLE_SIZE) + 1).await?;
    let is_lower_bound = rows.len() > usize::from(SAMPLE_SIZE);

    let mut causes = BTreeMap::new();
    for mut row in rows.into_iter().take(SAMPLE_SIZE.into()) {
        if row.state == FindingState::Running {
            row.wait_reason = None;
        }
        let reason = without_amounts(row.wait_reason.as_deref().unwrap_or_default());
        let key = (row.goal.clone(), row.state.as_str(), reason);
        let cause = causes.entry(key).or_insert_with(|| BacklogCause {
            first: row.clone(),
            count: 0,
            is_lower_bound,
            examples: Vec::new(),
            fileserver: row.fileserver.clone(),
            since: row.opened_at,
        });
        cause.count += 1;
        cause.since = cause.since.min(row.opened_at);
        if cause.fileserver != row.fileserver {
            cause.fileserver = None;
        }
        if cause.examples.len() < MAX_EXAMPLES {
            cause.examples.push(row.subject_name());
        }
    }
    Ok(causes.into_values().collect())
}

/// Drops the sizes, counts and durations, which differ between findings with the same cause.
fn without_amounts(reason: &str) -> String {
    let is_amount = |word: &str| {
        word.starts_with(|first: char| first.is_ascii_digit())
            || word.trim_end_matches(',').ends_with("iB")
    };
    reason.split(' ').filter(|word| !is_amount(word)).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_do_not_split_a_cause_but_names_do() {
        assert_eq!(
            without_amounts("needs 1.5 GiB, only 20 MiB available"),
            without_amounts("needs 300 MiB, only 20 MiB available")
        );
        assert_ne!(
            without_amounts("fileserver fs-1 is unreachable"),
            without_amounts("fileserver fs-2 is unreachable")
        );
    }
}
