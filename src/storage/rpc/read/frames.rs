//! Splits the body of an agent's response into [`Frame`]s.

use std::io::{self, ErrorKind};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use trued_model::grant::Endpoint;
use trued_model::wire::read::{Frame, ROUTER_CLOSES_AFTER};
use trued_runtime::body::ByteStream;

use crate::CallError;
use crate::response::{invalid_response, unreachable_error};

/// How long to wait for the end of the HTTP body after the exit frame, so that the connection can
/// be reused.
const BODY_END_TIMEOUT: Duration = Duration::from_millis(100);
/// A tag and a length.
const HEADER_LEN: usize = 1 + size_of::<u64>();

struct Decoder {
    agent: Endpoint,
    body: ByteStream,
    /// The unread part of the last chunk.
    chunk: Bytes,
    /// What remains of a long frame.
    remaining: usize,
    received: usize,
}

/// Returns the frames up to and including the exit.
pub(super) fn decode(
    agent: Endpoint,
    body: ByteStream,
) -> BoxStream<'static, Result<Frame, CallError>> {
    let start = Decoder { agent, body, chunk: Bytes::new(), remaining: 0, received: 0 };
    stream::try_unfold(Some(start), |decoder| async move {
        let Some(mut decoder) = decoder else { return Ok(None) };
        let frame =
            decoder.next().await.map_err(|error| unreachable_error(&decoder.agent, &error))?;
        let frame =
            frame.ok_or_else(|| invalid_response(&decoder.agent, &"invalid response frame"))?;
        if let Frame::Data(data) = &frame {
            decoder.received = decoder.received.saturating_add(data.len());
            return Ok(Some((frame, Some(decoder))));
        }
        // Reading to the end lets the pool reuse the connection. After a larger response, the
        // agent waits for the router to close it instead.
        if decoder.received <= ROUTER_CLOSES_AFTER {
            let _ = tokio::time::timeout(BODY_END_TIMEOUT, decoder.body.next()).await;
        }
        Ok(Some((frame, None)))
    })
    .boxed()
}

impl Decoder {
    /// Returns `None` for an invalid frame.
    async fn next(&mut self) -> io::Result<Option<Frame>> {
        if self.remaining == 0 {
            let mut header = self.read_exact(HEADER_LEN).await?;
            let tag = header.get_u8();
            let length = usize::try_from(header.get_u64()).unwrap_or(usize::MAX);
            if length > Frame::MAX_PAYLOAD {
                return Ok(None);
            }
            if !Frame::is_long(tag, length) {
                return Ok(Frame::decode(tag, self.read_exact(length).await?));
            }
            self.remaining = length;
        }
        let piece = self.read_some(self.remaining).await?;
        self.remaining -= piece.len();
        Ok(Some(Frame::Data(piece)))
    }

    /// Copies, so that a short frame does not keep the connection's buffer.
    async fn read_exact(&mut self, length: usize) -> io::Result<Bytes> {
        let mut bytes = BytesMut::with_capacity(length);
        while bytes.len() < length {
            bytes.extend_from_slice(&self.read_some(length - bytes.len()).await?);
        }
        Ok(bytes.freeze())
    }

    async fn read_some(&mut self, max_len: usize) -> io::Result<Bytes> {
        while self.chunk.is_empty() {
            self.chunk = self.body.next().await.ok_or(ErrorKind::UnexpectedEof)??;
        }
        Ok(self.chunk.split_to(max_len.min(self.chunk.len())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_long_frames_are_split_and_a_cut_one_fails() {
        let long: Vec<u8> = (0..=u8::MAX).cycle().take(200_000).collect();
        let short = Frame::Data("short".into());
        let frames = [Frame::Data(long.clone().into()), short.clone(), Frame::Exit(Ok(()))];
        let body = frames.into_iter().flat_map(Frame::encode).collect::<Vec<_>>().concat();
        let read = async |body: &[u8], size: usize| {
            let agent = Endpoint { name: "fs".to_owned(), url: String::new(), keys: Vec::new() };
            let chunks: Vec<_> = body.chunks(size).map(Bytes::copy_from_slice).map(Ok).collect();
            decode(agent, stream::iter(chunks).boxed()).collect::<Vec<_>>().await
        };
        for size in [4, 70_001, body.len()] {
            let mut frames: Vec<_> = read(&body, size).await.into_iter().flatten().collect();
            assert_eq!(frames.split_off(frames.len() - 2), [short.clone(), Frame::Exit(Ok(()))]);
            let data = frames.into_iter().map(|frame| match frame {
                Frame::Data(piece) => piece,
                Frame::Exit(_) => panic!("an early exit"),
            });
            assert!(data.collect::<Vec<_>>().concat() == long);
            assert!(read(&body[..100_000], size).await.last().unwrap().is_err());
        }
    }
}
