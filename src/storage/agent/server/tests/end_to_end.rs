//! End-to-end tests with two agents: import, replication, corruption, repair and verification.

use super::*;
use serde::Serialize;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use trued_model::checksum::{Checksum, RefTarget};
use trued_model::fleet::ObjectFormat;
use trued_model::wire::{
    ChecksumRequest, CopyResponse, ImportRequest, ImportResponse, ReplicaIdentity,
    ReplicateRequest, ResyncRequest, StreamMessage, VerifyResponse,
};
use trued_testkit::{secs, wait_for};

struct AgentPair {
    alpha: TestAgent,
    beta: TestAgent,
    root: tempfile::TempDir,
}

impl AgentPair {
    async fn start() -> Self {
        let root = tempfile::tempdir().unwrap();
        let named = |name: &str| {
            let mut options = options(&root.path().join(name));
            options.credentials = credentials("fleet", name);
            options
        };
        let alpha = start(named("alpha")).await;
        let beta = start(named("beta")).await;
        Self { alpha, beta, root }
    }

    async fn stop(self) {
        self.alpha.stop().await;
        self.beta.stop().await;
    }

    /// Returns the path of beta's replica.
    fn replica_path(&self) -> PathBuf {
        RootLayout::new(self.root.path().join("beta")).repository(ID)
    }

    fn to_beta(&self, action: Action, epoch: i64) -> Grant {
        let source = Some(self.alpha.endpoint());
        Grant { source, epoch: Some(epoch), ..grant(Role::Worker, action, Some(ID), "beta") }
    }

    async fn verify(&self, epoch: i64) -> VerifyResponse {
        let request = ChecksumRequest { fence: None };
        run_operation(&self.beta, "verify", &self.to_beta(Action::Verify, epoch), &request).await
    }

    async fn entry(&self) -> trued_model::wire::InventoryEntry {
        let grant = grant(Role::Controller, Action::Observe, None, "beta");
        let page: InventoryPage =
            self.beta.request(Method::GET, "/v1/inventory", &grant, "").await.json().await.unwrap();
        page.entries.into_iter().next().unwrap()
    }

    /// Imports a repository created by git into alpha and returns its checksum.
    async fn import(&self) -> Checksum {
        let origin = self.root.path().join("origin.git");
        create_repository(&origin);
        let import = grant(Role::Controller, Action::Import, Some(ID), "alpha");
        let put = self
            .alpha
            .call(
                Method::PUT,
                &format!("/v1/repositories/{ID}/import/pack?object_format=sha1"),
                &import,
            )
            .body(std::fs::read(pack_of(&origin)).unwrap());
        let response = put.send().await.unwrap();
        assert_eq!(response.status(), 200, "{}", response.text().await.unwrap());
        let tip = local_git(&origin, &["rev-parse", "main"]);
        let ref_snapshot =
            format!("HEAD ref:refs/heads/main\n{tip} refs/heads/loose\n{tip} refs/heads/main\n");
        let request = ImportRequest {
            identity: identity(),
            head: RefTarget::Symbolic("refs/heads/main".into()),
            refs: bytes::Bytes::from(ref_snapshot),
        };
        let body = serde_json::to_string(&request).unwrap();
        let response =
            self.alpha.request(Method::POST, "/v1/repositories/7/import", &import, &body).await;
        assert_eq!(response.status(), 200, "{}", response.text().await.unwrap());
        response.json::<ImportResponse>().await.unwrap().checksum
    }
}

fn identity() -> ReplicaIdentity {
    ReplicaIdentity {
        repository: ID,
        name: "a/b".into(),
        object_format: ObjectFormat::Sha1,
        replication_factor: 2,
        version: 1,
    }
}

/// Returns the path of a repository's only pack.
fn pack_of(repository: &Path) -> PathBuf {
    let files = std::fs::read_dir(repository.join("objects/pack")).unwrap();
    files
        .map(|entry| entry.unwrap().path())
        .find(|path| path.extension().unwrap() == "pack")
        .unwrap()
}

/// Runs a long operation and returns its result.
async fn run_operation<T: serde::de::DeserializeOwned>(
    agent: &TestAgent,
    operation: &str,
    grant: &Grant,
    request: &impl Serialize,
) -> T {
    let body = serde_json::to_string(request).unwrap();
    let response =
        agent.request(Method::POST, &format!("/v1/repositories/7/{operation}"), grant, &body).await;
    let text = response.text().await.unwrap();
    match serde_json::from_str(text.lines().last().unwrap()).unwrap() {
        StreamMessage::Done(response) => response,
        StreamMessage::Error(error) => panic!("{operation}: {error}"),
        StreamMessage::Progress(_) => panic!("{operation} ended without a result: {text}"),
    }
}

#[tokio::test]
async fn import_waits_for_the_upload_of_a_killed_client_to_end() {
    let fleet = AgentPair::start().await;
    let import = grant(Role::Controller, Action::Import, Some(ID), "alpha");
    let path = format!("/v1/repositories/{ID}/import/pack?object_format=sha1");
    let stalled = futures::stream::pending::<std::io::Result<Vec<u8>>>();
    let killed =
        fleet.alpha.call(Method::PUT, &path, &import).body(reqwest::Body::wrap_stream(stalled));
    let staged = fleet.root.path().join(format!("alpha/staging/{ID}-import.git"));
    let mut repeated = Box::pin(fleet.import());
    let overlap = async {
        wait_for("the upload has begun", secs(20), async || staged.exists().then_some(())).await;
        assert!(tokio::time::timeout(secs(1), &mut repeated).await.is_err());
    };
    tokio::select! {
        response = killed.send() => panic!("{response:?}"),
        () = overlap => {}
    }
    repeated.await;
    fleet.stop().await;
}

#[tokio::test]
async fn drains_body_of_rejected_import() {
    let fleet = AgentPair::start().await;
    fleet.import().await;
    let import = grant(Role::Controller, Action::Import, Some(ID), "alpha");
    let read = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&read);
    // More data than the socket buffers can take.
    let chunks = (0..128).map(move |_| {
        counter.fetch_add(1, Ordering::Relaxed);
        Ok::<_, std::io::Error>(vec![0_u8; 256 << 10])
    });
    let put = fleet
        .alpha
        .call(
            Method::PUT,
            &format!("/v1/repositories/{ID}/import/pack?object_format=sha1"),
            &import,
        )
        .body(reqwest::Body::wrap_stream(futures::stream::iter(chunks)));
    let error: RpcError = put.send().await.unwrap().json().await.unwrap();
    assert_eq!(error.code, RpcErrorCode::Exists, "{error}");
    assert_eq!(read.load(Ordering::Relaxed), 128, "{error}");
    fleet.stop().await;
}

#[tokio::test]
async fn detects_and_repairs_corrupt_replica() {
    let fleet = AgentPair::start().await;
    let authoritative = fleet.import().await;

    let request = ReplicateRequest { identity: identity(), bytes_per_second: 0 };
    let replicated: CopyResponse =
        run_operation(&fleet.beta, "replicate", &fleet.to_beta(Action::Repair, 1), &request).await;
    assert_eq!(replicated.checksum, authoritative);
    let verified = fleet.verify(2).await;
    assert_eq!(verified.checksum, Some(authoritative));
    assert_eq!(verified.problem, None);
    let healthy = wait_for("the inventory has measured the replica", secs(20), async || {
        Some(fleet.entry().await).filter(|entry| entry.bytes.as_u64() > 0)
    })
    .await;
    assert!(
        healthy.present && !healthy.changed,
        "the agent's own writes must not be flagged: {healthy:?}"
    );

    std::fs::write(
        fleet.replica_path().join("refs/heads/stray"),
        "0123456789012345678901234567890123456789\n",
    )
    .unwrap();
    let flagged = wait_for("the inventory flags a change", secs(20), async || {
        Some(fleet.entry().await).filter(|entry| entry.changed)
    })
    .await;
    let verified = fleet.verify(3).await;
    assert!(verified.checksum != Some(authoritative) && verified.generation >= flagged.generation);

    let request = ResyncRequest {
        identity: identity(),
        fence: Some(4),
        bytes_per_second: 0,
        rebuild: false,
        incremental: false,
        last_in_sync: None,
        keep: Vec::new(),
    };
    let repaired: CopyResponse =
        run_operation(&fleet.beta, "resync", &fleet.to_beta(Action::Repair, 4), &request).await;
    assert_eq!(repaired.checksum, authoritative);
    assert_eq!(fleet.verify(5).await.checksum, Some(authoritative));
    assert!(!fleet.entry().await.changed);

    std::fs::remove_dir_all(fleet.replica_path()).unwrap();
    wait_for("the inventory reports the replica as absent", secs(20), async || {
        Some(fleet.entry().await).filter(|entry| !entry.present)
    })
    .await;
    let repaired: CopyResponse =
        run_operation(&fleet.beta, "resync", &fleet.to_beta(Action::Repair, 6), &request).await;
    assert_eq!(repaired.checksum, authoritative);
    assert!(fleet.entry().await.present);

    let late = fleet.to_beta(Action::Repair, 5);
    let body = serde_json::to_string(&request).unwrap();
    let response =
        fleet.beta.request(Method::POST, "/v1/repositories/7/resync", &late, &body).await;
    assert_eq!(response.json::<RpcError>().await.unwrap().code, RpcErrorCode::StaleEpoch);
    fleet.stop().await;
}

#[tokio::test]
async fn replicate_tries_a_small_copy_and_then_an_ordinary_transfer() {
    for has_loose_object in [false, true] {
        let fleet = AgentPair::start().await;
        fleet.import().await;
        let source = RootLayout::new(fleet.root.path().join("alpha")).repository(ID);
        if has_loose_object {
            local_git(&source, &["tag", "-m", "new", "new"]);
        }
        let read = grant(Role::Worker, Action::Read, Some(ID), "alpha");
        let small = fleet.alpha.request(Method::GET, "/v1/repositories/7/small-replica", &read, "");
        let small = small.await.error_for_status().unwrap().bytes().await.unwrap();
        assert_eq!(small.is_empty(), has_loose_object);

        let request = ReplicateRequest { identity: identity(), bytes_per_second: 0 };
        let repair = fleet.to_beta(Action::Repair, 1);
        let copied: CopyResponse = run_operation(&fleet.beta, "replicate", &repair, &request).await;
        assert_eq!(copied.moved.as_usize() == small.len(), !has_loose_object);
        assert_eq!(fleet.verify(2).await.checksum, Some(copied.checksum));
        fleet.stop().await;
    }
}

#[tokio::test]
async fn clients_reduce_the_background_share_and_a_background_copy_still_ends() {
    let fleet = AgentPair::start().await;
    fleet.import().await;
    assert_eq!(fleet.alpha.status().await.traffic.background_percent, 100);
    let read = grant(Role::Router, Action::Read, Some(ID), "alpha");
    wait_until_async("the share falls", secs(60), async || {
        let path = "/v1/repositories/7/git/info/refs?service=git-upload-pack";
        let list_refs = async |_| {
            let response = fleet.alpha.request(Method::GET, path, &read, "").await;
            response.error_for_status().unwrap().bytes().await.unwrap();
        };
        futures::future::join_all((0..32).map(list_refs)).await;
        fleet.alpha.status().await.traffic.background_percent < 100
    })
    .await;

    let request = ReplicateRequest { identity: identity(), bytes_per_second: 0 };
    let repair = Grant { is_background: true, ..fleet.to_beta(Action::Repair, 1) };
    let copied: CopyResponse = run_operation(&fleet.beta, "replicate", &repair, &request).await;
    assert_eq!(fleet.verify(2).await.checksum, Some(copied.checksum));
    fleet.stop().await;
}

#[tokio::test]
async fn corrupt_transfer_triggers_full_check_of_source() {
    let fleet = AgentPair::start().await;
    fleet.import().await;
    let pack = pack_of(&RootLayout::new(fleet.root.path().join("alpha")).repository(ID));
    let mut bytes = std::fs::read(&pack).unwrap();
    bytes[20] ^= 1;
    std::fs::remove_file(&pack).unwrap();
    std::fs::write(&pack, bytes).unwrap();
    let verify = Grant { epoch: Some(1), ..grant(Role::Worker, Action::Verify, Some(ID), "alpha") };
    let request = ChecksumRequest { fence: None };
    let verified: VerifyResponse = run_operation(&fleet.alpha, "verify", &verify, &request).await;
    assert!(
        verified.problem.is_none() && !verified.deep,
        "a shallow verification should miss this: {verified:?}"
    );

    let replicate = ReplicateRequest { identity: identity(), bytes_per_second: 0 };
    let replicate = serde_json::to_string(&replicate).unwrap();
    let repair = fleet.to_beta(Action::Repair, 1);
    let response =
        fleet.beta.request(Method::POST, "/v1/repositories/7/replicate", &repair, &replicate).await;
    let text = response.text().await.unwrap();
    let last: StreamMessage<CopyResponse> =
        serde_json::from_str(text.lines().last().unwrap()).unwrap();
    assert!(
        matches!(&last, StreamMessage::Error(error) if error.code == RpcErrorCode::SourceCorrupt),
        "{last:?}"
    );
    let verify = Grant { epoch: Some(2), ..verify };
    let verified: VerifyResponse = run_operation(&fleet.alpha, "verify", &verify, &request).await;
    assert!(verified.deep && verified.problem.is_some(), "{verified:?}");
    fleet.stop().await;
}

#[tokio::test]
async fn failed_read_triggers_full_check() {
    let fleet = AgentPair::start().await;
    let authoritative = fleet.import().await;
    let request = ReplicateRequest { identity: identity(), bytes_per_second: 0 };
    let _: CopyResponse =
        run_operation(&fleet.beta, "replicate", &fleet.to_beta(Action::Repair, 1), &request).await;
    // Unpack the objects, then truncate one that no ref points to directly.
    let replica = fleet.replica_path();
    let moved_path = fleet.root.path().join("aside.pack");
    let packs = replica.join("objects/pack");
    for file in std::fs::read_dir(&packs).unwrap() {
        let path = file.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "pack") {
            std::fs::rename(&path, &moved_path).unwrap();
        } else {
            std::fs::remove_file(&path).unwrap();
        }
    }
    let moved_pack = std::fs::read(&moved_path).unwrap();
    trued_testkit::git::git_with_input(&replica, &["unpack-objects", "-q"], &moved_pack);
    let tree = local_git(&replica, &["ls-tree", "main"]);
    let blob = tree.split_whitespace().nth(2).unwrap();
    let blob = replica.join(format!("objects/{}/{}", &blob[..2], &blob[2..]));
    std::fs::remove_file(&blob).unwrap();
    std::fs::write(&blob, "").unwrap();
    // A scan that runs during the first verification may flag the edits above. The second one
    // clears that flag, so that only the failed read can raise it again.
    fleet.verify(2).await;
    let verified = fleet.verify(3).await;
    assert!(
        verified.problem.is_none() && !verified.deep,
        "a shallow verification should miss this"
    );
    assert!(!fleet.entry().await.changed);

    let read = grant(Role::Worker, Action::Read, Some(ID), "beta");
    let to = fleet.root.path().join("clone.git");
    let arguments = ["clone", "-q", "--bare", "URL", to.to_str().unwrap()];
    let cloned = super::git(&fleet.beta, &read, &arguments, &[]).await;
    assert!(!cloned.status.success(), "the clone should fail on the corrupt object");
    wait_for("the inventory flags a change", secs(20), async || {
        Some(fleet.entry().await).filter(|entry| entry.changed)
    })
    .await;
    let verified = fleet.verify(4).await;
    assert!(verified.deep && verified.problem.is_some(), "{verified:?}");
    let verified = fleet.verify(5).await;
    assert!(
        verified.deep && verified.problem.is_some(),
        "the corruption must be reported again: {verified:?}"
    );

    let request = ResyncRequest {
        identity: identity(),
        fence: None,
        bytes_per_second: 0,
        rebuild: true,
        incremental: false,
        last_in_sync: None,
        keep: Vec::new(),
    };
    let repaired: CopyResponse =
        run_operation(&fleet.beta, "resync", &fleet.to_beta(Action::Repair, 6), &request).await;
    assert!(repaired.rebuilt && repaired.checksum == authoritative);
    assert!(!fleet.verify(7).await.deep, "a rebuilt replica needs no full check");
    fleet.stop().await;
}

#[tokio::test]
async fn resync_accepts_only_a_source_with_a_listed_key() {
    let fleet = AgentPair::start().await;
    let imported = fleet.import().await;
    let request = ResyncRequest {
        identity: identity(),
        fence: None,
        bytes_per_second: 0,
        rebuild: false,
        incremental: false,
        last_in_sync: None,
        keep: Vec::new(),
    };
    let expecting = |names: &[&str], epoch| {
        let keys = names.iter().copied().map(public_key).collect();
        let source = Some(Endpoint { keys, ..fleet.alpha.endpoint() });
        Grant { source, ..fleet.to_beta(Action::Repair, epoch) }
    };
    let call = fleet.beta.call(Method::POST, "/v1/repositories/7/resync", &expecting(&["old"], 1));
    let text = call.json(&request).send().await.unwrap().text().await.unwrap();
    assert!(text.contains("source-failed") && text.contains("is not registered"), "{text}");
    assert!(!fleet.replica_path().exists());

    // A missing replica is copied file by file.
    let copied: CopyResponse =
        run_operation(&fleet.beta, "resync", &expecting(&["old", "alpha"], 2), &request).await;
    assert!(copied.rebuilt && copied.checksum == imported, "{copied:?}");

    // An existing replica is updated with `git fetch`.
    let source = RootLayout::new(fleet.root.path().join("alpha")).repository(ID);
    local_git(&source, &["tag", "-m", "new", "new"]);
    let fetched: CopyResponse =
        run_operation(&fleet.beta, "resync", &expecting(&["old", "alpha"], 3), &request).await;
    assert!(
        !fetched.rebuilt && fetched.refs_changed == 1 && fetched.moved.as_u64() > 0,
        "{fetched:?}"
    );
    fleet.stop().await;
}
