//! A single HTTP request to an agent, with its time limits.

use super::batch::Batches;
use super::operation::{ResponseLines, idle_control};
use super::read_pool::ReadPool;
use super::response::{MAX_RESPONSE_BYTES, check_status, read_body, unreachable_error};
use super::{CallControl, CallError};
use futures::FutureExt as _;
use reqwest::{Method, RequestBuilder, Response};
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;
use trued_model::grant::{Endpoint, GRANT_HEADER};
use trued_model::wire::push::HUNG_DISK_TIMEOUT;
use trued_model::wire::read::DEADLINE_HEADER;
use trued_model::wire::route::{self, Invocation, Payload};
use trued_runtime::mtls::{Identity, PinnedClients};
use trued_runtime::telemetry::traces;

/// Time that a long-running operation gets to start its response.
const START_TIMEOUT: Duration = Duration::from_mins(1);

/// A request that has not been sent yet.
pub(super) struct AgentRequest<'a> {
    agent: &'a Endpoint,
    /// A failure to create the HTTP client is reported when the request is sent.
    request: anyhow::Result<RequestBuilder>,
    batches: Option<Arc<Batches>>,
}

impl<'a> AgentRequest<'a> {
    pub(super) fn new(
        clients: &PinnedClients,
        agent: &'a Endpoint,
        grant: &str,
        call: &Invocation,
    ) -> Self {
        let method = match call.route.method {
            route::Method::Get => Method::GET,
            route::Method::Post => Method::POST,
            route::Method::Put => Method::PUT,
            route::Method::Delete => Method::DELETE,
        };
        let builder = clients.get(&agent.keys).map(|http| http.request(method, call.url(agent)));
        let mut request =
            Self { agent, request: builder, batches: None }.header(GRANT_HEADER, grant);
        if let Some(trace) = traces::current() {
            request = request.header(traces::HEADER, &trace.to_string());
        }
        if let Payload::Json(json) = &call.payload {
            request = request.header("content-type", "application/json").body(json.clone().into());
        }
        request
    }

    pub(super) fn batched(self, batches: &Arc<Batches>) -> Self {
        Self { batches: Some(Arc::clone(batches)), ..self }
    }

    pub(super) fn body(mut self, body: reqwest::Body) -> Self {
        self.request = self.request.map(|request| request.body(body));
        self
    }

    pub(super) fn header(mut self, name: &str, value: &str) -> Self {
        self.request = self.request.map(|request| request.header(name, value));
        self
    }

    /// Sends the caller's timeout, so that the agent does not start work that has already expired.
    fn with_deadline(self, timeout: Duration) -> Self {
        self.header(DEADLINE_HEADER, &timeout.as_millis().to_string())
    }

    /// Sends the request and waits up to `timeout` for the response headers. The caller reads the
    /// body.
    pub(super) async fn send_streaming(self, timeout: Duration) -> Result<Response, CallError> {
        let agent = self.agent;
        with_timeout(agent, timeout, self.with_deadline(timeout).send()).await
    }

    /// Like [`Self::send_streaming`], on a connection from `pool`.
    pub(super) async fn send_read(
        self,
        pool: &ReadPool,
        identity: &Identity,
        timeout: Duration,
    ) -> Result<Response, CallError> {
        let Self { agent, request, .. } = self.with_deadline(timeout);
        let send = async move { pool.send(identity, &agent.keys, request?.build()?).await };
        with_timeout(agent, timeout, async move {
            let response = send.await.map_err(|error| unreachable_error(agent, error.as_ref()))?;
            check_status(agent, response).await
        })
        .await
    }

    /// Sends the request and reads the body of a successful response within `timeout`.
    pub(super) async fn send_within(self, timeout: Duration) -> Result<Vec<u8>, CallError> {
        let agent = self.agent;
        with_timeout(agent, timeout, self.with_deadline(timeout).send_bytes()).await
    }

    /// Runs a long-running operation and returns the result from its last line.
    pub(super) async fn send_operation<T: DeserializeOwned>(
        self,
        control: &CallControl,
    ) -> Result<T, CallError> {
        let agent = self.agent;
        let work = async {
            // The operation may have to queue on the agent or wait for a predecessor to exit.
            let response =
                with_timeout(agent, control.idle_timeout.max(START_TIMEOUT), self.send()).await?;
            ResponseLines::new(response).read_result(agent, control).await
        };
        tokio::select! {
            biased;
            () = control.cancel.cancelled() => Err(CallError::Cancelled),
            result = work => result,
        }
    }

    /// Runs a step of a push, which takes as long as the agent's disk needs. Gives up when the
    /// agent has sent nothing for `idle_timeout`, or its disk hangs. Also returns the rest of the
    /// response.
    pub(super) async fn send_push_step<T: DeserializeOwned>(
        self,
        idle_timeout: Duration,
    ) -> Result<(T, ResponseLines), CallError> {
        let agent = self.agent;
        let mut lines = ResponseLines::new(self.send_streaming(idle_timeout).await?);
        let control = idle_control(idle_timeout);
        let read = lines.read_result(agent, &control);
        let result = with_timeout(agent, HUNG_DISK_TIMEOUT, read).await?;
        Ok((result, lines))
    }

    /// Sends the request and returns the body of a successful response.
    pub(super) async fn send_bytes(self) -> Result<Vec<u8>, CallError> {
        let agent = self.agent;
        let response = self.send().await?;
        read_body(agent, response, MAX_RESPONSE_BYTES).await
    }

    async fn send(self) -> Result<Response, CallError> {
        let agent = self.agent;
        let request = self.request.map_err(|error| unreachable_error(agent, error.as_ref()))?;
        let response = if let Some(batches) = self.batches {
            // Boxed, so that the futures of all other calls stay small.
            let sent = batches.send(agent, request).boxed();
            sent.await.map_err(|error| unreachable_error(agent, &error))?
        } else {
            request.send().await.map_err(|error| unreachable_error(agent, &error))?
        };
        check_status(agent, response).await
    }
}

pub(super) async fn with_timeout<T>(
    agent: &Endpoint,
    timeout: Duration,
    work: impl Future<Output = Result<T, CallError>>,
) -> Result<T, CallError> {
    tokio::time::timeout(timeout, work).await.unwrap_or_else(|_| {
        Err(CallError::TimedOut { fileserver: agent.name.clone(), after: timeout })
    })
}
