//! Page that lists limits with their sources, and the form that overrides one.

use super::super::auth::UiUser;
use super::super::limits;
use super::super::types::{LimitDetails, SetLimit};
use super::super::state::ApiState;
use super::filters;
use super::layout::{PageLayout, PageResult, page};
use super::outcome::done;
use trued_model::humanize::{format_number, format_size};
use askama::Template;
use axum::extract::{Path, State};
use axum::{Form, Json};
use serde::Deserialize;

#[derive(Template)]
#[template(path = "limits.html")]
struct LimitsPage {
    frame: PageLayout,
    /// Each limit with its formatted value.
    rows: Vec<(String, LimitDetails)>,
}

/// `GET /limits`
///
/// # Errors
/// Fails on a database error.
pub async fn list(State(api): State<ApiState>, user: UiUser) -> PageResult {
    let rows = limits::list(State(api)).await?.0.limits;
    let rows = rows.into_iter().map(|limit| (format_value(&limit), limit)).collect();
    page(&LimitsPage { frame: PageLayout::new("/limits", &user), rows })
}

/// Formats a limit's value. Bandwidth is shown as a size per second, where zero means unlimited.
fn format_value(limit: &LimitDetails) -> String {
    match (limit.name.ends_with(".bytes_per_second"), limit.value) {
        (true, 0) => "unlimited".to_owned(),
        (true, bytes) => format!("{}/s", format_size(bytes)),
        (false, value) => format_number(value),
    }
}

/// Fields of the limit form.
#[derive(Debug, Deserialize)]
pub struct LimitForm {
    name: String,
    value: String,
    reason: String,
}

/// `POST /limits`
///
/// # Errors
/// Returns the errors of the API handler.
pub async fn set(State(api): State<ApiState>, user: UiUser, Form(form): Form<LimitForm>) -> PageResult {
    let value = Some(form.value.trim().to_owned()).filter(|value| !value.is_empty());
    let request = SetLimit { value, reason: form.reason, dry_run: false };
    let changed = limits::set(State(api), user.operator.clone(), Path(form.name), Json(request)).await?.0;
    done(&user, changed, ("/limits".to_owned(), "the limits"))
}
