//! The limits, policies and timeouts of pushes.

use std::time::Duration;

use trued_model::hidden_refs::HiddenRefs;
use trued_model::settings::format::{boolean, duration, lease, positive_duration, size, text};
use trued_model::settings::value::mask_url;
use trued_model::settings_section;
use trued_model::units::ByteSize;

settings_section! {
    /// The `[push]` section.
    pub struct PushSettings {
        /// Pre-receive hook, run once per push: the absolute path of a program, or an HTTP(S) URL.
        /// It receives the pusher, repository, options and commands as JSON. Exit status 0 or 2xx
        /// accepts the push; otherwise its last output line is the reason for rejection
        /// (`docs/how-to/control-access.md`). Empty disables the hook.
        #[format(text().masked(mask_url))]
        pre_receive_hook: String = String::new(),

        /// Timeout for the pre-receive hook. A timeout rejects the push.
        #[format(positive_duration())]
        pre_receive_timeout: Duration = Duration::from_secs(5),

        /// Whether the pre-receive hook reads the pushed objects. If so, it runs once enough
        /// replicas have the objects, and receives a Git URL for reading them from one replica
        /// (`docs/how-to/control-access.md`).
        #[format(boolean())]
        pre_receive_objects: bool = false,

        /// Maximum pack size of a push; 0 means no limit other than disk space. Only a small pack
        /// is held in memory, but every replica must store, verify and sync it.
        #[format(size())]
        max_pack_size: ByteSize = ByteSize::gib(10),

        /// Maximum uncompressed size of a pushed file or other object, including the result of a
        /// delta; 0 means no limit. Imports and repairs are exempt.
        #[format(size())]
        max_object_size: ByteSize = ByteSize::mib(100),

        /// Maximum total uncompressed size of the objects of a push; 0 means no limit. It limits
        /// the CPU time and disk space that a small pack of deltas can cost each replica.
        #[format(size())]
        max_inflated_size: ByteSize = ByteSize::gib(50),

        /// A push may not grow a repository beyond this size on disk; 0 means no limit. Pushes
        /// without new objects or refs, such as deletions, are always accepted.
        #[format(size())]
        max_repository_size: ByteSize = ByteSize::ZERO,

        /// How long a push waits for earlier pushes to the same repository before it is rejected.
        /// The time restarts while a slow push ahead of it keeps renewing its lease.
        #[format(duration())]
        queue_timeout: Duration = Duration::from_secs(30),

        /// Duration of a router's lease on an open push, at most 10 minutes. After it expires, any
        /// router or worker may recover the push. Renewed after a third of this time.
        #[format(lease())]
        lease: Duration = Duration::from_secs(20),

        /// How long a replica may accept no pack data before the push continues without it. A
        /// replica that the quorum needs is not dropped while its agent responds.
        #[format(positive_duration())]
        stall_timeout: Duration = Duration::from_secs(10),
    }
    internal {
        /// Maximum ref updates per push. Preparing 50,000 new refs takes a replica 16 s and blocks
        /// other pushes to the repository.
        max_ref_updates: usize = 100_000,

        /// Maximum memory of each process of the pre-receive hook.
        pre_receive_max_memory: ByteSize = ByteSize::gib(2),

        /// Refs that clients can neither see nor update. A router passes in `router.hide_refs`.
        hidden_refs: HiddenRefs = HiddenRefs::default(),

        /// Whether a new LFS pointer needs its object. It never does while the fleet has LFS off.
        checks_lfs_pointers: bool = false,

        /// Timeout for listing a replica's refs.
        list_refs_timeout: Duration = Duration::from_secs(30),

        /// Timeout for short agent calls, and idle timeout for the steps that wait for a disk.
        rpc_timeout: Duration = Duration::from_secs(10),

        /// Idle timeout for an agent that is checking a pack.
        idle_timeout: Duration = Duration::from_secs(15),

        /// Minimum wait for the remaining replicas after a quorum has responded.
        straggler_timeout: Duration = Duration::from_secs(2),

        /// Interval between keepalives to a waiting client. Git's 5 s would be too late for
        /// Node.js, which times out after exactly that long.
        keepalive_interval: Duration = Duration::from_secs(2),

        /// How long to retry recording the outcome while the database is down.
        record_timeout: Duration = Duration::from_secs(10),
    }
}
