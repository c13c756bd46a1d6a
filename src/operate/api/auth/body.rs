//! Buffers and validates small request bodies before the handler runs.
//!
//! This stops a client from holding a connection with headers alone, and stops a change from
//! succeeding while its audit entry is rejected for invalid text. Binary bodies pass through
//! unread: they may be streams, which enforce their own limits.

use super::csrf;
use crate::MAX_BODY_BYTES;
use crate::error::ApiError;
use axum::body::{Body, Bytes};
use axum::extract::{DefaultBodyLimit, Request};
use bytes::BytesMut;
use trued_model::wire::MAX_DESCRIPTION_BYTES;
use trued_runtime::body::BodyDeadline;
use trued_runtime::memory::Reservation;

/// Bytes of memory per byte of a buffered body, for the parsed copies that handlers make.
const BODY_OVERHEAD: usize = 4;

/// The routes whose body can have all files of a policy, including its data.
const POLICY_ROUTES: [&str; 4] =
    ["/api/v1/policy/restore", "/api/v1/plan", "/api/v1/revisions", "/api/v1/goals/check"];

/// Buffers a non-binary body and rejects it if it contains NUL.
pub(super) async fn buffer_and_validate(
    mut request: Request,
    deadline: BodyDeadline,
    memory: &mut Reservation,
) -> Result<Request, ApiError> {
    let has_nul: fn(&[u8]) -> bool = match csrf::media_type(request.headers()) {
        "application/octet-stream" => return Ok(request),
        "application/json" => escapes_nul,
        _ => encodes_nul,
    };
    let carries_policy = POLICY_ROUTES.contains(&request.uri().path());
    let limit = if carries_policy { MAX_DESCRIPTION_BYTES } else { MAX_BODY_BYTES };
    DefaultBodyLimit::max(limit).apply(&mut request);
    let (parts, body) = request.into_parts();
    let body = read_body(body, limit, BODY_OVERHEAD, deadline, memory).await?;
    if has_nul(&body) {
        return Err(ApiError::bad_request(
            "the request body must not contain NUL characters; nothing was changed",
        ));
    }
    Ok(Request::from_parts(parts, Body::from(body)))
}

/// Reads a body within the size limit, the deadline and the memory budget.
pub(super) async fn read_body(
    body: Body,
    limit: usize,
    overhead: usize,
    mut deadline: BodyDeadline,
    memory: &mut Reservation,
) -> Result<Bytes, ApiError> {
    let mut chunks = body.into_data_stream();
    let mut buffer = BytesMut::new();
    let timed_out = |_| ApiError::bad_request("timed out reading the request body");
    while let Some(chunk) = deadline.next(&mut chunks).await.map_err(timed_out)? {
        let chunk = chunk.map_err(|error| {
            ApiError::bad_request(format!("cannot read the request body: {error}"))
        })?;
        let length = buffer.len() + chunk.len();
        if length > limit {
            return Err(ApiError::bad_request(format!("the request body exceeds {limit} bytes")));
        }
        memory.grow_to(length * overhead)?;
        buffer.extend_from_slice(&chunk);
    }
    Ok(buffer.freeze())
}

/// Whether a JSON string contains an escaped NUL, which PostgreSQL cannot store in text.
fn escapes_nul(json: &[u8]) -> bool {
    let mut rest = json;
    while let Some(at) = rest.iter().position(|byte| *byte == b'\\') {
        let escaped = rest.get(at + 1..).unwrap_or_default();
        if escaped.starts_with(b"u0000") {
            return true;
        }
        // Skip the escaped character, which may itself be a backslash.
        rest = escaped.get(1..).unwrap_or_default();
    }
    false
}

/// Whether a URL or a URL-encoded form contains a NUL.
pub(super) fn encodes_nul(form: &[u8]) -> bool {
    form.contains(&0) || form.windows(3).any(|window| window == b"%00")
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::StatusCode;
    use axum::response::IntoResponse as _;
    use std::time::Duration;
    use trued_model::client::Client;
    use trued_runtime::memory::Account;

    fn post_with_body(content_type: &str, body: Body) -> Request {
        Request::builder()
            .method("POST")
            .uri("/login")
            .header("content-type", content_type)
            .body(body)
            .unwrap()
    }

    #[tokio::test]
    async fn times_out_on_missing_body() {
        for content_type in
            ["application/json", "application/x-www-form-urlencoded; charset=utf-8", "nonsense"]
        {
            let never = Body::from_stream(futures::stream::pending::<std::io::Result<Bytes>>());
            let result = buffer_and_validate(
                post_with_body(content_type, never),
                BodyDeadline::new(Duration::from_millis(20)),
                &mut Account::default().empty(),
            )
            .await;
            assert_eq!(
                result.unwrap_err().body.message,
                "timed out reading the request body",
                "{content_type}"
            );
        }
        let stream = Body::from_stream(futures::stream::pending::<std::io::Result<Bytes>>());
        assert!(
            buffer_and_validate(
                post_with_body("application/octet-stream", stream),
                BodyDeadline::default(),
                &mut Account::default().empty(),
            )
            .await
            .is_ok()
        );
    }

    #[tokio::test]
    async fn body_beyond_the_share_of_memory_can_be_retried() {
        let budget = trued_runtime::memory::MemoryBudget::new(8 << 20);
        let mut reservations = [(); 2].map(|()| budget.account(&Client::default()).empty());
        let mut statuses = Vec::new();
        for memory in &mut reservations {
            let request = post_with_body("application/json", vec![b' '; MAX_BODY_BYTES].into());
            let result = buffer_and_validate(request, BodyDeadline::default(), memory).await;
            statuses.push(result.err().map(|error| error.into_response().status()));
        }
        assert_eq!(statuses, [None, Some(StatusCode::SERVICE_UNAVAILABLE)]);
    }

    #[test]
    fn detects_nul_in_any_encoding() {
        for json in [r#"{"reason":"x\u0000"}"#, r#"{"a":"\\\u0000"}"#, r#"["\n\u0000"]"#] {
            assert!(escapes_nul(json.as_bytes()), "{json}");
        }
        for json in [r#"{"reason":"x"}"#, r#"{"a":"\\u0000"}"#, r#"["\u0001", "u0000"]"#, "\\"] {
            assert!(!escapes_nul(json.as_bytes()), "{json}");
        }
        assert!(encodes_nul(b"reason=x%00") && encodes_nul(b"reason=x\0"));
        assert!(!encodes_nul(b"reason=100%2500"));
    }
}
