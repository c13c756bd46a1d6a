//! Bulk actions on findings: preview the count, then apply the action to those that remain.
//!
//! The confirmation carries the IDs of the preview, so it never reaches another finding.

use super::backlog::BacklogParams;
use super::layout::{PageResult, url_with_query};
use super::outcome::{BackLink, ConfirmationForm, done, render_confirmation};
use crate::auth::UiUser;
use crate::error::ApiError;
use axum::Form;
use axum::extract::State;
use serde::Deserialize;
use std::ops::RangeInclusive;
use trued_admin::Admin;
use trued_admin::reconciliation::work;
use trued_api_types::{BacklogQuery, BulkActionRequest, ChangeResponse};
use trued_model::humanize::{format_count, format_number};

/// Number of findings per admin operation.
const BATCH_SIZE: usize = 10_000;
/// Maximum ranges of IDs in a preview, which keeps its form within the limit on size.
const MAX_RANGES: usize = 20_000;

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
    confirm: Option<String>,
    /// The IDs of the preview, as ascending ranges such as `1-5.7-7`.
    previewed: String,
}

#[derive(Debug, Clone, Copy)]
enum BulkAction {
    Retry,
    Cancel,
    Bump,
}

impl BulkAction {
    fn parse(verb: &str) -> Result<Self, ApiError> {
        match verb {
            "retry" => Ok(Self::Retry),
            "cancel" => Ok(Self::Cancel),
            "bump" => Ok(Self::Bump),
            _ => Err(ApiError::bad_request("unknown action; expected retry, cancel or bump")),
        }
    }

    const fn preview_text(self) -> &'static str {
        match self {
            Self::Retry => {
                "findings match; those that are stuck, cancelled or backing off would be retried"
            }
            Self::Cancel => {
                "findings match; their attempts would be cancelled and none would start for an hour"
            }
            Self::Bump => "findings match; they would get the highest priority",
        }
    }

    const fn result_text(self) -> &'static str {
        match self {
            Self::Retry => "retried",
            Self::Cancel => "cancelled; no new attempts for an hour",
            Self::Bump => "raised to the highest priority",
        }
    }

    const fn no_change_text(self) -> &'static str {
        match self {
            Self::Retry => "no matching finding was stuck, cancelled or backing off",
            Self::Cancel => "no matching finding had an attempt, or could start one",
            Self::Bump => "no matching finding was still open",
        }
    }
}

/// `POST /backlog/bulk`
pub async fn submit(
    State(admin): State<Admin>,
    user: UiUser,
    Form(form): Form<BulkForm>,
) -> PageResult {
    let action = BulkAction::parse(&form.verb)?;
    match form.id {
        Some(id) => submit_for_finding(&admin, &user, action, &form.reason, id).await,
        None => submit_for_filter(&admin, &user, action, form).await,
    }
}

/// Applies the action to one finding, without a confirmation.
async fn submit_for_finding(
    admin: &Admin,
    user: &UiUser,
    action: BulkAction,
    reason: &str,
    id: i64,
) -> PageResult {
    let affected = apply_in_batches(admin, user, action, reason, &[id], "").await?;
    let message = if affected == 1 {
        format!("finding {id}: {}", action.result_text())
    } else {
        action.no_change_text().to_owned()
    };
    let back = BackLink::new(format!("/backlog/{id}"), "the finding");
    done(user, ChangeResponse { message, changed: affected > 0 }, back)
}

/// Applies the action to the matching findings if the user confirmed them, or else previews it.
async fn submit_for_filter(
    admin: &Admin,
    user: &UiUser,
    action: BulkAction,
    form: BulkForm,
) -> PageResult {
    let filter = BacklogParams {
        goal: form.goal.clone(),
        state: form.state.clone(),
        fileserver: form.fileserver.clone(),
        ..BacklogParams::default()
    };
    let back = BackLink::new(url_with_query("/backlog", &filter.pairs()), "the backlog");
    let previewed: Vec<_> = form.previewed.split('.').filter_map(parse_range).collect();
    // The preview shows the count with thousands separators, which the user may copy.
    let typed = form.confirm.as_ref().map(|typed| typed.trim().replace(',', ""));
    let ids = if typed == Some(count_ids(&previewed).to_string()) {
        // Findings change their state all the time.
        let any_state = BacklogQuery { state: None, ..filter.to_query() };
        let mut open = matching_ids(admin, any_state).await?;
        open.retain(|id| {
            let candidate = previewed.partition_point(|range| range.end() < id);
            previewed.get(candidate).is_some_and(|range| range.contains(id))
        });
        open
    } else {
        let matching = matching_ids(admin, filter.to_query()).await?;
        if !matching.is_empty() {
            return preview(user, action, form, &matching, back);
        }
        matching
    };

    let filter_text = filter.pairs().map(|(name, value)| format!("{name}={value}")).join(" ");
    let affected = apply_in_batches(admin, user, action, &form.reason, &ids, &filter_text).await?;
    let message = if affected == 0 {
        action.no_change_text().to_owned()
    } else {
        let total = format_count(ids.len(), "finding");
        format!("{} of {total}: {}", format_number(as_i64(affected)), action.result_text())
    };
    done(user, ChangeResponse { message, changed: affected > 0 }, back)
}

/// Asks the user to confirm the action for these findings.
fn preview(
    user: &UiUser,
    action: BulkAction,
    form: BulkForm,
    ids: &[i64],
    back: BackLink,
) -> PageResult {
    let runs = ids.chunk_by(|a, b| a + 1 == *b).take(MAX_RANGES);
    let ranges: Vec<_> = runs.map(|run| run[0]..=run[run.len() - 1]).collect();
    let listed = ranges.iter().map(|range| format!("{}-{}", range.start(), range.end()));
    let count = count_ids(&ranges);
    let confirmation = ConfirmationForm {
        action: "/backlog/bulk".into(),
        verb: "Apply",
        confirm: count.to_string(),
        mistyped: form.confirm,
        fields: vec![
            ("verb", form.verb),
            ("reason", form.reason),
            ("goal", form.goal),
            ("state", form.state),
            ("fileserver", form.fileserver),
            ("previewed", listed.collect::<Vec<_>>().join(".")),
        ],
    };
    let all = as_i64(ids.len() as u64);
    let mut message = format!("{} {}.", format_number(all), action.preview_text());
    if count < all {
        message = format!("{message} This form takes only the oldest {}.", format_number(count));
    }
    render_confirmation(user, message, confirmation, back)
}

fn parse_range(text: &str) -> Option<RangeInclusive<i64>> {
    let (first, last) = text.split_once('-')?;
    Some(first.parse().ok()?..=last.parse().ok()?)
}

fn count_ids(ranges: &[RangeInclusive<i64>]) -> i64 {
    let length = |range: &RangeInclusive<i64>| range.end().saturating_sub(*range.start());
    ranges.iter().fold(0, |sum, range| length(range).saturating_add(sum).saturating_add(1))
}

/// Returns the IDs of all findings that match the filter, in ascending order.
async fn matching_ids(admin: &Admin, filter: BacklogQuery) -> Result<Vec<i64>, ApiError> {
    let mut all = Vec::new();
    let mut after = None;
    loop {
        let page = work::ids(admin, BacklogQuery { after, ..filter.clone() }).await?;
        all.extend(page.ids);
        match page.next {
            Some(next) => after = Some(next.to_string()),
            None => return Ok(all),
        }
    }
}

async fn apply_in_batches(
    admin: &Admin,
    user: &UiUser,
    action: BulkAction,
    reason: &str,
    ids: &[i64],
    filter: &str,
) -> Result<u64, ApiError> {
    let mut affected = 0;
    for batch in ids.chunks(BATCH_SIZE) {
        let request = BulkActionRequest {
            ids: batch.to_vec(),
            reason: reason.to_owned(),
            filter: filter.into(),
            ..BulkActionRequest::default()
        };
        let operator = user.operator.clone();
        let response = match action {
            BulkAction::Retry => work::retry(admin, operator, request).await?,
            BulkAction::Cancel => work::cancel(admin, operator, request).await?,
            BulkAction::Bump => work::bump(admin, operator, request).await?,
        };
        affected += response.moved;
    }
    Ok(affected)
}

fn as_i64(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
