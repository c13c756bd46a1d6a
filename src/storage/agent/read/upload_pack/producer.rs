//! Runs git for one read: feeds it the request, waits for admission, and writes its output to a
//! spool, from which one or more responses are served. Most listings and fetches need no git; see
//! [`direct`] and [`packer`]. [`content`] answers content queries.

mod content;
mod direct;
mod packer;

use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::FusedFuture as _;
use tokio::io::AsyncReadExt as _;
use tokio::process::ChildStdout;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use trued_git::{Git, GitOutput, ResourceUsage, RunningGit, pktline};
use trued_model::ByteSize;
use trued_model::humanize::error_chain;
use trued_model::id::RepositoryId;
use trued_model::traffic::{AdmissionMode, Operation};
use trued_model::wire::push::LIMIT_EXCEEDED;
use trued_model::wire::read::{FailureKind, Frame, GitFailure, ReadService};

use super::body::RequestBody;
use super::command::build_command;
use super::gate::{self, Gate};
use super::output::OutputScanner;
use super::request::RequestSummary;
use super::{
    EXIT_TIMEOUT, Exchange, ROUTER_SEND_TIMEOUT, ReadCaller, ReadOptions, ReadPermit, ReadServer,
    evicted, ref_check_failure,
};
use crate::disk;
use crate::replica::fetch_cache::SpoolWriter;
use crate::replica::pins::PackPin;
use crate::replica::ref_cache::RefSource;
use crate::replica::ref_check;
use crate::traffic::admission::{Decision, Ticket};
use crate::traffic::operation_log::PendingOperation;

/// How long a peer or a hook may accept no data.
const DIRECT_SEND_TIMEOUT: Duration = Duration::from_secs(8);
/// How long git may produce no output. Counting the objects of a large repository can be silent.
const OUTPUT_TIMEOUT: Duration = Duration::from_mins(10);
/// Time allowed for git to check whether a failed request was invalid.
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum bytes of output of that check, which prints at most one object ID.
const MAX_VALIDATION_OUTPUT: usize = 1024;
const BLOCK_SIZE: usize = Frame::FULL_PAYLOAD;
/// Lets git write several blocks between two reads.
const PIPE_SIZE: usize = 256 << 10;
/// How long output may wait for more to fill its block, once the pack has started. Git writes a
/// pack in small pieces, and relaying a block costs about the same whatever its size.
const FILL_TIME: Duration = Duration::from_millis(10);
/// Bytes of output buffered while the request is still arriving: about 18,000 acknowledgements.
const MAX_EARLY_OUTPUT: usize = 1024 * 1024;
/// Interval between samples of git's CPU time and memory.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// Total time that git may wait for a slow client before it gives up its slot.
const SLOT_GRACE: Duration = Duration::from_millis(250);
/// Delay of the first message to a waiting client. A shorter wait needs no explanation.
const FIRST_MESSAGE: Duration = Duration::from_secs(1);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// One in this many keepalives is a message.
const MESSAGE_EVERY: u32 = 5;
/// Length of the `ACK` and flush that `upload-archive` writes before it reads the request.
const ARCHIVE_PREAMBLE: u64 = 12;

/// The work on one response and everything that it holds.
pub(super) struct Producer {
    pub(super) server: Arc<ReadServer>,
    pub(super) id: RepositoryId,
    pub(super) source: RefSource,
    pub(super) options: ReadOptions,
    pub(super) summary: RequestSummary,
    pub(super) exchange: Exchange,
    pub(super) spool: SpoolWriter,
    /// Absent for reads that admission control does not govern.
    pub(super) ticket: Option<Ticket>,
    pub(super) log: Option<Arc<PendingOperation>>,
    /// Released if the request is queued, because the queue has its own limit.
    pub(super) permit: Option<ReadPermit>,
    pub(super) progress: Progress,
}

/// The state of a running [`Producer`].
#[derive(Default)]
pub(super) struct Progress {
    output: OutputScanner,
    /// Output that contains git's error, sent together with the exit. Clients disconnect as soon as
    /// they receive the error, which would cancel the read before its failure is diagnosed.
    withheld: Vec<u8>,
    /// Total time spent waiting for readers.
    blocked: Duration,
    deprioritized: bool,
    /// What the packer has spent before it left the request to git.
    declined_cpu: Duration,
    /// See [`super::fetch::Fetch::is_snapshot`].
    is_snapshot: bool,
}

impl Producer {
    /// Starts git, with a gate if admission control can delay it.
    pub(super) fn start_git(
        &self,
        body: &RequestBody,
    ) -> Result<(RunningGit, Option<Gate>), GitFailure> {
        let cannot_start = |error: &dyn std::error::Error| interrupted(error_chain(error));
        let needs_slot = self.ticket.is_some()
            && self.server.admission.mode() != AdmissionMode::Off
            && !matches!(self.summary.operation, Operation::List | Operation::Archive);
        // Git runs the gate in a shell, which a request that need not wait can do without.
        let threads = (needs_slot && body.is_complete()).then(|| self.try_take_slot()).flatten();
        let mut settings = Vec::from_iter(threads.map(|threads| format!("pack.threads={threads}")));
        if self.progress.is_snapshot {
            settings.push("pack.window=0".to_owned());
        }
        let path = &self.source.repository;
        let command =
            build_command(&self.server.store, path, &self.options, self.exchange, settings);
        let (command, gate) = if needs_slot && threads.is_none() {
            let (command, gate) = Gate::install(command).map_err(|error| cannot_start(&error))?;
            (command, Some(gate))
        } else {
            (command, None)
        };
        let git = command.spawn().map_err(|error| cannot_start(&error))?;
        if let Some(stdout) = &git.stdout {
            // Fails if this user has many large pipes, which only costs time.
            let _ = rustix::pipe::fcntl_setpipe_size(stdout, PIPE_SIZE);
        }
        Ok((git, gate))
    }

    /// Lets git answer a request that the agent has declined.
    async fn run_git(self, body: RequestBody, pin: PackPin) {
        match self.start_git(&body) {
            Ok((git, gate)) => self.run(git, gate, body, pin).await,
            Err(failure) => self.finish(Err(failure)).await,
        }
    }

    /// Runs until git exits, the last reader leaves or the agent stops.
    pub(super) async fn run(
        mut self,
        mut git: RunningGit,
        gate: Option<Gate>,
        body: RequestBody,
        pin: PackPin,
    ) {
        let request = body.is_complete().then(|| body.head.clone());
        let abandoned = self.spool.abandoned();
        let shutdown = self.server.tasks.token();
        let eviction = pin.eviction();
        let forwarded = tokio::select! {
            result = self.forward(&mut git, gate, body) => Some(result),
            () = eviction.cancelled() => Some(Err(evicted())),
            () = abandoned => None,
            () = shutdown.cancelled() => None,
        };

        if !matches!(forwarded, Some(Ok(()))) {
            // Git is about to be terminated, so it will not report its usage.
            self.sample(&git);
        }
        let result = match forwarded {
            Some(Ok(())) => self.wait_for_exit(git, request.as_deref()).await,
            Some(Err(failure)) => {
                drop(git);
                Err(failure)
            }
            None => return,
        };
        drop(pin);
        // A round of negotiation says nothing about the cost of a pack.
        self.ticket.take_if(|_| !self.progress.output.has_data());
        self.finish(result).await;
    }

    /// Ends the response.
    async fn finish(mut self, result: Result<(), GitFailure>) {
        self.permit = None;
        if let Some(ticket) = self.ticket.take().filter(|_| result.is_ok()) {
            ticket.complete();
        }
        if result.is_err() || self.progress.output.contains_error() {
            self.spool.stop_caching();
        }

        let mut tail = std::mem::take(&mut self.progress.withheld);
        if let Err(failure) = &result {
            self.investigate(failure);
            let is_routed_request =
                self.options.caller == ReadCaller::Router && self.exchange == Exchange::Service;
            let explain = is_routed_request || failure.kind == FailureKind::Overloaded;
            if explain
                && self.options.service != ReadService::Content
                && let Some(packet) = self.progress.output.error_packet(&failure.reason)
            {
                tail.extend_from_slice(&packet);
            }
        }
        self.spool.append(tail.into()).await;
        self.spool.finish(result).await;
    }

    /// Feeds the request to git and forwards its output until git closes it.
    async fn forward(
        &mut self,
        git: &mut RunningGit,
        mut gate: Option<Gate>,
        body: RequestBody,
    ) -> Result<(), GitFailure> {
        let (Some(stdin), Some(mut stdout)) = (git.stdin.take(), git.stdout.take()) else {
            return Err(interrupted("git has no pipes"));
        };
        if let Err(failure) = self.check_refs().await {
            // An unread request would reset the connection.
            let _ = body.feed(tokio::io::sink()).await;
            return Err(failure);
        }

        let mut block = Vec::with_capacity(BLOCK_SIZE);
        if self.summary.operation == Operation::Archive {
            // `upload-archive` has no hook, but it opens the side band before it reads its input.
            self.admit(git, &mut stdout, ARCHIVE_PREAMBLE, &mut block).await?;
        }

        let has_whole_request = body.is_complete();
        let mut hang = std::pin::pin!(git.hung());
        let mut feeding = body.feed(stdin).boxed().fuse();
        let mut samples =
            tokio::time::interval_at(Instant::now() + SAMPLE_INTERVAL, SAMPLE_INTERVAL);
        samples.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut stdout_open = true;
        let mut last_output = Instant::now();
        let mut fill_timer = std::pin::pin!(tokio::time::sleep(Duration::ZERO));

        while stdout_open || !feeding.is_terminated() {
            if block.len() == block.capacity() {
                block.reserve(BLOCK_SIZE);
            }
            let mut is_overdue = false;
            let awaits_client = !has_whole_request && !feeding.is_terminated();
            tokio::select! {
                fed = &mut feeding, if !feeding.is_terminated() => {
                    let kind = FailureKind::BadBody;
                    fed.map_err(|error| GitFailure { kind, reason: error.to_string() })?;
                }
                read = stdout.read_buf(&mut block), if stdout_open => {
                    let length = read.map_err(|error| interrupted(error.to_string()))?;
                    stdout_open = length > 0;
                    last_output = Instant::now();
                    // `upload-pack` sends keepalives for as long as `pack-objects` hangs.
                    if length > pktline::KEEPALIVE.len() {
                        hang.set(git.hung());
                    }
                }
                () = &mut hang, if self.can_fail_over() && !awaits_client => return Err(hung()),
                Some(arrived) = async { Some(gate.as_mut()?.arrival().await) } => {
                    if let Some(gate) = gate.take().filter(|_| arrived) {
                        // Git wrote the end of the negotiation before it started the hook.
                        let unread = rustix::io::ioctl_fionread(&stdout).unwrap_or(0);
                        let threads = self.admit(git, &mut stdout, unread, &mut block).await?;
                        gate.open(threads).await;
                        last_output = Instant::now();
                    }
                }
                () = &mut fill_timer, if feeding.is_terminated() && !block.is_empty() => {
                    is_overdue = true;
                }
                _ = samples.tick() => {
                    self.sample(git);
                    if stdout_open && last_output.elapsed() > OUTPUT_TIMEOUT {
                        return Err(self.timed_out());
                    }
                }
            }

            let is_filling = stdout_open && self.progress.output.has_data() && !is_overdue;
            let is_ready = block.len() >= if is_filling { BLOCK_SIZE } else { 1 };
            // Clients send the whole request before reading, but protocols 0 and 1 acknowledge each
            // `have` at once.
            if block.len() >= MAX_EARLY_OUTPUT || (feeding.is_terminated() && is_ready) {
                self.emit(git, &mut block).await?;
                last_output = Instant::now();
                fill_timer.as_mut().reset(last_output + FILL_TIME);
            }
        }
        Ok(())
    }

    /// Fails if git's output would be based on damaged refs. Nothing is sent or cached before this.
    async fn check_refs(&self) -> Result<(), GitFailure> {
        let expected = self.options.expected_refs.filter(|_| self.summary.reads_refs());
        let Some(expected) = expected else { return Ok(()) };
        let store = Arc::clone(&self.server.store);
        let source = self.source.clone();
        let checked = disk::blocking(move || ref_check::check_disk(&store, &source, expected));
        checked.await.map_err(|error| ref_check_failure(self.id, &error))
    }

    /// Returns whether the caller has other replicas to try.
    fn can_fail_over(&self) -> bool {
        self.options.caller != ReadCaller::Direct
    }

    /// Returns how long the caller may accept no data.
    const fn send_timeout(&self) -> Duration {
        match self.options.caller {
            ReadCaller::Router | ReadCaller::Worker => ROUTER_SEND_TIMEOUT,
            ReadCaller::Peer | ReadCaller::Direct => DIRECT_SEND_TIMEOUT,
        }
    }

    /// Moves `block` to the spool and waits until there is room for more.
    async fn emit(&mut self, git: &RunningGit, block: &mut Vec<u8>) -> Result<(), GitFailure> {
        let had_data = self.progress.output.has_data();
        self.progress.output.scan(block);
        if self.progress.output.has_data() && !had_data {
            // Memory peaks when `pack-objects` has found all deltas and starts to write.
            self.sample(git);
        }

        let withheld = &mut self.progress.withheld;
        let output = &self.progress.output;
        let is_failing = output.contains_error() || output.reports_failed_allocation();
        if is_failing && withheld.len() < BLOCK_SIZE {
            withheld.append(block);
            return Ok(());
        }
        self.spool.append(std::mem::take(withheld).into()).await;
        let output = if block.len() == block.capacity() {
            std::mem::replace(block, Vec::with_capacity(BLOCK_SIZE)).into()
        } else {
            // Copy, because a cached block must not keep the unused capacity.
            Bytes::copy_from_slice(block)
        };
        block.clear();
        self.send(output).await
    }

    /// Appends to the spool and waits until there is room for more. A slow client loses its slot.
    async fn send(&mut self, output: Bytes) -> Result<(), GitFailure> {
        self.spool.append(output).await;

        let timeout = self.send_timeout();
        let started = Instant::now();
        let grace = SLOT_GRACE.saturating_sub(self.progress.blocked);
        let mut room = std::pin::pin!(self.spool.wait_for_room(timeout));
        let result = if let Ok(result) = tokio::time::timeout(grace, &mut room).await {
            result
        } else {
            if let Some(ticket) = &self.ticket {
                ticket.release_slot();
            }
            room.await
        };
        self.progress.blocked += started.elapsed();
        result
    }

    /// Forwards the next `preamble_len` bytes of output, and then waits for a slot. Returns the
    /// number of threads that git may use.
    async fn admit(
        &mut self,
        git: &RunningGit,
        stdout: &mut ChildStdout,
        preamble_len: u64,
        block: &mut Vec<u8>,
    ) -> Result<usize, GitFailure> {
        let max_threads = self.options.git(&self.server.store).max_threads();
        let mode = self.server.admission.mode();
        if self.ticket.is_none() || mode == AdmissionMode::Off {
            return Ok(max_threads);
        }

        let mut preamble = stdout.take(preamble_len);
        let read = tokio::select! {
            read = tokio::time::timeout(OUTPUT_TIMEOUT, preamble.read_to_end(block)) => read,
            () = git.hung(), if self.can_fail_over() => return Err(hung()),
        };
        read.map_err(std::io::Error::from)
            .flatten()
            .map_err(|error| interrupted(error.to_string()))?;
        self.emit(git, block).await?;

        let threads = self.take_slot(Some(git)).await?;
        Ok(threads.map_or(max_threads, |threads| threads.min(max_threads)))
    }

    /// Takes a slot if that needs no wait. Returns the number of threads that git may use.
    fn try_take_slot(&self) -> Option<usize> {
        let max_threads = self.options.git(&self.server.store).max_threads();
        let mode = self.server.admission.mode();
        let Some(ticket) = self.ticket.as_ref().filter(|_| mode != AdmissionMode::Off) else {
            return Some(max_threads);
        };
        let threads = ticket.try_start()?;
        Some(if mode == AdmissionMode::Enforce { threads.min(max_threads) } else { max_threads })
    }

    /// Waits for a slot. Returns the job's share of threads, if admission control is enforced.
    async fn take_slot(&mut self, git: Option<&RunningGit>) -> Result<Option<usize>, GitFailure> {
        let mode = self.server.admission.mode();
        let ticket = self.ticket.as_ref().filter(|_| mode != AdmissionMode::Off);
        let Some(mut decisions) = ticket.map(Ticket::enqueue) else { return Ok(None) };
        let decision = *decisions.borrow_and_update();
        self.log_decision(decision);
        if mode == AdmissionMode::Observe {
            return Ok(None);
        }
        self.wait_for_slot(git, decision, decisions).await.map(Some)
    }

    /// Keeps the client informed until the job starts or is shed. Returns its share of threads.
    async fn wait_for_slot(
        &mut self,
        git: Option<&RunningGit>,
        mut decision: Decision,
        mut decisions: watch::Receiver<Decision>,
    ) -> Result<usize, GitFailure> {
        let can_send = self.summary.side_band && self.progress.output.is_at_packet_boundary();
        let since = Instant::now();
        let mut notices = 0;
        if matches!(decision, Decision::Wait { .. }) {
            self.permit = None;
            self.spool.enter_queue();
        }

        let result = loop {
            match decision {
                Decision::Start { threads, .. } => break Ok(threads),
                Decision::Shed { over_quota, reason } => {
                    if can_send {
                        self.progress.output.enter_side_band();
                    }
                    let reason = gate::shed_message(over_quota, reason);
                    break Err(GitFailure { kind: FailureKind::Overloaded, reason });
                }
                Decision::Wait { .. } => {}
            }

            let next = since + FIRST_MESSAGE + KEEPALIVE_INTERVAL * notices;
            let _ = tokio::time::timeout_at(next, decisions.changed()).await;
            decision = *decisions.borrow_and_update();
            if let Decision::Wait { over_quota, ahead } = decision {
                let packet = if !can_send {
                    // An empty frame keeps at least the router waiting.
                    Bytes::new()
                } else if notices % MESSAGE_EVERY == 0 {
                    gate::waiting_packet(over_quota, ahead, since.elapsed())
                } else {
                    gate::KEEPALIVE
                };
                self.spool.notify(packet);
                notices += 1;
            }
        };

        self.spool.leave_queue();
        self.log_decision(decision);
        if let Some(git) = git.filter(|_| decision.over_quota().is_some()) {
            self.deprioritize(git);
        }
        result
    }

    fn log_decision(&self, decision: Decision) {
        if let Some(log) = &self.log {
            log.update(|record| {
                record.queued |= !matches!(decision, Decision::Start { .. });
                record.over_quota = decision.over_quota();
            });
        }
    }

    /// Charges and logs git's usage so far.
    fn sample(&mut self, git: &RunningGit) {
        if self.ticket.is_some() && self.charge(git.usage()) {
            self.deprioritize(git);
        }
    }

    /// Charges and logs a total. Returns whether the read is over a quota.
    fn charge(&self, usage: ResourceUsage) -> bool {
        let usage = ResourceUsage { cpu: usage.cpu + self.progress.declined_cpu, ..usage };
        if let Some(log) = &self.log {
            log.record_usage(usage);
        }
        self.ticket.as_ref().is_some_and(|ticket| ticket.report(usage).is_some())
    }

    /// Lets the kernel prefer other work to this over-quota process.
    fn deprioritize(&mut self, git: &RunningGit) {
        if self.server.admission.mode() == AdmissionMode::Enforce && !self.progress.deprioritized {
            self.progress.deprioritized = true;
            git.lower_priority();
        }
    }

    /// Reaps git. `request` is the request body, if it was buffered completely.
    async fn wait_for_exit(
        &mut self,
        git: RunningGit,
        request: Option<&[u8]>,
    ) -> Result<(), GitFailure> {
        let exit = git.finish(EXIT_TIMEOUT, &self.server.tasks.token()).await;
        let exit = exit.map_err(|error| interrupted(error_chain(&error)))?;
        self.charge(ResourceUsage { cpu: exit.cpu, memory: ByteSize::ZERO });
        if exit.ok() {
            return Ok(());
        }
        if exit.failed_to_allocate() || self.progress.output.reports_failed_allocation() {
            return Err(self.out_of_memory());
        }
        let reason = exit.error_message().replace(gate::HOOK, "git pack-objects");
        Err(GitFailure { kind: self.classify(&exit, request).await, reason })
    }

    /// Returns the failure of a read that reached its memory limit. That says nothing about the
    /// replica, and a client's request would cost every other replica as much.
    fn out_of_memory(&mut self) -> GitFailure {
        // Git's own error blames repository corruption.
        self.progress.output.retract_error(&mut self.progress.withheld);
        match self.server.store.client_memory_limit().filter(|_| !self.options.is_repair()) {
            Some(limit) => GitFailure {
                kind: FailureKind::InvalidRequest,
                reason: format!("{LIMIT_EXCEEDED}the request needs more memory than {limit}"),
            },
            None => interrupted("git ran out of memory"),
        }
    }

    /// Returns the failure of a read that has worked for too long without output. A hung git is
    /// noticed much earlier, so the request would keep every other replica as busy.
    fn timed_out(&self) -> GitFailure {
        if !self.can_fail_over() || self.options.is_repair() {
            return interrupted("timed out waiting for output from git");
        }
        GitFailure {
            kind: FailureKind::InvalidRequest,
            reason: format!("{LIMIT_EXCEEDED}the request needs more than {OUTPUT_TIMEOUT:?}"),
        }
    }

    /// Determines the kind of a non-zero exit.
    async fn classify(&self, exit: &GitOutput, request: Option<&[u8]>) -> FailureKind {
        if exit.ran_out_of_resources() {
            return FailureKind::Interrupted;
        }
        if self.exchange == Exchange::Advertisement {
            return FailureKind::Other;
        }
        let git = &self.server.store.client_git;
        let cancel = self.server.tasks.token();
        if let Some(request) = request
            && is_invalid(git, &self.source.repository, request, &cancel).await
        {
            return FailureKind::InvalidRequest;
        }
        match self.progress.output.failure_kind(self.options.service) {
            FailureKind::Other if self.fails_without_request(&cancel).await => {
                FailureKind::Transfer
            }
            kind => kind,
        }
    }

    /// Returns `true` if `upload-pack` fails even for an empty request, so that the client is not
    /// at fault. `false` means unknown.
    async fn fails_without_request(&self, cancel: &CancellationToken) -> bool {
        if self.options.service != ReadService::UploadPack {
            return false;
        }
        let path = &self.source.repository;
        let command =
            build_command(&self.server.store, path, &self.options, self.exchange, Vec::new());
        let exit = command.run(b"0000", MAX_VALIDATION_OUTPUT, VALIDATION_TIMEOUT, cancel).await;
        exit.is_ok_and(|exit| !exit.ok())
    }

    /// Flags or tests the replica if the failure is evidence against it without a comparison to
    /// other replicas.
    fn investigate(&self, failure: &GitFailure) {
        // Staged objects can be deleted at any time, so a failure to read them says nothing about
        // the replica.
        if self.options.staged_objects.is_some() {
            return;
        }
        let trusted_input = self.exchange == Exchange::Advertisement || self.options.is_repair();
        match failure.kind {
            FailureKind::Transfer | FailureKind::Other if trusted_input => {
                tracing::warn!(
                    repository.id = self.id.0,
                    reason = failure.reason,
                    "read failed; replica flagged"
                );
                self.server.store.inventory.flag(self.id);
            }
            FailureKind::Transfer => self.server.schedule_read_test(self.id, &self.options.client),
            _ => tracing::debug!(repository.id = self.id.0, reason = failure.reason, "read failed"),
        }
    }
}

fn hung() -> GitFailure {
    GitFailure { kind: FailureKind::Hung, reason: "git hung on the fileserver; try again".into() }
}

fn interrupted(reason: impl Into<String>) -> GitFailure {
    GitFailure { kind: FailureKind::Interrupted, reason: reason.into() }
}

/// Returns `true` if the request provably fails on every replica: it is not a sequence of
/// pkt-lines, or its `deepen-since` excludes every wanted commit. `false` means unknown.
///
/// This only avoids retries on other replicas. It runs after git has failed, so it cannot reject a
/// request that git accepts.
async fn is_invalid(git: &Git, replica: &Path, request: &[u8], cancel: &CancellationToken) -> bool {
    let Some(lines) = text_lines(request) else { return true };
    let since =
        lines.iter().rev().find_map(|line| line.strip_prefix("deepen-since ")?.parse::<u64>().ok());
    let Some(since) = since else { return false };

    let wants: String = lines
        .iter()
        .filter_map(|line| line.strip_prefix("want ")?.split(' ').next())
        .filter(|id| id.bytes().all(|digit| digit.is_ascii_hexdigit()))
        .flat_map(|id| [id, "\n"])
        .collect();

    let max_age = format!("--max-age={since}");
    // A corrupt commit-graph could supply wrong dates.
    let arguments =
        ["-c", "core.commitGraph=false", "rev-list", "--max-count=1", &max_age, "--stdin"];
    let command = git.command(Some(replica), arguments.map(OsString::from).to_vec());
    let selected =
        command.run(wants.as_bytes(), MAX_VALIDATION_OUTPUT, VALIDATION_TIMEOUT, cancel).await;
    selected.is_ok_and(|output| output.ok() && output.stdout.is_empty())
}

/// Returns the payloads that are valid UTF-8, or `None` if the pkt-line framing is invalid.
fn text_lines(mut request: &[u8]) -> Option<Vec<&str>> {
    let mut lines = Vec::new();
    while !request.is_empty() {
        let (packet, rest) = pktline::split(request)?;
        lines.extend(std::str::from_utf8(&packet[pktline::LENGTH_PREFIX_LEN..]).map(str::trim_end));
        request = rest;
    }
    Some(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_framing_is_detected() {
        assert_eq!(text_lines(b"00010009done\n0000").unwrap(), ["", "done", ""]);
        for request in ["00", "0003", "zzzz", "0009do", "0000x"] {
            assert_eq!(text_lines(request.as_bytes()), None, "{request}");
        }
    }
}
