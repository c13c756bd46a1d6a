//! Sorts the backlog by a column. No index has these orders, so the rows are sorted here.

use std::cmp::Ordering;

use trued_api_types::BacklogList;
use trued_db::report::rows::BacklogRow;

pub(super) struct Column {
    /// In a URL.
    pub(super) name: &'static str,
    pub(super) title: &'static str,
    pub(super) is_number: bool,
    compare: fn(&BacklogRow, &BacklogRow) -> Ordering,
}

const fn text(
    name: &'static str,
    title: &'static str,
    compare: fn(&BacklogRow, &BacklogRow) -> Ordering,
) -> Column {
    Column { name, title, is_number: false, compare }
}

/// In the order of the table.
pub(super) static COLUMNS: [Column; 7] = [
    text("subject", "Subject", |a, b| a.subject_name().cmp(&b.subject_name())),
    text("goal", "Goal", |a, b| a.goal.cmp(&b.goal)),
    text("state", "State", |a, b| a.state.as_str().cmp(b.state.as_str())),
    text("status", "Status", |a, b| a.status_text().cmp(b.status_text())),
    Column {
        name: "failures",
        title: "Failures",
        is_number: true,
        compare: |a, b| (a.tries + a.ineffective).cmp(&(b.tries + b.ineffective)),
    },
    Column {
        name: "priority",
        title: "Priority",
        is_number: true,
        compare: |a, b| a.priority.cmp(&b.priority),
    },
    text("opened", "Opened", |a, b| a.opened_at.cmp(&b.opened_at)),
];

#[derive(Clone, Copy)]
pub(super) struct Order {
    pub(super) column: &'static Column,
    pub(super) is_descending: bool,
}

impl Order {
    pub(super) fn parse(sort: &str) -> Option<Self> {
        let name = sort.trim_start_matches('-');
        let column = COLUMNS.iter().find(|column| column.name == name)?;
        Some(Self { column, is_descending: sort.starts_with('-') })
    }

    /// Returns one page of `all`. Its cursor is the number of rows before it.
    pub(super) fn page(self, all: BacklogList, after: &str, size: usize) -> BacklogList {
        let BacklogList { mut findings, note, .. } = all;
        let compare = self.column.compare;
        findings.sort_by(|a, b| if self.is_descending { compare(b, a) } else { compare(a, b) });
        let start = after.parse().unwrap_or(0).min(findings.len());
        let more = findings.len() > start + size;
        let findings = findings.into_iter().skip(start).take(size).collect();
        BacklogList { findings, more, next: more.then(|| (start + size).to_string()), note }
    }
}
