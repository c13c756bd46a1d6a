//! The settings of a worker.

use std::path::PathBuf;
use std::time::Duration;

use trued_model::settings::format::{
    boolean, count, duration, lease, list, optional, parsed, path, positive_duration, size, text,
};
use trued_model::settings_section;
use trued_model::units::ByteSize;
use trued_object_store::StoreUrl;

settings_section! {
    /// The `[worker]` section.
    pub struct WorkerSettings {
        /// Concurrent attempts whose work a worker does itself, such as backups, restores, pulls of
        /// mirrors and programs. Checks of backups and LFS objects may use half of these slots.
        /// Checks and backups together may use three quarters. Attempts that only wait for an
        /// agent, such as copies and repacks, need no slot. In total, a worker runs at most 160
        /// times this number of attempts.
        #[format(count(1..=256))]
        concurrency: usize = 16,

        /// Duration of a worker's lease on an attempt, at most 10 minutes. Renewed after a third of
        /// this time.
        #[format(lease())]
        lease: Duration = Duration::from_mins(1),

        /// How long a stopping worker waits for its attempts before handing them back. `trued up`
        /// is interactive and waits 5 s unless this is set.
        #[format(duration())]
        shutdown_grace: Duration = Duration::from_secs(30),

        /// Directory for restores, trial restores and mirror caches. It needs space for the largest
        /// repositories, and its contents are disposable. Empty uses the system's temporary
        /// directory.
        #[format(optional(path()))]
        scratch_directory: Option<PathBuf> = None,

        /// Total size of the mirror caches that are not in use. A mirror without a cache fetches
        /// its whole history when its upstream next changes.
        #[format(size())]
        mirror_cache_size: ByteSize = ByteSize::gib(10),

        /// Maximum memory of each git or ssh process for mirrors and restores, and for the
        /// commands that import and restore; 0 means no limit. Mapped packs do not count. Raise it
        /// for repositories with more than about ten million objects.
        #[format(size())]
        git_memory: ByteSize = ByteSize::gib(4),
    }
    internal {
        /// Replaces the interval that [`Self::renew_interval`] derives from the lease.
        fixed_renew_interval: Option<Duration> = None,

        /// Idle timeout for long-running agent operations, which report every second. When it
        /// expires, the agent is considered unreachable and the attempt is cancelled.
        agent_idle_timeout: Duration = Duration::from_secs(8),

        /// Timeout for one checksum. A million loose refs take minutes.
        checksum_timeout: Duration = Duration::from_mins(5),

        /// Maximum number of replica comparisons when concurrent pushes invalidate them.
        max_rounds: u32 = 5,

        /// Retry delay after a fileserver or the database was unavailable.
        unavailable_backoff: Duration = Duration::from_secs(5),

        /// Maximum retry delay after a stale attempt.
        stale_backoff: Duration = Duration::from_secs(10),
    }
}

impl WorkerSettings {
    /// A third of the lease tolerates two lost renewals.
    pub fn renew_interval(&self) -> Duration {
        self.fixed_renew_interval.unwrap_or(self.lease / 3)
    }

    /// Returns the directory for disposable files. Other workers and programs may share it.
    pub fn scratch(&self) -> PathBuf {
        self.scratch_directory.clone().unwrap_or_else(std::env::temp_dir)
    }
}

settings_section! {
    /// The `[programs.NAME]` section.
    pub struct ProgramSettings {
        /// Absolute path and arguments of the program that repairs run with `program = "NAME"`.
        /// Required. The file must be writable only by root or the worker's user.
        #[format(list("strings", text()))]
        command: Vec<String> = Vec::new(),

        /// Whether the program changes nothing that matters, such as one that opens a ticket. Goals
        /// that run any other program are destructive: they need confirmation and have a budget.
        #[format(boolean())]
        harmless: bool = false,
    }
}

settings_section! {
    /// The `[queue]` section.
    #[derive(Copy)]
    pub struct QueueSettings {
        /// Interval between database polls for queued attempts whose notification was lost.
        #[format(positive_duration())]
        poll_interval: Duration = Duration::from_secs(1),
    }
}

settings_section! {
    /// The `[backup]` section.
    pub struct BackupSettings {
        /// Where workers store backups: an existing directory or `s3://BUCKET/PREFIX`. S3 takes its
        /// endpoint, region and credentials from the `AWS_*` environment variables. Set the same
        /// value for controllers and workers. Empty disables backups.
        #[format(optional(parsed("a path or a URL")))]
        url: Option<StoreUrl> = None,
    }
}

settings_section! {
    /// The `[recovery]` section.
    pub struct RecoverySettings {
        /// File with the recovery key, for controllers, workers and the commands that recover a
        /// fleet. Changes to the file apply within seconds. The default is `recovery.key`. `trued
        /// init`, `serve` and `worker` look for it beside the credentials file, and other commands
        /// in the data directory.
        #[format(optional(path()))]
        key_file: Option<PathBuf> = None,
    }
}
