//! Runs git in a staged fork with the objects of the source replica on loan.
//!
//! The loan is an environment variable, so nothing on disk refers to the source. Git sees none of
//! the source's refs, and stores a delta only against an object of the same pack.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use trued_model::base::BaseSpec;
use trued_model::id::RepositoryId;
use trued_model::wire::{RpcError, RpcErrorCode};
use trued_pack::connectivity::PeeledTags;

use crate::disk;
use crate::repair::commit_graph::{self, FILTER_TIMEOUT};
use crate::repair::repack::PACK_SETTINGS;
use crate::repair::staging::StagingDir;
use crate::replica::base;
use crate::replica::git::{GitContext, exit_error, lines, range};
use crate::replica::pins::PackPin;
use crate::replica::store::{OperationContext, ReplicaStore};

/// Exceeds a line of output for one line of input.
const MAX_LINE_BYTES: usize = 128;

/// The replica that a fork takes its objects from.
pub(super) struct ForkSource<'a> {
    pub(super) store: &'a ReplicaStore,
    pub(super) work: &'a OperationContext,
    pub(super) id: RepositoryId,
    pub(super) replica: PathBuf,
    pub(super) staged: &'a Path,
    _pin: Option<PackPin>,
}

impl<'a> ForkSource<'a> {
    /// Keeps repacks from deleting the packs of replica `id` until the result is dropped.
    pub(super) async fn pin(
        store: &'a ReplicaStore,
        id: RepositoryId,
        staged: &'a Path,
        work: &'a OperationContext,
    ) -> Self {
        let replica = store.layout.repository(id);
        Self { store, work, id, replica, staged, _pin: Some(store.pins.read(id).await) }
    }

    /// Takes the objects from a staged replica of repository `id`, which nothing repacks.
    pub(super) fn in_staging(
        store: &'a ReplicaStore,
        id: RepositoryId,
        source: &StagingDir,
        staged: &'a Path,
        work: &'a OperationContext,
    ) -> Self {
        Self { store, work, id, replica: source.path().to_owned(), staged, _pin: None }
    }

    /// Whether the source has every tip of `spec`.
    pub(super) async fn has_tips(&self, spec: &BaseSpec) -> Result<bool, RpcError> {
        let arguments = ["cat-file", "--buffer", "--batch-check=%(objectname)"];
        let tips = lines(&spec.tips);
        Ok(self.git("looking up commits", &arguments, &tips).await? == tips)
    }

    /// Counts what `rev-list` selects with these options.
    pub(super) async fn count(&self, options: &[&str], revisions: &str) -> Result<u64, RpcError> {
        let mut arguments = vec!["rev-list", "--count"];
        arguments.extend_from_slice(options);
        arguments.push("--stdin");
        let output = self.git("comparing histories", &arguments, revisions).await?;
        output.trim().parse().map_err(|_| self.error(&format!("git counted {output:?} objects")))
    }

    /// Returns the targets of those `tips` that are tags. Fails if one of them is missing.
    pub(super) async fn peel(&self, tips: &[String]) -> Result<PeeledTags, RpcError> {
        let mut input = String::new();
        for tip in tips {
            let _ = writeln!(input, "{tip}^{{}}");
        }
        let arguments = ["cat-file", "--buffer", "--batch-check=%(objectname)"];
        let output = self.git("looking up refs", &arguments, &input).await?;
        let mut targets = output.lines();
        let mut peeled = PeeledTags::new();
        for tip in tips {
            let target = targets.next().filter(|target| target.len() == tip.len());
            let target = target.ok_or_else(|| self.error(&format!("object {tip} is missing")))?;
            if target != tip.as_str() {
                peeled.insert(tip.clone(), target.to_owned());
            }
        }
        Ok(peeled)
    }

    /// Writes a base's pack, bitmap and commit-graph, and returns the pack's name. The staged
    /// replica must have no objects. Its refs are overwritten.
    pub(super) async fn pack_base(&self, spec: &BaseSpec) -> Result<String, RpcError> {
        if !self.has_tips(spec).await? {
            return Err(self.error("a branch's commit is missing"));
        }
        // Git writes a bitmap only for a pack of all refs.
        self.write_refs(spec).await?;
        let pack = self.pack(&["--all", "--write-bitmap-index"], "").await?;
        let pack = pack.ok_or_else(|| self.error("git packed no objects"))?;

        // Without the loan, git cannot copy from the source's commit-graph.
        let on_progress = self.work.cpu_progress("writing the commit-graph");
        commit_graph::write(self.context(&on_progress), FILTER_TIMEOUT, RpcErrorCode::SourceFailed)
            .await?;
        Ok(pack)
    }

    /// Replaces the refs of the staged replica with one for each tip.
    pub(super) async fn write_refs(&self, spec: &BaseSpec) -> Result<(), RpcError> {
        let mut refs = String::new();
        for tip in &spec.tips {
            let _ = writeln!(refs, "{tip} refs/tags/{tip}");
        }
        let path = self.staged.join("packed-refs");
        disk::blocking(move || {
            fs::write(&path, refs).map_err(|error| disk::io_error("cannot write", &path, &error))
        })
        .await
    }

    /// Packs what `tips` reach and `known` do not. Returns `None` if that is nothing.
    pub(super) async fn pack_range(
        &self,
        tips: &[String],
        known: &[String],
    ) -> Result<Option<String>, RpcError> {
        self.pack(&["--revs"], &range(tips, known)).await
    }

    /// Packs all objects of the source's `packs` that the fork's pack `base` lacks, including
    /// unreachable ones.
    pub(super) async fn pack_rest(
        &self,
        packs: &BTreeSet<String>,
        base: &str,
    ) -> Result<(), RpcError> {
        let mut input = format!("^{base}.pack\n");
        for pack in packs.iter().filter(|pack| pack.as_str() != base) {
            let _ = writeln!(input, "{pack}.pack");
        }
        self.pack(&["--stdin-packs"], &input).await.map(drop)
    }

    async fn pack(&self, options: &[&str], input: &str) -> Result<Option<String>, RpcError> {
        let mut arguments = vec!["pack-objects", "--non-empty", "--delta-base-offset", "-q"];
        arguments.extend(options);
        arguments.push("objects/pack/pack");
        let packed = self.git("packing objects", &arguments, input).await;
        let output = packed.inspect_err(|error| self.suspect(error))?;
        let Some(hash) = output.split_whitespace().next() else { return Ok(None) };

        // Git copies stored bytes without hashing them.
        let pack = format!("pack-{hash}");
        let path = base::pack_file(&pack, "pack").display().to_string();
        let verified = self.check("verifying objects", &["index-pack", "--verify", &path]).await;
        verified.inspect_err(|error| self.suspect(error))?;
        Ok(Some(pack))
    }

    /// Runs git with the source's objects and returns its output.
    pub(super) async fn git(
        &self,
        phase: &'static str,
        arguments: &[&str],
        input: &str,
    ) -> Result<String, RpcError> {
        self.list(phase, arguments, input, (input.lines().count() + 1) * MAX_LINE_BYTES).await
    }

    /// Like [`Self::git`], for a command that prints up to `max_output` bytes.
    pub(super) async fn list(
        &self,
        phase: &'static str,
        arguments: &[&str],
        input: &str,
        max_output: usize,
    ) -> Result<String, RpcError> {
        self.run(phase, arguments, input, max_output, Some(&self.replica.join("objects"))).await
    }

    /// Runs git with the fork's own objects only.
    async fn check(&self, phase: &'static str, arguments: &[&str]) -> Result<(), RpcError> {
        self.run(phase, arguments, "", MAX_LINE_BYTES, None).await.map(drop)
    }

    async fn run(
        &self,
        phase: &'static str,
        arguments: &[&str],
        input: &str,
        max_output: usize,
        loan: Option<&Path>,
    ) -> Result<String, RpcError> {
        let arguments = arguments.iter().map(OsString::from).collect();
        let mut command = self.store.git.command(Some(self.staged), arguments);
        for (key, value) in PACK_SETTINGS {
            command = command.setting(key, value);
        }
        if let Some(objects) = loan {
            // A corrupt commit-graph could add commits to a history, or hide them.
            command = command.setting("core.commitGraph", "false");
            command = command.env("GIT_ALTERNATE_OBJECT_DIRECTORIES", objects.into());
        }
        let on_progress = self.work.cpu_progress(phase);
        let context = self.context(&on_progress);
        let output = context.run_command(command, input.as_bytes(), max_output).await?;
        if output.ok() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let error = exit_error(RpcErrorCode::SourceFailed, &output);
        Err(RpcError { code: error.code, ..self.error(&error.message) })
    }

    pub(super) fn context<'b>(
        &'b self,
        on_progress: &'b (dyn Fn(Duration) + Send + Sync),
    ) -> GitContext<'b> {
        GitContext {
            git: &self.store.git,
            repository: self.staged,
            lock: None,
            cancel: &self.work.cancel,
            on_progress: Some(on_progress),
        }
    }

    /// Has the source verified if it has the tips but cannot supply their history.
    fn suspect(&self, error: &RpcError) {
        if error.code == RpcErrorCode::SourceFailed {
            self.store.inventory.flag(self.id);
        }
    }

    pub(super) fn error(&self, reason: &str) -> RpcError {
        let message = format!("cannot fork from the replica of repository {}: {reason}", self.id);
        RpcError::new(RpcErrorCode::SourceFailed, message)
    }
}
