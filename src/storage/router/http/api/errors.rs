//! The statuses and JSON of errors.

use axum::http::{StatusCode, header};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use trued_model::humanize::truncate;
use utoipa::ToSchema;

use super::placeholders::DOCUMENTATION_URL;
use super::reply::{self, JSON_TYPE, Reply};
use crate::http::responses::{self, RETRY_SECONDS};
use crate::service::{ContentError, GitError};

/// A message may quote the request or the output of a hook.
const MAX_MESSAGE_CHARS: usize = 4096;

#[derive(Serialize, ToSchema)]
pub(super) struct ErrorBody {
    message: String,
    documentation_url: &'static str,
    /// The HTTP status.
    status: String,
    /// The paths that a merge could not combine.
    #[serde(skip_serializing_if = "Option::is_none")]
    conflicts: Option<Vec<String>>,
    /// The exact form of all `conflicts`, in the same order, if one is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    conflicts_base64: Option<Vec<String>>,
    /// Whether more paths conflict.
    #[serde(skip_serializing_if = "Option::is_none")]
    conflicts_truncated: Option<bool>,
}

impl ErrorBody {
    fn new(status: StatusCode, message: &str) -> Self {
        Self {
            message: truncate(message, MAX_MESSAGE_CHARS),
            documentation_url: DOCUMENTATION_URL,
            status: status.as_str().to_owned(),
            conflicts: None,
            conflicts_base64: None,
            conflicts_truncated: None,
        }
    }

    fn reply(&self, status: StatusCode) -> Reply {
        reply::buffered(status, JSON_TYPE, serde_json::to_vec(self).unwrap_or_default().into())
    }
}

pub(super) fn reply(error: &ContentError) -> Reply {
    let status = status(error);
    // Client libraries choose their exception by these two messages.
    let mut body = match error {
        ContentError::Git(GitError::NotFound) => ErrorBody::new(status, "Not Found"),
        ContentError::Git(GitError::Unauthenticated) => ErrorBody::new(status, "Bad credentials"),
        _ => ErrorBody::new(status, &error.to_string()),
    };
    if let ContentError::MergeConflict(paths) = error {
        body.conflicts = Some(paths.items.iter().map(ToString::to_string).collect());
        if paths.items.iter().any(|path| str::from_utf8(&path.0).is_err()) {
            let encoded = paths.items.iter().map(|path| STANDARD.encode(&path.0));
            body.conflicts_base64 = Some(encoded.collect());
        }
        body.conflicts_truncated = Some(paths.has_more);
    }

    let mut reply = body.reply(status);
    if matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
        reply.headers_mut().insert(header::RETRY_AFTER, RETRY_SECONDS);
    }
    if status == StatusCode::UNAUTHORIZED {
        // A Basic challenge would make a browser ask for a password and keep it.
        return reply::with_header(reply, header::WWW_AUTHENTICATE, "Bearer realm=\"git\"");
    }
    reply
}

fn status(error: &ContentError) -> StatusCode {
    match error {
        ContentError::Git(GitError::InvalidRequest(_)) => StatusCode::BAD_REQUEST,
        ContentError::Git(GitError::Unauthenticated) => StatusCode::UNAUTHORIZED,
        ContentError::Git(GitError::Forbidden(_)) | ContentError::Rejected(_) => {
            StatusCode::FORBIDDEN
        }
        ContentError::Git(GitError::NotFound | GitError::Renamed(_))
        | ContentError::NotFound(_) => StatusCode::NOT_FOUND,
        ContentError::Empty | ContentError::Conflict(_) | ContentError::MergeConflict(_) => {
            StatusCode::CONFLICT
        }
        ContentError::BodyTooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
        ContentError::Invalid(_) | ContentError::TooLarge(_) => StatusCode::UNPROCESSABLE_ENTITY,
        ContentError::Overloaded(_) => StatusCode::TOO_MANY_REQUESTS,
        ContentError::Git(GitError::Failed(_)) => StatusCode::INTERNAL_SERVER_ERROR,
        ContentError::OutcomeUnknown(_) => StatusCode::BAD_GATEWAY,
        ContentError::Git(GitError::Overloaded(_) | GitError::Unavailable(_))
        | ContentError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        ContentError::Git(GitError::Refused(refusal)) => responses::refused(refusal).status(),
    }
}

pub(super) fn method_not_allowed(allowed: &[&str]) -> Reply {
    let status = StatusCode::METHOD_NOT_ALLOWED;
    let reply = ErrorBody::new(status, "method not allowed").reply(status);
    reply::with_header(reply, header::ALLOW, &allowed.join(", ").replace("GET", "GET, HEAD"))
}

/// Reports an answer of the wrong kind for its query.
pub(super) fn unexpected_answer() -> ContentError {
    GitError::Failed("the replica's answer does not match the request".to_owned()).into()
}
