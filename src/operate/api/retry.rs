//! Retries a read request once if its database connection was lost.
//!
//! Connections are lost when a server restarts or fails over, an administrator terminates sessions,
//! or the pool is replaced. Mutations are never retried because they may have been applied.

use super::error::ConnectionLost;
use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::Method;
use axum::middleware::Next;
use axum::response::Response;

/// Middleware that retries a `GET` or `HEAD` request without a body once after a lost connection.
pub async fn retry_reads(request: Request, next: Next) -> Response {
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    if !is_read || !request.body().is_end_stream() {
        return next.run(request).await;
    }
    let (parts, body) = request.into_parts();
    let retry_request = Request::from_parts(parts.clone(), Body::empty());
    let response = next.clone().run(Request::from_parts(parts, body)).await;
    if response.extensions().get::<ConnectionLost>().is_some() {
        next.run(retry_request).await
    } else {
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::Router;
    use axum::http::StatusCode;
    use axum::middleware::from_fn;
    use axum::response::IntoResponse as _;
    use axum::routing::any;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};
    use tower::ServiceExt as _;

    /// Counts the calls to a handler that always reports a lost connection.
    async fn count_attempts(method: Method, body: &'static str) -> u32 {
        let count = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&count);
        let handler = move || {
            counted.fetch_add(1, Ordering::Relaxed);
            async {
                let mut response = StatusCode::SERVICE_UNAVAILABLE.into_response();
                response.extensions_mut().insert(ConnectionLost);
                response
            }
        };
        let router: Router = Router::new().route("/", any(handler)).layer(from_fn(retry_reads));
        let request = Request::builder().method(method).uri("/").body(Body::from(body)).unwrap();
        let response = router.oneshot(request).await.unwrap();
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        count.load(Ordering::Relaxed)
    }

    #[tokio::test]
    async fn retries_reads_once_and_never_mutations() {
        assert_eq!(count_attempts(Method::GET, "").await, 2);
        assert_eq!(count_attempts(Method::GET, "a body that is gone").await, 1);
        assert_eq!(count_attempts(Method::POST, "").await, 1);
        assert_eq!(count_attempts(Method::PUT, "{}").await, 1);
    }
}
