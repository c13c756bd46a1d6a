//! End-to-end push tests with a real Git client, the router's push coordinator, a database and real
//! agents.
//!
//! Everything except Git runs in this process. Each test has its own directories, ports and
//! databases.

use axum::Router;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ed25519_dalek::SigningKey;
use futures::StreamExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use trued_agent::layout::RootLayout;
use trued_agent::{AgentOptions, Listen};
use trued_db::Database;
use trued_db::scratch::ScratchDatabase;
use trued_db::serving::pushes::{OpenPushRequest, PushEntry};
use trued_db::storage::repositories;
use trued_db::testing::permit;
use trued_db::testing::scratch_databases;
use trued_db::topology::fileservers;
use trued_model::checksum::{ChecksumKey, RefTarget};
use trued_model::client::Client;
use trued_model::fleet::{Health, ObjectFormat, Repository};
use trued_model::grant::{Component, Credentials, Endpoint, Role};
use trued_model::hidden_refs::HiddenRefs;
use trued_model::id::FileserverId;
use trued_model::key::PublicKey;
use trued_model::push::{RefListing, checksum_after};
use trued_model::rng::Rng;
use trued_model::wire::ReplicaIdentity;
use trued_model::wire::push::{RefCommand, RefName, RefSelection};
use trued_model::write_gate::RefWrite;
use trued_model::{ByteSize, Millis, Timestamp};
use trued_notify::ReconcileTrigger;
use trued_replication::metrics::PushMetrics;
use trued_replication::push::{
    PushContext, PushCoordinator, PushSettings, advertise, receive_pack,
};
use trued_replication::push_recovery::{PushRecovery, RecoveryOutcome, RecoveryTimeouts};
use trued_router::http::responses;
use trued_rpc::AgentClient;
use trued_runtime::shutdown::Shutdown;
use trued_testkit::agent::push::open_expired_push;
use trued_testkit::git::git_async;
use trued_testkit::secs;

const KEY: ChecksumKey = ChecksumKey { id: 1, secret: [7; 32] };

fn signing_key(component: &str) -> SigningKey {
    SigningKey::from_bytes(blake3::hash(component.as_bytes()).as_bytes())
}

fn component(id: &str, role: Role) -> Component {
    let public_key = PublicKey::from(&signing_key(id));
    Component { id: id.to_owned(), name: id.to_owned(), role, public_key, next_public_key: None }
}

fn credentials(id: &str, role: Role) -> Credentials {
    Credentials {
        fleet: "fleet".to_owned(),
        component: component(id, role),
        secret_key: STANDARD.encode(signing_key(id).as_bytes()),
        previous_secret_key: None,
        components: [Role::Router, Role::Worker, Role::Controller]
            .into_iter()
            .map(|role| component(role.as_str(), role))
            .chain(["fs-1", "fs-2", "fs-3"].map(|name| component(name, Role::Agent)))
            .collect(),
        checksum_key: Some(KEY),
    }
}

struct TestAgent {
    id: FileserverId,
    name: String,
    root: PathBuf,
    endpoint: Endpoint,
    stop: CancellationToken,
}

struct PushFleet {
    directory: tempfile::TempDir,
    scratch: ScratchDatabase,
    agents: Vec<TestAgent>,
    repository: Repository,
    coordinator: Arc<PushCoordinator>,
    url: String,
    running: JoinSet<()>,
}

async fn git(directory: &Path, arguments: &[&str]) -> String {
    let output = git_async(directory, arguments, secs(120)).await;
    assert!(
        output.status.success(),
        "git {arguments:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Starts an agent on a root directory and returns its URL and stop token.
async fn agent(running: &mut JoinSet<()>, name: &str, root: &Path) -> (String, CancellationToken) {
    let listen = Listen::At("127.0.0.1:0".parse().unwrap());
    let options = AgentOptions::new(credentials(name, Role::Agent), root, listen);
    let (address_tx, address_rx) = tokio::sync::oneshot::channel();
    let stop = CancellationToken::new();
    let token = stop.clone();
    running.spawn(async move {
        trued_agent::run(options, token, move |address| address_tx.send(address).unwrap())
            .await
            .unwrap();
    });
    (format!("https://{}", address_rx.await.expect("the agent failed to start")), stop)
}

async fn fleet(scratch: ScratchDatabase, agent_count: usize) -> PushFleet {
    // Show logs when a test fails.
    let _ = tracing_subscriber::fmt()
        .with_test_writer()
        .with_max_level(tracing::Level::INFO)
        .try_init();
    let directory = tempfile::tempdir().unwrap();
    let mut running = JoinSet::new();
    let mut agents = Vec::new();
    let db = scratch.database().clone();
    let work = directory.path().join("work");
    std::fs::create_dir(&work).unwrap();
    git(&work, &["init", "-q", "."]).await;
    git(&work, &["commit", "-q", "--allow-empty", "-m", "first"]).await;
    for number in 1..=agent_count {
        let name = format!("fs-{number}");
        let rack = format!("rack-{number}");
        let root = directory.path().join(&name);
        let (url, stop) = agent(&mut running, &name, &root).await;
        let id = fileservers::add(&db, &name, &rack, &url, &component(&name, Role::Agent))
            .await
            .unwrap();
        let health = Health::Online;
        let verdict = fileservers::HealthAssessment {
            id,
            health,
            health_since: Timestamp::from_millis(1),
            offline_ms: Millis::ZERO,
            counts: true,
            empty_since: None,
        };
        fileservers::record_assessments(&db, &[verdict]).await.unwrap();
        agents.push(TestAgent {
            id,
            endpoint: Endpoint {
                name: name.clone(),
                url,
                keys: component(&name, Role::Agent).keys(),
            },
            name,
            root,
            stop,
        });
    }
    let ids: Vec<_> = agents.iter().map(|test_agent| test_agent.id).collect();
    let replication_factor = u32::try_from(agent_count).unwrap();
    let import = repositories::plan_import(
        &db,
        "a/b",
        ObjectFormat::Sha1,
        replication_factor,
        ByteSize::new(10),
        &ids,
    )
    .await
    .unwrap();
    for test_agent in &agents {
        let replica_path = RootLayout::new(&test_agent.root).repository(import.id);
        std::fs::create_dir_all(replica_path.parent().unwrap()).unwrap();
        git(&work, &["clone", "-q", "--bare", ".", replica_path.to_str().unwrap()]).await;
        let identity = ReplicaIdentity {
            repository: import.id,
            name: "a/b".to_owned(),
            object_format: ObjectFormat::Sha1,
            replication_factor,
            version: 1,
        };
        let identity_path = RootLayout::new(&test_agent.root).identity(import.id);
        std::fs::write(identity_path, serde_json::to_vec(&identity).unwrap()).unwrap();
    }
    let client = AgentClient::new(&credentials("router", Role::Router)).unwrap();
    let listed = client
        .select_refs(
            &agents[0].endpoint,
            import.id,
            ObjectFormat::Sha1,
            &Client::default(),
            &RefSelection::any(),
            Duration::from_secs(20),
        )
        .await;
    let (checksum, _) = listed.unwrap();
    let holders: Vec<_> = ids.iter().map(|id| (*id, ByteSize::new(100))).collect();
    let repository =
        repositories::finish_import(&db, import.id, &checksum, &holders).await.unwrap();
    let coordinator = Arc::new(PushCoordinator {
        database: db,
        agents: client,
        checksum_key: KEY,
        router: "router".to_owned(),
        settings: PushSettings {
            straggler_timeout: Duration::from_secs(5),
            ..PushSettings::default()
        },
        pre_receive_hook: None,
        recovery_deadline: trued_planner::library::recovery_deadline,
        reconcile_trigger: ReconcileTrigger::new(),
        health_tracker: OnceLock::new(),
        queues: trued_replication::push::PushQueues::default(),
        branch_rules: trued_replication::push::BranchRuleCache::default(),
        memory: trued_runtime::memory::MemoryBudget::process(),
        metrics: PushMetrics::default(),
        rng: Arc::new(Rng::new(1)),
        tasks: Shutdown::new(),
    });
    let url = serve(&mut running, &coordinator, &repository).await;
    PushFleet { directory, scratch, agents, repository, coordinator, url, running }
}

type HandlerState = (Arc<PushCoordinator>, PushContext);

async fn info(State((coordinator, context)): State<HandlerState>) -> Response {
    match advertise(&coordinator, context.repository, &context.client, 0).await {
        Ok(refs) => ([("content-type", responses::PUSH_ADVERTISEMENT_TYPE)], refs).into_response(),
        Err(error) => responses::refused(&error),
    }
}

async fn receive(State((coordinator, context)): State<HandlerState>, request: Request) -> Response {
    let body =
        request.into_body().into_data_stream().map(|chunk| chunk.map_err(std::io::Error::other));
    match receive_pack(&coordinator, &context, body.boxed()).await {
        Ok(result) => responses::streamed(responses::PUSH_RESULT_TYPE, result.report),
        Err(error) => responses::refused(&error),
    }
}

async fn serve(
    running: &mut JoinSet<()>,
    coordinator: &Arc<PushCoordinator>,
    repository: &Repository,
) -> String {
    let context = PushContext {
        repository: repository.id,
        client: Client::new("p", [127, 0, 0, 1].into()),
        access_check: None,
    };
    let routes = Router::new()
        .route("/a/b.git/info/refs", get(info))
        .route("/a/b.git/git-receive-pack", post(receive))
        .layer(axum::extract::DefaultBodyLimit::disable())
        .with_state((Arc::clone(coordinator), context));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/a/b.git", listener.local_addr().unwrap());
    running.spawn(async move { axum::serve(listener, routes).await.unwrap() });
    url
}

impl PushFleet {
    fn db(&self) -> &Database {
        self.scratch.database()
    }

    fn work(&self) -> PathBuf {
        self.directory.path().join("work")
    }

    fn replica_path(&self, number: usize) -> PathBuf {
        RootLayout::new(&self.agents[number].root).repository(self.repository.id)
    }

    /// Lists each replica's refs by running Git on disk.
    async fn refs_on_disk(&self) -> Vec<String> {
        let mut all = Vec::new();
        for number in 0..self.agents.len() {
            all.push(
                git(
                    &self.replica_path(number),
                    &["for-each-ref", "--format=%(objectname) %(refname)"],
                )
                .await,
            );
        }
        all
    }

    async fn current_repository(&self) -> Repository {
        repositories::by_ids(self.db(), &[self.repository.id]).await.unwrap().pop().unwrap()
    }

    async fn in_sync(&self) -> Vec<bool> {
        let all = repositories::replicas_of(self.db(), &[self.repository.id]).await.unwrap();
        all.into_iter().map(|replica| replica.in_sync).collect()
    }

    async fn listing(&self, number: usize) -> RefListing {
        let to = &self.agents[number].endpoint;
        let timeout = Duration::from_secs(20);
        let format = ObjectFormat::Sha1;
        let all = RefSelection::visible(HiddenRefs::default());
        let agents = &self.coordinator.agents;
        let id = self.repository.id;
        let client = Client::default();
        let (checksum, listing) =
            agents.select_refs(to, id, format, &client, &all, timeout).await.unwrap();
        assert_eq!(checksum, listing.checksum(&KEY, format), "the agent's checksum is current");
        listing
    }

    /// Asserts that all replicas are intact, in sync and match the authoritative checksum.
    async fn assert_healthy(&self) {
        let current_repository = self.current_repository().await;
        let disks = self.refs_on_disk().await;
        for (number, disk) in disks.iter().enumerate() {
            assert_eq!(disk, &disks[0], "{}", self.agents[number].name);
            let listing = self.listing(number).await;
            assert_eq!(
                Some(listing.checksum(&KEY, ObjectFormat::Sha1)),
                current_repository.checksum
            );
            git(&self.replica_path(number), &["fsck", "--full", "--strict", "--connectivity-only"])
                .await;
        }
        assert!(self.in_sync().await.iter().all(|in_sync| *in_sync));
    }

    async fn push(&self, arguments: &[&str]) -> (bool, String) {
        let all: Vec<&str> = ["push"].into_iter().chain(arguments.iter().copied()).collect();
        let output = git_async(&self.work(), &all, secs(120)).await;
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    }

    async fn commit(&self, text: &str) -> String {
        let work = self.work();
        std::fs::write(work.join("file"), text.repeat(1_000)).unwrap();
        git(&work, &["add", "file"]).await;
        git(&work, &["commit", "-q", "-m", text]).await;
        git(&work, &["rev-parse", "HEAD"]).await
    }

    async fn shutdown(mut self) {
        self.agents.iter().for_each(|test_agent| test_agent.stop.cancel());
        self.coordinator.tasks.finish(Duration::from_secs(20)).await;
        while let Ok(Some(_)) =
            tokio::time::timeout(Duration::from_secs(1), self.running.join_next()).await
        {}
        self.running.shutdown().await;
        self.scratch.close().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn push_reaches_every_replica() {
    for scratch in scratch_databases().await {
        let fleet = fleet(scratch, 3).await;
        let url = fleet.url.clone();
        let first = fleet.commit("one").await;
        let (ok, output) =
            fleet.push(&[&url, "main", "HEAD:refs/heads/x", "HEAD:refs/tags/v1"]).await;
        assert!(ok, "{output}");
        assert!(
            fleet
                .refs_on_disk()
                .await
                .iter()
                .all(|disk| disk.contains(&format!("{first} refs/heads/x")))
        );
        fleet.assert_healthy().await;
        fleet.commit("two").await;
        let (ok, output) = fleet.push(&["--atomic", &url, "main", ":refs/heads/x"]).await;
        assert!(ok, "{output}");
        let (ok, output) = fleet.push(&[&url, ":refs/tags/v1"]).await;
        assert!(ok, "{output}");
        fleet.assert_healthy().await;
        assert_eq!(fleet.current_repository().await.version, 4);
        // Force-push unrelated history.
        git(&fleet.work(), &["checkout", "-q", "--orphan", "other"]).await;
        let other = fleet.commit("other").await;
        let (ok, _) = fleet.push(&[&url, "+other:refs/heads/main"]).await;
        assert!(ok, "forced");
        assert!(
            fleet
                .refs_on_disk()
                .await
                .iter()
                .all(|disk| disk.contains(&format!("{other} refs/heads/main")))
        );
        fleet.assert_healthy().await;
        fleet.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn push_of_many_refs_is_consistent() {
    for scratch in scratch_databases().await {
        let fleet = fleet(scratch, 3).await;
        let work = fleet.work();
        let oid = fleet.commit("one").await;
        let lines = (0..500).map(|number| format!("create refs/heads/many/{number} {oid}\n"));
        let lines = lines.collect::<Vec<_>>().concat();
        std::fs::write(work.join("lines"), lines).unwrap();
        let shell = tokio::process::Command::new("sh")
            .current_dir(&work)
            .args(["-c", "git update-ref --stdin < lines"])
            .output();
        assert!(shell.await.unwrap().status.success());
        let (ok, output) = fleet.push(&[&fleet.url, "refs/heads/many/*"]).await;
        assert!(ok, "{output}");
        fleet.assert_healthy().await;
        assert_eq!(fleet.refs_on_disk().await[0].lines().count(), 501);
        fleet.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn push_survives_one_agent_down_but_not_two() {
    for scratch in scratch_databases().await {
        let fleet = fleet(scratch, 3).await;
        fleet.agents[2].stop.cancel();
        let reachable = || {
            std::net::TcpStream::connect(
                fleet.agents[2].endpoint.url.trim_start_matches("https://"),
            )
        };
        for _ in 0..200 {
            if reachable().is_err() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert!(reachable().is_err(), "the agent should have stopped");
        let oid = fleet.commit("one").await;
        let (ok, output) = fleet.push(&[&fleet.url, "main"]).await;
        assert!(ok, "{output}");
        assert_eq!(fleet.in_sync().await, [true, true, false]);
        let has: Vec<bool> =
            fleet.refs_on_disk().await.iter().map(|disk| disk.contains(&oid)).collect();
        assert_eq!(has, [true, true, false]);
        fleet.agents[1].stop.cancel();
        fleet.commit("two").await;
        let (ok, output) = fleet.push(&[&fleet.url, "main"]).await;
        assert!(!ok && output.contains("try again"), "{output}");
        assert_eq!(fleet.current_repository().await.version, 2);
        fleet.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_doubt_push_is_recovered_from_voters() {
    for scratch in scratch_databases().await {
        let fleet = fleet(scratch, 3).await;
        let before = fleet.current_repository().await;
        let main = RefName(b"refs/heads/main".to_vec());
        let old = fleet.listing(0).await.get(&main).cloned();
        let command = RefCommand { name: RefName(b"refs/heads/y".to_vec()), old: None, new: old };
        let commands = [command];
        let ready: Vec<_> = fleet.agents.iter().map(|test_agent| test_agent.id).collect();
        let request = OpenPushRequest {
            permit: permit(RefWrite::Grow, before.id),
            router: "gone",
            base_version: before.version,
            push: PushEntry { pusher: "", origin: None, key: None, commands: &commands },
            batched: &[],
            new: checksum_after(&KEY, &before.checksum.unwrap(), &commands).unwrap(),
            ready: &ready,
            lease: Duration::ZERO,
            min_epoch: 0,
        };
        open_expired_push(fleet.db(), &request).await;
        let database = fleet.db();
        let agents = &fleet.coordinator.agents;
        let recovery = PushRecovery {
            database,
            agents,
            owner: "s",
            timeouts: RecoveryTimeouts::default(),
            progress: None,
        };
        assert_eq!(recovery.recover(before.id, None).await.unwrap(), RecoveryOutcome::Aborted);
        fleet.assert_healthy().await;
        // Apply the update to one voter with Git, as its agent would have.
        let Some(RefTarget::Object(oid)) = &commands[0].new else { panic!() };
        let request = OpenPushRequest { base_version: before.version + 1, ..request };
        open_expired_push(fleet.db(), &request).await;
        git(&fleet.replica_path(1), &["update-ref", "refs/heads/y", oid]).await;
        assert_eq!(recovery.recover(before.id, None).await.unwrap(), RecoveryOutcome::Committed);
        fleet.assert_healthy().await;
        assert!(fleet.refs_on_disk().await.iter().all(|disk| disk.contains("refs/heads/y")));
        let (ok, output) = fleet.push(&[&fleet.url, ":refs/heads/y"]).await;
        assert!(ok, "{output}");
        fleet.assert_healthy().await;
        fleet.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_pack_is_rejected_without_side_effects() {
    for scratch in scratch_databases().await {
        let fleet = fleet(scratch, 3).await;
        let oid = "b".repeat(40);
        let mut text = format!("{} {oid} refs/heads/x\0report-status", "0".repeat(40));
        text = format!("{:04x}{text}0000PACKnonsense", text.len() + 4);
        let body = futures::stream::iter([Ok(bytes::Bytes::from(text))]).boxed();
        let context = PushContext {
            repository: fleet.repository.id,
            client: Client::new("p", [127, 0, 0, 1].into()),
            access_check: None,
        };
        let answer = receive_pack(&fleet.coordinator, &context, body).await;
        let output: Vec<_> = answer.unwrap().report.map(Result::unwrap).collect().await;
        let output = String::from_utf8(output.concat()).unwrap();
        assert!(
            output.contains("ng refs/heads/x unpacker error") && !output.contains("unpack ok"),
            "{output}"
        );
        fleet.assert_healthy().await;
        assert_eq!(fleet.current_repository().await.version, 1);
        fleet.commit("one").await;
        let (ok, output) = fleet.push(&[&fleet.url, "main"]).await;
        assert!(ok, "{output}");
        fleet.assert_healthy().await;
        fleet.shutdown().await;
    }
}
