//! Page that lists limits with their sources, and the form that overrides one.

use super::filters;
use super::layout::{PageLayout, PageResult, non_empty, page};
use super::outcome::{BackLink, done};
use crate::auth::UiUser;
use askama::Template;
use axum::Form;
use axum::extract::State;
use serde::Deserialize;
use trued_admin::Admin;
use trued_admin::reconciliation::limits;
use trued_api_types::{LimitDetails, SetLimitRequest};
use trued_model::ByteSize;
use trued_model::humanize::{format_number, format_size};

#[derive(Template)]
#[template(path = "limits.html")]
struct LimitsPage {
    layout: PageLayout,
    limits: Vec<LimitDetails>,
}

/// `GET /limits`
pub async fn list(State(admin): State<Admin>, user: UiUser) -> PageResult {
    let limits = limits::list(&admin).await?.limits;
    page(&LimitsPage { layout: PageLayout::new("/limits", &user), limits })
}

/// Formats a limit's value. For sizes and bandwidths, zero means unlimited.
fn format_value(limit: &LimitDetails) -> String {
    let unit = if limit.name.ends_with("_per_second") { "/s" } else { "" };
    match (limit.name.contains(".bytes_"), limit.value) {
        (true, 0) => "unlimited".to_owned(),
        (true, bytes) => format!("{}{unit}", format_size(ByteSize::from_i64(bytes))),
        (false, value) => format_number(value),
    }
}

#[derive(Debug, Deserialize)]
pub struct LimitForm {
    name: String,
    value: String,
    reason: String,
}

/// `POST /limits`
pub async fn set(
    State(admin): State<Admin>,
    user: UiUser,
    Form(form): Form<LimitForm>,
) -> PageResult {
    let value = non_empty(form.value.trim());
    let request = SetLimitRequest { value, reason: form.reason, dry_run: false };
    let changed = limits::set(&admin, user.operator.clone(), form.name, request).await?;
    done(&user, changed, BackLink::new("/limits".to_owned(), "limits"))
}
