//! Merges a revision into a branch, or previews that. A replica builds the merge.

use trued_model::branch_rules::RuleVerdict;
use trued_model::wire::content::{
    Answer, Commit, ContentQuery, FileMode, GitBytes, MergeMethod, MergePreview, MergeResult,
    NewCommit, ObjectName, ObjectQuery, Resolution, ResolvedFile,
};
use trued_pack::{ObjectKind, PackBuilder};
use trued_runtime::memory::Reservation;

use super::commit::full_name;
use super::once::Written;
use super::packs::{format_of, one_block};
use super::refs::{check_expected, ref_command};
use super::tree_edit::{Copies, EditAction, ExpectedFile, FileEdit};
use super::{ContentError, ContentSession, relatives, validate};
use crate::service::GitError;

const NO_HEAD: &str = "Head does not exist";

#[derive(Debug, Clone)]
pub struct MergeRequest {
    /// The short name of a branch.
    pub base: GitBytes,
    pub head: ObjectName,
    pub method: MergeMethod,
    pub expected_head: Option<String>,
    /// What exactly the conflicting paths become.
    pub files: Vec<FileEdit>,
}

impl MergeRequest {
    fn validate(&mut self) -> Result<(), ContentError> {
        validate::name_length(&self.head.0)?;
        if self.files.is_empty() {
            return Ok(());
        }
        if self.method == MergeMethod::FastForward {
            return Err(ContentError::Invalid("a fast-forward takes no files".to_owned()));
        }
        // A resolution must never meet other content than that for which it was written.
        let (_, head) = relatives::split(&self.head.0);
        let is_pinned = validate::object_id(&String::from_utf8_lossy(head)).is_ok()
            && self.expected_head.as_ref().is_some_and(|base| base.len() == head.len());
        if !is_pinned {
            let message = "files needs full commit IDs as expected_head and head: give the \
                           base_sha and head_sha of the preview";
            return Err(ContentError::Invalid(message.to_owned()));
        }
        validate::sort_edits(&mut self.files)
    }
}

impl ContentSession {
    /// Returns `None` if the branch already contains the head, or if a squash would change no file.
    pub async fn merge(
        &self,
        mut request: MergeRequest,
        commit: NewCommit,
    ) -> Result<Option<Commit>, ContentError> {
        validate::commit(&commit)?;
        request.validate()?;
        let earlier = match self.once(self.write_merge(&request, &commit)).await? {
            Written::Now(Some(merged)) => return Ok(Some(merged)),
            // An earlier try may be why the branch contains the head.
            Written::Now(None) => self.earlier_update().await?,
            Written::Earlier(update) => Some(update),
        };
        match earlier {
            Some(update) => self.earlier_commit(&update).await.map(Some),
            None => Ok(None),
        }
    }

    async fn write_merge(
        &self,
        request: &MergeRequest,
        commit: &NewCommit,
    ) -> Result<Option<Commit>, ContentError> {
        let id = self.id()?;
        let name = full_name(&request.base);
        let located = self.locate(request.head.clone()).await?;
        let rules = self.backend.push_coordinator.rules_for(id).await?;
        let mut write = self.begin_write(&name, request.expected_head.as_deref()).await?;
        loop {
            let old = write.read().await?.ok_or_else(no_base)?;
            write.check_expected(Some(&old))?;
            // A merge is expensive, and a rule that denies it does so for any new value.
            let update = ref_command(&name, Some(&old), Some(&"1".repeat(old.len())));
            if let RuleVerdict::Denied(message) = rules.check(self.user(), &update) {
                return Err(ContentError::Rejected(message));
            }

            let base = GitBytes::from(old.as_str());
            let head = located.name.clone();
            let method = request.method;
            let commit = commit.clone();
            let resolution = self.resolution(&old, &request.files).await?;
            let query = ObjectQuery::Merge { base, head, method, resolution, commit };
            let query = located.supply(query).await?;
            let reply = self.query_or(&ContentQuery::Objects(query), NO_HEAD).await?;
            let merged = match reply.answer {
                Answer::Merge(MergeResult::Merged(merged)) => merged,
                Answer::Merge(MergeResult::UpToDate) => return Ok(None),
                Answer::Merge(MergeResult::Conflict(paths)) => {
                    return Err(ContentError::MergeConflict(paths));
                }
                _ => return Err(ContentError::unexpected_answer()),
            };
            let built = self.buffer(reply.data).await?;
            self.copy_lfs(&located).await?;
            let pack = match method {
                MergeMethod::FastForward => located.pack().await?,
                MergeMethod::Merge | MergeMethod::Squash => Some(one_block(built)),
            };
            if write.try_push(Some(&old), Some(&merged.id), pack).await? {
                return Ok(Some(*merged));
            }
        }
    }

    /// Only reads, so it also works for a branch that the client may not write. The reservation
    /// covers the preview and its JSON.
    pub async fn preview_merge(
        &self,
        mut request: MergeRequest,
    ) -> Result<(MergePreview, Reservation), ContentError> {
        request.validate()?;
        let MergeRequest { base, head, method, expected_head, files } = request;
        let name = full_name(&base);
        validate::ref_name(&name)?;
        let expected = expected_head.as_deref().map(validate::object_id).transpose()?;
        let current = self.read_ref(&name).await?.ok_or_else(no_base)?;
        check_expected(&name, expected.as_deref(), Some(&current))?;

        let resolution = self.resolution(&current, &files).await?;
        let base = GitBytes(current.into_bytes());
        let located = self.locate(head).await?;
        let query = ObjectQuery::Preview { base, head: located.name.clone(), method, resolution };
        let query = located.supply(query).await?;
        let reply = self.query_or(&ContentQuery::Objects(query), NO_HEAD).await?;
        match reply.answer {
            Answer::Preview(preview) => Ok((*preview, reply.memory)),
            _ => Err(ContentError::unexpected_answer()),
        }
    }

    /// Packs the files for a replica. The reservation of the request's body covers them.
    async fn resolution(&self, base: &str, edits: &[FileEdit]) -> Result<Resolution, ContentError> {
        if edits.is_empty() {
            return Ok(Resolution::default());
        }
        self.check_blobs(base, edits).await?;
        let copies = self.find_copies(edits).await?;
        let pack = PackBuilder::new(trued_git::hash_kind(format_of(base)?));
        let edits = edits.to_vec();
        let packed = trued_runtime::blocking::run(move || pack_files(pack, edits, &copies)).await;
        packed.map_err(|error| GitError::Failed(format!("cannot pack the files: {error}")))?
    }

    /// Compares the blobs that edits expect with those of `base`.
    async fn check_blobs(&self, base: &str, edits: &[FileEdit]) -> Result<(), ContentError> {
        let expected = edits.iter().filter_map(|edit| match &edit.expected {
            ExpectedFile::Blob(id) => Some((&edit.path, id)),
            ExpectedFile::Any | ExpectedFile::Absent => None,
        });
        let expected: Vec<_> = expected.collect();
        let paths = expected.iter().map(|(path, _)| (base.into(), (*path).clone())).collect();
        for ((path, id), entry) in expected.into_iter().zip(self.find_entries(paths).await?) {
            if !entry.is_some_and(|entry| entry.id.eq_ignore_ascii_case(id)) {
                return Err(ContentError::Conflict(format!("{path} does not match {id:.64}")));
            }
        }
        Ok(())
    }
}

fn pack_files(
    mut pack: PackBuilder,
    edits: Vec<FileEdit>,
    copies: &Copies,
) -> Result<Resolution, ContentError> {
    let mut resolution = Resolution::default();
    for FileEdit { path, action, .. } in edits {
        let (id, mode) = match (action, copies.get(&path)) {
            (EditAction::Write { content, mode }, _) => {
                let id = hex::encode(pack.add(ObjectKind::Blob, &content)?);
                resolution.objects.blobs.push(id.clone());
                (Some(id), mode)
            }
            (EditAction::Delete, _) => (None, None),
            (EditAction::Copy { .. }, Some(copy)) if copy.mode != FileMode::Directory => {
                (Some(copy.id.clone()), Some(copy.mode))
            }
            (EditAction::Copy { .. }, _) => {
                return Err(ContentError::Invalid(format!("the source of {path} must be a file")));
            }
        };
        resolution.files.push(ResolvedFile { path, id, mode });
    }
    resolution.objects.pack = GitBytes(pack.finish()?);
    validate::payload("the files of a resolution", &resolution.objects.pack.0)?;
    Ok(resolution)
}

fn no_base() -> ContentError {
    ContentError::NotFound("Base does not exist".to_owned())
}
