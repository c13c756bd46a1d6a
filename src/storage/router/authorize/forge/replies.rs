//! Sends one request to the external authorizer, and interprets its response.

use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue, LOCATION};
use reqwest::{Client, StatusCode, Url};
use trued_db::access::forge_refusals::TRIAL_LIFETIME;
use trued_model::client::MAX_USER_CHARS;
use trued_model::operator::Operator;
use trued_runtime::telemetry::with_causes;

use super::relays::Peer;
use crate::authorize::{AuthDecision, ClientCredentials, ssh_identity};

/// Optional response header that names the authorized user.
pub(super) const USER_HEADER: &str = "trued-user";
/// Response header that repeats the fingerprint of the SSH key that the forge recognized.
const SSH_KEY_HEADER: &str = "trued-ssh-key";
/// Response headers with which Cloudflare, AWS WAF and Squid mark an answer as their own.
const FIREWALL_HEADERS: [&str; 3] = ["cf-mitigated", "x-amzn-waf-action", "x-squid-error"];

const ADVERTISEMENT_TYPE: &str = "application/x-git-upload-pack-advertisement";

const MAX_REDIRECTS: usize = 5;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reply {
    Decided(AuthDecision),
    /// The forge lets the client read the repository.
    Advertised(Peer),
    /// A 429, which a client can provoke for its own credentials.
    Limited,
    Down,
}

/// Asks an endpoint that was written for trued.
pub(super) async fn request_decision(
    http: &Client,
    url: &Url,
    names_repository: bool,
    credentials: Option<&ClientCredentials>,
) -> Reply {
    let response = match send(http.get(url.clone()), credentials).await {
        Ok(response) => response,
        Err(reply) => return *reply,
    };
    Reply::Decided(match ssh_identity(credentials) {
        Some(identity) => decision_for_ssh_key(&response, identity.fingerprint()),
        // A forge may require a repository. Retrying would not help.
        None if !names_repository && response.status() == StatusCode::BAD_REQUEST => {
            AuthDecision::Hidden
        }
        None => decision_for_status(response.status(), response.headers().get(USER_HEADER)),
    })
}

/// Asks for a Git advertisement. Follows a rename, as git does, but never to another server.
pub(super) async fn request_advertisement(
    http: &Client,
    url: &Url,
    credentials: Option<&ClientCredentials>,
) -> Reply {
    let mut url = url.clone();
    for _ in 0..=MAX_REDIRECTS {
        // In this version, the forge lists no refs.
        let mut request = http.get(url.clone()).header("git-protocol", "version=2");
        // A rejection counts even if it comes too late for the client.
        if credentials.is_some() {
            request = request.timeout(TRIAL_LIFETIME);
        }
        let response = match send(request, credentials).await {
            Ok(response) => response,
            Err(reply) => return *reply,
        };
        let header = |name| response.headers().get(name)?.to_str().ok();
        let is_advertisement =
            header(CONTENT_TYPE).is_some_and(|media| media.starts_with(ADVERTISEMENT_TYPE));
        let target = header(LOCATION).and_then(|location| url.join(location).ok());
        match (response.status(), target) {
            (StatusCode::OK, _) if is_advertisement => {
                return Reply::Advertised(Peer { url, address: response.remote_addr() });
            }
            (StatusCode::UNAUTHORIZED, _) => return Reply::Decided(AuthDecision::Unauthenticated),
            (status, Some(target))
                if status.is_redirection() && target.origin() == url.origin() =>
            {
                url = target;
            }
            _ => break,
        }
    }
    Reply::Decided(AuthDecision::Hidden)
}

/// Fails with the reply if the response is none of the forge's decisions.
async fn send(
    mut request: reqwest::RequestBuilder,
    credentials: Option<&ClientCredentials>,
) -> Result<reqwest::Response, Box<Reply>> {
    if let Some(header) = credentials.and_then(ClientCredentials::header) {
        request = request.header(AUTHORIZATION, header);
    }
    let result = request.send().await.and_then(|response| {
        if response.status().is_server_error() { response.error_for_status() } else { Ok(response) }
    });
    Err(Box::new(match result {
        Ok(response) if is_from_firewall(&response) => Reply::Decided(AuthDecision::Unavailable),
        Ok(response) if response.status() == StatusCode::TOO_MANY_REQUESTS => Reply::Limited,
        Ok(response) => return Ok(response),
        Err(error) => {
            tracing::warn!(error = with_causes(&error.without_url()), "authorizer request failed");
            Reply::Down
        }
    }))
}

/// Whether the request never reached the forge, so that the status is no decision: a challenge may
/// come as 403, or even as 202. A client can provoke this, so it starts no grace period.
fn is_from_firewall(response: &reqwest::Response) -> bool {
    let status = response.status();
    let header = FIREWALL_HEADERS.into_iter().find(|name| response.headers().contains_key(*name));
    let is_blocked = header.is_some() || status == StatusCode::PROXY_AUTHENTICATION_REQUIRED;
    if is_blocked {
        tracing::warn!(%status, header, "a firewall or proxy blocked the authorizer request");
    }
    is_blocked
}

fn decision_for_ssh_key(response: &reqwest::Response, fingerprint: &str) -> AuthDecision {
    let status = response.status();
    let headers = response.headers();
    let user = headers.get(USER_HEADER).filter(|user| !user.is_empty());
    let confirmed =
        user.is_some() && headers.get(SSH_KEY_HEADER).is_some_and(|key| key == fingerprint);
    // A forge without SSH support may also reject a lookup because it names no repository.
    if (status.is_success() && !confirmed) || status == StatusCode::BAD_REQUEST {
        return AuthDecision::Unauthenticated;
    }
    decision_for_status(status, user)
}

pub(super) fn decision_for_status(status: StatusCode, user: Option<&HeaderValue>) -> AuthDecision {
    match status {
        StatusCode::UNAUTHORIZED => AuthDecision::Unauthenticated,
        StatusCode::FORBIDDEN | StatusCode::NOT_FOUND => AuthDecision::Hidden,
        status if status.is_success() => {
            let user =
                user.map_or("forge user".into(), |name| String::from_utf8_lossy(name.as_bytes()));
            let user: String = user.chars().take(MAX_USER_CHARS).collect();
            // The audit log and branch rules would take the client for an admin.
            if user == Operator::LOCAL {
                tracing::warn!(user, "authorizer named a reserved user");
                return AuthDecision::Hidden;
            }
            AuthDecision::Allowed(user.as_str().into())
        }
        status => {
            tracing::warn!(%status, "authorizer returned an unexpected status");
            AuthDecision::Unavailable
        }
    }
}
