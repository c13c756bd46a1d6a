//! Two-step confirmation, for clients such as chat bots that act on behalf of a user.
//!
//! A mutation sent with `Trued-Confirm: ask` is not applied; the response carries a confirmation
//! code in the same header. Repeating the request with that code applies it. The server keeps no
//! state: the code is a hash of the request, the user and the time.

use super::super::error::ApiError;
use crate::auth;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method};
use axum::response::{IntoResponse, Response};
use trued_model::DurationMs;
use trued_runtime::body::BodyDeadline;
use trued_runtime::clock;
use trued_runtime::memory::Reservation;

/// Request and response header that carries the confirmation code.
pub const HEADER: &str = "trued-confirm";

/// Header value that requests a code.
const ASK: &str = "ask";

/// Length of a time window. A code is valid in its own window and the next.
const CODE_WINDOW: DurationMs = 5 * 60_000;

/// Passes requests that need no confirmation or carry the right code. Otherwise returns a response
/// with the code.
pub(super) async fn verify(
    request: Request,
    user: &str,
    secret: &[u8],
    memory: &mut Reservation,
) -> Result<Request, Response> {
    let supplied = request
        .headers()
        .get(HEADER)
        .map(|confirmation_code| confirmation_code.to_str().unwrap_or_default().trim().to_owned());
    let Some(supplied) =
        supplied.filter(|_| !matches!(*request.method(), Method::GET | Method::HEAD))
    else {
        return Ok(request);
    };
    let (parts, body) = request.into_parts();
    let body = auth::read_body(body, BodyDeadline::default(), memory)
        .await
        .map_err(ApiError::into_response)?;
    let window = clock::now() / CODE_WINDOW;
    let confirmation_code = |window| confirmation_code(secret, user, &parts, &body, window);
    if [window, window - 1]
        .into_iter()
        .any(|window| supplied.eq_ignore_ascii_case(&confirmation_code(window)))
    {
        return Ok(Request::from_parts(parts, Body::from(body)));
    }
    Err(challenge_response(&supplied, &confirmation_code(window)))
}

fn challenge_response(supplied: &str, confirmation_code: &str) -> Response {
    let cause = if supplied.eq_ignore_ascii_case(ASK) {
        "confirmation is required"
    } else {
        "the confirmation code is wrong"
    };
    let problem =
        ApiError::refused(format!("nothing was changed, {cause}: the code is {confirmation_code}"))
            .hint(format!(
                "repeat the request with `{HEADER}: {confirmation_code}` within five minutes"
            ));
    let mut response = problem.into_response();
    if let Ok(confirmation_code) = HeaderValue::from_str(confirmation_code) {
        response.headers_mut().insert(HEADER, confirmation_code);
    }
    response
}

/// Derives a code of four easily typed syllables (16 million combinations).
fn confirmation_code(
    secret: &[u8],
    user: &str,
    parts: &Parts,
    body: &Bytes,
    window: i64,
) -> String {
    let mut hasher = blake3::Hasher::new_derive_key("trued 2026-12-18 confirmation word");
    let (uri, window) = (parts.uri.to_string(), window.to_le_bytes());
    let inputs: [&[u8]; 6] =
        [secret, user.as_bytes(), parts.method.as_str().as_bytes(), uri.as_bytes(), body, &window];
    for input in inputs {
        hasher.update(&(input.len() as u64).to_le_bytes()).update(input);
    }
    let letter =
        |alphabet: &[u8], number: u8| char::from(alphabet[usize::from(number) % alphabet.len()]);
    let syllable = |byte: &u8| [letter(b"bdfgjklmnprstvwz", byte >> 4), letter(b"aeiu", *byte)];
    hasher.finalize().as_bytes()[..4].iter().flat_map(syllable).collect()
}
