//! A push's objects before they are installed, and how git receives them.

use super::commands::{is_branch, new_object};
use super::fsck::{strict_option, with_hint};
use super::staging::Staging;
use crate::disk;
use crate::errors::{self, limit_exceeded, rejected, upload_error};
use crate::replica::git::{GIT_TIMEOUT, exit_error, process_error};
use crate::replica::index_relay::Spool;
use crate::replica::object_sizes::ObjectSizeCheck;
use crate::replica::pins::PackPin;
use crate::replica::space::Reservation;
use crate::replica::store::index_inbox::ExpectedOffer;
use crate::replica::store::{OperationContext, ReplicaStore};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::io::Cursor;
use std::path::PathBuf;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use trued_git::pack::PackHeader;
use trued_git::{GitCommand, GitOutput, RunningGit};
use trued_model::ByteSize;
use trued_model::fleet::ObjectFormat;
use trued_model::storage_limit;
use trued_model::wire::push::{
    IngestLimits, IngestRequest, IngestSizes, RefCommand, RejectedCommand, repository_full_message,
};
use trued_model::wire::query::IndexRole;
use trued_model::wire::{RpcError, RpcErrorCode};

const RECEIVE_BUFFER_SIZE: usize = 128 * 1024;

/// The staged objects of a push. Dropping this deletes their directory.
#[derive(Debug)]
pub struct StagedObjects {
    pub(super) repository: PathBuf,
    pub(super) objects: Staging,
    pub(super) bytes: ByteSize,
    /// The entries of the upload.
    pub(super) object_count: u32,
    pub(super) checked: CheckedValues,
    pub(super) format: ObjectFormat,
    pub(super) limits: IngestLimits,
    /// See [`IngestSizes::replica`].
    pub(super) replica_size: ByteSize,
    /// Whether the push comes from the server or was checked by other replicas, so that the limits
    /// for clients do not apply.
    pub(super) is_trusted: bool,
    pub(super) reservation: Reservation,
    /// `None` if the pin was released, so that objects that the push depends on may have been
    /// deleted.
    pub(super) pin: Option<PackPin>,
}

impl Drop for StagedObjects {
    fn drop(&mut self) {
        if let Staging::Directory(objects) = &self.objects {
            // On failure, the directory is removed at the next startup.
            let _ = fs::remove_dir_all(objects);
        }
    }
}

impl StagedObjects {
    pub const fn objects(&self) -> &Staging {
        &self.objects
    }

    /// Returns the size of the upload.
    pub const fn bytes(&self) -> ByteSize {
        self.bytes
    }

    /// Releases the pack pin so that a repack can finish while the push waits.
    pub fn release_pin(&mut self) {
        self.pin = None;
    }

    pub(super) fn may_lack_objects(&self) -> bool {
        self.pin.as_ref().is_none_or(PackPin::objects_were_dropped)
    }

    /// Builds a git command that also sees the staged objects and writes new objects only to
    /// staging.
    pub(super) async fn git(
        &self,
        store: &ReplicaStore,
        arguments: &[&str],
    ) -> Result<GitCommand, RpcError> {
        let arguments = arguments.iter().map(OsString::from).collect();
        let git = if self.is_trusted { &store.git } else { &store.client_git };
        let command = git.command(Some(&self.repository), arguments);
        Ok(match self.objects.directory().await? {
            Some(objects) => command
                .env("GIT_OBJECT_DIRECTORY", objects.clone().into())
                .env("GIT_ALTERNATE_OBJECT_DIRECTORIES", self.repository.join("objects").into())
                .env("GIT_QUARANTINE_PATH", objects.into()),
            None => command,
        })
    }

    /// Rejects the push if git failed because it reached the memory limit for clients.
    pub(super) fn check_memory(
        &self,
        store: &ReplicaStore,
        output: &GitOutput,
    ) -> Result<(), RpcError> {
        match store.client_memory_limit() {
            Some(limit) if !self.is_trusted && output.failed_to_allocate() => {
                Err(limit_exceeded(&format!(
                    "checking the push needs more memory than {limit}; push fewer commits at a time"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Rejects the push if the bytes received so far make the repository too large.
    fn check_repository_size(&self) -> Result<(), RpcError> {
        match self.limits.max_repository_size.nonzero() {
            Some(limit) if self.replica_size + self.bytes > limit => {
                Err(rejected(repository_full_message(self.replica_size, limit)))
            }
            _ => Ok(()),
        }
    }

    fn scarce_space(&self) -> Option<ByteSize> {
        self.reservation.room().scarce_space().filter(|_| self.limits.leaves_room)
    }

    pub(super) async fn measure(&self) -> Result<IngestSizes, RpcError> {
        let scarce_space = self.scarce_space();
        if self.limits.max_repository_size == ByteSize::ZERO {
            return Ok(IngestSizes { scarce_space, ..IngestSizes::default() });
        }
        let staged = match self.objects.clone() {
            Staging::Empty => ByteSize::ZERO,
            Staging::Memory(held) => {
                ByteSize::from_usize(held.new.pack.len() + held.new.index.len())
            }
            Staging::Directory(objects) => {
                disk::blocking(move || Ok(disk::usage(&objects))).await?
            }
        };
        Ok(IngestSizes { replica: self.replica_size, staged, scarce_space })
    }

    /// Stages the pack in `directory`, with the index of an `offer` or of git. Returns the role
    /// that this replica had in the end.
    pub(super) async fn receive_pack(
        &mut self,
        store: &ReplicaStore,
        request: &IngestRequest,
        directory: PathBuf,
        mut pack: impl AsyncRead + Send + Unpin,
        offer: Option<ExpectedOffer>,
        work: &OperationContext,
    ) -> Result<IndexRole, RpcError> {
        let header = tokio::select! {
            biased;
            () = work.cancel.cancelled() => return Err(errors::cancelled()),
            header = read_pack_header(&mut pack) => header?,
        };
        let Some(header) = header else { return Ok(IndexRole::Lead) };
        self.object_count = header.objects;

        let packs = directory.join("pack");
        self.objects = Staging::Directory(directory.clone());
        let created = packs.clone();
        disk::blocking(move || {
            // Git would trust a partial pack of the same name that the fast path failed to remove.
            disk::remove_tree(&directory)?;
            // The directories need no sync, because the files leave them before the vote.
            disk::create_directories_unsynced(&created)
        })
        .await?;

        let Some(offer) = offer.filter(|_| header.objects > 0) else {
            self.index_pack(store, request, header, &mut pack, work).await?;
            return Ok(IndexRole::Lead);
        };
        let format = self.format;
        let adopt = async {
            let admit = |received| self.admit(received, header, request.max_bytes, work);
            let upload = Cursor::new(header.encode()).chain(pack);
            Spool::fill(packs, upload, admit).await?.adopt(offer, format, &store.space).await
        };
        let unindexed = work.cancel.run_until_cancelled(Box::pin(adopt)).await;
        let Some(mut pack) = unindexed.ok_or_else(errors::cancelled)?? else {
            return Ok(IndexRole::Follower);
        };
        self.bytes = ByteSize::ZERO;
        self.index_pack(store, request, header, &mut pack, work).await?;
        Ok(IndexRole::Lead)
    }

    /// Streams the pack into git, which checks it and writes it with its index.
    async fn index_pack(
        &mut self,
        store: &ReplicaStore,
        request: &IngestRequest,
        header: PackHeader,
        pack: &mut (dyn AsyncRead + Send + Unpin),
        work: &OperationContext,
    ) -> Result<(), RpcError> {
        let max_bytes = request.max_bytes;
        let size_limit = format!("--max-input-size={}", max_bytes.as_i64());
        let strict = strict_option(&store.fsck);
        let mut arguments =
            vec!["index-pack", "--stdin", "--fix-thin", "--no-rev-index", &size_limit];
        if !request.skip_fsck {
            arguments.push(&strict);
        }
        let command =
            self.git(store, &arguments).await?.with_noise(|line| line.starts_with("warning: "));
        let mut git = command.spawn().map_err(|error| process_error(&error))?;

        let feed_result = tokio::select! {
            biased;
            () = work.cancel.cancelled() => Err(errors::cancelled()),
            feed_result = self.feed(&mut git, header, pack, max_bytes, work) => feed_result,
        };
        if let Err(failure) = feed_result {
            git.terminate().await;
            return Err(failure);
        }

        work.report_bytes("indexing", self.bytes, ByteSize::ZERO);
        let hung = git.hung();
        let output = tokio::select! {
            biased;
            output = git.finish(GIT_TIMEOUT, &work.cancel) => output,
            () = hung => return Err(RpcError::new(RpcErrorCode::Failed, "git hung")),
        };
        let output = output.map_err(|error| process_error(&error))?;
        self.check_memory(store, &output)?;
        if output.ok() {
            Ok(())
        } else if self.fails_without_pack(store, work).await {
            Err(exit_error(RpcErrorCode::Failed, &output))
        } else {
            Err(with_hint(exit_error(RpcErrorCode::Rejected, &output)))
        }
    }

    /// Returns `true` if `index-pack` cannot even print its usage, so that the client is not at
    /// fault. `false` means unknown.
    async fn fails_without_pack(&self, store: &ReplicaStore, work: &OperationContext) -> bool {
        const USAGE_EXIT_CODE: i32 = 129;
        const USAGE_TIMEOUT: Duration = Duration::from_secs(10);
        let Ok(usage) = self.git(store, &["index-pack", "-h"]).await else { return false };
        let Ok(git) = usage.spawn() else { return false };
        let exit = git.finish(USAGE_TIMEOUT, &work.cancel).await;
        exit.is_ok_and(|exit| !exit.ok() && exit.code != Some(USAGE_EXIT_CODE))
    }

    /// Copies the pack to git, and enforces the size limits before git receives each block.
    async fn feed(
        &mut self,
        git: &mut RunningGit,
        header: PackHeader,
        mut pack: impl AsyncRead + Send + Unpin,
        max_bytes: ByteSize,
        work: &OperationContext,
    ) -> Result<(), RpcError> {
        let Some(mut stdin) = git.stdin.take() else { return Ok(()) };
        let mut buffer = vec![0; RECEIVE_BUFFER_SIZE];
        buffer[..PackHeader::LEN].copy_from_slice(&header.encode());
        let mut count = PackHeader::LEN;
        let limits = self.limits;
        let has_size_limit =
            limits.max_object_size > ByteSize::ZERO || limits.max_inflated_size > ByteSize::ZERO;
        let mut size_check =
            has_size_limit.then(|| ObjectSizeCheck::new(limits, self.format, header.objects));

        while count > 0 {
            self.admit(ByteSize::from_usize(count), header, max_bytes, work)?;
            let written = tokio::select! {
                biased;
                written = stdin.write_all(&buffer[..count]) => written,
                () = git.hung() => return Err(RpcError::new(RpcErrorCode::Failed, "git hung")),
            };
            if written.is_err() {
                // Git has exited. Its exit status carries the reason.
                return Ok(());
            }

            count = pack.read(&mut buffer).await.map_err(|error| upload_error(&error))?;
            // The check may block, so it takes the buffer to another thread and returns it.
            if let Some(mut check) = size_check.take_if(|_| count > 0) {
                (size_check, buffer) = disk::blocking(move || {
                    check.update(&buffer[..count])?;
                    Ok((Some(check), buffer))
                })
                .await?;
            }
        }
        Ok(())
    }

    /// Counts the next block of the pack, unless it exceeds a limit on stored bytes.
    fn admit(
        &mut self,
        received: ByteSize,
        header: PackHeader,
        max_bytes: ByteSize,
        work: &OperationContext,
    ) -> Result<(), RpcError> {
        self.bytes += received;
        if max_bytes > ByteSize::ZERO && self.bytes > max_bytes {
            return Err(rejected(format!(
                "pack exceeds maximum allowed size ({} bytes)",
                max_bytes.as_u64()
            )));
        }
        // An empty pack is discarded, so it does not grow the repository.
        if header.objects > 0 {
            self.check_repository_size()?;
        }
        self.reservation.reserve_and_record(received)?;
        // The router would refuse it only at its end, when it has filled the disk.
        if header.objects > 0 && self.scarce_space().is_some_and(|free| self.bytes > free) {
            return Err(rejected(storage_limit::lack_of_room().reason));
        }
        work.report_bytes("receiving", self.bytes, ByteSize::ZERO);
        Ok(())
    }

    /// Removes the staging directory of an empty pack.
    pub(super) async fn discard(&mut self) -> Result<(), RpcError> {
        let Staging::Directory(objects) = std::mem::take(&mut self.objects) else { return Ok(()) };
        disk::blocking(move || disk::remove_tree(&objects)).await
    }
}

/// Reads the pack header. Returns `None` if the stream is empty.
async fn read_pack_header(
    pack: &mut (impl AsyncRead + Unpin),
) -> Result<Option<PackHeader>, RpcError> {
    let mut header = [0; PackHeader::LEN];
    let mut filled = 0;
    while filled < PackHeader::LEN {
        match pack.read(&mut header[filled..]).await.map_err(|error| upload_error(&error))? {
            0 if filled == 0 => return Ok(None),
            0 => return Err(rejected("eof before pack header was fully read")),
            count => filled += count,
        }
    }
    PackHeader::parse(&header)
        .map(Some)
        .ok_or_else(|| rejected("protocol error (pack signature mismatch detected)"))
}

/// The new ref values that passed the checks of an upload, and whether each must be a commit.
#[derive(Debug, Default)]
pub(super) struct CheckedValues(pub(super) BTreeMap<String, bool>);

impl CheckedValues {
    pub(super) fn new(commands: &[RefCommand], rejected: &[RejectedCommand]) -> Self {
        let rejected: BTreeSet<_> = rejected.iter().map(|command| &command.name).collect();
        let mut values = BTreeMap::new();
        for command in commands.iter().filter(|command| !rejected.contains(&command.name)) {
            if let Some(oid) = new_object(command) {
                *values.entry(oid.to_owned()).or_insert(false) |= is_branch(command);
            }
        }
        Self(values)
    }
}
