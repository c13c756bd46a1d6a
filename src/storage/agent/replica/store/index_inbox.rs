//! Hands the lead's offer of an index to the upload that waits for it.

use std::collections::HashMap;

use parking_lot::Mutex;
use tokio::io::AsyncRead;
use tokio::sync::oneshot;
use trued_model::id::RepositoryId;
use trued_model::wire::{RpcError, RpcErrorCode};

pub(crate) type Reader = Box<dyn AsyncRead + Send + Unpin>;

/// An offer, and a sender whose drop tells the offer's request that it may end.
pub(crate) type Delivery = (Reader, oneshot::Sender<()>);

/// The uploads that wait for an offer, by repository and name.
#[derive(Default)]
pub(crate) struct IndexInbox(Mutex<HashMap<(RepositoryId, String), oneshot::Sender<Delivery>>>);

impl std::fmt::Debug for IndexInbox {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("IndexInbox").finish_non_exhaustive()
    }
}

pub(crate) type ExpectedOffer = oneshot::Receiver<Delivery>;

impl IndexInbox {
    pub(crate) fn expect(&self, id: RepositoryId, upload: &str) -> ExpectedOffer {
        let (sender, receiver) = oneshot::channel();
        let mut waiting = self.0.lock();
        waiting.retain(|_, sender| !sender.is_closed());
        waiting.insert((id, upload.to_owned()), sender);
        receiver
    }

    /// Returns once the upload is done with the offer, or `NotFound` if it does not wait yet.
    pub(crate) async fn deliver(
        &self,
        id: RepositoryId,
        upload: String,
        offer: Reader,
    ) -> Result<(), RpcError> {
        let sender = self.0.lock().remove(&(id, upload));
        let (done, is_done) = oneshot::channel();
        if sender.is_none_or(|sender| sender.send((offer, done)).is_err()) {
            return Err(RpcError::new(RpcErrorCode::NotFound, "no upload waits for this index"));
        }
        let _ = is_done.await;
        Ok(())
    }
}
