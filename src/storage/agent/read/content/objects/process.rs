//! A git process whose output is read in bounded pieces.

use std::io::Cursor;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::OptionFuture;
use futures::stream::{self, BoxStream};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::ChildStdout;
use tokio::time::{Instant, timeout_at};
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use trued_git::{GitCommand, GitOutput, RunningGit, unusable_content};
use trued_model::humanize::error_chain;
use trued_model::wire::read::{FailureKind, Frame};
use trued_runtime::memory::Reservation;

use super::budget::Budget;
use super::{QueryContext, QueryError};

/// How long git may take to exit after its last output.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Time between updates of the usage meter, so that quotas see a query while it runs.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum length of a field that has only IDs, modes and numbers.
const MAX_SHORT_FIELD: usize = 256;

/// Dropping it terminates git. The end of the output means nothing until [`Self::finish`] succeeds.
pub(super) struct Process {
    git: Option<RunningGit>,
    stdout: BufReader<Either<ChildStdout, Cursor<Bytes>>>,
    /// Covers the output of a finished command.
    _memory: Option<Reservation>,
    /// The name and value of the limit on git's memory.
    memory_limit: Option<String>,
    next_sample: Instant,
}

impl Process {
    pub(super) fn start(
        context: QueryContext<'_>,
        command: GitCommand,
    ) -> Result<Self, QueryError> {
        Self::spawn(command, context.store.client_memory_limit())
    }

    pub(super) fn spawn(
        command: GitCommand,
        memory_limit: Option<String>,
    ) -> Result<Self, QueryError> {
        let mut git = command.spawn().map_err(|error| interrupted(error_chain(&error)))?;
        let stdout = git.stdout.take().ok_or_else(|| interrupted("git has no pipes"))?;
        Ok(Self {
            git: Some(git),
            stdout: BufReader::with_capacity(Frame::FULL_PAYLOAD, Either::Left(stdout)),
            _memory: None,
            memory_limit,
            next_sample: Instant::now() + SAMPLE_INTERVAL,
        })
    }

    /// Stands for a command that has succeeded with this output.
    pub(super) fn finished(output: Bytes, memory: Option<Reservation>) -> Self {
        let capacity = output.len().clamp(1, Frame::FULL_PAYLOAD);
        Self {
            git: None,
            stdout: BufReader::with_capacity(capacity, Either::Right(Cursor::new(output))),
            _memory: memory,
            memory_limit: None,
            next_sample: Instant::now() + SAMPLE_INTERVAL,
        }
    }

    /// Writes to git, which must be able to take `input` without its output being read.
    pub(super) async fn write(&mut self, input: &[u8]) -> Result<(), QueryError> {
        let stdin = self.git.as_mut().and_then(|git| git.stdin.as_mut());
        let stdin = stdin.ok_or_else(|| interrupted("git's input is closed"))?;
        if stdin.write_all(input).await.is_err() {
            return Err(self.ended_early().await);
        }
        Ok(())
    }

    pub(super) fn close_input(&mut self) {
        if let Some(git) = &mut self.git {
            git.stdin = None;
        }
    }

    /// Reads up to `delimiter`, or returns `None` at the end of the output. Keeps `max_len` bytes
    /// and one more, which shows that the field was longer.
    pub(super) async fn next_field(
        &mut self,
        delimiter: u8,
        max_len: usize,
    ) -> Result<Option<Vec<u8>>, QueryError> {
        let mut field = Vec::new();
        loop {
            let available = self.available().await?;
            if available.is_empty() {
                return if field.is_empty() { Ok(None) } else { Err(self.ended_early().await) };
            }
            let end = available.iter().position(|byte| *byte == delimiter);
            let len = end.unwrap_or(available.len());
            field.extend_from_slice(&available[..len.min(max_len + 1 - field.len())]);
            self.stdout.consume(len + usize::from(end.is_some()));
            if end.is_some() {
                return Ok(Some(field));
            }
        }
    }

    /// Like [`Self::next_field`], for a field that must follow.
    pub(super) async fn field(
        &mut self,
        delimiter: u8,
        max_len: usize,
    ) -> Result<Vec<u8>, QueryError> {
        match self.next_field(delimiter, max_len).await? {
            Some(field) => Ok(field),
            None => Err(self.ended_early().await),
        }
    }

    /// Reads a short field, such as an ID, or returns `None` at the end of the output.
    pub(super) async fn next_text(&mut self, delimiter: u8) -> Result<Option<String>, QueryError> {
        let field = self.next_field(delimiter, MAX_SHORT_FIELD).await?;
        Ok(field.as_deref().map(lossy))
    }

    pub(super) async fn text(&mut self, delimiter: u8) -> Result<String, QueryError> {
        Ok(lossy(&self.field(delimiter, MAX_SHORT_FIELD).await?))
    }

    /// Appends between one and `max_len` bytes that must follow, and returns their number.
    pub(super) async fn read_some(
        &mut self,
        buffer: &mut Vec<u8>,
        max_len: usize,
    ) -> Result<usize, QueryError> {
        match self.read(buffer, max_len).await? {
            0 => Err(self.ended_early().await),
            len => Ok(len),
        }
    }

    /// Returns the next block of output. Git has succeeded if the block is not full.
    async fn block(&mut self) -> Result<Vec<u8>, QueryError> {
        let mut block = Vec::with_capacity(Frame::FULL_PAYLOAD);
        while block.len() < Frame::FULL_PAYLOAD {
            let room = Frame::FULL_PAYLOAD - block.len();
            if self.read(&mut block, room).await? == 0 {
                self.finish().await?;
                block.shrink_to_fit();
                break;
            }
        }
        Ok(block)
    }

    /// Buffers the output, or returns `None` if it exceeds `max_len` bytes.
    pub(super) async fn buffer(
        mut self,
        budget: &mut Budget,
        max_len: usize,
    ) -> Result<Option<Vec<Bytes>>, QueryError> {
        let mut blocks = Vec::new();
        let mut len = 0;
        loop {
            let block = self.block().await?;
            if block.is_empty() {
                return Ok(Some(blocks));
            }
            len += block.len();
            if len > max_len {
                return Ok(None);
            }
            budget.add_data(block.len())?;
            blocks.push(Bytes::from(block));
        }
    }

    /// Streams the output, whose first block is read before this returns.
    pub(super) async fn into_data(
        mut self,
    ) -> Result<BoxStream<'static, Result<Bytes, QueryError>>, QueryError> {
        let first = Bytes::from(self.block().await?);
        let rest = stream::try_unfold(self, |mut process| async move {
            let block = process.block().await?;
            Ok::<_, QueryError>((!block.is_empty()).then(|| (Bytes::from(block), process)))
        });
        Ok(stream::iter([Ok(first)]).chain(rest).boxed())
    }

    /// Waits for git to succeed, unless it already has.
    pub(super) async fn finish(&mut self) -> Result<(), QueryError> {
        if self.git.is_none() {
            return Ok(());
        }
        let exit = self.exit().await?;
        if exit.ok() { Ok(()) } else { Err(self.failure(&exit)) }
    }

    /// Waits for a command that may report a negative result with exit code 1. Git reports some
    /// unreadable objects in the same way, apart from a message, so any error message fails.
    pub(super) async fn finish_negative(&mut self) -> Result<(), QueryError> {
        if self.git.is_none() {
            return Ok(());
        }
        let exit = self.exit().await?;
        self.check_negative(&exit)
    }

    /// Like [`Self::finish_negative`], once git has exited.
    pub(super) fn check_negative(&self, exit: &GitOutput) -> Result<(), QueryError> {
        if matches!(exit.code, Some(0 | 1)) && !exit.reports_error() {
            return Ok(());
        }
        Err(self.failure(exit))
    }

    /// Closes git's input, discards its output and waits for it to exit.
    pub(super) async fn exit(&mut self) -> Result<GitOutput, QueryError> {
        self.close_input();
        // A git that writes nothing may still have all its work to do, within the caller's time.
        while let len @ 1.. = self.available().await?.len() {
            self.stdout.consume(len);
        }
        let git = self.git.take().ok_or_else(|| interrupted("git has already exited"))?;
        let cancel = CancellationToken::new();
        let exit = git.finish(EXIT_TIMEOUT, &cancel).await;
        exit.map_err(|error| interrupted(error_chain(&error)))
    }

    pub(super) fn failure(&self, exit: &GitOutput) -> QueryError {
        if let Some(reason) = unusable_content(&exit.stderr) {
            let reason = format!("git cannot process this content: {reason}");
            return QueryError::refused(reason);
        }
        match &self.memory_limit {
            Some(limit) if exit.failed_to_allocate() => QueryError::refused(format!(
                "the request needs more memory than its share of {limit}"
            )),
            _ if exit.ran_out_of_resources()
                || exit.hit_disk_full()
                || exit.hit_read_only_disk() =>
            {
                interrupted(exit.error_message())
            }
            _ => QueryError::damaged(exit.error_message()),
        }
    }

    pub(super) async fn ended_early(&mut self) -> QueryError {
        match self.exit().await {
            Ok(exit) => self.failure(&exit),
            Err(error) => error,
        }
    }

    async fn read(&mut self, buffer: &mut Vec<u8>, max_len: usize) -> Result<usize, QueryError> {
        let available = self.available().await?;
        let len = available.len().min(max_len);
        buffer.extend_from_slice(&available[..len]);
        self.stdout.consume(len);
        Ok(len)
    }

    async fn available(&mut self) -> Result<&[u8], QueryError> {
        // Git can fill the buffer faster than it is parsed, for millions of paths.
        tokio::task::coop::consume_budget().await;
        if !self.stdout.buffer().is_empty() {
            return Ok(self.stdout.buffer());
        }
        let hung = OptionFuture::from(self.git.as_ref().map(RunningGit::hung));
        tokio::select! {
            biased;
            output = self.wait_for_output() => output,
            Some(()) = hung => Err(QueryError::new(FailureKind::Hung, "git hung")),
        }
    }

    async fn wait_for_output(&mut self) -> Result<&[u8], QueryError> {
        while self.stdout.buffer().is_empty() {
            if Instant::now() >= self.next_sample {
                self.next_sample = Instant::now() + SAMPLE_INTERVAL;
                if let Some(git) = &mut self.git {
                    git.update_meter();
                }
            }
            if let Ok(filled) = timeout_at(self.next_sample, self.stdout.fill_buf()).await {
                filled.map_err(|error| interrupted(error.to_string()))?;
                break;
            }
        }
        Ok(self.stdout.buffer())
    }
}

pub(super) fn interrupted(reason: impl Into<String>) -> QueryError {
    QueryError::new(FailureKind::Interrupted, reason)
}

pub(super) fn unexpected_output(command: &str) -> QueryError {
    QueryError::damaged(format!("cannot parse the output of git {command}"))
}

pub(super) fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
