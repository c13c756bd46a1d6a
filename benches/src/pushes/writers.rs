//! Git clients that push one small, previously generated commit at a time.

use crate::herd::fleet::stdout_of;
use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use std::fmt::Write as _;
use std::io::{Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use trued_model::ByteSize;

const PUSH_TIMEOUT: Duration = Duration::from_mins(10);
/// Time of the first commit, in seconds since the epoch. A fixed time gives that commit the same ID
/// in every repository.
pub(super) const FIRST_COMMIT_TIME: u32 = 1_700_000_000;
/// Size in bytes of the files that [`add_data`] writes.
const FILE_SIZE: usize = 64 * 1024;

/// The absolute path of git. Given a bare name and a custom `PATH`, the standard library would
/// `fork` this whole process, and the stock server would be charged for that.
static PROGRAM: LazyLock<PathBuf> = LazyLock::new(|| {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut candidates = std::env::split_paths(&path).map(|directory| directory.join("git"));
    candidates.find(|file| file.is_absolute() && file.is_file()).unwrap_or_else(|| "git".into())
});

/// Builds a git command that runs in `directory` and ignores the machine's configuration.
pub(crate) fn git(directory: &Path) -> Command {
    let mut command = Command::new(&*PROGRAM);
    command.current_dir(directory).stdin(Stdio::null()).env_clear();
    command.envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command.env("GIT_CONFIG_NOSYSTEM", "1").env("GIT_TERMINAL_PROMPT", "0");
    command
}

/// Like [`stdout_of`], but does not block the thread, which other clients share.
pub(super) async fn run(mut command: Command, arguments: &[&str]) -> anyhow::Result<String> {
    command.args(arguments);
    let mut command = tokio::process::Command::from(command);
    let output = tokio::time::timeout(PUSH_TIMEOUT, command.kill_on_drop(true).output()).await;
    let output = output.with_context(|| format!("{:?} timed out", command.as_std()))??;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{:?}: {}: {stderr}", command.as_std(), output.status);
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns the `git fast-import` command for a commit that rewrites the file named after `branch`.
pub(crate) fn commit(branch: &str, number: u32, parent: &str) -> String {
    let time = FIRST_COMMIT_TIME + number;
    let content = format!("{branch} {number}\n");
    format!(
        "commit refs/heads/{branch}\ncommitter bench <bench@example.org> {time} +0000\ndata 0\n\
         {parent}M 100644 inline {branch}\ndata {}\n{content}\n",
        content.len()
    )
}

pub(crate) fn fast_import(repository: &Path, commands: impl AsRef<[u8]>) -> anyhow::Result<()> {
    let mut input = tempfile::tempfile()?;
    input.write_all(commands.as_ref())?;
    input.rewind()?;
    stdout_of(git(repository).args(["fast-import", "--quiet"]).stdin(input)).map(drop)
}

/// Creates a bare repository with one commit on `main`, and `pull_refs` packed refs named
/// `refs/pull/N/head` that point to that commit.
pub(crate) fn create_repository(path: &Path, pull_refs: u32) -> anyhow::Result<()> {
    std::fs::create_dir(path)?;
    stdout_of(git(path).args(["init", "-q", "--bare", "-b", "main"]))?;
    fast_import(path, commit("main", 0, ""))?;
    let head = stdout_of(git(path).args(["rev-parse", "main"]))?;
    let mut names: Vec<_> = (1..=pull_refs).map(|n| format!("refs/pull/{n}/head")).collect();
    names.sort_unstable();
    let mut packed = String::from("# pack-refs with: peeled fully-peeled sorted \n");
    for name in names {
        writeln!(packed, "{head} {name}")?;
    }
    Ok(std::fs::write(path.join("packed-refs"), packed)?)
}

/// Creates a bare repository with one commit on `main`, which differs for each `number`.
pub(crate) fn create_distinct_repository(path: &Path, number: u32) -> anyhow::Result<()> {
    std::fs::create_dir(path)?;
    stdout_of(git(path).args(["init", "-q", "--bare", "--template=", "-b", "main"]))?;
    fast_import(path, commit("main", number, ""))
}

/// Adds a branch with at least `size` of incompressible files, and repacks as maintenance would.
pub(crate) fn add_data(path: &Path, size: ByteSize) -> anyhow::Result<()> {
    let mut commands = commit("data", 0, "").into_bytes();
    let mut random = blake3::Hasher::new().finalize_xof();
    let mut content = vec![0; FILE_SIZE];
    for number in 0..size.as_usize().div_ceil(FILE_SIZE) {
        random.fill(&mut content);
        writeln!(commands, "M 100644 inline file-{number}\ndata {FILE_SIZE}")?;
        commands.extend_from_slice(&content);
    }
    fast_import(path, commands)?;
    stdout_of(git(path).args(["repack", "-adbq", "--window=0"])).map(drop)
}

/// A client with its own repository and branch.
struct Writer {
    repository: PathBuf,
    /// Full name of the branch.
    branch: String,
    /// Object IDs, oldest first.
    commits: Vec<String>,
}

/// A group of clients. Dropping it deletes their repositories.
pub(crate) struct Writers {
    members: Vec<Writer>,
    _directory: TempDir,
}

impl Writers {
    /// Creates `count` writers on the branches `PREFIX-N`, with enough commits for `pushes` pushes
    /// in total to each remote.
    pub(crate) fn create(prefix: &str, count: u32, pushes: u32) -> anyhow::Result<Self> {
        let directory = TempDir::new()?;
        let mut members = Vec::new();
        // Some writers are served faster than others, and must not run out of commits.
        let length = pushes.min(3 * pushes.div_ceil(count));
        for name in (0..count).map(|number| format!("{prefix}-{number}")) {
            let repository = directory.path().join(&name);
            create_repository(&repository, 0)?;
            let mut commands = commit(&name, 1, "from refs/heads/main^0\n");
            commands.extend((2..=length).map(|number| commit(&name, number, "")));
            fast_import(&repository, commands)?;
            let ids = stdout_of(git(&repository).args(["rev-list", "--reverse", &name, "^main"]))?;
            let commits = ids.lines().map(str::to_owned).collect();
            members.push(Writer { repository, branch: format!("refs/heads/{name}"), commits });
        }
        Ok(Self { members, _directory: directory })
    }

    /// Returns a handle for pushing to `url`, which must not have the writers' branches yet.
    pub(crate) fn remote(&self, url: &str) -> Remote<'_> {
        self.spread(vec![url.to_owned(); self.members.len()])
    }

    /// Like [`Self::remote`], with one URL for each writer.
    pub(crate) fn spread(&self, urls: Vec<String>) -> Remote<'_> {
        Remote { writers: &self.members, urls, pushed: vec![0; self.members.len()] }
    }
}

/// The progress of a group of writers on one server.
pub(crate) struct Remote<'a> {
    writers: &'a [Writer],
    /// The URL to which each writer pushes.
    urls: Vec<String>,
    /// Number of commits that each writer has pushed.
    pushed: Vec<usize>,
}

impl Remote<'_> {
    /// Runs all writers concurrently for `count` pushes in total, and returns the duration. Fails
    /// if any push fails.
    pub(crate) async fn time_pushes(&mut self, count: u32) -> anyhow::Result<Duration> {
        let started = Instant::now();
        let claimed = AtomicU32::new(0);
        self.push_while(Duration::ZERO, || claimed.fetch_add(1, Ordering::Relaxed) < count).await?;
        Ok(started.elapsed())
    }

    /// Runs all writers concurrently, each at most once in `interval`, and returns the latency of
    /// each push. `goes_on` is asked before each one. Fails if any push fails.
    pub(crate) async fn push_while(
        &mut self,
        interval: Duration,
        goes_on: impl Fn() -> bool,
    ) -> anyhow::Result<Vec<Duration>> {
        let goes_on = &goes_on;
        let clients = self.writers.iter().zip(&self.urls).zip(&mut self.pushed);
        let runs = clients.map(|((writer, url), pushed)| async move {
            let mut times = Vec::new();
            while let Some(id) = writer.commits.get(*pushed)
                && goes_on()
            {
                let started = Instant::now();
                let refspec = format!("{id}:{}", writer.branch);
                run(git(&writer.repository), &["push", "-q", url, &refspec]).await?;
                *pushed += 1;
                times.push(started.elapsed());
                if let Some(rest) = interval.checked_sub(started.elapsed()) {
                    tokio::time::sleep(rest).await;
                }
            }
            anyhow::Ok(times)
        });
        let times = try_join_all(runs).await?;
        ensure!(!goes_on(), "the writers ran out of commits");
        Ok(times.concat())
    }

    /// Fetches the first writer's repository into the bare repository `copy`, or clones it if
    /// `copy` does not exist. Returns the duration. Fails unless the last push has arrived.
    pub(crate) async fn time_read(&self, copy: &Path) -> anyhow::Result<Duration> {
        let started = Instant::now();
        if copy.exists() {
            run(git(copy), &["fetch", "-q", "origin", "+refs/heads/*:refs/heads/*"]).await?;
        } else {
            let clone =
                ["clone", "-q", "--bare", "--template=", &self.urls[0], &copy.to_string_lossy()];
            run(git(&std::env::temp_dir()), &clone).await?;
        }
        let elapsed = started.elapsed();
        self.verify_writer(0, &copy.to_string_lossy()).await?;
        Ok(elapsed)
    }

    /// Fails unless every branch is at its last pushed commit and the pull refs are hidden.
    pub(crate) async fn verify(&self) -> anyhow::Result<()> {
        for (index, url) in self.urls.iter().enumerate() {
            self.verify_writer(index, url).await?;
        }
        Ok(())
    }

    async fn verify_writer(&self, index: usize, url: &str) -> anyhow::Result<()> {
        let Writer { branch, commits, .. } = &self.writers[index];
        let refs = run(git(&std::env::temp_dir()), &["ls-remote", url]).await?;
        ensure!(!refs.contains("refs/pull/"), "{url} advertises hidden refs");
        let expected = commits[..self.pushed[index]].last().map(String::as_str);
        let mut entries = refs.lines().filter_map(|line| line.split_once('\t'));
        let found = entries.find(|(_, name)| *name == branch.as_str()).map(|(id, _)| id);
        ensure!(found == expected, "{branch} of {url} is at {found:?} instead of {expected:?}");
        Ok(())
    }
}
