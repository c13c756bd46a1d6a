//! Browser sessions. At login, a token is exchanged for a session cookie, so the browser never
//! stores the token.

use crate::error::ApiError;
use crate::state::{ApiState, AuthConfig};
use axum::extract::State;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::{Extension, Form};
use serde::Deserialize;
use std::time::Duration;
use trued_admin::access::secret;
use trued_db::access::sessions::{self, SESSION_TTL};
use trued_db::access::tokens;
use trued_model::token::{TokenKind, digest};

/// Response extension that marks the redirect after a failed login.
#[derive(Debug, Clone, Copy)]
pub(super) struct LoginFailed;

const COOKIE: &str = "trued_login";

#[derive(Debug, Deserialize)]
pub struct LoginForm {
    token: String,
    /// Local path to redirect to after login.
    #[serde(default)]
    next: String,
}

/// Returns the value of the session cookie, if present.
pub(super) fn session_cookie(headers: &HeaderMap) -> Option<&str> {
    headers
        .get_all(header::COOKIE)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|line| line.split(';'))
        .find_map(|pair| pair.trim().strip_prefix(COOKIE)?.strip_prefix('='))
}

fn set_cookie_header(
    auth: AuthConfig,
    value: &str,
    max_age: Duration,
) -> [(header::HeaderName, String); 1] {
    let max_age_seconds = max_age.as_secs();
    let secure = if auth.secure { "; Secure" } else { "" };
    let text = format!(
        "{COOKIE}={value}; Path=/; HttpOnly; SameSite=Strict; Max-Age={max_age_seconds}{secure}"
    );
    [(header::SET_COOKIE, text)]
}

/// Returns `next` if it is a local path, otherwise `/`. Prevents open redirects.
fn safe_redirect_target(next: &str) -> &str {
    // Browsers read `//host` and `/\host` as another site, and remove tabs and line breaks first.
    let is_local = next.starts_with('/')
        && !next.starts_with("//")
        && !next.contains(|c: char| c == '\\' || c.is_control());
    if is_local { next } else { "/" }
}

/// `POST /login`: takes a form with `token` and `next`. An invalid token redirects to the login
/// page.
pub async fn log_in(
    State(api): State<ApiState>,
    Form(form): Form<LoginForm>,
) -> Result<Response, ApiError> {
    let next = safe_redirect_target(&form.next);
    let token = form.token.trim();
    if api.local_admin.has_token(token) {
        return start_local_session(&api, next);
    }
    let token_hash = match TokenKind::Api.hash(token) {
        Some(hash) => tokens::authenticate_operator(&api.admin.db, &hash).await?.map(|_| hash),
        None => None,
    };
    let Some(token_hash) = token_hash else { return Ok(login_failed(next)) };

    let cookie = secret::generate()?;
    sessions::create(&api.admin.db, &token_hash, &digest(&cookie), SESSION_TTL).await?;
    Ok((set_cookie_header(api.auth, &cookie, SESSION_TTL), Redirect::to(next)).into_response())
}

/// Logs in with the code of the link that `trued up` prints.
pub(crate) fn follow_link(
    api: &ApiState,
    headers: &HeaderMap,
    code: &str,
) -> Result<Response, ApiError> {
    if api.local_admin.redeem_link(code) {
        return start_local_session(api, "/");
    }
    if session_cookie(headers).is_some_and(|cookie| api.local_admin.has_session(cookie)) {
        return Ok(Redirect::to("/").into_response());
    }
    Ok(login_failed("/"))
}

fn start_local_session(api: &ApiState, next: &str) -> Result<Response, ApiError> {
    let cookie = secret::generate()?;
    api.local_admin.start_session(&cookie, SESSION_TTL);
    Ok((set_cookie_header(api.auth, &cookie, SESSION_TTL), Redirect::to(next)).into_response())
}

fn login_failed(next: &str) -> Response {
    let next = percent_encoding::utf8_percent_encode(next, percent_encoding::NON_ALPHANUMERIC);
    let retry = Redirect::to(&format!("/login?failed=1&next={next}"));
    (Extension(LoginFailed), retry).into_response()
}

/// `POST /logout`: ends the session. Takes a form with its `form_token`.
pub async fn log_out(
    State(api): State<ApiState>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    if let Some(cookie) = session_cookie(&headers) {
        api.local_admin.end_session(cookie);
        sessions::delete(&api.admin.db, &digest(cookie)).await?;
    }
    Ok((set_cookie_header(api.auth, "", Duration::ZERO), Redirect::to("/login")).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn never_redirects_off_site() {
        assert_eq!(safe_redirect_target("/backlog?goal=x"), "/backlog?goal=x");
        for other in
            ["", "https://evil.example", "//evil.example", "/\\evil.example", "/x\r\nset-cookie: a"]
        {
            assert_eq!(safe_redirect_target(other), "/", "{other:?}");
        }
    }

    #[test]
    fn every_target_is_a_valid_header() {
        for character in '\0'..='\u{200}' {
            let next = format!("/{character}");
            let response = Redirect::to(safe_redirect_target(&next)).into_response();
            assert!(response.status().is_redirection(), "{next:?}");
        }
    }

    #[test]
    fn finds_session_cookie_among_others() {
        let mut headers = HeaderMap::new();
        headers.insert(header::COOKIE, "a=b; trued_login=xyz; c=d".parse().unwrap());
        assert_eq!(session_cookie(&headers), Some("xyz"));
    }
}
