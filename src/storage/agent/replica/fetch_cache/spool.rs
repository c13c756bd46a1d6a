//! A response with one writer and any number of readers, each at its own position.
//!
//! The newest bytes are in a window in memory. A cached response moves older bytes to a file, so
//! its writer never waits for a reader. Without a file, the window is a bounded buffer that
//! advances with the slowest reader. A response switches to that mode if the cache has no room.

use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::io::{self, IoSliceMut};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rustix::io::{ReadWriteFlags, preadv2};
use tokio::sync::Notify;
use tokio::time::Instant;
use trued_model::wire::read::{FailureKind, Frame, GitFailure};

use super::CacheFill;

/// Bytes in the window above which the writer must write to disk or wait.
pub(super) const WINDOW_SIZE: u64 = 256 * 1024;
/// Bytes read from the file at a time.
pub(super) const READ_SIZE: u64 = Frame::FULL_PAYLOAD as u64;
/// With more readers than this, each reads half as much. A slow client keeps a block in the
/// router's memory, and the cache lets thousands of them read at once.
pub(super) const FEW_READERS: usize = 4;
/// How long the readers of a bounded buffer may keep one that has caught up waiting.
pub(super) const LAG_TIMEOUT: Duration = Duration::from_secs(20);
/// A stalled reader wakes nobody, so a waiting writer checks its timeouts this often.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The state shared by a writer and its readers.
#[derive(Debug, Default)]
pub(super) struct Spool {
    state: Mutex<SpoolState>,
    /// Wakes readers.
    written: Notify,
    /// Wakes the writer when a reader advances or leaves.
    consumed: Notify,
    /// Wakes the producer when the last reader leaves.
    abandoned: Notify,
}

#[derive(Debug, Default)]
struct SpoolState {
    /// The last blocks. Together with the file they cover every byte that a reader still needs.
    window: VecDeque<Block>,
    len: u64,
    file: Option<Arc<SpoolFile>>,
    /// The file contains the response up to this offset.
    file_len: u64,
    /// Position of each reader, by ID.
    readers: HashMap<u64, u64>,
    next_reader: u64,
    /// Whether a new reader could not get the whole response.
    closed: bool,
    /// Whether the writer checks all stored bytes that it copies.
    is_checked: bool,
    notice: Option<Notice>,
    queued: Option<QueueTime>,
    exit: Option<Result<(), GitFailure>>,
}

#[derive(Debug, Clone)]
struct Block {
    offset: u64,
    bytes: Bytes,
}

impl Block {
    fn end(&self) -> u64 {
        self.offset + self.bytes.len() as u64
    }
}

/// The latest packet from [`SpoolWriter::notify`]. Each reader receives it at most once.
#[derive(Debug)]
struct Notice {
    sequence: u64,
    packet: Bytes,
}

/// When the producer entered and left the admission queue.
#[derive(Debug, Clone, Copy)]
struct QueueTime {
    entered: Instant,
    left: Option<Instant>,
}

/// Where a complete response is stored.
#[derive(Debug, Clone, Copy)]
pub(super) enum SpoolStorage {
    /// In this many bytes of memory.
    Memory(u64),
    Disk,
}

/// An unlinked file that counts toward the cache's disk limit until dropped.
#[derive(Debug)]
struct SpoolFile {
    /// Taken only on drop.
    file: Option<File>,
    reserved: AtomicU64,
    disk_used: Arc<AtomicU64>,
}

impl Drop for SpoolFile {
    fn drop(&mut self) {
        self.disk_used.fetch_sub(*self.reserved.get_mut(), Ordering::Relaxed);
        // The last close of a large file blocks while the file system frees its blocks.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let file = self.file.take();
            runtime.spawn_blocking(move || drop(file));
        }
    }
}

impl SpoolFile {
    fn get(&self) -> io::Result<&File> {
        self.file.as_ref().ok_or_else(|| io::Error::other("the file is closed"))
    }
}

/// The part of a response that its file still lacks.
struct Unwritten {
    file: Option<Arc<SpoolFile>>,
    start: u64,
    end: u64,
    blocks: Vec<Block>,
}

impl SpoolState {
    fn unwritten(&self) -> Unwritten {
        let blocks = self.window.iter().filter(|block| block.offset >= self.file_len);
        Unwritten {
            file: self.file.clone(),
            start: self.file_len,
            end: self.len,
            blocks: blocks.cloned().collect(),
        }
    }

    fn window_size(&self) -> u64 {
        self.window.front().map_or(0, |block| self.len - block.offset)
    }

    /// Drops the blocks that end at or before `offset`.
    fn discard_until(&mut self, offset: u64) {
        while self.window.front().is_some_and(|block| block.end() <= offset) {
            self.window.pop_front();
        }
    }

    /// Returns the rest of the block that contains `position`, if it is in the window.
    fn block_at(&self, position: u64) -> Option<Bytes> {
        let index = self.window.partition_point(|block| block.offset <= position).checked_sub(1)?;
        let block = self.window.get(index).filter(|block| position < block.end())?;
        let start = usize::try_from(position - block.offset).ok()?;
        Some(block.bytes.slice(start..))
    }
}

impl Spool {
    /// Adds a reader at the start. Returns `None` if the response will not be complete.
    pub(super) fn attach(self: &Arc<Self>) -> Option<SpoolReader> {
        let mut state = self.state.lock();
        (!state.closed).then(|| self.add_reader(&mut state))
    }

    /// Returns whether the response has no reader.
    pub(super) fn is_idle(&self) -> bool {
        self.state.lock().readers.is_empty()
    }

    fn add_reader(self: &Arc<Self>, state: &mut SpoolState) -> SpoolReader {
        let id = state.next_reader;
        state.next_reader += 1;
        state.readers.insert(id, 0);
        SpoolReader { spool: Arc::clone(self), id, notice_seen: 0, attached: Instant::now() }
    }

    fn update(&self, change: impl FnOnce(&mut SpoolState)) {
        change(&mut self.state.lock());
        self.written.notify_waiters();
    }
}

/// The writing end of a response. Dropping it before [`Self::finish`] fails every reader.
#[derive(Debug)]
pub(crate) struct SpoolWriter {
    spool: Arc<Spool>,
    /// Present while the response is being cached.
    fill: Option<CacheFill>,
    notices: u64,
}

impl SpoolWriter {
    /// Creates a response and its first reader. Without `fill` it is only a bounded buffer.
    pub(crate) fn new(fill: Option<CacheFill>) -> (Self, SpoolReader) {
        let spool = Arc::new(Spool::default());
        let reader = spool.add_reader(&mut spool.state.lock());
        (Self { spool, fill, notices: 0 }, reader)
    }

    pub(super) fn spool(&self) -> Arc<Spool> {
        Arc::clone(&self.spool)
    }

    /// Returns a future that completes when the last reader has left.
    pub(crate) fn abandoned(&self) -> impl Future<Output = ()> + Send + use<> {
        let spool = self.spool();
        async move { spool.abandoned.notified().await }
    }

    /// Appends a block. Call [`Self::wait_for_room`] before appending more.
    pub(crate) async fn append(&mut self, block: Bytes) {
        if block.is_empty() {
            return;
        }
        let mut unwritten = 0;
        self.spool.update(|state| {
            let offset = state.len;
            state.len += block.len() as u64;
            state.window.push_back(Block { offset, bytes: block });
            unwritten = state.len - state.file_len;
        });
        if unwritten > WINDOW_SIZE {
            self.write_to_disk().await;
        }
        // Written blocks leave one at a time. Readers that keep up then never need the file, and
        // the allocator reuses the memory instead of returning it to the kernel.
        let mut state = self.spool.state.lock();
        let unneeded = state.file_len.min(state.len.saturating_sub(WINDOW_SIZE));
        state.discard_until(unneeded);
    }

    /// Waits until the readers of a bounded buffer have caught up. Readers that block another for
    /// [`LAG_TIMEOUT`] are failed, even if they advance slowly.
    ///
    /// # Errors
    /// Fails if the buffer does not advance for `timeout`.
    pub(crate) async fn wait_for_room(&mut self, timeout: Duration) -> Result<(), GitFailure> {
        // A cached response moves to its file instead of waiting for readers.
        if self.fill.is_some() {
            return Ok(());
        }

        let mut last_advance = Instant::now();
        let mut last_position = 0;
        let mut starved_since: Option<Instant> = None;
        loop {
            {
                let mut state = self.spool.state.lock();
                let slowest = state.readers.values().copied().min().unwrap_or(state.len);
                // Readers find everything before `file_len` in the file.
                let unneeded = slowest.max(state.file_len);
                state.discard_until(unneeded);
                if state.window_size() <= WINDOW_SIZE {
                    return Ok(());
                }

                if slowest != last_position {
                    last_advance = Instant::now();
                    last_position = slowest;
                }

                let starves_others = state.readers.values().any(|position| *position == state.len);
                if starves_others {
                    starved_since = starved_since.or_else(|| Some(Instant::now()));
                } else {
                    starved_since = None;
                }
                if starved_since.is_some_and(|start| start.elapsed() >= LAG_TIMEOUT) {
                    // A reader without a position fails at its next read.
                    state.readers.retain(|_, position| *position != slowest);
                    continue;
                }
            }
            if last_advance.elapsed() >= timeout {
                return Err(interrupted("the caller stopped reading"));
            }
            let _ =
                tokio::time::timeout(STALL_CHECK_INTERVAL, self.spool.consumed.notified()).await;
        }
    }

    /// Marks the producer as waiting in the admission queue.
    pub(crate) fn enter_queue(&self) {
        self.spool.state.lock().queued = Some(QueueTime { entered: Instant::now(), left: None });
    }

    /// Sends `packet` to the readers that have read everything so far, without making it part of
    /// the response. The response must be at a packet boundary until [`Self::leave_queue`].
    pub(crate) fn notify(&mut self, packet: Bytes) {
        self.notices += 1;
        let notice = Some(Notice { sequence: self.notices, packet });
        self.spool.update(|state| state.notice = notice);
    }

    /// Ends the wait and withdraws the last notice.
    pub(crate) fn leave_queue(&self) {
        let mut state = self.spool.state.lock();
        state.notice = None;
        if let Some(QueueTime { left, .. }) = &mut state.queued {
            left.get_or_insert_with(Instant::now);
        }
    }

    /// Ends the response. Only a successful one stays in the cache.
    pub(crate) async fn finish(mut self, result: Result<(), GitFailure>) {
        let has_file = self.spool.state.lock().file.is_some();
        let len = self.spool.state.lock().len;
        if result.is_err() {
            self.stop_caching();
        } else if has_file && self.write_to_disk().await {
            self.spool.state.lock().window = VecDeque::new();
        }
        // From here on, the departure of the last reader does not close the spool.
        self.spool.update(|state| state.exit = Some(result));
        if let Some(fill) = self.fill.take() {
            let storage = if has_file { SpoolStorage::Disk } else { SpoolStorage::Memory(len) };
            fill.commit(&self.spool, storage);
        }
    }

    /// Removes the response from the cache. Current readers continue through the bounded buffer.
    pub(crate) fn stop_caching(&mut self) {
        self.spool.state.lock().closed = true;
        if let Some(fill) = self.fill.take() {
            fill.abort(&self.spool);
        }
    }

    /// Declares the response a pack of about `bytes` from the packer. A large one stays in the
    /// cache only if another request has wanted it too.
    pub(crate) fn begin_checked_pack(&mut self, bytes: u64) {
        let is_cheap =
            bytes > WINDOW_SIZE && self.fill.as_ref().is_some_and(|fill| !fill.is_repeated());
        let mut state = self.spool.state.lock();
        state.is_checked = true;
        if is_cheap && state.readers.len() <= 1 {
            // Under the same lock, so that nobody joins a response that follows its slowest reader.
            state.closed = true;
            drop(state);
            self.stop_caching();
        }
    }

    /// Extends the file to the whole response. On failure, stops caching and returns `false`.
    async fn write_to_disk(&mut self) -> bool {
        let Some(fill) = &self.fill else { return false };
        let result = extend_file(&self.spool, fill).await;
        if let Err(error) = &result {
            tracing::debug!(repository.id = fill.key.repository.0, %error, "response not cached");
            self.stop_caching();
        }
        result.is_ok()
    }
}

impl Drop for SpoolWriter {
    fn drop(&mut self) {
        if self.spool.state.lock().exit.is_none() {
            self.stop_caching();
            self.leave_queue();
            self.spool.update(|state| state.exit = Some(Err(interrupted("the read was aborted"))));
        }
    }
}

async fn extend_file(spool: &Spool, cache_fill: &CacheFill) -> io::Result<()> {
    let Unwritten { file, start, end, blocks } = spool.state.lock().unwritten();
    let file = if let Some(file) = file {
        file
    } else {
        let directory = cache_fill.cache.directory.clone();
        let file = trued_runtime::blocking::run(move || tempfile::tempfile_in(directory)).await??;
        let reserved = AtomicU64::new(0);
        let disk_used = Arc::clone(&cache_fill.cache.disk_used);
        Arc::new(SpoolFile { file: Some(file), reserved, disk_used })
    };

    if !cache_fill.reserve(end - start) {
        return Err(io::Error::other("the fetch cache is full"));
    }
    file.reserved.fetch_add(end - start, Ordering::Relaxed);

    let target = Arc::clone(&file);
    trued_runtime::blocking::run(move || {
        blocks.iter().try_for_each(|block| target.get()?.write_all_at(&block.bytes, block.offset))
    })
    .await??;
    let mut state = spool.state.lock();
    state.file = Some(file);
    state.file_len = end;
    Ok(())
}

/// What a reader receives next.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SpoolItem {
    /// The next bytes of the response.
    Data(Bytes),
    /// A packet that is not part of the response. See [`SpoolWriter::notify`].
    Notice(Bytes),
    /// The end of the response.
    Exit(Result<(), GitFailure>),
}

/// One reader of a response.
#[derive(Debug)]
pub(crate) struct SpoolReader {
    spool: Arc<Spool>,
    id: u64,
    notice_seen: u64,
    attached: Instant,
}

enum ReadStep {
    Ready(SpoolItem),
    FromFile { file: Arc<SpoolFile>, offset: u64, len: u64 },
    Wait,
}

impl SpoolReader {
    /// Waits for the next item. Not cancel safe.
    pub(crate) async fn next(&mut self) -> SpoolItem {
        let spool = Arc::clone(&self.spool);
        loop {
            // Subscribe before checking, so that a write in between is not missed.
            let written = spool.written.notified();
            match self.advance() {
                ReadStep::Ready(item) => return item,
                ReadStep::FromFile { file, offset, len } => {
                    return match read_at(file, offset, len).await {
                        Ok(block) => SpoolItem::Data(block),
                        Err(error) => {
                            tracing::warn!(%error, "cannot read from the fetch cache");
                            spool.state.lock().closed = true;
                            SpoolItem::Exit(Err(interrupted("cannot read from the fetch cache")))
                        }
                    };
                }
                ReadStep::Wait => written.await,
            }
        }
    }

    /// See [`SpoolWriter::begin_checked_pack`].
    pub(crate) fn is_checked(&self) -> bool {
        self.spool.state.lock().is_checked
    }

    /// Returns how long the producer has been in the admission queue since this reader attached.
    pub(crate) fn time_queued(&self) -> Duration {
        let state = self.spool.state.lock();
        let Some(QueueTime { entered, left }) = state.queued else { return Duration::ZERO };
        let end = left.unwrap_or_else(Instant::now);
        end.saturating_duration_since(entered.max(self.attached))
    }

    fn advance(&mut self) -> ReadStep {
        let mut state = self.spool.state.lock();
        let Some(position) = state.readers.get(&self.id).copied() else {
            let reason = "the client stalled, and the fetch cache had no room for its response";
            return ReadStep::Ready(SpoolItem::Exit(Err(interrupted(reason))));
        };
        if let Some(block) = state.block_at(position) {
            self.move_to(&mut state, position + block.len() as u64);
            return ReadStep::Ready(SpoolItem::Data(block));
        }
        if position < state.file_len
            && let Some(file) = state.file.clone()
        {
            let size = if state.readers.len() > FEW_READERS { READ_SIZE / 2 } else { READ_SIZE };
            let len = size.min(state.file_len - position);
            self.move_to(&mut state, position + len);
            return ReadStep::FromFile { file, offset: position, len };
        }
        if let Some(exit) = &state.exit {
            return ReadStep::Ready(SpoolItem::Exit(exit.clone()));
        }
        match &state.notice {
            Some(notice) if notice.sequence > self.notice_seen => {
                self.notice_seen = notice.sequence;
                ReadStep::Ready(SpoolItem::Notice(notice.packet.clone()))
            }
            _ => ReadStep::Wait,
        }
    }

    fn move_to(&self, state: &mut SpoolState, position: u64) {
        state.readers.insert(self.id, position);
        self.spool.consumed.notify_one();
    }
}

impl Drop for SpoolReader {
    fn drop(&mut self) {
        let mut state = self.spool.state.lock();
        state.readers.remove(&self.id);
        if state.readers.is_empty() && state.exit.is_none() {
            state.closed = true;
            self.spool.abandoned.notify_one();
        }
        self.spool.consumed.notify_one();
    }
}

async fn read_at(file: Arc<SpoolFile>, offset: u64, len: u64) -> io::Result<Bytes> {
    let mut block = vec![0; usize::try_from(len).map_err(io::Error::other)?];
    // The data was written recently, so it is usually in the page cache and needs no other thread.
    let flags = ReadWriteFlags::NOWAIT;
    if preadv2(file.get()?, &mut [IoSliceMut::new(&mut block)], offset, flags) == Ok(block.len()) {
        return Ok(block.into());
    }
    trued_runtime::blocking::run(move || {
        file.get()?.read_exact_at(&mut block, offset)?;
        Ok(block.into())
    })
    .await?
}

fn interrupted(reason: &str) -> GitFailure {
    GitFailure { kind: FailureKind::Interrupted, reason: reason.to_owned() }
}
