//! A temporary directory for one query. A client decides how many files it has, so it is filled and
//! removed on the blocking pool, each in one piece.

mod files;
mod pack_view;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use trued_model::wire::content::TreePath;
use trued_runtime::blocking;

use super::process::interrupted;
use super::{QueryContext, QueryError};

/// The subdirectory in which git runs and finds attributes.
const WORK_TREE: &str = "work";

/// Attribute files with valid paths, and their content.
pub(super) type AttributeFiles = Vec<(TreePath, Vec<u8>)>;

/// What a scratch directory starts with.
pub(super) enum Contents {
    WorkTree(AttributeFiles),
    /// A work tree, in an object directory that has the replica as an alternate.
    Workspace(AttributeFiles),
    /// A bare repository that has the replica's objects and no refs.
    WithoutRefs,
}

/// A directory in staging, removed after it is dropped. Its name has no repository ID, so the
/// staging collector removes it only at startup.
pub(super) struct Scratch(PathBuf);

impl Scratch {
    pub(super) async fn create(
        context: QueryContext<'_>,
        contents: Contents,
    ) -> Result<Self, QueryError> {
        let staging = context.store.layout.staging();
        let objects =
            context.object_directory.map_or_else(|| context.repository.join("objects"), Into::into);
        let format = context.format;
        let create = move || {
            let scratch = Self(files::create(&staging)?);
            files::fill(&scratch.0, &contents, &objects, format).map(|()| scratch)
        };
        let created = blocking::run(create).await.unwrap_or_else(|error| Err(error.into()));
        created.map_err(|error| match error.kind() {
            ErrorKind::InvalidFilename
            | ErrorKind::IsADirectory
            | ErrorKind::NotADirectory
            | ErrorKind::AlreadyExists => invalid_path(),
            _ => interrupted(format!("cannot create a scratch directory: {error}")),
        })
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    pub(super) fn work_tree(&self) -> PathBuf {
        self.0.join(WORK_TREE)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.0);
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn_blocking(move || files::remove(&path));
        }
    }
}

pub(super) fn invalid_path() -> QueryError {
    QueryError::refused("a commit has a path that cannot be checked out")
}
