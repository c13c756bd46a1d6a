//! Signs the records of repositories and delivers them to their replicas.
//!
//! Routers cannot sign, and transfers must stay cheap, so new replicas also get their records from
//! here, many in one call. An agent keeps a record that the new one does not derive from. So no
//! lease is needed, and a database that has lost a change cannot overwrite it.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_db::Database;
use trued_db::storage::records::{self, outbox};
use trued_db::topology::fileservers;
use trued_model::fleet::Fileserver;
use trued_model::grant::Endpoint;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::record::{PutRecordsResponse, RecordLineage, RepositoryRecord, SignedRecord};
use trued_model::wire::{calls, scope};
use trued_rpc::AgentClient;
use trued_runtime::periodic::Ticker;
use trued_runtime::recovery_key::{Opened, Purpose, RecoveryKeys, SignError, Unauthentic};

use crate::ControllerContext;

/// Short, because a repository whose record has reached no disk needs an admin after a rebuild.
const INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between checks for a rotated key, which is as often as components reload theirs.
const ROTATION_INTERVAL: Duration = Duration::from_secs(5);
/// How long an API request or a stopping controller waits for a delivery.
const MAX_WAIT: Duration = Duration::from_secs(2);
/// Shorter than the report of an unknown key lasts, which each delivery renews.
const KEPT_INTERVAL: Duration = Duration::from_secs(30);
const MAX_KEPT: usize = 10_000;
const CONCURRENT_FILESERVERS: usize = 8;
const ALL: RangeInclusive<RepositoryId> = RepositoryId(0)..=RepositoryId(i64::MAX);

type DeliveryError = Box<dyn std::error::Error + Send + Sync>;

/// Replicas that have kept a record under an unknown key. Theirs stay due, but are rarely sent.
#[derive(Default)]
struct KeptRecords(Mutex<BTreeSet<(FileserverId, RepositoryId)>>);

impl KeptRecords {
    fn contains(&self, fileserver: FileserverId, id: RepositoryId) -> bool {
        self.0.lock().contains(&(fileserver, id))
    }

    /// Returns `false` if there is no room.
    fn insert(&self, fileserver: FileserverId, id: RepositoryId) -> bool {
        let mut replicas = self.0.lock();
        replicas.len() < MAX_KEPT && replicas.insert((fileserver, id))
    }
}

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
    let mut resign_at = Instant::now();
    let mut kept = KeptRecords::default();
    let mut kept_since = Instant::now();
    while ticker.tick(shared.rng.jitter(interval)).await {
        interval = INTERVAL;
        if kept_since.elapsed() >= KEPT_INTERVAL {
            kept = KeptRecords::default();
            kept_since = Instant::now();
        }
        let round = sender.run_round(&mut resign_at, &kept);
        if let Some(Err(error)) = stop.run_until_cancelled(round).await {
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
        let _ = tokio::time::timeout(MAX_WAIT, self.deliver(ids, &KeptRecords::default())).await;
    }

    async fn run_round(
        self,
        resign_at: &mut Instant,
        skipped: &KeptRecords,
    ) -> Result<(), DeliveryError> {
        // A health code reports a missing key.
        if self.keys.signing_key().is_err() {
            return Ok(());
        }
        if *resign_at <= Instant::now() && !outbox::continue_resigning(self.db).await? {
            *resign_at = Instant::now() + ROTATION_INTERVAL;
        }
        self.deliver(ALL, skipped).await
    }

    /// Tries every fileserver, and returns the first failure.
    async fn deliver(
        self,
        ids: RangeInclusive<RepositoryId>,
        skipped: &KeptRecords,
    ) -> Result<(), DeliveryError> {
        let destinations = outbox::destinations(self.db, &ids).await?;
        if destinations.is_empty() {
            return Ok(());
        }
        let mut deliveries = Vec::new();
        for fileserver in fileservers::by_ids(self.db, &destinations).await? {
            deliveries.push(self.deliver_to(fileserver, ids.clone(), skipped));
        }
        let results = futures::stream::iter(deliveries).buffer_unordered(CONCURRENT_FILESERVERS);
        results.collect::<Vec<_>>().await.into_iter().collect()
    }

    async fn deliver_to(
        self,
        fileserver: Fileserver,
        mut ids: RangeInclusive<RepositoryId>,
        skipped: &KeptRecords,
    ) -> Result<(), DeliveryError> {
        let agent = fileserver.endpoint();
        let mut failures = 0;
        loop {
            let mut due = outbox::due(self.db, fileserver.id, &ids).await?;
            let Some(last) = due.last() else { break };
            ids = RepositoryId(last.repository_id.0 + 1)..=*ids.end();
            let is_last_batch = due.len() < usize::from(outbox::BATCH_SIZE);
            due.retain(|due| !skipped.contains(fileserver.id, due.repository_id));
            if due.is_empty() {
                continue;
            }

            let batch: Vec<_> = due.iter().map(|due| due.repository_id).collect();
            let signed = self.sign(&records::load(self.db, &batch).await?)?;
            let PutRecordsResponse { failed, kept } = self.put(&agent, signed).await?;
            failures += failed.len();
            for id in kept.keys() {
                if !skipped.insert(fileserver.id, *id) {
                    failures += 1;
                }
            }
            due.retain(|due| {
                !failed.contains(&due.repository_id) && !kept.contains_key(&due.repository_id)
            });
            outbox::acknowledge(self.db, fileserver.id, &due).await?;
            if failed.len() == batch.len() || is_last_batch {
                break;
            }
        }
        if failures > 0 {
            return Err(format!("{} failed to store {failures} of them", agent.name).into());
        }
        Ok(())
    }

    /// Sends records, and overwrites forged copies. Returns those that stay due.
    async fn put(
        self,
        agent: &Endpoint,
        signed: Vec<SignedRecord>,
    ) -> Result<PutRecordsResponse, DeliveryError> {
        let scope = scope::Fileserver;
        let mut response = self.agents.call(calls::PutRecords, agent, scope, &signed).await?;
        let mut forced = Vec::new();
        for record in signed {
            let id = record.repository;
            let Some(text) = response.kept.remove(&id) else { continue };
            match self.check_copy(id, &text).await? {
                Ok(()) => {}
                Err(Unauthentic::UnknownKey(_)) => {
                    self.keys.report_unverifiable(format!("{id}.record on {}", agent.name));
                    response.kept.insert(id, text);
                }
                Err(Unauthentic::Forged | Unauthentic::Unsigned) => {
                    let replaces = RecordLineage::parse(&text).map(|stored| stored.version);
                    forced.push(SignedRecord { replaces, ..record });
                }
            }
        }
        if !forced.is_empty() {
            let second = self.agents.call(calls::PutRecords, agent, scope, &forced).await?;
            response.failed.extend(second.failed);
            response.failed.extend(second.kept.into_keys());
        }
        Ok(response)
    }

    /// Makes the repository read-only if the database lacks this stored record. Only an authentic
    /// one counts, so no agent can invent one.
    pub(crate) async fn check_copy(
        self,
        id: RepositoryId,
        text: &str,
    ) -> trued_db::Result<Result<(), Unauthentic>> {
        let identity = RepositoryRecord::signed_identity(self.agents.fleet(), id);
        let opened = self.keys.open(Purpose::RepositoryRecord, &identity, text.as_bytes());
        match opened.map_or(Err(Unauthentic::Forged), Opened::<RecordLineage>::authentic) {
            Ok(stored) => records::mark_unrecorded(self.db, id, stored.version).await.map(Ok),
            Err(reason) => Ok(Err(reason)),
        }
    }

    fn sign(self, records: &[RepositoryRecord]) -> Result<Vec<SignedRecord>, SignError> {
        let sign = |record: &RepositoryRecord| {
            let identity =
                RepositoryRecord::signed_identity(self.agents.fleet(), record.repository);
            let text = self.keys.sign(Purpose::RepositoryRecord, &identity, record)?;
            Ok(SignedRecord { repository: record.repository, text, replaces: None })
        };
        records.iter().map(sign).collect()
    }
}
