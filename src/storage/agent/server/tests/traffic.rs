//! The fetch cache and admission control with real git processes.

use super::*;
use futures::future::{join_all, select_all};
use rustix::fs::{CWD, Mode, mkfifoat};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::path::PathBuf;
use std::time::Instant;
use trued_model::ByteSize;
use trued_model::Millis;
use trued_model::traffic::{AdmissionMode, CacheResult, OperationOutcome, OperationRecord};
use trued_model::wire::read::HIDE_REFS_HEADER;
use trued_testkit::{secs, wait_for, wait_until_async};

/// Size of a pack that exceeds all buffers between git and a reader.
const LARGE: usize = 16 << 20;
/// A cache size that such a pack exceeds after its first blocks are on disk.
const TINY_CACHE: ByteSize = ByteSize::kib(400);
/// One more than the requests that can run with one CPU. The exact limit depends on machine load.
const CROWD: usize = 5;
const WAITING: &str = "trued: waiting for capacity";

/// An agent with one repository.
struct Fixture {
    root: tempfile::TempDir,
    agent: TestAgent,
    repository: PathBuf,
    tip: String,
}

/// Blocks `pack-objects` and `archive` until dropped. Both read `info/attributes`, which is a FIFO
/// meanwhile.
struct Stall {
    path: PathBuf,
    _writer: File,
}

impl Drop for Stall {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Runs git without compression, which would only slow down the fixture's random data.
fn git_uncompressed(directory: &Path, arguments: &[&str]) -> String {
    trued_testkit::git::git(directory, &[&["-c", "core.compression=0"], arguments].concat())
}

fn read_grant() -> Grant {
    grant(Role::Router, Action::Read, Some(ID), "alpha")
}

/// Makes every request run git, on one CPU.
fn uncached_on_one_cpu(options: &mut AgentOptions) {
    options.fetch_cache.max_size = ByteSize::ZERO;
    options.admission.cpus = 1;
}

impl Fixture {
    /// Starts an agent whose repository has a file of `size` incompressible bytes.
    async fn start(size: usize, configure: impl FnOnce(&mut AgentOptions)) -> Self {
        let root = tempfile::tempdir().unwrap();
        start(options(root.path())).await.stop().await;
        let repository = RootLayout::new(root.path()).repository(ID);
        create_repository(&repository);
        let work = tempfile::tempdir().unwrap();
        let mut noise = vec![0; size];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        std::fs::write(work.path().join("noise"), noise).unwrap();
        let git_dir = format!("--git-dir={}", repository.display());
        git_uncompressed(work.path(), &[&git_dir, "--work-tree=.", "add", "noise"]);
        git_uncompressed(work.path(), &[&git_dir, "--work-tree=.", "commit", "-m", "noise"]);
        // With a bitmap, `pack-objects` would not read the attributes.
        git_uncompressed(&repository, &["repack", "-a", "-d", "--no-write-bitmap-index"]);
        let tip = git_uncompressed(&repository, &["rev-parse", "main"]);
        let mut options = options(root.path());
        // A second scan would detect the changes of the test and empty the cache.
        options.settings.scan_interval = Duration::from_hours(1);
        configure(&mut options);
        let agent = start(options).await;
        wait_until_async("the inventory is complete", secs(20), async || {
            agent.status().await.inventory_complete
        })
        .await;
        Self { root, agent, repository, tip }
    }

    fn stall(&self) -> Stall {
        let path = self.repository.join("info/attributes");
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        mkfifoat(CWD, &path, Mode::RWXU).unwrap();
        Stall { _writer: File::options().read(true).write(true).open(&path).unwrap(), path }
    }

    fn fetch_request(&self, grant: &Grant) -> RequestBuilder {
        let want = format!("0032want {}\n", self.tip);
        self.agent
            .call(Method::POST, &format!("/v1/repositories/{ID}/git/git-upload-pack"), grant)
            .header("content-type", "application/x-git-upload-pack-request")
            .header("git-protocol", "version=2")
            .body(format!("0012command=fetch\n0001{want}000ddeepen 1\n0009done\n0000"))
    }

    /// Starts a depth-1 fetch without `ofs-delta`, which the packer needs. On return, the request
    /// has started git or joined another request.
    async fn fetch(&self) -> reqwest::Response {
        self.fetch_request(&read_grant()).send().await.unwrap().error_for_status().unwrap()
    }

    async fn fetch_many(&self, count: usize) -> Vec<reqwest::Response> {
        join_all((0..count).map(|_| self.fetch())).await
    }

    /// Reads the responses concurrently and verifies the pack in each.
    async fn assert_complete(&self, responses: impl IntoIterator<Item = reqwest::Response>) {
        for body in join_all(responses.into_iter().map(reqwest::Response::bytes)).await {
            let body = body.unwrap();
            let mut pack = Vec::new();
            assert!(body.ends_with(b"0000"), "the response has no final flush");
            let mut rest = &body[..];
            while !rest.is_empty() {
                let length = usize::from_str_radix(str::from_utf8(&rest[..4]).unwrap(), 16);
                let (packet, after) = rest.split_at(length.unwrap().max(4));
                pack.extend_from_slice(packet[4..].strip_prefix(b"\x01").unwrap_or_default());
                rest = after;
            }
            let directory = tempfile::tempdir().unwrap();
            std::fs::write(directory.path().join("fetched.pack"), pack).unwrap();
            git_uncompressed(directory.path(), &["index-pack", "fetched.pack"]);
            let index = std::fs::read(directory.path().join("fetched.idx")).unwrap();
            let tip = u64::from_str_radix(&self.tip[..16], 16).unwrap().to_be_bytes();
            assert!(index.windows(8).any(|bytes| bytes == tip), "the pack lacks the commit");
        }
    }

    /// Returns the processes that run in the repository and have `argument`, or all for `None`.
    fn processes(&self, argument: Option<&str>) -> Vec<Pid> {
        let repository = self.repository.canonicalize().unwrap();
        let matching = |entry: std::fs::DirEntry| {
            let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
            let directory = std::fs::read_link(entry.path().join("cwd")).ok()?;
            let command = std::fs::read_to_string(entry.path().join("cmdline")).ok()?;
            let has = |wanted| command.split('\0').any(|word| word == wanted);
            (directory == repository && argument.is_none_or(has)).then_some(pid)
        };
        std::fs::read_dir("/proc").unwrap().flatten().filter_map(matching).collect()
    }

    /// Waits until exactly `count` processes build packs. The shell of the gate does not count.
    async fn pack_builders(&self, count: usize) -> Vec<Pid> {
        wait_for("the packs are being built", secs(20), async || {
            let mut builders = self.processes(Some("pack-objects"));
            let shells = self.processes(Some("-c"));
            builders.retain(|pid| !shells.contains(pid));
            (builders.len() == count).then_some(builders)
        })
        .await
    }

    /// Waits until the operation log has `count` records, and returns them.
    async fn log(&self, count: usize) -> Vec<OperationRecord> {
        wait_for("the operations are logged", secs(20), async || {
            let text = std::fs::read_to_string(self.root.path().join("log/operations.jsonl"));
            let records: Vec<OperationRecord> =
                text.ok()?.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
            (records.len() >= count).then_some(records)
        })
        .await
    }

    /// Starts [`CROWD`] git clients that each run `command`.
    fn crowd(&self, command: &str) -> Vec<GitClient> {
        let arguments: Vec<_> = command.split(' ').collect();
        let client = |_| {
            let directory = tempfile::tempdir().unwrap();
            let (mut command, pem) =
                git_command("router", &self.agent, &read_grant(), &arguments, &[]);
            command.current_dir(&directory).env("GIT_TRACE_PACKET", "1");
            command.stderr(File::create(directory.path().join("stderr")).unwrap());
            let child = tokio::process::Command::from(command).kill_on_drop(true).spawn().unwrap();
            GitClient { child, directory, _pem: pem }
        };
        (0..CROWD).map(client).collect()
    }
}

/// A running git client.
struct GitClient {
    child: tokio::process::Child,
    directory: tempfile::TempDir,
    _pem: tempfile::NamedTempFile,
}

impl GitClient {
    /// Returns the messages and the packet trace so far.
    fn stderr(&self) -> String {
        let bytes = std::fs::read(self.directory.path().join("stderr")).unwrap();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Returns whether git showed `message` to its user, and not only in the trace.
    fn printed(&self, message: &str) -> bool {
        self.stderr().lines().any(|line| line.contains(message) && !line.contains("packet:"))
    }

    fn received_keepalive(&self) -> bool {
        self.stderr().lines().any(|line| line.ends_with("< \\1"))
    }
}

/// Returns a command for each kind of request that can be queued, and that git answers.
fn client_commands() -> Vec<&'static str> {
    let version = git_uncompressed(Path::new("/"), &["version"]);
    let numbers = version.trim_start_matches("git version ").split('.').take(2);
    let numbers: Vec<u32> = numbers.map(|number| number.parse().unwrap()).collect();
    let mut commands = vec![
        "-c protocol.version=0 clone --quiet --bare --shallow-since=1980-01-01 URL clone",
        "-c protocol.version=2 clone --quiet --bare --shallow-since=1980-01-01 URL clone",
    ];
    // Older clients cannot request archives over HTTP.
    if (numbers[0], numbers[1]) >= (2, 44) {
        commands.push("archive --remote=URL --output=main.tar main");
    }
    commands
}

#[tokio::test]
async fn grants_and_hidden_refs_apply_to_a_warm_cache() {
    let fixture = Fixture::start(1, |_| {}).await;
    for _ in 0..2 {
        fixture.assert_complete([fixture.fetch().await]).await;
    }
    assert!(fixture.log(2).await.iter().any(|record| record.cache != CacheResult::Miss));
    for rejected in [
        Grant { repository: Some(RepositoryId(8)), ..read_grant() },
        Grant { expires_at: Timestamp::from_millis(1), ..read_grant() },
        Grant { action: Action::Observe, ..read_grant() },
    ] {
        assert_eq!(fixture.fetch_request(&rejected).send().await.unwrap().status(), 403);
    }
    let hide = format!("http.extraHeader={HIDE_REFS_HEADER}: refs/heads/loose");
    for version in ["protocol.version=0", "protocol.version=2"] {
        for hidden in [false, true, false, true] {
            let settings = if hidden { vec![version, &hide] } else { vec![version] };
            let output = git(&fixture.agent, &read_grant(), &["ls-remote", "URL"], &settings).await;
            let refs = String::from_utf8(output.stdout).unwrap();
            assert!(refs.contains("refs/heads/main"), "{version}: {refs}");
            assert_eq!(refs.contains("refs/heads/loose"), !hidden, "{version}: {refs}");
        }
    }
    fixture.agent.stop().await;
}

#[tokio::test]
async fn a_file_is_cached_under_its_commit_unless_that_is_abbreviated() {
    let fixture = Fixture::start(1, |_| {}).await;
    let refs = queries::ref_state(&fixture.repository);
    let abbreviation = &fixture.tip[..10];
    for name in ["main", "HEAD", "refs/heads/main", abbreviation, abbreviation] {
        queries::ask(&fixture.agent, &queries::file_at(name), refs).await.unwrap();
    }
    let log = fixture.log(5).await;
    let count = |result| log.iter().filter(|record| record.cache == result).count();
    assert_eq!(count(CacheResult::Miss), 1, "{log:#?}");
    assert_eq!(count(CacheResult::Bypass), 2, "{log:#?}");
    assert!(log.iter().all(|record| record.operation.as_str() == "content"), "{log:#?}");
    fixture.agent.stop().await;
}

#[tokio::test]
async fn full_cache_still_serves_every_reader() {
    let fixture =
        Fixture::start(4 << 20, |options| options.fetch_cache.max_size = TINY_CACHE).await;
    let stall = fixture.stall();
    let responses = fixture.fetch_many(3).await;
    fixture.pack_builders(1).await;
    drop(stall);
    fixture.assert_complete(responses).await;
    fixture.assert_complete([fixture.fetch().await]).await;
    let log = fixture.log(4).await;
    let count = |result| log.iter().filter(|record| record.cache == result).count();
    assert_eq!(count(CacheResult::Miss), 2, "{log:#?}");
    assert_eq!(count(CacheResult::Shared), 2, "{log:#?}");
    fixture.agent.stop().await;
}

#[tokio::test]
async fn killed_producer_fails_its_readers_and_is_not_cached() {
    let fixture = Fixture::start(1, |_| {}).await;
    let stall = fixture.stall();
    let responses = fixture.fetch_many(3).await;
    kill_process(fixture.pack_builders(1).await[0], Signal::KILL).unwrap();
    drop(stall);
    for response in responses {
        assert!(response.bytes().await.is_err());
    }
    fixture.assert_complete([fixture.fetch().await]).await;
    fixture.agent.stop().await;
}

#[tokio::test]
async fn producer_killed_mid_pack_ends_no_response_cleanly() {
    // Without room in the cache, git cannot finish ahead of its readers.
    let fixture = Fixture::start(LARGE, |options| options.fetch_cache.max_size = TINY_CACHE).await;
    let stall = fixture.stall();
    let mut responses = fixture.fetch_many(2).await;
    let builder = fixture.pack_builders(1).await[0];
    drop(stall);
    for response in &mut responses {
        let mut received = 0;
        while received < 100_000 {
            received += response.chunk().await.unwrap().unwrap().len();
        }
    }
    kill_process(builder, Signal::KILL).unwrap();
    let bodies = join_all(responses.into_iter().map(reqwest::Response::bytes)).await;
    assert!(bodies.iter().all(Result::is_err));
    fixture.agent.stop().await;
}

#[tokio::test]
async fn departing_and_stalled_readers_fail_no_other_fetch() {
    let fixture = Fixture::start(LARGE, |_| {}).await;
    let stall = fixture.stall();
    let first = fixture.fetch().await;
    let paused = fixture.fetch().await;
    let last = fixture.fetch().await;
    drop(first);
    fixture.pack_builders(1).await;
    drop(stall);
    fixture.assert_complete([last]).await;
    assert_eq!(fixture.processes(None), [], "git must not wait for the stalled reader");
    fixture.assert_complete([paused]).await;
    let log = fixture.log(3).await;
    let count = |result| log.iter().filter(|entry| (entry.cache, entry.outcome) == result).count();
    assert_eq!(count((CacheResult::Miss, OperationOutcome::Abandoned)), 1, "{log:#?}");
    assert_eq!(count((CacheResult::Shared, OperationOutcome::Ok)), 2, "{log:#?}");
    fixture.agent.stop().await;
}

#[tokio::test]
async fn waiting_clients_get_a_message_and_keepalives_and_then_succeed() {
    let fixture = Fixture::start(1, uncached_on_one_cpu).await;
    let stall = fixture.stall();
    let crowds: Vec<_> = client_commands().iter().map(|command| fixture.crowd(command)).collect();
    join_all(crowds.iter().map(async |crowd| {
        let any = |check: fn(&GitClient) -> bool| crowd.iter().any(check).then_some(());
        wait_for("a client is told to wait", secs(20), async || {
            any(|client| client.printed(WAITING))
        })
        .await;
        let since = Instant::now();
        wait_for("a waiting client receives a keepalive", secs(20), async || {
            any(|client| client.printed(WAITING) && client.received_keepalive())
        })
        .await;
        assert!(since.elapsed() < Duration::from_secs(5), "{:?}", since.elapsed());
    }))
    .await;
    drop(stall);
    for mut client in crowds.into_iter().flatten() {
        assert!(client.child.wait().await.unwrap().success(), "{}", client.stderr());
    }
    fixture.agent.stop().await;
}

#[tokio::test]
async fn shed_clients_see_the_reason() {
    let fixture = Fixture::start(1, |options| {
        uncached_on_one_cpu(options);
        options.admission.max_queued = 0;
    })
    .await;
    let reason = "and the queue is full (admission.max_queued); try again later";
    for command in client_commands() {
        let stall = fixture.stall();
        let mut crowd = fixture.crowd(command);
        wait_until_async("a client prints the reason", secs(20), async || {
            crowd.iter().any(|client| client.printed(reason))
        })
        .await;
        drop(stall);
        for client in &mut crowd {
            let succeeded = client.child.wait().await.unwrap().success();
            assert_ne!(succeeded, client.printed(reason), "{command}: {}", client.stderr());
        }
    }
    assert!(fixture.agent.status().await.saturation.unwrap().contains("admission.max_queued"));
    fixture.agent.stop().await;
}

#[tokio::test]
async fn vanished_waiter_leaves_no_process() {
    let fixture = Fixture::start(1, uncached_on_one_cpu).await;
    let stall = fixture.stall();
    let mut responses = fixture.fetch_many(CROWD).await;
    let messages = responses.iter_mut().map(|response| {
        Box::pin(async move {
            let mut received = Vec::new();
            while !String::from_utf8_lossy(&received).contains(WAITING) {
                received.extend(response.chunk().await.unwrap().unwrap());
            }
        })
    });
    let waiter = select_all(messages).await.1;
    drop(responses.remove(waiter));
    // Each request has a shell at the gate, or the `pack-objects` that replaced it.
    let requests = |argument| fixture.processes(Some(argument)).len() == CROWD - 1;
    wait_until_async("both git processes run", secs(20), async || {
        requests("--stateless-rpc") && requests("pack-objects")
    })
    .await;
    drop(stall);
    fixture.assert_complete(responses).await;
    assert_eq!(fixture.processes(None), []);
    fixture.agent.stop().await;
}

#[tokio::test]
async fn observe_mode_delays_and_sheds_nothing() {
    let fixture = Fixture::start(1, |options| {
        uncached_on_one_cpu(options);
        options.admission.mode = AdmissionMode::Observe;
        options.admission.max_queued = 0;
    })
    .await;
    let stall = fixture.stall();
    let responses = fixture.fetch_many(CROWD).await;
    fixture.pack_builders(CROWD).await;
    drop(stall);
    fixture.assert_complete(responses).await;
    let log = fixture.log(CROWD).await;
    assert!(log.iter().any(|record| record.queued), "{log:#?}");
    assert!(log.iter().all(|record| record.wait_ms == Millis::ZERO), "{log:#?}");
    fixture.agent.stop().await;
}
