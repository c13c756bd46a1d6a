//! Page that shows the result or preview of a form, with a back link and an optional confirmation
//! step.

use super::filters;
use super::layout::{PageLayout, PageResult, page};
use crate::auth::UiUser;
use askama::Template;
use trued_api_types::ChangeResponse;

/// The page returned for a form submission.
#[derive(Template)]
#[template(path = "outcome.html")]
pub struct OutcomePage {
    layout: PageLayout,
    title: &'static str,
    tone: &'static str,
    message: String,
    next: Option<ConfirmationForm>,
    back: BackLink,
}

/// The confirmation form shown with a preview.
#[derive(Debug)]
pub struct ConfirmationForm {
    /// URL that the form posts to.
    pub action: String,
    /// Button label.
    pub verb: &'static str,
    /// Text that the user must type; empty if none.
    pub confirm: String,
    /// What the user typed instead, if this is a second try.
    pub mistyped: Option<String>,
    /// Hidden fields.
    pub fields: Vec<(&'static str, String)>,
}

/// The link from the outcome to the page that had the form.
#[derive(Debug)]
pub struct BackLink {
    url: String,
    label: String,
}

impl BackLink {
    pub fn new(url: String, label: &str) -> Self {
        Self { url, label: label.to_owned() }
    }
}

/// Renders the result of a change.
pub fn done(user: &UiUser, changed: ChangeResponse, back: BackLink) -> PageResult {
    let (title, tone) =
        if changed.changed { ("Done", "good") } else { ("Nothing was changed", "plain") };
    page(&OutcomePage {
        layout: PageLayout::new("", user),
        title,
        tone,
        message: changed.message,
        next: None,
        back,
    })
}

/// Renders a preview with its confirmation form.
pub fn render_confirmation(
    user: &UiUser,
    message: String,
    next: ConfirmationForm,
    back: BackLink,
) -> PageResult {
    page(&OutcomePage {
        layout: PageLayout::new("", user),
        title: "Confirm this change",
        tone: "warn",
        message,
        next: Some(next),
        back,
    })
}
