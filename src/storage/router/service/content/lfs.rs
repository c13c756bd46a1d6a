//! Follows a file's Git LFS pointer.

use trued_git::lfs::parse_pointer;
use trued_object_store::lfs::LfsObject;
use trued_replication::lfs::LfsError;
use trued_runtime::body::ByteStream;

use super::{ContentError, ContentSession};
use crate::service::GitError;

impl ContentSession {
    /// Streams the object that `blob` points to. Returns `None` if it is no pointer, or LFS is off.
    ///
    /// Any writer can forge a pointer, so only this repository's objects are looked at.
    pub async fn open_lfs(
        &self,
        blob: &[u8],
    ) -> Result<Option<(LfsObject, ByteStream)>, ContentError> {
        let Some(lfs) = self.backend.lfs.as_deref() else { return Ok(None) };
        let Some(pointer) = parse_pointer(blob) else { return Ok(None) };
        let Ok(oid) = pointer.oid.parse() else { return Ok(None) };
        let object = LfsObject { oid, size: pointer.size };
        let store = match lfs.store(&self.backend.creator.database).await {
            Err(LfsError::Off) => return Ok(None),
            store => store.map_err(GitError::from)?,
        };
        let route = self.current_route().await?;
        let download = self.backend.download_lfs(store, &self.context.client, &route, object, 0);
        match download.await {
            Ok(data) => Ok(Some((object, data))),
            Err(GitError::NotFound) => Err(ContentError::NotFound(
                "the file points to an LFS object that this repository does not have: upload it \
                 with `git lfs push`"
                    .to_owned(),
            )),
            Err(error) => Err(error.into()),
        }
    }
}
