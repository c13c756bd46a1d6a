//! Tests forks against a real database and fake agents.

use super::*;
use crate::creation::CreationQuota;
use crate::push::testing::coordinator;
use crate::push::{PreReceiveHook, PushSettings};
use axum::Json;
use axum::routing::{get, post, put};
use bytes::Bytes;
use std::future::ready;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio_util::task::TaskTracker;
use trued_db::scratch::ScratchDatabase;
use trued_db::testing::permit;
use trued_model::ByteSize;
use trued_model::branch_rules::BranchRule;
use trued_model::fleet::{Fileserver, ObjectFormat};
use trued_model::placement::{Placement, RuleResult, RuleResultsFuture, Selection};
use trued_model::wire::{ForkResponse, ImportResponse, PackResponse, PackStats, RpcErrorCode};
use trued_model::write_gate::LfsWrite;
use trued_object_store::lfs::LfsObject;
use trued_object_store::{Digest, Store, StoreUrl};
use trued_runtime::http::TrustedRoots;
use trued_testkit::agent::push::checksum_key;
use trued_testkit::agent::{
    add_repository, done_response, inventory_with_record, reject, start_fileserver,
};
use trued_testkit::placement::FirstAvailable;

/// The content of the only LFS object that the source's history refers to.
const REACHED: &[u8] = b"reached";

fn listing() -> String {
    let commit = "a".repeat(40);
    format!("HEAD ref:refs/heads/main\n{commit} refs/heads/main\n{commit} refs/heads/topic\n")
}

fn checksum() -> trued_model::checksum::Checksum {
    let refs = RefListing::parse(listing().as_bytes(), ObjectFormat::Sha1).unwrap();
    refs.checksum(&checksum_key(), ObjectFormat::Sha1)
}

/// Returns an agent that serves every call of a fork, but may refuse to fork locally.
fn routes(refusal: Option<RpcErrorCode>) -> axum::Router {
    let checksum = checksum();
    let refs = format!("{}\n{}", serde_json::to_string(&checksum).unwrap(), listing());
    let forked = ForkResponse {
        checksum,
        bytes: ByteSize::new(100),
        pack_stats: PackStats::default(),
        base: None,
        existed: false,
    };
    let fork = move |_: Bytes| ready(refusal.map_or_else(|| done_response(&forked), reject));
    let fetch = |_: Bytes| ready("000dpackfile\n0009\x01PACK0000");
    let pack = |body: Bytes| {
        ready(Json(PackResponse { bytes: ByteSize::from_usize(body.len()), objects: 1 }))
    };
    let import = move |_: Bytes| ready(Json(ImportResponse { checksum, bytes: ByteSize::new(4) }));
    let pointers = |_: Bytes| ready(Json([Digest::of(REACHED).sha256]));
    axum::Router::new()
        .route("/v1/repositories/{id}/refs", post(move |_: Bytes| ready(refs.clone())))
        .route("/v1/repositories/{id}/fork", post(fork))
        .route("/v1/repositories/{id}/git/git-upload-pack", post(fetch))
        .route("/v1/repositories/{id}/import/pack", put(pack))
        .route("/v1/repositories/{id}/import", post(import))
        .route("/v1/repositories/{id}/lfs-pointers", post(pointers))
}

/// A Git client, with the result of its last check.
#[derive(Debug)]
struct GitClient(Result<(), Refusal>);

impl ForkAccessCheck for GitClient {
    fn verify(&self) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(ready(self.0.clone()))
    }
}

struct Fixture {
    creator: RepositoryCreator,
    coordinator: Arc<PushCoordinator>,
    source: RepositoryId,
    _agents: JoinSet<()>,
    _scratch: ScratchDatabase,
}

impl Fixture {
    /// Starts three agents, of which the first `holders` have the source.
    async fn new(holders: u8, refusal: Option<RpcErrorCode>) -> Self {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let db = scratch.database().clone();
        let mut agents = JoinSet::new();
        let mut ids = Vec::new();
        for number in 1..=3 {
            let version = if number == 1 { 7 } else { 5 };
            let inventory = move || ready(Json(inventory_with_record(RepositoryId(1), version)));
            let routes = routes(refusal).route("/v1/inventory", get(inventory));
            ids.push(start_fileserver(&db, &mut agents, number, routes).await);
        }
        ids.truncate(holders.into());
        let source = add_repository(&db, "source", holders.into(), &checksum(), &ids).await.id;
        for sql in [
            "UPDATE fileservers SET capacity = 1000000000, disk_free = 1000000000",
            "INSERT INTO repository_labels SELECT id, 'region', 'eu' FROM repositories",
        ] {
            trued_db::testing::query(&db, sql).execute().await.unwrap();
        }

        let coordinator = Arc::new(coordinator(db.clone()));
        let creator = RepositoryCreator {
            database: db,
            agents: coordinator.agents.clone(),
            quota: CreationQuota::new(100),
            turns: crate::creation::ImportTurns::default(),
            placement: Arc::new(FirstAvailable),
        };
        Self { creator, coordinator, source, _agents: agents, _scratch: scratch }
    }

    async fn fork(&self, lfs: Option<&LfsStore>) -> Result<RepositoryId, ForkError> {
        let options = ForkOptions { lfs, ..self.options() };
        self.creator.fork(&self.coordinator, options).await.map(|created| created.id)
    }

    async fn fork_as_client(&self, user: &str, branch: Option<&str>) -> Result<(), ForkError> {
        let branch = branch.map(str::as_bytes);
        let access_check: Option<Arc<dyn ForkAccessCheck>> = Some(Arc::new(GitClient(Ok(()))));
        let options = ForkOptions { branch, user, access_check, ..self.options() };
        self.creator.fork(&self.coordinator, options).await.map(drop)
    }

    /// Returns why a client's fork is forbidden, and asserts that it has left no repository.
    async fn refusal(&self, user: &str, branch: Option<&str>) -> String {
        let result = self.fork_as_client(user, branch).await;
        assert_eq!(self.count("SELECT count(*) FROM imports").await, 0);
        assert_eq!(self.count("SELECT count(*) FROM repositories").await, 1);
        match result {
            Err(ForkError::Refused(Refusal { kind: RefusalKind::Forbidden, reason, .. })) => reason,
            other => panic!("{other:?}"),
        }
    }

    /// Reserves a branch for `bob`, in repositories with the fork's name and the source's label.
    async fn reserve_branch(&self, branch: &str) {
        let rule = BranchRule {
            name: "reserved".to_owned(),
            repositories: vec!["fork".to_owned()],
            labels: Labels([("region".to_owned(), "eu".to_owned())].into()),
            refs: vec![format!("refs/heads/{branch}")],
            users: Some(vec!["bob".to_owned()]),
            ..BranchRule::default()
        };
        branch_rules::set(&self.creator.database, &rule).await.unwrap();
    }

    fn options(&self) -> ForkOptions<'_> {
        ForkOptions {
            source: self.source,
            name: "fork",
            branch: None,
            hidden_refs: &self.coordinator.settings.hidden_refs,
            user: "ann",
            reason: None,
            is_charged: true,
            replication_factor: None,
            labels: Labels::default(),
            lfs: None,
            access_check: None,
        }
    }

    async fn count(&self, sql: &'static str) -> i64 {
        trued_db::testing::query(&self.creator.database, sql).scalar().await.unwrap()
    }
}

#[tokio::test]
async fn copies_only_as_many_replicas_as_the_quorum_needs() {
    // A local fork reports 100 bytes, and a copy 4.
    for (holders, expected) in [(3, vec![100, 100, 100]), (2, vec![100, 100]), (1, vec![100, 4])] {
        let fixture = Fixture::new(holders, None).await;
        let id = fixture.fork(None).await.unwrap();
        let replicas = repositories::replicas_of(&fixture.creator.database, &[id]).await.unwrap();
        let sizes: Vec<_> = replicas.iter().map(|replica| replica.bytes.as_u64()).collect();
        assert_eq!(sizes, expected);
        assert_eq!(fixture.count("SELECT count(*) FROM repository_labels").await, 2);
        assert!(matches!(fixture.fork(None).await, Err(ForkError::Exists)));
    }
}

#[tokio::test]
async fn fork_that_is_placed_away_from_its_source_starts_with_every_replica() {
    let fixture = Fixture::new(1, None).await;
    let db = &fixture.creator.database;
    let mut agent = JoinSet::new();
    start_fileserver(db, &mut agent, 4, routes(None)).await;
    for sql in [
        "UPDATE fileservers SET capacity = 1000000000, disk_free = 1000000000",
        "UPDATE fileservers SET capacity = 0 WHERE name = 'fs-1'",
    ] {
        trued_db::testing::query(db, sql).execute().await.unwrap();
    }
    let id = fixture.fork(None).await.unwrap();
    let replicas = repositories::replicas_of(db, &[id]).await.unwrap();
    assert_eq!(replicas.iter().map(|replica| replica.bytes.as_u64()).collect::<Vec<_>>(), [4; 3]);
}

#[tokio::test]
async fn a_fork_without_a_quorum_leaves_only_a_tombstone() {
    let fixture = Fixture::new(3, Some(RpcErrorCode::DiskFull)).await;
    let error = fixture.fork(None).await.unwrap_err();
    assert!(matches!(error, ForkError::Create(CreateError::TooFewReplicas { .. })), "{error}");
    assert_eq!(fixture.count("SELECT count(*) FROM imports").await, 0);
    assert_eq!(fixture.count("SELECT count(*) FROM repositories").await, 1);
    assert_eq!(fixture.count("SELECT count(*) FROM tombstones WHERE name = 'fork'").await, 1);
}

#[tokio::test]
async fn only_the_lfs_objects_that_the_history_refers_to_come_along() {
    let fixture = Fixture::new(3, None).await;
    let db = &fixture.creator.database;
    let directory = tempfile::tempdir().unwrap();
    let url = StoreUrl::Directory(directory.path().to_owned());
    let store = LfsStore::new(Store::open(&url, &TrustedRoots::default()).unwrap(), "fleet");
    trued_db::storage::lfs::choice::choose_external(db, &url.to_string()).await.unwrap();
    for content in [REACHED, b"force-pushed away".as_slice()] {
        let Digest { sha256: oid, size } = Digest::of(content);
        let body = Box::pin(futures::stream::iter([Ok(Bytes::from_static(content))]));
        store.upload(fixture.source, &LfsObject { oid, size }, body).await.unwrap();
        trued_db::storage::lfs::record_stored(
            db,
            permit(LfsWrite::Add, fixture.source),
            &oid.to_string(),
            size,
        )
        .await
        .unwrap();
    }

    assert!(matches!(
        fixture.fork(None).await,
        Err(ForkError::Refused(Refusal { kind: RefusalKind::Unavailable, .. }))
    ));
    let id = fixture.fork(Some(&store)).await.unwrap();
    let Digest { sha256, size } = Digest::of(REACHED);
    assert_eq!(store.directory(id).list().await.unwrap().sizes, [(sha256, size)].into());
    assert_eq!(trued_db::storage::lfs::page(db, id, "", 10).await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_client_cannot_fork_refs_that_the_rules_would_not_let_it_push() {
    let fixture = Fixture::new(3, None).await;
    fixture.reserve_branch("topic").await;
    assert_eq!(
        fixture.refusal("ann", None).await,
        "the fork cannot have refs/heads/topic: protected branch: rule reserved forbids pushes \
         by ann"
    );
    fixture.reserve_branch("topic/*").await;
    let obstruction = fixture.refusal("ann", None).await;
    assert!(obstruction.contains("reserves this name"), "{obstruction}");

    fixture.reserve_branch("main").await;
    let other_head = fixture.refusal("ann", Some("topic")).await;
    assert!(other_head.contains("choosing the default branch"), "{other_head}");
    fixture.fork_as_client("bob", None).await.unwrap();
}

#[tokio::test]
async fn forks_that_fail_their_last_check_count_towards_the_creation_limit() {
    for (is_charged, last_check, expected) in [
        (true, crate::push::access_revoked(), 2),
        (false, crate::push::access_revoked(), 2),
        (false, crate::push::authorizer_unavailable(), 4),
    ] {
        let mut fixture = Fixture::new(3, None).await;
        fixture.creator.quota = CreationQuota::new(2);
        for _ in 0..4 {
            let client = Arc::new(GitClient(Err(last_check.clone())));
            let options =
                ForkOptions { is_charged, access_check: Some(client), ..fixture.options() };
            fixture.creator.fork(&fixture.coordinator, options).await.unwrap_err();
        }
        assert_eq!(fixture.count("SELECT count(*) FROM tombstones").await, expected);
        fixture.fork_as_client("bob", None).await.unwrap();
    }
}

#[tokio::test]
async fn rules_do_not_restrict_an_operator() {
    let fixture = Fixture::new(3, None).await;
    fixture.reserve_branch("main").await;
    fixture.fork(None).await.unwrap();
}

/// Saves its input, and decides by the user.
const HOOK: &str = r#"#!/bin/sh
cat >"$0.input"
grep -q '"pusher":"ann"' "$0.input" && echo '{"refused": {"refs/heads/topic": "frozen"}}'
grep -q '"pusher":"eve"' "$0.input" && echo 'no forks' && exit 1
grep -q '"pusher":"joe"' "$0.input" && echo '{malformed'
exit 0
"#;

#[tokio::test]
async fn the_hook_checks_the_refs_of_a_client_as_one_push() {
    let mut fixture = Fixture::new(3, None).await;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("hook");
    std::fs::write(&path, HOOK).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    let settings = PushSettings {
        pre_receive_hook: path.to_str().unwrap().to_owned(),
        pre_receive_timeout: Duration::from_mins(1),
        ..PushSettings::default()
    };
    Arc::get_mut(&mut fixture.coordinator).unwrap().pre_receive_hook =
        PreReceiveHook::new(&settings, &TrustedRoots::default(), TaskTracker::new()).unwrap();

    assert_eq!(fixture.refusal("ann", None).await, "the fork cannot have refs/heads/topic: frozen");
    assert_eq!(fixture.refusal("eve", None).await, "no forks");
    assert!(matches!(
        fixture.fork_as_client("joe", None).await,
        Err(ForkError::Refused(Refusal { kind: RefusalKind::Unavailable, .. }))
    ));
    fixture.fork_as_client("bob", None).await.unwrap();

    let id = fixture.count("SELECT id FROM repositories WHERE name = 'fork'").await;
    let creation = |name: &str| {
        let commit = "a".repeat(40);
        serde_json::json!({ "name": name, "old": null, "new": commit })
    };
    let expected = serde_json::json!({
        "version": 1,
        "repository": "fork",
        "repository_id": id,
        "pusher": "bob",
        "atomic": true,
        "options": [],
        "commands": [creation("refs/heads/main"), creation("refs/heads/topic")],
    });
    let input = std::fs::read(path.with_extension("input")).unwrap();
    assert_eq!(serde_json::from_slice::<serde_json::Value>(&input).unwrap(), expected);
}

#[tokio::test]
async fn stale_refs_are_neither_forked_nor_advertised_while_the_database_is_behind() {
    let fixture = Fixture::new(3, None).await;
    let ahead = "INSERT INTO replicas_ahead SELECT id, 1, version + 1, 0 FROM repositories";
    trued_db::testing::query(&fixture.creator.database, ahead).execute().await.unwrap();
    assert!(fixture.fork(None).await.unwrap_err().to_string().contains("DATABASE_BEHIND"));
    let client = Client::default();
    let advertised = crate::push::advertise(&fixture.coordinator, fixture.source, &client, 0).await;
    assert!(advertised.unwrap_err().to_string().contains("DATABASE_BEHIND"));
}

/// Has a strict rule that forbids nothing.
#[derive(Debug)]
struct StrictPlacement;

impl Placement for StrictPlacement {
    fn evaluate_rules<'a>(
        &'a self,
        _: &'a NewRepository,
        _: &'a [Fileserver],
    ) -> RuleResultsFuture<'a> {
        Box::pin(ready(Ok(vec![RuleResult {
            goal: "eu".to_owned(),
            is_strict: true,
            is_relational: false,
            forbidden: Arc::default(),
            error: None,
        }])))
    }

    fn choose(
        &self,
        repository: &NewRepository,
        eligible: &[&Fileserver],
        retained: Vec<FileserverId>,
        rules: &[RuleResult],
        seed: u64,
    ) -> Selection {
        FirstAvailable.choose(repository, eligible, retained, rules, seed)
    }

    fn accepts_replicas(&self, fileserver: &Fileserver) -> bool {
        FirstAvailable.accepts_replicas(fileserver)
    }
}

/// Forks under a strict rule while the database has the record `version`, and the replicas have 7,
/// 5 and 5. The statements of `controller` run whenever a record becomes due.
async fn fork_strictly(version: i64, controller: &str, emptied: i64) -> Result<(), String> {
    let mut fixture = Fixture::new(3, None).await;
    fixture.creator.placement = Arc::new(StrictPlacement);
    let rewind = format!(
        "UPDATE repositories
            SET record_version = {version}"
    );
    let empty_disks = format!(
        "UPDATE fileservers
            SET empty_since = 1
          WHERE id <= {emptied}"
    );
    let trigger = format!(
        "CREATE TRIGGER controller AFTER INSERT ON due_records
         BEGIN
           {controller};
         END"
    );
    for sql in [&*rewind.leak(), empty_disks.leak(), DELIVERS, trigger.leak()] {
        trued_db::testing::query(&fixture.creator.database, sql).execute().await.unwrap();
    }
    fixture.fork(None).await.map(drop).map_err(|error| error.to_string())
}

const ABSENT: &str = "SELECT 1";
const DELIVERS: &str = "DELETE FROM due_records";

#[tokio::test]
async fn claimed_record_stops_a_fork_only_if_it_is_authentic() {
    let authenticates = "
        UPDATE repositories
           SET record_version = 0;
        DELETE FROM due_records";
    for version in [1, 5] {
        fork_strictly(version, DELIVERS, 0).await.unwrap();
        let error = fork_strictly(version, authenticates, 0).await.unwrap_err();
        assert!(error.contains("that the database lacks"), "{error}");
    }
}

#[tokio::test]
async fn fork_needs_half_of_the_replicas_to_confirm_the_labels() {
    let fails_on_claimant = "
        DELETE FROM due_records
         WHERE fileserver_id > 1";
    let (agreed, unproven, unchecked, alone) = tokio::join!(
        fork_strictly(7, ABSENT, 0),
        fork_strictly(5, fails_on_claimant, 0),
        fork_strictly(5, ABSENT, 0),
        fork_strictly(7, ABSENT, 2),
    );
    assert_eq!((agreed, unproven), (Ok(()), Ok(())));
    for error in [unchecked.unwrap_err(), alone.unwrap_err()] {
        assert!(error.contains("too few replicas of the source"), "{error}");
    }
}
