//! Tests the bridge against a service made of local git processes. The git client connects with its
//! `git://` transport, which is as stateful as SSH and never half-closes.

use super::*;
use bytes::Bytes;
use futures::{TryStreamExt as _, stream};
use parking_lot::Mutex;
use std::fmt::Write as _;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;
use trued_testkit::git::git_command;

const SEND_TIMEOUT: Duration = Duration::from_mins(5);
const OID: &str = "1111111111111111111111111111111111111111";

fn session(program: Program, name: &str, protocol: Option<&'static str>) -> Session {
    Session {
        program,
        name: name.to_owned(),
        credentials: None,
        address: [127, 0, 0, 1].into(),
        memory: Account::default(),
        protocol,
        route_override: None,
        base_url: String::new(),
        send_timeout: SEND_TIMEOUT,
        max_inflated_size: ByteSize::ZERO,
    }
}

/// Runs git with space-separated arguments.
async fn git_output(directory: &Path, arguments: &str, protocol: &str, input: &[u8]) -> Output {
    let mut child = tokio::process::Command::from(git_command(directory))
        .env("GIT_PROTOCOL", protocol)
        .args(["-c", "maintenance.auto=false", "-c", "transfer.unpackLimit=1"])
        .args(["-c", "uploadpack.allowFilter=true", "-c", "receive.advertisePushOptions=true"])
        .args(["-c", "receive.autoGC=false"])
        .args(arguments.split(' '))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let feed = async move {
        let _ = stdin.write_all(input).await;
    };
    tokio::join!(feed, child.wait_with_output()).1.unwrap()
}

async fn git(directory: &Path, arguments: &str) -> String {
    let output = git_output(directory, arguments, "", b"").await;
    assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Adds a commit for each timestamp to `branch`, starting from `parent`.
async fn commit(repository: &Path, branch: &str, parent: &str, times: std::ops::Range<u32>) {
    let mut script = String::new();
    if !parent.is_empty() {
        writeln!(script, "reset refs/heads/{branch}\nfrom {parent}^0\n").unwrap();
    }
    for time in times {
        let date = 1_700_000_000 + time;
        writeln!(
            script,
            "commit refs/heads/{branch}\ncommitter a <a@example.com> {date} +0000\ndata 0\n\
             M 644 inline file\ndata <<END\n{branch} {time}\nEND\n"
        )
        .unwrap();
    }
    let output = git_output(repository, "fast-import --quiet", "", script.as_bytes()).await;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

async fn read_body(body: ByteStream) -> Result<Vec<u8>, GitError> {
    let blocks: io::Result<Vec<Bytes>> = body.try_collect().await;
    blocks.map(|blocks| blocks.concat()).map_err(|_| GitError::Unavailable("interrupted".into()))
}

/// Returns a response in small blocks, so that packets are split.
fn response(bytes: &[u8], failed: bool) -> GitResponse {
    let blocks: Vec<_> = bytes.chunks(37).map(|block| Ok(Bytes::copy_from_slice(block))).collect();
    GitResponse {
        body: stream::iter(blocks).boxed(),
        length: None,
        failed,
        head: None,
        warning: None,
    }
}

/// A repository named `origin`, formerly `old`, and a directory for its clients.
struct Server {
    directory: tempfile::TempDir,
    /// Capabilities to remove from the advertisement.
    hidden: Mutex<&'static [&'static str]>,
    reads: AtomicUsize,
}

impl Server {
    async fn new(format: &str) -> Arc<Self> {
        let directory = tempfile::tempdir().unwrap();
        let init = format!("init -q --bare --template= -b main --object-format={format} origin");
        git(directory.path(), &init).await;
        Arc::new(Self { directory, hidden: Mutex::default(), reads: AtomicUsize::new(0) })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    async fn call(self: Arc<Self>, request: GitRequest) -> Result<GitResponse, GitError> {
        match request.name.as_str() {
            "origin" => {}
            // It is renamed again while the session follows the first rename.
            "older" => return Err(GitError::Renamed("old".to_owned())),
            _ => return Err(GitError::Renamed("origin".to_owned())),
        }
        let (arguments, input) = match request.call {
            GitCall::AdvertiseFetch => ("upload-pack --stateless-rpc --advertise-refs .", vec![]),
            GitCall::AdvertisePush => ("receive-pack --stateless-rpc --advertise-refs .", vec![]),
            GitCall::Read { service: ReadService::UploadArchive, body, .. } => {
                ("upload-archive .", read_body(body).await?)
            }
            GitCall::Read { body, .. } => {
                self.reads.fetch_add(1, Ordering::Relaxed);
                ("upload-pack --stateless-rpc .", read_body(body).await?)
            }
            GitCall::Push(body) => ("receive-pack --stateless-rpc .", read_body(body).await?),
            GitCall::Lfs(_) | GitCall::Content(_) => unreachable!(),
        };
        let protocol = request.protocol.unwrap_or_default();
        let output = git_output(&self.path("origin"), arguments, protocol, &input).await;
        let mut bytes = output.stdout;
        if input.is_empty() && !bytes.starts_with(b"000eversion 2") {
            let mut text = String::from_utf8(bytes).unwrap();
            let hidden = *self.hidden.lock();
            for capability in hidden {
                text = text.replace(capability, &"x".repeat(capability.len()));
            }
            bytes = format!("001e# service=git-upload-pack\n0000{text}").into_bytes();
        }
        Ok(response(&bytes, !output.status.success()))
    }

    /// Serves one `git://` connection. Returns the exit status and standard error.
    async fn serve(self: Arc<Self>, mut socket: TcpStream) -> (u32, String) {
        socket.set_nodelay(true).unwrap();
        let mut length = [0; 4];
        socket.read_exact(&mut length).await.unwrap();
        let length = usize::from_str_radix(str::from_utf8(&length).unwrap(), 16).unwrap();
        let mut line = vec![0; length - 4];
        socket.read_exact(&mut line).await.unwrap();
        let line = String::from_utf8(line).unwrap();
        let (program, name) = line.split('\0').next().unwrap().split_once(" /").unwrap();
        let program = match program {
            "git-upload-pack" => Program::UploadPack,
            "git-receive-pack" => Program::ReceivePack,
            _ => Program::UploadArchive,
        };
        let protocol = ["version=1", "version=2"].into_iter().find(|known| line.contains(known));
        let service = service(move |request| Arc::clone(&self).call(request));
        let (input, output) = socket.into_split();
        let mut stderr = Vec::new();
        let status =
            run(service, session(program, name, protocol), input, output, &mut stderr).await;
        (status, String::from_utf8(stderr).unwrap())
    }

    /// Runs a git command that opens one session, with `URL` standing for the server. Returns git's
    /// output and the session's standard error.
    async fn client(self: &Arc<Self>, directory: &str, arguments: &str) -> (String, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("git://{}", listener.local_addr().unwrap());
        let directory = self.path(directory);
        let arguments = arguments.replace("URL", &url);
        let serve = async { Arc::clone(self).serve(listener.accept().await.unwrap().0).await };
        let both = Box::pin(async { tokio::join!(git(&directory, &arguments), serve) });
        let finished = tokio::time::timeout(Duration::from_mins(2), both).await;
        let (output, (status, stderr)) = finished.expect(&arguments);
        assert_eq!(status, 0, "{arguments}: {stderr}");
        (output, stderr)
    }

    /// Returns the number of objects in a repository's packs, including duplicates.
    async fn packed_objects(&self, name: &str) -> usize {
        let counts = git(&self.path(name), "count-objects -v").await;
        counts.lines().find_map(|line| line.strip_prefix("in-pack: ")).unwrap().parse().unwrap()
    }
}

fn service<F>(call: impl Fn(GitRequest) -> F + Clone + Send + Sync + 'static) -> GitService
where
    F: Future<Output = Result<GitResponse, GitError>> + Send + 'static,
{
    GitService::new(tower::service_fn(call))
}

#[tokio::test]
async fn serves_listings_and_shallow_and_partial_clones() {
    let server = Server::new("sha1").await;
    commit(&server.path("origin"), "main", "", 0..10).await;
    for version in 0..=2 {
        let name = format!("v{version}");
        let v = format!("-c protocol.version={version}");
        let (refs, note) = server.client(".", &format!("{v} ls-remote URL/older")).await;
        assert!(refs.contains("refs/heads/main"), "{refs}");
        assert!(note.contains("renamed to origin"), "{note}");

        server.client(".", &format!("{v} clone --bare --depth=2 URL/origin {name}")).await;
        assert_eq!(git(&server.path(&name), "rev-list --count main").await, "2\n");
        for (option, count) in
            [("--deepen=2", "4\n"), ("--shallow-since=@1700000004", "6\n"), ("--unshallow", "10\n")]
        {
            server.client(&name, &format!("{v} fetch {option} URL/origin main")).await;
            assert_eq!(git(&server.path(&name), "rev-list --count main").await, count, "{option}");
        }

        let partial = format!("{name}-partial");
        let clone = format!("{v} clone --bare --filter=blob:none URL/origin {partial}");
        server.client(".", &clone).await;
        assert_eq!(server.packed_objects(&partial).await, 20);
    }
    let (archive, _) = server.client(".", "archive --remote=URL/origin main").await;
    assert!(archive.contains("main 9\n"));
}

#[tokio::test]
async fn divergent_fetch_transfers_no_more_objects_than_stock_git() {
    let server = Server::new("sha1").await;
    let origin = server.path("origin");
    let base = server.path("base");
    // The client finds the two common commits in different rounds, between commits of its own.
    commit(&origin, "side", "", 0..10).await;
    commit(&origin, "main", "", 200..210).await;
    git(&server.path("."), "clone -q --bare --template= origin base").await;
    commit(&base, "side", "refs/heads/side", 50..150).await;
    commit(&base, "main", "refs/heads/main", 250..350).await;
    commit(&origin, "side", "refs/heads/side", 400..405).await;
    commit(&origin, "main", "refs/heads/main", 410..415).await;
    let before = server.packed_objects("base").await;

    // Git itself is the stateful server for comparison, which is possible only with all of its
    // capabilities. Without `multi_ack`, the client stops at the first common commit.
    let cases: [(u8, &'static [&'static str], usize); 6] = [
        (0, &[], 0),
        (1, &[], 0),
        (2, &[], 0),
        (0, &["multi_ack_detailed"], 0),
        (0, &["side-band"], 0),
        (0, &["multi_ack"], 30),
    ];
    let refspec = "refs/heads/*:refs/remotes/origin/*";
    git(&server.path("."), "clone -q --bare --template= base stock").await;
    git(&server.path("stock"), &format!("-c protocol.version=0 fetch ../origin {refspec}")).await;
    let stock = server.packed_objects("stock").await - before;
    assert_eq!(stock, 30);
    for (index, (version, hidden, extra)) in cases.into_iter().enumerate() {
        let name = format!("client{index}");
        git(&server.path("."), &format!("clone -q --bare --template= base {name}")).await;
        *server.hidden.lock() = hidden;
        server.reads.store(0, Ordering::Relaxed);
        let fetch = format!("-c protocol.version={version} fetch URL/origin {refspec}");
        server.client(&name, &fetch).await;
        assert_eq!(server.packed_objects(&name).await - before, stock + extra, "{index}");
        assert!(server.reads.load(Ordering::Relaxed) > 3, "{index}");
    }
}

#[tokio::test]
async fn serves_pushes_without_end_of_input() {
    for format in ["sha1", "sha256"] {
        let server = Server::new(format).await;
        let init = format!("init -q --bare --template= -b main --object-format={format} full");
        git(&server.path("."), &init).await;
        commit(&server.path("full"), "main", "", 0..5).await;
        server.client("full", "push URL/old main").await;

        server.client(".", "clone --bare --depth=1 URL/origin shallow").await;
        commit(&server.path("shallow"), "main", "refs/heads/main", 5..7).await;
        for arguments in [
            "-o key=value URL/origin main",
            // Nothing to push, an empty pack, and a deletion, which has no pack.
            "URL/origin main",
            "URL/origin main:refs/heads/a main:refs/heads/b",
            "-o key=value URL/origin :refs/heads/a",
        ] {
            server.client("shallow", &format!("-c protocol.version=1 push {arguments}")).await;
        }
        let origin = server.path("origin");
        assert_eq!(git(&origin, "for-each-ref --format=%(refname:short)").await, "b\nmain\n");
        assert_eq!(git(&origin, "rev-list --count b").await, "7\n");
    }
}

fn packet(line: &str) -> String {
    format!("{:04x}{line}", line.len() + 4)
}

/// The result of a session with scripted input and responses.
struct Transcript {
    status: u32,
    output: String,
    stderr: String,
    /// The bodies of all requests but the advertisement.
    requests: Vec<String>,
}

/// Runs a session whose client sends `input` and then stays silent.
async fn scripted(
    session: Session,
    input: &str,
    responses: Vec<Result<GitResponse, GitError>>,
) -> Transcript {
    let (_client, silence) = tokio::io::duplex(1);
    let input = io::Cursor::new(input.as_bytes().to_vec()).chain(silence);
    run_scripted(session, input, responses).await
}

async fn run_scripted(
    session: Session,
    input: impl AsyncRead + Send + Unpin + 'static,
    responses: Vec<Result<GitResponse, GitError>>,
) -> Transcript {
    let responses = Arc::new(Mutex::new(responses.into_iter()));
    let requests = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&requests);
    let service = service(move |request: GitRequest| {
        let responses = Arc::clone(&responses);
        let recorded = Arc::clone(&recorded);
        async move {
            if let GitCall::Read { body, .. } | GitCall::Push(body) = request.call {
                let body = read_body(body).await?;
                recorded.lock().push(String::from_utf8(body).unwrap());
            }
            responses.lock().next().unwrap()
        }
    });
    let mut output = Vec::new();
    let mut stderr = Vec::new();
    let status = run(service, session, input, &mut output, &mut stderr).await;
    let [output, stderr] = [output, stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    let requests = requests.lock().clone();
    Transcript { status, output, stderr, requests }
}

fn responses(bodies: &[&str]) -> Vec<Result<GitResponse, GitError>> {
    bodies.iter().map(|body| Ok(response(body.as_bytes(), false))).collect()
}

fn fetch(protocol: Option<&'static str>) -> Session {
    session(Program::UploadPack, "origin", protocol)
}

#[tokio::test(start_paused = true)]
async fn failures_have_a_reason_and_a_status() {
    let clone = format!("{}0000{}", packet(&format!("want {OID}")), packet("done"));
    let mut broken = response(b"0008NAK\nPACK", false);
    broken.body = broken.body.chain(stream::iter([Err(io::Error::other("reset"))])).boxed();
    for (result, output, stderr) in [
        (Ok(broken), "0008NAK\nPACK", "is incomplete"),
        (Ok(response(b"0008NAK\n", false)), "", "is incomplete"),
        (Ok(response(b"000aERR no", true)), "000aERR no", ""),
        (Ok(response(b"0008NAK\n0007\x03no", true)), "0008NAK\n0007\x03no", ""),
        (Err(GitError::NotFound), "", "fatal: repository not found\n"),
        (Err(GitError::Unauthenticated), "", "the client is anonymous"),
    ] {
        let results = vec![Ok(response(b"0000", false)), result];
        let transcript = scripted(fetch(None), &clone, results).await;
        assert_eq!(transcript.status, FAILURE_STATUS, "{output} {stderr}");
        assert_eq!(transcript.output, format!("0000{output}"));
        assert!(transcript.stderr.contains(stderr), "{}", transcript.stderr);
    }
}

#[tokio::test(start_paused = true)]
async fn rejected_credentials_are_not_reported_as_anonymous() {
    // The bridge only checks whether credentials are present.
    let credentials = ClientCredentials::Http { header: String::new(), secret: String::new() };
    let session = Session { credentials: Some(credentials), ..fetch(None) };
    let transcript = scripted(session, "", vec![Err(GitError::Unauthenticated)]).await;
    assert_eq!(transcript.status, FAILURE_STATUS);
    assert!(transcript.stderr.contains("expired or revoked"), "{}", transcript.stderr);
}

#[tokio::test(start_paused = true)]
async fn changed_shallow_list_ends_the_fetch() {
    let input = format!("{}{}00000000", packet(&format!("want {OID}")), packet("deepen 1"));
    let list = format!("{}0000", packet(&format!("shallow {OID}")));
    let transcript = scripted(fetch(None), &input, responses(&["0000", &list, "00000008NAK\n"]));
    let Transcript { status, stderr, .. } = transcript.await;
    assert_eq!(status, FAILURE_STATUS);
    assert!(stderr.contains("changed during a shallow fetch"), "{stderr}");
}

#[tokio::test(start_paused = true)]
async fn rounds_beyond_the_limit_join_the_last_request() {
    let wants = format!("{}0000", packet(&format!("want {OID} multi_ack_detailed")));
    let have = packet(&format!("have {OID}\n"));
    let input = format!("{wants}{}{have}00000009done\n", "0000".repeat(MAX_ROUNDS));
    let end = format!("{}PACK", packet(&format!("ACK {OID}\n")));
    let last = format!("{}{end}", packet(&format!("ACK {OID} common\n")));
    let bodies = [vec!["0000"], vec!["0008NAK\n"; MAX_ROUNDS], vec![last.as_str()]].concat();
    let transcript = scripted(fetch(None), &input, responses(&bodies)).await;
    assert_eq!(transcript.status, 0, "{}", transcript.stderr);
    assert_eq!(transcript.output, format!("0000{}{end}", "0008NAK\n".repeat(MAX_ROUNDS + 1)));
    assert_eq!(transcript.requests[MAX_ROUNDS], format!("{wants}{have}0009done\n"));
}

#[tokio::test(start_paused = true)]
async fn only_protocol_2_accepts_requests_beyond_the_state_limit() {
    let lines = packet(&"x".repeat(60_000)).repeat(MAX_STATE_BYTES / 60_000 + 1);
    let request = format!("{}0001{lines}0000", packet("command=fetch"));
    let input = format!("{request}0000");
    let transcript = scripted(fetch(Some("version=2")), &input, responses(&["0000", "0000"])).await;
    assert_eq!(transcript.status, 0, "{}", transcript.stderr);
    assert!(transcript.requests.iter().eq([&request]));

    let transcript = scripted(fetch(None), &lines, responses(&["0000"])).await;
    assert!(transcript.stderr.contains("exceeds 8 MiB"), "{}", transcript.stderr);
}

#[tokio::test(start_paused = true)]
async fn wants_and_commands_are_charged_to_the_connection() {
    let budget = trued_runtime::memory::MemoryBudget::new(1 << 20);
    for (program, line) in [
        (Program::UploadPack, format!("want {OID}")),
        (Program::ReceivePack, format!("{OID} {OID} refs/heads/a")),
    ] {
        let memory = budget.account(&trued_model::client::Client::default());
        let session = Session { memory, ..session(program, "origin", None) };
        let input = packet(&line).repeat(20_000);
        let transcript = scripted(session, &input, responses(&["0000"])).await;
        assert!(transcript.stderr.contains("memory"), "{}", transcript.stderr);
        assert_eq!(budget.used(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn client_may_work_for_hours_between_requests() {
    /// Returns an input that pauses before each part.
    fn slowly(parts: [String; 2]) -> impl AsyncRead + Send + Unpin + 'static {
        let parts = stream::iter(parts).then(|part| async {
            tokio::time::sleep(Duration::from_hours(3)).await;
            Ok::<_, io::Error>(Bytes::from(part))
        });
        tokio_util::io::StreamReader::new(parts.boxed())
    }

    // The pre-push hook runs before the commands, and compression before the pack.
    let commands = format!("{}0000", packet(&format!("{OID} {OID} refs/heads/a")));
    let empty_pack = format!("PACK\0\0\0\x02\0\0\0\0{}", "c".repeat(20));
    let push = session(Program::ReceivePack, "origin", None);
    let input = slowly([commands.clone(), empty_pack.clone()]);
    let transcript = run_scripted(push, input, responses(&["0000", "0000"])).await;
    assert_eq!(transcript.status, 0, "{}", transcript.stderr);
    assert_eq!(transcript.requests, [commands + &empty_pack]);

    // Git indexes one pack before it fetches the tags that point into it.
    let command = format!("{}0000", packet("command=fetch"));
    let input = slowly([command.clone(), command]);
    let transcript = run_scripted(fetch(Some("version=2")), input, responses(&["0000"; 3])).await;
    assert_eq!(transcript.status, 0, "{}", transcript.stderr);
    assert_eq!(transcript.requests.len(), 2, "{}", transcript.stderr);
}

#[tokio::test(start_paused = true)]
async fn pause_within_a_pack_ends_the_push() {
    let command = packet(&format!("{OID} {OID} refs/heads/a"));
    let input = format!("{command}0000PACK\0\0\0\x02\0\0\0\x01");
    let push = session(Program::ReceivePack, "origin", None);
    let transcript = scripted(push, &input, responses(&["0000"])).await;
    assert!(transcript.stderr.contains("paused for 60 s"), "{}", transcript.stderr);
}

#[tokio::test(start_paused = true)]
async fn blocked_output_ends_the_session() {
    let service = service(|_| std::future::ready(Ok(response(b"0000", false))));
    let (output, _client) = tokio::io::duplex(1);
    let started = Instant::now();
    let status = run(service, fetch(None), tokio::io::empty(), output, tokio::io::sink()).await;
    assert_eq!(status, FAILURE_STATUS);
    assert_eq!(started.elapsed().as_secs(), SEND_TIMEOUT.as_secs());
}
