//! Test fixtures: origin repositories created with git, and fileservers that serve the read routes
//! directly from their stores.

use crate::disk::layout::RootLayout;
use crate::replica::store::{OperationContext, ReplicaStore, SourceReplica};
use crate::replica::transfer_pins::PinOwner;
use crate::replica::{git_dir, metadata};
use crate::testing::{endpoint, tls_identity};
use crate::{read, repair};
use axum::body::{Body, Bytes};
use axum::extract::{Path as At, RawQuery, State};
use axum::http::{HeaderMap, Response, StatusCode};
use axum::routing::{delete, get, post};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};
use tokio_util::sync::CancellationToken;
use trued_git::Git;
use trued_git::refs::RefSnapshot;
use trued_model::checksum::RefTarget;
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::wire::query::RepackQuery;
use trued_model::wire::{
    CopyResponse, ImportRequest, ImportResponse, Manifest, RepackResponse, ReplicaIdentity,
    ReplicateRequest, ResyncRequest, RpcError, RpcErrorCode, VerifyResponse,
};
use trued_testkit::git::git_command;
use trued_testkit::mtls::serve_mtls;
use trued_testkit::process::output_with_input;

pub(crate) const ID: RepositoryId = RepositoryId(0x1234);

/// Runs the system git in a repository, bypassing the agent.
pub(crate) fn git(at: &Path, arguments: &[&str], input: &[u8]) -> Vec<u8> {
    let (code, output, stderr) = try_git(at, arguments, input);
    assert_eq!(code, Some(0), "git {arguments:?}: {stderr}");
    output
}

pub(crate) fn try_git(
    at: &Path,
    arguments: &[&str],
    input: &[u8],
) -> (Option<i32>, Vec<u8>, String) {
    let mut command = git_command(at);
    // Fixed dates make object IDs reproducible.
    for date in ["GIT_AUTHOR_DATE", "GIT_COMMITTER_DATE"] {
        command.env(date, "1000000000 +0000");
    }
    let output = output_with_input(command.args(arguments), input);
    (output.status.code(), output.stdout, String::from_utf8_lossy(&output.stderr).into_owned())
}

fn trimmed(output: Vec<u8>) -> String {
    String::from_utf8(output).unwrap().trim().to_owned()
}

/// A repository outside the fleet.
pub(crate) struct Origin {
    _temp: tempfile::TempDir,
    pub(crate) path: PathBuf,
    pub(crate) format: ObjectFormat,
}

impl Origin {
    pub(crate) fn empty(format: ObjectFormat) -> Self {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("origin.git");
        git(
            temp.path(),
            &[
                "init",
                "-q",
                "--bare",
                "-b",
                "main",
                &format!("--object-format={format}"),
                "origin.git",
            ],
            b"",
        );
        Self { _temp: temp, path, format }
    }

    /// Creates an origin with a short history on `main`.
    pub(crate) fn new(format: ObjectFormat) -> Self {
        let origin = Self::empty(format);
        let first = origin.commit("one", None);
        let second = origin.commit("two", Some(&first));
        origin.set_ref("refs/heads/main", &second);
        origin.set_ref("refs/heads/old", &first);
        origin
    }

    pub(crate) fn git(&self, arguments: &[&str], input: &[u8]) -> String {
        trimmed(git(&self.path, arguments, input))
    }

    pub(crate) fn blob(&self, content: &str) -> String {
        self.git(&["hash-object", "-w", "--stdin"], content.as_bytes())
    }

    pub(crate) fn commit(&self, content: &str, parent: Option<&str>) -> String {
        let blob = self.blob(content);
        let tree = self.git(&["mktree"], format!("100644 blob {blob}\tfile\n").as_bytes());
        let message = &content[..content.len().min(40)];
        let mut arguments = vec!["commit-tree", "-m", message, &tree];
        arguments.extend(parent.iter().flat_map(|parent| ["-p", *parent]));
        self.git(&arguments, b"")
    }

    pub(crate) fn set_ref(&self, name: &str, oid: &str) {
        self.git(&["update-ref", "--no-deref", name, oid], b"");
    }

    pub(crate) fn symbolic(&self, name: &str, to: &str) {
        self.git(&["symbolic-ref", name, to], b"");
    }

    pub(crate) fn pack(&self) -> Vec<u8> {
        git(&self.path, &["pack-objects", "-q", "--all", "--stdout"], b"")
    }

    fn request(&self, version: i64) -> ImportRequest {
        let ref_snapshot = RefSnapshot::read(&self.path, self.format).unwrap();
        let head = ref_snapshot.head.clone();
        let text = bytes::Bytes::from(ref_snapshot.to_text());
        ImportRequest { identity: identity(self.format, version), head, refs: text }
    }
}

pub(crate) fn identity(object_format: ObjectFormat, version: i64) -> ReplicaIdentity {
    ReplicaIdentity {
        repository: ID,
        name: "a/b".to_owned(),
        object_format,
        replication_factor: 3,
        version,
    }
}

/// Describes a repository's refs and HEAD, including dangling symbolic refs.
pub(crate) fn ref_snapshot(repository: &Path) -> String {
    let listed =
        git(repository, &["for-each-ref", "--format=%(objectname) %(refname) %(symref)"], b"");
    let head = std::fs::read_to_string(repository.join("HEAD")).unwrap();
    let found = Command::new("grep")
        .args(["-rs", "^ref:", "refs"])
        .current_dir(repository)
        .output()
        .unwrap();
    let mut symbolic: Vec<_> =
        String::from_utf8(found.stdout).unwrap().lines().map(str::to_owned).collect();
    symbolic.sort();
    format!("{head}{}{}", listed.escape_ascii(), symbolic.join("\n"))
}

pub(crate) fn assert_connected(repository: &Path) {
    let (code, _, stderr) = try_git(repository, &["fsck", "--connectivity-only"], b"");
    assert_eq!(code, Some(0), "{stderr}");
}

/// Asserts that `git fsck` has the same result as on the origin, since it also fails on dangling
/// symbolic refs.
pub(crate) fn assert_same_fsck_result(repository: &Path, origin: &Path) {
    let [one, two] =
        [repository, origin].map(|at| try_git(at, &["fsck", "--connectivity-only"], b""));
    assert_eq!(one.0, two.0, "{}", one.2);
}

/// Moves back the times at which repacks found unreachable objects in a fork's base.
pub(crate) fn age_unreached_base(replica: &Path, days: i64) {
    let path = replica.join("unreached-base.json");
    let mut record: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    for field in ["since", "changed"] {
        let earlier = record[field].as_i64().unwrap() - days * 24 * 3_600_000;
        record[field] = earlier.into();
    }
    std::fs::write(path, record.to_string()).unwrap();
}

pub(crate) fn operation_context() -> OperationContext {
    OperationContext::new(CancellationToken::new(), Arc::new(|_| {}))
}

/// A root directory and an HTTPS server for peers.
pub(crate) struct TestFileserver {
    pub(crate) root: tempfile::TempDir,
    pub(crate) store: Arc<ReplicaStore>,
    pub(crate) url: String,
    /// Number of further file downloads to interrupt.
    pub(crate) interruptions: Arc<AtomicI64>,
    _server: tokio::task::JoinSet<()>,
}

#[derive(Clone)]
struct ServerState {
    store: Arc<ReplicaStore>,
    interruptions: Arc<AtomicI64>,
}

impl TestFileserver {
    pub(crate) async fn start(name: &str) -> Self {
        let root = tempfile::tempdir().unwrap();
        let layout = RootLayout::new(root.path());
        for directory in
            [layout.repositories(), layout.staging(), layout.quarantine(), layout.journal()]
        {
            std::fs::create_dir_all(directory).unwrap();
        }
        let store = Arc::new(store(root.path(), name));
        let interruptions = Arc::new(AtomicI64::new(0));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let routes = routes(ServerState {
            store: Arc::clone(&store),
            interruptions: Arc::clone(&interruptions),
        });
        let mut server = tokio::task::JoinSet::new();
        server.spawn(serve_mtls(listener, tls_identity(name), routes));
        Self { root, store, url, interruptions, _server: server }
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.store.layout.repository(ID)
    }

    pub(crate) fn source(&self) -> SourceReplica {
        SourceReplica {
            endpoint: endpoint(&self.store.fileserver, &self.url),
            grant: "grant".to_owned(),
        }
    }

    pub(crate) async fn import(&self, origin: &Origin) -> Result<ImportResponse, RpcError> {
        let request = origin.request(1);
        if !git(&origin.path, &["for-each-ref"], b"").is_empty()
            || matches!(request.head, RefTarget::Object(_))
        {
            repair::import_pack(
                &self.store,
                ID,
                origin.format.into(),
                &origin.pack()[..],
                &operation_context(),
            )
            .await?;
        }
        repair::import_finish(&self.store, ID, &request, None).await
    }

    pub(crate) async fn replicate_from(&self, from: &Self) -> Result<CopyResponse, RpcError> {
        let request = ReplicateRequest { identity: from.identity(), bytes_per_second: 0 };
        repair::replicate(&self.store, &from.source(), &request, &operation_context()).await
    }

    /// Tries a small copy, whereas [`Self::replicate_from`] always runs an ordinary transfer.
    pub(crate) async fn copy_small_from(&self, from: &Self) -> Option<CopyResponse> {
        let request = ReplicateRequest { identity: from.identity(), bytes_per_second: 0 };
        let copies = repair::SmallCopies::default();
        copies.replicate(&self.store, &from.source(), &request, &operation_context()).await.unwrap()
    }

    pub(crate) async fn resync_from(&self, from: &Self) -> Result<CopyResponse, RpcError> {
        self.resync_keeping(from, Vec::new()).await
    }

    pub(crate) async fn resync_keeping(
        &self,
        from: &Self,
        keep: Vec<String>,
    ) -> Result<CopyResponse, RpcError> {
        let request = ResyncRequest {
            identity: from.identity(),
            fence: None,
            bytes_per_second: 0,
            rebuild: false,
            incremental: false,
            last_in_sync: None,
            keep,
        };
        repair::resync(&self.store, ID, &from.source(), &request, &operation_context()).await
    }

    pub(crate) async fn verify(&self) -> VerifyResponse {
        repair::verify(&self.store, ID, &operation_context()).await.unwrap()
    }

    pub(crate) async fn scrub(&self) -> VerifyResponse {
        repair::scrub(&self.store, ID, &operation_context()).await.unwrap()
    }

    pub(crate) async fn repack(&self) -> RepackResponse {
        repair::repack(&self.store, ID, RepackQuery::default(), &operation_context()).await.unwrap()
    }

    pub(crate) fn identity(&self) -> ReplicaIdentity {
        crate::disk::identity::read(&self.store.layout.identity(ID)).unwrap()
    }

    pub(crate) fn staging_is_empty(&self) -> bool {
        std::fs::read_dir(self.store.layout.staging()).unwrap().next().is_none()
    }
}

fn store(root: &Path, name: &str) -> ReplicaStore {
    let git = Git::find(root).unwrap();
    ReplicaStore::new(RootLayout::new(root), git, &crate::testing::credentials("fleet", name), None)
        .unwrap()
}

/// Starts two fileservers: the first imports the origin, and the second replicates from the first.
pub(crate) async fn pair(origin: &Origin) -> (TestFileserver, TestFileserver) {
    let one = TestFileserver::start("fs1").await;
    let two = TestFileserver::start("fs2").await;
    one.import(origin).await.unwrap();
    two.replicate_from(&one).await.unwrap();
    (one, two)
}

fn routes(state: ServerState) -> axum::Router {
    axum::Router::new()
        .route("/v1/repositories/{id}/refs", get(list_refs))
        .route("/v1/repositories/{id}/readable-refs", get(list_readable_refs))
        .route("/v1/repositories/{id}/inspect", post(inspect))
        .route("/v1/repositories/{id}/small-replica", get(small_replica))
        .route("/v1/repositories/{id}/pins", post(pin))
        .route("/v1/repositories/{id}/pins/{pin}", delete(release))
        .route("/v1/repositories/{id}/files/{*path}", get(file))
        .route("/v1/repositories/{id}/git/info/refs", get(advertise))
        .route("/v1/repositories/{id}/git/git-upload-pack", post(upload))
        .with_state(state)
}

type HandlerResult = Result<Response<Body>, (StatusCode, axum::Json<RpcError>)>;

fn reject(error: RpcError) -> (StatusCode, axum::Json<RpcError>) {
    (StatusCode::CONFLICT, axum::Json(error))
}

fn check_grant(headers: &HeaderMap) -> Result<(), (StatusCode, axum::Json<RpcError>)> {
    if headers.get("trued-grant").is_some_and(|grant| grant == "grant") {
        return Ok(());
    }
    Err(reject(RpcError::new(RpcErrorCode::Forbidden, "no grant")))
}

async fn list_refs(
    State(state): State<ServerState>,
    At(id): At<i64>,
    headers: HeaderMap,
) -> HandlerResult {
    check_grant(&headers)?;
    let text = metadata::list_refs(&state.store, RepositoryId(id)).await.map_err(reject)?;
    Ok(Response::new(text.into()))
}

async fn list_readable_refs(State(state): State<ServerState>, At(id): At<i64>) -> HandlerResult {
    let text =
        metadata::list_readable_refs(&state.store, RepositoryId(id)).await.map_err(reject)?;
    Ok(Response::new(text.into()))
}

async fn inspect(State(state): State<ServerState>, At(id): At<i64>, body: Bytes) -> HandlerResult {
    let request = serde_json::from_slice(&body).unwrap();
    let found = read::inspect(&state.store, RepositoryId(id), &request).await.map_err(reject)?;
    Ok(Response::new(serde_json::to_vec(&found).unwrap().into()))
}

async fn small_replica(
    State(state): State<ServerState>,
    At(id): At<i64>,
    headers: HeaderMap,
) -> HandlerResult {
    check_grant(&headers)?;
    let copies = repair::SmallCopies::default();
    let body = copies.read(&state.store, RepositoryId(id)).await.map_err(reject)?;
    Ok(Response::new(body.into()))
}

async fn pin(
    State(state): State<ServerState>,
    At(id): At<i64>,
    headers: HeaderMap,
) -> Result<axum::Json<Manifest>, (StatusCode, axum::Json<RpcError>)> {
    check_grant(&headers)?;
    repair::pin(&state.store, RepositoryId(id), PinOwner::Reader)
        .await
        .map(axum::Json)
        .map_err(reject)
}

async fn release(
    State(state): State<ServerState>,
    At((id, pin_id)): At<(i64, String)>,
    headers: HeaderMap,
) -> HandlerResult {
    check_grant(&headers)?;
    state.store.transfer_pins.release(RepositoryId(id), &pin_id).map_err(reject)?;
    Ok(Response::new(Body::empty()))
}

async fn file(
    State(state): State<ServerState>,
    At((id, path)): At<(i64, String)>,
    headers: HeaderMap,
) -> HandlerResult {
    check_grant(&headers)?;
    let (mut file, size) =
        repair::open_file(&state.store, RepositoryId(id), &path).await.map_err(reject)?;
    let range = headers.get("range").map(|range| range.to_str().unwrap().to_owned());
    let from = range.map_or(0, |range| {
        range.strip_prefix("bytes=").unwrap().trim_end_matches('-').parse().unwrap()
    });
    file.seek(std::io::SeekFrom::Start(from)).await.unwrap();
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).await.unwrap();
    assert_eq!(bytes.len() as u64, size - from);
    let mut parts: Vec<Result<Bytes, std::io::Error>> = vec![Ok(bytes.clone().into())];
    if bytes.len() > 1 && state.interruptions.fetch_sub(1, Ordering::SeqCst) > 0 {
        let forever = state.interruptions.load(Ordering::SeqCst) > 1_000_000;
        bytes.truncate(if forever { 0 } else { bytes.len() / 2 });
        parts = vec![Ok(bytes.into()), Err(std::io::Error::other("cut"))];
    }
    // Pause so that the sent data arrives before the connection breaks.
    let stream = futures::StreamExt::then(futures::stream::iter(parts), |part| async {
        if part.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        part
    });
    let status = if from > 0 { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
    Ok(Response::builder().status(status).body(Body::from_stream(stream)).unwrap())
}

async fn upload_pack(
    state: &ServerState,
    id: i64,
    headers: &HeaderMap,
    extra_arguments: &[&str],
    input: &[u8],
) -> Result<Vec<u8>, (StatusCode, axum::Json<RpcError>)> {
    let directory = git_dir::directory(&state.store, RepositoryId(id)).await.map_err(reject)?;
    let mut arguments = vec!["upload-pack".into(), "--strict".into(), "--stateless-rpc".into()];
    arguments.extend(extra_arguments.iter().map(std::ffi::OsString::from));
    arguments.push(".".into());
    let protocol = headers.get("git-protocol").map_or("version=0", |value| value.to_str().unwrap());
    let command =
        state.store.git.command(Some(&directory), arguments).env("GIT_PROTOCOL", protocol.into());
    let output = command
        .run(input, 1 << 28, Duration::from_mins(1), &CancellationToken::new())
        .await
        .unwrap();
    assert!(output.ok(), "{}", output.error_message());
    Ok(output.stdout)
}

async fn advertise(
    State(state): State<ServerState>,
    At(id): At<i64>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> HandlerResult {
    check_grant(&headers)?;
    assert_eq!(query.as_deref(), Some("service=git-upload-pack"));
    assert_eq!(headers["git-protocol"], "version=2");
    let text = upload_pack(&state, id, &headers, &["--http-backend-info-refs"], b"").await?;
    let response =
        Response::builder().header("content-type", "application/x-git-upload-pack-advertisement");
    Ok(response.body(text.into()).unwrap())
}

async fn upload(
    State(state): State<ServerState>,
    At(id): At<i64>,
    headers: HeaderMap,
    body: Bytes,
) -> HandlerResult {
    check_grant(&headers)?;
    let body =
        if headers.contains_key("content-encoding") { inflate(&body) } else { body.to_vec() };
    let text = upload_pack(&state, id, &headers, &[], &body).await?;
    let response =
        Response::builder().header("content-type", "application/x-git-upload-pack-result");
    Ok(response.body(text.into()).unwrap())
}

fn inflate(body: &[u8]) -> Vec<u8> {
    use std::io::Write as _;
    let mut child = Command::new("gzip")
        .arg("-dc")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let body = body.to_vec();
    let feeding = std::thread::spawn(move || stdin.write_all(&body).unwrap());
    let output = child.wait_with_output().unwrap();
    feeding.join().unwrap();
    output.stdout
}

impl TestFileserver {
    pub(crate) async fn finish(&self, origin: &Origin) -> Result<ImportResponse, RpcError> {
        repair::import_finish(&self.store, ID, &origin.request(1), None).await
    }

    pub(crate) async fn stream(&self, format: ObjectFormat, pack: &[u8]) -> Result<(), RpcError> {
        repair::import_pack(&self.store, ID, format.into(), pack, &operation_context())
            .await
            .map(drop)
    }

    pub(crate) async fn import_as_is(&self, origin: &Origin) -> Result<ImportResponse, RpcError> {
        self.stream(origin.format, &origin.pack()).await?;
        self.finish(origin).await
    }
}
