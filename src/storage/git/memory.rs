//! Sizes the memory limit of git processes, and configures git to work within the limit.
//!
//! The limit is `RLIMIT_DATA`, which counts the heap and thread stacks. `RLIMIT_AS` would also
//! count the packs that git maps, and so fail on any large repository.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::num::NonZero;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use trued_model::ByteSize;

/// Heap bytes allowed per byte of pack index. An index has about 28 bytes per object, and
/// `pack-objects` needs up to about 400 for each object that it sends.
const HEAP_PER_INDEX_BYTE: u64 = 16;
/// Memory per thread that computes or resolves deltas. Each has its own window or cache of bases,
/// so git's default of one per CPU would make the same request fail only on large machines.
const MEMORY_PER_THREAD: u64 = 640 << 20;
/// Git's defaults of `core.bigFileThreshold` and `pack.deltaCacheSize`.
const BIG_FILE_THRESHOLD: u64 = 512 << 20;
const DELTA_CACHE_SIZE: u64 = 256 << 20;

/// Starts of the messages that git writes when an allocation fails. A thread needs a stack.
const ALLOCATION_ERRORS: [&str; 6] = [
    "fatal: Out of memory",
    "error: Out of memory",
    "fatal: unable to create thread",
    "fatal: inflateInit: out of memory",
    "fatal: inflate: out of memory",
    "fatal: deflateInit: out of memory",
];

/// Whether git's `messages` say that it could not allocate memory.
pub fn reports_failed_allocation(messages: &str) -> bool {
    // Progress lines end with a carriage return.
    let mut lines = messages.split(['\n', '\r']);
    lines.any(|line| ALLOCATION_ERRORS.iter().any(|start| line.starts_with(start)))
}

/// Returns the memory that git may need to list every packed object of the repository. Unlike the
/// size of a tree or delta bomb, this is proportional to what is on the disk.
pub(super) fn object_allowance(repository: &Path) -> ByteSize {
    let files = std::fs::read_dir(repository.join("objects/pack")).into_iter().flatten().flatten();
    let indexes =
        files.filter(|file| file.path().extension().is_some_and(|extension| extension == "idx"));
    let bytes: u64 = indexes.filter_map(|index| Some(index.metadata().ok()?.len())).sum();
    ByteSize::new(bytes.saturating_mul(HEAP_PER_INDEX_BYTE))
}

/// Limits the process of a command, and each of its children. A limit that is set from outside can
/// come too late.
pub(super) fn apply_limit(command: &mut Command, limit: ByteSize) {
    let limit = Some(getrlimit(Resource::Data).current.unwrap_or(u64::MAX).min(limit.as_u64()));
    let apply = move || Ok(setrlimit(Resource::Data, Rlimit { current: limit, maximum: limit })?);
    // SAFETY: between `fork` and `exec`, this makes one system call. It takes no lock and allocates
    // nothing.
    #[expect(unsafe_code, reason = "std has no safe way to set a child's limits")]
    unsafe {
        command.pre_exec(apply);
    }
}

pub(super) fn max_threads(limit: ByteSize) -> usize {
    static CPUS: std::sync::LazyLock<usize> =
        std::sync::LazyLock::new(|| std::thread::available_parallelism().map_or(1, NonZero::get));
    usize::try_from(limit.as_u64() / MEMORY_PER_THREAD).unwrap_or(usize::MAX).clamp(1, *CPUS)
}

/// Returns settings with which git compresses less instead of exceeding `limit`. It streams blobs
/// above the threshold, and still reuses their stored deltas.
pub(super) fn pack_settings(limit: ByteSize) -> [String; 4] {
    let threads = max_threads(limit);
    let limit = limit.as_u64();
    // Comparing two blobs takes about four times their size.
    let largest_delta = limit / 8 / threads as u64;
    [
        format!("pack.threads={threads}"),
        format!("pack.windowMemory={largest_delta}"),
        format!("pack.deltaCacheSize={}", (limit / 8).min(DELTA_CACHE_SIZE)),
        format!("core.bigFileThreshold={}", largest_delta.min(BIG_FILE_THRESHOLD)),
    ]
}
