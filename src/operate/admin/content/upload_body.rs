//! Reads a request body that consists of a ref list and a pack, within the memory budget.

use crate::error::AdminError;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use trued_model::client::Client;
use trued_model::operator::Operator;
use trued_runtime::body::{ByteStream, drain};
use trued_runtime::memory::{MemoryBudget, Reservation};

/// Memory in bytes for forwarding the pack to the replicas.
const PACK_MEMORY: usize = 2 << 20;
/// How long a request waits for others to release memory.
const MEMORY_TIMEOUT: Duration = Duration::from_mins(1);

pub(super) struct UploadBody {
    /// `None` once nothing is left to read.
    unread: Option<ByteStream>,
    memory: Option<Reservation>,
}

impl UploadBody {
    pub(super) fn new(body: ByteStream) -> Self {
        Self { unread: Some(body), memory: None }
    }

    /// Reads the ref list, and reserves memory for that many `copies` of it and for the pack.
    pub(super) async fn read_refs(
        &mut self,
        operator: &Operator,
        length: usize,
        copies: usize,
    ) -> Result<Vec<u8>, AdminError> {
        let client = Client::new(&operator.name, Client::default().address);
        let needed = length.saturating_mul(copies).saturating_add(PACK_MEMORY);
        let budget = MemoryBudget::process();
        self.memory = Some(budget.reserve_within(&client, needed, MEMORY_TIMEOUT).await?);

        let mut text = Vec::with_capacity(length);
        let failed = |error| AdminError::bad_request(format!("cannot read the ref list: {error}"));
        // Reads beyond the list, to learn whether a pack follows.
        while let Some(mut body) = self.unread.take()
            && let Some(mut chunk) = body.try_next().await.map_err(failed)?
        {
            text.extend_from_slice(&chunk.split_to(chunk.len().min(length - text.len())));
            if !chunk.is_empty() {
                self.unread = Some(stream::iter([Ok(chunk)]).chain(body).boxed());
                break;
            }
            self.unread = Some(body);
        }
        if text.len() < length {
            return Err(AdminError::bad_request("the ref list is truncated"));
        }
        Ok(text)
    }

    /// Returns what follows the ref list, if anything does. What the caller does not read is left
    /// for [`Self::finish`].
    pub(super) fn take_pack(&mut self) -> Option<ByteStream> {
        let pack = Arc::new(Mutex::new(self.unread.take()?.fuse().boxed()));
        self.unread = Some(read_shared(Arc::clone(&pack)));
        Some(read_shared(pack))
    }

    /// Discards the rest while the response is sent. Closing a connection on which the client still
    /// sends would reset it, and the client could lose the response.
    pub(super) fn finish(self) {
        drop(self.memory);
        if let Some(body) = self.unread {
            #[expect(clippy::disallowed_methods, reason = "ends with the connection or a timeout")]
            tokio::spawn(drain(body));
        }
    }
}

fn read_shared(body: Arc<Mutex<ByteStream>>) -> ByteStream {
    let chunks = stream::unfold(body, |body| async move {
        let chunk = body.lock().await.next().await?;
        Some((chunk, body))
    });
    chunks.fuse().boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn abandoned_pack_is_still_read_after_the_operation() {
        let (client, mut chunks) = tokio::sync::mpsc::channel(1);
        let chunks = stream::poll_fn(move |context| chunks.poll_recv(context));
        let mut body = UploadBody::new(chunks.boxed());
        drop(body.take_pack());
        body.finish();
        for _ in 0..3 {
            client.send(Ok("PACK".into())).await.unwrap();
        }
    }
}
