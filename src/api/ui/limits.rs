//! Page that lists limits with their sources, and the form that overrides one.

use super::super::auth::UiUser;
use super::filters;
use super::layout::{PageLayout, PageResult, page};
use super::outcome::done;
use askama::Template;
use axum::Form;
use axum::extract::State;
use serde::Deserialize;
use trued_admin::{Admin, limits};
use trued_api_types::{LimitDetails, SetLimitRequest};
use trued_model::humanize::{format_number, format_size};

#[derive(Template)]
#[template(path = "limits.html")]
struct LimitsPage {
    layout: PageLayout,
    /// Each limit with its formatted value.
    rows: Vec<(String, LimitDetails)>,
}

/// `GET /limits`
///
/// # Errors
/// Fails on a database error.
pub async fn list(State(admin): State<Admin>, user: UiUser) -> PageResult {
    let rows = limits::list(&admin).await?.limits;
    let rows = rows.into_iter().map(|limit| (format_value(&limit), limit)).collect();
    page(&LimitsPage { layout: PageLayout::new("/limits", &user), rows })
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
/// Returns the errors of the admin operation.
pub async fn set(
    State(admin): State<Admin>,
    user: UiUser,
    Form(form): Form<LimitForm>,
) -> PageResult {
    let value = Some(form.value.trim().to_owned()).filter(|value| !value.is_empty());
    let request = SetLimitRequest { value, reason: form.reason, dry_run: false };
    let changed = limits::set(&admin, user.operator.clone(), form.name, request).await?;
    done(&user, changed, ("/limits".to_owned(), "limits"))
}
