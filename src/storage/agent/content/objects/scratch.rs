//! A temporary directory for one query.

use std::fs;
use std::path::Path;

use tempfile::TempDir;

use super::process::interrupted;
use super::{QueryContext, QueryError};

/// A directory in staging, removed on drop without following symlinks. Its name has no repository
/// ID, so the staging collector removes it only at startup.
pub(super) struct Scratch(TempDir);

impl Scratch {
    pub(super) fn create(context: QueryContext<'_>, prefix: &str) -> Result<Self, QueryError> {
        tempfile::Builder::new()
            .prefix(prefix)
            .tempdir_in(context.store.layout.staging())
            .map(Self)
            .map_err(|error| interrupted(format!("cannot create a scratch directory: {error}")))
    }

    pub(super) fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // A dropped git may still be running. It cannot add files to a renamed directory.
        let renamed = self.path().with_extension("removed");
        if fs::rename(self.path(), &renamed).is_ok() {
            let _ = fs::remove_dir_all(&renamed);
        }
    }
}
