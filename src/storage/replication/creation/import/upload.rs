//! Writes new replicas from a client's refs and pack. The pack is streamed to all agents at once,
//! and this process never stores it.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio_util::sync::CancellationToken;
use trued_model::ByteSize;
use trued_model::checksum::RefTarget;
use trued_model::fleet::{Fileserver, quorum};
use trued_model::push::INITIAL_HEAD;
use trued_model::wire::query::PackQuery;
use trued_model::wire::{ImportRequest, ReplicaIdentity, RpcErrorCode, calls, scope};
use trued_rpc::{AgentClient, CallError};
use trued_runtime::body::ByteStream;

use super::ImportError;
use crate::creation::replicas::{NewReplicas, ReplicaContent};
use crate::fanout::{FanoutError, fan_out, replica_sink};
use crate::index_relay::{IndexRelay, UploadTarget};
use crate::stragglers::StragglerWait;

/// How long an agent may lag behind. Longer than an fsync on a busy disk, and shorter than the
/// idle timeout of the agents that wait for it.
const STALL_TIMEOUT: Duration = Duration::from_mins(1);
/// How long an agent may take to index the pack after the last byte.
const INDEX_TIMEOUT: Duration = Duration::from_hours(1);

/// The content of an import.
pub struct Upload {
    pub head: RefTarget,
    /// HEAD and the refs in the text form of [`wire`](trued_model::wire). The agents validate it.
    pub listing: Vec<u8>,
    /// All objects that the refs reach, if there are any.
    pub pack: Option<ByteStream>,
}

impl Upload {
    pub(in crate::creation) fn empty() -> Self {
        Self {
            head: RefTarget::Symbolic(INITIAL_HEAD.to_owned()),
            listing: format!("HEAD ref:{INITIAL_HEAD}\n").into_bytes(),
            pack: None,
        }
    }

    /// Counts the lines after that of HEAD.
    pub(super) fn count_refs(&self) -> usize {
        self.listing.trim_ascii_end().split(|byte| *byte == b'\n').skip(1).count()
    }

    /// Whether it has nothing but HEAD.
    pub(super) fn is_empty(&self) -> bool {
        self.pack.is_none() && self.count_refs() == 0
    }
}

pub(super) struct UploadWriter<'a> {
    agents: &'a AgentClient,
    request: ImportRequest,
    pack: Option<ByteStream>,
    is_empty: bool,
}

impl<'a> UploadWriter<'a> {
    pub(super) fn new(agents: &'a AgentClient, identity: ReplicaIdentity, upload: Upload) -> Self {
        let is_empty = upload.is_empty();
        let Upload { head, listing, pack } = upload;
        let request = ImportRequest { identity, head, refs: listing.into() };
        Self { agents, request, pack, is_empty }
    }
}

impl ReplicaContent for UploadWriter<'_> {
    type Error = ImportError;

    async fn write(
        &mut self,
        targets: &[&Fileserver],
        replicas: &mut NewReplicas,
    ) -> Result<(), ImportError> {
        let Self { agents, is_empty, .. } = *self;
        let request = &self.request;
        let ReplicaIdentity { repository, object_format, .. } = request.identity;
        let needed = quorum(request.identity.replication_factor) as usize;
        let send = |to: &Fileserver, relay: IndexRelay, copy| {
            let agent = to.endpoint();
            let upload = scope::Ingest { repository, ingest: scope::IMPORT_INGEST.to_owned() };
            let target = UploadTarget { agent: agent.clone(), upload };
            let query = PackQuery { object_format, role: relay.role() };
            async move {
                let sent = agents.import_pack(&agent, repository, query, copy, INDEX_TIMEOUT);
                relay.run(agents, target, sent, |_| true).await.map(drop)
            }
        };
        // Counts the upload too, because replicas of an earlier request respond at once.
        let mut stragglers = StragglerWait::new(STALL_TIMEOUT);
        let staged = match self.pack.take() {
            Some(pack) => stage(pack, targets, needed, send, replicas).await?,
            None => targets.to_vec(),
        };

        let mut pending = FuturesUnordered::new();
        for fileserver in staged {
            pending.push(async move {
                let agent = fileserver.endpoint();
                let result = if is_empty {
                    agents.call(calls::FinishImport, &agent, repository, request).await
                } else {
                    agents.finish_import(&agent, request).await
                };
                (fileserver, result)
            });
        }
        while let Some((on, result)) = stragglers.next(&mut pending, replicas.has_quorum()).await {
            replicas.record(on, result);
        }
        if replicas.has_quorum() {
            replicas.record_stragglers(targets);
        }
        Ok(())
    }

    fn is_repeatable(&self) -> bool {
        self.is_empty
    }
}

/// Streams the pack to `targets`. Returns those that have it, or none unless they are a quorum.
///
/// Stops reading the pack once no agent needs it or no quorum can get it.
async fn stage<'a, F: Future<Output = Result<(), CallError>>>(
    pack: ByteStream,
    targets: &[&'a Fileserver],
    needed: usize,
    send: impl Fn(&Fileserver, IndexRelay, ByteStream) -> F,
    replicas: &mut NewReplicas,
) -> Result<Vec<&'a Fileserver>, ImportError> {
    let mut sinks = Vec::new();
    let mut pending = FuturesUnordered::new();
    for (&target, relay) in targets.iter().zip(IndexRelay::parts()) {
        let (sink, copy) = replica_sink(target.id);
        let aborted = sink.abort_token();
        sinks.push(sink);
        let call = send(target, relay, copy);
        pending.push(async move {
            let result = aborted.run_until_cancelled(call).await;
            // The HTTP client can hold on to the copy after an early response.
            aborted.cancel();
            let fileserver = target.name.clone();
            let timed_out = CallError::TimedOut { fileserver, after: STALL_TIMEOUT };
            (target, result.unwrap_or(Err(timed_out)))
        });
    }

    // Marks the end of the pack. Cancelling it earlier truncates the pack.
    let ended = CancellationToken::new();
    let pack = pack.take_until(ended.clone().cancelled_owned()).boxed();
    let sending = async {
        // Lag is measured from the fastest agent, which would time out waiting for a hung quorum.
        let copied = fan_out(pack, sinks, 1, STALL_TIMEOUT, ByteSize::ZERO).await;
        ended.cancel();
        match copied {
            Err(FanoutError::Interrupted(error)) => Err(ImportError::Interrupted(error)),
            // The agents' responses report any other failure.
            _ => Ok(()),
        }
    };
    let responses = async {
        let mut staged = Vec::new();
        let mut usable = targets.len();
        let mut stragglers = StragglerWait::new(STALL_TIMEOUT);
        loop {
            let is_doomed = usable < needed;
            if is_doomed || pending.is_empty() {
                ended.cancel();
            }
            let next = match ended.run_until_cancelled(pending.next()).await {
                Some(next) => next,
                None => stragglers.next(&mut pending, is_doomed || staged.len() >= needed).await,
            };
            let Some((on, result)) = next else { break };
            match result {
                Ok(()) => staged.push(on),
                // An earlier request published this replica. The agent compares its refs later.
                Err(CallError::Rejected(error)) if error.code == RpcErrorCode::Exists => {
                    staged.push(on);
                }
                Err(CallError::Rejected(error)) if error.code == RpcErrorCode::BadRequest => {
                    // A pack that was truncated here is not the client's fault.
                    if !is_doomed {
                        replicas.record(on, Err(CallError::Rejected(error)));
                    }
                }
                Err(error) => {
                    usable -= 1;
                    replicas.record(on, Err(error));
                }
            }
        }
        pending.clear();
        Ok(if staged.len() >= needed { staged } else { Vec::new() })
    };
    let ((), staged) = tokio::try_join!(sending, responses)?;
    Ok(staged)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use bytes::Bytes;
    use tokio::task::JoinSet;
    use trued_db::scratch::ScratchDatabase;
    use trued_db::topology::fileservers;
    use trued_model::wire::RpcError;
    use trued_testkit::agent::start_fileserver;

    use super::*;
    use Agent::{Healthy, Hung, Rejects};
    use RpcErrorCode::{BadRequest, Cancelled, DiskFull, Exists, Failed};

    /// The length of the pack. One chunk arrives per second.
    const CHUNKS: usize = 1000;

    #[derive(Clone, Copy)]
    enum Agent {
        Healthy,
        Hung,
        Rejects(RpcErrorCode),
    }

    async fn receive(agent: Agent, mut pack: ByteStream) -> Result<(), CallError> {
        let reject = |code| CallError::Rejected(RpcError::new(code, "no"));
        match agent {
            Hung => std::future::pending().await,
            Rejects(code) => Err(reject(code)),
            Healthy => {
                for _ in 0..CHUNKS {
                    let next = tokio::time::timeout(Duration::from_mins(2), pack.next()).await;
                    let next = next.map_err(|_| reject(Cancelled))?;
                    next.and_then(Result::ok).ok_or_else(|| reject(BadRequest))?;
                }
                Ok(())
            }
        }
    }

    struct Outcome {
        staged: usize,
        blamed: Vec<String>,
        read_everything: bool,
    }

    async fn stage_on(agents: [Agent; 3]) -> Outcome {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let db = scratch.database();
        for number in 1..=3 {
            start_fileserver(db, &mut JoinSet::new(), number, axum::Router::new()).await;
        }
        let fleet = fileservers::all(db).await.unwrap();
        let targets: Vec<_> = fleet.iter().collect();
        let send = |to: &Fileserver, _, copy| {
            receive(agents[fleet.iter().position(|server| server.id == to.id).unwrap()], copy)
        };
        let read = Arc::new(AtomicUsize::new(0));
        let pack =
            futures::stream::repeat(Arc::clone(&read)).take(CHUNKS).then(|read| async move {
                tokio::time::sleep(Duration::from_secs(1)).await;
                read.fetch_add(1, Ordering::Relaxed);
                Ok(Bytes::from("PACK"))
            });

        let mut replicas = NewReplicas::default();
        tokio::time::pause();
        let staged = stage(pack.boxed(), &targets, 2, send, &mut replicas).await.unwrap();
        tokio::time::resume();
        Outcome {
            staged: staged.len(),
            blamed: replicas.causes.into_keys().collect(),
            read_everything: read.load(Ordering::Relaxed) == CHUNKS,
        }
    }

    #[tokio::test]
    async fn stops_reading_a_pack_that_is_of_no_use() {
        for (agents, staged, blamed) in [
            ([Rejects(Exists); 3], 3, 0),
            ([Rejects(DiskFull); 3], 0, 3),
            ([Rejects(BadRequest); 3], 0, 3),
            ([Rejects(DiskFull), Rejects(DiskFull), Healthy], 0, 2),
        ] {
            let outcome = stage_on(agents).await;
            assert_eq!((outcome.staged, outcome.blamed.len()), (staged, blamed));
            assert!(!outcome.read_everything);
        }
    }

    #[tokio::test]
    async fn hung_agent_does_not_make_a_healthy_one_fail() {
        assert_eq!(stage_on([Rejects(Failed), Hung, Healthy]).await.blamed, ["fs-1", "fs-2"]);
    }

    #[tokio::test]
    async fn resumed_import_sends_the_whole_pack_to_the_last_agent() {
        assert_eq!(stage_on([Rejects(Exists), Rejects(Exists), Healthy]).await.staged, 3);
    }
}
