//! The list of revisions, and the page of one revision.

use super::filters;
use super::layout::{PageLayout, PageResult, page};
use crate::auth::UiUser;
use askama::Template;
use axum::extract::{Path, Query, State};
use serde::Deserialize;
use trued_admin::Admin;
use trued_admin::reconciliation::revisions;
use trued_api_types::{HistoryQuery, RevisionList};
use trued_model::revision::{FileChange, Revision};

const PAGE_SIZE: i64 = 50;

#[derive(Debug, Deserialize)]
pub struct RevisionsParams {
    before: Option<i64>,
}

#[derive(Template)]
#[template(path = "revisions.html")]
struct RevisionsPage {
    layout: PageLayout,
    /// Whether the list starts with the active revision.
    is_first_page: bool,
    list: RevisionList,
}

/// `GET /revisions?before=`
pub async fn list(
    State(admin): State<Admin>,
    user: UiUser,
    Query(params): Query<RevisionsParams>,
) -> PageResult {
    let query = HistoryQuery { before: params.before, limit: Some(PAGE_SIZE) };
    let list = revisions::list(&admin, query).await?;
    let is_first_page = params.before.is_none();
    page(&RevisionsPage { layout: PageLayout::new("/revisions", &user), is_first_page, list })
}

struct FileDiff {
    path: String,
    lines: Vec<DiffLine>,
}

struct DiffLine {
    class: &'static str,
    text: String,
}

impl FileDiff {
    fn new(change: &FileChange) -> Self {
        let diff = change.unified_diff();
        // Skip the file header by position: a removed SQL comment also starts with `---`.
        let hunks = diff.lines().skip_while(|line| !line.starts_with("@@"));
        let lines = hunks.map(|line| {
            let class = match line.chars().next() {
                Some('+') => "diff-added",
                Some('-') => "diff-removed",
                Some('@') => "quiet",
                _ => "diff-context",
            };
            DiffLine { class, text: line.to_owned() }
        });
        Self { path: change.path.clone(), lines: lines.collect() }
    }
}

#[derive(Template)]
#[template(path = "revision.html")]
struct RevisionPage {
    layout: PageLayout,
    revision: Revision,
    diffs: Vec<FileDiff>,
}

/// `GET /revisions/{number}`
pub async fn show(State(admin): State<Admin>, user: UiUser, Path(number): Path<i64>) -> PageResult {
    let details = revisions::show(&admin, number).await?;
    page(&RevisionPage {
        layout: PageLayout::new("/revisions", &user),
        diffs: details.changes.iter().map(FileDiff::new).collect(),
        revision: details.revision,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_comment_is_not_mistaken_for_a_header() {
        let diff = FileDiff::new(&FileChange {
            path: "goals/x.sql".into(),
            before: Some("-- old\nSELECT 1\n".into()),
            after: Some("-- new\nSELECT 1\n".into()),
        });
        let classes: Vec<_> = diff.lines.iter().map(|line| line.class).collect();
        assert_eq!(classes, ["quiet", "diff-removed", "diff-added", "diff-context"]);
    }
}
