//! The login page.

use super::filters;
use super::layout::{PageLayout, PageResult, page};
use askama::Template;
use axum::extract::Query;
use serde::Deserialize;

/// The redirect target, and whether the last login attempt failed.
#[derive(Debug, Default, Deserialize)]
pub struct LoginParams {
    #[serde(default)]
    next: String,
    failed: Option<String>,
}

#[derive(Template)]
#[template(path = "login.html")]
struct LoginPage {
    layout: PageLayout,
    query: LoginParams,
}

/// `GET /login?next=&failed=`
pub async fn show(Query(params): Query<LoginParams>) -> PageResult {
    page(&LoginPage { layout: PageLayout::default(), query: params })
}
