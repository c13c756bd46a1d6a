//! Signs the records of repositories and delivers them to their replicas.
//!
//! Routers cannot sign, and transfers must stay cheap, so new replicas also get their records from
//! here, many in one call. Agents keep the newest record, so no lease is needed.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use tokio_util::sync::CancellationToken;
use trued_db::Database;
use trued_db::storage::records::{self, outbox};
use trued_db::topology::fileservers;
use trued_model::fleet::Fileserver;
use trued_model::id::RepositoryId;
use trued_model::record::{RepositoryRecord, SignedRecord};
use trued_model::wire::{calls, scope};
use trued_rpc::AgentClient;
use trued_runtime::periodic::Ticker;
use trued_runtime::recovery_key::{Purpose, RecoveryKeys, SignError};

use crate::ControllerContext;

/// Short, because a repository whose record has reached no disk needs an admin after a rebuild.
const INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long an API request or a stopping controller waits for a delivery.
const MAX_WAIT: Duration = Duration::from_secs(2);
const CONCURRENT_FILESERVERS: usize = 8;
const ALL: RangeInclusive<RepositoryId> = RepositoryId(0)..=RepositoryId(i64::MAX);

type DeliveryError = Box<dyn std::error::Error + Send + Sync>;

/// Delivers due records until stopped, and then once more.
pub(crate) async fn run(
    shared: Arc<ControllerContext>,
    agents: AgentClient,
    stop: CancellationToken,
) {
    let sender =
        RecordSender { db: &shared.database, agents: &agents, keys: &shared.recovery_keys };
    let mut ticker = Ticker::delayed(&stop);
    let mut interval = INTERVAL;
    while ticker.tick(shared.rng.jitter(interval)).await {
        interval = INTERVAL;
        if let Some(Err(error)) = stop.run_until_cancelled(sender.run_round()).await {
            let error: &(dyn std::error::Error + 'static) = &*error;
            tracing::warn!(error, "cannot deliver repository records; retrying");
            interval = RETRY_INTERVAL;
        }
    }
    sender.deliver_now(ALL).await;
}

#[derive(Clone, Copy)]
pub struct RecordSender<'a> {
    pub db: &'a Database,
    pub agents: &'a AgentClient,
    pub keys: &'a RecoveryKeys,
}

impl RecordSender<'_> {
    /// Briefly tries to deliver the due records of `ids`. The loop retries and logs what fails.
    pub async fn deliver_now(self, ids: RangeInclusive<RepositoryId>) {
        let _ = tokio::time::timeout(MAX_WAIT, self.deliver(ids)).await;
    }

    async fn run_round(self) -> Result<(), DeliveryError> {
        // A health code reports a missing key.
        if self.keys.signing_key().is_err() {
            return Ok(());
        }
        outbox::continue_resigning(self.db).await?;
        self.deliver(ALL).await
    }

    /// Tries every fileserver, and returns the first failure.
    async fn deliver(self, ids: RangeInclusive<RepositoryId>) -> Result<(), DeliveryError> {
        let destinations = outbox::destinations(self.db, &ids).await?;
        if destinations.is_empty() {
            return Ok(());
        }
        let mut deliveries = Vec::new();
        for fileserver in fileservers::by_ids(self.db, &destinations).await? {
            deliveries.push(self.deliver_to(fileserver, ids.clone()));
        }
        let results = futures::stream::iter(deliveries).buffer_unordered(CONCURRENT_FILESERVERS);
        results.collect::<Vec<_>>().await.into_iter().collect()
    }

    async fn deliver_to(
        self,
        fileserver: Fileserver,
        mut ids: RangeInclusive<RepositoryId>,
    ) -> Result<(), DeliveryError> {
        let agent = fileserver.endpoint();
        let mut failures = 0;
        loop {
            let mut due = outbox::due(self.db, fileserver.id, &ids).await?;
            let batch: Vec<_> = due.iter().map(|due| due.repository_id).collect();
            let Some(last) = batch.last() else { break };
            ids = RepositoryId(last.0 + 1)..=*ids.end();

            let signed = self.sign(&records::load(self.db, &batch).await?)?;
            let failed =
                self.agents.call(calls::PutRecords, &agent, scope::Fileserver, &signed).await?;
            failures += failed.len();
            due.retain(|due| !failed.contains(&due.repository_id));
            outbox::acknowledge(self.db, fileserver.id, &due).await?;
            if due.is_empty() || batch.len() < usize::from(outbox::BATCH_SIZE) {
                break;
            }
        }
        if failures > 0 {
            return Err(format!("{} failed to store {failures} of them", agent.name).into());
        }
        Ok(())
    }

    fn sign(self, records: &[RepositoryRecord]) -> Result<Vec<SignedRecord>, SignError> {
        let sign = |record: &RepositoryRecord| {
            let identity =
                RepositoryRecord::signed_identity(self.agents.fleet(), record.repository);
            let text = self.keys.sign(Purpose::RepositoryRecord, &identity, record)?;
            Ok(SignedRecord { repository: record.repository, version: record.version, text })
        };
        records.iter().map(sign).collect()
    }
}
