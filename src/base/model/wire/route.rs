//! How an agent call is declared. The declarations are in [`calls`](super::calls).

use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;

use super::scope::Scope;
use crate::grant::{Action, Endpoint};

/// One call of the agent protocol. The client builds its request and grant from this declaration,
/// and the agent its route and authorization.
pub trait Call: 'static {
    const ROUTE: Route;
    /// What the path and the grant name: a repository ID, or a type from [`scope`](super::scope).
    type Scope: Into<Scope>;
    /// A JSON body, a type from [`query`](super::query), [`Empty`] or [`Raw`].
    type Request: Request;
    /// A JSON body, [`Progress`], [`Empty`] or [`Raw`].
    type Response;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    Get,
    Post,
    Put,
    Delete,
}

impl Method {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Get => "GET",
            Self::Post => "POST",
            Self::Put => "PUT",
            Self::Delete => "DELETE",
        }
    }
}

/// The properties of a call other than its types.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    pub method: Method,
    /// `{id}` stands for [`Scope::repository`], and any other parameter for [`Scope::item`].
    pub path: &'static str,
    /// The action that the grant must permit.
    pub action: Action,
    /// Whether the client repeats the call after a temporary failure. Only a read-only or
    /// idempotent call may set this.
    pub is_retried: bool,
    /// Whether the grant lasts for hours, as a transfer needs, instead of a minute.
    pub has_long_grant: bool,
    /// Whether the call may be a member of a [`Batch`](super::calls::Batch). Its request must be
    /// small, and its response bounded.
    pub is_batchable: bool,
    /// How long the client waits for a JSON or empty response, unless its caller sets the time.
    pub timeout: Duration,
    /// The largest JSON request that the agent reads.
    pub max_request_bytes: usize,
}

impl Route {
    pub(super) const fn new(method: Method, path: &'static str, action: Action) -> Self {
        Self {
            method,
            path,
            action,
            is_retried: false,
            has_long_grant: false,
            is_batchable: false,
            timeout: Duration::from_secs(30),
            max_request_bytes: 8 * 1024 * 1024,
        }
    }

    pub(super) const fn retried(self) -> Self {
        Self { is_retried: true, ..self }
    }

    pub(super) const fn long_grant(self) -> Self {
        Self { has_long_grant: true, ..self }
    }

    pub(super) const fn batchable(self) -> Self {
        Self { is_batchable: true, ..self }
    }

    pub(super) const fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    pub(super) const fn max_request_bytes(self, max_request_bytes: usize) -> Self {
        Self { max_request_bytes, ..self }
    }
}

/// A request without a body, or a response with status 204.
#[derive(Debug)]
pub struct Empty;

/// A body that is not JSON. The call's comment describes it.
#[derive(Debug)]
pub struct Raw;

/// A response of [`StreamMessage`](super::StreamMessage) lines whose result is a `T`.
#[derive(Debug)]
pub struct Progress<T>(PhantomData<T>);

/// An encoded request.
#[derive(Debug)]
pub enum Payload {
    None,
    /// A query string without its `?`.
    Query(String),
    Json(Bytes),
}

/// The request of a [`Call`].
pub trait Request {
    fn encode(&self) -> Payload;
}

impl<T: Serialize> Request for T {
    fn encode(&self) -> Payload {
        // No wire type can fail to serialize, and the agent would reject an empty body.
        Payload::Json(serde_json::to_vec(self).unwrap_or_default().into())
    }
}

impl Request for Empty {
    fn encode(&self) -> Payload {
        Payload::None
    }
}

/// The client attaches the body itself, because it may be a stream.
impl Request for Raw {
    fn encode(&self) -> Payload {
        Payload::None
    }
}

/// A call with its arguments. It has no type parameter, so code that sends it is compiled once.
#[derive(Debug)]
pub struct Invocation {
    pub route: Route,
    pub scope: Scope,
    pub payload: Payload,
}

impl Invocation {
    pub fn new<C: Call>(_call: C, scope: C::Scope, request: &C::Request) -> Self {
        Self { route: C::ROUTE, scope: scope.into(), payload: request.encode() }
    }

    /// Returns the URL on `agent`, including the query.
    pub fn url(&self, agent: &Endpoint) -> String {
        let url = self.url_of(agent, self.route.path);
        match &self.payload {
            Payload::Query(query) => format!("{url}?{query}"),
            Payload::None | Payload::Json(_) => url,
        }
    }

    /// For an advertisement, returns the repository URL from which git derives [`Self::url`].
    pub fn git_url(&self, agent: &Endpoint) -> String {
        self.url_of(agent, self.route.path.trim_end_matches("/info/refs"))
    }

    fn url_of(&self, agent: &Endpoint, path: &str) -> String {
        let mut url = agent.url.trim_end_matches('/').to_owned();
        for segment in path.split('/').skip(1) {
            url.push('/');
            if segment == "{id}"
                && let Some(id) = self.scope.repository
            {
                url.push_str(&id.to_string());
            } else if segment.starts_with('{')
                && let Some(item) = &self.scope.item
            {
                url.push_str(item);
            } else {
                url.push_str(segment);
            }
        }
        url
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::RepositoryId;
    use crate::wire::query::{ReleaseQuery, ServiceQuery};
    use crate::wire::{calls, scope};

    #[test]
    fn url_contains_scope_and_query() {
        let agent = Endpoint { name: "fs1".into(), url: "https://fs1/".into(), keys: Vec::new() };
        let repository = RepositoryId(7);

        let file = scope::File { repository, path: "objects/pack/x.pack".into() };
        let call = Invocation::new(calls::DownloadFile, file, &Empty);
        assert_eq!(call.url(&agent), "https://fs1/v1/repositories/7/files/objects/pack/x.pack");

        let pin = scope::Pin { repository, pin: "h".into() };
        let call = Invocation::new(calls::ReleasePin, pin, &ReleaseQuery { corrupt: true });
        assert_eq!(call.url(&agent), "https://fs1/v1/repositories/7/pins/h?corrupt=true");

        let ingest = scope::Ingest { repository, ingest: "5-1".into() };
        let call = Invocation::new(calls::AdvertiseStaged, ingest, &ServiceQuery::upload_pack());
        assert_eq!(call.git_url(&agent), "https://fs1/v1/repositories/7/pushes/5-1/git");
    }
}
