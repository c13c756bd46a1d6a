//! Copies the LFS objects of an imported repository from its source to the fleet.

use crate::client::ApiClient;
use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use tokio_util::io::ReaderStream;
use trued_object_store::lfs::LfsObject;
use trued_object_store::verify;
use trued_runtime::body::ByteStream;
use trued_upstream::Upstream;

/// Size in bytes of the chunks in which a local object is read.
const CHUNK_SIZE: usize = 256 << 10;

/// Copies `objects` to the repository `name`, from `upstream` or else from the Git directory
/// `local`. An object that is missing or corrupt at the source does not stop the others.
pub(super) async fn copy(
    client: &ApiClient,
    name: &str,
    objects: &[LfsObject],
    local: &Path,
    upstream: Option<&Upstream>,
) -> anyhow::Result<()> {
    // `store` cannot return the unreadable objects, because an error would end the whole copy.
    let (unreadable_sender, unreadable) = std::sync::mpsc::channel();
    let store = |object: LfsObject, body: ByteStream| {
        let sender = unreadable_sender.clone();
        async move {
            if let Some(reason) = upload(client, name, &object, body).await? {
                eprintln!("{name}: cannot read LFS object {}: {reason}", object.oid);
                let _ = sender.send(object);
            }
            anyhow::Ok(())
        }
    };

    let mut missing = Vec::new();
    if let Some(upstream) = upstream {
        missing = upstream.download_lfs(objects, store).await?;
    } else {
        for object in objects {
            match open_local(local, object).await? {
                Some(body) => store(*object, body).await?,
                None => missing.push(*object),
            }
        }
    }

    for object in &missing {
        eprintln!("{name}: the source lacks LFS object {}", object.oid);
    }
    let failed = missing.len() + unreadable.try_iter().count();
    let remedy = if upstream.is_none() { "; run `git lfs fetch --all` there" } else { "" };
    ensure!(
        failed == 0,
        "{failed} of {} are missing or unreadable at the source{remedy}",
        objects.len()
    );
    Ok(())
}

/// Uploads one object. Returns the reason if the source, and not the fleet, made it fail.
async fn upload(
    client: &ApiClient,
    name: &str,
    object: &LfsObject,
    body: ByteStream,
) -> anyhow::Result<Option<String>> {
    // A failed request does not tell which side failed, so record errors of the source here.
    let source_error = Arc::new(OnceLock::new());
    let slot = Arc::clone(&source_error);
    let body = verify(body, object.digest()).inspect_err(move |error| {
        slot.get_or_init(|| error.to_string());
    });
    let result = crate::lfs::upload(client, name, object, None, body.boxed()).await;
    match source_error.get() {
        Some(reason) => Ok(Some(reason.clone())),
        None => result.map(|()| None),
    }
}

async fn open_local(repository: &Path, object: &LfsObject) -> anyhow::Result<Option<ByteStream>> {
    let oid = object.oid.to_string();
    // Git LFS stores an object as `lfs/objects/ab/cd/abcd…`.
    let path = repository.join("lfs/objects").join(&oid[..2]).join(&oid[2..4]).join(&oid);
    match tokio::fs::File::open(&path).await {
        Ok(file) => Ok(Some(ReaderStream::with_capacity(file, CHUNK_SIZE).boxed())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}
