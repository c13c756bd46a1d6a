//! The audit log page.

use super::filters;
use super::layout::{PageLayout, PageResult, page, url_with_query};
use crate::auth::UiUser;
use askama::Template;
use axum::extract::{Query, State};
use serde::Deserialize;
use trued_admin::{Admin, audit_log};
use trued_api_types::{AuditList, AuditQuery};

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
    layout: PageLayout,
    query: AuditParams,
    next: Option<String>,
    list: AuditList,
}

/// `GET /audit?actor=&action=&subject=&before=`
pub async fn list(
    State(admin): State<Admin>,
    user: UiUser,
    Query(params): Query<AuditParams>,
) -> PageResult {
    let query = AuditQuery {
        actor: params.actor.clone(),
        action: params.action.clone(),
        subject: params.subject.clone(),
        before: params.before,
        limit: Some(PAGE_SIZE),
    };
    let list = audit_log::list(&admin, query).await?;

    let next_url = |before: i64| {
        let before = before.to_string();
        let pairs = [
            ("actor", params.actor.as_str()),
            ("action", params.action.as_str()),
            ("subject", params.subject.as_str()),
            ("before", before.as_str()),
        ];
        url_with_query("/audit", &pairs)
    };
    page(&AuditPage {
        layout: PageLayout::new("/audit", &user),
        next: list.next.map(next_url),
        query: params,
        list,
    })
}
