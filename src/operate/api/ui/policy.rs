//! Page that lists the values in force with their sources, and the form that sets one.

use super::filters;
use super::layout::{PageLayout, PageResult, non_empty, page};
use super::outcome::{BackLink, ConfirmationForm, done, render_confirmation};
use crate::auth::UiUser;
use askama::Template;
use axum::Form;
use axum::extract::State;
use serde::Deserialize;
use trued_admin::reconciliation::{plans, policy, revisions};
use trued_admin::{Admin, AdminError};
use trued_api_types::{ApplyRequest, ChangeResponse, ChangeSource, PlanRequest, PolicyValues};
use trued_model::operator::OperatorRole;
use trued_model::revision::{ChangeReview, POLICY_FILE, PolicyValue, RevisionFiles};

#[derive(Template)]
#[template(path = "policy.html")]
struct PolicyPage {
    layout: PageLayout,
    policy: PolicyValues,
    /// The operator's goals, repairs and data files, and whether each replaces a built-in file.
    files: Vec<(String, bool)>,
}

impl PolicyPage {
    fn values(&self, is_default: bool) -> Vec<(&String, &PolicyValue)> {
        self.policy.values.iter().filter(|(_, entry)| entry.is_default() == is_default).collect()
    }
}

/// `GET /policy`
pub async fn show(State(admin): State<Admin>, user: UiUser) -> PageResult {
    let policy = policy::show(&admin).await?;
    let RevisionFiles { builtin, operator } = &admin.definitions.current().files;
    // A goal may have a file for each engine.
    let stem = |path: &str| path.split('.').next().map(str::to_owned);
    let replaces = |path: &str| builtin.keys().any(|shipped| stem(shipped) == stem(path));
    let own = operator.keys().filter(|path| *path != POLICY_FILE);
    let files = own.map(|path| (path.clone(), replaces(path))).collect();
    page(&PolicyPage { layout: PageLayout::new("/policy", &user), policy, files })
}

#[derive(Debug, Deserialize)]
pub struct ValueForm {
    /// The start of the key, on a goal's page.
    #[serde(default)]
    prefix: String,
    name: String,
    value: String,
    reason: String,
    /// What the preview asked to confirm: a number of subjects, and risks between spaces.
    #[serde(default)]
    count: String,
    #[serde(default)]
    risks: String,
    confirm: Option<String>,
}

/// Returns what the user must type to confirm a change that affects `count` subjects.
fn confirmation_word(count: &str) -> &str {
    if count.is_empty() { "accept" } else { count }
}

/// `POST /policy`
pub async fn set(
    State(admin): State<Admin>,
    user: UiUser,
    Form(form): Form<ValueForm>,
) -> PageResult {
    let key = format!("{}{}", form.prefix, form.name.trim());
    let source = ChangeSource::Set([(key, non_empty(form.value.trim()))].into());
    let base = admin.definitions.refresh().await.map_err(AdminError::from)?.revision;
    let mut request = ApplyRequest::new(source.clone(), base, form.reason.clone());
    let plan = PlanRequest { source: Some(source), before_apply: true, ..PlanRequest::default() };
    let review = plans::plan(&admin, user.operator.clone(), plan).await?.review;
    let is_routine = review.requirements().is_empty() && review.warnings.is_empty();
    if !is_routine && review.errors.is_empty() && !review.changes.is_empty() {
        let is_typed_right =
            form.confirm.as_deref().map(str::trim) == Some(confirmation_word(&form.count));
        if !is_typed_right || form.count != count_of(&review) || form.risks != risks_of(&review) {
            let confirm = form.confirm.clone().filter(|_| !is_typed_right);
            return preview(&user, &review, ValueForm { confirm, ..form });
        }
        request.confirm = review.confirmation;
        request.accept = review.risks.iter().map(|risk| risk.kind).collect();
    }

    let applied = revisions::apply(&admin, user.operator.clone(), request).await?;
    let mut messages = applied.plan.review.warnings;
    messages.insert(0, applied.message);
    let change = ChangeResponse { message: messages.join("\nWarning: "), changed: applied.changed };
    done(&user, change, back_link())
}

/// Asks for the confirmation that a change needs, if the user's role is enough.
fn preview(user: &UiUser, review: &ChangeReview, form: ValueForm) -> PageResult {
    // The first line names the flags of the CLI.
    let effects = review.requirements().into_iter().skip(1).chain(review.warnings.clone());
    let effects = effects.collect::<Vec<_>>().join("\n");
    if review.needs_admin() && !user.operator.has_role(OperatorRole::Admin) {
        let message = format!("only an admin can make this change:\n{effects}");
        return Err(AdminError::needs_admin(message).into());
    }
    let count = count_of(review);
    let next = ConfirmationForm {
        action: "/policy".to_owned(),
        verb: "Apply",
        confirm: confirmation_word(&count).to_owned(),
        mistyped: form.confirm,
        fields: vec![
            ("prefix", form.prefix),
            ("name", form.name),
            ("value", form.value),
            ("reason", form.reason),
            ("count", count),
            ("risks", risks_of(review)),
        ],
    };
    render_confirmation(user, format!("This {}.\n{effects}", review.summary), next, back_link())
}

fn count_of(review: &ChangeReview) -> String {
    review.confirmation.map(|count| count.to_string()).unwrap_or_default()
}

fn risks_of(review: &ChangeReview) -> String {
    review.risks.iter().map(|risk| risk.kind.as_str()).collect::<Vec<_>>().join(" ")
}

fn back_link() -> BackLink {
    BackLink::new("/policy".to_owned(), "the policy")
}
