//! Routes a read: tries replicas in turn until one responds, then streams that response.
//!
//! A fileserver failure counts toward marking the fileserver offline, and the retry spends retry budget. A git failure
//! does neither, because the request may have caused it; see [`super::diagnosis`]. No retry follows the first byte
//! sent to the client.

use super::Settings;
use super::choose::{self, Taste};
use super::detector::Ended;
use super::diagnosis::{Failures, SuspectReplicas};
use super::hold::{self, Buffered};
use super::names::{Asked, Names};
use super::replay::Replay;
use super::views::{Trying, Views};
use crate::database::routing::{Place, Route};
use crate::fleet::{Agents, CallError, Class, Frames, GitRead};
use crate::model::chance::Chance;
use crate::model::id::RepositoryId;
use crate::model::wire::RefusalCode;
use crate::model::wire::read::{FailureKind, Frame, GitFailure};
use crate::telemetry::metrics::router::RouterMetrics;
use bytes::Bytes;
use futures::StreamExt as _;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Pause after the first round over all replicas. It doubles after each round.
const PAUSE: Duration = Duration::from_millis(250);
/// Maximum number of tries for one request, over all replicas and rounds.
pub const MAX_TRIES: u32 = 16;
/// Maximum size in bytes of a request that fits in socket buffers. A larger request can stall or break the connection
/// to a healthy agent, so its transport errors do not count against the fileserver.
const SMALL_REQUEST: usize = 64 * 1024;
/// Maximum pause in an agent's response. Git sends a keepalive every five seconds while it prepares a pack.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// What reads are made with.
#[derive(Debug)]
pub struct Reads {
    /// Bounds and habits.
    pub settings: Arc<Settings>,
    /// Calls agents.
    pub agents: Agents,
    /// What is thought of fileservers.
    pub views: Arc<Views>,
    /// Replicas to try last.
    pub suspects: Arc<SuspectReplicas>,
    /// Looks repositories up again between rounds.
    pub names: Arc<Names>,
    /// What is counted.
    pub metrics: Arc<RouterMetrics>,
    /// Spreads equals.
    pub chance: Arc<Chance>,
}

/// Why a read did not begin.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// Nobody can read this.
    #[error("{0}")]
    Wrong(String),
    /// No copy could be read, for now.
    #[error("no copy of it can be read just now")]
    NoCopy,
    /// As many retries as may.
    #[error("too many reads are being tried again")]
    Spent,
}

/// A read that began.
#[derive(Debug)]
pub struct Begun {
    /// Its first bytes.
    pub head: Vec<Bytes>,
    /// The remainder of the response.
    pub rest: Remainder,
    /// How many copies were tried.
    pub tries: u32,
}

/// The part of a response that follows its buffered start.
#[derive(Debug)]
pub enum Remainder {
    /// Git succeeded, and all its output is buffered.
    Complete,
    /// Git failed on every replica tried. The buffered output contains git's reason.
    Failed(FailureKind),
    /// Git is still running.
    Streaming(Box<ResponseStream>),
}

/// A response that is committed to one replica.
pub struct ResponseStream {
    frames: Frames,
    trying: Trying,
    small_request: bool,
    id: RepositoryId,
    place: Place,
    /// Failures on the replicas tried earlier. They are diagnosed when git exits on this replica.
    failures: Failures,
    suspects: Arc<SuspectReplicas>,
}

impl std::fmt::Debug for ResponseStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ResponseStream").field("trying", &self.trying).finish_non_exhaustive()
    }
}

impl ResponseStream {
    /// Returns the next block, or `None` when git has exited successfully.
    ///
    /// # Errors
    /// If git fails, the connection to the agent breaks, or no data arrives for 90 seconds.
    pub async fn next_block(&mut self) -> io::Result<Option<Bytes>> {
        match tokio::time::timeout(IDLE_TIMEOUT, self.frames.next()).await {
            Ok(Some(Ok(Frame::Data(block)))) => Ok(Some(block)),
            Ok(Some(Ok(Frame::Exit(result)))) => {
                if let Err(failure) = &result {
                    self.failures.push(&self.place, failure.clone());
                }
                self.suspects.diagnose(self.id, &self.failures, result.is_ok());
                result.map(|()| None).map_err(|failure| io::Error::other(failure.reason))
            }
            Ok(Some(Err(error))) => {
                if self.small_request {
                    self.trying.broke();
                }
                Err(io::Error::other(error))
            }
            Ok(None) | Err(_) => {
                Err(io::Error::other(format!("{} stopped sending data", self.place.end.name)))
            }
        }
    }
}

/// The result of one try.
enum TryOutcome {
    Served(Vec<Bytes>),
    Streaming(Vec<Bytes>, Box<ResponseStream>),
    GitFailed(Vec<Bytes>, GitFailure),
    /// A timeout or transport error that the request may have caused.
    Inconclusive,
    CallFailed(CallError),
}

/// The state of a request across rounds.
struct PendingRead<'a> {
    ask: &'a GitRead,
    replay: Option<Replay>,
    deadline: Instant,
    tries: u32,
}

impl PendingRead<'_> {
    fn may_try_at(&self, time: Instant) -> bool {
        self.tries < MAX_TRIES && time < self.deadline
    }
}

impl Reads {
    /// Starts a read. `replay` is the request body, or `None` for the advertisement.
    ///
    /// # Errors
    /// As [`ReadError`].
    pub async fn begin(
        &self,
        asked: &Asked,
        mut route: Arc<Route>,
        ask: &GitRead,
        replay: Option<Replay>,
    ) -> Result<Begun, ReadError> {
        self.agents.budget().earn();
        let mut read =
            PendingRead { ask, replay, deadline: Instant::now() + self.settings.deadline, tries: 0 };
        let mut backoff = PAUSE;
        loop {
            if let Some((head, rest)) = self.round(&route, &mut read).await? {
                return Ok(Begun { head, rest, tries: read.tries });
            }
            let pause = self.chance.around(backoff);
            if !read.may_try_at(Instant::now() + pause) {
                return Err(no_replica(route.id, read.tries));
            }
            tokio::time::sleep(pause).await;
            if read.tries > 0 {
                backoff *= 2;
            }
            // Another copy may be in sync by now, or an address be another.
            match self.names.find(asked).await {
                Ok(Some(found)) => route = found,
                Ok(None) => return Err(ReadError::NoCopy),
                Err(_) => {}
            }
        }
    }

    /// Tries each replica at most once. Returns `None` if another round may succeed.
    async fn round(
        &self,
        route: &Route,
        read: &mut PendingRead<'_>,
    ) -> Result<Option<(Vec<Bytes>, Remainder)>, ReadError> {
        let places = self.order(route);
        let (mut failures, mut rejection) = (Failures::default(), None);
        let (mut again, mut is_retry) = (places.is_empty(), read.tries > 0);
        for (index, place) in places.iter().enumerate() {
            let now = Instant::now();
            // Two replicas can have the same corruption, so a third is tried too, unless it is offline.
            if !read.may_try_at(now)
                || (failures.are_shared() && !self.views.seen(place.fileserver, now).may_try)
            {
                break;
            }
            let last = index + 1 == places.len() || read.replay.as_ref().is_some_and(Replay::is_streamed);
            let body = read.replay.as_mut().map(Replay::body);
            if matches!(body, Some(None)) {
                // The request was too large to buffer, and the previous try consumed it.
                again = false;
                break;
            }
            if std::mem::take(&mut is_retry) && rejection.is_none() && !self.agents.budget().take() {
                return Err(ReadError::Spent);
            }
            read.tries += 1;
            let until = self.until(read.deadline, last && !failures.are_shared());
            match self.attempt(route.id, place, read.ask, body.flatten(), until).await {
                TryOutcome::Served(head) => {
                    self.suspects.diagnose(route.id, &failures, true);
                    return Ok(Some((head, Remainder::Complete)));
                }
                TryOutcome::Streaming(head, mut stream) => {
                    stream.failures = failures;
                    return Ok(Some((head, Remainder::Streaming(stream))));
                }
                TryOutcome::GitFailed(head, failure) => match failure.kind {
                    FailureKind::BadBody => return Err(ReadError::Wrong(failure.reason)),
                    FailureKind::InvalidRequest => return Ok(Some((head, Remainder::Failed(failure.kind)))),
                    kind => {
                        // An advertisement has no client input to reject.
                        rejection = read.replay.is_some().then_some((head, Remainder::Failed(kind)));
                        failures.push(place, failure);
                    }
                },
                TryOutcome::Inconclusive => {}
                TryOutcome::CallFailed(error) if error.class() == Class::GiveUp => {
                    return Err(give_up(error));
                }
                TryOutcome::CallFailed(error) => {
                    again |= error.class() == Class::Again;
                    is_retry = error.class() == Class::Again || error.is_the_fileservers();
                }
            }
        }
        self.suspects.diagnose(route.id, &failures, false);
        if rejection.is_some() || again { Ok(rejection) } else { Err(no_replica(route.id, read.tries)) }
    }

    /// Copies in the order in which they are tried.
    fn order(&self, route: &Route) -> Vec<Place> {
        let now = Instant::now();
        let taste = Taste { rack: &self.settings.rack, overload: self.settings.overload };
        let mut order = choose::order(&route.copies, |id| self.views.seen(id, now), taste, &self.chance);
        order.good.sort_by_cached_key(|at| {
            route.copies.get(*at).is_some_and(|place| self.suspects.contains(route.id, place.fileserver, now))
        });
        order.good.iter().chain(&order.resort).filter_map(|at| route.copies.get(*at).cloned()).collect()
    }

    /// The last copy that can be tried gets all the time there is; others a share of it.
    fn until(&self, deadline: Instant, last: bool) -> Instant {
        if last { deadline } else { deadline.min(Instant::now() + self.settings.patience) }
    }

    async fn attempt(
        &self,
        id: RepositoryId,
        place: &Place,
        ask: &GitRead,
        body: Option<reqwest::Body>,
        until: Instant,
    ) -> TryOutcome {
        let mut trying = self.views.begin(place.fileserver, &place.end);
        let small_request = body
            .as_ref()
            .is_none_or(|body| body.as_bytes().is_some_and(|bytes| bytes.len() <= SMALL_REQUEST));
        let within = until.saturating_duration_since(Instant::now());
        let buffered = async {
            let frames = self.agents.read_git(&place.end, id, ask, body, within).await?;
            hold::hold(frames, until).await
        };
        match buffered.await {
            Ok(Buffered::Exited(head, Ok(()))) => {
                self.metrics.tried("begun");
                trying.end(Ended::Well);
                TryOutcome::Served(head)
            }
            Ok(Buffered::Streaming(head, frames)) => {
                self.metrics.tried("begun");
                trying.end(Ended::Well);
                let (place, failures, suspects) =
                    (place.clone(), Failures::default(), Arc::clone(&self.suspects));
                let stream = ResponseStream { frames, trying, small_request, id, place, failures, suspects };
                TryOutcome::Streaming(head, Box::new(stream))
            }
            Ok(Buffered::Exited(head, Err(failure))) => {
                self.metrics.tried("git-failed");
                TryOutcome::GitFailed(head, failure)
            }
            Ok(Buffered::NoOutput) => {
                self.metrics.tried("git-timed-out");
                TryOutcome::Inconclusive
            }
            Err(error) => {
                self.metrics.tried(error.word());
                tracing::debug!(repository.id = id.0, fileserver.name = place.end.name, %error, "read failed");
                if error.is_the_fileservers() {
                    // Earlier tries of an expensive request may have left too little time for this one.
                    let rushed =
                        matches!(error, CallError::TimedOut { .. }) && within < self.settings.patience / 2;
                    if rushed || !small_request {
                        return TryOutcome::Inconclusive;
                    }
                    trying.end(Ended::Badly);
                }
                if matches!(&error, CallError::Refused(refusal) if refusal.code == RefusalCode::Busy) {
                    self.views.busy(place.fileserver, Instant::now());
                }
                TryOutcome::CallFailed(error)
            }
        }
    }
}

fn no_replica(id: RepositoryId, tries: u32) -> ReadError {
    tracing::warn!(repository.id = id.0, tries, "no replica could serve the read");
    ReadError::NoCopy
}

fn give_up(error: CallError) -> ReadError {
    match error {
        CallError::Refused(refusal) if refusal.code == RefusalCode::BadRequest => {
            ReadError::Wrong(refusal.message)
        }
        _ => ReadError::NoCopy,
    }
}
