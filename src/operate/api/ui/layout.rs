//! The layout shared by all pages (navigation, user and permissions), and helpers for page
//! handlers.

use crate::auth::UiUser;
use crate::error::ApiError;
use askama::Template;
use axum::response::Html;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use trued_model::id::RepositoryId;
use trued_model::operator::OperatorRole;

/// Return type of page handlers. [`super::security_headers::apply`] renders errors as pages.
pub type PageResult = Result<Html<String>, ApiError>;

/// Navigation entries: path and label.
pub const NAV_ITEMS: &[(&str, &str)] = &[
    ("/", "Overview"),
    ("/traffic", "Traffic"),
    ("/repositories", "Repositories"),
    ("/fileservers", "Fileservers"),
    ("/goals", "Goals"),
    ("/revisions", "Revisions"),
    ("/backlog", "Backlog"),
    ("/events", "Events"),
    ("/policy", "Policy"),
    ("/audit", "Audit"),
    ("/help", "Help"),
];

/// Data for the shared layout.
#[derive(Debug, Clone, Default)]
pub struct PageLayout {
    /// Path of the active navigation entry.
    pub current_path: &'static str,
    /// User name; empty if not authenticated.
    pub user_name: String,
    /// CSRF token for the user's forms.
    pub form_token: String,
    /// Whether the user can log out.
    pub logged_in: bool,
    /// Whether the user may make changes.
    pub can_modify: bool,
}

impl PageLayout {
    pub fn new(current_path: &'static str, user: &UiUser) -> Self {
        Self {
            current_path,
            user_name: user.operator.name.clone(),
            form_token: user.form_token.clone(),
            logged_in: user.logged_in,
            can_modify: user.operator.has_role(OperatorRole::Operator),
        }
    }

    pub fn is_current(&self, path: &str) -> bool {
        path == self.current_path
    }
}

pub fn page(page: &impl Template) -> PageResult {
    page.render()
        .map(Html)
        .map_err(|error| ApiError::failed(format!("cannot render the page: {error}")))
}

/// Returns the value of a form field, or `None` if it was left empty.
pub fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

/// Builds a URL from a path and the non-empty query parameters.
pub fn url_with_query(path: &str, params: &[(&str, &str)]) -> String {
    let pairs: Vec<String> = params
        .iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(name, value)| format!("{name}={}", url_encode(value)))
        .collect();
    format!("{path}?{}", pairs.join("&"))
}

/// A name would lead to another repository once it is renamed, or removed and reused.
pub fn repository_url(id: RepositoryId) -> String {
    format!("/repositories/{id}")
}

/// Percent-encodes a URL component.
pub fn url_encode(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}
