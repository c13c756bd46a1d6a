//! The agent's status report. It is built from background samples, so that a failing disk shows up
//! in the response instead of delaying it.
//!
//! Disk space, load and the root are sampled every two seconds. Every ten seconds, a self-test
//! writes and syncs a file and runs git in a scratch repository. Its result tells a full disk from
//! a failing one.

use super::durable::{self, Durability};
use super::fencing::RecordedEpochs;
use super::layout::RootLayout;
use super::root::{self, RootOwner};
use super::space::SpaceTotals;
use super::storage::identity;
use super::store::ReplicaStore;
use parking_lot::Mutex;
use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use trued_git::io_error::write_error_code;
use trued_git::load_average;
use trued_model::fleet::DiskState;
use trued_model::id::RepositoryId;
use trued_model::traffic::TrafficStatus;
use trued_model::wire::{AgentStatus, RpcErrorCode};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
const SELF_TEST_INTERVAL: Duration = Duration::from_secs(10);
/// A disk that takes longer than this for one sample is reported as unresponsive.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of the self-test. A failure stops pushes to this fileserver, so it must allow for
/// several syncs on a disk that is merely busy.
const SELF_TEST_TIMEOUT: Duration = Duration::from_mins(2);

/// Samples the fileserver's health in the background.
#[derive(Debug)]
pub(super) struct StatusMonitor {
    pub(super) start_id: String,
    owner: RootOwner,
    latest: Mutex<HealthSample>,
}

/// The latest results of sampling and of the self-test.
#[derive(Debug, Clone, Default)]
struct HealthSample {
    totals: Option<SpaceTotals>,
    load: i64,
    highest_repository: RepositoryId,
    root_error: Option<String>,
    self_test: Option<SelfTestFailure>,
}

/// Why the self-test did not pass.
#[derive(Debug, Clone, PartialEq, Eq)]
enum SelfTestFailure {
    /// A write found no space. The agent is still healthy, because reads work.
    DiskFull,
    /// The disk rejected a write for another reason.
    DiskFailing(String),
    /// A failure that may pass or that is not the disk's, such as a timeout or a broken git.
    Other(String),
}

impl SelfTestFailure {
    fn message(&self) -> Option<String> {
        match self {
            Self::DiskFull => None,
            Self::DiskFailing(message) | Self::Other(message) => Some(message.clone()),
        }
    }
}

impl StatusMonitor {
    pub(super) fn new(owner: RootOwner) -> Arc<Self> {
        Arc::new(Self { start_id: root::random_id(), owner, latest: Mutex::default() })
    }

    /// Builds the status response without disk I/O.
    pub(super) fn status(
        &self,
        store: &ReplicaStore,
        (components_digest, components_version): (String, u64),
        long_reads: i64,
        highest: RecordedEpochs,
        saturation: Option<String>,
        (traffic, quotas_digest): (TrafficStatus, String),
    ) -> AgentStatus {
        let latest = self.latest.lock().clone();
        let totals = latest.totals.unwrap_or(SpaceTotals {
            capacity: 0,
            used: 0,
            free: 0,
            reserved: 0,
            whole_disk: false,
            state: DiskState::Ok,
        });
        let disk_state = match latest.self_test {
            Some(SelfTestFailure::DiskFailing(_)) => DiskState::Failing,
            // A quota or a lack of space for metadata does not show in the totals.
            Some(SelfTestFailure::DiskFull) => DiskState::Full,
            Some(SelfTestFailure::Other(_)) | None => totals.state,
        };
        let (inventory_generation, inventory_complete) = store.inventory.progress();
        AgentStatus {
            fileserver: store.fileserver.clone(),
            start_id: self.start_id.clone(),
            root_id: self.owner.root_id.clone(),
            root: store.layout.root().display().to_string(),
            capacity: totals.capacity,
            whole_disk: totals.whole_disk,
            // The controller assumes that a report includes every removal before it. A sampled
            // value would make a disk that was just relieved look overfull again.
            disk_used: if totals.whole_disk { totals.used } else { store.inventory.used() },
            disk_free: if disk_state == DiskState::Full { 0 } else { totals.free },
            disk_state,
            load: latest.load,
            processes: store.git.running(),
            long_reads,
            agent_version: env!("CARGO_PKG_VERSION").to_owned(),
            git_version: store.git.version().to_owned(),
            inventory_generation,
            inventory_complete,
            components_digest,
            components_version,
            quotas_digest,
            public_key: store.peers.identity().public_key(),
            locks_removed: store.inventory.locks_removed(),
            bytes_per_second: store.bandwidth.bytes_per_second(),
            highest_repair_epoch: highest.repair,
            highest_push_epoch: highest.push,
            highest_repository: latest.highest_repository,
            saturation,
            traffic,
            self_test_error: latest
                .root_error
                .or_else(|| latest.self_test?.message())
                .or_else(|| store.inventory.scan_error()),
        }
    }

    /// Takes one sample. Called before the first response and then every two seconds.
    pub(super) async fn sample(&self, store: &Arc<ReplicaStore>) {
        let (task_store, owner) = (Arc::clone(store), self.owner.clone());
        let task = tokio::task::spawn_blocking(move || {
            let root = check_root(&task_store.layout, &owner);
            let highest = identity::highest_id(&task_store.layout).unwrap_or_default();
            (root, task_store.space.totals(), load_average(), highest)
        });
        let result = tokio::time::timeout(SAMPLE_TIMEOUT, task).await;
        let mut latest = self.latest.lock();
        match result {
            Ok(Ok((root, totals, load, highest))) => {
                latest.highest_repository = highest;
                latest.load = load;
                let describe = |error: &io::Error| format!("cannot query free disk space: {error}");
                latest.root_error = root.or_else(|| totals.as_ref().err().map(describe));
                latest.totals = totals.ok().or(latest.totals);
            }
            Ok(Err(_)) | Err(_) => {
                latest.root_error = Some(format!(
                    "the root directory did not respond within {} s",
                    SAMPLE_TIMEOUT.as_secs()
                ));
            }
        }
    }

    /// Samples periodically until cancelled.
    pub(super) async fn run_sampling(
        self: Arc<Self>,
        store: Arc<ReplicaStore>,
        cancel: CancellationToken,
    ) {
        repeat(SAMPLE_INTERVAL, &cancel, || self.sample(&store)).await;
    }

    /// Runs the self-test periodically until cancelled.
    pub(super) async fn run_self_tests(
        self: Arc<Self>,
        store: Arc<ReplicaStore>,
        cancel: CancellationToken,
    ) {
        repeat(SELF_TEST_INTERVAL, &cancel, async || {
            let tested = tokio::time::timeout(SELF_TEST_TIMEOUT, self_test(&store, &cancel)).await;
            let result = tested.unwrap_or_else(|_| {
                let seconds = SELF_TEST_TIMEOUT.as_secs();
                Err(SelfTestFailure::Other(format!("the self-test timed out after {seconds} s")))
            });
            let failure = result.err();
            if failure != self.latest.lock().self_test
                && let Some(failure) = failure.as_ref().and_then(SelfTestFailure::message)
            {
                tracing::warn!(failure, "self-test failed");
            }
            self.latest.lock().self_test = failure;
        })
        .await;
    }
}

async fn repeat<F: Future<Output = ()>>(
    pause: Duration,
    cancel: &CancellationToken,
    mut action: impl FnMut() -> F,
) {
    loop {
        tokio::select! {
            () = cancel.cancelled() => return,
            () = action() => {}
        }
        tokio::select! {
            () = cancel.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// Returns an error message if the root is unreadable or no longer belongs to this agent.
fn check_root(layout: &RootLayout, expected: &RootOwner) -> Option<String> {
    match root::owner(layout) {
        Ok(Some(owner)) if owner == *expected => None,
        Ok(Some(_)) => Some(
            "fleet.json changed: this agent's root directory was replaced with another's"
                .to_owned(),
        ),
        Ok(None) => Some("the root directory is gone: fleet.json is missing".to_owned()),
        Err(error) => Some(format!("cannot read the root directory: {error}")),
    }
}

/// Restores the ballast and tests the disk. A power failure can leave the scratch files in any
/// state, so a failure counts only if it recurs without them.
async fn self_test(
    store: &Arc<ReplicaStore>,
    cancel: &CancellationToken,
) -> Result<(), SelfTestFailure> {
    let space = Arc::clone(&store.space);
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || space.restore_ballast()).await {
        tracing::debug!(%error, "cannot allocate the ballast");
    }
    match write_and_run_git(store, cancel).await {
        Err(SelfTestFailure::DiskFailing(_) | SelfTestFailure::Other(_)) => {}
        result => return result,
    }
    let directory = store.layout.self_test();
    if tokio::fs::remove_dir_all(&directory).await.is_err() {
        // If this fails too, the second test reports why.
        let _ = tokio::fs::remove_file(&directory).await;
    }
    write_and_run_git(store, cancel).await
}

async fn write_and_run_git(
    store: &Arc<ReplicaStore>,
    cancel: &CancellationToken,
) -> Result<(), SelfTestFailure> {
    let directory = store.layout.self_test();
    let (file, timestamp) = (directory.join("written"), trued_runtime::clock::now().to_string());
    let data_directories = [store.layout.repositories(), store.layout.staging()];
    let written = tokio::task::spawn_blocking(move || {
        durable::write(&file, timestamp.as_bytes(), Durability::Durable)
            .map_err(|error| write_failure("write and sync in the root directory", &error))?;
        data_directories.iter().try_for_each(|directory| check_writable(directory))
    });
    written.await.map_err(|error| SelfTestFailure::Other(error.to_string()))??;
    let repository = directory.join("scratch.git");
    if !repository.join("HEAD").exists() {
        let mut arguments: Vec<OsString> =
            ["init", "--bare", "--quiet", "--template=", "--"].map(Into::into).into();
        arguments.push(std::path::absolute(&repository).unwrap_or(repository.clone()).into());
        run_test_command(store.git.command(None, arguments), b"", cancel).await?;
    }
    let arguments = ["hash-object", "-w", "--stdin"].map(Into::into).into();
    run_test_command(store.git.command(Some(&repository), arguments), b"self-test\n", cancel).await
}

/// Finds a wrong owner or a read-only mount below the root, without changing the directory.
fn check_writable(directory: &Path) -> Result<(), SelfTestFailure> {
    match rustix::fs::access(directory, rustix::fs::Access::WRITE_OK) {
        // The directory is created on demand.
        Ok(()) | Err(rustix::io::Errno::NOENT) => Ok(()),
        Err(error) => {
            Err(write_failure(&format!("write in {}", directory.display()), &error.into()))
        }
    }
}

fn write_failure(action: &str, error: &io::Error) -> SelfTestFailure {
    let message = format!("cannot {action}: {error}");
    match write_error_code(error) {
        RpcErrorCode::DiskFull => SelfTestFailure::DiskFull,
        RpcErrorCode::Busy => SelfTestFailure::Other(message),
        _ => SelfTestFailure::DiskFailing(message),
    }
}

async fn run_test_command(
    command: trued_git::GitCommand,
    input: &[u8],
    cancel: &CancellationToken,
) -> Result<(), SelfTestFailure> {
    let reason = match command.run(input, 4096, SELF_TEST_TIMEOUT, cancel).await {
        Ok(output) if output.ok() => return Ok(()),
        Ok(output) if output.hit_disk_full() => return Err(SelfTestFailure::DiskFull),
        Ok(output) => output.error_message(),
        Err(trued_git::GitError::Cancelled) => return Ok(()),
        Err(error) => error.to_string(),
    };
    Err(SelfTestFailure::Other(format!("git failed in the scratch repository: {reason}")))
}

#[cfg(test)]
mod tests {
    use super::super::testing::credentials;
    use super::*;

    fn store(root: &Path) -> Arc<ReplicaStore> {
        let git = trued_git::Git::find(root).unwrap();
        let credentials = credentials("fleet", "alpha");
        Arc::new(ReplicaStore::new(RootLayout::new(root), git, &credentials, None).unwrap())
    }

    #[tokio::test]
    async fn self_test_recovers_from_any_state_of_its_scratch_files() {
        let root = tempfile::tempdir().unwrap();
        let store = store(root.path());
        let cancel = CancellationToken::new();
        for name in ["scratch.git/HEAD", "scratch.git/config", "scratch.git/objects", ""] {
            assert_eq!(self_test(&store, &cancel).await, Ok(()));
            let path: std::path::PathBuf = store.layout.self_test().join(name).iter().collect();
            let _ = std::fs::remove_dir_all(&path);
            std::fs::write(path, [0; 20]).unwrap();
            assert_eq!(self_test(&store, &cancel).await, Ok(()), "{name}");
        }
    }

    #[tokio::test]
    async fn self_test_reports_a_full_disk() {
        let root = tempfile::tempdir().unwrap();
        let store = store(root.path());
        std::fs::create_dir(store.layout.self_test()).unwrap();
        crate::testing::fill_disk_for(&store.layout.self_test().join("written"));
        let result = self_test(&store, &CancellationToken::new()).await;
        assert_eq!(result, Err(SelfTestFailure::DiskFull));
    }

    #[tokio::test]
    async fn self_test_reports_an_unusable_directory_below_the_root() {
        let root = tempfile::tempdir().unwrap();
        let store = store(root.path());
        // Unlike a mode, a loop of links also stops root.
        std::os::unix::fs::symlink("repositories", store.layout.repositories()).unwrap();
        let result = self_test(&store, &CancellationToken::new()).await;
        let Err(SelfTestFailure::DiskFailing(message)) = result else { panic!("{result:?}") };
        assert!(message.contains("repositories"), "{message}");
    }

    #[test]
    fn reports_missing_or_replaced_root() {
        let directory = tempfile::tempdir().unwrap();
        let layout = RootLayout::new(directory.path());
        let owner = root::acquire(&layout, &credentials("fleet", "alpha")).unwrap().owner;
        assert_eq!(check_root(&layout, &owner), None);
        let other = RootOwner { root_id: "another".into(), ..owner.clone() };
        assert!(check_root(&layout, &other).unwrap().contains("another's"));
        std::fs::remove_file(layout.fleet_file()).unwrap();
        assert!(check_root(&layout, &owner).unwrap().contains("gone"));
    }
}
