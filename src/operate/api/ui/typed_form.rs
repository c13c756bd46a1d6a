//! Middleware that passes a failed form on to the error page, so that nothing typed is lost.

use crate::auth::{csrf, input};
use crate::error::accepts_html;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::Method;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use trued_runtime::origin;

/// No form of ours has more.
const MAX_FIELDS: usize = 12;
/// The fields that a user types, with their labels. The others stay hidden.
const LABELS: [(&str, &str); 7] = [
    ("name", "Name"),
    ("value", "Value"),
    ("minutes", "Duration in minutes, or 0 until resumed"),
    ("over_budget", "Repairs over the daily budget to allow"),
    ("reason", "Reason"),
    ("file", "File name"),
    ("text", "Goal"),
];

#[derive(Debug, Clone)]
pub struct TypedForm {
    pub action: String,
    pub fields: Vec<TypedField>,
}

#[derive(Debug, Clone)]
pub struct TypedField {
    pub name: String,
    pub value: String,
    pub label: Option<&'static str>,
}

impl TypedForm {
    fn parse(action: String, body: &[u8]) -> Self {
        let pairs: Vec<(String, String)> = serde_urlencoded::from_bytes(body).unwrap_or_default();
        // A confirmation is typed again, after a new preview.
        let kept = pairs.into_iter().filter(|(name, _)| name != csrf::FIELD && name != "confirm");
        let fields = kept.take(MAX_FIELDS).map(|(name, value)| {
            let label = LABELS.iter().find(|(known, _)| *known == name).map(|(_, label)| *label);
            TypedField { name, value, label }
        });
        Self { action, fields: fields.collect() }
    }

    /// Returns the path of the page that has this form.
    pub fn page(&self) -> &str {
        match self.action.rsplit_once('/') {
            Some(("/exceptions", _)) | None => "/",
            Some(("", _)) => &self.action,
            Some((parent, _)) => parent,
        }
    }
}

pub async fn keep(request: Request, next: Next) -> Response {
    if !is_form_of_a_page(&request) {
        return next.run(request).await;
    }
    let (request, _memory) = match input::check_public(request).await {
        Ok(checked) => checked,
        Err(problem) => return problem.into_response(),
    };
    let action = request.uri().path().to_owned();
    let (parts, body) = request.into_parts();
    // The check has buffered the body, within its limit.
    let bytes = to_bytes(body, usize::MAX).await.unwrap_or_default();
    let mut response = next.run(Request::from_parts(parts, Body::from(bytes.clone()))).await;
    if response.status().is_client_error() || response.status().is_server_error() {
        response.extensions_mut().insert(TypedForm::parse(action, &bytes));
    }
    response
}

/// The error page adds a valid CSRF token, so another site must not be able to fill it in. The
/// login form has a secret.
fn is_form_of_a_page(request: &Request) -> bool {
    let path = request.uri().path();
    request.method() == Method::POST
        && csrf::media_type(request.headers()) == "application/x-www-form-urlencoded"
        && accepts_html(request.headers())
        && !origin::is_cross_site(request)
        && !["//", "/api/", "/login", "/logout"].iter().any(|start| path.starts_with(start))
}
