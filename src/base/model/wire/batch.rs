//! The request and the response of a [`Batch`](super::calls::Batch).
//!
//! The request is a JSON array of [`Member`]s. The response is a stream of [`Frame`]s, in which the
//! members' responses are interleaved.

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

pub const MAX_MEMBERS: usize = 128;
/// A call whose path, headers and body exceed this size is not batched.
pub const MAX_MEMBER_BYTES: usize = 12 * 1024;
/// Fits the largest members, even if JSON escapes every character.
pub const MAX_REQUEST_BYTES: usize = 4 * 1024 * 1024;
/// Longer data is split, so that a large response does not hold up the other members.
pub const MAX_DATA_BYTES: usize = 16 * 1024;

const HEADER_BYTES: usize = 5;
const STATUS: u8 = 1;
const DATA: u8 = 2;
const END: u8 = 3;
const ABORT: u8 = 4;

/// The HTTP request that would have been sent for one call.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Member {
    pub method: String,
    /// The path and the query.
    pub path: String,
    /// Includes the member's grant, deadline and trace context.
    pub headers: BTreeMap<String, String>,
    pub body: String,
}

/// A part of a member's response, which has a status, any amount of data, and an end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    Status(u16),
    Data(Bytes),
    End,
    /// The response is incomplete. A call outside a batch would have lost its connection.
    Abort,
}

/// Encoded in big-endian order as the member (2 bytes), the kind of part (1 byte), the status or
/// the length of the data (2 bytes), and the data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// The member's position in the request.
    pub member: u16,
    pub part: Part,
}

#[derive(Debug, thiserror::Error)]
#[error("the batch response has a frame of unknown kind {0}")]
pub struct InvalidFrame(u8);

impl Frame {
    /// Appends the frame to `output`. Data above [`MAX_DATA_BYTES`] becomes several frames.
    pub fn encode(&self, output: &mut BytesMut) {
        let mut put = |kind: u8, value: u16, data: &[u8]| {
            output.put_u16(self.member);
            output.put_u8(kind);
            output.put_u16(value);
            output.put_slice(data);
        };
        match &self.part {
            Part::Status(status) => put(STATUS, *status, &[]),
            Part::Data(data) => {
                for piece in data.chunks(MAX_DATA_BYTES) {
                    put(DATA, u16::try_from(piece.len()).unwrap_or(u16::MAX), piece);
                }
            }
            Part::End => put(END, 0, &[]),
            Part::Abort => put(ABORT, 0, &[]),
        }
    }

    /// Removes the first frame from `input`. Returns `None` if it is not complete yet.
    pub fn decode(input: &mut BytesMut) -> Result<Option<Self>, InvalidFrame> {
        let Some(mut header) = input.get(..HEADER_BYTES) else { return Ok(None) };
        let member = header.get_u16();
        let kind = header.get_u8();
        let value = header.get_u16();
        let length = HEADER_BYTES + if kind == DATA { usize::from(value) } else { 0 };
        if input.len() < length {
            return Ok(None);
        }
        let encoded = input.split_to(length);
        let part = match kind {
            STATUS => Part::Status(value),
            DATA => Part::Data(encoded.freeze().slice(HEADER_BYTES..)),
            END => Part::End,
            ABORT => Part::Abort,
            _ => return Err(InvalidFrame(kind)),
        };
        Ok(Some(Self { member, part }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_survive_any_split_of_the_stream() {
        let frames = [
            Frame { member: 300, part: Part::Status(409) },
            Frame { member: 0, part: Part::Data((0..=u8::MAX).collect()) },
            Frame { member: 1, part: Part::Abort },
            Frame { member: 300, part: Part::End },
        ];
        let mut encoded = BytesMut::new();
        for frame in &frames {
            frame.encode(&mut encoded);
        }

        let mut input = BytesMut::new();
        let mut decoded = Vec::new();
        for byte in encoded {
            input.put_u8(byte);
            decoded.extend(Frame::decode(&mut input).unwrap());
        }
        assert_eq!(decoded, frames);
        assert!(input.is_empty());
        assert!(Frame::decode(&mut BytesMut::from(&b"<html>"[..])).is_err());
    }
}
