//! The form that ends an exception.

use super::layout::PageResult;
use super::outcome::{BackLink, done};
use crate::auth::UiUser;
use axum::Form;
use axum::extract::State;
use serde::Deserialize;
use trued_admin::{Admin, exceptions};
use trued_api_types::EndExceptionRequest;

#[derive(Debug, Deserialize)]
pub struct EndForm {
    name: String,
    reason: Option<String>,
}

/// `POST /exceptions/end`
pub async fn end(
    State(admin): State<Admin>,
    user: UiUser,
    Form(form): Form<EndForm>,
) -> PageResult {
    let reason = form.reason.filter(|reason| !reason.trim().is_empty());
    let request = EndExceptionRequest { name: form.name, reason, dry_run: false };
    let changed = exceptions::end(&admin, user.operator.clone(), request).await?;
    done(&user, changed, BackLink::new("/".to_owned(), "the overview"))
}
