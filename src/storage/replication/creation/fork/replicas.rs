//! Writes the replicas of a fork.
//!
//! A fileserver that has the source forks it locally. Another gets a copy through this process, but
//! only if the quorum needs it: a repair can add the replica later, and shares the base.

use std::collections::BTreeSet;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trued_db::pushes::PushReplica;
use trued_db::repositories::forking::ForkReplica;
use trued_db::{fileservers, repositories};
use trued_model::ByteSize;
use trued_model::checksum::Checksum;
use trued_model::fleet::Intent;
use trued_model::grant::Endpoint;
use trued_model::id::FileserverId;
use trued_model::wire::{ForkRequest, ImportRequest, ReplicaIdentity, RpcErrorCode, calls};
use trued_rpc::{CallControl, CallError};
use trued_runtime::body::with_idle_timeout;

use super::{ForkError, PendingFork, refs};
use crate::creation::{CreateError, Creation, require_quorum};
use crate::fetch::{fetch_request, pack_stream};
use crate::stragglers::StragglerWait;

/// Rounds of placement. Each replaces the fileservers that failed in the one before.
const MAX_ROUNDS: usize = 3;
/// Time without a sign of life after which an agent is given up.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// The least time that the replicas beyond a quorum get.
const STRAGGLER_WAIT: Duration = Duration::from_secs(10);
/// Bytes of memory per byte of the encoded ref list, beyond one copy for each request.
const LISTING_OVERHEAD: usize = 5;
/// Bytes that the two connections of a copy buffer.
const COPY_MEMORY: usize = 2 << 20;

/// The progress of writing one fork's replicas.
struct ReplicaWriter<'a> {
    fork: &'a PendingFork<'a>,
    request: ForkRequest,
    checksum: Checksum,
    written: Vec<ForkReplica>,
    /// Fileservers whose replica of the source did not supply the objects.
    bad_sources: BTreeSet<FileserverId>,
    /// Fileservers that cannot take a replica.
    failed: BTreeSet<FileserverId>,
}

impl PendingFork<'_> {
    /// Returns at least a quorum of replicas that have `checksum`.
    pub(super) async fn write_replicas(
        &self,
        creation: &mut Creation<'_>,
        mut chosen: Vec<FileserverId>,
        checksum: Checksum,
    ) -> Result<Vec<ForkReplica>, ForkError> {
        let replication_factor = creation.repository.replication_factor;
        let listing = STANDARD.encode(refs::encode(&self.refs));
        let needed = listing.len() * (LISTING_OVERHEAD + chosen.len());
        let _memory = self.coordinator.memory.reserve(&self.client, needed)?;
        // A fork of one branch has another default branch than its source.
        let with_trunk =
            if self.options.branch.is_some() { &self.source.listing } else { &self.refs };
        let request = ForkRequest {
            identity: ReplicaIdentity {
                repository: self.id,
                name: self.options.name.to_owned(),
                object_format: creation.repository.object_format,
                replication_factor,
                version: 1,
            },
            source: self.options.source,
            head: self.refs.head.clone(),
            refs: listing,
            base: self.details.base.clone(),
            fresh: refs::trunk(self.options.source, with_trunk),
        };
        let mut writer = ReplicaWriter {
            fork: self,
            request,
            checksum,
            written: Vec::new(),
            bad_sources: BTreeSet::new(),
            failed: BTreeSet::new(),
        };

        // The plan keeps replaced fileservers, because they may have a replica to clean up.
        let mut tried = chosen.clone();
        for round in 0..MAX_ROUNDS {
            if round > 0 {
                creation.exclude(|fileserver| writer.failed.contains(&fileserver.id));
                let retained = writer.written.iter().map(|replica| replica.fileserver).collect();
                let Ok(replaced) = creation.place(retained) else { break };
                chosen = replaced;
                tried.retain(|id| !chosen.contains(id));
                tried.extend_from_slice(&chosen);
                repositories::replan_import(&self.creator.database, self.id, &tried).await?;
            }
            writer.fork_locally(&chosen).await;
            for fileserver in creation.fleet {
                if chosen.contains(&fileserver.id) && writer.needs_copy(fileserver.id) {
                    Box::pin(writer.copy_to(fileserver.id, &fileserver.endpoint())).await?;
                }
            }
            if writer.has_quorum() {
                break;
            }
        }
        require_quorum(writer.written.len(), replication_factor).map_err(CreateError::from)?;
        Ok(writer.written)
    }

    /// Leaves out the fileservers that were drained since the placement, because their drain may
    /// already have been reported complete.
    pub(super) async fn drop_drained(
        &self,
        replicas: &mut Vec<ForkReplica>,
        replication_factor: u32,
    ) -> Result<(), ForkError> {
        let ids: Vec<_> = replicas.iter().map(|replica| replica.fileserver).collect();
        let mut serving = fileservers::by_ids(&self.creator.database, &ids).await?;
        serving.retain(|fileserver| fileserver.intent == Intent::Serve);
        replicas.retain(|replica| serving.iter().any(|server| server.id == replica.fileserver));
        require_quorum(replicas.len(), replication_factor).map_err(CreateError::from)?;
        Ok(())
    }
}

impl<'a> ReplicaWriter<'a> {
    fn has_quorum(&self) -> bool {
        require_quorum(self.written.len(), self.request.identity.replication_factor).is_ok()
    }

    fn is_open(&self, id: FileserverId) -> bool {
        !self.failed.contains(&id) && !self.written.iter().any(|replica| replica.fileserver == id)
    }

    /// Returns the replicas of the source that may have the objects.
    fn sources(&self) -> Vec<&'a PushReplica> {
        let holders = self.fork.source.holders.iter();
        holders.filter(|holder| !self.bad_sources.contains(&holder.id)).collect()
    }

    fn needs_copy(&self, id: FileserverId) -> bool {
        !self.has_quorum() && self.is_open(id) && !self.sources().iter().any(|from| from.id == id)
    }

    async fn fork_locally(&mut self, chosen: &[FileserverId]) {
        let mut holders = self.sources();
        holders.retain(|holder| chosen.contains(&holder.id) && self.is_open(holder.id));
        let fork = self.fork;
        let request = self.request.clone();
        let control = CallControl {
            cancel: CancellationToken::new(),
            idle_timeout: IDLE_TIMEOUT,
            progress: watch::channel(None).0,
        };
        let mut pending = FuturesUnordered::new();
        for holder in holders {
            let agents = &fork.creator.agents;
            let call = agents.run(calls::Fork, &holder.endpoint, fork.id, &request, &control);
            pending.push(async move { (holder, call.await) });
        }

        let mut stragglers = StragglerWait::new(STRAGGLER_WAIT);
        while let Some((holder, result)) = stragglers.next(&mut pending, self.has_quorum()).await {
            match result {
                Ok(response) => {
                    let replica = ForkReplica {
                        fileserver: holder.id,
                        bytes: response.bytes,
                        shared: response.pack_stats.base,
                        base: response.base,
                    };
                    self.record(replica, response.checksum);
                }
                Err(error) => {
                    log_failure(&holder.endpoint, &error);
                    if is_source_fault(&error) {
                        self.bad_sources.insert(holder.id);
                    } else if !error.is_busy() {
                        // A busy one is asked again, because a copy elsewhere would add load.
                        self.failed.insert(holder.id);
                    }
                }
            }
        }
    }

    fn record(&mut self, replica: ForkReplica, checksum: Checksum) {
        if checksum == self.checksum {
            self.written.push(replica);
        } else {
            tracing::warn!(fileserver.id = %replica.fileserver, "a fork has the wrong checksum");
            self.failed.insert(replica.fileserver);
        }
    }

    /// Tries each replica of the source, since a failed transfer does not show which end failed.
    async fn copy_to(&mut self, id: FileserverId, to: &Endpoint) -> Result<(), ForkError> {
        let _memory = self.fork.coordinator.memory.reserve(&self.fork.client, COPY_MEMORY)?;
        let mut sources = self.sources();
        sources.sort_by_key(|source| self.failed.contains(&source.id));
        for source in sources {
            match self.copy(&source.endpoint, to).await {
                Ok((checksum, bytes)) => {
                    let replica = ForkReplica { fileserver: id, bytes, shared: None, base: None };
                    self.record(replica, checksum);
                    return Ok(());
                }
                Err(error) => log_failure(to, &error),
            }
        }
        self.failed.insert(id);
        Ok(())
    }

    /// Streams a fetch of the fork's refs into an import. Returns the checksum and the pack's size.
    async fn copy(
        &self,
        from: &Endpoint,
        to: &Endpoint,
    ) -> Result<(Checksum, ByteSize), CallError> {
        let agents = &self.fork.creator.agents;
        let format = self.request.identity.object_format;
        let wants: BTreeSet<_> = self.fork.refs.refs.values().filter_map(refs::object_id).collect();
        let wants: Vec<_> = wants.into_iter().collect();
        let bytes = if wants.is_empty() {
            ByteSize::ZERO
        } else {
            let fetch = fetch_request(format, &wants, &[]);
            let response =
                agents.fetch_for_repair(from, self.request.source, fetch, IDLE_TIMEOUT).await?;
            let pack = pack_stream(with_idle_timeout(response, IDLE_TIMEOUT));
            let pack = reqwest::Body::wrap_stream(pack);
            agents.import_pack(to, self.fork.id, format, pack, IDLE_TIMEOUT).await?.bytes
        };
        let request = ImportRequest {
            identity: self.request.identity.clone(),
            head: self.request.head.clone(),
            refs: self.request.refs.clone(),
        };
        Ok((agents.finish_import(to, &request).await?.checksum, bytes))
    }
}

fn is_source_fault(error: &CallError) -> bool {
    let CallError::Rejected(rejection) = error else { return false };
    matches!(
        rejection.code,
        RpcErrorCode::NotFound
            | RpcErrorCode::Corrupt
            | RpcErrorCode::SourceFailed
            | RpcErrorCode::SourceCorrupt
    )
}

fn log_failure(agent: &Endpoint, error: &CallError) {
    let error = error as &dyn std::error::Error;
    tracing::warn!(error, fileserver.name = agent.name, "cannot create a replica of a fork");
}
