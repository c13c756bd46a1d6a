//! Receives a forge's webhook for a mirror or a prefix, as GitHub, GitLab and Gitea send it.

use axum::Json;
use axum::extract::Request;
use axum::http::{HeaderMap, Method, header};
use serde::Deserialize;
use trued_admin::content::mirrors;
use trued_api_types::ChangeResponse;
use trued_model::hmac::hmac;
use trued_runtime::body::BodyDeadline;

use super::{body, csrf, input};
use crate::error::ApiError;
use crate::state::ApiState;

/// GitHub sends no larger payload.
const MAX_BYTES: usize = 25 << 20;
/// The body, and the JSON that a form contains.
const COPIES: usize = 2;
/// These have the HMAC-SHA256 of the body. GitHub's starts with `sha256=`.
const SIGNATURES: [&str; 3] = ["x-hub-signature-256", "x-gitea-signature", "x-forgejo-signature"];
/// This has the secret itself.
const GITLAB_TOKEN: &str = "x-gitlab-token";

#[derive(Default, Deserialize)]
#[serde(default)]
struct Event {
    repository: Option<Repository>,
    project: Option<Repository>,
}

#[derive(Deserialize)]
struct Repository {
    #[serde(alias = "path_with_namespace")]
    full_name: Option<String>,
}

#[derive(Deserialize)]
struct Form {
    payload: String,
}

/// Returns the name in a request for a pull that has credentials which no browser adds by itself.
pub(super) fn mirror_name(request: &Request) -> Option<String> {
    let mut names = SIGNATURES.into_iter().chain([GITLAB_TOKEN, header::AUTHORIZATION.as_str()]);
    let name = request.uri().path().strip_prefix("/api/v1/mirrors/")?.strip_suffix("/sync")?;
    let name = percent_encoding::percent_decode_str(name).decode_utf8().ok()?;
    (request.method() == Method::POST
        && !name.contains('\0')
        && names.any(|name| request.headers().contains_key(name)))
    .then(|| name.into_owned())
}

/// A valid token of any role replaces the secret.
pub(super) async fn receive(
    api: &ApiState,
    name: String,
    has_token: bool,
    request: Request,
) -> Result<Json<ChangeResponse>, ApiError> {
    let mut memory = input::connection_account(&request).empty();
    let (parts, body) = request.into_parts();
    let body =
        body::read_body(body, MAX_BYTES, COPIES, BodyDeadline::default(), &mut memory).await?;
    let secret = mirrors::webhook_secret(&api.admin, &name);
    if !has_token && !is_authentic(&parts.headers, &body, &secret) {
        return Err(ApiError::unauthorized("the webhook's secret is wrong")
            .hint("`trued mirror show NAME` prints it"));
    }

    let event = match csrf::media_type(&parts.headers) {
        "application/x-www-form-urlencoded" => serde_urlencoded::from_bytes(&body)
            .ok()
            .and_then(|form: Form| serde_json::from_str(&form.payload).ok()),
        _ => serde_json::from_slice(&body).ok(),
    };
    let Event { repository, project } = event.unwrap_or_default();
    let path = [project, repository].into_iter().find_map(|named| named?.full_name);
    Ok(Json(mirrors::sync_for_webhook(&api.admin, name, path.as_deref()).await?))
}

fn is_authentic(headers: &HeaderMap, body: &[u8], secret: &str) -> bool {
    let signature = hex::encode(hmac(secret.as_bytes(), body));
    let expected = SIGNATURES.map(|name| (name, signature.as_str()));
    expected.into_iter().chain([(GITLAB_TOKEN, secret)]).any(|(name, expected)| {
        let sent = headers.get(name).map_or(&[][..], |value| value.as_bytes());
        // Unlike strings, hashes are compared in constant time.
        blake3::hash(sent.strip_prefix(b"sha256=").unwrap_or(sent))
            == blake3::hash(expected.as_bytes())
    })
}
