//! Combines concurrent requests to one agent into batches, and splits up their responses.
//!
//! Each batch is sent and read by its own task, so nothing waits for a slow member. That task
//! occupies a connection until its last member ends. The more connections are occupied, the longer
//! the next batch waits, and the more members the one after it collects.
//!
//! A batch is disconnected once all of its callers have left. Until then, the agent keeps running
//! an abandoned member, as it would if the network had lost a disconnect.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use futures::future::join_all;
use hashlink::LruCache;
use parking_lot::Mutex;
use reqwest::{Client, Request, RequestBuilder, Response, StatusCode};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use trued_model::grant::Endpoint;
use trued_model::humanize::error_chain;
use trued_model::key::PublicKey;
use trued_model::wire::batch::{Frame, MAX_MEMBER_BYTES, MAX_MEMBERS, Member, Part};
use trued_model::wire::calls;
use trued_runtime::batcher::Batcher;

use crate::response::MAX_RESPONSE_BYTES;

/// Requests to one agent that may be open before the next one waits.
const UNDELAYED_REQUESTS: usize = 4;
/// The wait for each further open request.
const DELAY_PER_REQUEST: Duration = Duration::from_millis(2);
const MAX_DELAY: Duration = Duration::from_millis(100);
/// Time for a response to end after its last caller has left. A caller leaves as soon as it has its
/// result, and only a connection whose response has ended can be reused.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
/// Limit on cached queues, larger than any fleet.
const MAX_QUEUES: usize = 4_096;

/// The batches of one TLS identity to all agents.
#[derive(Debug)]
pub struct Batches {
    queues: Mutex<LruCache<Destination, Arc<Queue>>>,
}

/// Includes the keys, so that a request is sent only on a connection that its caller would accept.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Destination {
    url: String,
    keys: Vec<PublicKey>,
}

#[derive(Debug)]
struct Queue {
    batcher: Batcher<Waiting, ()>,
    /// One task for each open request.
    open: Arc<Mutex<JoinSet<()>>>,
}

/// A request that has not been sent yet.
struct Waiting {
    request: Request,
    member: Member,
    caller: Caller,
}

/// Passes the parts of a response to the task that made the call.
#[derive(Clone)]
struct Caller {
    /// Unbounded, because one slow caller must not stall a batch. `received` limits its size.
    parts: mpsc::UnboundedSender<io::Result<Part>>,
    /// Bytes of the body so far.
    received: usize,
}

impl Default for Batches {
    fn default() -> Self {
        Self { queues: Mutex::new(LruCache::new(MAX_QUEUES)) }
    }
}

impl Batches {
    /// Like [`RequestBuilder::send`], for a batchable call to `agent`. The response has no headers.
    pub async fn send(&self, agent: &Endpoint, request: RequestBuilder) -> io::Result<Response> {
        let (http, request) = request.build_split();
        let request = request.map_err(io::Error::other)?;
        let Some(member) = as_member(&request) else {
            return http.execute(request).await.map_err(io::Error::other);
        };

        let queue = self.queue(agent);
        let open = Arc::clone(&queue.open);
        let url = calls::Batch::url(agent);
        let run = move |batch| start(Arc::clone(&open), http.clone(), url.clone(), batch);
        let (sender, mut parts) = mpsc::unbounded_channel();
        let caller = Caller { parts: sender, received: 0 };
        // If the batch cannot start, the channel closes.
        let _ = queue.batcher.submit(Waiting { request, member, caller }, run).await;

        let Some(Part::Status(status)) = parts.recv().await.transpose()? else {
            return Err(truncated());
        };
        // The body keeps the queue alive, which owns the task that feeds it.
        let body = futures::stream::try_unfold((parts, queue), |(mut parts, queue)| async move {
            match parts.recv().await.transpose()? {
                Some(Part::Data(data)) => Ok(Some((data, (parts, queue)))),
                Some(Part::End) => Ok(None),
                Some(Part::Status(_) | Part::Abort) | None => Err(truncated()),
            }
        });
        let response = axum::http::Response::builder().status(status);
        let response = response.body(reqwest::Body::wrap_stream(body));
        response.map(Response::from).map_err(io::Error::other)
    }

    fn queue(&self, agent: &Endpoint) -> Arc<Queue> {
        let mut queues = self.queues.lock();
        let destination = Destination { url: agent.url.clone(), keys: agent.keys.clone() };
        let queue = queues.entry(destination).or_insert_with(|| {
            Arc::new(Queue { batcher: Batcher::new(MAX_MEMBERS), open: Arc::default() })
        });
        Arc::clone(queue)
    }
}

/// Returns `None` if the request is too large, or is not text.
fn as_member(request: &Request) -> Option<Member> {
    let url = request.url();
    let path = match url.query() {
        Some(query) => format!("{}?{query}", url.path()),
        None => url.path().to_owned(),
    };
    let body = match request.body() {
        Some(body) => std::str::from_utf8(body.as_bytes()?).ok()?,
        None => "",
    };
    let mut size = path.len() + body.len();
    let mut headers = BTreeMap::new();
    for (name, value) in request.headers() {
        size += name.as_str().len() + value.len();
        headers.insert(name.as_str().to_owned(), value.to_str().ok()?.to_owned());
    }
    let method = request.method().as_str().to_owned();
    (size <= MAX_MEMBER_BYTES).then(|| Member { method, path, headers, body: body.to_owned() })
}

/// Starts the task of a batch, and does not wait for its response.
async fn start(
    open: Arc<Mutex<JoinSet<()>>>,
    http: Client,
    url: String,
    mut batch: Vec<Waiting>,
) -> Vec<()> {
    let started = vec![(); batch.len()];
    let open_requests = {
        let mut tasks = open.lock();
        while tasks.try_join_next().is_some() {}
        tasks.len()
    };
    let delay = delay(open_requests);
    if !delay.is_zero() && batch.len() < MAX_MEMBERS {
        tokio::time::sleep(delay).await;
    }

    batch.retain(|waiting| !waiting.caller.parts.is_closed());
    open.lock().spawn(async move {
        if batch.len() > 1 {
            send_together(&http, &url, batch).await;
        } else if let Some(waiting) = batch.pop() {
            send_alone(&http, waiting.request, waiting.caller).await;
        }
    });
    started
}

fn delay(open_requests: usize) -> Duration {
    let excess = u32::try_from(open_requests.saturating_sub(UNDELAYED_REQUESTS));
    DELAY_PER_REQUEST.saturating_mul(excess.unwrap_or(u32::MAX)).min(MAX_DELAY)
}

async fn send_alone(http: &Client, request: Request, caller: Caller) {
    let watched = caller.parts.clone();
    let mut callers = [caller];
    let exchange = async { copy_response(http.execute(request).await?, &mut callers).await };
    let result = tokio::select! {
        biased;
        () = watched.closed() => return,
        result = exchange => result,
    };
    if let Err(error) = result {
        fail(&callers, error.as_ref());
    }
}

async fn send_together(http: &Client, url: &str, batch: Vec<Waiting>) {
    let members: Vec<_> = batch.iter().map(|waiting| &waiting.member).collect();
    let request = http.post(url).json(&members);
    let mut callers: Vec<_> = batch.iter().map(|waiting| waiting.caller.clone()).collect();

    let watched = callers.clone();
    let abandoned = async {
        for caller in &watched {
            caller.parts.closed().await;
        }
        tokio::time::sleep(DRAIN_TIMEOUT).await;
    };
    let exchange = async {
        let response = request.send().await?;
        match response.status() {
            StatusCode::OK => split_response(response, &mut callers).await,
            // The server has no batches, so it has run no member.
            StatusCode::NOT_FOUND => {
                drop(response);
                let mut alone = Vec::new();
                for waiting in batch {
                    alone.push(send_alone(http, waiting.request, waiting.caller));
                }
                join_all(alone).await;
                Ok(())
            }
            status if status.is_success() => Err(anyhow::anyhow!("unexpected status {status}")),
            _ => copy_response(response, &mut callers).await,
        }
    };
    let result = tokio::select! {
        () = abandoned => return,
        result = exchange => result,
    };
    if let Err(error) = result {
        fail(&callers, error.as_ref());
    }
}

/// Passes each frame to its member's caller.
async fn split_response(mut response: Response, callers: &mut [Caller]) -> anyhow::Result<()> {
    let mut input = BytesMut::new();
    while let Some(chunk) = response.chunk().await? {
        input.extend_from_slice(&chunk);
        while let Some(Frame { member, part }) = Frame::decode(&mut input)? {
            let Some(caller) = callers.get_mut(usize::from(member)) else {
                anyhow::bail!("the batch response names the unknown member {member}");
            };
            caller.deliver(part);
        }
    }
    Ok(())
}

/// Passes the same response to every caller.
async fn copy_response(mut response: Response, callers: &mut [Caller]) -> anyhow::Result<()> {
    let mut deliver = |part: Part| {
        for caller in &mut *callers {
            caller.deliver(part.clone());
        }
    };
    deliver(Part::Status(response.status().as_u16()));
    while let Some(chunk) = response.chunk().await? {
        deliver(Part::Data(chunk));
    }
    deliver(Part::End);
    Ok(())
}

/// A caller whose response has already ended does not see the error.
fn fail(callers: &[Caller], error: &(dyn std::error::Error + 'static)) {
    let reason = error_chain(error);
    for caller in callers {
        let _ = caller.parts.send(Err(io::Error::other(reason.clone())));
    }
}

impl Caller {
    fn deliver(&mut self, part: Part) {
        if self.received > MAX_RESPONSE_BYTES {
            return;
        }
        if let Part::Data(data) = &part {
            self.received += data.len();
        }
        let part = if self.received > MAX_RESPONSE_BYTES {
            Err(io::Error::other(format!("the response exceeds {MAX_RESPONSE_BYTES} bytes")))
        } else {
            Ok(part)
        };
        // The caller may have left.
        let _ = self.parts.send(part);
    }
}

fn truncated() -> io::Error {
    io::Error::other("the response was truncated")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_grows_with_open_requests_up_to_a_limit() {
        assert_eq!(delay(0), Duration::ZERO);
        assert_eq!(delay(UNDELAYED_REQUESTS), Duration::ZERO);
        assert_eq!(delay(UNDELAYED_REQUESTS + 3), 3 * DELAY_PER_REQUEST);
        assert_eq!(delay(usize::MAX), MAX_DELAY);
    }
}
