//! Page that shows the result or preview of a form, with a back link and an optional confirmation
//! step.

use super::super::auth::UiUser;
use super::filters;
use super::layout::{PageLayout, PageResult, page};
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
    back: String,
    back_name: String,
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
    /// Hidden fields.
    pub fields: Vec<(&'static str, String)>,
}

/// URL and label of the back link.
pub type BackLink<'a> = (String, &'a str);

/// Renders the result of a change.
pub fn done(user: &UiUser, changed: ChangeResponse, (back, name): BackLink<'_>) -> PageResult {
    let (title, tone) =
        if changed.changed { ("Done", "good") } else { ("Nothing was changed", "plain") };
    page(&OutcomePage {
        layout: PageLayout::new("", user),
        title,
        tone,
        message: changed.message,
        next: None,
        back,
        back_name: name.to_owned(),
    })
}

/// Renders a preview with its confirmation form.
pub fn render_confirmation(
    user: &UiUser,
    message: String,
    next: ConfirmationForm,
    (back, name): BackLink<'_>,
) -> PageResult {
    page(&OutcomePage {
        layout: PageLayout::new("", user),
        title: "Confirm this change",
        tone: "warn",
        message,
        next: Some(next),
        back,
        back_name: name.to_owned(),
    })
}
