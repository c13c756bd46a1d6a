//! Runs git with fixed arguments, a cleared environment, its own process group and a timeout.
//!
//! System, user and caller configuration never reaches git, hooks and signature programs are
//! disabled, and git opens no connection without [`GitCommand::allow_transport`]. On cancellation,
//! timeout or drop, the process group gets SIGTERM, then SIGKILL two seconds later. The caller must
//! remove leftover `*.lock` files and sanitize the repository's own configuration, which git reads
//! first.
//!
//! [`refs`] reads a repository's refs without running git. [`gzip`], [`pktline`], [`pack`],
//! [`tree`] and [`ssh_key`] parse what Git clients send.

mod confinement;
pub mod conversion;
mod defaults;
pub mod gzip;
mod hang;
pub mod io_error;
pub mod lfs;
mod memory;
pub mod new_file;
pub mod pack;
pub mod pktline;
pub mod refs;
mod running;
pub mod ssh_key;
mod throttle;
pub mod tree;
mod unusable_content;
mod usage;
mod vulnerabilities;

pub use confinement::Transport;
pub use memory::reports_failed_allocation;
pub use running::{GitOutput, RunningGit};
pub use throttle::RUN_SLICE;
pub use unusable_content::unusable_content;
pub use usage::{ResourceUsage, UsageMeter};
pub use vulnerabilities::vulnerability_warning;

use anyhow::Context as _;
use command_fds::CommandFdExt as _;
use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use trued_model::ByteSize;
use trued_model::fleet::ObjectFormat;
use trued_pack::HashKind;

/// Names an object format for `trued_pack`, which does not depend on the model.
pub const fn hash_kind(format: ObjectFormat) -> HashKind {
    match format {
        ObjectFormat::Sha1 => HashKind::Sha1,
        ObjectFormat::Sha256 => HashKind::Sha256,
    }
}

/// The major and minor number of the oldest supported git.
const MIN_VERSION: (u32, u32) = (2, 39);

/// Settings passed on every command line, where no configuration file can override them.
const SETTINGS: &[&str] = &[
    "core.fsmonitor=false",
    "core.fsync=committed,loose-object,reference",
    "core.filesRefLockTimeout=8000",
    "core.packedRefsTimeout=8000",
    "core.logAllRefUpdates=false",
    "core.useReplaceRefs=false",
    "gc.auto=0",
    "maintenance.auto=false",
    "receive.autogc=false",
    "transfer.advertiseSID=false",
    // Do not fsck objects again when replicating them: old histories contain malformed objects that
    // were already accepted.
    "transfer.fsckObjects=false",
    "fetch.fsckObjects=false",
    "fetch.writeCommitGraph=false",
    "fetch.recurseSubmodules=false",
    "submodule.recurse=false",
    "protocol.version=2",
    "http.followRedirects=false",
    "http.lowSpeedLimit=1",
    "http.lowSpeedTime=60",
    "credential.helper=",
    // The repositories belong to the agent even if a moved disk has a different file owner.
    "safe.directory=*",
];

/// Builds git commands for this fileserver.
#[derive(Debug, Clone)]
pub struct Git {
    shared: Arc<GitState>,
    /// See [`Git::with_memory_limit`].
    memory_limit: Option<ByteSize>,
}

/// State shared by all clones of [`Git`] and by its running processes.
#[derive(Debug)]
struct GitState {
    version: String,
    empty_dir: PathBuf,
    /// The `PATH` of this process, which git gets only for [`Transport::Ssh`].
    path: OsString,
    minimal_path: &'static OsStr,
    /// Absolute path of git. Given a bare name and a custom `PATH`, the standard library would
    /// `fork` the whole process instead of using the much cheaper `posix_spawn`.
    program: PathBuf,
    running: AtomicI64,
    started: AtomicI64,
    /// Tasks that read stderr, or that terminate dropped processes.
    reaper: TaskTracker,
}

/// A git command with all fixed settings applied.
#[derive(Debug)]
pub struct GitCommand {
    git: Git,
    repository: Option<PathBuf>,
    arguments: Vec<OsString>,
    variables: Vec<(OsString, OsString)>,
    settings: Vec<(String, String)>,
    transport: Option<Transport>,
    lock: Option<PathBuf>,
    descriptors: Vec<command_fds::FdMapping>,
    is_noise: fn(&str) -> bool,
    /// Why [`Self::env`] rejected a variable. Reported by `spawn`, so that calls can be chained.
    env_error: Option<std::io::Error>,
}

/// The reason a git process did not run to completion.
#[derive(Debug, thiserror::Error)]
pub enum GitError {
    #[error("cannot start git")]
    Start(#[source] std::io::Error),
    #[error("git was cancelled")]
    Cancelled,
    #[error("git timed out")]
    TimedOut,
    #[error("git wrote more than {0} bytes")]
    OutputTooLarge(usize),
    #[error("communication with git failed")]
    Io(#[source] std::io::Error),
}

impl Git {
    /// Finds git 2.39 or newer on `PATH` and creates an empty hooks directory under `root`.
    pub fn find(root: &Path) -> anyhow::Result<Self> {
        let path =
            std::env::var_os("PATH").unwrap_or_else(|| "/usr/local/bin:/usr/bin:/bin".into());
        Self::find_on(path, root)
    }

    fn find_on(path: OsString, root: &Path) -> anyhow::Result<Self> {
        let empty_dir = create_empty_directory(root)?;
        let program =
            find_program(&path).context("cannot run git: is it installed and on the PATH?")?;

        let minimal_path = confinement::minimal_path(&program);
        let version = query_version(&program, minimal_path)?;
        let parsed = parse_version(&version)
            .with_context(|| format!("cannot parse git version {version:?}"))?;
        if parsed < MIN_VERSION {
            let (major, minor) = MIN_VERSION;
            anyhow::bail!("git {version} is too old: {major}.{minor} or newer is needed");
        }
        if let Some(warning) = vulnerability_warning(&version) {
            static WARNED: std::sync::Once = std::sync::Once::new();
            WARNED.call_once(|| tracing::warn!("{warning}"));
        }

        let shared = GitState {
            version,
            empty_dir,
            path,
            minimal_path,
            program,
            running: AtomicI64::new(0),
            started: AtomicI64::new(0),
            reaper: TaskTracker::new(),
        };
        Ok(Self { shared: Arc::new(shared), memory_limit: None })
    }

    /// Limits the heap and thread stacks of every git process, and of each of its children, to
    /// `limit` plus an allowance for each packed object of its repository. Mapped packs do not
    /// count. See [`GitOutput::failed_to_allocate`].
    pub fn with_memory_limit(self, limit: Option<ByteSize>) -> Self {
        Self { memory_limit: limit, ..self }
    }

    pub const fn memory_limit(&self) -> Option<ByteSize> {
        self.memory_limit
    }

    /// Returns the number of threads that `pack-objects` can run within the memory limit.
    pub fn max_threads(&self) -> usize {
        memory::max_threads(self.memory_limit.unwrap_or(ByteSize::new(u64::MAX)))
    }

    /// Returns the git version, for example `2.47.3`.
    pub fn version(&self) -> &str {
        &self.shared.version
    }

    /// Whether git has at least this major and minor version.
    pub fn is_at_least(&self, version: (u32, u32)) -> bool {
        parse_version(self.version()).is_some_and(|installed| installed >= version)
    }

    /// Returns the number of running git processes.
    pub fn running(&self) -> i64 {
        self.shared.running.load(Ordering::Relaxed)
    }

    /// Returns the number of git processes that have been started.
    pub fn started(&self) -> i64 {
        self.shared.started.load(Ordering::Relaxed)
    }

    /// Starts `git pack-objects` for everything reachable from the tips written to its stdin. Git
    /// fails if an object is missing.
    pub fn pack_reachable(&self, repository: &Path) -> anyhow::Result<RunningGit> {
        let arguments = ["pack-objects", "--revs", "--stdout", "--quiet", "--delta-base-offset"];
        let command = self.command(Some(repository), arguments.map(OsString::from).to_vec());
        command.spawn().context("starting git pack-objects")
    }

    /// Builds a command that runs in `repository`, or outside any repository for `None`. The
    /// repository is the working directory, so `.` refers to it even after a rename.
    pub fn command(&self, repository: Option<&Path>, arguments: Vec<OsString>) -> GitCommand {
        GitCommand {
            git: self.clone(),
            repository: repository.map(Path::to_path_buf),
            arguments,
            variables: Vec::new(),
            settings: Vec::new(),
            transport: None,
            lock: None,
            descriptors: Vec::new(),
            is_noise: |_| false,
            env_error: None,
        }
    }

    /// Waits until all dropped git processes have been reaped.
    pub async fn wait_for_reaper(&self) {
        self.shared.reaper.close();
        self.shared.reaper.wait().await;
        self.shared.reaper.reopen();
    }

    /// Builds a `git` command with a cleared environment and the fixed settings.
    fn base_command(&self, transport: Option<Transport>) -> std::process::Command {
        let mut process = std::process::Command::new(&self.shared.program);
        process.arg0("git");

        process.env_clear();
        confinement::apply(&mut process, transport);
        defaults::apply(&mut process);
        let path = match transport {
            Some(Transport::Ssh) => self.shared.path.as_os_str(),
            Some(Transport::Https | Transport::HttpOrHttps) | None => self.shared.minimal_path,
        };
        process.env("PATH", path);
        process.env("HOME", &self.shared.empty_dir);
        // Callers match the text of git's messages, so it must not be translated.
        process.env("LANG", "C").env("LC_ALL", "C");
        process.env("GIT_CONFIG_NOSYSTEM", "1").env("GIT_CONFIG_GLOBAL", "/dev/null");
        process.env("GIT_ATTR_NOSYSTEM", "1").env("GIT_NO_REPLACE_OBJECTS", "1");
        process.env("GIT_TERMINAL_PROMPT", "0");

        let mut hooks = OsString::from("core.hooksPath=");
        hooks.push(&self.shared.empty_dir);
        process.arg("-c").arg(hooks);
        for setting in SETTINGS {
            process.arg("-c").arg(setting);
        }
        for setting in self.memory_limit.into_iter().flat_map(memory::pack_settings) {
            process.arg("-c").arg(setting);
        }
        process
    }
}

impl GitCommand {
    /// Sets an environment variable. Only `GIT_PROTOCOL` (validated), `LC_ALL=C.UTF-8` and the
    /// locations of objects and of the index are allowed. Any other makes spawning fail.
    pub fn env(mut self, name: &'static str, value: OsString) -> Self {
        let allowed = match name {
            "GIT_PROTOCOL" => is_protocol(&value),
            "LC_ALL" => value == "C.UTF-8",
            "GIT_QUARANTINE_PATH"
            | "GIT_OBJECT_DIRECTORY"
            | "GIT_ALTERNATE_OBJECT_DIRECTORIES"
            | "GIT_INDEX_FILE" => true,
            _ => false,
        };
        if allowed {
            self.variables.push((name.into(), value));
        } else {
            self.env_error = Some(std::io::Error::other(format!(
                "{name} must not be set to {}",
                value.display()
            )));
        }
        self
    }

    /// Passes a setting through the environment so that it is hidden from process listings. Use
    /// this for secrets.
    pub fn setting(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.settings.push((key.into(), value.into()));
        self
    }

    /// Lets git connect to another repository.
    pub fn allow_transport(mut self, transport: Transport) -> Self {
        self.transport = Some(transport);
        self
    }

    /// Makes the process and its children inherit a shared lock on this file, which prevents an
    /// exclusive lock while any of them is alive.
    pub fn inherit_lock(mut self, lock: PathBuf) -> Self {
        self.lock = Some(lock);
        self
    }

    /// Passes `fd` to the process and its children as descriptor `number`. Cannot be combined with
    /// [`Self::inherit_lock`], whose descriptor may have the same number.
    pub fn pass_fd(mut self, number: i32, fd: std::os::fd::OwnedFd) -> Self {
        self.descriptors.push(command_fds::FdMapping { parent_fd: fd, child_fd: number });
        self
    }

    /// Sets a predicate for unimportant stderr lines. They may fill only a small part of the stderr
    /// buffer, which leaves space for later errors.
    pub fn with_noise(mut self, is_noise: fn(&str) -> bool) -> Self {
        self.is_noise = is_noise;
        self
    }

    /// Runs git to completion with `input` on stdin and a size limit on stdout.
    /// A non-zero exit code is not an error.
    pub async fn run(
        self,
        input: &[u8],
        max_output: usize,
        timeout: Duration,
        cancel: &CancellationToken,
    ) -> Result<GitOutput, GitError> {
        self.spawn()?.communicate(input, max_output, timeout, cancel).await
    }

    /// Spawns git with pipes for streaming.
    pub fn spawn(self) -> Result<RunningGit, GitError> {
        if let Some(env_error) = self.env_error {
            return Err(GitError::Start(env_error));
        }
        let repository = self.repository.as_deref();
        let mut process = self.git.base_command(self.transport);
        if let Some(repository) = repository {
            process.current_dir(repository).arg("--git-dir=.");
        } else {
            let empty_dir = &self.git.shared.empty_dir;
            process.current_dir(empty_dir);
            // A data directory may lie in a checkout, whose configuration git would read.
            process.env("GIT_CEILING_DIRECTORIES", empty_dir.parent().unwrap_or(empty_dir));
        }
        process.args(&self.arguments);
        process.envs(self.variables.iter().map(|(name, value)| (name, value)));
        set_settings(&mut process, &self.settings);
        process.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        // A group of its own lets one signal reach git and its children.
        process.process_group(0);

        if let Some(lock) = &self.lock {
            let lock_fd = running::open_shared(lock).map_err(GitError::Start)?;
            process.preserved_fds(vec![lock_fd]);
        }
        if !self.descriptors.is_empty() {
            process
                .fd_mappings(self.descriptors)
                .map_err(|error| GitError::Start(std::io::Error::other(error)))?;
        }

        // Do not start a new trace for background work that has no parent span.
        let span = if tracing::Span::current().is_none() {
            tracing::Span::none()
        } else {
            let command = self.arguments.first().and_then(|argument| argument.to_str());
            tracing::info_span!("git", command, exit = tracing::field::Empty)
        };
        let allowance = || repository.map_or(ByteSize::ZERO, memory::object_allowance);
        if let Some(limit) = self.git.memory_limit {
            memory::apply_limit(&mut process, limit + allowance());
        }
        RunningGit::start(process, &self.git.shared, span, self.is_noise)
    }
}

fn set_settings(process: &mut std::process::Command, settings: &[(String, String)]) {
    if settings.is_empty() {
        return;
    }
    process.env("GIT_CONFIG_COUNT", settings.len().to_string());
    for (index, (key, value)) in settings.iter().enumerate() {
        process.env(format!("GIT_CONFIG_KEY_{index}"), key);
        process.env(format!("GIT_CONFIG_VALUE_{index}"), value);
    }
}

/// Accepts only `version=0` to `version=2`, so that no other client parameter reaches git.
fn is_protocol(value: &OsStr) -> bool {
    matches!(value.as_encoded_bytes(), b"version=0" | b"version=1" | b"version=2")
}

/// Creates the empty directory that git uses as its hooks path and `HOME`.
fn create_empty_directory(root: &Path) -> anyhow::Result<PathBuf> {
    let empty_dir = root.join("empty");
    std::fs::create_dir_all(&empty_dir)
        .with_context(|| format!("cannot create {}", empty_dir.display()))?;
    let empty_dir = empty_dir
        .canonicalize()
        .with_context(|| format!("cannot resolve {}", empty_dir.display()))?;

    let entry = std::fs::read_dir(&empty_dir)?.next();
    if let Some(Ok(entry)) = entry {
        anyhow::bail!("unexpected file {}: its directory must be empty", entry.path().display());
    }
    Ok(empty_dir)
}

/// Returns the first executable named `git` in the directories of `path`.
fn find_program(path: &OsStr) -> Option<PathBuf> {
    std::env::split_paths(path)
        .filter_map(|directory| std::path::absolute(directory.join("git")).ok())
        .find(|file| {
            file.is_file() && rustix::fs::access(file, rustix::fs::Access::EXEC_OK).is_ok()
        })
}

/// Runs `git version` with `path` as `PATH` and returns the version number.
fn query_version(program: &Path, path: &OsStr) -> anyhow::Result<String> {
    let output = std::process::Command::new(program)
        .arg("version")
        .env_clear()
        .env("PATH", path)
        .output()
        .with_context(|| format!("cannot run {}", program.display()))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text.trim().strip_prefix("git version ").unwrap_or_default();
    Ok(version.split_whitespace().next().unwrap_or_default().to_owned())
}

fn parse_version(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests;
