//! The page of an error. After a form, it shows the form again with what was typed.

use super::filters;
use super::layout::PageLayout;
use super::typed_form::TypedForm;
use crate::auth::UiUser;
use crate::error::{self, ApiError};
use askama::Template;
use axum::body::to_bytes;
use axum::http::StatusCode;
use axum::response::{Html, IntoResponse as _, Response};
use trued_api_types::ErrorBody;

/// Maximum size in bytes of an error body.
const MAX_ERROR_BYTES: usize = 64 * 1024;

#[derive(Template)]
#[template(path = "problem.html")]
struct ErrorPage {
    layout: PageLayout,
    title: &'static str,
    problem: ErrorBody,
    needs_login: bool,
    form: Option<TypedForm>,
}

/// Renders an error response as a page with the same status.
pub async fn render(mut response: Response) -> Response {
    let status = response.status();
    let form = response.extensions_mut().remove::<TypedForm>();
    let user = response.extensions().get::<UiUser>();
    let layout = user.map_or_else(PageLayout::default, |user| PageLayout::new("", user));

    let body = error::normalize_rejection(response).await.into_body();
    let bytes = to_bytes(body, MAX_ERROR_BYTES).await.unwrap_or_default();
    let problem =
        serde_json::from_slice(&bytes).unwrap_or_else(|_| ApiError::failed("unknown error").body);
    let needs_login = status == StatusCode::UNAUTHORIZED;
    let page = ErrorPage { layout, title: title(&problem), problem, needs_login, form };
    match page.render() {
        Ok(text) => (status, Html(text)).into_response(),
        Err(error) => (status, error.to_string()).into_response(),
    }
}

fn title(problem: &ErrorBody) -> &'static str {
    match problem.code.as_str() {
        "not-found" => "Not found",
        "bad-request" => "Invalid request",
        "refused" => "Request rejected",
        "unsafe" => "This would put data at risk",
        "unavailable" => "Service unavailable",
        "forbidden" | "needs-admin" | "unauthorized" => "Access denied",
        _ => "Internal error",
    }
}
