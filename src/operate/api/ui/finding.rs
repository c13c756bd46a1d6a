//! The finding page: evidence, deferral reason, attempts and Git output.

use super::filters;
use super::layout::{PageLayout, PageResult, page};
use crate::auth::UiUser;
use askama::Template;
use axum::extract::{Path, State};
use serde_json::Value;
use trued_admin::reconciliation::work;
use trued_admin::{Admin, names};
use trued_api_types::FindingDetails;
use trued_model::finding::Subject;
use trued_model::id::RepositoryId;

/// Maximum number of evidence values shown. Goal rows normally have only a few.
const MAX_EVIDENCE_VALUES: usize = 50;

#[derive(Template)]
#[template(path = "finding.html")]
struct FindingPage {
    layout: PageLayout,
    id: i64,
    /// The repository of an open finding.
    repository: Option<RepositoryId>,
    /// Whether the goal of a closed finding still exists.
    has_goal: bool,
    /// The name of a closed finding's subject, or its ID if it no longer has a name.
    closed_name: String,
    evidence: Vec<(String, String)>,
    history: FindingDetails,
}

/// `GET /backlog/{id}`
pub async fn show(State(admin): State<Admin>, user: UiUser, Path(id): Path<i64>) -> PageResult {
    let history = work::show(&admin, id).await?;
    let closed = history.closed.as_ref().map(|row| row.subject.clone()).unwrap_or_default();
    let subjects: Vec<Subject> = Subject::parse(&closed).into_iter().collect();
    let mut resolved = names::resolve(&admin, subjects.iter()).await?;
    let closed_name = resolved.remove(&closed).unwrap_or(closed);

    let repository =
        history.open.as_ref().and_then(|row| Subject::parse(&row.subject)?.repository());
    let definitions = admin.definitions.current();
    let has_goal =
        history.closed.as_ref().is_some_and(|row| definitions.goals.contains_key(&row.goal));
    let evidence = history.evidence.as_object().into_iter().flatten().take(MAX_EVIDENCE_VALUES);
    let evidence = evidence.map(|(name, value)| (name.clone(), display_value(value))).collect();
    page(&FindingPage {
        layout: PageLayout::new("/backlog", &user),
        id,
        repository,
        has_goal,
        closed_name,
        evidence,
        history,
    })
}

/// Returns a string as is, and any other value as JSON.
pub fn display_value(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_db::report::rows::{AttemptRow, BacklogRow};
    use trued_model::ByteSize;
    use trued_model::Timestamp;
    use trued_model::attempt::AttemptState;
    use trued_model::finding::FindingState;

    /// Returns a megabyte of text with markup, escape codes, a line break and a bidirectional
    /// override.
    fn hostile() -> String {
        format!(
            "</pre><script>alert(1)</script>\" onclick=x '\u{1b}[31m\r\n\u{202e}{}",
            "ä&<".repeat(250_000)
        )
    }

    fn history() -> FindingDetails {
        let attempt = AttemptRow {
            id: 1,
            goal: hostile(),
            subject: hostile(),
            repair: hostile(),
            step: hostile(),
            number: 1,
            state: AttemptState::Failed,
            source: Some(hostile()),
            destination: Some(hostile()),
            worker: Some(hostile()),
            bytes: ByteSize::new(1),
            queued_at: Timestamp::EPOCH,
            started_at: None,
            finished_at: None,
            message: Some(hostile()),
        };
        let open = BacklogRow {
            id: 1,
            goal: hostile(),
            subject: hostile(),
            repository: Some(hostile()),
            fileserver: Some(hostile()),
            repair: Some(hostile()),
            state: FindingState::Stuck,
            priority: 1,
            reason: Some(hostile()),
            wait_reason: Some(hostile()),
            occupied_fileservers: None,
            countable: None,
            replication_factor: None,
            opened_at: Timestamp::EPOCH,
            tries: 1,
            ineffective: 0,
            next_at: Timestamp::EPOCH,
            progress: Some(hostile()),
        };
        let evidence = serde_json::json!({ "said": hostile(), hostile(): 1 });
        FindingDetails {
            now: Timestamp::from_millis(1),
            open: Some(open),
            closed: None,
            evidence,
            attempts: vec![attempt],
        }
    }

    #[test]
    fn escapes_and_truncates_untrusted_text() {
        let history = history();
        let evidence = history.evidence.as_object().unwrap();
        let page = FindingPage {
            layout: PageLayout { user_name: hostile(), ..PageLayout::default() },
            id: 1,
            repository: Some(RepositoryId(1)),
            has_goal: true,
            closed_name: hostile(),
            evidence: evidence
                .iter()
                .map(|(name, value)| (name.clone(), self::display_value(value)))
                .collect(),
            history: history.clone(),
        };
        let text = page.render().unwrap();
        let (head, body) = text.split_once("</head>").unwrap();
        assert!(!head.contains("alert"), "{head}");
        assert!(!body.contains("<script") && !body.contains("\" onclick"), "markup is not escaped");
        assert!(
            !text.contains(['\u{1b}', '\r', '\u{202e}']),
            "the page contains an invisible character"
        );
        assert!(text.len() < 200_000, "{} bytes", text.len());
    }
}
