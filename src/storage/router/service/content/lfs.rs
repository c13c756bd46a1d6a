//! Follows Git LFS pointers: that of a file, and those in a relative's commits.

use trued_git::lfs::parse_pointer;
use trued_model::wire::content::{Answer, ContentQuery, ObjectQuery};
use trued_object_store::lfs::LfsObject;
use trued_replication::lfs::LfsError;
use trued_runtime::body::ByteStream;

use super::{ContentError, ContentSession, Located};
use crate::service::GitError;

impl ContentSession {
    /// Copies the LFS objects of a relative's new commits, as git-lfs does before a push.
    pub(super) async fn copy_lfs(&self, revision: &Located) -> Result<(), ContentError> {
        let Some((relative, shared)) = revision.supplier() else { return Ok(()) };
        let Some(lfs) = self.backend.lfs.as_deref() else { return Ok(()) };
        let store = match lfs.store(&self.backend.creator.database).await {
            Err(LfsError::Off) => return Ok(()),
            store => store.map_err(GitError::from)?,
        };
        let query =
            ObjectQuery::LfsPointers { commit: revision.name.clone(), known: shared.to_vec() };
        let reply = relative.query(&ContentQuery::Objects(query)).await?;
        let Answer::LfsObjects(found) = reply.answer else {
            return Err(ContentError::unexpected_answer());
        };
        let parse = |(oid, size): (String, _)| Some(LfsObject { oid: oid.parse().ok()?, size });
        let objects: Vec<_> = found.into_iter().filter_map(parse).collect();
        let source = relative.current_route().await?;
        let target = self.current_route().await?;
        Ok(self.backend.copy_lfs(&store, &self.context.client, &source, &target, &objects).await?)
    }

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
