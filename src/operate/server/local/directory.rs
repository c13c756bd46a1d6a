//! The data directory of `trued up`: format version, locking and layout.
//!
//! ```text
//! DIR/version            format version
//! DIR/lock               held by the running `trued up`
//! DIR/up.json            API URL, while running
//! DIR/admin.token        the API token of the directory's owner
//! DIR/git.token          the owner's Git token for this run
//! DIR/gitconfig          makes Git send that token to the router
//! DIR/ports.json         port of each agent, reused across restarts
//! DIR/goals/, repairs/   the operator's files, applied when they are saved
//! DIR/policy.toml        likewise
//! DIR/applied.json       those files as they were last applied
//! DIR/trued.db           the database, unless another is configured
//! DIR/recovery.key       the recovery key, unless another file is configured
//! DIR/keys/NAME.json     credentials of each component
//! DIR/fileservers/NAME/  storage root of each agent
//! DIR/objects/           Git LFS objects of an earlier release, until they have moved
//! ```

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use trued_agent::lock_exclusive;
use trued_model::ByteSize;
use trued_model::humanize::format_size;

use super::access;
use crate::{ErrorKind, ServerError};

/// Where releases up to 0.2.0 stored Git LFS objects.
pub(super) const OBJECTS: &str = "objects";

/// Contents of `up.json`, which `trued up` writes to its data directory so that other commands can
/// find the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpFile {
    pub url: String,
    /// Process ID of `trued up`.
    pub pid: u32,
    /// Base URL of the SSH server, unless it is disabled.
    #[serde(default)]
    pub ssh_url: Option<String>,
}

impl UpFile {
    pub fn path(data: &Path) -> PathBuf {
        data.join("up.json")
    }
}

/// Directory format version that this binary writes.
const FORMAT_VERSION: u32 = 1;

/// Free space required for a new fleet: the database, its log and the agents' reserve for locks and
/// journals. With less, the fleet would never become ready.
const MIN_FREE_SPACE: ByteSize = ByteSize::mib(16);

/// Entries allowed in a directory without a version file: files from an interrupted start, files
/// provided in advance (a restored database, mounted disks, goals, configuration) and file system
/// entries.
const ALLOWED_ENTRIES: [&str; 22] = [
    ".gitignore",
    "data",
    "lock",
    "version.next",
    "keys",
    crate::recovery_key::FILE_NAME,
    "ports.json",
    "applied.json",
    "up.json",
    access::ADMIN_TOKEN,
    access::GIT_TOKEN,
    access::GIT_CONFIG,
    "trued.db",
    "trued.db-shm",
    "trued.db-wal",
    "fileservers",
    OBJECTS,
    "goals",
    "repairs",
    "policy.toml",
    "trued.toml",
    "lost+found",
];

/// The file that tells an ordinary restart from a restored database.
const SEAL: &str = "stopped";

/// A data directory that stays locked while this value exists.
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    _lock: File,
}

impl DataDirectory {
    /// Creates or opens a data directory and locks it.
    ///
    /// Fails if it has a newer format, is locked by another `trued up` or is not writable.
    pub fn acquire(path: &Path) -> anyhow::Result<Self> {
        check_format(path)?;
        check_free_space(path)?;

        let original_path = path;
        let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
        created.map_err(directory_error(original_path))?;
        let path = fs::canonicalize(path).map_err(directory_error(original_path))?;
        if !path.join("version").exists() {
            check_empty(&path)?;
        }
        make_private(&path)?;

        let lock_path = path.join("lock");
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&lock_path)
            .map_err(directory_error(original_path))?;
        if !lock_exclusive(&lock).with_context(|| format!("locking {}", lock_path.display()))? {
            return Err(ServerError::invalid(format!(
                "another `trued up` is running in {}",
                path.display()
            ))
            .hint("stop it, or choose another directory with --data")
            .into());
        }

        // A newer trued may have initialized the directory before this process got the lock.
        check_format(&path)?;
        let version = path.join("version");
        if !version.exists() {
            write_atomically(&version, &format!("{FORMAT_VERSION}\n"))?;
        }

        // The directory is often inside a work tree, where `git add .` would stage its secrets.
        let ignored = path.join(".gitignore");
        if !ignored.exists() {
            write_atomically(&ignored, "/*\n!/policy.toml\n!/goals/\n!/repairs/\n!/data/\n")?;
        }

        let keys = path.join("keys");
        fs::create_dir_all(&keys)
            .and_then(|()| fs::set_permissions(&keys, Permissions::from_mode(0o700)))
            .with_context(|| format!("creating {}", keys.display()))?;

        let directory = Self { path, _lock: lock };
        // Remove the URL left by a killed process, since this one is not listening yet.
        directory.remove_up_file();
        Ok(directory)
    }

    /// Whether `trued up` has run in the directory and is not running now.
    pub fn is_stopped(path: &Path) -> bool {
        File::open(path.join("lock")).is_ok_and(|lock| lock.try_lock().is_ok())
    }

    /// Absolute path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn credentials_path(&self, name: &str) -> PathBuf {
        self.path.join("keys").join(format!("{name}.json"))
    }

    pub fn root(&self, name: &str) -> PathBuf {
        self.path.join("fileservers").join(name)
    }

    /// Path of the file that records the agents' ports.
    pub fn ports_path(&self) -> PathBuf {
        self.path.join("ports.json")
    }

    /// Writes `up.json`, so that commands can find the API.
    pub fn write_up_file(&self, up: &UpFile) -> anyhow::Result<()> {
        write_atomically(&UpFile::path(&self.path), &serde_json::to_string_pretty(up)?)
    }

    /// Keeps the seal that the database file got at a clean stop.
    pub fn write_seal(&self, seal: &str) -> anyhow::Result<()> {
        write_atomically(&self.path.join(SEAL), seal)
    }

    /// Returns the seal of the last stop and removes it, so that a crash leaves none.
    pub fn take_seal(&self) -> Option<String> {
        let path = self.path.join(SEAL);
        let seal = fs::read_to_string(&path).ok()?;
        fs::remove_file(path).ok().map(|()| seal)
    }

    pub fn remove_up_file(&self) {
        let _ = fs::remove_file(UpFile::path(&self.path));
    }
}

/// Maps an I/O error on the data directory to a startup error. A full disk is not a usage error.
fn directory_error(path: &Path) -> impl Fn(io::Error) -> ServerError {
    move |error| {
        let full =
            matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
        let reason = match error.kind() {
            io::ErrorKind::AlreadyExists => "it is a file".to_owned(),
            io::ErrorKind::NotADirectory => "its parent is a file".to_owned(),
            _ => error.to_string(),
        };
        let kind = if full { ErrorKind::Failed } else { ErrorKind::Invalid };
        ServerError::new(
            kind,
            format!("cannot use {} as the data directory: {reason}", path.display()),
        )
        .hint("pass --data a directory that can be created and written")
    }
}

/// Closes the directory to other users. One who could write there could replace the goals, and one
/// who could open the lock could pose as a fleet that was killed.
fn make_private(path: &Path) -> Result<(), ServerError> {
    let metadata = fs::metadata(path).map_err(directory_error(path))?;
    let owner = metadata.uid();
    if owner == rustix::process::geteuid().as_raw() {
        // Some file systems have no modes. The keys, database and replicas have their own.
        let _ = fs::set_permissions(path, Permissions::from_mode(metadata.mode() & !0o077));
    } else if owner != 0 {
        // Root's directory is accepted, because container runtimes provide such volumes.
        let message = format!(
            "cannot use {} as the data directory: it belongs to user {owner}, who could take over \
             the fleet",
            path.display()
        );
        return Err(ServerError::invalid(message)
            .hint("run trued as that user, or pass --data a directory of your own"));
    }
    Ok(())
}

/// Rejects a directory with unrelated files, to catch mistakes such as `--data /home`.
fn check_empty(path: &Path) -> anyhow::Result<()> {
    for entry in fs::read_dir(path).map_err(directory_error(path))? {
        let name = entry.map_err(directory_error(path))?.file_name();
        if !ALLOWED_ENTRIES.iter().any(|allowed| name == *allowed) {
            let name = name.to_string_lossy();
            let message = format!(
                "{} is not a data directory and contains other files, such as {name}",
                path.display()
            );
            return Err(ServerError::invalid(message)
                .hint("pass --data a new or empty directory")
                .into());
        }
    }
    Ok(())
}

/// Rejects a new fleet on a full disk before creating anything. An existing fleet still starts, so
/// that an operator can inspect it and free space.
fn check_free_space(path: &Path) -> anyhow::Result<()> {
    if path.join("version").exists() {
        return Ok(());
    }
    let absolute = std::path::absolute(path).map_err(directory_error(path))?;
    let Some(existing) = absolute.ancestors().find(|ancestor| ancestor.exists()) else {
        return Ok(());
    };
    let Ok(stat) = rustix::fs::statvfs(existing) else { return Ok(()) };
    let free = ByteSize::new(stat.f_bavail.saturating_mul(stat.f_frsize));
    // Skip file systems without blocks, such as /proc.
    if free >= MIN_FREE_SPACE || stat.f_blocks == 0 {
        return Ok(());
    }

    let needed = format_size(MIN_FREE_SPACE);
    let free = format_size(free);
    let message = format!(
        "cannot use {} as the data directory: its disk has {free} free, but a new fleet needs \
         {needed}",
        path.display()
    );
    Err(ServerError::new(ErrorKind::Failed, message)
        .hint("free some space, or choose another directory with --data")
        .into())
}

/// Rejects a directory whose version file is invalid or newer than [`FORMAT_VERSION`].
fn check_format(path: &Path) -> anyhow::Result<()> {
    let Ok(text) = fs::read_to_string(path.join("version")) else { return Ok(()) };
    match text.trim().parse::<u32>() {
        Ok(found) if found <= FORMAT_VERSION => Ok(()),
        Ok(found) => Err(ServerError::invalid(format!(
            "{} has format {found}, created by a newer trued; this one supports up to \
             {FORMAT_VERSION}",
            path.display()
        ))
        .into()),
        Err(_) => Err(ServerError::invalid(format!(
            "{}: {text:?} is not a valid version",
            path.join("version").display()
        ))
        .into()),
    }
}

/// Replaces a file, so that a crash leaves either the old or the new content.
pub fn write_atomically(path: &Path, text: &str) -> anyhow::Result<()> {
    let temporary = path.with_extension("next");
    fs::write(&temporary, text)
        .and_then(|()| File::open(&temporary)?.sync_all())
        .and_then(|()| fs::rename(&temporary, path))
        .with_context(|| format!("writing {}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::error::kind_of;

    #[test]
    fn rejects_newer_format_without_changes() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("version"), "2\n").unwrap();
        let error = DataDirectory::acquire(directory.path()).unwrap_err();
        assert_eq!(kind_of(&error), ErrorKind::Invalid);
        assert!(error.to_string().contains("created by a newer trued"), "{error}");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn new_and_existing_directories_are_private() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("data");
        for _ in 0..2 {
            DataDirectory::acquire(&path).unwrap();
            assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o700);
            fs::set_permissions(&path, Permissions::from_mode(0o777)).unwrap();
        }
    }

    #[test]
    fn git_sees_only_the_policy() {
        let work_tree = tempfile::tempdir().unwrap();
        trued_testkit::git::git(work_tree.path(), &["init"]);
        let data = DataDirectory::acquire(&work_tree.path().join("data")).unwrap();
        fs::write(data.credentials_path("controller"), "").unwrap();
        fs::write(data.path().join("policy.toml"), "").unwrap();
        let staged = trued_testkit::git::git(work_tree.path(), &["add", "--dry-run", "."]);
        assert_eq!(staged, "add 'data/policy.toml'");
    }

    #[test]
    fn rejects_directory_of_another_user() {
        let directory = tempfile::tempdir().unwrap();
        if std::os::unix::fs::chown(directory.path(), Some(65_534), None).is_err() {
            return trued_testkit::skip("runs only with root");
        }
        let error = DataDirectory::acquire(directory.path()).unwrap_err();
        assert!(error.to_string().contains("belongs to user 65534"), "{error}");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    #[test]
    fn unusable_path_is_a_usage_error() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("file");
        fs::write(&file, "mine").unwrap();
        // Even root cannot create a directory in /proc.
        for (path, reason) in [
            (file.clone(), "it is a file"),
            (file.join("data"), "its parent is a file"),
            ("/proc/trued".into(), ""),
        ] {
            let error = DataDirectory::acquire(&path).unwrap_err();
            assert_eq!(kind_of(&error), ErrorKind::Invalid, "{error}");
            let message = format!("cannot use {} as the data directory: {reason}", path.display());
            assert!(error.to_string().starts_with(&message), "{error}");
        }
        assert_eq!(fs::read_to_string(&file).unwrap(), "mine");
        let full = directory_error(Path::new("/data"))(io::ErrorKind::StorageFull.into());
        assert_eq!(full.kind, ErrorKind::Failed);
    }

    #[test]
    fn lock_is_exclusive_until_dropped() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new/data");
        let first = DataDirectory::acquire(&path).unwrap();
        let error = DataDirectory::acquire(&path).unwrap_err();
        assert_eq!(kind_of(&error), ErrorKind::Invalid);
        assert!(error.to_string().starts_with("another `trued up` is running in "), "{error}");
        let up = UpFile { url: "http://127.0.0.1:1".to_owned(), pid: 1, ssh_url: None };
        first.write_up_file(&up).unwrap();
        drop(first);
        let next = DataDirectory::acquire(&path).unwrap();
        assert!(!UpFile::path(next.path()).exists(), "the stale URL must be removed");
    }

    #[test]
    fn resumes_start_interrupted_before_version_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        drop(DataDirectory::acquire(path).unwrap());
        // Simulate a crash or full disk between the write and the rename.
        fs::rename(path.join("version"), path.join("version").with_extension("next")).unwrap();
        DataDirectory::acquire(path).unwrap();
        assert!(path.join("version").exists());
    }

    #[test]
    fn rejects_directory_with_unrelated_files() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("goals")).unwrap();
        fs::create_dir(directory.path().join("fileservers")).unwrap();
        fs::write(directory.path().join("thesis.tex"), "mine").unwrap();
        let error = DataDirectory::acquire(directory.path()).unwrap_err();
        assert_eq!(kind_of(&error), ErrorKind::Invalid);
        assert!(error.to_string().ends_with("contains other files, such as thesis.tex"), "{error}");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 3, "no files may be added");
        fs::remove_file(directory.path().join("thesis.tex")).unwrap();
        DataDirectory::acquire(directory.path()).unwrap();
    }
}
