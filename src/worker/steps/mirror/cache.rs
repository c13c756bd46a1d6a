//! Disposable local copies of upstreams, so that a pull transfers only new objects.
//!
//! Each mirror has one directory, which its user locks. Workers can therefore share a scratch
//! directory. A copy is deleted when git fails on it, because it may be corrupt.

use super::GIT_TIMEOUT;
use anyhow::{Context as _, ensure};
use futures::StreamExt as _;
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime};
use tokio::io::{AsyncSeekExt as _, AsyncWriteExt as _};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio_util::io::ReaderStream;
use tokio_util::sync::CancellationToken;
use trued_git::refs::{RefEntry, RefSnapshot};
use trued_git::{Git, RunningGit};
use trued_model::fleet::ObjectFormat;
use trued_model::mirror::matches_pattern;
use trued_model::wire::OperationProgress;
use trued_object_store::lfs::LfsObject;
use trued_rpc::CallControl;
use trued_runtime::body::ByteStream;
use trued_upstream::Upstream;

/// File with a copy's size in bytes. Its modification time is that of the last fetch.
const SIZE_FILE: &str = "size";
/// Time without a fetch after which a copy is deleted. Its mirror may have been removed.
const MAX_AGE: Duration = Duration::from_hours(7 * 24);
/// Maximum output of a git command in bytes. Allows an object ID for each of four million refs.
const MAX_OUTPUT: usize = 320 << 20;

/// The locked cache directory of one mirror.
pub(super) struct MirrorCache {
    pub(super) git: Git,
    directory: PathBuf,
    progress: watch::Sender<Option<OperationProgress>>,
    cancel: CancellationToken,
    _lock: File,
}

impl MirrorCache {
    /// Creates and locks the directory `name` in this user's part of `scratch`.
    pub(super) async fn lock(
        scratch: &Path,
        name: String,
        control: &CallControl,
    ) -> anyhow::Result<Self> {
        let user = rustix::process::geteuid().as_raw();
        let root = std::path::absolute(scratch)?.join(format!("trued-mirrors-{user}"));
        let (progress, cancel) = (control.progress.clone(), control.cancel.clone());
        let context = format!("cannot use the mirror cache {}", root.display());
        let open = move || {
            DirBuilder::new().recursive(true).mode(0o700).create(&root)?;
            // Another user could plant a git configuration that runs commands.
            let metadata = fs::symlink_metadata(&root)?;
            let is_private = metadata.uid() == user && metadata.mode() & 0o777 == 0o700;
            ensure!(is_private, "it must be a directory with mode 0700 that this user owns");
            let directory = root.join("copies").join(name);
            fs::create_dir_all(&directory)?;
            let lock = try_lock(&directory).context("another attempt is using it")?;
            let cache = Self { git: Git::find(&root)?, directory, progress, cancel, _lock: lock };
            // A killed worker leaves key files behind.
            let _ = fs::remove_dir_all(cache.temporary_directory());
            fs::create_dir(cache.temporary_directory())?;
            anyhow::Ok(cache)
        };
        spawn_blocking(open).await?.context(context)
    }

    /// Returns a directory for files that last for one pull.
    pub(super) fn temporary_directory(&self) -> PathBuf {
        self.directory.join("tmp")
    }

    fn repository(&self) -> PathBuf {
        self.directory.join("git")
    }

    /// Deletes the least recently fetched copies that are not in use, until the others fit.
    pub(super) async fn evict_others(&self, max_bytes: u64) -> anyhow::Result<()> {
        let copies = self.directory.parent().context("the cache has no parent")?.to_owned();
        Ok(spawn_blocking(move || evict(&copies, max_bytes)).await??)
    }

    /// Fetches the refs that match `patterns`, and returns them.
    pub(super) async fn fetch(
        &self,
        upstream: &Upstream,
        format: ObjectFormat,
        patterns: &[String],
    ) -> anyhow::Result<Vec<RefEntry>> {
        let (directory, repository) = (self.directory.clone(), self.repository());
        let fetch = async {
            let report = |time| self.report_cpu_time("fetching", time);
            upstream.fetch(&repository, format, patterns, &report).await?;
            let gc = self.spawn("-c gc.auto=6700 -c gc.autoDetach=false gc --auto --quiet")?;
            self.finish(gc, "repacking the cache", "").await?;
            spawn_blocking(move || {
                fs::write(directory.join(SIZE_FILE), disk_usage(&directory).to_string())?;
                anyhow::Ok(RefSnapshot::read(&repository, format)?.list)
            })
            .await?
        };
        let mut refs = self.discard_on_error(fetch.await).await?;
        refs.retain(|(name, _)| patterns.iter().any(|pattern| matches_pattern(pattern, name)));
        Ok(refs)
    }

    /// Returns the objects among `ids` that the copy has.
    pub(super) async fn existing(&self, ids: &[String]) -> anyhow::Result<Vec<String>> {
        let git = self.spawn("cat-file --batch-check=%(objectname) --buffer")?;
        let output = self.finish(git, "comparing", &lines("", ids)).await;
        let output = String::from_utf8(self.discard_on_error(output).await?)?;
        Ok(output.lines().filter(|line| !line.contains(' ')).map(str::to_owned).collect())
    }

    /// Returns the LFS objects that `tips` need and `known` do not.
    pub(super) async fn lfs_pointers(
        &self,
        tips: &[String],
        known: &[String],
    ) -> anyhow::Result<Vec<LfsObject>> {
        let (repository, blobs) = (self.repository(), AtomicI64::new(0));
        let report = || {
            let count = blobs.fetch_add(1, Ordering::Relaxed);
            self.report(format!("searching for LFS pointers ({count} files)"));
        };
        let found =
            trued_upstream::lfs::find_pointers(&self.git, &repository, tips, known, &report);
        self.discard_on_error(found.await).await
    }

    /// Returns the size in bytes and the content of a thin pack from `known` to `tips`, or `None`
    /// without tips. The pack is written to a file first, because agents drop a silent upload.
    pub(super) async fn pack(
        &self,
        tips: &[String],
        known: &[String],
    ) -> anyhow::Result<Option<(u64, ByteStream)>> {
        if tips.is_empty() {
            return Ok(None);
        }
        let mut file = tokio::fs::File::from_std(tempfile::tempfile_in(&self.directory)?);
        let mut git = self.spawn("pack-objects --revs --thin --delta-base-offset --stdout -q")?;
        let mut output = git.stdout.take().context("git has no output")?;
        let input = [lines("", tips), lines("^", known)].concat();
        let copy = async { anyhow::Ok(tokio::io::copy(&mut output, &mut file).await?) };
        let packed = tokio::try_join!(copy, self.finish(git, "packing", &input));
        let (size, _) = self.discard_on_error(packed).await?;
        file.flush().await?;
        file.rewind().await?;
        Ok(Some((size, ReaderStream::with_capacity(file, 128 << 10).boxed())))
    }

    fn spawn(&self, arguments: &str) -> anyhow::Result<RunningGit> {
        let arguments = arguments.split(' ').map(OsString::from).collect();
        Ok(self.git.command(Some(&self.repository()), arguments).spawn()?)
    }

    /// Waits for git to succeed, and returns its output.
    async fn finish(&self, git: RunningGit, phase: &str, input: &str) -> anyhow::Result<Vec<u8>> {
        let report = |time| self.report_cpu_time(phase, time);
        let output = git
            .finish_with_progress(input.as_bytes(), MAX_OUTPUT, GIT_TIMEOUT, &self.cancel, &report)
            .await?;
        ensure!(output.ok(), "git failed while {phase}: {}", output.error_message());
        Ok(output.stdout)
    }

    async fn discard_on_error<T>(&self, result: anyhow::Result<T>) -> anyhow::Result<T> {
        if result.is_err() {
            let _ = tokio::fs::remove_dir_all(self.repository()).await;
            let _ = tokio::fs::remove_file(self.directory.join(SIZE_FILE)).await;
        }
        result
    }

    fn report_cpu_time(&self, phase: &str, time: Duration) {
        self.report(format!("{phase} ({} ms of CPU time)", time.as_millis()));
    }

    fn report(&self, phase: String) {
        self.progress.send_replace(Some(OperationProgress { phase, bytes: 0, total: 0 }));
    }
}

/// Formats one prefixed object ID per line.
fn lines(prefix: &str, ids: &[String]) -> String {
    ids.iter().flat_map(|id| [prefix, id.as_str(), "\n"]).collect()
}

/// Locks a directory. Returns `None` if it is in use, or was deleted before it was locked.
fn try_lock(directory: &Path) -> Option<File> {
    let file = File::open(directory).ok()?;
    file.try_lock().ok()?;
    (file.metadata().ok()?.ino() == fs::metadata(directory).ok()?.ino()).then_some(file)
}

/// Deletes unlocked copies that are too old, or do not fit into `max_bytes` with the newer ones.
fn evict(copies: &Path, max_bytes: u64) -> std::io::Result<()> {
    let mut entries = Vec::new();
    for entry in fs::read_dir(copies)? {
        let directory = entry?.path();
        let file = directory.join(SIZE_FILE);
        let fetched = fs::metadata(&file).and_then(|metadata| metadata.modified());
        let size: Option<u64> = fs::read_to_string(&file).ok().and_then(|text| text.parse().ok());
        // A copy without a size has never completed a fetch, and counts as too old.
        entries.push((fetched.unwrap_or(SystemTime::UNIX_EPOCH), size.unwrap_or(0), directory));
    }
    entries.sort();
    let mut total = 0_u64;
    for (fetched, size, directory) in entries.into_iter().rev() {
        let is_old = fetched.elapsed().is_ok_and(|age| age > MAX_AGE);
        if (is_old || total.saturating_add(size) > max_bytes)
            && let Some(_lock) = try_lock(&directory)
        {
            let _ = fs::remove_dir_all(&directory);
        } else {
            total = total.saturating_add(size);
        }
    }
    Ok(())
}

/// Returns the bytes that a directory tree occupies, ignoring unreadable entries.
fn disk_usage(directory: &Path) -> u64 {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_usage(&entry.path()),
        metadata => metadata.map_or(0, |metadata| metadata.blocks() * 512),
    };
    fs::read_dir(directory).into_iter().flatten().flatten().map(size).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_the_oldest_copies_unless_they_are_in_use() {
        let copies = tempfile::tempdir().unwrap();
        let names = ["newest", "older", "in-use", "expired"];
        for (name, hours) in names.into_iter().zip([1, 2, 3, 200]) {
            let file = copies.path().join(name).join(SIZE_FILE);
            fs::create_dir(file.parent().unwrap()).unwrap();
            fs::write(&file, "10").unwrap();
            let fetched = fs::metadata(&file).unwrap().modified().unwrap();
            let file = File::options().write(true).open(file).unwrap();
            file.set_modified(fetched - Duration::from_hours(hours)).unwrap();
        }
        let _lock = try_lock(&copies.path().join("in-use")).unwrap();
        assert!(try_lock(&copies.path().join("in-use")).is_none());
        let left = |max_bytes| {
            evict(copies.path(), max_bytes).unwrap();
            names.map(|name| copies.path().join(name).exists())
        };
        assert_eq!(left(100), [true, true, true, false]);
        assert_eq!(left(15), [true, false, true, false]);
    }
}
