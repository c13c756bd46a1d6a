//! Repacks a replica into one pack of reachable objects with a bitmap and one cruft pack, and
//! writes a multi-pack index and a commit-graph.
//!
//! New packs are written to a temporary directory, synced, and installed together. The old packs
//! are deleted once the readers that predate the new packs and all transfers have finished.
//! Otherwise the statistics report them, and the next repack does nothing but delete them. Pushes
//! continue meanwhile, so objects that became reachable again are repacked before the deletion.
//!
//! A push may need unreachable objects, and so may an operator who restores overwritten refs. They
//! are therefore dated by the first repack that finds them, and kept until they [expire](expiry).
//! A prune writes no cruft pack, and deletes them at once.
//!
//! A fork keeps its base and top-up for as long as [`sharing`] allows. Only its own objects are
//! then rewritten, and it gets no bitmap, commit-graph or multi-pack index of its own.

mod expiry;
pub(super) mod geometric;
mod sharing;
mod top_up;
mod unreached;

use super::commit_graph;
use crate::replica::base::pack_file;
use crate::replica::git::{GIT_TIMEOUT, GitContext, exit_error, lines, process_error, range};
use crate::replica::pack_moves::{self, remove_multi_pack_index};
use crate::replica::packs::{self, ObjectListing};
use crate::replica::pins::DeletionGuard;
use crate::replica::shared_files::{SharedFiles, diagnose_shared_files};
use crate::replica::store::shared_reads::Reuse;
use crate::replica::store::{OperationContext, ReplicaStore};
use crate::replica::{derived, git_dir, objects, sanitize};
use crate::{disk, errors};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;
use trued_git::refs::RefSnapshot;
use trued_model::ByteSize;
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::wire::query::RepackQuery;
use trued_model::wire::{RepackResponse, RpcError, RpcErrorCode};
use trued_runtime::clock;

/// Pack count that needs no repack: one pack and one cruft pack, besides shared ones.
const MAX_PACKS: usize = 2;
/// Settings of `pack-objects`. Git's defaults use every CPU and unlimited memory per thread. With
/// these, it compresses less instead of using more than about 1.5 GiB beyond its list of objects.
pub(super) const PACK_SETTINGS: [(&str, &str); 9] = [
    ("pack.threads", "2"),
    ("pack.windowMemory", "256m"),
    ("pack.deltaCacheSize", "128m"),
    ("core.bigFileThreshold", "128m"),
    // Branches and tags form one island, named by what the patterns capture.
    ("pack.island", "(refs)/heads/"),
    ("pack.island", "(refs)/tags/"),
    ("pack.islandCore", "refs"),
    // A clone walks from each tip that has no bitmap to a commit that has one.
    ("pack.preferBitmapTips", "refs/heads/"),
    ("pack.preferBitmapTips", "refs/tags/"),
];
/// Options of `pack-objects` for a main pack. What a clone needs comes first, and is no delta of an
/// object that only other refs reach, such as `refs/pull/*`. The packer can then copy it unchanged.
pub(super) const MAIN_PACK_OPTIONS: [&str; 2] = ["--write-bitmap-index", "--delta-islands"];
/// How long to wait for readers to finish.
const READER_WAIT_TIMEOUT: Duration =
    if cfg!(test) { Duration::from_secs(1) } else { Duration::from_mins(2) };
/// Interval between checks for readers.
const READER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout of the final reachability pass, which blocks readers and pushes.
const FINAL_PASS_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum bytes of output of `pack-objects`, which prints only the names of the new packs.
const MAX_PACK_OBJECTS_OUTPUT: usize = 1 << 20;

/// Repacks a replica into one pack with a bitmap, a cruft pack and a commit-graph. Nothing that a
/// reader needs is deleted, and unreachable objects are kept until they expire.
///
/// # Errors
/// Returns `NotFound`, `Corrupt`, `DiskFull`, `Cancelled` or `Failed`. `Failed` includes the case
/// that packs replaced by the last repack cannot be deleted yet.
pub async fn repack(
    store: &ReplicaStore,
    id: RepositoryId,
    expiry: RepackQuery,
    work: &OperationContext,
) -> Result<RepackResponse, RpcError> {
    if expiry.now.is_some() {
        super::ref_backups::remove_expired(store, expiry::earliest_now(expiry)).await;
    }
    run(store, id, Purpose::Repack(expiry), work).await
}

/// Decides which unreachable objects are deleted.
#[derive(Debug, Clone, Copy)]
pub(super) enum Purpose<'a> {
    /// Those that have expired. Clients take precedence.
    Repack(RepackQuery),
    /// All, except the history of these objects. Clients that would delay that are evicted.
    Purge(&'a [String]),
}

/// Like [`repack`], for any purpose.
pub(super) async fn run(
    store: &ReplicaStore,
    id: RepositoryId,
    purpose: Purpose<'_>,
    work: &OperationContext,
) -> Result<RepackResponse, RpcError> {
    let replica = git_dir::open(store, id).await?;
    let lock = store.layout.lock(id);
    let repacker = Repacker { purpose, ..Repacker::new(store, id, &replica, &lock, work) };
    let result = repacker.run().await;
    if result.is_err() {
        // Temporary files may be as large as the replica. The next repack removes any that remain.
        let path = repacker.path();
        let _ = disk::blocking(move || sanitize::remove_temporary(&path)).await;
    }
    store.record_repack(id).await;
    if result.as_ref().is_err_and(|error| error.code == RpcErrorCode::Corrupt) {
        diagnose_shared_files(store, id, work).await;
    }
    result
}

/// State of one repack.
struct Repacker<'a> {
    store: &'a ReplicaStore,
    id: RepositoryId,
    context: GitContext<'a>,
    work: &'a OperationContext,
    format: ObjectFormat,
    purpose: Purpose<'a>,
}

impl<'a> Repacker<'a> {
    fn new(
        store: &'a ReplicaStore,
        id: RepositoryId,
        replica: &'a git_dir::OpenReplica,
        lock: &'a Path,
        work: &'a OperationContext,
    ) -> Self {
        let context = GitContext {
            git: &store.git,
            repository: &replica.path,
            lock: Some(lock),
            cancel: &work.cancel,
            on_progress: None,
        };
        let purpose = Purpose::Repack(RepackQuery::default());
        Self { store, id, context, work, format: replica.format, purpose }
    }

    /// Returns what the database has said about expiry.
    fn expiry(&self) -> RepackQuery {
        match self.purpose {
            Purpose::Repack(expiry) => expiry,
            Purpose::Purge(_) => RepackQuery::default(),
        }
    }

    const fn is_purge(&self) -> bool {
        matches!(self.purpose, Purpose::Purge(_))
    }

    async fn run(&self) -> Result<RepackResponse, RpcError> {
        if let Some(shared) = SharedFiles::of(self.store, self.id, self.format).await {
            shared.check_indexes(self.store, self.work).await?;
        }
        // A corrupt commit-graph or bitmap could make git omit reachable objects from the new pack.
        let path = self.path();
        let format = self.format;
        disk::blocking(move || derived::remove_corrupt(&path, format)).await?;

        super::foreign_packs::tidy(self.context, format, Duration::ZERO).await?;
        let found = self.scan().await?;
        let initial_packs = found.packs.len();
        let initial_loose = found.loose;
        let had_old_packs = self.delete_previously_replaced().await?;
        // Packing again could leave old packs again, so a busy replica would never rest.
        if had_old_packs && !self.is_purge() && self.expiry().idle_version.is_none() {
            return self.finish(initial_packs, initial_loose).await;
        }
        let before = if had_old_packs { self.scan().await? } else { found };

        let mut tips = self.tips().await?;
        if let Purpose::Purge(keep) = self.purpose {
            tips.extend(self.complete_histories(keep).await?);
            // Tips are looked up by binary search.
            tips.sort_unstable();
        }
        let expired_all = expiry::covers_all(self).await?;
        let is_prune = self.is_purge() || expired_all;
        let decision = sharing::decide(self, &before, &tips, is_prune).await?;
        let base = decision.kept;
        // A prune is followed by the deletion of quarantined copies, and git does not read a kept
        // base's blobs. Once a pack is unlinked, its corruption cannot be traced to other forks.
        if let Some(linked) = &before.base {
            let mut shared = SharedFiles::new(self.id, &self.path(), format, linked.clone());
            shared.add_top_ups(&before.linked);
            if !is_prune && base.is_some() {
                shared.skip_base();
            }
            shared.check_now(self.store, Reuse::Never, self.work).await?;
        }
        let kept_bytes: ByteSize = decision.kept_packs().map(|stem| before.pack_bytes(stem)).sum();
        let _reservation = match self.store.reserve(before.bytes().saturating_sub(kept_bytes)) {
            // A prune is how space is freed, and it writes only what is reachable.
            Err(error)
                if is_prune && before.base.is_none() && error.code == RpcErrorCode::DiskFull =>
            {
                self.store.reserve(self.estimate_pruned(&tips).await?.min(before.bytes()))?
            }
            reserved => reserved?,
        };

        let has_bitmap = before.files.iter().any(|file| file.path.ends_with(".bitmap"));
        let well_packed = before.packs.len() <= MAX_PACKS + decision.kept_packs().count()
            && before.stats().unpacked_bytes == ByteSize::ZERO
            && has_bitmap
            && base.is_some() == before.base.is_some()
            && decision.top_up == before.top_up();
        if is_prune {
            self.prune(&before, decision, &tips).await?;
        } else if !well_packed || expiry::is_due(self.expiry()) {
            self.pack(&before, decision, &tips).await?;
        }
        Ok(RepackResponse { expired_all, ..self.finish(initial_packs, initial_loose).await? })
    }

    /// Estimates the size of a pack of the history of `tips`, which takes a walk of all of it.
    async fn estimate_pruned(&self, tips: &[String]) -> Result<ByteSize, RpcError> {
        let on_progress = self.work.cpu_progress("measuring reachable objects");
        let context = GitContext { on_progress: Some(&on_progress), ..self.context };
        let arguments = ["rev-list", "--objects", "--disk-usage", "--stdin"];
        let output =
            context.output(&arguments, lines(tips).as_bytes(), MAX_PACK_OBJECTS_OUTPUT).await?;
        if !output.ok() {
            return Err(exit_error(RpcErrorCode::Corrupt, &output));
        }
        let bytes = String::from_utf8_lossy(&output.stdout).trim().parse::<u64>();
        let bytes = bytes.map_err(|error| {
            RpcError::new(
                RpcErrorCode::Failed,
                format!("cannot measure reachable objects: {error}"),
            )
        })?;
        // The addition is for indexes, and for deltas whose base is deleted.
        Ok(ByteSize::new(bytes.saturating_add(bytes / 4)))
    }

    /// Writes the indexes, and measures the replica.
    async fn finish(
        &self,
        initial_packs: usize,
        initial_loose: i64,
    ) -> Result<RepackResponse, RpcError> {
        self.write_indexes().await?;
        let after = self.scan().await?;
        let path = self.path();
        let bytes = disk::blocking(move || Ok(disk::usage(&path))).await?;
        Ok(RepackResponse {
            bytes,
            pack_stats: after.stats(),
            message: format_summary(initial_packs, initial_loose, &after),
            expired_all: false,
        })
    }

    /// Removes temporary files, checks pack trailers and lists the object files.
    async fn scan(&self) -> Result<ObjectListing, RpcError> {
        let path = self.path();
        let format = self.format;
        disk::blocking(move || {
            sanitize::remove_temporary(&path)?;
            let objects = packs::scan(&path)?;
            packs::check_trailers(&path, &objects.packs, format)?;
            Ok(objects)
        })
        .await
    }

    /// Deletes packs that the previous repack replaced, and returns whether there were any. This
    /// must succeed before another full pack is written, or a replica that always has readers would
    /// fill the disk.
    async fn delete_previously_replaced(&self) -> Result<bool, RpcError> {
        let directory = self.pack_dir();
        let old = disk::blocking(move || pack_moves::replaced(&directory)).await?;
        if old.is_empty() {
            return Ok(false);
        }
        let count = old.len();
        // Probe for readers first and release the guard, because the reachability walk is slow.
        let no_readers = self.wait_for_readers().await?.is_some();
        if no_readers && self.delete_replaced(&[], Vec::new()).await? {
            return Ok(true);
        }
        // Pushes keep adding packs. A multi-pack index keeps reads cheap meanwhile.
        self.write_indexes().await?;
        let message =
            format!("repack skipped: {count} old packs stay because readers are still using them");
        Err(RpcError::new(RpcErrorCode::Busy, message))
    }

    /// Writes new packs and deletes the old ones, unless readers still use them.
    async fn pack(
        &self,
        before: &ObjectListing,
        decision: sharing::Decision<'_>,
        tips: &[String],
    ) -> Result<(), RpcError> {
        self.refresh_mtimes(before, decision).await?;
        let reachable = self.pack_reachable(tips, decision).await?;
        let cruft = self.pack_unreachable(&reachable, &before.packs).await?;
        let old = &before.packs - &(&reachable | &cruft);
        self.replace(old).await?;
        self.delete_replaced(tips, Vec::new()).await.map(drop)
    }

    /// Packs the history of the refs and of `tips`, and deletes all other objects of `before`.
    async fn prune(
        &self,
        before: &ObjectListing,
        decision: sharing::Decision<'_>,
        tips: &[String],
    ) -> Result<(), RpcError> {
        if decision.kept.is_none() {
            sharing::end(self, before).await?;
            // Git trusts a commit-graph, so it would accept a push whose parent was deleted.
            let path = self.path();
            disk::blocking(move || derived::remove_commit_graph(&path)).await?;
        }

        let old = &before.packs - &self.pack_reachable(tips, decision).await?;
        self.replace(old).await?;
        let loose = before.loose_paths().map(|path| self.path().join(path)).collect();
        if self.delete_replaced(tips, loose).await? {
            return Ok(());
        }
        let message = "not pruned yet: old packs stay because readers are still using them";
        Err(RpcError::new(RpcErrorCode::Busy, message))
    }

    /// Returns those of `tips` that exist, or none if the history of one is incomplete. An
    /// interrupted fetch can leave such a tip, which must not prevent the prune.
    async fn complete_histories(&self, tips: &[String]) -> Result<Vec<String>, RpcError> {
        let missing: BTreeSet<_> =
            objects::missing(self.context, tips).await?.into_iter().collect();
        let tips: Vec<_> = tips.iter().filter(|tip| !missing.contains(*tip)).cloned().collect();
        let on_progress = self.work.cpu_progress("checking connectivity");
        let context = GitContext { on_progress: Some(&on_progress), ..self.context };
        match objects::check_connectivity(context, &tips).await {
            Err(error) if error.code == RpcErrorCode::Corrupt => Ok(Vec::new()),
            checked => checked.map(|()| tips),
        }
    }

    /// Installs the new packs and marks `old` for deletion.
    async fn replace(&self, old: BTreeSet<String>) -> Result<(), RpcError> {
        self.install().await?;
        self.redirect_readers().await?;
        let directory = self.pack_dir();
        disk::blocking(move || pack_moves::mark_replaced(&directory, &old)).await
    }

    /// Makes later readers independent of the packs that the installed ones replace.
    async fn redirect_readers(&self) -> Result<(), RpcError> {
        let directory = self.pack_dir();
        // The multi-pack index would direct new readers to the old packs.
        disk::blocking(move || remove_multi_pack_index(&directory)).await?;
        self.store.pins.packs_replaced(self.id);
        Ok(())
    }

    /// Starts the retention period of newly unreachable objects. Git uses a file's modification
    /// time as the age of its objects, but an object in an old pack may have become unreachable
    /// just now. A shared pack that stays is not touched, and any other is copied first. The
    /// copy of a base continues the retention period that began while it was shared.
    async fn refresh_mtimes(
        &self,
        before: &ObjectListing,
        decision: sharing::Decision<'_>,
    ) -> Result<(), RpcError> {
        sharing::unshare(self, before, decision).await?;
        let path = self.path();
        let base = before.base.as_ref().map(|base| path.join(pack_file(&base.pack, "pack")));
        let kept: Vec<PathBuf> =
            decision.kept_packs().map(|stem| path.join(pack_file(stem, "pack"))).collect();
        let files = files_without_mtimes(before).into_iter().map(move |file| path.join(file));
        let now = expiry::start(self.expiry());
        let base_time = decision.unreached_since.unwrap_or(now);
        disk::blocking(move || {
            for file in files {
                if kept.contains(&file) {
                    continue;
                }
                let is_base = Some(&file) == base.as_ref();
                let time = disk::system_time(if is_base { base_time } else { now });
                let touched = File::open(&file).and_then(|open| open.set_modified(time));
                touched.map_err(|error| {
                    disk::io_error("cannot set the modification time of", &file, &error)
                })?;
            }
            Ok(())
        })
        .await
    }

    /// Returns the objects that HEAD and the refs currently point to.
    async fn tips(&self) -> Result<Vec<String>, RpcError> {
        let path = self.path();
        let format = self.format;
        disk::blocking(move || Ok(RefSnapshot::read(&path, format)?.tips())).await
    }

    /// Writes all reachable objects to one pack with a bitmap. Git reads the refs later, so `tips`
    /// is passed to include their history even if the refs have moved. If shared packs stay, writes
    /// only the objects that they lack, and no bitmap. Returns the packs that hold the history.
    async fn pack_reachable(
        &self,
        tips: &[String],
        decision: sharing::Decision<'_>,
    ) -> Result<BTreeSet<String>, RpcError> {
        let mut arguments = vec!["--all".to_owned()];
        arguments.extend(decision.kept_packs().map(|stem| format!("--keep-pack={stem}.pack")));
        if decision.kept.is_none() {
            arguments.extend(MAIN_PACK_OPTIONS.map(str::to_owned));
        }
        let mut packs =
            self.pack_objects(arguments, &lines(tips), "packing reachable objects", None).await?;
        packs.extend(decision.kept_packs().map(str::to_owned));
        Ok(packs)
    }

    /// Writes unexpired unreachable objects to a cruft pack.
    async fn pack_unreachable(
        &self,
        reachable: &BTreeSet<String>,
        before: &BTreeSet<String>,
    ) -> Result<BTreeSet<String>, RpcError> {
        let expired = expiry::cutoff(self.expiry());
        let arguments =
            vec!["--cruft".to_owned(), format!("--cruft-expiration=@{} +0000", expired.as_secs())];
        // Git omits the objects of the listed packs. A leading `-` marks a pack that will be
        // deleted.
        let kept_packs = reachable.iter().map(|stem| format!("{stem}.pack\n"));
        let discarded_packs = before.difference(reachable).map(|stem| format!("-{stem}.pack\n"));
        let input: String = kept_packs.chain(discarded_packs).collect();
        self.pack_objects(arguments, &input, "packing unreachable objects", None).await
    }

    /// Packs objects that a push made reachable again and that exist only in replaced packs. The
    /// history of `known` is already in retained packs. Returns the current tips.
    async fn pack_newly_reachable(
        &self,
        known: &[String],
        timeout: Option<Duration>,
    ) -> Result<Vec<String>, RpcError> {
        let tips = self.tips().await?;
        let new: Vec<String> =
            tips.iter().filter(|tip| known.binary_search(tip).is_err()).cloned().collect();
        if new.is_empty() {
            return Ok(tips);
        }
        let path = self.path();
        let directory = self.pack_dir();
        let kept_packs = disk::blocking(move || {
            Ok(&packs::scan(&path)?.packs - &pack_moves::replaced(&directory)?)
        })
        .await?;

        let keep_options = kept_packs.iter().map(|stem| format!("--keep-pack={stem}.pack"));
        let arguments = std::iter::once("--revs".to_owned()).chain(keep_options).collect();
        let input = range(&new, known);
        self.pack_objects(arguments, &input, "packing newly reachable objects", timeout).await?;
        self.install().await?;
        Ok(tips)
    }

    /// Writes packs to the temporary directory and returns their names. Runs throttled, or at full
    /// speed if a timeout is given.
    async fn pack_objects(
        &self,
        options: Vec<String>,
        input: &str,
        phase: &str,
        timeout: Option<Duration>,
    ) -> Result<BTreeSet<String>, RpcError> {
        let temp_dir = self.path().join(pack_moves::REPACK_TMP_DIR);
        let directory = temp_dir.join("pack");
        disk::blocking(move || {
            fs::create_dir_all(&directory)
                .map_err(|error| disk::io_error("cannot create", &directory, &error))
        })
        .await?;

        let mut arguments = ["pack-objects", "--non-empty", "--delta-base-offset", "-q"]
            .map(OsString::from)
            .to_vec();
        arguments.extend(options.into_iter().map(OsString::from));
        arguments.push(format!("{}/pack/pack", pack_moves::REPACK_TMP_DIR).into());
        let mut command = self.context.git.command(Some(self.context.repository), arguments);
        for (key, value) in PACK_SETTINGS {
            command = command.setting(key, value);
        }
        // This command must see the previous pack, which is not installed yet.
        let command = command.env("GIT_ALTERNATE_OBJECT_DIRECTORIES", temp_dir.into());
        let command = match self.context.lock {
            Some(lock) => command.inherit_lock(lock.to_path_buf()),
            None => command,
        };

        self.work.report(phase);
        let input = input.as_bytes();
        let cancel = self.context.cancel;
        let pause = |run_time| self.work.pause_git(phase, run_time);
        let output = if let Some(timeout) = timeout {
            command.run(input, MAX_PACK_OBJECTS_OUTPUT, timeout, cancel).await
        } else {
            let git = command.spawn().map_err(|error| process_error(&error))?;
            git.finish_throttled(input, GIT_TIMEOUT, cancel, pause).await
        };
        let output = output.map_err(|error| process_error(&error))?;
        if !output.ok() {
            return Err(exit_error(RpcErrorCode::Corrupt, &output));
        }
        let text = String::from_utf8_lossy(&output.stdout);
        Ok(text.split_whitespace().map(|hash| format!("pack-{hash}")).collect())
    }

    /// Syncs and installs the new packs.
    async fn install(&self) -> Result<(), RpcError> {
        let temp_dir = self.path().join(pack_moves::REPACK_TMP_DIR);
        disk::blocking(move || disk::sync_tree(&temp_dir)).await?;
        self.install_synced().await
    }

    async fn install_synced(&self) -> Result<(), RpcError> {
        let temp_dir = self.path().join(pack_moves::REPACK_TMP_DIR);
        let packs = temp_dir.join("pack");
        pack_moves::install(self.store, self.id, packs).await?;
        // Files that already existed stay behind. Installing them again without their `.mtimes`
        // file would discard the object timestamps.
        disk::blocking(move || disk::remove_tree(&temp_dir)).await
    }

    /// Writes the multi-pack index and the commit-graph.
    async fn write_indexes(&self) -> Result<(), RpcError> {
        self.work.report("writing indexes");
        let objects = self.scan().await?;
        // A fork's indexes would be as large as the base's, and would not be shared.
        if objects.packs.is_empty() || objects.base.is_some() {
            return Ok(());
        }

        let index_names: Vec<String> =
            objects.packs.iter().map(|stem| format!("{stem}.idx\n")).collect();
        let arguments =
            ["multi-pack-index", "write", "--no-progress", "--stdin-packs"].map(OsString::from);
        self.context
            .run_checked(arguments.to_vec(), index_names.concat().as_bytes(), RpcErrorCode::Corrupt)
            .await?;

        // Write it anew instead of extending it, because it must not list the deleted commits.
        commit_graph::write(self.context, commit_graph::FILTER_TIMEOUT, RpcErrorCode::Corrupt)
            .await?;
        self.sync().await
    }

    /// Waits for permission to delete replaced packs. Returns `None` after [`READER_WAIT_TIMEOUT`].
    async fn wait_for_readers(&self) -> Result<Option<DeletionGuard>, RpcError> {
        if self.is_purge() {
            self.store.pins.evict_clients(self.id).await;
        }
        let deadline = Instant::now() + READER_WAIT_TIMEOUT;
        loop {
            if let Some(guard) = self.store.pins.delete(self.id).await
                && !self.store.transfer_pins.is_pinned(self.id, clock::now())
            {
                return Ok(Some(guard));
            }
            if Instant::now() > deadline {
                return Ok(None);
            }
            self.work.report("waiting for readers to finish");
            let pause = tokio::time::sleep(READER_POLL_INTERVAL);
            let waited = self.context.cancel.run_until_cancelled(pause).await;
            waited.ok_or_else(errors::cancelled)?;
        }
    }

    /// Deletes replaced packs, the files in `loose` and redundant loose objects once no reader
    /// needs them. Returns whether it did. The history of `known` is already in retained packs.
    async fn delete_replaced(
        &self,
        known: &[String],
        loose: Vec<PathBuf>,
    ) -> Result<bool, RpcError> {
        let known = self.pack_newly_reachable(known, None).await?;
        let Some(deletion) = self.wait_for_readers().await? else { return Ok(false) };
        deletion.drops_objects();
        // Repeat for the pushes that arrived meanwhile. Later pushes are blocked, and very little
        // work remains.
        self.pack_newly_reachable(&known, Some(FINAL_PASS_TIMEOUT)).await?;

        let directory = self.pack_dir();
        // List these only now: packs are named by content, so a replaced pack may have been written
        // or pushed again.
        let old = disk::blocking(move || {
            let incomplete = pack_moves::incomplete(&disk::list_names(&directory)?);
            Ok(&pack_moves::replaced(&directory)? | &incomplete)
        });
        self.delete_packs(old.await?).await?;
        let directory = self.pack_dir();
        disk::blocking(move || pack_moves::clean_up(&directory)).await?;
        disk::blocking(move || disk::remove_files(&loose)).await?;
        drop(deletion);

        let arguments = ["prune-packed", "-q"].map(OsString::from).to_vec();
        self.context.run_checked(arguments, b"", RpcErrorCode::Corrupt).await?;
        Ok(true)
    }

    /// Deletes packs, and first the multi-pack index that may refer to them.
    async fn delete_packs(&self, packs: BTreeSet<String>) -> Result<(), RpcError> {
        let directory = self.pack_dir();
        disk::blocking(move || remove_multi_pack_index(&directory)).await?;
        pack_moves::delete(self.store, self.id, packs).await
    }

    async fn sync(&self) -> Result<(), RpcError> {
        let objects = self.path().join("objects");
        disk::blocking(move || {
            disk::sync_tree(&objects.join("pack"))?;
            let info = objects.join("info");
            if info.is_dir() { disk::sync_tree(&info) } else { Ok(()) }
        })
        .await
    }

    fn path(&self) -> PathBuf {
        self.context.repository.to_path_buf()
    }

    fn pack_dir(&self) -> PathBuf {
        self.context.repository.join("objects/pack")
    }
}

/// Returns the files without per-object timestamps: loose objects and all packs except cruft packs.
fn files_without_mtimes(objects: &ObjectListing) -> Vec<String> {
    let paths = || objects.files.iter().map(|file| file.path.as_str());
    let dated: BTreeSet<&str> = paths().filter_map(|path| path.strip_suffix(".mtimes")).collect();
    let is_undated = |path: &&str| match path.strip_suffix(".pack") {
        Some(stem) => !dated.contains(stem),
        None => !path.starts_with("objects/pack/"),
    };
    paths().filter(is_undated).map(str::to_owned).collect()
}

fn format_summary(packs: usize, loose: i64, after: &ObjectListing) -> String {
    let suffix = match after.stats().old_packs {
        0 => String::new(),
        retained => format!("; {retained} old packs stay because readers are still using them"),
    };
    format!(
        "repacked {packs} packs and {loose} loose objects into {} and {}{suffix}",
        after.packs.len(),
        after.loose
    )
}
