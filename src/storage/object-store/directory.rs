//! A store in a directory. [`object_store`] reads, lists and deletes its files, but this module
//! writes them: the library would recreate a root that has vanished, and cannot set modes.

use crate::StoreError;
use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::stream::BoxStream;
use object_store::PutMode;
use object_store::local::LocalFileSystem;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;
use trued_model::Timestamp;

/// A deletion removes the directories that it empties, and may do so just after a writer created
/// them. The writer then starts again, at most this often.
const MAX_RESTARTS: u32 = 8;
/// A staged file this old has no writer: every upload times out far sooner.
const ABANDONED_AFTER: Duration = Duration::from_hours(24);
/// The mode bit that lets the group write.
const GROUP_WRITABLE: u32 = 0o020;

/// The root of a store, as one operation found it.
#[derive(Debug, Clone)]
pub(crate) struct Directory {
    pub(crate) files: LocalFileSystem,
    root: PathBuf,
    device: u64,
    inode: u64,
    /// Whether the root is writable by its group. Components that run as different users share a
    /// store in this way, so new entries must then be writable by the group too.
    is_shared: bool,
}

impl Directory {
    /// Finds the directory that `path` names now.
    pub(crate) async fn open(path: &Path) -> Result<Self, StoreError> {
        let owned = path.to_owned();
        blocking(path, move || {
            let root = fs::canonicalize(owned)?;
            let metadata = fs::metadata(&root)?;
            if !metadata.is_dir() {
                return Err(ErrorKind::NotADirectory.into());
            }
            Ok(Self {
                files: LocalFileSystem::new_with_prefix(&root)?.with_automatic_cleanup(true),
                root,
                device: metadata.dev(),
                inode: metadata.ino(),
                is_shared: metadata.mode() & GROUP_WRITABLE != 0,
            })
        })
        .await
    }

    /// Fails if the root was moved, unmounted or replaced since [`Self::open`].
    pub(crate) async fn check_unchanged(&self) -> Result<(), StoreError> {
        let now = Self::open(&self.root).await?;
        if now.device == self.device && now.inode == self.inode {
            return Ok(());
        }
        Err(StoreError::Unavailable(format!("{} was replaced", self.root.display())))
    }

    /// Returns the highest ancestor of the root that is on the same device.
    pub(crate) async fn mount_point(&self) -> Result<PathBuf, StoreError> {
        let mut path = self.root.clone();
        let device = self.device;
        blocking(&self.root, move || {
            while let Some(parent) = path.parent()
                && fs::metadata(parent)?.dev() == device
            {
                path.pop();
            }
            Ok(path)
        })
        .await
    }

    /// Writes and syncs an object, which appears only if `body` ends without an error.
    pub(crate) async fn write(
        &self,
        key: &str,
        mut body: BoxStream<'_, io::Result<Bytes>>,
        mode: PutMode,
    ) -> Result<(), StoreError> {
        let path = self.files.path_to_filesystem(&key.into())?;
        let directory = self.clone();
        let destination = path.clone();
        let (file, staged) = blocking(&path, move || directory.stage(&destination)).await?;

        let mut file = tokio::fs::File::from_std(file);
        while let Some(chunk) = body.try_next().await? {
            file.write_all(&chunk).await.map_err(|error| unavailable(&path, &error))?;
        }
        // Only `flush` reports the error of the last write.
        file.flush().await.map_err(|error| unavailable(&path, &error))?;
        file.sync_all().await.map_err(|error| unavailable(&path, &error))?;

        let destination = path.clone();
        if blocking(&path, move || staged.publish(&destination, &mode)).await? {
            return Ok(());
        }
        Err(StoreError::AlreadyExists(key.to_owned()))
    }

    /// Durably gives an object a second key. A write replaces a file, so neither affects the other.
    pub(crate) async fn link(&self, from: &str, to: &str) -> Result<(), StoreError> {
        let original = self.files.path_to_filesystem(&from.into())?;
        let path = self.files.path_to_filesystem(&to.into())?;
        let directory = self.clone();
        let destination = path.clone();
        blocking(&path, move || {
            directory.create_parents(&destination)?;
            fs::hard_link(original, &destination)?;
            sync_parent(&destination)
        })
        .await
    }

    /// Deletes what listings do not show below `prefix`: the staged files of killed writers.
    pub(crate) async fn delete_leftovers(&self, prefix: &str) -> Result<(), StoreError> {
        let path = self.files.path_to_filesystem(&prefix.into())?;
        let root = self.root.clone();
        let leftovers = path.clone();
        blocking(&path, move || {
            match fs::remove_dir_all(&leftovers) {
                Ok(()) => remove_empty_parents(&root, &leftovers),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
            Ok(())
        })
        .await
    }

    /// Deletes the staged files directly below `prefix` that have not been written for a long time.
    pub(crate) async fn delete_abandoned(
        &self,
        prefix: &str,
        now: Timestamp,
    ) -> Result<(), StoreError> {
        let path = self.files.path_to_filesystem(&prefix.into())?;
        let directory = path.clone();
        let before_seconds = (now - ABANDONED_AFTER).as_millis() / 1_000;
        blocking(&path, move || {
            if !directory.try_exists()? {
                return Ok(());
            }
            for entry in fs::read_dir(directory)? {
                let entry = entry?;
                let is_staged = entry.file_name().as_encoded_bytes().contains(&b'#');
                if is_staged && entry.metadata().is_ok_and(|file| file.mtime() < before_seconds) {
                    fs::remove_file(entry.path())?;
                }
            }
            Ok(())
        })
        .await
    }

    /// Creates an empty file beside `destination`. Listings skip names that end in `#NUMBER`.
    fn stage(&self, destination: &Path) -> io::Result<(File, StagedFile)> {
        let mode = if self.is_shared { 0o660 } else { 0o600 };
        let mut number = 1_u64;
        let mut restarts = 0;
        loop {
            let mut path = destination.as_os_str().to_owned();
            path.push(format!("#{number}"));
            let path = PathBuf::from(path);
            let created = self.create_parents(destination).and_then(|()| {
                OpenOptions::new().write(true).create_new(true).mode(mode).open(&path)
            });
            match created {
                Ok(file) => {
                    override_umask(&path, mode);
                    return Ok((file, StagedFile { root: self.root.clone(), path: Some(path) }));
                }
                Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
                Err(error) if error.kind() == ErrorKind::NotFound && restarts < MAX_RESTARTS => {
                    restarts += 1;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Creates the missing directories between the root and `path`, but never the root.
    fn create_parents(&self, path: &Path) -> io::Result<()> {
        let Some(parent) = path.parent().filter(|parent| *parent != self.root && !parent.exists())
        else {
            return Ok(());
        };
        self.create_parents(parent)?;
        let mode = if self.is_shared { 0o770 } else { 0o700 };
        match DirBuilder::new().mode(mode).create(parent) {
            Ok(()) => override_umask(parent, mode),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
        sync_parent(parent)
    }
}

/// A file that is deleted on drop unless it was published.
struct StagedFile {
    root: PathBuf,
    path: Option<PathBuf>,
}

impl StagedFile {
    /// Gives the file its name. Returns `false` if `mode` forbids replacing an existing file.
    fn publish(mut self, destination: &Path, mode: &PutMode) -> io::Result<bool> {
        let path = self.path.as_deref().ok_or(ErrorKind::NotFound)?;
        if *mode == PutMode::Create {
            // Unlike a rename, a hard link fails if the destination exists.
            match fs::hard_link(path, destination) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(false),
                linked => linked?,
            }
            fs::remove_file(path)?;
        } else {
            fs::rename(path, destination)?;
        }
        self.path = None;
        sync_parent(destination)?;
        Ok(true)
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        let Some(path) = self.path.take() else { return };
        let root = std::mem::take(&mut self.root);
        let discard = move || {
            // The write was abandoned, so no caller is left to receive an error.
            let _ = fs::remove_file(&path);
            remove_empty_parents(&root, &path);
        };
        // A network filesystem may hang, and must not take a thread of the runtime with it.
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(discard)),
            Err(_) => discard(),
        }
    }
}

/// Adds the bits of `mode` that the umask removed, and keeps an inherited set-group-ID bit. Some
/// filesystems have fixed modes, so a failure is ignored.
fn override_umask(path: &Path, mode: u32) {
    if let Ok(metadata) = fs::metadata(path)
        && metadata.mode() & mode != mode
    {
        let _ = fs::set_permissions(path, Permissions::from_mode(metadata.mode() | mode));
    }
}

fn remove_empty_parents(root: &Path, path: &Path) {
    for parent in path.ancestors().skip(1) {
        if parent == root || fs::remove_dir(parent).is_err() {
            return;
        }
    }
}

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

/// Runs file operations off the runtime's threads. An error names `path`.
async fn blocking<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, StoreError> {
    let result = trued_runtime::blocking::run(work).await.map_err(io::Error::from).flatten();
    result.map_err(|error| unavailable(path, &error))
}

fn unavailable(path: &Path, error: &io::Error) -> StoreError {
    StoreError::Unavailable(format!("{}: {error}", path.display()))
}
