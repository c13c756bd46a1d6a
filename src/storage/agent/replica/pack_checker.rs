//! Runs [`trued_pack`] in a pool of long-lived child processes, so that small pushes, merges, ref
//! listings, API reads and fetches start no git.
//!
//! That code parses untrusted input and maps packs into memory, where a bad sector or a truncated
//! file raises SIGBUS. A child only reads, so it can be killed at any time. Whenever it gives no
//! result, the caller lets git do the work.

mod child;
mod decline;
mod message;

pub use child::run_pack_checker_if_requested;
pub(crate) use decline::DeclineReason;

use std::io::{self, BufReader, ErrorKind, Write as _};
use std::num::NonZero;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use trued_git::{ResourceUsage, UsageMeter};
use trued_model::ByteSize;
use trued_model::fleet::ObjectFormat;
use trued_model::wire::push::LfsPointer;
use trued_pack::fetch::{FetchAnswer, FetchRequest, Recipe, WholePack};
use trued_pack::{CommitPair, NewPack, ObjectId, Push, SmallFile, TipChanges, plumbing};

use message::{Answer, Request, Response, Task};

/// Bounds of the number of children, which is otherwise that of the CPUs.
const MIN_CHILDREN: usize = 2;
const MAX_CHILDREN: usize = 8;
/// Maximum heap of a child. Mapped packs do not count.
const MAX_MEMORY: ByteSize = ByteSize::mib(256);
/// How long a request waits for a free child.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a fetch, which git makes far more expensive. Node.js waits for 5 s.
const FETCH_QUEUE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a child may be silent. Its work is bounded, so only a slow disk takes this long.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

trued_runtime::metrics! {
    pub(crate) struct PackCheckerMetrics {
        #[metric("agent_pack_checker_requests", "Work that was offered to the pack checker")]
        requests: Counter[task, outcome],
        #[metric("agent_packer_declines", "Clones and fetches that git answered instead of the packer")]
        packer_declines: Counter[reason],
    }
}

/// Where an agent checks small packs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PackCheckerMode {
    /// In child processes of the running executable, whose `main` must first call
    /// [`run_pack_checker_if_requested`].
    Processes,
    /// On threads, without isolation or a memory limit. For agents inside a test executable.
    Threads,
}

/// The pool of children. All requests block, and return `None` if git must do the work.
#[derive(Debug)]
pub(crate) struct PackChecker {
    mode: PackCheckerMode,
    max_memory: ByteSize,
    /// The slots that serve no request, with the most recently used one last. An empty slot starts
    /// a child when it is used.
    free: Mutex<Vec<Option<Connection>>>,
    freed: Condvar,
    /// Limits file reads and fetches to half of the slots, so that they cannot starve pushes.
    reads: Arc<Semaphore>,
    /// Lets only one fetch that is over its quota compete for those.
    over_quota: Arc<Semaphore>,
    pub(crate) metrics: PackCheckerMetrics,
}

/// The agent's end of the socket to one child. Dropping this kills and reaps the child.
#[derive(Debug)]
struct Connection {
    socket: BufReader<UnixStream>,
    /// `None` for a thread, which ends when the socket closes.
    process: Option<Child>,
}

impl PackChecker {
    /// `max_git_memory` lowers the memory limit of each child.
    pub(crate) fn new(mode: PackCheckerMode, max_git_memory: Option<ByteSize>) -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
        let slots = (0..cpus.clamp(MIN_CHILDREN, MAX_CHILDREN)).map(|_| None);
        Self {
            mode,
            max_memory: max_git_memory.map_or(MAX_MEMORY, |limit| limit.min(MAX_MEMORY)),
            reads: Arc::new(Semaphore::new(slots.len() / 2)),
            over_quota: Arc::new(Semaphore::new(1)),
            free: Mutex::new(slots.collect()),
            freed: Condvar::new(),
            metrics: PackCheckerMetrics::default(),
        }
    }

    /// Runs [`trued_pack::accept`], answers `questions`, and charges both to `meter`.
    pub(crate) fn accept(
        &self,
        repository: &Path,
        format: ObjectFormat,
        push: Push,
        questions: PushQuestions,
        pack: &[u8],
        meter: &UsageMeter,
    ) -> Option<AcceptedPush> {
        let PushQuestions { pairs, tip_changes } = questions;
        let count = pairs.len();
        let task = Task::Accept { push, pairs, tip_changes };
        let (response, body) = self.call(repository, format, task, pack)?;
        meter.add(ResourceUsage { cpu: response.cpu, memory: ByteSize::new(response.memory) });
        let Answer::Accepted { pack, ancestors, lfs_pointers } = response.answer else {
            return None;
        };
        let pack = match pack {
            Some(summary) => Some(summary.into_pack(body)?),
            None => None,
        };
        (ancestors.len() == count).then_some(AcceptedPush { pack, ancestors, lfs_pointers })
    }

    /// Finds the new LFS pointers of a staged push, and charges that to `meter`.
    pub(crate) fn lfs_pointers(
        &self,
        repository: &Path,
        format: ObjectFormat,
        staged: Option<PathBuf>,
        tip_changes: TipChanges,
        meter: &UsageMeter,
    ) -> Option<Vec<LfsPointer>> {
        let (response, _) =
            self.call(repository, format, Task::LfsPointers { staged, tip_changes }, &[])?;
        meter.add(ResourceUsage { cpu: response.cpu, memory: ByteSize::new(response.memory) });
        let Answer::LfsPointers(found) = response.answer else { return None };
        Some(found)
    }

    /// Runs [`trued_pack::merge`].
    pub(crate) fn merge(
        &self,
        repository: &Path,
        format: ObjectFormat,
        packs: &[String],
    ) -> Option<NewPack> {
        let (response, body) = self.call(repository, format, Task::Merge(packs.to_vec()), &[])?;
        let Answer::Merged(summary) = response.answer else { return None };
        summary.into_pack(body)
    }

    /// Runs [`trued_pack::peel`].
    pub(crate) fn peel(
        &self,
        repository: &Path,
        format: ObjectFormat,
        ids: &[String],
    ) -> Option<Vec<Option<String>>> {
        let (response, _) = self.call(repository, format, Task::Peel(ids.to_vec()), &[])?;
        match response.answer {
            Answer::Peeled(peeled) if peeled.len() == ids.len() => Some(peeled),
            _ => None,
        }
    }

    /// Runs [`trued_pack::are_ancestors`] with the objects of a staged push, and charges it to
    /// `meter`.
    pub(crate) fn are_ancestors(
        &self,
        repository: &Path,
        format: ObjectFormat,
        staged: Option<PathBuf>,
        pairs: Vec<CommitPair>,
        meter: &UsageMeter,
    ) -> Option<Vec<Option<bool>>> {
        let count = pairs.len();
        let (response, _) = self.call(repository, format, Task::Ancestry { staged, pairs }, &[])?;
        meter.add(ResourceUsage { cpu: response.cpu, memory: ByteSize::new(response.memory) });
        match response.answer {
            Answer::Ancestors(answers) if answers.len() == count => Some(answers),
            _ => None,
        }
    }

    /// Returns how many requests for a task the checker has completed.
    #[cfg(test)]
    pub(crate) fn completed(&self, task: &str) -> u64 {
        self.metrics.requests.with([task, "done"]).get()
    }

    #[cfg(test)]
    pub(crate) fn declines(&self, reason: &str) -> u64 {
        self.metrics.packer_declines.with([reason]).get()
    }

    /// Returns a permit to hold during one of the next two calls, if one is free. Does not block.
    pub(crate) fn try_admit_read(&self) -> Option<OwnedSemaphorePermit> {
        let permit = Arc::clone(&self.reads).try_acquire_owned().ok();
        if permit.is_none() {
            self.metrics.requests.with(["file", "busy"]).inc();
        }
        permit
    }

    /// Runs [`trued_pack::read_file`] if a child is free at once, and charges it to `meter`.
    pub(crate) fn read_file(
        &self,
        repository: &Path,
        format: ObjectFormat,
        commit: String,
        path: Vec<u8>,
        max_size: usize,
        meter: &UsageMeter,
    ) -> Option<SmallFile> {
        let task = Task::ReadFile { commit, path, max_size };
        let (response, content) = self.call(repository, format, task, &[])?;
        meter.add(ResourceUsage { cpu: response.cpu, memory: ByteSize::new(response.memory) });
        match response.answer {
            Answer::File { mode, id } if content.len() <= max_size => {
                Some(SmallFile { mode, id, content })
            }
            _ => None,
        }
    }

    /// Runs [`plumbing::run`] if a child is free at once, and charges it to `meter`.
    pub(crate) fn run_plumbing(
        &self,
        repository: &Path,
        format: ObjectFormat,
        command: &plumbing::Command,
        meter: &UsageMeter,
    ) -> Option<Bytes> {
        self.call_encoded(repository, format, Task::Plumbing, command, meter).ok()
    }

    /// Waits briefly for the permits to hold during one of the next three calls.
    pub(crate) async fn admit_fetch(
        &self,
        is_over_quota: bool,
    ) -> Result<Vec<OwnedSemaphorePermit>, DeclineReason> {
        let acquire = async {
            let mut permits = Vec::new();
            for queue in is_over_quota.then_some(&self.over_quota).into_iter().chain([&self.reads])
            {
                permits.push(Arc::clone(queue).acquire_owned().await.ok()?);
            }
            Some(permits)
        };
        tokio::time::timeout(FETCH_QUEUE_TIMEOUT, acquire)
            .await
            .ok()
            .flatten()
            .ok_or(DeclineReason::Busy)
    }

    /// Runs [`trued_pack::fetch::plan`], and charges it to `meter`.
    pub(crate) fn plan_fetch(
        &self,
        repository: &Path,
        format: ObjectFormat,
        request: &FetchRequest,
        meter: &UsageMeter,
    ) -> Result<FetchAnswer, DeclineReason> {
        self.call_encoded(repository, format, Task::PlanFetch, request, meter)
    }

    /// Runs [`trued_pack::fetch::recode`], and charges it to `meter`.
    pub(crate) fn recode(
        &self,
        repository: &Path,
        format: ObjectFormat,
        recipes: &[Recipe],
        meter: &UsageMeter,
    ) -> Result<Vec<Bytes>, DeclineReason> {
        self.call_encoded(repository, format, Task::Recode, &recipes, meter)
    }

    /// Runs [`trued_pack::fetch::find_whole_pack`], and charges it to `meter`.
    pub(crate) fn find_whole_pack(
        &self,
        repository: &Path,
        format: ObjectFormat,
        wants: &[ObjectId],
        meter: &UsageMeter,
    ) -> Option<WholePack> {
        self.call_encoded(repository, format, Task::FindWholePack, &wants, meter).ok()?
    }

    pub(crate) fn count_decline(&self, reason: DeclineReason) {
        self.metrics.packer_declines.with([reason.as_str()]).inc();
    }

    fn call_encoded<A: DeserializeOwned>(
        &self,
        repository: &Path,
        format: ObjectFormat,
        task: Task,
        question: &impl Serialize,
        meter: &UsageMeter,
    ) -> Result<A, DeclineReason> {
        let body = postcard::to_allocvec(question).map_err(|_| DeclineReason::Failed)?;
        let started = Instant::now();
        let (response, body) =
            self.try_call(repository, format, task, &body).inspect_err(|reason| {
                // A child that had to be killed has reported nothing.
                if *reason == DeclineReason::Failed {
                    meter.add(ResourceUsage { cpu: started.elapsed(), memory: ByteSize::ZERO });
                }
            })?;
        // What the child has used is free again, and must not count as held by a slow download.
        meter.add(ResourceUsage { cpu: response.cpu, memory: ByteSize::ZERO });
        match response.answer {
            Answer::Declined(reason, _) => Err(reason),
            _ => postcard::from_bytes(&body).map_err(|_| DeclineReason::Failed),
        }
    }

    fn call(
        &self,
        repository: &Path,
        format: ObjectFormat,
        task: Task,
        body: &[u8],
    ) -> Option<(Response, Vec<u8>)> {
        self.try_call(repository, format, task, body).ok()
    }

    fn try_call(
        &self,
        repository: &Path,
        format: ObjectFormat,
        task: Task,
        body: &[u8],
    ) -> Result<(Response, Vec<u8>), DeclineReason> {
        let name = task.name();
        let count = |outcome: &str| self.metrics.requests.with([name, outcome]).inc();
        let Some(FreeSlot(mut slot)) = self.take_slot(&task) else {
            count("busy");
            return Err(DeclineReason::Busy);
        };
        let objects = repository.join("objects");
        let request = Request { objects, hash: trued_git::hash_kind(format), task };
        let result = message::encode(&request, &[body])
            .and_then(|encoded| self.exchange(&mut slot, &encoded));
        self.free.lock().push(slot);
        self.freed.notify_one();

        let path = repository.display();
        match &result {
            Ok((Response { answer: Answer::Declined(_, reason), .. }, _)) => {
                tracing::debug!(%path, task = name, %reason, "the pack checker declined");
                count("declined")
            }
            Ok(_) => count("done"),
            Err(error) => {
                tracing::warn!(%path, task = name, %error, "the pack checker failed; using git");
                count("failed")
            }
        };
        result.map_err(|_| DeclineReason::Failed)
    }

    fn take_slot(&self, task: &Task) -> Option<FreeSlot> {
        let mut free = self.free.lock();
        if !matches!(task, Task::ReadFile { .. } | Task::Plumbing) {
            self.freed.wait_while_for(&mut free, |free| free.is_empty(), QUEUE_TIMEOUT);
        }
        free.pop().map(FreeSlot)
    }

    /// Sends a request to the slot's child or a new one. Empties the slot on failure.
    fn exchange(
        &self,
        slot: &mut Option<Connection>,
        request: &[u8],
    ) -> io::Result<(Response, Vec<u8>)> {
        let was_idle = slot.is_some();
        let mut connection = match slot.take() {
            Some(connection) => connection,
            None => self.start()?,
        };
        let sent = connection.socket.get_mut().write_all(request);
        match sent.and_then(|()| message::read(&mut connection.socket)) {
            Ok(response) => {
                *slot = Some(connection);
                Ok(response)
            }
            // The child never read the request, so the request did not kill it.
            Err(error)
                if was_idle
                    && matches!(
                        error.kind(),
                        ErrorKind::BrokenPipe | ErrorKind::ConnectionReset
                    ) =>
            {
                drop(connection);
                self.exchange(slot, request)
            }
            Err(error) => Err(connection.explain(error)),
        }
    }

    fn start(&self) -> io::Result<Connection> {
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        ours.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
        let process = match self.mode {
            PackCheckerMode::Processes => Some(child::spawn(theirs, self.max_memory)?),
            PackCheckerMode::Threads => {
                std::thread::Builder::new().spawn(move || child::serve(&theirs))?;
                None
            }
        };
        Ok(Connection { socket: BufReader::new(ours), process })
    }
}

/// A slot that was taken from the pool, and must be returned to it.
struct FreeSlot(Option<Connection>);

/// What the router wants to know about a push.
#[derive(Debug, Clone, Default)]
pub(crate) struct PushQuestions {
    /// For [`trued_pack::are_ancestors`].
    pub(crate) pairs: Vec<CommitPair>,
    /// Set if it needs the new LFS pointers.
    pub(crate) tip_changes: Option<TipChanges>,
}

/// A push whose objects are valid and whose new values are connected.
#[derive(Debug, Default)]
pub(crate) struct AcceptedPush {
    /// `None` if the push has no objects.
    pub(crate) pack: Option<NewPack>,
    /// The answer for each pair, or `None` if git must decide it.
    pub(crate) ancestors: Vec<Option<bool>>,
    pub(crate) lfs_pointers: Vec<LfsPointer>,
}

impl Connection {
    /// Ends the child, and describes why it gave no response.
    fn explain(mut self, error: io::Error) -> io::Error {
        match (error.kind(), self.terminate()) {
            (ErrorKind::WouldBlock, _) => ErrorKind::TimedOut.into(),
            (ErrorKind::UnexpectedEof, Some(status)) => {
                io::Error::other(format!("the process ended with {status}"))
            }
            _ => error,
        }
    }

    fn terminate(&mut self) -> Option<std::process::ExitStatus> {
        let mut process = self.process.take()?;
        let _ = process.kill();
        process.wait().ok()
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.terminate();
    }
}

#[cfg(test)]
mod tests;
