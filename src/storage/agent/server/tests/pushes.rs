//! Push tests that act as a router: over a socket, with real packs, against an imported repository.

mod batches;
mod fenced;
mod finish;
mod ingest;
mod inline;
mod killed;
mod limits;
mod listings;
mod logged;
mod merging;
mod outside_changes;
mod stopping;
mod waiting;

use super::*;
use crate::AgentSettings;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::path::PathBuf;
use trued_model::checksum::{Checksum, RefTarget};
use trued_model::fleet::ObjectFormat;
use trued_model::push::{self, RefListing};
use trued_model::wire::push::{
    FenceRequest, FenceResponse, FinishRequest, FinishResponse, IngestLimits, IngestRequest,
    IngestResponse, IngestResult, PrepareRequest, RefCommand as Change, RefName, Vote,
};
use trued_model::wire::{
    ChecksumRequest, ChecksumResponse, ImportRequest, ImportResponse, ReplicaIdentity,
    StreamMessage,
};
use trued_testkit::git::git_with_input;
use trued_testkit::{secs, wait_until_async};

/// A push of this size is checked without git, but does not wait in memory.
const ON_DISK_BYTES: usize = trued_pack::MAX_PUSH_BYTES / 2;

/// An agent with one repository, and the work tree that it was imported from.
struct PushFixture {
    agent: TestAgent,
    root: tempfile::TempDir,
    work: tempfile::TempDir,
    format: ObjectFormat,
}

fn options_without_scans(root: &Path) -> AgentOptions {
    let mut options = options(root);
    options.settings.scan_interval = Duration::from_hours(1);
    options
}

fn name(text: &str) -> RefName {
    RefName(text.as_bytes().to_vec())
}

fn change(ref_name: &str, old: Option<&str>, new: Option<&str>) -> Change {
    let target = |oid: &str| RefTarget::Object(oid.to_owned());
    Change { name: name(ref_name), old: old.map(target), new: new.map(target) }
}

impl PushFixture {
    async fn new() -> Self {
        Self::with(ObjectFormat::Sha1, AgentSettings::default()).await
    }

    async fn with(format: ObjectFormat, settings: AgentSettings) -> Self {
        let root = tempfile::tempdir().unwrap();
        let work = tempfile::tempdir().unwrap();
        git_with_input(
            work.path(),
            &["init", "--quiet", &format!("--object-format={format}")],
            b"",
        );
        let mut options = options(root.path());
        options.settings =
            AgentSettings { scan_interval: options.settings.scan_interval, ..settings };
        let agent = start(options).await;
        let fixture = Self { agent, root, work, format };
        fixture.commit("first");
        fixture.import().await;
        wait_until_async("the inventory is complete", secs(20), async || {
            fixture.agent.status().await.inventory_complete
        })
        .await;
        fixture
    }

    /// Restarts the agent on the same root.
    async fn restart(self) -> Self {
        let Self { agent, root, work, format } = self;
        agent.stop().await;
        Self { agent: start(options(root.path())).await, root, work, format }
    }

    /// Restarts the agent so that only its first scan runs, and waits for that scan.
    async fn restart_without_scans(self) -> Self {
        let Self { agent, root, work, format } = self;
        agent.stop().await;
        let agent = start(options_without_scans(root.path())).await;
        wait_until_async("the inventory is complete", secs(20), async || {
            agent.status().await.inventory_complete
        })
        .await;
        Self { agent, root, work, format }
    }

    fn git(&self, arguments: &[&str], input: &[u8]) -> String {
        String::from_utf8(git_with_input(self.work.path(), arguments, input))
            .unwrap()
            .trim()
            .to_owned()
    }

    /// Commits a new file on the work tree's branch.
    fn commit(&self, file: &str) -> String {
        std::fs::write(self.work.path().join(file), format!("{file}\n").repeat(200)).unwrap();
        self.git(&["add", "."], b"");
        self.git(&["commit", "--quiet", "-m", file], b"");
        self.tip()
    }

    /// Commits a file of so many incompressible bytes.
    fn commit_noise(&self, bytes: usize) -> String {
        let mut noise = vec![0; bytes];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        std::fs::write(self.work.path().join("noise"), noise).unwrap();
        self.commit("large")
    }

    fn tip(&self) -> String {
        self.git(&["rev-parse", "HEAD"], b"")
    }

    /// Builds a pack of the objects reachable from `new` but not from `old`.
    fn pack(&self, new: &str, old: &str, arguments: &[&str]) -> Vec<u8> {
        let input = if old.is_empty() { format!("{new}\n") } else { format!("{new}\n^{old}\n") };
        let fixed = [&["pack-objects", "--revs", "--stdout", "-q"], arguments].concat();
        git_with_input(self.work.path(), &fixed, input.as_bytes())
    }

    async fn import(&self) {
        let grant = grant(Role::Controller, Action::Import, Some(ID), "alpha");
        let path = format!("/v1/repositories/{ID}/import/pack?object_format={}", self.format);
        let pack = self.pack(&self.tip(), "", &[]);
        let response = self.send(Method::PUT, &path, &grant, pack).await;
        assert_eq!(response.status(), 200, "{}", response.text().await.unwrap());
        let request = ImportRequest {
            identity: ReplicaIdentity {
                repository: ID,
                name: "a/b".into(),
                object_format: self.format,
                replication_factor: 1,
                version: 1,
            },
            head: RefTarget::Symbolic("refs/heads/main".into()),
            refs: bytes::Bytes::from(format!(
                "HEAD ref:refs/heads/main\n{} refs/heads/main\n",
                self.tip()
            )),
        };
        let path = format!("/v1/repositories/{ID}/import");
        let _: ImportResponse = self.post(&path, &grant, &request).await.unwrap();
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        grant: &Grant,
        body: Vec<u8>,
    ) -> reqwest::Response {
        self.agent.call(method, path, grant).body(body).send().await.unwrap()
    }

    async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        grant: &Grant,
        request: &impl Serialize,
    ) -> Result<T, RpcError> {
        let response =
            self.send(Method::POST, path, grant, serde_json::to_vec(request).unwrap()).await;
        read_result(response).await
    }

    /// Announces a push and returns its ingest ID.
    async fn begin(&self, commands: &[Change]) -> String {
        let request = IngestRequest { commands: commands.to_vec(), ..IngestRequest::default() };
        self.begin_as(&request).await
    }

    async fn begin_as(&self, request: &IngestRequest) -> String {
        let response: IngestResponse = self
            .post(&format!("/v1/repositories/{ID}/pushes"), &push_grant(None), request)
            .await
            .unwrap();
        response.ingest
    }

    /// Uploads a pack.
    async fn stream(&self, ingest: &str, pack: Vec<u8>) -> Result<IngestResult, RpcError> {
        let path = format!("/v1/repositories/{ID}/pushes/{ingest}/pack");
        read_result(self.send(Method::PUT, &path, &push_grant(None), pack).await).await
    }

    /// Announces a push and uploads its pack.
    async fn ready(&self, commands: &[Change], pack: Vec<u8>) -> (String, IngestResult) {
        let ingest = self.begin(commands).await;
        let ready = self.stream(&ingest, pack).await.unwrap();
        (ingest, ready)
    }

    /// Stages one push per ref. Each creates its ref at a new commit and has its own pack.
    async fn ready_batch(&self, names: &[&str]) -> (Vec<String>, Vec<Change>) {
        let base = self.tip();
        let mut ingests = Vec::new();
        let mut commands = Vec::new();
        for name in names {
            let arguments = ["commit-tree", "-p", &base, "-m", name, "HEAD^{tree}"];
            let new = self.git(&arguments, b"");
            let command = [change(name, None, Some(&new))];
            let (ingest, ready) = self.ready(&command, self.pack(&new, &base, &[])).await;
            assert_eq!(ready.rejected, []);
            ingests.push(ingest);
            commands.extend(command);
        }
        (ingests, commands)
    }

    async fn prepare(
        &self,
        ingest: &str,
        epoch: i64,
        commands: &[Change],
    ) -> Result<Vote, RpcError> {
        self.prepare_batch(&[ingest.to_owned()], epoch, commands).await
    }

    /// Prepares several pushes together. The first one identifies the batch.
    async fn prepare_batch(
        &self,
        ingests: &[String],
        epoch: i64,
        commands: &[Change],
    ) -> Result<Vote, RpcError> {
        let commands = commands.to_vec();
        let batched = ingests[1..].to_vec();
        let request = PrepareRequest { base_version: epoch, commands, batched, reread_refs: false };
        let path = format!("/v1/repositories/{ID}/pushes/{}/prepare", ingests[0]);
        self.post(&path, &push_grant(Some(epoch)), &request).await
    }

    async fn finish(
        &self,
        ingest: &str,
        epoch: i64,
        commit: bool,
    ) -> Result<FinishResponse, RpcError> {
        let path = format!("/v1/repositories/{ID}/pushes/{ingest}/finish");
        self.post(&path, &push_grant(Some(epoch)), &FinishRequest { commit }).await
    }

    /// Runs a complete push, using the epoch as its base version.
    async fn push(&self, epoch: i64, commands: &[Change], pack: Vec<u8>) -> FinishResponse {
        let (ingest, ready) = self.ready(commands, pack).await;
        assert_eq!(ready.rejected, []);
        let before = self.listing().await;
        let vote = self.prepare(&ingest, epoch, commands).await.unwrap();
        assert_eq!(vote.before, self.checksum_of(&before));
        let mut expected = before;
        expected.apply(commands);
        assert_eq!(
            vote.after,
            self.checksum_of(&expected),
            "the vote should predict the new checksum"
        );
        assert_eq!(Some(vote.after), push::checksum_after(&checksum_key(), &vote.before, commands));
        let done = self.finish(&ingest, epoch, true).await.unwrap();
        assert!(
            done.committed && done.checksum == vote.after && done.bytes.as_u64() > 0,
            "{done:?}"
        );
        assert_eq!(self.listing().await, expected);
        done
    }

    async fn fence(&self, recovery_epoch: i64, epoch: i64) -> Result<FenceResponse, RpcError> {
        let grant = Grant {
            epoch: Some(recovery_epoch),
            ..grant(Role::Router, Action::RecoverPush, Some(ID), "alpha")
        };
        self.post(&format!("/v1/repositories/{ID}/fence"), &grant, &FenceRequest { epoch }).await
    }

    async fn listing(&self) -> RefListing {
        let grant = grant(Role::Router, Action::Read, Some(ID), "alpha");
        let response = self.agent.request(Method::GET, "/v1/repositories/7/refs", &grant, "").await;
        RefListing::parse(&response.bytes().await.unwrap(), self.format).unwrap()
    }

    async fn version(&self) -> i64 {
        self.checksum().await.journal_version
    }

    async fn checksum(&self) -> ChecksumResponse {
        let grant = grant(Role::Worker, Action::Verify, Some(ID), "alpha");
        self.post(&format!("/v1/repositories/{ID}/checksum"), &grant, &ChecksumRequest::default())
            .await
            .unwrap()
    }

    fn checksum_of(&self, listing: &RefListing) -> Checksum {
        listing.checksum(&checksum_key(), self.format)
    }

    fn layout(&self) -> RootLayout {
        RootLayout::new(self.root.path())
    }

    fn replica_path(&self) -> PathBuf {
        self.layout().repository(ID)
    }

    /// Asserts that no staging directory, lock file or prepared-push record remains.
    fn assert_no_leftovers(&self) {
        let leftovers = self.leftovers();
        assert!(leftovers.is_empty(), "{leftovers:?}");
    }

    fn leftovers(&self) -> Vec<PathBuf> {
        let mut leftovers = locks(&self.replica_path());
        let has_record = |lock: &PathBuf| lock.metadata().is_ok_and(|file| file.len() > 0);
        leftovers.extend(Some(self.layout().lock(ID)).filter(has_record));
        for directory in [self.layout().staging(), self.layout().prepared_pushes()] {
            leftovers.extend(
                std::fs::read_dir(directory)
                    .into_iter()
                    .flatten()
                    .flatten()
                    .map(|entry| entry.path()),
            );
        }
        leftovers
    }

    /// Asserts that the replica passes `git fsck`.
    fn assert_fsck_passes(&self) {
        let git_dir = format!("--git-dir={}", self.replica_path().display());
        self.git(&[&git_dir, "fsck", "--full", "--strict"], b"");
    }
}

/// Parses a JSON response, or the last line of a streamed one.
async fn read_result<T: DeserializeOwned>(response: reqwest::Response) -> Result<T, RpcError> {
    if !response.status().is_success() {
        return Err(response.json().await.unwrap());
    }
    if response.headers()["content-type"] != "application/x-ndjson" {
        return Ok(response.json().await.unwrap());
    }
    let text = response.text().await.unwrap();
    match serde_json::from_str(text.lines().last().unwrap()).unwrap() {
        StreamMessage::Done(result) => Ok(result),
        StreamMessage::Error(error) => Err(error),
        StreamMessage::Progress(_) => panic!("the response ended without a result: {text}"),
    }
}

/// Runs a long operation as a worker and returns its result.
async fn run_operation<T: DeserializeOwned>(
    fixture: &PushFixture,
    action: Action,
    operation: &str,
) -> T {
    let grant = Grant { epoch: Some(1), ..grant(Role::Worker, action, Some(ID), "alpha") };
    let request = serde_json::to_vec(&ChecksumRequest::default()).unwrap();
    let response = fixture
        .send(Method::POST, &format!("/v1/repositories/{ID}/{operation}"), &grant, request)
        .await;
    let text = response.text().await.unwrap();
    match serde_json::from_str(text.lines().last().unwrap()).unwrap() {
        StreamMessage::Done(response) => response,
        StreamMessage::Error(_) | StreamMessage::Progress(_) => panic!("{operation}: {text}"),
    }
}

fn locks(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let entries = match std::fs::read_dir(directory) {
        // Packing refs in the background removes directories that become empty.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return found,
        entries => entries.unwrap(),
    };
    for entry in entries.flatten() {
        let path = entry.path();
        if path.is_dir() {
            found.extend(locks(&path));
        } else if path.extension().is_some_and(|extension| extension == "lock") {
            found.push(path);
        }
    }
    found
}

fn checksum_key() -> trued_model::checksum::ChecksumKey {
    credentials("fleet", "alpha").checksum_key.unwrap()
}

fn push_grant(epoch: Option<i64>) -> Grant {
    Grant { epoch, ..grant(Role::Router, Action::Push, Some(ID), "alpha") }
}
