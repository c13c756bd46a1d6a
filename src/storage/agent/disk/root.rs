//! Ownership and locking of the root directory.
//!
//! A root is initialized once, if no agent has used it, and is never adopted. An agent that is
//! pointed at another agent's disk fails before it changes anything.

use super::durable::{self, Durability};
use super::layout::RootLayout;
use crate::errors::AgentError;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};
use trued_model::grant::Credentials;

/// Newest supported root format.
const FORMAT: u32 = 1;

/// How long to wait for the lock. A released lock can stay held briefly, because a forked child
/// keeps its parent's descriptors until it calls `exec`.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Contents of `fleet.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RootOwner {
    pub(crate) fleet: String,
    pub(crate) fileserver: String,
    /// Generated at initialization; unique to this disk.
    pub(crate) root_id: String,
    pub(crate) format: u32,
}

/// Exclusive ownership of a root directory, released on drop.
#[derive(Debug)]
pub(crate) struct LockedRoot {
    pub(crate) owner: RootOwner,
    /// Closing this file releases the lock.
    _lock: File,
}

/// Checks the root's owner, initializes the root if it is new, and locks it. Blocks for up to
/// [`LOCK_TIMEOUT`], so call it from a blocking thread.
pub(crate) fn acquire(
    layout: &RootLayout,
    credentials: &Credentials,
) -> Result<LockedRoot, AgentError> {
    create_root(layout.root())?;
    // Check before creating the lock file, so that a rejected root stays unmodified.
    let fleet = Some(credentials.fleet.as_str());
    let name = credentials.component.name.as_str();
    let owner = checked_owner(layout, fleet, name)?;

    let lock = lock(layout)?;
    let owner = match owner {
        Some(owner) => owner,
        // Another agent may have initialized the root before this one got the lock.
        None => match checked_owner(layout, fleet, name)? {
            Some(owner) => owner,
            None => initialize(layout, credentials)?,
        },
    };

    for directory in
        [layout.repositories(), layout.staging(), layout.quarantine(), layout.journal()]
    {
        durable::create_directories(&directory)
            .map_err(AgentError::io(format!("creating {}", directory.display())))?;
    }
    Ok(LockedRoot { owner, _lock: lock })
}

/// Creates the root if it is missing. Permanent errors are reported as a wrong root path.
pub(crate) fn create_root(root: &Path) -> Result<(), AgentError> {
    use io::ErrorKind::{NotADirectory, NotFound, PermissionDenied, ReadOnlyFilesystem};
    durable::create_directories(root).map_err(|error| match error.kind() {
        NotADirectory | NotFound | PermissionDenied | ReadOnlyFilesystem => AgentError::WrongRoot {
            root: root.to_owned(),
            reason: format!("it cannot be created: {error}"),
        },
        _ => AgentError::io(format!("creating the root directory {}", root.display()))(error),
    })
}

/// Reads the root's owner. Returns `None` if `fleet.json` is missing.
pub(crate) fn owner(layout: &RootLayout) -> io::Result<Option<RootOwner>> {
    match std::fs::read(layout.fleet_file()) {
        Ok(bytes) => serde_json::from_slice(&bytes).map(Some).map_err(|_| {
            let message = "fleet.json is damaged, so the owner of the replicas is unknown; restore \
                           the file from a snapshot, or empty the root directory and start the \
                           agent as a new disk";
            io::Error::new(io::ErrorKind::InvalidData, message)
        }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads the root's owner and checks that it is the fileserver `name`, in `fleet` if that is known.
/// Returns `None` for an unused root.
pub(crate) fn checked_owner(
    layout: &RootLayout,
    fleet: Option<&str>,
    name: &str,
) -> Result<Option<RootOwner>, AgentError> {
    let wrong_root =
        |reason: String| AgentError::WrongRoot { root: layout.root().to_owned(), reason };
    let found = owner(layout)
        .map_err(AgentError::io(format!("reading {}", layout.fleet_file().display())))?;
    let Some(found) = found else {
        return if has_data(layout)? {
            Err(wrong_root(
                "it contains repositories but no fleet.json that identifies their owner".to_owned(),
            ))
        } else {
            Ok(None)
        };
    };

    if found.format > FORMAT {
        return Err(AgentError::NewerRoot {
            root: layout.root().to_owned(),
            found: found.format,
            supported: FORMAT,
        });
    }
    if let Some(fleet) = fleet.filter(|fleet| *fleet != found.fleet) {
        return Err(wrong_root(format!("it belongs to fleet {}, not to {fleet}", found.fleet)));
    }
    if found.fileserver != name {
        let theirs = &found.fileserver;
        return Err(wrong_root(format!("it belongs to fileserver {theirs}, not to {name}")));
    }
    Ok(Some(found))
}

/// Whether the root contains a replica. Lock files and epochs do not count, because an agent whose
/// root was emptied while it ran has written those again.
fn has_data(layout: &RootLayout) -> Result<bool, AgentError> {
    for directory in [layout.repositories(), layout.quarantine(), layout.lfs()] {
        let found = has_other_than_locks(&directory);
        if found.map_err(AgentError::io(format!("reading {}", directory.display())))? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn has_other_than_locks(directory: &Path) -> io::Result<bool> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let path = entry.path();
        let is_data = match path.extension() {
            None if entry.file_type()?.is_dir() => has_other_than_locks(&path)?,
            extension => extension.is_none_or(|extension| extension != "lock"),
        };
        if is_data {
            return Ok(true);
        }
    }
    Ok(false)
}

fn lock(layout: &RootLayout) -> Result<File, AgentError> {
    let path = layout.root_lock();
    // An agent must start on a read-only disk, in order to report it.
    let file = open_lock(&path).or_else(|error| File::open(&path).map_err(|_| error));
    let file = file.map_err(AgentError::io(format!("opening {}", path.display())))?;
    if !lock_exclusive(&file).map_err(AgentError::io(format!("locking {}", path.display())))? {
        return Err(AgentError::RootInUse { root: layout.root().to_owned() });
    }
    Ok(file)
}

/// Locks a file exclusively for as long as it is open. Returns `false` if another process still
/// holds the lock after [`LOCK_TIMEOUT`].
pub fn lock_exclusive(file: &File) -> io::Result<bool> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match rustix::fs::flock(file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(true),
            Err(rustix::io::Errno::WOULDBLOCK) if Instant::now() < deadline => {
                std::thread::sleep(LOCK_RETRY_INTERVAL);
            }
            Err(rustix::io::Errno::WOULDBLOCK) => return Ok(false),
            Err(error) => return Err(error.into()),
        }
    }
}

/// Opens or creates a lock file. All holders see the same file: the root's lock is never deleted,
/// and a repository's lock is deleted only under an exclusive lock, while no other writer can open
/// it.
pub(crate) fn open_lock(path: &Path) -> io::Result<File> {
    let open = || File::options().create(true).truncate(false).write(true).open(path);
    match open() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            durable::create_shard(path)?;
            open()
        }
        opened => opened,
    }
}

fn initialize(layout: &RootLayout, credentials: &Credentials) -> Result<RootOwner, AgentError> {
    let owner = RootOwner {
        fleet: credentials.fleet.clone(),
        fileserver: credentials.component.name.clone(),
        root_id: random_id(),
        format: FORMAT,
    };
    let path = layout.fleet_file();
    serde_json::to_vec_pretty(&owner)
        .map_err(io::Error::from)
        .and_then(|text| durable::write(&path, &text, Durability::Durable))
        .map_err(AgentError::io(format!("writing {}", path.display())))?;
    Ok(owner)
}

/// Generates a random unique ID. No decision depends on its value.
pub(crate) fn random_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::credentials;

    #[test]
    fn root_keeps_id_and_rejects_other_owners() {
        let directory = tempfile::tempdir().unwrap();
        let layout = RootLayout::new(directory.path());
        let first = acquire(&layout, &credentials("fleet", "alpha")).unwrap().owner;
        let second = acquire(&layout, &credentials("fleet", "alpha")).unwrap().owner;
        assert_eq!(first, second);
        for (fleet, name) in [("fleet", "beta"), ("other", "alpha")] {
            let error = acquire(&layout, &credentials(fleet, name)).unwrap_err();
            assert!(matches!(error, AgentError::WrongRoot { .. }), "{error}");
            assert!(error.to_string().contains("belongs to"), "{error}");
        }
    }

    #[tokio::test]
    async fn check_before_join_rejects_a_foreign_root_and_a_used_port() {
        use crate::check_before_join;
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("new");
        let any_port = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
        assert_eq!(check_before_join("beta", &root, any_port).await.unwrap(), None);
        assert_eq!(std::fs::read_dir(&root).unwrap().count(), 0, "the root stays unused");
        acquire(&RootLayout::new(&root), &credentials("fleet", "alpha")).unwrap();
        let error = check_before_join("beta", &root, any_port).await.unwrap_err();
        assert!(matches!(error, AgentError::WrongRoot { .. }), "{error}");
        let fleet = check_before_join("alpha", &root, any_port).await.unwrap();
        assert_eq!(fleet.as_deref(), Some("fleet"));
        let occupied = std::net::TcpListener::bind(any_port).unwrap();
        let address = occupied.local_addr().unwrap();
        let error = check_before_join("alpha", &root, address).await.unwrap_err();
        assert!(matches!(error, AgentError::PortInUse { .. }), "{error}");
    }

    #[test]
    fn uncreatable_root_is_wrong_root() {
        let directory = tempfile::tempdir().unwrap();
        let link = directory.path().join("disk");
        std::os::unix::fs::symlink(directory.path().join("not-mounted"), &link).unwrap();
        for root in [link.clone(), link.join("fs-1")] {
            let error =
                acquire(&RootLayout::new(&root), &credentials("fleet", "alpha")).unwrap_err();
            assert!(matches!(error, AgentError::WrongRoot { .. }), "{error}");
            assert!(error.to_string().contains("it cannot be created: "), "{error}");
        }
    }

    #[test]
    fn new_directories_are_private_and_an_existing_root_keeps_its_mode() {
        use std::os::unix::fs::PermissionsExt as _;
        let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
        let directory = tempfile::tempdir().unwrap();
        std::fs::set_permissions(directory.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        for (root, expected) in
            [(directory.path().to_owned(), 0o755), (directory.path().join("new"), 0o700)]
        {
            let layout = RootLayout::new(&root);
            acquire(&layout, &credentials("fleet", "alpha")).unwrap();
            assert_eq!(mode(&root), expected);
            for path in
                [layout.repositories(), layout.staging(), layout.quarantine(), layout.journal()]
            {
                assert_eq!(mode(&path), 0o700, "{}", path.display());
            }
        }
    }

    #[test]
    fn rejects_second_agent() {
        let directory = tempfile::tempdir().unwrap();
        let layout = RootLayout::new(directory.path());
        let held = acquire(&layout, &credentials("fleet", "alpha")).unwrap();
        let error = acquire(&layout, &credentials("fleet", "alpha")).unwrap_err();
        assert!(matches!(error, AgentError::RootInUse { .. }), "{error}");
        drop(held);
        acquire(&layout, &credentials("fleet", "alpha")).unwrap();
    }

    #[test]
    fn waits_for_lock_release() {
        let directory = tempfile::tempdir().unwrap();
        let layout = RootLayout::new(directory.path());
        let held = acquire(&layout, &credentials("fleet", "alpha")).unwrap();
        let late = std::thread::spawn(move || {
            std::thread::sleep(LOCK_RETRY_INTERVAL * 5);
            drop(held);
        });
        acquire(&layout, &credentials("fleet", "alpha")).unwrap();
        late.join().unwrap();
    }

    #[test]
    fn rejects_unowned_repositories_without_writing() {
        let directory = tempfile::tempdir().unwrap();
        let layout = RootLayout::new(directory.path());
        std::fs::create_dir_all(layout.repositories().join("00/01/1.git")).unwrap();
        let error = acquire(&layout, &credentials("fleet", "alpha")).unwrap_err();
        assert!(matches!(error, AgentError::WrongRoot { .. }), "{error}");
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn accepts_what_a_running_agent_wrote_to_its_emptied_root() {
        let directory = tempfile::tempdir().unwrap();
        let layout = RootLayout::new(directory.path());
        let id = trued_model::id::RepositoryId(1);
        for path in [layout.lock(id), layout.epoch_journal(id)] {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "").unwrap();
        }
        acquire(&layout, &credentials("fleet", "alpha")).unwrap();
    }

    #[test]
    fn rejects_newer_format() {
        let directory = tempfile::tempdir().unwrap();
        let layout = RootLayout::new(directory.path());
        let mut owner = acquire(&layout, &credentials("fleet", "alpha")).unwrap().owner;
        owner.format = FORMAT + 1;
        std::fs::write(layout.fleet_file(), serde_json::to_vec(&owner).unwrap()).unwrap();
        let error = acquire(&layout, &credentials("fleet", "alpha")).unwrap_err();
        assert!(matches!(error, AgentError::NewerRoot { .. }), "{error}");
    }
}
