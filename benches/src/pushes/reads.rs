//! Measures each kind of clone and fetch of a given repository, beside one stock Git server.
//!
//! Each read follows a push that edits a file, so that no cached response helps.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures::FutureExt as _;
use tempfile::TempDir;
use trued_db::Database;

use super::stock::StockServer;
use super::writers::{fast_import, git, run};
use super::{Figure, SETTLE_TIME, Servers, per_request, turns};
use crate::herd::fleet::{LocalFleet, NAME, stdout_of};
use crate::herd::percentile;
use crate::meter::ratio;

/// How many more samples a kind of read gets if it takes only milliseconds.
const SMALL_READ_FACTOR: u32 = 10;
/// How long the CPU time of the idle fleet is measured: two heartbeats.
const IDLE_TIME: Duration = Duration::from_secs(4);
const INDEX_TIMEOUT: Duration = Duration::from_mins(30);
/// Limits the files that are edited, so that a commit is a small one.
const MAX_FILE_SIZE: u64 = 64 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Read {
    /// A clone of all branches and tags.
    Clone,
    /// A clone of the default branch.
    Branch,
    /// A clone with `--filter=blob:none`.
    Blobless,
    /// The first clone of the repository with `--depth=1`, including the checkout.
    FirstDepth1,
    /// Later ones.
    Depth1,
    /// A fetch of one commit.
    Fetch,
    /// A blobless clone's fetch of one file.
    Blob,
}

impl Read {
    const fn name(self) -> &'static str {
        match self {
            Self::Clone => "clone",
            Self::Branch => "clone of one branch",
            Self::Blobless => "blobless clone",
            Self::FirstDepth1 => "first depth 1",
            Self::Depth1 => "depth 1",
            Self::Fetch => "fetch",
            Self::Blob => "lazy blob",
        }
    }

    /// Returns the options of the clone that it is, or that it needs first.
    const fn clone_options(self) -> &'static [&'static str] {
        match self {
            Self::Clone | Self::Fetch => &["--bare"],
            Self::Branch => &["--bare", "--single-branch"],
            Self::Blobless | Self::Blob => &["--bare", "--filter=blob:none"],
            Self::FirstDepth1 | Self::Depth1 => &["--depth=1"],
        }
    }
}

/// Measures the `reads` with the `trued` binary at `program`, on the empty database `db`.
pub async fn measure(
    reads: &[Read],
    program: &Path,
    db: &Database,
    repository: &Path,
    samples: u32,
) -> anyhow::Result<Vec<Figure>> {
    let stock = StockServer::start().await?;
    let (source, url) = stock.copy(NAME, repository)?;
    let servers = Servers::start_beside(stock, &source, url, program, db).await?;
    wait_for_indexes(&servers.fleet).await?;
    let mut editor = Editor::clone(&source)?;
    let mut figures = Vec::new();
    for read in reads {
        eprintln!("measuring {}", read.name());
        figures.extend(measure_read(*read, &servers, &mut editor, samples).await?);
    }
    Ok(figures)
}

/// Waits until a goal has given large replicas a commit-graph, which is no cost of a read.
pub(super) async fn wait_for_indexes(fleet: &LocalFleet) -> anyhow::Result<()> {
    let query = "SELECT 'pending' FROM replica_details WHERE bytes > 64 << 20 AND NOT indexed";
    let started = Instant::now();
    while fleet.cli(["sql", query, "-o", "json"])?.contains("\"pending\"") {
        ensure!(started.elapsed() < INDEX_TIMEOUT, "the replicas got no commit-graph");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    fleet.wait_until_idle().await
}

async fn measure_read(
    read: Read,
    servers: &Servers,
    editor: &mut Editor,
    samples: u32,
) -> anyhow::Result<[Figure; 4]> {
    let directory = TempDir::new()?;
    let copies = ["trued", "stock"].map(|name| directory.path().join(name));
    let received = directory.path().join("received.pack");
    let client = |at: &Path| {
        let mut command = git(at);
        command.env("GIT_TRACE_PACKFILE", &received);
        command
    };
    let clone = async |side: usize| {
        let _ = std::fs::remove_dir_all(&copies[side]);
        std::fs::create_dir(&copies[side])?;
        let arguments = [&["clone", "-q"], read.clone_options(), &[&servers.urls[side], "."]];
        run(client(&copies[side]), &arguments.concat()).await
    };
    let samples = match read {
        Read::FirstDepth1 => 1,
        Read::Fetch | Read::Blob => samples * SMALL_READ_FACTOR,
        _ => samples,
    };
    if matches!(read, Read::Depth1 | Read::Fetch | Read::Blob) {
        clone(0).await?;
        clone(1).await?;
    }

    // Heartbeats and evaluations go on while a client indexes its pack.
    let mut idle = [Duration::ZERO; 2];
    servers.metered(0, &mut idle, tokio::time::sleep(IDLE_TIME).map(Ok)).await?;

    let mut latencies = [Vec::new(), Vec::new()];
    let mut cpu = [Duration::ZERO; 2];
    let mut bytes = [0; 2];
    let mut old_blob = String::new();
    for (turn, side) in turns(samples).enumerate() {
        if turn % 2 == 0 {
            old_blob = editor.commit()?;
        }
        run(git(&editor.repository), &["push", "-q", &servers.urls[side], &editor.branch]).await?;
        tokio::time::sleep(SETTLE_TIME).await;
        std::fs::write(&received, "")?;
        let timed = async {
            let started = Instant::now();
            let refspec = "+refs/heads/*:refs/heads/*";
            match read {
                Read::Fetch => {
                    run(client(&copies[side]), &["fetch", "-q", "origin", refspec]).await?
                }
                Read::Blob => run(client(&copies[side]), &["cat-file", "-s", &old_blob]).await?,
                _ => clone(side).await?,
            };
            Ok(started.elapsed())
        };
        latencies[side].push(servers.metered(side, &mut cpu, timed).await?);
        bytes[side] += i64::try_from(received.metadata()?.len())?;
    }
    ensure!(bytes[0] > 0, "{} received nothing", read.name());

    let metered_time = latencies[0].iter().sum::<Duration>() + SETTLE_TIME * samples;
    let idle = idle[0].mul_f64(metered_time.div_duration_f64(IDLE_TIME + SETTLE_TIME));
    let figure = |what: &str, values| Figure::new(&format!("{}: {what}", read.name()), values);
    Ok([
        figure("median ms", latencies.map(|times| percentile(&times, 50))),
        figure("server CPU, ms", per_request(cpu, samples)),
        figure(
            "the same above idle, ms",
            per_request([cpu[0].saturating_sub(idle), cpu[1]], samples),
        ),
        figure("pack, KiB", bytes.map(|bytes| ratio(bytes, i64::from(samples) << 10))),
    ])
}

/// A client that appends a line to one file of the default branch after another.
struct Editor {
    repository: PathBuf,
    branch: String,
    paths: Vec<String>,
    edits: usize,
    _directory: TempDir,
}

impl Editor {
    fn clone(source: &Path) -> anyhow::Result<Self> {
        let directory = TempDir::new()?;
        let repository = directory.path().to_owned();
        stdout_of(git(&repository).args(["clone", "-q", "--bare"]).arg(source).arg("."))?;
        let branch = stdout_of(git(&repository).args(["symbolic-ref", "HEAD"]))?;
        let format = "--format=%(objectname) %(objectmode) %(objectsize) %(path)";
        let listing = stdout_of(git(&repository).args(["ls-tree", "-r", format, "HEAD"]))?;
        // The order of IDs spreads the edits over the tree.
        let mut entries: Vec<_> = listing.lines().collect();
        entries.sort_unstable();
        let editable = |entry: &str| {
            let (size, path) = entry.split_once(" 100644 ")?.1.split_once(' ')?;
            let is_plain = size.parse::<u64>().ok()? <= MAX_FILE_SIZE && !path.starts_with('"');
            is_plain.then(|| path.to_owned())
        };
        let paths = entries.into_iter().filter_map(editable).collect();
        Ok(Self { repository, branch, paths, edits: 0, _directory: directory })
    }

    /// Adds a commit, and returns the ID of the blob that it replaces.
    fn commit(&mut self) -> anyhow::Result<String> {
        let Self { repository, branch, .. } = &*self;
        let path = self.paths.iter().cycle().nth(self.edits).context("there is no small file")?;
        let old = stdout_of(git(repository).args(["rev-parse", &format!("HEAD:{path}")]))?;
        let mut content = git(repository).args(["cat-file", "blob", &old]).output()?.stdout;
        writeln!(content, "edit {}", self.edits)?;
        let time = trued_runtime::clock::now().as_millis() / 1000;
        let header = format!(
            "commit {branch}\ncommitter bench <bench@example.org> {time} +0000\ndata 0\n\
             from {branch}^0\nM 100644 inline {path}\ndata {}\n",
            content.len()
        );
        fast_import(repository, [header.as_bytes(), &content].concat())?;
        self.edits += 1;
        Ok(old)
    }
}
