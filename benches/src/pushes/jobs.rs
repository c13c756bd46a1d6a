//! Measures the CPU time of many features with a given repository, each beside stock git doing the
//! same job.

mod copies;
mod lfs;

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::ensure;
use futures::TryStreamExt as _;
use reqwest::Url;
use serde::Serialize;
use tempfile::TempDir;
use wait4::Wait4 as _;

use super::reads::wait_for_indexes;
use super::stock::StockServer;
use super::writers::{commit, fast_import, git};
use super::{FILESERVERS, SETTLE_TIME};
use crate::herd::fleet::{LocalFleet, stdout_of};
use crate::ms;

/// The content API needs an owner in the name.
const NAME: &str = "team/site";
/// Samples of a job that takes milliseconds.
const SMALL_SAMPLES: u32 = 40;
const PUSH_SAMPLES: u32 = 5;
const PUSHED_FILES: u32 = 2_000;
const PUSHED_REFS: u32 = 1_000;
const JSON: &str = "application/json";

/// The mean costs of one job.
#[derive(Debug, Serialize)]
pub struct JobCost {
    pub name: String,
    /// What stock git does instead.
    pub baseline: String,
    pub ms: f64,
    /// Of the whole fleet, including what it would have used if idle.
    pub cpu_ms: f64,
    pub stock_ms: f64,
    pub stock_cpu_ms: f64,
}

impl JobCost {
    /// Higher is better.
    pub fn efficiency(&self) -> f64 {
        self.stock_cpu_ms / self.cpu_ms
    }
}

#[derive(Debug, Clone, Copy)]
struct Cost {
    time: Duration,
    cpu: Duration,
}

impl Cost {
    fn mean(samples: &[Self]) -> Self {
        let count = u32::try_from(samples.len()).unwrap_or(u32::MAX);
        Self {
            time: samples.iter().map(|cost| cost.time).sum::<Duration>() / count,
            cpu: samples.iter().map(|cost| cost.cpu).sum::<Duration>() / count,
        }
    }
}

struct Jobs {
    program: PathBuf,
    fleet: LocalFleet,
    stock: StockServer,
    /// A copy of the repository with a bitmap and a commit-graph.
    source: PathBuf,
    /// Its address on the stock server.
    source_url: String,
    costs: Vec<JobCost>,
}

/// Returns the costs with the `trued` binary at `program`, the least efficient first.
pub async fn measure(program: &Path, repository: &Path) -> anyhow::Result<Vec<JobCost>> {
    let stock = StockServer::start().await?;
    let (source, source_url) = stock.copy("source", repository)?;
    // The cache would answer all samples but the first.
    let settings = [("TRUED_FETCH_CACHE__MAX_SIZE", "0")];
    let fleet = LocalFleet::start_empty(program, FILESERVERS, &settings).await?;
    let program = program.to_owned();
    let mut jobs = Jobs { program, fleet, stock, source, source_url, costs: Vec::new() };
    jobs.writes().await?;
    jobs.content().await?;
    jobs.forks_and_scrubs().await?;
    jobs.lfs().await?;
    jobs.mirror().await?;
    jobs.heal(copies::Packs::OnDisk).await?;
    jobs.heal(copies::Packs::InMemory).await?;
    jobs.backup_and_restore().await?;
    jobs.costs.sort_by(|one, other| one.efficiency().total_cmp(&other.efficiency()));
    Ok(jobs.costs)
}

impl Jobs {
    /// Leaves an idle import of the source.
    async fn writes(&mut self) -> anyhow::Result<()> {
        self.fleet.cli(["repo", "create", "pushed"])?;
        let url = self.fleet.repository_field("pushed", "/clone_url")?;
        let stock_url = self.stock.create_checked("pushed")?;
        let everything = ["refs/heads/*:refs/heads/*", "refs/tags/*:refs/tags/*"];
        let (first, stock_first) = self.push([&url, &stock_url], &everything).await?;
        self.record("first push", "git receive-pack", first, stock_first);

        let mut costs = Vec::new();
        for sample in 0..PUSH_SAMPLES {
            let branch = format!("many-files-{sample}");
            fast_import(&self.source, many_files(&branch)?)?;
            costs.push(self.push([&url, &stock_url], &[&branch]).await?);
            stdout_of(git(&self.source).args(["branch", "-qD", &branch]))?;
        }
        let (many, stock_many): (Vec<_>, Vec<_>) = costs.into_iter().unzip();
        let stock_many = Cost::mean(&stock_many);
        self.record("push of 2,000 files", "git receive-pack", Cost::mean(&many), stock_many);

        let tags: Vec<_> =
            (0..PUSHED_REFS).map(|tag| format!("HEAD:refs/tags/many/{tag}")).collect();
        let tags: Vec<_> = tags.iter().map(String::as_str).collect();
        let (many, stock_many) = self.push([&url, &stock_url], &tags).await?;
        self.record("push of 1,000 refs", "git receive-pack", many, stock_many);

        let import =
            self.cli(&["repo", "import", "--name", NAME, &self.source.to_string_lossy()]).await?;
        self.record("import", "git receive-pack", import, stock_first);
        wait_for_indexes(&self.fleet).await
    }

    async fn content(&mut self) -> anyhow::Result<()> {
        let revisions = ["rev-list", "--first-parent", "--max-count=11", "HEAD"];
        let history = stdout_of(git(&self.source).args(revisions))?;
        let head = history.lines().next().unwrap_or_default();
        let base = history.lines().last().unwrap_or_default();
        let diff = "application/vnd.github.diff";
        let archive = |format| format!("{format}/{head}?download=1");
        let routes = [
            ("API branches", "branches".to_owned(), JSON, "for-each-ref --count=30 refs/heads"),
            ("API directory", "contents".to_owned(), JSON, "ls-tree -l HEAD"),
            ("API tree", format!("git/trees/{head}?recursive=1"), JSON, "ls-tree -l -r -t HEAD"),
            ("API log", "commits".to_owned(), JSON, "log -30"),
            ("API commit object", format!("git/commits/{head}"), JSON, "log -1"),
            ("API commit", format!("commits/{head}"), JSON, "show --first-parent --numstat -p"),
            ("API diff", format!("commits/{head}"), diff, "diff HEAD~ HEAD"),
            (
                "API comparison",
                format!("compare/{base}...{head}"),
                JSON,
                "diff --numstat -p BASE...HEAD",
            ),
            ("API tarball", archive("tarball"), JSON, "archive --format=tar.gz HEAD"),
            ("API zipball", archive("zipball"), JSON, "archive --format=zip HEAD"),
        ];

        let clone_url = Url::parse(&self.fleet.repository_field(NAME, "/clone_url")?)?;
        let http = trued_runtime::http::plain_client_builder()?.build()?;
        for (name, route, media_type, command) in routes {
            let url = clone_url.join(&format!("/api/v3/repos/{NAME}/{route}"))?;
            let get = async || {
                let response = http.get(url.clone()).header("accept", media_type).send().await?;
                let body = response.error_for_status()?.bytes_stream();
                Ok(body.try_for_each(async |_| Ok(())).await?)
            };
            let samples = if command.starts_with("archive") { 3 } else { SMALL_SAMPLES };
            let cost = self.on_fleet(samples, get).await?;
            let stock = self.local(samples, &command.replace("BASE", base))?;
            self.record(name, &format!("git {command}"), cost, stock);
        }
        Ok(())
    }

    async fn forks_and_scrubs(&mut self) -> anyhow::Result<()> {
        let scratch = TempDir::new()?;
        let packs = std::fs::read_dir(self.source.join("objects/pack"))?.flatten();
        let bitmap = packs
            .map(|file| file.file_name())
            .find(|name| name.as_encoded_bytes().ends_with(b".bitmap"));
        let pack =
            Path::new("objects/pack").join(bitmap.unwrap_or_default()).with_extension("pack");
        let first = self.cli(&["repo", "fork", NAME, "first"]).await?;
        let stock = self.local(1, &format!("index-pack --verify {}", pack.display()))?;
        self.record("first fork", "git index-pack", first, stock);

        let later = self.cli(&["repo", "fork", NAME, "later"]).await?;
        let stock = self.local(1, &format!("clone -q --bare . {}", scratch.path().display()))?;
        self.record("later fork", "git clone --bare", later, stock);

        let scrub = self.cli(&["repo", "scrub", NAME, "--wait"]).await?;
        let stock = self.local(1, "fsck --no-dangling")?;
        self.record("scrub of three replicas", "git fsck", scrub, stock);
        Ok(())
    }

    /// Pushes to an idle fleet, and then to the stock server.
    async fn push(&self, urls: [&str; 2], refspecs: &[&str]) -> anyhow::Result<(Cost, Cost)> {
        let push = |url| stdout_of(git(&self.source).args(["push", "-q", url]).args(refspecs));
        self.fleet.wait_until_idle().await?;
        let cost = self.on_fleet(1, async || push(urls[0]).map(drop)).await?;
        wait_for_indexes(&self.fleet).await?;
        let stock = mean(1, || self.stock.cpu_time(), async || push(urls[1]).map(drop)).await?;
        Ok((cost, stock))
    }

    async fn cli(&self, arguments: &[&str]) -> anyhow::Result<Cost> {
        self.fleet.wait_until_idle().await?;
        self.on_fleet(1, async || self.fleet.cli(arguments).map(drop)).await
    }

    async fn on_fleet(
        &self,
        samples: u32,
        job: impl AsyncFn() -> anyhow::Result<()>,
    ) -> anyhow::Result<Cost> {
        mean(samples, || self.fleet.cpu_time(), job).await
    }

    /// Runs git in the source. Spaces separate the `arguments`.
    fn local(&self, samples: u32, arguments: &str) -> anyhow::Result<Cost> {
        let run = |_| run_timed(git(&self.source).args(arguments.split(' ')));
        Ok(Cost::mean(&(0..samples).map(run).collect::<Result<Vec<_>, _>>()?))
    }

    fn record(&mut self, name: &str, baseline: &str, cost: Cost, stock: Cost) {
        eprintln!("{name}: {cost:?}, stock git: {stock:?}");
        self.costs.push(JobCost {
            name: name.to_owned(),
            baseline: baseline.to_owned(),
            ms: ms(cost.time),
            cpu_ms: ms(cost.cpu),
            stock_ms: ms(stock.time),
            stock_cpu_ms: ms(stock.cpu),
        });
    }
}

/// Returns the input of `git fast-import` for a new `branch` whose files no other branch has.
fn many_files(branch: &str) -> anyhow::Result<String> {
    let mut commands = commit(branch, 0, "");
    for number in 0..PUSHED_FILES {
        let text = format!("{branch} file {number}\n").repeat(200);
        let path = format!("{}/{number}", number % 50);
        writeln!(commands, "M 100644 inline {path}\ndata {}\n{text}", text.len())?;
    }
    Ok(commands)
}

fn run_timed(command: &mut Command) -> anyhow::Result<Cost> {
    let started = Instant::now();
    let exit = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?.wait4()?;
    // Old histories have objects of which `fsck` complains.
    let is_fsck = command.get_args().any(|argument| argument == "fsck");
    ensure!(exit.status.success() || is_fsck, "{command:?} failed");
    Ok(Cost { time: started.elapsed(), cpu: exit.rusage.utime + exit.rusage.stime })
}

async fn mean(
    samples: u32,
    cpu_time: impl Fn() -> Duration,
    job: impl AsyncFn() -> anyhow::Result<()>,
) -> anyhow::Result<Cost> {
    let before = cpu_time();
    let started = Instant::now();
    for _ in 0..samples {
        job().await?;
    }
    let time = started.elapsed() / samples;
    tokio::time::sleep(SETTLE_TIME).await;
    Ok(Cost { time, cpu: cpu_time().saturating_sub(before) / samples })
}
