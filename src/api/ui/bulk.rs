//! Bulk actions on findings: preview the count, then apply the action to exactly those findings.
//!
//! The confirmation carries the count and a digest of the IDs. If the filter matches a different
//! set by then, nothing is changed and a new preview is shown.

use super::super::auth::UiUser;
use super::super::error::ApiError;
use super::backlog::BacklogParams;
use super::layout::{PageResult, parse_query, url_with_query};
use super::outcome::{ConfirmationForm, done, render_confirmation};
use axum::Form;
use axum::extract::State;
use serde::Deserialize;
use trued_admin::{Admin, work};
use trued_api_types::{BulkActionRequest, ChangeResponse};
use trued_model::humanize::{format_count, format_number};

/// Number of findings per admin operation.
const BATCH_SIZE: usize = 10_000;

/// Fields of the bulk action forms.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct BulkForm {
    verb: String,
    reason: String,
    /// ID of a single finding to act on, instead of a filter.
    id: Option<i64>,
    goal: String,
    state: String,
    fileserver: String,
    /// The count that the user typed to confirm.
    confirm: String,
    /// Digest of the previewed finding IDs.
    counted: String,
}

/// `POST /backlog/bulk`
///
/// # Errors
/// Returns the errors of the admin operation.
pub async fn submit(
    State(admin): State<Admin>,
    user: UiUser,
    Form(form): Form<BulkForm>,
) -> PageResult {
    if let Some(id) = form.id {
        let affected = apply_in_batches(&admin, &user, &form, &[id], "").await?;
        let message = if affected == 1 {
            format!("finding {id}: {}", result_text(&form.verb))
        } else {
            no_change_text(&form.verb)
        };
        return done(
            &user,
            ChangeResponse { message, changed: affected > 0 },
            (format!("/backlog/{id}"), "the finding"),
        );
    }
    let filter = BacklogParams {
        goal: form.goal.clone(),
        state: form.state.clone(),
        fileserver: form.fileserver.clone(),
        after: String::new(),
    };
    let ids = matching_ids(&admin, &filter).await?;
    let digest = digest(&ids);
    let back = (url_with_query("/backlog", &filter.pairs()), "the backlog");
    let typed: String = form.confirm.chars().filter(char::is_ascii_digit).collect();
    if ids.is_empty() || (form.counted == digest && typed == ids.len().to_string()) {
        let filter_text = filter.pairs().map(|(name, value)| format!("{name}={value}")).join(" ");
        let affected = apply_in_batches(&admin, &user, &form, &ids, &filter_text).await?;
        let total = format_count(ids.len(), "finding");
        let message = if affected == 0 {
            no_change_text(&form.verb)
        } else {
            format!("{} of {total}: {}", format_number(as_i64(affected)), result_text(&form.verb))
        };
        return done(&user, ChangeResponse { message, changed: affected > 0 }, back);
    }
    let changed = if form.counted.is_empty() || form.counted == digest {
        ""
    } else {
        "The matching findings have changed; nothing was applied. "
    };
    let message = format!(
        "{changed}{} {}.",
        format_number(as_i64(ids.len() as u64)),
        preview_text(&form.verb)?
    );
    let fields = vec![
        ("verb", form.verb),
        ("reason", form.reason),
        ("goal", form.goal),
        ("state", form.state),
        ("fileserver", form.fileserver),
        ("counted", digest),
    ];
    let confirm = ids.len().to_string();
    render_confirmation(
        &user,
        message,
        ConfirmationForm { action: "/backlog/bulk".into(), verb: "Apply", confirm, fields },
        back,
    )
}

/// Returns the IDs of all findings that match the filter.
async fn matching_ids(admin: &Admin, filter: &BacklogParams) -> Result<Vec<i64>, ApiError> {
    let (mut all, mut after) = (Vec::new(), String::new());
    loop {
        let query = serde_json::json!({
            "goal": filter.goal, "state": filter.state, "fileserver": filter.fileserver, "after": after
        });
        let page = work::ids(admin, parse_query(query)?).await?;
        all.extend(page.ids);
        match page.next {
            Some(next) => after = next.to_string(),
            None => return Ok(all),
        }
    }
}

async fn apply_in_batches(
    admin: &Admin,
    user: &UiUser,
    form: &BulkForm,
    ids: &[i64],
    filter: &str,
) -> Result<u64, ApiError> {
    preview_text(&form.verb)?;
    let mut affected = 0;
    for ids in ids.chunks(BATCH_SIZE) {
        let request = BulkActionRequest {
            ids: ids.to_vec(),
            reason: form.reason.clone(),
            filter: filter.into(),
            ..BulkActionRequest::default()
        };
        let operator = user.operator.clone();
        let response = match form.verb.as_str() {
            "retry" => work::retry(admin, operator, request).await?,
            "cancel" => work::cancel(admin, operator, request).await?,
            _ => work::bump(admin, operator, request).await?,
        };
        affected += response.moved;
    }
    Ok(affected)
}

fn digest(ids: &[i64]) -> String {
    let mut hasher = blake3::Hasher::new();
    for id in ids {
        hasher.update(&id.to_le_bytes());
    }
    hasher.finalize().to_hex().to_string()
}

fn as_i64(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

fn preview_text(verb: &str) -> Result<&'static str, ApiError> {
    Ok(match verb {
        "retry" => "findings match; those that are stuck or backing off would be retried",
        "cancel" => {
            "findings match; their attempts would be cancelled and none would start for an hour"
        }
        "bump" => "findings match; they would get the highest priority",
        _ => return Err(ApiError::bad_request("unknown action; expected retry, cancel or bump")),
    })
}

fn result_text(verb: &str) -> &'static str {
    match verb {
        "retry" => "retried",
        "cancel" => "cancelled; no new attempts for an hour",
        _ => "raised to the highest priority",
    }
}

fn no_change_text(verb: &str) -> String {
    match verb {
        "retry" => "no matching finding was stuck or backing off".to_owned(),
        _ => "no matching finding was still open".to_owned(),
    }
}
