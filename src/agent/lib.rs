//! The fileserver daemon. It owns a root directory of replicas and serves signed RPCs about them.
//!
//! The agent knows nothing about SQL, goals or repairs. It performs one safe, grant-authorized
//! action at a time and reports the result.

pub mod layout;
pub mod storage;
pub mod store;

mod admission;
mod auth;
mod bandwidth;
mod durable;
mod fencing;
mod fetch_cache;
mod inventory;
mod operation;
mod operation_log;
mod peer_connector;
mod pins;
mod push;
mod ref_cache;
mod root;
mod server;
mod space;
mod staging_gc;
mod status;
#[cfg(test)]
pub(crate) mod testing;
mod trusted_keys;
mod upload_pack;

pub use admission::AdmissionSettings;
pub use inventory::scan::InventoryScanSettings;
pub use push::PushSettings;
pub use root::lock_exclusive;

use admission::{Admission, Machine};
use auth::Authorizer;
use bandwidth::BandwidthLimiter;
use fencing::EpochRegistry;
use inventory::scan::InventoryScanner;
use layout::RootLayout;
use operation_log::OperationLog;
use push::PushSessions;
use server::AgentState;
use status::StatusMonitor;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, SystemTime};
use store::ReplicaStore;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use trued_git::Git;
use trued_model::Timestamp;
use trued_model::grant::{Credentials, Role};
use trued_model::wire::AgentStatus;
use trued_runtime::fair_share::FairSemaphore;
use trued_runtime::listener::Transport;
use trued_runtime::shutdown::Shutdown;
use trusted_keys::TrustedKeys;
use upload_pack::ReadServer;

/// Time allowed for running work to stop at shutdown. Git gets SIGTERM, then SIGKILL two seconds
/// later.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(8);

/// Maximum number of client requests that wait for one limit. Each holds a connection, so all
/// queues together must stay below the connection limit.
const MAX_WAITERS: usize = 512;

/// Maximum number of responses to clients in progress, unless more git processes are allowed.
const MAX_RESPONSES: usize = 2_048;

/// The address or socket on which the agent listens.
#[derive(Debug)]
pub enum Listen {
    /// Binds this address. Port 0 selects a free port.
    At(SocketAddr),
    /// Uses a socket that is already bound and listening.
    Bound(std::net::TcpListener),
}

/// Gives the agent's own process access to its status. Clones refer to the same agent.
#[derive(Debug, Clone, Default)]
pub struct StatusHandle(Arc<OnceLock<Weak<AgentState>>>);

impl StatusHandle {
    /// Returns the status without disk I/O, or `None` unless the agent is serving.
    #[must_use]
    pub fn get(&self) -> Option<AgentStatus> {
        Some(self.0.get()?.upgrade()?.status())
    }
}

/// Startup options of an agent.
#[derive(Debug)]
pub struct AgentOptions {
    /// The agent's identity, trusted keys and checksum key.
    pub credentials: Credentials,
    /// Root directory. Created and initialized on first use.
    pub root: PathBuf,
    /// Listen address or socket.
    pub listen: Listen,
    /// Bytes available to repositories. Default: `None`, the size of the disk.
    pub capacity: Option<i64>,
    /// Bandwidth shared by all inbound and outbound transfers, in bytes per second. Default: 0,
    /// unlimited.
    pub bytes_per_second: i64,
    /// Bytes per second for verifying the packs of replicas that serve clients; 0 disables it.
    /// Default: 8 MiB.
    pub pack_verify_rate: i64,
    /// Memory limit in bytes of each git process that serves a client; 0 disables all limits. See
    /// [`Git::with_memory_limit`]. Default: 2 GiB.
    pub max_git_memory: u64,
    /// Schedule of the inventory scan. Default: [`InventoryScanSettings::default`].
    pub inventory_scan: InventoryScanSettings,
    /// Maximum concurrent transfers, imports and verifications. Further requests wait ten seconds
    /// and are then rejected as busy. Default: 32.
    pub max_transfers: usize,
    /// Maximum concurrent checksum and ref listing requests, queued in the same way. Pushes and
    /// repairs each have this limit. Default: 16.
    pub max_checks: usize,
    /// Maximum concurrent git processes for reads, queued in the same way. Default: 256.
    pub max_reads: usize,
    /// Maximum bytes of the fetch cache on disk; 0 disables the cache. Default: 4 GiB.
    pub fetch_cache_size: i64,
    /// Maximum bytes of the operation log's files; 0 writes none. Default: 256 MiB.
    pub operation_log_size: i64,
    /// Settings of admission control. Default: [`AdmissionSettings::default`].
    pub admission: AdmissionSettings,
    /// Push limits. Default: [`PushSettings::default`].
    pub pushes: PushSettings,
    /// Severities of fsck messages for pushed objects, as `msg-id=ignore|warn|error, …` with git's
    /// message IDs. Default: empty, git's own severities.
    pub fsck: String,
    /// Reports the status once the agent serves.
    pub status: StatusHandle,
}

impl AgentOptions {
    /// Creates options with default values.
    #[must_use]
    pub fn new(credentials: Credentials, root: impl Into<PathBuf>, listen: Listen) -> Self {
        Self {
            credentials,
            root: root.into(),
            listen,
            capacity: None,
            bytes_per_second: 0,
            pack_verify_rate: 8 << 20,
            max_git_memory: 2 << 30,
            inventory_scan: InventoryScanSettings::default(),
            max_transfers: 32,
            max_checks: 16,
            max_reads: 256,
            fetch_cache_size: 4 << 30,
            operation_log_size: 256 << 20,
            admission: AdmissionSettings::default(),
            pushes: PushSettings::default(),
            fsck: String::new(),
            status: StatusHandle::default(),
        }
    }
}

/// An error that prevents the agent from starting.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The root directory belongs to another agent.
    #[error("{} is not this agent's root: {reason}", root.display())]
    WrongRoot {
        /// The root directory.
        root: PathBuf,
        /// Description of the mismatch.
        reason: String,
    },
    /// The root was written by a newer version.
    #[error("{} has format {found}, but this version supports formats up to {supported}", root.display())]
    NewerRoot {
        /// The root directory.
        root: PathBuf,
        /// Format version found on disk.
        found: u32,
        /// Newest supported format version.
        supported: u32,
    },
    /// Another agent has locked the root directory.
    #[error("{} is in use by another agent", root.display())]
    RootInUse {
        /// The root directory.
        root: PathBuf,
    },
    /// The listen address is already in use.
    #[error("{address} is in use by another program")]
    PortInUse {
        /// The listen address.
        address: SocketAddr,
    },
    /// Binding the listen address failed for another reason.
    #[error("cannot listen on {address}")]
    Listen {
        /// The listen address.
        address: SocketAddr,
        /// The operating system error.
        #[source]
        source: io::Error,
    },
    /// The credentials are for another role or lack a key.
    #[error("invalid credentials: {0}")]
    InvalidCredentials(String),
    /// Git is missing, too old or cannot be run.
    #[error("git is not usable: {0}")]
    GitTooOld(String),
    /// Git does not recognize an fsck message ID or severity.
    #[error("agent.fsck is invalid: {0}")]
    Fsck(String),
    /// A disk or network operation failed.
    #[error("{operation} failed")]
    Io {
        /// The operation that failed.
        operation: String,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
}

impl AgentError {
    fn io(operation: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let operation = operation.into();
        move |source| Self::Io { operation, source }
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
    let (listener, address) = listen(options.listen).await?;
    let root = std::path::absolute(&options.root)
        .map_err(AgentError::io("resolving the root directory"))?;
    let layout = RootLayout::new(root);
    let (root_layout, credentials) = (layout.clone(), options.credentials.clone());
    let root = tokio::task::spawn_blocking(move || root::acquire(&root_layout, &credentials))
        .await
        .map_err(std::io::Error::other)
        .map_err(AgentError::io("locking the root directory"))??;
    let (git, fsck) = find_git(&layout, &options.fsck).await?;
    clean_staging(&layout)?;
    let trusted_keys = TrustedKeys::load(&layout, &options.credentials)
        .map_err(AgentError::io("reading trusted-keys.json"))?;
    let mut store = ReplicaStore::new(layout.clone(), git, &options.credentials, options.capacity)
        .map_err(AgentError::InvalidCredentials)?;
    store.bandwidth = Arc::new(BandwidthLimiter::new(options.bytes_per_second));
    store.fsck = fsck;
    let machine = Machine::detect(&options.admission);
    store.limit_git_memory(options.max_git_memory, machine.memory);
    store.cache.set_max_size(u64::try_from(options.fetch_cache_size).unwrap_or(0));
    let config = store.peers.identity().server_config();
    let config = config.map_err(io::Error::other).map_err(AgentError::io("initializing TLS"))?;
    let transport = Transport::MutualTls { config, trusted: trusted_keys.subscribe() };
    let (store, tasks) = (Arc::new(store), Shutdown::new());
    let admission = Admission::new(options.admission, machine);
    let operation_log = OperationLog::new();
    let read_server = ReadServer::new(
        Arc::clone(&store),
        tasks.clone(),
        Arc::clone(&admission),
        Arc::clone(&operation_log),
    );
    let max_responses = MAX_RESPONSES.max(options.max_reads);
    let agent = Arc::new(AgentState {
        authorizer: Authorizer::new(store.fleet.clone(), store.fileserver.clone(), trusted_keys),
        store,
        epochs: EpochRegistry::new(layout),
        monitor: StatusMonitor::new(root.owner.clone()),
        reads: read_server,
        admission,
        operation_log,
        tasks: tasks.clone(),
        transfer_permits: Arc::new(Semaphore::new(options.max_transfers)),
        check_permits: Arc::new(Semaphore::new(options.max_checks)),
        peer_read_permits: Arc::new(Semaphore::new(options.max_reads)),
        response_permits: FairSemaphore::new("the limit on concurrent responses", max_responses, 0),
        read_permits: client_limit("agent.max_concurrent_reads", options.max_reads),
        ref_list_permits: client_limit("the limit on concurrent ref listings", options.max_checks),
        pushes: PushSessions::new(options.pushes),
    });
    agent.operation_log.spawn_writer(&tasks, &agent.store, options.operation_log_size);
    push::recover_interrupted(&agent).await;
    spawn_background_tasks(&agent, root.owner.clone(), options.inventory_scan).await;
    if options.pack_verify_rate > 0 {
        let (store, rate) = (Arc::clone(&agent.store), options.pack_verify_rate);
        tasks.spawn("pack-verifier", move |stop| {
            storage::pack_verifier::run(Arc::clone(&store), rate, stop)
        });
    }
    tracing::info!(fileserver.name = agent.store.fileserver, %address, "agent listening");
    options.status.0.get_or_init(|| Arc::downgrade(&agent));
    ready(address);
    server::serve(listener, transport, Arc::clone(&agent), shutdown).await;
    if !tasks.finish(SHUTDOWN_TIMEOUT).await {
        tracing::warn!("agent stopped with work still running");
    }
    // Keep the root directory locked until all work has stopped.
    drop(root);
    Ok(())
}

/// Checks [`AgentOptions::fsck`] with the installed git, without a root directory.
///
/// # Errors
/// Fails if git rejects the value or cannot be run.
pub async fn check_fsck(fsck: &str) -> Result<(), AgentError> {
    if fsck.is_empty() {
        return Ok(());
    }
    let scratch = tempfile::tempdir().map_err(AgentError::io("creating a temporary directory"))?;
    find_git(&RootLayout::new(scratch.path()), fsck).await.map(drop)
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
    listen(Listen::At(address)).await?;
    let root = std::path::absolute(root).map_err(AgentError::io("resolving the root directory"))?;
    root::create_root(&root)?;
    let owner = root::checked_owner(&RootLayout::new(&root), None, name)?;
    let scratch = tempfile::tempdir_in(&root)
        .map_err(AgentError::io(format!("writing to {}", root.display())))?;
    Git::find(scratch.path()).map_err(|error| AgentError::GitTooOld(format!("{error:#}")))?;
    Ok(owner.map(|owner| owner.fleet))
}

/// Finds git, and returns it with the normalized fsck severities.
async fn find_git(layout: &RootLayout, fsck: &str) -> Result<(Git, String), AgentError> {
    let git =
        Git::find(layout.root()).map_err(|error| AgentError::GitTooOld(format!("{error:#}")))?;
    let fsck = storage::severities(&git, layout, fsck).await.map_err(|reason| match reason {
        storage::SeverityError::Invalid(reason) => AgentError::Fsck(reason),
        storage::SeverityError::Git(reason) => AgentError::GitTooOld(reason),
    })?;
    Ok((git, fsck))
}

/// Creates a limit that Git clients share.
fn client_limit(name: &'static str, capacity: usize) -> FairSemaphore {
    FairSemaphore::new(name, capacity, MAX_WAITERS)
}

/// Starts the background tasks, after sampling the disk once for the first status response.
async fn spawn_background_tasks(
    agent: &Arc<AgentState>,
    owner: root::RootOwner,
    settings: InventoryScanSettings,
) {
    let (store, monitor, tasks) = (&agent.store, &agent.monitor, &agent.tasks);
    let scanner = Arc::new(InventoryScanner {
        inventory: Arc::clone(&store.inventory),
        epochs: Arc::clone(&agent.epochs),
        owner,
        settings,
    });
    monitor.sample(store).await;
    tasks.spawn("inventory-scan", move |stop| Arc::clone(&scanner).run(stop));
    let (layout, space, epochs) =
        (store.layout.clone(), Arc::clone(&store.space), Arc::clone(&agent.epochs));
    tasks.spawn("staging-gc", move |stop| {
        staging_gc::run(layout.clone(), Arc::clone(&space), Arc::clone(&epochs), stop)
    });
    let cache = Arc::clone(&store.cache);
    tasks.spawn("fetch-cache", move |stop| Arc::clone(&cache).run_eviction(stop));
    let admission = Arc::clone(&agent.admission);
    tasks.spawn("admission", move |stop| Arc::clone(&admission).run(stop));
    let pushes = Arc::clone(&agent.pushes);
    tasks.spawn("pushes", move |stop| Arc::clone(&pushes).run_expiry(stop));
    let (status_monitor, status_store) = (Arc::clone(monitor), Arc::clone(store));
    tasks.spawn("status", move |stop| {
        Arc::clone(&status_monitor).run_sampling(Arc::clone(&status_store), stop)
    });
    let (test_monitor, test_store) = (Arc::clone(monitor), Arc::clone(store));
    tasks.spawn("self-test", move |stop| {
        Arc::clone(&test_monitor).run_self_tests(Arc::clone(&test_store), stop)
    });
}

fn validate_credentials(credentials: &Credentials) -> Result<(), AgentError> {
    let invalid = |reason: &str| Err(AgentError::InvalidCredentials(reason.to_owned()));
    if credentials.component.role != Role::Agent {
        return Err(AgentError::InvalidCredentials(format!(
            "they belong to a {}",
            credentials.component.role
        )));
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
    let cleared = staging_gc::collect_at_startup(layout, system_time(trued_runtime::clock::now()))
        .map_err(AgentError::io("removing abandoned staging entries"))?;
    if cleared > 0 {
        tracing::info!(cleared, "removed abandoned staging entries");
    }
    Ok(())
}

/// Converts a timestamp for comparison with file times.
fn system_time(millis: Timestamp) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(u64::try_from(millis).unwrap_or_default())
}
