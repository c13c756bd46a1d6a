//! Page that lists the values in force with their sources, and the form that sets one.

use super::filters;
use super::layout::{PageLayout, PageResult, non_empty, page};
use super::outcome::{BackLink, done};
use crate::auth::UiUser;
use askama::Template;
use axum::Form;
use axum::extract::State;
use serde::Deserialize;
use trued_admin::reconciliation::{policy, revisions};
use trued_admin::{Admin, AdminError};
use trued_api_types::{ApplyRequest, ChangeResponse, ChangeSource, PolicyValues};
use trued_model::revision::PolicyValue;

#[derive(Template)]
#[template(path = "policy.html")]
struct PolicyPage {
    layout: PageLayout,
    policy: PolicyValues,
}

impl PolicyPage {
    fn values(&self, is_default: bool) -> Vec<(&String, &PolicyValue)> {
        self.policy.values.iter().filter(|(_, entry)| entry.is_default() == is_default).collect()
    }
}

/// `GET /policy`
pub async fn show(State(admin): State<Admin>, user: UiUser) -> PageResult {
    let policy = policy::show(&admin).await?;
    page(&PolicyPage { layout: PageLayout::new("/policy", &user), policy })
}

#[derive(Debug, Deserialize)]
pub struct ValueForm {
    /// The start of the key, on a goal's page.
    #[serde(default)]
    prefix: String,
    name: String,
    value: String,
    reason: String,
}

/// `POST /policy`
pub async fn set(
    State(admin): State<Admin>,
    user: UiUser,
    Form(form): Form<ValueForm>,
) -> PageResult {
    let key = form.prefix + form.name.trim();
    let source = ChangeSource::Set([(key, non_empty(form.value.trim()))].into());
    let base = admin.definitions.refresh().await.map_err(AdminError::from)?.revision;
    let request = ApplyRequest::new(source, base, form.reason);
    let applied = revisions::apply(&admin, user.operator.clone(), request).await?;
    let mut messages = applied.plan.review.warnings;
    messages.insert(0, applied.message);
    let change = ChangeResponse { message: messages.join("; warning: "), changed: applied.changed };
    done(&user, change, BackLink::new("/policy".to_owned(), "the policy"))
}
