//! Background read tests, for failures that either the request or the replica may have caused.
//!
//! A read test packs the whole replica with no client input and discards the output. A replica that
//! fails it is flagged for verification. A replica that passes gets no finding and occupies no
//! repair slot.

use super::EXIT_TIMEOUT;
use crate::storage;
use crate::store::ReplicaStore;
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_model::id::RepositoryId;
use trued_runtime::shutdown::Shutdown;

/// Maximum number of queued replicas. Others wait for their next failure or scrub.
const MAX_QUEUED: usize = 1_000;
const TIMEOUT: Duration = Duration::from_mins(30);
/// Idle time after a test that found no fault, as a multiple of its duration. Limits the load that
/// clients can cause.
const IDLE_FACTOR: u32 = 4;
/// The least that a failed read costs. After a test that found no fault, a replica's failed reads
/// must add up to the duration of that test before they cause another.
const FAILED_READ_COST: Duration = Duration::from_millis(10);
/// Time after which one failed read causes a test again.
const DEBT_TTL: Duration = Duration::from_hours(1);
/// The first command walks the history. The second inflates every reachable object, because git
/// does not check the bytes that it reuses from a pack. Neither depends on a particular pack, so a
/// repack need not wait for them.
const COMMANDS: [&str; 2] = [
    "rev-list --all --objects --quiet",
    "-c pack.allowPackReuse=false pack-objects --all --stdout --quiet --window=0 \
     --no-reuse-object --compression=0",
];

/// The queue of read tests. Tests run one at a time.
#[derive(Debug, Default)]
pub(crate) struct ReadTests {
    queued: Mutex<HashSet<RepositoryId>>,
    running: tokio::sync::Mutex<()>,
    debts: Mutex<HashMap<RepositoryId, Debt>>,
}

/// The part of a needless test that failed reads have not yet paid for.
#[derive(Debug)]
struct Debt {
    remaining: Duration,
    since: Instant,
}

impl Debt {
    fn is_open(&self) -> bool {
        !self.remaining.is_zero() && self.since.elapsed() < DEBT_TTL
    }
}

impl ReadTests {
    /// Queues a test unless the replica is in debt or already queued, or the queue is full.
    pub(crate) fn schedule(
        self: &Arc<Self>,
        store: &Arc<ReplicaStore>,
        tasks: &Shutdown,
        id: RepositoryId,
    ) {
        if let Some(debt) = self.debts.lock().get_mut(&id) {
            debt.remaining = debt.remaining.saturating_sub(FAILED_READ_COST);
            if debt.is_open() {
                return;
            }
        }
        let mut queued = self.queued.lock();
        if queued.len() >= MAX_QUEUED || !queued.insert(id) {
            return;
        }
        let tests = Arc::clone(self);
        let store = Arc::clone(store);
        let cancel = tasks.token();
        tasks.spawn_once(async move {
            cancel.run_until_cancelled(tests.run(&store, id, &cancel)).await;
        });
    }

    async fn run(&self, store: &ReplicaStore, id: RepositoryId, cancel: &CancellationToken) {
        let _running = self.running.lock().await;
        let started = Instant::now();
        let result = tokio::time::timeout(TIMEOUT, find_fault(store, id, cancel)).await;
        self.queued.lock().remove(&id);
        match result {
            Ok(Ok(Some(reason))) => {
                tracing::warn!(repository.id = id.0, reason, "read test failed; replica flagged");
                // This flags the other forks too, if the fault is in their base.
                storage::has_corrupt_shared_file(store, id).await;
                store.inventory.flag(id);
                return;
            }
            Ok(Ok(None)) => tracing::debug!(repository.id = id.0, "read test passed"),
            Ok(Err(error)) => {
                tracing::warn!(repository.id = id.0, %error, "read test could not run");
            }
            Err(_) => tracing::warn!(repository.id = id.0, "read test timed out"),
        }
        self.record_debt(id, started.elapsed());
        tokio::time::sleep(started.elapsed() * IDLE_FACTOR).await;
    }

    fn record_debt(&self, id: RepositoryId, remaining: Duration) {
        let mut debts = self.debts.lock();
        debts.retain(|_, debt| debt.is_open());
        if debts.len() < MAX_QUEUED {
            debts.insert(id, Debt { remaining, since: Instant::now() });
        }
    }
}

/// Returns git's error message if git cannot read the replica.
async fn find_fault(
    store: &ReplicaStore,
    id: RepositoryId,
    cancel: &CancellationToken,
) -> anyhow::Result<Option<String>> {
    let path = storage::directory(store, id).await?;
    for command in COMMANDS {
        let mut git =
            store.git.command(Some(&path), command.split(' ').map(Into::into).collect()).spawn()?;
        // `pack-objects` reads revisions until its input is closed.
        git.stdin = None;
        if let Some(mut stdout) = git.stdout.take() {
            tokio::io::copy(&mut stdout, &mut tokio::io::sink()).await?;
        }

        let exit = git.finish(EXIT_TIMEOUT, cancel).await?;
        if !exit.ok() {
            anyhow::ensure!(
                !exit.ran_out_of_resources(),
                "git ran out of resources: {}",
                exit.error_message()
            );
            return Ok(Some(exit.error_message()));
        }
    }
    Ok(None)
}
