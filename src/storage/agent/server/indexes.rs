//! Handlers that relay the index of a push's or an import's pack.

use std::io;
use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse as _, NoContent, Response};
use futures::TryStreamExt as _;
use tokio_util::io::{ReaderStream, StreamReader};
use trued_model::wire::{RpcError, calls, scope};

use super::handler::Authorized;
use super::objects::FILE_CHUNK_SIZE;
use super::state::AgentState;
use crate::push::Staging;
use crate::replica::index_relay;
use crate::{disk, repair};

pub(super) async fn download(
    agent: Arc<AgentState>,
    call: Authorized<calls::DownloadIndex>,
) -> Result<Response, RpcError> {
    let id = call.repository()?;
    let ingest = call.item()?;
    let (packs, uploaded) = if ingest == scope::IMPORT_INGEST {
        (repair::staged_import_packs(&agent.store, id), None)
    } else if let (Staging::Directory(objects), size) =
        agent.pushes.sessions.objects(id, &ingest)?
    {
        (objects.join("pack"), Some(size))
    } else {
        return Ok(Body::empty().into_response());
    };
    let offer = index_relay::offer(&packs, uploaded).await;
    let offer = offer.map_err(|error| disk::io_error("cannot read the pack in", &packs, &error))?;
    Ok(Body::from_stream(ReaderStream::with_capacity(offer, FILE_CHUNK_SIZE)).into_response())
}

pub(super) async fn upload(
    agent: Arc<AgentState>,
    call: Authorized<calls::UploadIndex>,
) -> Result<NoContent, RpcError> {
    let id = call.repository()?;
    let ingest = call.item()?;
    let offer = StreamReader::new(call.body.into_data_stream().map_err(io::Error::other));
    agent.store.index_inbox.deliver(id, ingest, Box::new(offer)).await?;
    Ok(NoContent)
}
