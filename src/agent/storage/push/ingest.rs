//! Receives a push's objects into a private staging directory and validates them as untrusted
//! input.
//!
//! Even small packs are not unpacked: a pack is atomic, git syncs only two files, and small
//! packs are merged later. If a repack may have deleted objects since the connectivity check, the
//! check is repeated before the push is prepared.
//!
//! A push must pass git's strict fsck checks, except for harmless legacy faults and as overridden
//! by `agent.fsck`.
//!
//! Only client pushes are checked. Replication and import accept objects unchanged, because old
//! histories would otherwise be rejected.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio_util::sync::CancellationToken;
use trued_git::{Git, GitCommand, GitOutput, RunningGit};
use trued_model::fleet::ObjectFormat;
use trued_model::humanize::format_size;
use trued_model::id::RepositoryId;
use trued_model::wire::push::{IngestLimits, IngestRequest, IngestResult, RefCommand, RefName};
use trued_model::wire::{OperationProgress, RpcError, RpcErrorCode};

use super::super::objects::{GIT_TIMEOUT, exit_error, process_error};
use super::super::{disk, pack_moves, replica_dir};
use super::object_sizes::ObjectSizeCheck;
use super::{connectivity, limit_exceeded, rejected};
use crate::durable;
use crate::layout::RootLayout;
use crate::pins::PackPin;
use crate::space::ballast;
use crate::store::{OperationContext, ReplicaStore, Reservation};

/// Size of a pack header: `PACK`, the version and the object count.
const PACK_HEADER_LEN: usize = 12;

/// The staged objects of a push. Dropping this deletes their directory.
#[derive(Debug)]
pub struct StagedObjects {
    pub(super) repository: PathBuf,
    /// The staging directory, or `None` once the objects are installed.
    pub(super) objects: Option<PathBuf>,
    pub(super) bytes: i64,
    /// The refs of the push.
    names: BTreeSet<RefName>,
    pub(super) format: ObjectFormat,
    limits: IngestLimits,
    /// Whether the objects come from an import or were checked by other replicas, so that the
    /// memory limit for clients does not apply.
    is_trusted: bool,
    reservation: Reservation,
    /// `None` if the pin was released, so that objects that the push depends on may have been
    /// deleted.
    pin: Option<PackPin>,
}

impl Drop for StagedObjects {
    fn drop(&mut self) {
        if let Some(objects) = &self.objects {
            // On failure, the directory is removed at the next startup.
            let _ = fs::remove_dir_all(objects);
        }
    }
}

/// Receives an optional pack and checks the connectivity of each command.
///
/// # Errors
/// Returns `NotFound`, `Corrupt`, `DiskFull`, `Cancelled`, `Failed`, or `Rejected` with git's
/// message.
pub async fn ingest(
    store: &ReplicaStore,
    id: RepositoryId,
    name: &str,
    request: &IngestRequest,
    pack: impl AsyncRead + Send + Unpin,
    work: &OperationContext,
) -> Result<(StagedObjects, IngestResult), RpcError> {
    let mut staged = begin(store, id, name, request).await?;
    let objects = staged.receive_pack(store, request, pack, work).await?;
    report(work, "checking connectivity", staged.bytes);
    let rejected =
        connectivity::rejected_commands(store, id, &staged, &request.commands, &work.cancel)
            .await?;
    if objects == 0 {
        staged.discard().await?;
    }
    let ready = IngestResult { bytes: staged.bytes, objects, rejected };
    Ok((staged, ready))
}

async fn begin(
    store: &ReplicaStore,
    id: RepositoryId,
    name: &str,
    request: &IngestRequest,
) -> Result<StagedObjects, RpcError> {
    let pin = store.pins.read(id).await;
    let replica = replica_dir::open(store, id).await?;
    let objects = store.layout.ingest(id, name);
    let staged = StagedObjects {
        repository: replica.path,
        objects: Some(objects.clone()),
        bytes: 0,
        names: request.commands.iter().map(|command| command.name.clone()).collect(),
        format: replica.format,
        limits: request.limits,
        is_trusted: request.skip_fsck,
        reservation: store.reserve(0)?,
        pin: Some(pin),
    };
    let deletes_only = request.commands.iter().all(|command| command.new.is_none());
    let deleted_refs = deletes_only.then_some(request.commands.len());
    let packed_refs = staged.repository.join("packed-refs");
    let layout = store.layout.clone();
    disk::blocking(move || {
        if let Some(refs) = deleted_refs {
            ballast::make_room_for_deletion(&layout, refs, &packed_refs);
        }
        // The directories need no sync, because the files are moved out of them before the vote.
        let created = durable::private_directory().recursive(true).create(objects.join("pack"));
        created.map_err(|error| disk::io_error("cannot create", &objects, &error))
    })
    .await?;
    Ok(staged)
}

impl StagedObjects {
    /// Returns the staging directory, or `None` if the push has no objects.
    #[must_use]
    pub fn objects(&self) -> Option<&Path> {
        self.objects.as_deref()
    }

    /// Releases the pack pin so that a repack can finish while the push waits.
    pub fn release_pin(&mut self) {
        self.pin = None;
    }

    fn may_lack_objects(&self) -> bool {
        self.pin.as_ref().is_none_or(PackPin::objects_were_dropped)
    }

    /// Builds a git command that also sees the staged objects and writes new objects only to
    /// staging.
    pub(super) fn git(&self, store: &ReplicaStore, arguments: &[&str]) -> GitCommand {
        let arguments = arguments.iter().map(OsString::from).collect();
        let git = if self.is_trusted { &store.git } else { &store.client_git };
        let command = git.command(Some(&self.repository), arguments);
        match &self.objects {
            Some(objects) => command
                .env("GIT_OBJECT_DIRECTORY", objects.clone().into())
                .env("GIT_ALTERNATE_OBJECT_DIRECTORIES", self.repository.join("objects").into())
                .env("GIT_QUARANTINE_PATH", objects.clone().into()),
            None => command,
        }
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
        let IngestLimits { max_repository_size, repository_size, .. } = self.limits;
        if max_repository_size <= 0
            || repository_size.saturating_add(self.bytes) <= max_repository_size
        {
            return Ok(());
        }
        Err(limit_exceeded(&format!(
            "the push would grow the repository from {} to more than push.max_repository_size ({})",
            format_size(repository_size),
            format_size(max_repository_size)
        )))
    }

    /// Streams the pack into git and returns its object count.
    async fn receive_pack(
        &mut self,
        store: &ReplicaStore,
        request: &IngestRequest,
        mut pack: impl AsyncRead + Send + Unpin,
        work: &OperationContext,
    ) -> Result<i64, RpcError> {
        let head = tokio::select! {
            biased;
            () = work.cancel.cancelled() => return Err(super::super::peer::cancelled()),
            head = read_pack_header(&mut pack) => head?,
        };
        let Some(head) = head else { return Ok(0) };
        let max_bytes = request.max_bytes;
        let size_limit = format!("--max-input-size={}", max_bytes.max(0));
        let strict = strict_option(&store.fsck);
        let mut arguments =
            vec!["index-pack", "--stdin", "--fix-thin", "--no-rev-index", &size_limit];
        if !request.skip_fsck {
            arguments.push(&strict);
        }
        let command = self.git(store, &arguments).with_noise(|line| line.starts_with("warning: "));
        let mut git = command.spawn().map_err(|error| process_error(&error))?;
        let feed_result = tokio::select! {
            biased;
            () = work.cancel.cancelled() => Err(super::super::peer::cancelled()),
            feed_result = self.feed(&mut git, head, pack, max_bytes, work) => feed_result,
        };
        if let Err(failure) = feed_result {
            git.terminate().await;
            return Err(failure);
        }
        report(work, "indexing", self.bytes);
        let output =
            git.finish(GIT_TIMEOUT, &work.cancel).await.map_err(|error| process_error(&error))?;
        self.check_memory(store, &output)?;
        if output.ok() {
            Ok(i64::from(object_count(head)))
        } else {
            Err(with_setting_hint(exit_error(RpcErrorCode::Rejected, &output)))
        }
    }

    async fn feed(
        &mut self,
        git: &mut RunningGit,
        head: [u8; PACK_HEADER_LEN],
        mut pack: impl AsyncRead + Send + Unpin,
        max_bytes: i64,
        work: &OperationContext,
    ) -> Result<(), RpcError> {
        let Some(mut stdin) = git.stdin.take() else { return Ok(()) };
        let mut buffer = vec![0; 128 * 1024];
        buffer[..head.len()].copy_from_slice(&head);
        let mut count = head.len();
        let (objects, limits) = (object_count(head), self.limits);
        let mut sizes = (limits.max_object_size > 0 || limits.max_inflated_size > 0)
            .then(|| ObjectSizeCheck::new(limits, self.format, objects));
        while count > 0 {
            let received = i64::try_from(count).unwrap_or(0);
            self.bytes = self.bytes.saturating_add(received);
            if max_bytes > 0 && self.bytes > max_bytes {
                return Err(rejected(format!(
                    "pack exceeds maximum allowed size ({max_bytes} bytes)"
                )));
            }
            if objects > 0 {
                self.check_repository_size()?;
            }
            self.reservation.reserve_and_record(received)?;
            if stdin.write_all(&buffer[..count]).await.is_err() {
                // Git has exited. Its exit status carries the reason.
                return Ok(());
            }
            report(work, "receiving", self.bytes);
            count = pack.read(&mut buffer).await.map_err(|error| upload_error(&error))?;
            if let Some(mut check) = sizes.take_if(|_| count > 0) {
                (sizes, buffer) = disk::blocking(move || {
                    check.update(&buffer[..count])?;
                    Ok((Some(check), buffer))
                })
                .await?;
            }
        }
        Ok(())
    }

    /// Removes the staging directory of an empty pack.
    async fn discard(&mut self) -> Result<(), RpcError> {
        let Some(objects) = self.objects.take() else { return Ok(()) };
        disk::blocking(move || disk::remove_tree(&objects)).await
    }
}

/// Moves the objects of a batch into the replica, and blocks pack deletion until the batch ends.
/// Rechecks connectivity first if a repack may have deleted objects.
///
/// # Errors
/// Returns `Rejected` if objects are missing, or `Corrupt`, `Cancelled` or `Failed`.
pub(super) async fn install(
    store: &ReplicaStore,
    id: RepositoryId,
    batch: &mut [StagedObjects],
    commands: &[RefCommand],
    cancel: &CancellationToken,
) -> Result<(), RpcError> {
    let blocked = async {
        let mut pin = store.pins.read(id).await;
        pin.block_deletion().await;
        pin
    };
    let pin =
        cancel.run_until_cancelled(blocked).await.ok_or_else(super::super::peer::cancelled)?;
    for staged in batch.iter().filter(|staged| staged.may_lack_objects()) {
        // An update through a symbolic ref has another name than the client's command.
        let is_own = |command: &&RefCommand| {
            staged.names.contains(&command.name)
                || batch.iter().all(|other| !other.names.contains(&command.name))
        };
        let own: Vec<_> = commands.iter().filter(is_own).cloned().collect();
        let missing = connectivity::rejected_commands(store, id, staged, &own, cancel).await?;
        if let Some(command) = missing.first() {
            return Err(rejected(format!("{}: {}", command.name, command.reason)));
        }
    }
    let directories: Vec<_> = batch.iter().filter_map(|staged| staged.objects.clone()).collect();
    if !directories.is_empty() {
        let packs = directories.iter().map(|objects| objects.join("pack")).collect();
        pack_moves::install(store, id, packs).await?;
    }
    let mut pin = Some(pin);
    for staged in batch {
        (staged.objects, staged.pin) = (None, pin.take());
    }
    disk::blocking(move || directories.iter().try_for_each(|objects| disk::remove_tree(objects)))
        .await
}

/// Reads the pack header. Returns `None` if the stream is empty.
async fn read_pack_header(
    pack: &mut (impl AsyncRead + Unpin),
) -> Result<Option<[u8; PACK_HEADER_LEN]>, RpcError> {
    let mut head = [0; PACK_HEADER_LEN];
    let mut filled = 0;
    while filled < PACK_HEADER_LEN {
        match pack.read(&mut head[filled..]).await.map_err(|error| upload_error(&error))? {
            0 if filled == 0 => return Ok(None),
            0 => return Err(rejected("eof before pack header was fully read")),
            count => filled += count,
        }
    }
    if head[..4] != *b"PACK" {
        return Err(rejected("protocol error (pack signature mismatch detected)"));
    }
    Ok(Some(head))
}

fn object_count(head: [u8; PACK_HEADER_LEN]) -> u32 {
    let [.., a, b, c, d] = head;
    u32::from_be_bytes([a, b, c, d])
}

fn upload_error(error: &std::io::Error) -> RpcError {
    RpcError::new(RpcErrorCode::Cancelled, format!("the pack upload was interrupted: {error}"))
}

fn report(work: &OperationContext, phase: &str, bytes: i64) {
    (work.progress)(OperationProgress { phase: phase.to_owned(), bytes, total: 0 });
}

/// Time allowed for git to validate the `agent.fsck` setting.
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(20);

/// Formatting faults that old tools left in published histories. They cannot affect a checkout, and
/// removing them would mean rewriting history. Every name must be known to the oldest supported
/// git.
const HARMLESS_FSCK_IDS: &[&str] = &[
    "badDate",
    "badEmail",
    "badFilemode",
    "badName",
    "badTagName",
    "badTimezone",
    "missingNameBeforeEmail",
    "missingSpaceBeforeDate",
    "missingSpaceBeforeEmail",
    "missingTaggerEntry",
    "zeroPaddedDate",
    "zeroPaddedFilemode",
];

/// Builds the `--strict` option of `index-pack`. The operator's `severities` come last and override
/// the defaults.
pub(super) fn strict_option(severities: &str) -> String {
    let defaults = HARMLESS_FSCK_IDS.iter().map(|fault| format!("{fault}=ignore"));
    let all: Vec<_> = defaults.chain(severities.split_terminator(',').map(str::to_owned)).collect();
    format!("--strict={}", all.join(","))
}

/// Appends the setting that controls the check, if `index-pack` reported `error: object OID: FAULT:
/// …`.
pub(super) fn with_setting_hint(mut error: RpcError) -> RpcError {
    let fault = error.message.lines().find_map(|line| {
        let (_oid, rest) = line.strip_prefix("error: object ")?.split_once(": ")?;
        Some(rest.split_once(": ")?.0)
    });
    let hint = match fault {
        None => return error,
        Some(fault @ ("nulInHeader" | "unterminatedHeader")) => {
            format!(
                "git does not allow the agent.fsck setting to ignore {fault}; rewrite the object"
            )
        }
        Some(fault) => {
            format!(
                "to accept this object, an operator can add {fault}=ignore to the agent.fsck \
                 setting"
            )
        }
    };
    error.message = format!("{}\n{hint}", error.message);
    error
}

/// The reason fsck severities could not be validated.
#[derive(Debug, PartialEq, Eq)]
pub enum SeverityError {
    /// A message ID or severity is invalid. Describes it or the expected format.
    Invalid(String),
    /// Git could not be run. Contains the error message.
    Git(String),
}

/// Parses `msg-id=severity, …`, validates it with git and returns it in git's syntax.
///
/// # Errors
/// Fails if git does not recognize an entry or cannot be run.
pub async fn severities(
    git: &Git,
    layout: &RootLayout,
    text: &str,
) -> Result<String, SeverityError> {
    let entries: Vec<&str> =
        text.split(',').map(str::trim).filter(|entry| !entry.is_empty()).collect();
    if entries.is_empty() {
        return Ok(String::new());
    }
    let is_alphanumeric = |entry: &str| entry.bytes().all(|byte| byte.is_ascii_alphanumeric());
    let is_well_formed = |entry: &&str| {
        entry
            .split_once('=')
            .is_some_and(|(fault, severity)| is_alphanumeric(fault) && is_alphanumeric(severity))
    };
    if let Some(bad) = entries.iter().find(|entry| !is_well_formed(entry)) {
        let form = format!("{bad:?} is not of the form fault=ignore, fault=warn or fault=error");
        return Err(SeverityError::Invalid(form));
    }
    let severities = entries.join(",");
    // Git parses the option before it opens the pack, which does not exist.
    let missing_pack = layout.root().join("no-such.pack");
    let arguments =
        vec!["index-pack".into(), strict_option(&severities).into(), missing_pack.into()];
    let result = git
        .command(None, arguments)
        .run(b"", 4_096, VALIDATION_TIMEOUT, &CancellationToken::new())
        .await;
    let message = result.map_err(|error| SeverityError::Git(error.to_string()))?.error_message();
    if message.contains("no-such.pack") {
        return Ok(severities);
    }
    let hint = "see `git help fsck` for message IDs; severities are ignore, warn and error";
    Err(SeverityError::Invalid(format!("{message}; {hint}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn distinguishes_invalid_setting_from_git_failure() {
        let root = tempfile::tempdir().unwrap();
        let layout = RootLayout::new(root.path());
        let git = Git::find(layout.root()).unwrap();
        let good =
            severities(&git, &layout, " zeroPaddedFilemode=ignore, missingEmail=warn ").await;
        assert_eq!(good, Ok("zeroPaddedFilemode=ignore,missingEmail=warn".into()));
        for (bad, expected) in
            [("zero", "of the form"), ("noSuchFault=warn", "noSuchFault"), ("missingEmail=x", "x")]
        {
            let Err(SeverityError::Invalid(entries)) = severities(&git, &layout, bad).await else {
                panic!("{bad}")
            };
            assert!(entries.to_lowercase().contains(&expected.to_lowercase()), "{entries}");
        }
        let gone = RootLayout::new(root.path().join("no-such-directory"));
        let result = severities(&git, &gone, "missingEmail=warn").await;
        assert!(matches!(result, Ok(_) | Err(SeverityError::Git(_))), "{result:?}");
    }
}
