//! The pack checker's process: how it starts, limits itself and answers requests.

use std::fs::File;
use std::io::{self, BufReader, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use bytes::Bytes;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use serde::de::DeserializeOwned;
use trued_git::lfs::{MAX_POINTER_SIZE, Pointer, parse_pointer};
use trued_model::ByteSize;
use trued_model::humanize::truncate;
use trued_model::wire::push::LfsPointer;
use trued_pack::fetch::ReachCache;
use trued_pack::{
    Declined, FileFilter, IndexCache, NewPack, ObjectStore, TipChanges, fetch, plumbing,
};

use super::message::{self, Answer, PackSummary, Request, Response, Task};

/// The first argument of a child. The second is its memory limit in bytes.
const SUBCOMMAND: &str = "pack-checker";
/// The name that `ps` and `top` show, which would otherwise be `exe`.
const PROCESS_NAME: &str = "trued-pack";

/// Starts a child that serves `socket`. It exits when the agent closes the other end or dies.
pub(super) fn spawn(socket: UnixStream, max_memory: ByteSize) -> io::Result<Child> {
    // This path names the agent's own version even after an upgrade has replaced the file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("trued").arg(SUBCOMMAND).arg(max_memory.as_u64().to_string()).env_clear();
    command.stdin(OwnedFd::from(socket)).stdout(Stdio::null()).stderr(Stdio::null());
    // Ctrl-C must reach only the agent, which may still have pushes to finish.
    command.process_group(0).spawn()
}

/// If an agent started this process as its pack checker, serves it and returns the exit code. Call
/// this before starting any thread.
pub fn run_pack_checker_if_requested() -> Option<ExitCode> {
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next()? != SUBCOMMAND {
        return None;
    }
    let max_memory = arguments.next()?.to_str()?.parse().ok()?;
    Some(if run(max_memory).is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn run(max_memory: u64) -> io::Result<()> {
    let _ = std::fs::write("/proc/self/comm", PROCESS_NAME);
    // A core dump would contain repository data.
    for (resource, limit) in [(Resource::Data, max_memory), (Resource::Core, 0)] {
        let limit = Some(limit.min(getrlimit(resource).current.unwrap_or(u64::MAX)));
        setrlimit(resource, Rlimit { current: limit, maximum: limit })?;
    }
    serve(&UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?))
}

/// Answers requests until the agent closes the socket. No file of a replica stays open between
/// them, so an idle child keeps no deleted pack alive.
pub(super) fn serve(mut socket: &UnixStream) -> io::Result<()> {
    let mut requests = BufReader::new(socket);
    // The first number is the CPU time in nanoseconds. It can lag by one tick of the scheduler.
    let schedstat = File::open("/proc/thread-self/schedstat").ok();
    // The second and third numbers are the resident pages, and the shared ones among them.
    let statm = File::open("/proc/self/statm").ok();
    let mut reported_nanos = 0;
    let mut indexes = IndexCache::default();
    let mut walks = ReachCache::default();
    loop {
        let (request, body) = match message::read::<Request>(&mut requests) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            result => result?,
        };
        let (answer, parts) =
            perform(&request, &body, &mut indexes, &mut walks).unwrap_or_else(|reason| {
                (Answer::Declined((&reason).into(), reason.to_string()), Vec::new())
            });

        let [nanos, ..] = read_numbers(schedstat.as_ref());
        let cpu = Duration::from_nanos(nanos.saturating_sub(reported_nanos));
        reported_nanos = reported_nanos.max(nanos);
        let [_, resident, shared] = read_numbers(statm.as_ref());
        let memory = resident.saturating_sub(shared) * rustix::param::page_size() as u64;
        let memory = memory.saturating_sub(indexes.bytes() as u64);

        let files: Vec<&[u8]> = parts.iter().map(Vec::as_slice).collect();
        socket.write_all(&message::encode(&Response { answer, cpu, memory }, &files)?)?;
    }
}

/// Returns the answer and the parts of its body.
fn perform(
    request: &Request,
    body: &[u8],
    indexes: &mut IndexCache,
    walks: &mut ReachCache,
) -> Result<(Answer, Vec<Vec<u8>>), Declined> {
    let Request { objects, hash, task } = request;
    match task {
        Task::Accept { push, pairs, tip_changes } => {
            let mut store = ObjectStore::open(objects, *hash, indexes)?;
            let new = trued_pack::accept(&mut store, push, body)?;
            let has_questions = !pairs.is_empty() || tip_changes.is_some();
            if let Some(new) = new.as_ref().filter(|_| has_questions) {
                store.add_new_pack(new)?;
            }
            let lfs_pointers =
                tip_changes.iter().flat_map(|changes| find_lfs_pointers(&store, changes)).collect();
            let ancestors = trued_pack::are_ancestors(&store, pairs);
            Ok((
                Answer::Accepted {
                    pack: new.as_ref().map(PackSummary::of),
                    ancestors,
                    lfs_pointers,
                },
                parts(new),
            ))
        }
        Task::LfsPointers { staged, tip_changes } => {
            let store = open_with_staged(request, staged.as_deref(), indexes)?;
            Ok((Answer::LfsPointers(find_lfs_pointers(&store, tip_changes)), Vec::new()))
        }
        Task::Merge(packs) => {
            let new = trued_pack::merge(objects, *hash, packs)?;
            Ok((Answer::Merged(PackSummary::of(&new)), parts(Some(new))))
        }
        Task::Peel(ids) => {
            let peeled = trued_pack::peel(&mut ObjectStore::open(objects, *hash, indexes)?, ids)?;
            Ok((Answer::Peeled(peeled), Vec::new()))
        }
        Task::ReadFile { commit, path, max_size } => {
            let store = ObjectStore::open(objects, *hash, indexes)?;
            let file = trued_pack::read_file(&store, commit, path, *max_size)?;
            Ok((Answer::File { mode: file.mode, id: file.id }, vec![file.content]))
        }
        Task::Ancestry { staged, pairs } => {
            let store = open_with_staged(request, staged.as_deref(), indexes)?;
            Ok((Answer::Ancestors(trued_pack::are_ancestors(&store, pairs)), Vec::new()))
        }
        Task::PlanFetch => {
            let mut store = ObjectStore::open(objects, *hash, indexes)?;
            answer_encoded(body, |request| fetch::plan(&mut store, &request, walks))
        }
        Task::Recode => {
            let mut store = ObjectStore::open(objects, *hash, indexes)?;
            answer_encoded(body, |recipes: Vec<_>| fetch::recode(&mut store, &recipes))
        }
        Task::Plumbing => {
            let mut store = ObjectStore::open(objects, *hash, indexes)?;
            answer_encoded(body, |command| plumbing::run(&mut store, &command).map(Bytes::from))
        }
        Task::FindWholePack => {
            let mut store = ObjectStore::open(objects, *hash, indexes)?;
            answer_encoded(body, |wants: Vec<_>| fetch::find_whole_pack(&mut store, &wants, walks))
        }
    }
}

fn answer_encoded<Q: DeserializeOwned, A: Serialize>(
    body: &[u8],
    answer: impl FnOnce(Q) -> Result<A, Declined>,
) -> Result<(Answer, Vec<Vec<u8>>), Declined> {
    let malformed = |error: postcard::Error| Declined::Unreadable(error.to_string());
    let answer = answer(postcard::from_bytes(body).map_err(malformed)?)?;
    let body = postcard::to_allocvec(&answer).map_err(malformed)?;
    if body.len() > message::MAX_BODY_BYTES {
        return Err(Declined::Limit("the size of an answer"));
    }
    Ok((Answer::Encoded, vec![body]))
}

fn open_with_staged(
    request: &Request,
    staged: Option<&Path>,
    indexes: &mut IndexCache,
) -> Result<ObjectStore, Declined> {
    let mut store = ObjectStore::open(&request.objects, request.hash, indexes)?;
    if let Some(staged) = staged {
        store.add_packs(staged, indexes)?;
    }
    Ok(store)
}

fn find_lfs_pointers(store: &ObjectStore, changes: &TipChanges) -> Vec<LfsPointer> {
    // With the version line, the ID and the size.
    const MIN_POINTER_LEN: usize = 120;
    // Keeps the response within the size of a header.
    const MAX_PATH_CHARS: usize = 100;
    let filter = FileFilter {
        sizes: MIN_POINTER_LEN..=MAX_POINTER_SIZE.as_usize(),
        parse: |blob| {
            let Pointer { oid, size } = parse_pointer(blob)?;
            let is_valid = oid.len() == 64 && oid.bytes().all(|digit| digit.is_ascii_hexdigit());
            is_valid.then(|| (oid.to_owned(), size))
        },
        // It can name another LFS server.
        unless: b".lfsconfig",
    };
    let describe = |(path, (oid, size)): (Vec<u8>, _)| LfsPointer {
        path: truncate(&String::from_utf8_lossy(&path), MAX_PATH_CHARS),
        oid,
        size,
    };
    trued_pack::find_new_files(store, changes, &filter).into_iter().map(describe).collect()
}

fn parts(new: Option<NewPack>) -> Vec<Vec<u8>> {
    new.map_or_else(Vec::new, |new| vec![new.pack, new.index])
}

/// Returns the first numbers of a file in `/proc`, or zeros if the kernel does not provide it.
fn read_numbers(file: Option<&File>) -> [u64; 3] {
    let mut buffer = [0; 128];
    let length = file.and_then(|file| file.read_at(&mut buffer, 0).ok()).unwrap_or(0);
    let mut words = str::from_utf8(&buffer[..length]).unwrap_or_default().split_whitespace();
    std::array::from_fn(|_| words.next().and_then(|word| word.parse().ok()).unwrap_or(0))
}
