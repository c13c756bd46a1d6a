//! Serves reads: connects `git upload-pack`, `git upload-archive` or a content [`query`] to an HTTP
//! request and its response.
//!
//! A request first tries the fetch cache. Otherwise a [`producer`] answers a [`listing`] or a
//! [`fetch`] itself, or runs git under admission control. Either way, the [`response`] is read from
//! a spool.
//!
//! Git exits with the same status for a bad request and for a corrupt replica. The agent therefore
//! reports the exit to the router, which compares replicas. The agent flags a replica itself only
//! if no client chose git's input, if its refs fail [`crate::replica::ref_check`], or if a
//! [`sent_pack`] reveals corruption.

mod archive;
mod body;
mod command;
mod fetch;
mod gate;
mod lines;
mod listing;
mod output;
mod producer;
mod query;
mod read_test;
mod request;
mod response;
mod sent_pack;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use futures::future::Either;
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use trued_git::Git;
use trued_model::client::Client;
use trued_model::hidden_refs::HiddenRefs;
use trued_model::id::RepositoryId;
use trued_model::traffic::{CacheResult, Operation, OperationOutcome};
use trued_model::wire::read::{CloneFilter, FailureKind, Frame, GitFailure, ReadService, RefState};
use trued_model::wire::{RpcError, RpcErrorCode};
use trued_runtime::fair_share::FairPermit;
use trued_runtime::memory::MemoryBudget;
use trued_runtime::shutdown::Shutdown;

use crate::errors::memory_error;
use crate::replica::fetch_cache::{
    CacheKey, CacheLookup, CachedResponse, SpoolReader, SpoolWriter,
};
use crate::replica::pins::{PackPin, PinHolder};
use crate::replica::ref_cache::RefSource;
use crate::replica::store::ReplicaStore;
use crate::replica::store::check_budget::GIT_COST;
use crate::traffic::admission::{Admission, Ticket};
use crate::traffic::operation_log::{OperationLog, PendingOperation};
use body::RequestBody;
use producer::{Producer, Progress};
use query::PlannedQuery;
use read_test::ReadTests;
use request::{CanonicalRequest, RequestSummary, Version};
use response::ReadResponse;
use sent_pack::SentPack;

/// How long a router may accept no data. Only the router can detect a stalled client: socket
/// buffers hide a slow client's progress from the agent for minutes. This limit covers a hung
/// router.
pub(crate) const ROUTER_SEND_TIMEOUT: Duration = Duration::from_hours(1);
/// How long git may take to exit after closing its output.
const EXIT_TIMEOUT: Duration = Duration::from_secs(8);
/// Duration after which a read is reported as long-running.
const LONG_READ_THRESHOLD: Duration = Duration::from_mins(1);
/// Precedes an advertisement of protocol 0 or 1 over HTTP. `git upload-pack` does not write it.
const SERVICE_HEADER: &[u8] = b"001e# service=git-upload-pack\n0000";

/// Serves the reads of one agent.
#[derive(Debug)]
pub(crate) struct ReadServer {
    store: Arc<ReplicaStore>,
    tasks: Shutdown,
    admission: Arc<Admission>,
    log: Arc<OperationLog>,
    tests: Arc<ReadTests>,
    /// Start times of the responses in progress, by an increasing ID.
    started: Mutex<BTreeMap<u64, Instant>>,
}

/// A permit to produce a response for a peer or for a client.
pub(crate) type ReadPermit = Either<OwnedSemaphorePermit, FairPermit>;

/// Registers a response until dropped.
#[derive(Debug)]
pub(crate) struct ReadGuard {
    server: Arc<ReadServer>,
    read_id: u64,
    _permit: Option<FairPermit>,
}

impl Drop for ReadGuard {
    fn drop(&mut self) {
        self.server.started.lock().remove(&self.read_id);
    }
}

/// The kind of read request.
#[derive(Debug)]
pub(crate) enum GitReadRequest {
    /// The ref advertisement, or the capabilities in protocol 2.
    Advertisement,
    Service {
        request: Body,
        encoding: ContentEncoding,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ContentEncoding {
    Identity,
    Gzip,
}

/// The origin of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadCaller {
    /// A router that forwards a client's request and expects [`Frame`]s.
    Router,
    /// Another agent that fetches for a repair.
    Peer,
    /// A worker that fetches for a backup. It may pause for as long as its store does.
    Worker,
    /// Any other git client with a grant, such as a pre-receive hook.
    Direct,
}

/// Parameters of one read.
#[derive(Debug)]
pub(crate) struct ReadOptions {
    pub(crate) caller: ReadCaller,
    pub(crate) client: Client,
    pub(crate) service: ReadService,
    pub(crate) protocol: Option<&'static str>,
    pub(crate) filters: Vec<CloneFilter>,
    pub(crate) hidden_refs: HiddenRefs,
    /// The oldest refs that the replica may list, if the caller knows them.
    pub(crate) expected_refs: Option<RefState>,
    /// Object directory of an uncommitted push, served in addition to the replica's objects.
    pub(crate) staged_objects: Option<PathBuf>,
}

/// Validates the `Git-Protocol` header so that no other client parameter reaches git.
pub(crate) fn protocol(header: Option<&str>) -> Option<&'static str> {
    ["version=0", "version=1", "version=2"].into_iter().find(|known| header == Some(known))
}

impl ReadOptions {
    /// Returns whether the read is a client's. Repairs and pre-receive hooks are not cached, queued
    /// or logged.
    fn is_client_traffic(&self) -> bool {
        !self.is_repair() && self.staged_objects.is_none()
    }

    /// Returns whether trued itself chose the request.
    pub(crate) const fn is_repair(&self) -> bool {
        matches!(self.caller, ReadCaller::Peer | ReadCaller::Worker)
    }

    /// Returns the command builder with the memory limit for this read.
    const fn git<'a>(&self, store: &'a ReplicaStore) -> &'a Git {
        if self.is_repair() { &store.git } else { &store.client_git }
    }

    fn version(&self) -> Version {
        if self.protocol == Some("version=2") { Version::Two } else { Version::ZeroOrOne }
    }
}

/// Which of the two exchanges of the smart HTTP protocol a read is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Exchange {
    Advertisement,
    Service,
}

struct ParsedRead {
    id: RepositoryId,
    source: RefSource,
    options: ReadOptions,
    exchange: Exchange,
    input: ReadInput,
    summary: RequestSummary,
    log: Option<Arc<PendingOperation>>,
}

/// What a [`Producer`] works from.
enum ReadInput {
    Git(Box<RequestBody>),
    Query(Box<PlannedQuery>),
}

impl ReadServer {
    pub(crate) fn new(
        store: Arc<ReplicaStore>,
        tasks: Shutdown,
        admission: Arc<Admission>,
        log: Arc<OperationLog>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store,
            tasks,
            admission,
            log,
            tests: Arc::default(),
            started: Mutex::default(),
        })
    }

    /// Registers a response. A client's response also holds a permit.
    pub(crate) fn begin(self: &Arc<Self>, permit: Option<FairPermit>) -> ReadGuard {
        let mut started = self.started.lock();
        let read_id = started.last_key_value().map_or(0, |(read_id, _)| read_id + 1);
        started.insert(read_id, Instant::now());
        ReadGuard { server: Arc::clone(self), read_id, _permit: permit }
    }

    pub(crate) fn has_running(&self) -> bool {
        !self.started.lock().is_empty()
    }

    /// Returns the number of reads that have run for over a minute.
    pub(crate) fn long_running_count(&self) -> i64 {
        let started = self.started.lock();
        let long = started.values().take_while(|at| at.elapsed() > LONG_READ_THRESHOLD);
        i64::try_from(long.count()).unwrap_or(i64::MAX)
    }

    /// Queues a background test of whether git can read the replica.
    pub(crate) fn schedule_read_test(&self, id: RepositoryId, client: &Client) {
        self.tests.schedule(&self.store, &self.tasks, id, client);
    }

    /// Returns the response body for a read. `permit` is awaited only on a cache miss. Git stops
    /// when the last body that needs its output is dropped.
    ///
    /// # Errors
    /// `NotFound` or `Corrupt` if the replica cannot be opened, the error of `permit`, or `Failed`
    /// if git cannot start. If git fails before any output: `BadRequest`, `Corrupt` or `Failed`,
    /// except for a routed client request, which gets a [`Frame::Exit`].
    pub(crate) async fn serve(
        self: &Arc<Self>,
        id: RepositoryId,
        options: ReadOptions,
        request: GitReadRequest,
        guard: ReadGuard,
        permit: impl Future<Output = Result<ReadPermit, RpcError>>,
    ) -> Result<Body, RpcError> {
        let read = self.parse(id, options, request).await?;
        let is_advertisement = read.exchange == Exchange::Advertisement;
        let log = read.log.clone();
        let for_router = read.options.caller == ReadCaller::Router;

        let has_header = is_advertisement && read.options.version() == Version::ZeroOrOne;
        // A content query has its own keepalives.
        let needs_keepalives = for_router && read.options.service != ReadService::Content;
        let mut pack = read.sends_pack_to_client().then(|| SentPack::new(&self.store, &read));

        let pacer = read
            .options
            .is_client_traffic()
            .then(|| Box::new(self.admission.pacer(&read.options.client, id)) as Box<_>);
        // This precedes the lookup in the cache, whose entry may predate a purge.
        let pin = if read.options.is_repair() {
            None
        } else {
            Some(self.store.pins.read_as(id, PinHolder::Response).await)
        };
        let reader = self.open(read, pack.as_mut(), permit).await.inspect_err(|error| {
            let is_limit = matches!(error.code, RpcErrorCode::Busy | RpcErrorCode::OverShare);
            let outcome = if is_limit { OperationOutcome::Shed } else { OperationOutcome::Failed };
            if let Some(log) = &log {
                log.update(|record| record.outcome = outcome);
            }
        })?;

        let response = ReadResponse { reader, pin, pack, pacer, log, bytes_sent: 0, _guard: guard };
        let mut frames = response.into_frames().fuse().boxed();
        if needs_keepalives {
            frames = response::with_keepalives(frames).fuse().boxed();
        }
        let mut head = Vec::new();
        // A routed request gets its headers at once, so that an expensive request does not look
        // like a hung fileserver.
        if is_advertisement || !for_router {
            match frames.next().await {
                _ if self.tasks.token().is_cancelled() => {
                    let reason = "the agent is shutting down";
                    return Err(RpcError::new(RpcErrorCode::Cancelled, reason));
                }
                Some(Frame::Exit(Err(failure))) => return Err(to_rpc_error(failure)),
                Some(Frame::Exit(Ok(()))) if is_advertisement => {
                    let reason = "git exited without an advertisement";
                    return Err(RpcError::new(RpcErrorCode::Failed, reason));
                }
                frame => head.extend(frame),
            }
        }

        // At shutdown the response ends without an exit, which the caller treats as a lost
        // connection.
        let mut frames = stream::iter(head).chain(frames).boxed();
        if has_header {
            frames = response::with_prefix(SERVICE_HEADER, frames).boxed();
        }
        let shutdown = self.tasks.token();
        Ok(if for_router {
            Body::from_stream(response::framed_body(frames).take_until(shutdown.cancelled_owned()))
        } else {
            response::plain_body(frames.take_until(shutdown.cancelled_owned()))
        })
    }

    async fn parse(
        &self,
        id: RepositoryId,
        options: ReadOptions,
        request: GitReadRequest,
    ) -> Result<ParsedRead, RpcError> {
        if options.service == ReadService::Content
            && let GitReadRequest::Service { request, encoding } = request
        {
            return self.parse_query(id, options, request, encoding).await;
        }

        // This also sanitizes the replica's configuration before git reads it.
        let source = crate::replica::git_dir::ref_source(&self.store, id).await?;
        let memory = MemoryBudget::process().account(&options.client).empty();
        let exchange = match request {
            GitReadRequest::Advertisement => Exchange::Advertisement,
            GitReadRequest::Service { .. } => Exchange::Service,
        };
        let (body, encoding) = match request {
            GitReadRequest::Advertisement => (Body::empty(), ContentEncoding::Identity),
            GitReadRequest::Service { request, encoding } => (request, encoding),
        };
        let body = RequestBody::buffer(body, encoding, memory);
        let body = body.await.map_err(|error| memory_error(&error))?;

        let summary = if exchange == Exchange::Advertisement {
            RequestSummary::advertisement(options.version())
        } else if options.service == ReadService::UploadArchive {
            RequestSummary::ARCHIVE
        } else if body.is_complete() {
            RequestSummary::parse(&body.head, options.version())
        } else {
            RequestSummary::parse_start(&body.head, options.version())
        };
        let log = options
            .is_client_traffic()
            .then(|| self.log.begin(id, &options.client, summary.operation));
        let input = ReadInput::Git(Box::new(body));
        Ok(ParsedRead { id, source, options, exchange, input, summary, log })
    }

    /// Returns a reader of the response, from the cache or from a new producer.
    async fn open(
        self: &Arc<Self>,
        mut read: ParsedRead,
        pack: Option<&mut SentPack>,
        permit: impl Future<Output = Result<ReadPermit, RpcError>>,
    ) -> Result<SpoolReader, RpcError> {
        if read.summary.operation == Operation::Archive
            && let ReadInput::Git(body) = read.input
        {
            let account = MemoryBudget::process().account(&read.options.client);
            let prefix = body.into_prefix(body::MAX_BUFFERED, account.empty()).await;
            let prefix = prefix.map_err(|error| memory_error(&error))?;
            let checked = match archive::checked_request(&prefix) {
                Ok(checked) => Body::from(checked),
                Err(reason) => return Ok(archive::rejection(reason).await),
            };
            let body = RequestBody::buffer(checked, ContentEncoding::Identity, account.empty());
            let body = body.await.map_err(|error| memory_error(&error))?;
            read.input = ReadInput::Git(Box::new(body));
        }

        if pack.is_some() && self.store.inventory.is_known_corrupt(read.id) {
            return Err(RpcError::new(RpcErrorCode::Corrupt, "the replica is corrupt"));
        }

        let cache = &self.store.cache;
        let size = self.store.inventory.bytes(read.id);
        // Such a clone would evict every other entry and still not fit.
        let too_large = read.summary.operation == Operation::Clone && size > cache.limit();
        let key = read.cache_key().filter(|_| !too_large);
        if let Some(found) = key.and_then(|key| cache.get(&key)) {
            return Ok(self.follow(&read, found));
        }

        let permit = permit.await?;
        self.store.check_budget.repay(&read.options.client, GIT_COST);
        // No await may separate the new entry from its producer: cancelling this request would fail
        // the requests that have joined it.
        let holder = if read.options.is_repair() { PinHolder::Server } else { PinHolder::Client };
        let pin = self.store.pins.read_as(read.id, holder).await;
        let ticket = read.options.is_client_traffic().then(|| {
            self.admission.ticket(&read.options.client, read.id, read.summary.operation, size)
        });
        let job = ticket.as_ref().map(Ticket::id);
        let (spool, reader) = match key.map_or(CacheLookup::Bypass, |key| cache.start(key, job)) {
            CacheLookup::Found(found) => return Ok(self.follow(&read, found)),
            CacheLookup::Miss(spool, reader) => {
                read.log_cache(CacheResult::Miss);
                (spool, reader)
            }
            CacheLookup::Bypass => SpoolWriter::new(None),
        };
        self.spawn_producer(read, spool, ticket, permit, pin)?;
        if let Some(pack) = pack {
            pack.mark_from_disk();
        }
        Ok(reader)
    }

    /// Starts a task that writes the response to `spool`.
    fn spawn_producer(
        self: &Arc<Self>,
        read: ParsedRead,
        spool: SpoolWriter,
        ticket: Option<Ticket>,
        permit: ReadPermit,
        pin: PackPin,
    ) -> Result<(), RpcError> {
        let is_fetch = read.sends_pack_to_client();
        let ParsedRead { id, source, options, exchange, input, summary, log } = read;
        let producer = Producer {
            server: Arc::clone(self),
            id,
            source,
            options,
            summary,
            exchange,
            spool,
            ticket,
            log,
            permit: Some(permit),
            progress: Progress::default(),
        };
        match input {
            ReadInput::Query(query) => {
                self.tasks.spawn_once(Box::pin(producer.query(*query, pin)));
            }
            ReadInput::Git(body) if summary.operation == Operation::List => {
                self.tasks.spawn_once(Box::pin(producer.list(*body, pin)));
            }
            ReadInput::Git(body) if is_fetch => {
                self.tasks.spawn_once(Box::pin(producer.fetch(*body, pin)));
            }
            ReadInput::Git(body) => {
                let (git, gate) = producer.start_git(&body).map_err(to_rpc_error)?;
                self.tasks.spawn_once(Box::pin(producer.run(git, gate, *body, pin)));
            }
        }
        Ok(())
    }

    /// Returns the reader of a cache entry that is complete or that another request is filling.
    fn follow(&self, read: &ParsedRead, found: CachedResponse) -> SpoolReader {
        match found {
            CachedResponse::Complete(reader) => {
                read.log_cache(CacheResult::Hit);
                reader
            }
            CachedResponse::Filling(reader, job) => {
                read.log_cache(CacheResult::Shared);
                if let Some(job) = job {
                    self.admission.share(job, &read.options.client, read.id);
                }
                reader
            }
        }
    }
}

impl ParsedRead {
    /// Returns whether the read is a client's clone or fetch.
    fn sends_pack_to_client(&self) -> bool {
        self.options.is_client_traffic()
            && self.options.service == ReadService::UploadPack
            && self.summary.operation != Operation::List
    }

    /// Returns `None` if the response must not be cached.
    fn cache_key(&self) -> Option<CacheKey> {
        let CanonicalRequest { scope, hash } = self.summary.canonical?;
        // Destructured, so that a new option cannot be left out of the key by accident.
        let ReadOptions {
            caller,
            client: _,
            service,
            protocol,
            filters,
            hidden_refs,
            // An entry was checked when it was filled, and every write removes it.
            expected_refs: _,
            staged_objects: _,
        } = &self.options;
        let options = format!("{:?}", (caller, service, protocol, filters, hidden_refs.patterns()));
        let digest = blake3::Hasher::new().update(&hash).update(options.as_bytes()).finalize();
        let key = CacheKey { repository: self.id, scope, digest: digest.into() };
        self.options.is_client_traffic().then_some(key)
    }

    fn log_cache(&self, result: CacheResult) {
        if let Some(log) = &self.log {
            log.update(|record| record.cache = result);
        }
    }
}

/// Converts an error from reading refs. It can name hidden refs, so it is only logged.
fn ref_check_failure(id: RepositoryId, error: &RpcError) -> GitFailure {
    let (kind, reason) = if error.code == RpcErrorCode::Corrupt {
        (FailureKind::WrongRefs, "the replica's refs are damaged")
    } else if error.code == RpcErrorCode::OverShare {
        (FailureKind::Overloaded, error.message.as_str())
    } else {
        tracing::warn!(repository.id = id.0, %error, "cannot check refs");
        (FailureKind::Interrupted, "cannot check the replica's refs; try again")
    };
    GitFailure { kind, reason: reason.to_owned() }
}

/// Ends a read that began before a purge.
fn evicted() -> GitFailure {
    let reason = "objects were purged from the repository meanwhile; try again".to_owned();
    GitFailure { kind: FailureKind::Interrupted, reason }
}

fn to_rpc_error(failure: GitFailure) -> RpcError {
    let code = match failure.kind {
        FailureKind::BadBody | FailureKind::InvalidRequest | FailureKind::Rejected => {
            RpcErrorCode::BadRequest
        }
        FailureKind::UnknownObject => RpcErrorCode::NotFound,
        FailureKind::Overloaded => RpcErrorCode::OverShare,
        FailureKind::Interrupted | FailureKind::Hung => RpcErrorCode::Failed,
        FailureKind::WrongRefs | FailureKind::Transfer | FailureKind::Other => {
            RpcErrorCode::Corrupt
        }
    };
    RpcError::new(code, failure.reason)
}

#[cfg(test)]
mod tests;
