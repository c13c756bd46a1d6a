//! Limits the size of an answer while it is built, and reserves its memory.

use std::io;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use serde::Serialize;
use trued_model::wire::content::MAX_ANSWER_BYTES;
use trued_model::wire::read::FailureKind;
use trued_runtime::memory::{Account, MemoryError, Reservation};

use super::{QueryError, Stop};

/// Bytes of JSON for an answer's items. The rest is for the fields around them, and for numbers
/// that are filled in later.
const MAX_ITEM_BYTES: usize = MAX_ANSWER_BYTES - (128 << 10);
/// Memory per byte of JSON: the items, and their line while its buffer grows.
const MEMORY_FACTOR: usize = 3;
/// The reservation grows in steps, because each one locks the budget of the whole process.
const RESERVATION_STEP: usize = 64 << 10;

pub(super) struct Budget {
    json_bytes: usize,
    data_bytes: usize,
    memory: Reservation,
}

impl Budget {
    pub(super) fn new(account: &Account) -> Self {
        Self { json_bytes: 0, data_bytes: 0, memory: account.empty() }
    }

    /// Counts an item if it fits in the answer, and returns whether it does.
    pub(super) fn try_add(&mut self, item: &impl Serialize) -> Result<bool, QueryError> {
        self.try_add_json(json_len(item))
    }

    /// Like [`Self::try_add`], for an item of `len` bytes.
    pub(super) fn try_add_json(&mut self, len: usize) -> Result<bool, QueryError> {
        let total = self.json_bytes.saturating_add(len).saturating_add(",".len());
        if total > MAX_ITEM_BYTES {
            return Ok(false);
        }
        self.json_bytes = total;
        self.reserve().map(|()| true)
    }

    /// Counts an item that the answer cannot omit.
    pub(super) fn add(&mut self, item: &impl Serialize) -> Result<(), Stop> {
        if self.try_add(item)? {
            return Ok(());
        }
        Err(Stop::TooLarge("the answer is too large; request fewer items"))
    }

    /// Reserves memory for data that follows the answer's line.
    pub(super) fn add_data(&mut self, bytes: usize) -> Result<(), QueryError> {
        self.data_bytes += bytes;
        self.reserve()
    }

    /// Keeps the reservation until `data` ends or is dropped.
    pub(super) fn attach(
        self,
        data: BoxStream<'static, Result<Bytes, QueryError>>,
    ) -> BoxStream<'static, Result<Bytes, QueryError>> {
        let state = (data, self.memory);
        stream::unfold(state, |mut state| async move { Some((state.0.next().await?, state)) })
            .fuse()
            .boxed()
    }

    fn reserve(&mut self) -> Result<(), QueryError> {
        let bytes = self.json_bytes * MEMORY_FACTOR + self.data_bytes;
        self.memory.grow_to(bytes.next_multiple_of(RESERVATION_STEP)).map_err(|error| {
            let is_temporary = matches!(error, MemoryError::InUse(_));
            let kind =
                if is_temporary { FailureKind::Overloaded } else { FailureKind::InvalidRequest };
            QueryError::new(kind, error.to_string())
        })
    }
}

pub(super) fn json_len(item: &impl Serialize) -> usize {
    let mut counter = ByteCounter(0);
    serde_json::to_writer(&mut counter, item).map_or(usize::MAX, |()| counter.0)
}

struct ByteCounter(usize);

impl io::Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
