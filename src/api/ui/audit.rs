//! The audit log page.

use super::super::auth::UiUser;
use super::super::history;
use super::super::types::AuditList;
use super::super::state::ApiState;
use super::filters;
use super::layout::{PageLayout, PageResult, asked, next, page};
use askama::Template;
use axum::extract::{Query, State};
use serde::Deserialize;

/// Rows per page.
const PAGE_SIZE: i64 = 50;

/// Audit log filter. Empty fields match everything.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct AuditParams {
    actor: String,
    action: String,
    subject: String,
    before: Option<i64>,
}

#[derive(Template)]
#[template(path = "audit.html")]
struct AuditPage {
    frame: PageLayout,
    query: AuditParams,
    next: Option<String>,
    list: AuditList,
}

/// `GET /audit?who=&what=&subject=&before=`
///
/// # Errors
/// Fails on a database error.
pub async fn list(State(api): State<ApiState>, user: UiUser, Query(params): Query<AuditParams>) -> PageResult {
    let query = serde_json::json!({
        "who": params.actor, "what": params.action, "subject": params.subject, "before": params.before, "limit": PAGE_SIZE
    });
    let list = history::changes(State(api), asked(query)?).await?.0;
    let pairs = [("who", params.actor.as_str()), ("what", &params.action), ("subject", &params.subject)];
    let next_url = |before: i64| next("/audit", &[&pairs[..], &[("before", &before.to_string())]].concat());
    page(&AuditPage { frame: PageLayout::new("/audit", &user), next: list.next.map(next_url), query: params, list })
}
