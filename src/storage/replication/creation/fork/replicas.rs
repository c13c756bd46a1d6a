//! Gives the replicas of a fork their content.
//!
//! A fileserver that has the source or a twin forks that locally. Another gets a copy through this
//! process, but only if the quorum needs it, no replica has a base to share, or the family is
//! [spreading](super::spread). Otherwise a repair adds the replica later, and shares the base.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trued_db::serving::pushes::PushReplica;
use trued_db::storage::repositories::forking::ForkReplica;
use trued_model::fleet::Fileserver;
use trued_model::grant::Endpoint;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::wire::{
    ForkRequest, ForkResponse, ImportRequest, ImportResponse, ReplicaIdentity, RpcErrorCode, calls,
};
use trued_rpc::{CallControl, CallError};
use trued_runtime::body::with_idle_timeout;
use trued_runtime::memory::Reservation;
use trued_runtime::telemetry::with_causes;

use super::{ForkError, PendingFork, refs};
use crate::creation::CreateError;
use crate::creation::replicas::{NewReplicas, ReplicaContent};
use crate::fetch::{fetch_request, pack_stream};
use crate::stragglers::StragglerWait;

/// Time without a sign of life after which an agent is given up.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// The least time that the replicas beyond a quorum get.
const STRAGGLER_WAIT: Duration = Duration::from_secs(10);
/// Bytes of memory per byte of the encoded ref list, beyond one copy for each request.
const LISTING_OVERHEAD: usize = 5;
/// Bytes that the two connections of a copy buffer.
const COPY_MEMORY: usize = 2 << 20;

pub(super) struct ForkWriter<'a> {
    fork: &'a PendingFork<'a>,
    request: ForkRequest,
    /// The replicas that were forked locally.
    linked: BTreeMap<FileserverId, ForkResponse>,
    /// Fileservers whose replica of the source did not supply the objects.
    bad_sources: BTreeSet<FileserverId>,
    _memory: Reservation,
}

impl ReplicaContent for ForkWriter<'_> {
    type Error = ForkError;

    async fn write(
        &mut self,
        targets: &[&Fileserver],
        replicas: &mut NewReplicas,
    ) -> Result<(), ForkError> {
        self.fork_locally(targets, replicas).await;
        for target in targets {
            if !replicas.is_open(target.id) || self.local_source(target).is_some() {
                continue;
            }
            if !replicas.has_quorum() || self.linked.is_empty() {
                self.copy_to(target, replicas).await?;
            } else if self.fork.is_spread {
                // If this fails, a repair adds the replica.
                let copy = self.copy_to(target, replicas);
                let _ = tokio::time::timeout(STRAGGLER_WAIT, copy).await;
            }
        }
        Ok(())
    }

    fn is_repeatable(&self) -> bool {
        true
    }
}

impl<'a> ForkWriter<'a> {
    pub(super) fn new(
        fork: &'a PendingFork<'a>,
        identity: ReplicaIdentity,
    ) -> Result<Self, ForkError> {
        let listing = bytes::Bytes::from(refs::encode(&fork.refs));
        let base64_length = listing.len().div_ceil(3) * 4;
        let needed = base64_length * (LISTING_OVERHEAD + identity.replication_factor as usize);
        let memory = fork.coordinator.memory.reserve(&fork.client, needed)?;
        // A fork of one branch has another default branch than its source.
        let with_trunk =
            if fork.options.branch.is_some() { &fork.source.listing } else { &fork.refs };
        let request = ForkRequest {
            identity,
            source: fork.options.source,
            head: fork.refs.head.clone(),
            refs: listing,
            base: fork.details.base.clone(),
            fresh: refs::trunk(fork.options.source, with_trunk),
        };
        Ok(Self {
            fork,
            request,
            linked: BTreeMap::new(),
            bad_sources: BTreeSet::new(),
            _memory: memory,
        })
    }

    /// Returns at least a quorum of the replicas, with the bases that they link.
    pub(super) fn agreeing(&self, replicas: &NewReplicas) -> Result<Vec<ForkReplica>, CreateError> {
        let with_base = |(fileserver, bytes)| {
            let linked = self.linked.get(&fileserver);
            ForkReplica {
                fileserver,
                bytes,
                pack_stats: linked.map(|response| response.pack_stats),
                base: linked.and_then(|response| response.base.clone()),
            }
        };
        Ok(replicas.agreement()?.sizes.into_iter().map(with_base).collect())
    }

    /// Returns the replicas of the source that may have the objects.
    fn sources(&self) -> Vec<&'a PushReplica> {
        let holders = self.fork.source.holders.iter();
        holders.filter(|holder| !self.bad_sources.contains(&holder.id)).collect()
    }

    /// Returns the repository on a fileserver that may have the objects.
    fn local_source(&self, fileserver: &Fileserver) -> Option<RepositoryId> {
        if self.bad_sources.contains(&fileserver.id) {
            None
        } else if self.fork.source.holders.iter().any(|holder| holder.id == fileserver.id) {
            Some(self.request.source)
        } else {
            self.fork.siblings.twins.get(&fileserver.id).copied()
        }
    }

    async fn fork_locally(&mut self, targets: &[&Fileserver], replicas: &mut NewReplicas) {
        let fork = self.fork;
        let control = &CallControl {
            cancel: CancellationToken::new(),
            idle_timeout: IDLE_TIMEOUT,
            progress: watch::channel(None).0,
        };
        let mut pending = FuturesUnordered::new();
        for &target in targets {
            let Some(source) = self.local_source(target) else { continue };
            let request = ForkRequest { source, ..self.request.clone() };
            pending.push(async move {
                let agent = target.endpoint();
                let call = fork.creator.agents.run(calls::Fork, &agent, fork.id, &request, control);
                (target, call.await)
            });
        }

        let mut stragglers = StragglerWait::new(STRAGGLER_WAIT);
        while let Some((on, result)) = stragglers.next(&mut pending, replicas.has_quorum()).await {
            match result {
                Ok(response) => {
                    let ForkResponse { checksum, bytes, .. } = response;
                    replicas.record(on, self.verify(on, ImportResponse { checksum, bytes }));
                    self.linked.insert(on.id, response);
                }
                Err(error) if is_source_fault(&error) => {
                    log_failure(on, &error);
                    self.bad_sources.insert(on.id);
                }
                Err(error) => replicas.record(on, Err(error)),
            }
        }
    }

    fn verify(
        &self,
        on: &Fileserver,
        replica: ImportResponse,
    ) -> Result<ImportResponse, CallError> {
        if replica.checksum == self.fork.checksum {
            return Ok(replica);
        }
        let reason = "the fork has the wrong checksum".to_owned();
        Err(CallError::InvalidResponse { fileserver: on.name.clone(), reason })
    }

    /// Tries each replica of the source, since a failed transfer does not show which end failed.
    async fn copy_to(&self, to: &Fileserver, replicas: &mut NewReplicas) -> Result<(), ForkError> {
        let _memory = self.fork.coordinator.memory.reserve(&self.fork.client, COPY_MEMORY)?;
        let mut sources = self.sources();
        sources.sort_by_key(|source| replicas.failed.contains(&source.id));
        for source in sources {
            match self.copy(&source.endpoint, &to.endpoint()).await {
                Ok(replica) => {
                    replicas.record(to, self.verify(to, replica));
                    return Ok(());
                }
                Err(error) => log_failure(to, &error),
            }
        }
        replicas.failed.insert(to.id);
        Ok(())
    }

    /// Streams a fetch of the fork's refs into an import.
    async fn copy(&self, from: &Endpoint, to: &Endpoint) -> Result<ImportResponse, CallError> {
        let agents = &self.fork.creator.agents;
        let format = self.request.identity.object_format;
        let wants: BTreeSet<_> = self.fork.refs.refs.values().filter_map(refs::object_id).collect();
        let wants: Vec<_> = wants.into_iter().collect();
        if !wants.is_empty() {
            let fetch = fetch_request(format, &wants, &[]);
            let response =
                agents.fetch_for_repair(from, self.request.source, fetch, IDLE_TIMEOUT).await?;
            let pack = pack_stream(with_idle_timeout(response, IDLE_TIMEOUT));
            agents.import_pack(to, self.fork.id, format.into(), pack, IDLE_TIMEOUT).await?;
        }
        let import = ImportRequest {
            identity: self.request.identity.clone(),
            head: self.request.head.clone(),
            refs: self.request.refs.clone(),
        };
        agents.finish_import(to, &import).await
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

fn log_failure(on: &Fileserver, error: &CallError) {
    tracing::warn!(
        error = with_causes(error),
        fileserver.name = on.name,
        "cannot create a replica of a fork"
    );
}
