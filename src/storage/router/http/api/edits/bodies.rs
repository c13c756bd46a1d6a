//! The bodies of requests that create commits.
//!
//! They avoid `flatten` and untagged enums, with which serde would copy a body of any shape into a
//! tree that is many times larger. The route checks the outer fields; a nested object denies
//! unknown ones itself.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use trued_model::Timestamp;
use trued_model::wire::content::{
    FileMode, GitBytes, Identity, MAX_EDITS, MergeMethod, NewCommit, TreePath,
};
use utoipa::ToSchema;

use crate::http::api::{dates, inputs};
use crate::service::{
    CommitChanges, CommitRequest, ContentError, EditAction, ExpectedFile, FileEdit, MergeRequest,
    NO_REPLY_ADDRESS, Source,
};

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct NewPerson {
    name: String,
    email: String,
    /// ISO 8601. The default is the time of the request.
    date: Option<String>,
}

/// The defaults for the identities of a commit.
#[derive(Clone, Copy)]
pub(crate) struct Signer<'a> {
    pub(crate) user: &'a str,
    pub(crate) now: Timestamp,
}

impl Signer<'_> {
    /// The author defaults to the committer, and the committer to the user.
    pub(super) fn commit(
        self,
        message: String,
        author: Option<NewPerson>,
        committer: Option<NewPerson>,
    ) -> Result<NewCommit, ContentError> {
        let committer = self.identity(committer.unwrap_or_else(|| NewPerson {
            name: self.user.replace(['<', '>'], "_"),
            email: NO_REPLY_ADDRESS.to_owned(),
            date: None,
        }))?;
        let author = author.map_or_else(|| Ok(committer.clone()), |given| self.identity(given))?;
        Ok(NewCommit { author, committer, message })
    }

    fn identity(self, person: NewPerson) -> Result<Identity, ContentError> {
        let (time, offset_minutes) = match person.date {
            Some(date) => dates::parse("date", &date)?,
            None => (Timestamp::from_secs(self.now.as_secs()), 0),
        };
        Ok(Identity { name: person.name, email: person.email, time, offset_minutes })
    }
}

#[derive(Deserialize, ToSchema)]
pub(crate) struct PutFile {
    message: String,
    /// In base64.
    content: String,
    /// The blob to replace. Required if the file exists.
    sha: Option<String>,
    branch: Option<String>,
    /// Fails with 409 unless the branch is at this commit.
    expected_head: Option<String>,
    author: Option<NewPerson>,
    committer: Option<NewPerson>,
}

impl PutFile {
    /// Some clients send an empty `sha` for a new file.
    pub(super) fn replaces(&self) -> bool {
        self.sha.as_ref().is_some_and(|sha| !sha.is_empty())
    }

    pub(crate) fn into_request(
        self,
        path: TreePath,
        signer: Signer<'_>,
    ) -> Result<CommitRequest, ContentError> {
        let replaces = self.replaces();
        let content = decode_base64("content", self.content)?.into();
        let edit = FileEdit {
            path,
            action: EditAction::Write { content, mode: None },
            expected: self
                .sha
                .filter(|_| replaces)
                .map_or(ExpectedFile::Absent, ExpectedFile::Blob),
        };
        Ok(CommitRequest {
            branch: self.branch.map(inputs::branch).transpose()?,
            expected_head: self.expected_head,
            start_point: None,
            commit: signer.commit(self.message, self.author, self.committer)?,
            changes: CommitChanges::Files(vec![edit]),
        })
    }
}

#[derive(Deserialize, ToSchema)]
pub(super) struct DeleteFile {
    message: String,
    /// The blob to delete.
    sha: String,
    branch: Option<String>,
    /// Fails with 409 unless the branch is at this commit.
    expected_head: Option<String>,
    author: Option<NewPerson>,
    committer: Option<NewPerson>,
}

impl DeleteFile {
    pub(super) fn into_request(
        self,
        path: TreePath,
        signer: Signer<'_>,
    ) -> Result<CommitRequest, ContentError> {
        let expected = ExpectedFile::Blob(self.sha);
        Ok(CommitRequest {
            branch: self.branch.map(inputs::branch).transpose()?,
            expected_head: self.expected_head,
            start_point: None,
            commit: signer.commit(self.message, self.author, self.committer)?,
            changes: CommitChanges::Files(vec![FileEdit {
                path,
                action: EditAction::Delete,
                expected,
            }]),
        })
    }
}

#[derive(Deserialize, ToSchema)]
pub(crate) struct MergeBranch {
    /// The branch that receives the merge commit.
    base: String,
    /// The revision to merge, which may be `OWNER:BRANCH` in a fork or a parent.
    head: String,
    /// The default is `merge`.
    merge_method: Option<MergeMethod>,
    commit_message: Option<String>,
    /// Fails with 409 unless `base` is at this commit.
    expected_head: Option<String>,
    author: Option<NewPerson>,
    committer: Option<NewPerson>,
    /// Whether to return a preview and change nothing.
    pub(crate) dry_run: Option<bool>,
    /// Resolves exactly the conflicting paths. Needs `expected_head`, and a commit ID as `head`.
    #[serde(default, deserialize_with = "bounded_files")]
    files: Option<Vec<EditedFile>>,
}

impl MergeBranch {
    pub(crate) fn into_request(
        self,
        signer: Signer<'_>,
    ) -> Result<(MergeRequest, NewCommit), ContentError> {
        let Self { base, head, .. } = self;
        let method = self.merge_method.unwrap_or_default();
        let describes_commit =
            self.commit_message.is_some() || self.author.is_some() || self.committer.is_some();
        if method == MergeMethod::FastForward && describes_commit {
            return Err(invalid(
                "a fast-forward makes no commit, so it takes no message or author",
            ));
        }
        let message = self.commit_message.unwrap_or_else(|| match method {
            MergeMethod::Merge | MergeMethod::FastForward => format!("Merge {head} into {base}"),
            MergeMethod::Squash => format!("Squash {head} into {base}"),
        });
        let request = MergeRequest {
            base: inputs::branch(base)?,
            head: GitBytes(head.into_bytes()),
            method,
            expected_head: self.expected_head,
            files: into_edits(self.files.unwrap_or_default())?,
        };
        Ok((request, signer.commit(message, self.author, self.committer)?))
    }
}

#[derive(Deserialize, ToSchema)]
pub(crate) struct CommitFiles {
    /// The default is the repository's default branch.
    branch: Option<String>,
    /// Creates `branch`, which must not exist, from this revision.
    start_point: Option<String>,
    message: String,
    /// Fails with 409 unless the branch is at this commit.
    expected_head: Option<String>,
    author: Option<NewPerson>,
    committer: Option<NewPerson>,
    #[serde(default, deserialize_with = "bounded_files")]
    files: Option<Vec<EditedFile>>,
    /// Replaces `files`: a unified diff, as `git apply` takes it.
    patch: Option<String>,
    /// Replaces `patch` if that is not UTF-8.
    patch_base64: Option<String>,
}

impl CommitFiles {
    pub(crate) fn into_request(self, signer: Signer<'_>) -> Result<CommitRequest, ContentError> {
        let changes = match (self.files, exact_bytes("patch", self.patch, self.patch_base64)?) {
            (Some(files), None) => CommitChanges::Files(into_edits(files)?),
            (None, Some(patch)) => CommitChanges::Patch(patch),
            _ => return Err(invalid("a commit needs either files or a patch")),
        };
        Ok(CommitRequest {
            branch: self.branch.map(inputs::branch).transpose()?,
            expected_head: self.expected_head,
            start_point: self.start_point.map(|name| GitBytes(name.into_bytes())),
            commit: signer.commit(self.message, self.author, self.committer)?,
            changes,
        })
    }
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct EditedFile {
    path: Option<String>,
    /// Replaces `path` if that is not UTF-8.
    path_base64: Option<String>,
    content: Option<String>,
    /// `utf-8` (the default) or `base64`.
    encoding: Option<String>,
    /// `100644`, `100755` or `120000`. The default keeps the mode of an existing file.
    mode: Option<String>,
    /// Fails with 409 unless the file has this blob.
    sha: Option<String>,
    /// Replaces `content`: `REVISION:PATH` of a file or directory. An empty path is the root.
    source: Option<String>,
    /// Replaces `source` if that is not UTF-8.
    source_base64: Option<String>,
    /// Replaces `content`, and also takes a directory.
    delete: Option<bool>,
}

impl EditedFile {
    fn into_edit(self) -> Result<FileEdit, ContentError> {
        let path = exact_bytes("path", self.path, self.path_base64)?;
        let path = GitBytes(path.ok_or_else(|| invalid("each file needs a path"))?);
        let source = exact_bytes("source", self.source, self.source_base64)?;
        let mode = match self.mode.as_deref() {
            None => None,
            Some("100644") => Some(FileMode::File),
            Some("100755") => Some(FileMode::Executable),
            Some("120000") => Some(FileMode::Symlink),
            Some(_) => return Err(invalid("mode must be 100644, 100755 or 120000")),
        };
        let action = match (self.content, source, self.delete.unwrap_or(false)) {
            (None, None, true) => EditAction::Delete,
            (None, Some(source), false) => {
                EditAction::Copy { source: parse_source(&source)?, mode }
            }
            (Some(text), None, false) => {
                let content = match self.encoding.as_deref() {
                    None | Some("utf-8") => text.into_bytes(),
                    Some("base64") => decode_base64("content", text)?,
                    Some(_) => return Err(invalid("encoding must be utf-8 or base64")),
                };
                EditAction::Write { content: content.into(), mode }
            }
            _ => {
                return Err(invalid("each file needs one of content, source and \"delete\": true"));
            }
        };
        let expected = self.sha.map_or(ExpectedFile::Any, ExpectedFile::Blob);
        Ok(FileEdit { path, action, expected })
    }
}

fn into_edits(files: Vec<EditedFile>) -> Result<Vec<FileEdit>, ContentError> {
    files.into_iter().map(EditedFile::into_edit).collect()
}

/// No revision contains a colon.
fn parse_source(source: &[u8]) -> Result<Source, ContentError> {
    let colon = source.iter().position(|byte| *byte == b':').filter(|colon| *colon > 0);
    let colon = colon.ok_or_else(|| invalid("a source has the form REVISION:PATH"))?;
    let path = inputs::path(source[colon + 1..].to_vec())?;
    Ok(Source { revision: GitBytes(source[..colon].to_vec()), path })
}

/// Stops at the limit, because a parsed `{}` takes fifty times as much memory as its JSON.
fn bounded_files<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Vec<EditedFile>>, D::Error> {
    deserializer.deserialize_any(FilesVisitor)
}

struct FilesVisitor;

impl<'de> Visitor<'de> for FilesVisitor {
    type Value = Option<Vec<EditedFile>>;

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of files")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let mut files = Vec::new();
        while let Some(file) = items.next_element()? {
            if files.len() == MAX_EDITS {
                return Err(A::Error::custom(format!("a commit is limited to {MAX_EDITS} files")));
            }
            files.push(file);
        }
        Ok(Some(files))
    }
}

fn invalid(message: &str) -> ContentError {
    ContentError::Invalid(message.to_owned())
}

/// Returns the value of `field`, or of its twin in base64.
fn exact_bytes(
    field: &str,
    text: Option<String>,
    encoded: Option<String>,
) -> Result<Option<Vec<u8>>, ContentError> {
    match (text, encoded) {
        (Some(_), Some(_)) => Err(invalid(&format!("give either {field} or {field}_base64"))),
        (None, Some(encoded)) => decode_base64(&format!("{field}_base64"), encoded).map(Some),
        (text, None) => Ok(text.map(String::into_bytes)),
    }
}

/// Ignores line breaks, which `base64` and many libraries insert.
fn decode_base64(field: &str, text: String) -> Result<Vec<u8>, ContentError> {
    let mut encoded = text.into_bytes();
    encoded.retain(|byte| !matches!(byte, b'\n' | b'\r'));
    let invalid = |_| ContentError::Invalid(format!("{field} is not valid base64"));
    STANDARD.decode(encoded).map_err(invalid)
}
