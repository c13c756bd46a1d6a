//! Reads the client's side of a session.
//!
//! There is no time limit between requests, because git runs the pre-push hook, compresses objects
//! and indexes packs then, for any length of time. A waiting session holds no request slot, and
//! keepalives detect a dead client. Within a request, the service limits the time.

use std::io;

use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, stream};
use tokio::io::AsyncRead;
use tokio::sync::oneshot;
use tokio_util::io::ReaderStream;
use trued_git::pktline::{self, DELIMITER, Packet};
use trued_runtime::body::ByteStream;

use super::SessionError;

/// Maximum bytes per read. This also limits the work of one call to the push scanner.
const READ_SIZE: usize = 64 * 1024;
/// Size from which a part of a request is passed on.
const BLOCK_SIZE: usize = 32 * 1024;

/// Consecutive packets of a request.
struct RequestBlock {
    packets: Bytes,
    /// Whether they include the request's final flush packet.
    is_last: bool,
}

/// The unread input of a session.
pub(super) struct Input {
    blocks: ByteStream,
    buffer: BytesMut,
}

impl Input {
    pub(super) fn new(reader: impl AsyncRead + Send + 'static) -> Self {
        let blocks = ReaderStream::with_capacity(reader, READ_SIZE).fuse().boxed();
        Self { blocks, buffer: BytesMut::new() }
    }

    /// Reads more input into the buffer.
    async fn fill(&mut self) -> Result<(), SessionError> {
        let Some(Ok(block)) = self.blocks.next().await else {
            return Err(SessionError::Disconnected);
        };
        self.buffer.extend_from_slice(&block);
        Ok(())
    }

    /// Waits for the next request. Returns whether the client ended the session instead, with a
    /// flush packet or by closing its side.
    pub(super) async fn is_finished(&mut self) -> Result<bool, SessionError> {
        while self.buffer.len() < pktline::FLUSH.len() {
            match self.fill().await {
                Err(SessionError::Disconnected) if self.buffer.is_empty() => return Ok(true),
                result => result?,
            }
        }
        Ok(self.buffer.starts_with(pktline::FLUSH))
    }

    /// Returns the next bytes, regardless of packet boundaries.
    pub(super) async fn bytes(&mut self) -> Result<Bytes, SessionError> {
        if self.buffer.is_empty() {
            self.fill().await?;
        }
        Ok(self.buffer.split().freeze())
    }

    pub(super) async fn packet(&mut self) -> Result<Packet, SessionError> {
        loop {
            match pktline::decode(&mut self.buffer) {
                Ok(Some(packet)) => return Ok(packet),
                Ok(None) => self.fill().await?,
                Err(error) => return Err(SessionError::InvalidRequest(error.to_string())),
            }
        }
    }

    async fn request_block(&mut self) -> Result<RequestBlock, SessionError> {
        let mut block = BytesMut::new();
        while block.len() < BLOCK_SIZE {
            while self.buffer.len() < DELIMITER.len() {
                self.fill().await?;
            }
            if self.buffer.starts_with(DELIMITER) {
                block.extend_from_slice(&self.buffer.split_to(DELIMITER.len()));
            } else if let Packet::Data(line) = self.packet().await? {
                pktline::encode(&mut block, &line);
            } else {
                pktline::flush(&mut block);
                return Ok(RequestBlock { packets: block.freeze(), is_last: true });
            }
        }
        Ok(RequestBlock { packets: block.freeze(), is_last: false })
    }

    /// Returns the request that ends with the next flush packet, and a channel that has the rest of
    /// the input once the request was read. A large request is streamed, so the service's limits on
    /// request bodies apply.
    pub(super) async fn split_request(
        mut self,
    ) -> Result<(ByteStream, oneshot::Receiver<Self>), SessionError> {
        let first = self.request_block().await?;
        let (sender, receiver) = oneshot::channel();
        let reader = RequestReader { input: self, first: Some(first), rest: sender };
        let request =
            stream::unfold(Some(reader), |reader| async move { Some(reader?.next().await) });
        Ok((request.fuse().boxed(), receiver))
    }

    /// Returns the unread input.
    pub(super) fn rest(self) -> ByteStream {
        stream::iter([Ok(self.buffer.freeze())]).chain(self.blocks).boxed()
    }
}

/// Owns the input while the service reads one request from it.
struct RequestReader {
    input: Input,
    /// Read in advance, so that a small request is complete before it takes a request slot.
    first: Option<RequestBlock>,
    /// Returns the input after the request.
    rest: oneshot::Sender<Input>,
}

impl RequestReader {
    /// Returns the next block and, unless it is the last, the reader.
    async fn next(mut self) -> (io::Result<Bytes>, Option<Self>) {
        let block = match self.first.take() {
            Some(first) => Ok(first),
            None => self.input.request_block().await,
        };
        match block {
            Ok(RequestBlock { packets, is_last: false }) => (Ok(packets), Some(self)),
            Ok(RequestBlock { packets, is_last: true }) => {
                // The receiver is gone only if the session has ended.
                let _ = self.rest.send(self.input);
                (Ok(packets), None)
            }
            Err(error) => (Err(io::Error::other(error)), None),
        }
    }
}
