//! The fileserver daemon. It owns a root directory of replicas and serves signed RPCs about them.
//!
//! The agent knows nothing about SQL, goals or repairs. It performs one safe, grant-authorized
//! action at a time and reports the result.

mod disk;
mod errors;
pub mod metrics;
mod push;
mod read;
mod repair;
mod replica;
mod server;
mod settings;
#[cfg(test)]
mod testing;
mod traffic;

pub use disk::layout;
pub use disk::root::lock_exclusive;
pub use errors::AgentError;
pub use replica::inventory::fingerprint::metadata_digest;
pub use replica::pack_checker::{PackCheckerMode, run_pack_checker_if_requested};
pub use settings::{AdmissionSettings, AgentSettings, FetchCacheSettings, OperationLogSettings};

use disk::layout::RootLayout;
use disk::root;
use push::life_cycle::PushServer;
use push::sessions::PushSessions;
use read::upload_pack::ReadServer;
use repair::merging::PackMerger;
use repair::paused_git;
use replica::fencing::EpochRegistry;
use replica::inventory::scan::InventoryScanner;
use replica::pack_checker::PackChecker;
use replica::staging_gc;
use replica::store::ReplicaStore;
use server::auth::Authorizer;
use server::readiness::Readiness;
use server::state::AgentState;
use server::status::StatusMonitor;
use server::trusted_keys::TrustedKeys;
use server::{description, revocations};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use traffic::admission::{Admission, MAX_WAITERS, Machine};
use traffic::bandwidth::BandwidthLimiter;
use traffic::operation_log::OperationLog;
use traffic::pace;
use trued_git::Git;
use trued_model::ByteSize;
use trued_model::grant::{Credentials, Role};
use trued_model::wire::AgentStatus;
use trued_runtime::fair_share::FairSemaphore;
use trued_runtime::listener::Transport;
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::metrics::{MetricSet as _, Registry};

/// Time allowed for running work to stop at shutdown. Git gets SIGTERM, then SIGKILL two seconds
/// later.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(8);

/// Maximum number of responses to clients in progress, unless more git processes are allowed.
const MAX_RESPONSES: usize = 2_048;

/// Maximum concurrent transfers, imports and verifications. Further requests wait ten seconds and
/// are then rejected as busy. Background work has the same limit apart. So do new replicas, which
/// wait as long as it takes.
const MAX_TRANSFERS: usize = 32;

/// Maximum concurrent checksum and ref listing requests, queued in the same way. Pushes and repairs
/// each have this limit.
const MAX_CHECKS: usize = 16;

/// The address or socket on which the agent listens.
#[derive(Debug)]
pub enum Listen {
    /// Binds this address. Port 0 selects a free port.
    At(SocketAddr),
    /// Uses a socket that is already bound and listening.
    Bound(std::net::TcpListener),
}

/// Lets the process that runs an agent probe and drain it. Clones refer to the same agent.
#[derive(Debug, Clone, Default)]
pub struct AgentHandle(Arc<OnceLock<Weak<AgentState>>>);

impl AgentHandle {
    /// Returns the status without disk I/O, or `None` unless the agent is serving.
    pub fn get(&self) -> Option<AgentStatus> {
        Some(self.agent()?.status())
    }

    /// Returns what the agent is waiting for, or `None` once it has caught up after its start.
    pub fn waiting_for(&self) -> Option<String> {
        match self.agent() {
            Some(agent) => agent.waiting_for(),
            None => Some("the agent is starting".to_owned()),
        }
    }

    /// Makes the agent reject new reads and pushes, and waits up to 30 seconds for the running
    /// ones. The caller must then stop the agent.
    pub async fn finish_requests(&self) {
        if let Some(agent) = self.agent() {
            agent.finish_requests().await;
        }
    }

    /// Exports the metrics that the status does not contain, if the agent is serving.
    pub fn add_metrics_to(&self, registry: &Registry) {
        if let Some(agent) = self.agent() {
            agent.store.pack_checker.metrics.add_to(registry);
        }
    }

    fn agent(&self) -> Option<Arc<AgentState>> {
        self.0.get()?.upgrade()
    }
}

/// Startup options of an agent.
#[derive(Debug)]
pub struct AgentOptions {
    /// The agent's identity, trusted keys and checksum key.
    pub credentials: Credentials,
    /// Root directory. Created and initialized on first use.
    pub root: PathBuf,
    pub listen: Listen,
    pub settings: AgentSettings,
    pub fetch_cache: FetchCacheSettings,
    pub admission: AdmissionSettings,
    pub operation_log: OperationLogSettings,
    pub pack_checker: PackCheckerMode,
    /// Refers to the agent once it serves.
    pub handle: AgentHandle,
}

impl AgentOptions {
    pub fn new(credentials: Credentials, root: impl Into<PathBuf>, listen: Listen) -> Self {
        Self {
            credentials,
            root: root.into(),
            listen,
            settings: AgentSettings::default(),
            fetch_cache: FetchCacheSettings::default(),
            admission: AdmissionSettings::default(),
            operation_log: OperationLogSettings::default(),
            pack_checker: PackCheckerMode::Threads,
            handle: AgentHandle::default(),
        }
    }
}

/// Runs an agent until `shutdown` is cancelled. Calls `ready` with the listen address once it
/// serves. At shutdown, running work is cancelled and awaited for up to eight seconds.
///
/// # Errors
/// Fails if the agent cannot start. A root directory that belongs to another agent is left
/// unmodified.
pub async fn run(
    options: AgentOptions,
    shutdown: CancellationToken,
    ready: impl FnOnce(SocketAddr),
) -> Result<(), AgentError> {
    validate_credentials(&options.credentials)?;
    let settings = options.settings;
    let (listener, address) = listen(options.listen).await?;

    let root_path = std::path::absolute(&options.root)
        .map_err(AgentError::io("resolving the root directory"))?;
    let layout = RootLayout::new(root_path);
    let root = lock_root(layout.clone(), options.credentials.clone()).await?;
    let (git, fsck) = find_git(&layout, &settings.fsck).await?;
    clean_staging(&layout)?;
    let trusted_keys = TrustedKeys::load(&layout, &options.credentials)
        .map_err(AgentError::io("reading trusted-keys.json"))?;

    let mut store =
        ReplicaStore::new(layout, git, &options.credentials, settings.capacity.nonzero())
            .map_err(AgentError::InvalidCredentials)?;
    store.bandwidth = Arc::new(BandwidthLimiter::new(settings.bytes_per_second.as_i64()));
    store.fsck = fsck;
    let machine = Machine::detect(&options.admission);
    store.limit_git_memory(settings.max_git_memory, machine.memory);
    let checker = PackChecker::new(options.pack_checker, settings.max_git_memory.nonzero());
    store.pack_checker = Arc::new(checker);
    store.cache.set_max_size(options.fetch_cache.max_size);

    let config = store
        .peers
        .identity()
        .server_config()
        .map_err(io::Error::other)
        .map_err(AgentError::io("initializing TLS"))?;
    let transport = Transport::MutualTls { config, trusted: trusted_keys.subscribe() };

    let admission = Admission::new(options.admission, machine);
    let epochs = EpochRegistry::open(store.layout.clone())
        .map_err(AgentError::io("reading the highest epochs"))?;
    store.syncs = epochs.syncs();
    let agent = build_state(store, epochs, trusted_keys, admission, root.owner.clone(), &settings);
    spawn_log_writer(&agent, options.operation_log.max_size);
    if let Err(error) = paused_git::resume_all(agent.store.layout.root()) {
        tracing::warn!(%error, "cannot look for git processes that a previous agent paused");
    }
    agent.pushes.recover_interrupted().await;
    spawn_background_tasks(&agent, root.owner.clone(), settings.scan_interval).await;
    let store = Arc::clone(&agent.store);
    agent
        .tasks
        .spawn("pack-verifier", move |stop| read::pack_verifier::run(Arc::clone(&store), stop));

    tracing::info!(fileserver.name = agent.store.fileserver, %address, "agent listening");
    options.handle.0.get_or_init(|| Arc::downgrade(&agent));
    ready(address);
    server::serve(listener, transport, Arc::clone(&agent), shutdown).await;

    if !agent.tasks.finish(SHUTDOWN_TIMEOUT).await {
        tracing::warn!("agent stopped with work still running");
    }
    // Keep the root directory locked until all work has stopped.
    drop(root);
    Ok(())
}

/// Checks [`AgentSettings::fsck`] with the installed git, without a root directory.
pub async fn check_fsck(fsck: &str) -> Result<(), AgentError> {
    if fsck.is_empty() {
        return Ok(());
    }
    let scratch = tempfile::tempdir().map_err(AgentError::io("creating a temporary directory"))?;
    find_git(&RootLayout::new(scratch.path()), fsck).await.map(drop)
}

/// Returns whether no agent has initialized `root`, as on a new or unmounted disk.
pub fn is_unused_root(root: &Path) -> bool {
    matches!(root::owner(&RootLayout::new(root)), Ok(None))
}

/// Checks that an agent named `name`, which has no credentials yet, could start with this root and
/// listen address. Creates the root directory but does not initialize it. Returns the ID of the
/// fleet that owns the root, if any.
///
/// # Errors
/// Fails if the address cannot be bound, if the root belongs to another fileserver or is not
/// writable, or if git is not usable.
pub async fn check_before_join(
    name: &str,
    root: &Path,
    address: SocketAddr,
) -> Result<Option<String>, AgentError> {
    // The listener is dropped at once: this only tests that the address is free.
    listen(Listen::At(address)).await?;
    let root = std::path::absolute(root).map_err(AgentError::io("resolving the root directory"))?;
    root::create_root(&root)?;
    let owner = root::checked_owner(&RootLayout::new(&root), None, name)?;
    let scratch = tempfile::tempdir_in(&root)
        .map_err(AgentError::io(format!("writing to {}", root.display())))?;
    Git::find(scratch.path()).map_err(|error| AgentError::GitUnusable(format!("{error:#}")))?;
    Ok(owner.map(|owner| owner.fleet))
}

async fn lock_root(
    layout: RootLayout,
    credentials: Credentials,
) -> Result<root::LockedRoot, AgentError> {
    trued_runtime::blocking::run(move || root::acquire(&layout, &credentials))
        .await
        .map_err(io::Error::other)
        .map_err(AgentError::io("locking the root directory"))?
}

fn build_state(
    store: ReplicaStore,
    epochs: Arc<EpochRegistry>,
    trusted_keys: TrustedKeys,
    admission: Arc<Admission>,
    owner: root::RootOwner,
    settings: &AgentSettings,
) -> Arc<AgentState> {
    let store = Arc::new(store);
    let tasks = Shutdown::new();
    let client_load = pace::ClientLoad::new(admission.cpus());
    let operation_log = OperationLog::new(Arc::clone(&client_load));
    let read_server = ReadServer::new(
        Arc::clone(&store),
        tasks.clone(),
        Arc::clone(&admission),
        Arc::clone(&operation_log),
    );
    let max_responses = MAX_RESPONSES.max(settings.max_concurrent_reads);
    let response_permits =
        FairSemaphore::new("the limit on concurrent responses", max_responses, 0);
    let pushes = Arc::new(PushServer {
        sessions: PushSessions::new(settings.clone()),
        store: Arc::clone(&store),
        epochs: Arc::clone(&epochs),
        merger: PackMerger { store: Arc::clone(&store), epochs: Arc::clone(&epochs) },
        tasks: tasks.clone(),
    });
    Arc::new(AgentState {
        authorizer: Authorizer::new(store.fleet.clone(), store.fileserver.clone(), trusted_keys),
        description: description::DescriptionFile::open(&store.layout),
        revocations: revocations::RevocationLog::open(&store.layout),
        epochs,
        store,
        monitor: StatusMonitor::new(owner),
        readiness: Readiness::new(tokio::time::Instant::now()).into(),
        reads: read_server,
        admission,
        operation_log,
        client_load,
        tasks,
        transfer_permits: pace::TransferPermits::new(MAX_TRANSFERS),
        copy_permits: pace::TransferPermits::new(MAX_TRANSFERS),
        small_copies: repair::SmallCopies::default(),
        check_permits: Arc::new(Semaphore::new(MAX_CHECKS)),
        peer_read_permits: Arc::new(Semaphore::new(settings.max_concurrent_reads)),
        response_permits,
        read_permits: client_limit("agent.max_concurrent_reads", settings.max_concurrent_reads),
        ref_list_permits: client_limit("the limit on concurrent ref listings", MAX_CHECKS),
        pushes,
    })
}

/// Finds git, and returns it with the normalized fsck severities.
async fn find_git(layout: &RootLayout, fsck: &str) -> Result<(Git, String), AgentError> {
    let git =
        Git::find(layout.root()).map_err(|error| AgentError::GitUnusable(format!("{error:#}")))?;
    let fsck = push::severities(&git, layout, fsck).await.map_err(|reason| match reason {
        push::SeverityError::Invalid(reason) => AgentError::Fsck(reason),
        push::SeverityError::Git(reason) => AgentError::GitUnusable(reason),
    })?;
    Ok((git, fsck))
}

/// Creates a limit that Git clients share.
fn client_limit(name: &'static str, capacity: usize) -> FairSemaphore {
    FairSemaphore::new(name, capacity, MAX_WAITERS)
}

fn spawn_log_writer(agent: &AgentState, max_size: ByteSize) {
    let space = Arc::clone(&agent.store.space);
    let free_space = move || space.totals().map_or(ByteSize::ZERO, |totals| totals.free);
    agent.operation_log.spawn_writer(&agent.tasks, agent.store.layout.log(), max_size, free_space);
}

/// Starts the background tasks, after sampling the disk once for the first status response.
async fn spawn_background_tasks(
    agent: &Arc<AgentState>,
    owner: root::RootOwner,
    scan_interval: Duration,
) {
    let store = &agent.store;
    let monitor = &agent.monitor;
    let tasks = &agent.tasks;
    let merger = agent.pushes.merger.clone();
    let scanner = Arc::new(InventoryScanner {
        inventory: Arc::clone(&store.inventory),
        epochs: Arc::clone(&agent.epochs),
        owner,
        interval: scan_interval,
        fragmented: merger.spawn_for_idle(tasks, Arc::clone(&agent.client_load)),
    });
    monitor.sample(store).await;
    tasks.spawn("inventory-scan", move |stop| Arc::clone(&scanner).run(stop));

    let copies = Arc::clone(&store.lfs);
    tasks.spawn("lfs-watcher", move |stop| {
        replica::lfs::watcher::run(Arc::clone(&copies), scan_interval, stop)
    });

    let layout = store.layout.clone();
    let space = Arc::clone(&store.space);
    let epochs = Arc::clone(&agent.epochs);
    let bases = Arc::clone(&store.bases);
    tasks.spawn("staging-gc", move |stop| {
        let bases = Arc::clone(&bases);
        staging_gc::run(layout.clone(), Arc::clone(&space), Arc::clone(&epochs), bases, stop)
    });

    let cache = Arc::clone(&store.cache);
    tasks.spawn("fetch-cache", move |stop| Arc::clone(&cache).run_eviction(stop));

    let admission = Arc::clone(&agent.admission);
    tasks.spawn("admission", move |stop| Arc::clone(&admission).run(stop));

    let pushes = Arc::clone(&agent.pushes.sessions);
    tasks.spawn("pushes", move |stop| Arc::clone(&pushes).run_expiry(stop));

    let status_monitor = Arc::clone(monitor);
    let status_store = Arc::clone(store);
    tasks.spawn("status", move |stop| {
        Arc::clone(&status_monitor).run_sampling(Arc::clone(&status_store), stop)
    });

    let test_monitor = Arc::clone(monitor);
    let test_store = Arc::clone(store);
    tasks.spawn("self-test", move |stop| {
        Arc::clone(&test_monitor).run_self_tests(Arc::clone(&test_store), stop)
    });
}

fn validate_credentials(credentials: &Credentials) -> Result<(), AgentError> {
    let invalid = |reason: &str| Err(AgentError::InvalidCredentials(reason.to_owned()));
    if credentials.component.role != Role::Agent {
        return invalid(&format!("they belong to a {}", credentials.component.role));
    }
    if credentials.checksum_key.is_none() {
        return invalid("the checksum key is missing");
    }
    if credentials.signing_key().is_none() {
        return invalid("the secret key is malformed");
    }
    Ok(())
}

async fn listen(listen: Listen) -> Result<(TcpListener, SocketAddr), AgentError> {
    let listener = match listen {
        Listen::At(address) => {
            TcpListener::bind(address).await.map_err(|error| match error.kind() {
                io::ErrorKind::AddrInUse => AgentError::PortInUse { address },
                _ => AgentError::Listen { address, source: error },
            })
        }
        Listen::Bound(listener) => listener
            .set_nonblocking(true)
            .and_then(|()| TcpListener::from_std(listener))
            .map_err(AgentError::io("adopting the listening socket")),
    }?;
    let address = listener.local_addr().map_err(AgentError::io("reading the listen address"))?;
    Ok((listener, address))
}

fn clean_staging(layout: &RootLayout) -> Result<(), AgentError> {
    let now = disk::system_time(trued_runtime::clock::now());
    let cleared = staging_gc::collect_at_startup(layout, now)
        .map_err(AgentError::io("removing abandoned staging entries"))?;
    if cleared > 0 {
        tracing::info!(cleared, "removed abandoned staging entries");
    }
    Ok(())
}
