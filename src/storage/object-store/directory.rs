//! A store in a directory.
//!
//! Whoever can write to the store chooses its shape too. So every path is resolved one name at a
//! time from the open root, without following symbolic links, and only regular files are objects.

mod listing;

use crate::{StoreError, StoredObject};
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use listing::{Listing, names, remove_tree};
use object_store::PutMode;
use rustix::fs::{self as at, AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Seek as _, SeekFrom};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;
use trued_model::{ByteSize, Timestamp};

/// A deletion removes the directories that it empties, and may do so just after a writer created
/// them. The writer then starts again, at most this often.
const MAX_RESTARTS: u32 = 8;
/// A staged file this old has no writer: every upload times out far sooner.
const ABANDONED_AFTER: Duration = Duration::from_hours(24);
/// The mode bit that lets the group write.
const GROUP_WRITABLE: u32 = 0o020;
/// Separates the name of a staged file from its number. No key contains it.
const STAGED: char = '#';
const NO_FOLLOW: OFlags = OFlags::NOFOLLOW.union(OFlags::CLOEXEC);

/// The root of a store, as one operation found it.
#[derive(Debug, Clone)]
pub(crate) struct Directory {
    root: Arc<File>,
    path: PathBuf,
    device: u64,
    inode: u64,
    /// Whether the root is writable by its group. Components that run as different users share a
    /// store in this way, so new entries must then be writable by the group too.
    is_shared: bool,
}

impl Directory {
    /// Finds the directory that `path` names now. The operator may name it through a link.
    pub(crate) async fn open(path: &Path) -> Result<Self, StoreError> {
        let owned = path.to_owned();
        blocking(path, move || {
            let path = fs::canonicalize(owned)?;
            let root = open_directory(at::CWD, &path)?;
            let metadata = root.metadata()?;
            Ok(Self {
                root: Arc::new(root),
                path,
                device: metadata.dev(),
                inode: metadata.ino(),
                is_shared: metadata.mode() & GROUP_WRITABLE != 0,
            })
        })
        .await
    }

    /// Fails if the root was moved, unmounted or replaced since [`Self::open`].
    pub(crate) async fn check_unchanged(&self) -> Result<(), StoreError> {
        let now = Self::open(&self.path).await?;
        if now.device == self.device && now.inode == self.inode {
            return Ok(());
        }
        Err(StoreError::Unavailable(format!("{} was replaced", self.path.display())))
    }

    /// Returns the highest ancestor of the root that is on the same device.
    pub(crate) async fn mount_point(&self) -> Result<PathBuf, StoreError> {
        let mut path = self.path.clone();
        let device = self.device;
        blocking(&self.path, move || {
            while let Some(parent) = path.parent()
                && fs::metadata(parent)?.dev() == device
            {
                path.pop();
            }
            Ok(path)
        })
        .await
    }

    /// Opens an object at `offset`, and returns it with its size.
    pub(crate) async fn read(
        &self,
        key: &str,
        offset: u64,
    ) -> Result<Option<(ByteSize, File)>, StoreError> {
        self.find(key, move |directory, key| {
            let (parent, name) = directory.locate(key)?;
            require_regular(&parent, name)?;
            // A FIFO that has replaced the file meanwhile must not block this thread.
            let flags = NO_FOLLOW | OFlags::NONBLOCK;
            let mut file = File::from(at::openat(&parent, name, flags, Mode::empty())?);
            file.seek(SeekFrom::Start(offset))?;
            Ok((ByteSize::new(file.metadata()?.len()), file))
        })
        .await
    }

    /// Lists the objects below `prefix`, a page at a time.
    pub(crate) fn list(
        &self,
        prefix: String,
    ) -> BoxStream<'static, Result<StoredObject, StoreError>> {
        let directory = self.clone();
        let start = async move {
            let open =
                |directory: &Self, prefix: &str| Listing::new(directory.walk(prefix)?, prefix);
            let listing = directory.find(&prefix, open).await?;
            let next = move |listing| directory.clone().next_page(listing);
            Ok::<_, StoreError>(stream::try_unfold(listing, next))
        };
        let pages = stream::once(start).try_flatten();
        pages.map_ok(|page| stream::iter(page).map(Ok)).try_flatten().boxed()
    }

    async fn next_page(
        self,
        listing: Option<Listing>,
    ) -> Result<Option<(Vec<StoredObject>, Option<Listing>)>, StoreError> {
        let Some(listing) = listing else {
            // The listing of a vanished directory ends silently.
            return self.check_unchanged().await.map(|()| None);
        };
        blocking(&self.path, move || listing.next_page()).await.map(Some)
    }

    /// Returns the names of the directories directly below `prefix`.
    pub(crate) async fn subdirectories(&self, prefix: &str) -> Result<Vec<String>, StoreError> {
        let found = self.find(prefix, |directory, prefix| {
            let parent = directory.walk(prefix)?;
            let mut found = Vec::new();
            for name in names(&parent)? {
                let name = name?;
                if file_type(&parent, &name)? == Some(FileType::Directory) {
                    found.push(name);
                }
            }
            Ok(found)
        });
        let found = found.await?.unwrap_or_default();
        self.check_unchanged().await.map(|()| found)
    }

    /// Writes and syncs an object, which appears only if `body` ends without an error.
    pub(crate) async fn write(
        &self,
        key: &str,
        mut body: BoxStream<'_, io::Result<Bytes>>,
        mode: PutMode,
    ) -> Result<(), StoreError> {
        let path = self.path.join(key);
        let (file, staged) = self.run(key, Self::stage).await?;

        let mut file = tokio::fs::File::from_std(file);
        while let Some(chunk) = body.try_next().await? {
            file.write_all(&chunk).await.map_err(|error| unavailable(&path, &error))?;
        }
        // Only `flush` reports the error of the last write.
        file.flush().await.map_err(|error| unavailable(&path, &error))?;
        file.sync_all().await.map_err(|error| unavailable(&path, &error))?;

        if blocking(&path, move || staged.publish(&mode)).await? {
            // The open root outlasts a move, after which nobody would find the object.
            return self.check_unchanged().await;
        }
        Err(StoreError::AlreadyExists(key.to_owned()))
    }

    /// Durably gives an object a second key. A write replaces a file, so neither affects the other.
    pub(crate) async fn link(&self, from: &str, to: &str) -> Result<(), StoreError> {
        let from = from.to_owned();
        self.run(to, move |directory, to| {
            let (source, original) = directory.locate(&from)?;
            require_regular(&source, original)?;
            let (parents, name) = split(to)?;
            let parent = directory.create_directories(parents)?;
            at::linkat(&source, original, &parent, name, AtFlags::empty())?;
            parent.sync_all()
        })
        .await
    }

    /// Deletes whatever has this name, and returns the size of its objects. That includes what
    /// listings do not show, such as links and the staged files of killed writers.
    pub(crate) async fn delete(&self, key: &str) -> Result<ByteSize, StoreError> {
        let deleted = self.find(key, |directory, key| {
            let (parent, name) = directory.locate(key)?;
            let bytes = remove_tree(&parent, name)?;
            directory.remove_empty_parents(key);
            Ok(bytes)
        });
        Ok(deleted.await?.unwrap_or_default())
    }

    /// Deletes the staged files directly below `prefix` that have not been written for a long time.
    pub(crate) async fn delete_abandoned(
        &self,
        prefix: &str,
        now: Timestamp,
    ) -> Result<(), StoreError> {
        let before_seconds = (now - ABANDONED_AFTER).as_secs();
        let deleted = self.find(prefix, move |directory, prefix| {
            let parent = directory.walk(prefix)?;
            for name in names(&parent)? {
                let name = name?;
                let status = || at::statat(&parent, &name, AtFlags::SYMLINK_NOFOLLOW);
                if name.contains(STAGED) && status().is_ok_and(|at| at.st_mtime < before_seconds) {
                    remove_tree(&parent, &name)?;
                }
            }
            Ok(())
        });
        deleted.await.map(drop)
    }

    async fn run<T: Send + 'static>(
        &self,
        key: &str,
        work: impl FnOnce(&Self, &str) -> io::Result<T> + Send + 'static,
    ) -> Result<T, StoreError> {
        let directory = self.clone();
        let owned = key.to_owned();
        blocking(&self.path.join(key), move || work(&directory, &owned)).await
    }

    /// Like [`Self::run`], but returns `None` if the store is there and the key is not.
    async fn find<T: Send + 'static>(
        &self,
        key: &str,
        work: impl FnOnce(&Self, &str) -> io::Result<T> + Send + 'static,
    ) -> Result<Option<T>, StoreError> {
        let found = self.run(key, |directory, key| if_exists(work(directory, key))).await?;
        if found.is_none() {
            self.check_unchanged().await?;
        }
        Ok(found)
    }

    /// Opens the directory at `prefix`.
    fn walk(&self, prefix: &str) -> io::Result<File> {
        segments(prefix)
            .try_fold(self.root.try_clone()?, |parent, name| open_directory(parent, name?))
    }

    /// Opens the directory that contains `key`, and returns it with the last name.
    fn locate<'k>(&self, key: &'k str) -> io::Result<(File, &'k str)> {
        let (parents, name) = split(key)?;
        Ok((self.walk(parents)?, name))
    }

    /// Like [`Self::walk`], but creates what is missing.
    fn create_directories(&self, prefix: &str) -> io::Result<File> {
        let mode = if self.is_shared { 0o770 } else { 0o700 };
        segments(prefix).try_fold(self.root.try_clone()?, |parent, name| {
            let name = name?;
            if let Some(existing) = if_exists(open_directory(&parent, name))? {
                return Ok(existing);
            }
            match at::mkdirat(&parent, name, Mode::from_raw_mode(mode)) {
                Ok(()) | Err(Errno::EXIST) => parent.sync_all()?,
                Err(error) => return Err(error.into()),
            }
            open_directory(&parent, name).inspect(|created| override_umask(created, mode))
        })
    }

    /// Creates an empty file beside the object.
    fn stage(&self, key: &str) -> io::Result<(File, StagedFile)> {
        let mode = if self.is_shared { 0o660 } else { 0o600 };
        let flags = NO_FOLLOW | OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
        let (parents, destination) = split(key)?;
        let mut number = 1_u64;
        let mut restarts = 0;
        loop {
            let name = format!("{destination}{STAGED}{number}");
            let created = self.create_directories(parents).and_then(|parent| {
                let file = at::openat(&parent, &name, flags, Mode::from_raw_mode(mode))?;
                Ok((parent, File::from(file)))
            });
            match created {
                Ok((parent, file)) => {
                    override_umask(&file, mode);
                    let key = key.to_owned();
                    let entry = StagedEntry { directory: self.clone(), parent, name, key };
                    return Ok((file, StagedFile(Some(entry))));
                }
                Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
                Err(error) if error.kind() == ErrorKind::NotFound && restarts < MAX_RESTARTS => {
                    restarts += 1;
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn remove_empty_parents(&self, mut key: &str) {
        while let Some((prefix, _)) = key.rsplit_once('/')
            && let Ok((parent, name)) = self.locate(prefix)
            && at::unlinkat(parent, name, AtFlags::REMOVEDIR).is_ok()
        {
            key = prefix;
        }
    }
}

/// A file that is deleted on drop unless it was published.
struct StagedFile(Option<StagedEntry>);

struct StagedEntry {
    directory: Directory,
    parent: File,
    name: String,
    /// The key of the object that it becomes.
    key: String,
}

impl StagedFile {
    /// Gives the file its name. Returns `false` if `mode` forbids replacing an existing file.
    fn publish(mut self, mode: &PutMode) -> io::Result<bool> {
        let StagedEntry { parent, name, key, .. } = self.0.as_ref().ok_or(ErrorKind::NotFound)?;
        let (_, destination) = split(key)?;
        if *mode == PutMode::Create {
            // Unlike a rename, a hard link fails if the destination exists.
            match at::linkat(parent, name, parent, destination, AtFlags::empty()) {
                Err(Errno::EXIST) => return Ok(false),
                linked => linked?,
            }
            at::unlinkat(parent, name, AtFlags::empty())?;
        } else {
            at::renameat(parent, name, parent, destination)?;
        }
        // Another writer may stage a file under the name from now on.
        self.0.take().map_or(Ok(()), |entry| entry.parent.sync_all())?;
        Ok(true)
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        let Some(StagedEntry { directory, parent, name, key }) = self.0.take() else { return };
        let discard = move || {
            // The write was abandoned, so no caller is left to receive an error.
            let _ = at::unlinkat(parent, name, AtFlags::empty());
            directory.remove_empty_parents(&key);
        };
        // A network filesystem may hang, and must not take a thread of the runtime with it.
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(discard)),
            Err(_) => discard(),
        }
    }
}

/// Splits a key into its directories and its last name.
fn split(key: &str) -> io::Result<(&str, &str)> {
    let (parents, name) = key.rsplit_once('/').unwrap_or(("", key));
    Ok((parents, require_name(name)?))
}

fn segments(prefix: &str) -> impl Iterator<Item = io::Result<&str>> {
    prefix.split_terminator('/').map(require_name)
}

fn require_name(name: &str) -> io::Result<&str> {
    if matches!(name, "" | "." | "..") {
        return Err(io::Error::new(ErrorKind::InvalidInput, "the key is not a plain path"));
    }
    Ok(name)
}

/// A link is an error, not an absence: it may hide objects, which would then count as lost.
fn open_directory(parent: impl std::os::fd::AsFd, name: impl AsRef<Path>) -> io::Result<File> {
    let name = name.as_ref();
    match at::openat(parent, name, NO_FOLLOW | OFlags::DIRECTORY, Mode::empty()) {
        Err(Errno::NOTDIR | Errno::LOOP) => Err(io::Error::other(format!(
            "{} is not a directory; links inside a store are not followed",
            name.display()
        ))),
        opened => Ok(opened?.into()),
    }
}

fn file_type(parent: &File, name: &str) -> io::Result<Option<FileType>> {
    let status =
        if_exists(at::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW).map_err(Into::into))?;
    Ok(status.map(|status| FileType::from_raw_mode(status.st_mode)))
}

fn require_regular(parent: &File, name: &str) -> io::Result<()> {
    match file_type(parent, name)? {
        Some(FileType::RegularFile) => Ok(()),
        _ => Err(ErrorKind::NotFound.into()),
    }
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Adds the bits of `mode` that the umask removed, and keeps an inherited set-group-ID bit. Some
/// filesystems have fixed modes, so a failure is ignored.
fn override_umask(file: &File, mode: u32) {
    if let Ok(metadata) = file.metadata()
        && metadata.mode() & mode != mode
    {
        let _ = file.set_permissions(Permissions::from_mode(metadata.mode() | mode));
    }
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
