//! Tests of branch rules, ref limits and submissions. For the fake agents, an update to a greater
//! object ID is a fast-forward.

use super::*;
use crate::push::{AccessCheck, Submission, submit};
use futures::future::BoxFuture;
use trued_db::policy::branch_rules;
use trued_db::testing::permit;
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::labels::Labels;
use trued_model::refusal::Refusal;
use trued_model::refusal::RefusalKind;
use trued_model::write_gate::RefWrite;
use trued_testkit::agent::add_repository;
use trued_testkit::agent::push::{ID, checksum_key};
use trued_testkit::wait_until_async;

const MAIN: &str = "refs/heads/main";
const FORCED: &str = "ng refs/heads/main protected branch: rule guard forbids force pushes";
/// A timeout that no passing test reaches.
const TIMEOUT: Duration = Duration::from_mins(1);

#[derive(Debug)]
struct RefLimit(Vec<String>);

impl AccessCheck for RefLimit {
    fn verify<'a>(&'a self, _: RepositoryId, _: &'a str) -> BoxFuture<'a, Result<(), Refusal>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn ref_limit(&self) -> Option<&[String]> {
        Some(&self.0)
    }

    fn origin(&self) -> Option<&trued_db::serving::pushes::PushOrigin> {
        None
    }
}

async fn start_fleet() -> TestFleet {
    let mut fleet = fleet(ScratchDatabase::sqlite().await.unwrap(), 3).await;
    let settings = &mut Arc::get_mut(&mut fleet.coordinator).unwrap().settings;
    settings.queue_timeout = TIMEOUT;
    settings.rpc_timeout = TIMEOUT;
    settings.stall_timeout = TIMEOUT;
    settings.straggler_timeout = TIMEOUT;
    fleet
}

fn context(limit: Option<&str>) -> PushContext {
    let check =
        |pattern: &str| -> Arc<dyn AccessCheck> { Arc::new(RefLimit(vec![pattern.into()])) };
    let client = Client::new("p", [127, 0, 0, 1].into());
    PushContext { repository: ID, client, access_check: limit.map(check) }
}

fn command(ref_name: &str, old: Option<char>, new: Option<char>) -> RefCommand {
    let value = |digit| RefTarget::Object(oid(digit));
    RefCommand { name: name(ref_name), old: old.map(value), new: new.map(value) }
}

/// Submits a command that must be a fast-forward, without a pack.
async fn submit_as(
    fleet: &TestFleet,
    limit: Option<&str>,
    command: RefCommand,
) -> Result<(), Refusal> {
    let submission = Submission { command, pack: None, fast_forward_only: true, key: None };
    submit(&fleet.coordinator, &context(limit), submission).await
}

async fn update_by_server(fleet: &TestFleet, commands: Vec<RefCommand>) {
    push::update_refs_with_pack(&fleet.coordinator, permit(RefWrite::Grow, ID), "", commands, None)
        .await
        .unwrap();
}

async fn move_main(fleet: &TestFleet, old: char, new: char) -> String {
    push(fleet, &[(oid(old), oid(new), MAIN)]).await.remove(1)
}

#[tokio::test]
async fn protected_branch_only_moves_forward() {
    let fleet = start_fleet().await;
    assert_eq!(move_main(&fleet, 'a', '5').await, "ok refs/heads/main");
    protect(&fleet, MAIN).await;
    assert_eq!(move_main(&fleet, '5', 'c').await, "ok refs/heads/main");
    assert_eq!(move_main(&fleet, 'c', 'b').await, FORCED);

    // No wrong old value disguises the update.
    for commands in [
        vec![(oid('1'), oid('b'), MAIN)],
        vec![(null_oid(), oid('b'), MAIN)],
        vec![(null_oid(), null_oid(), MAIN)],
        vec![(oid('c'), null_oid(), MAIN), create(MAIN)],
        vec![(oid('c'), oid('b'), MAIN), (oid('c'), oid('d'), MAIN)],
    ] {
        let output = push(&fleet, &commands).await;
        assert!(output[1..].iter().all(|line| line.starts_with("ng ")), "{output:?}");
    }
    assert_eq!(fleet.ref_on_replicas(MAIN), [Some('c'); 3]);
    assert_eq!(fleet.in_sync().await, [true; 3]);

    update_by_server(&fleet, vec![command(MAIN, Some('c'), Some('b'))]).await;
    assert!(branch_rules::remove(fleet.db(), "guard").await.unwrap());
    assert_eq!(move_main(&fleet, 'b', 'a').await, "ok refs/heads/main");
}

#[tokio::test]
async fn unknown_ancestry_never_allows_and_excludes_no_replica() {
    let fleet = start_fleet().await;
    protect(&fleet, MAIN).await;
    fleet.inject_fault("fs-1 ancestry refused");
    fleet.inject_fault("fs-2 ancestry refused");
    assert_eq!(move_main(&fleet, 'a', 'b').await, "ok refs/heads/main");
    fleet.inject_fault("fs-3 ancestry refused");
    assert!(move_main(&fleet, 'b', 'c').await.ends_with("is a fast-forward: try again"));
    assert_eq!(fleet.ref_on_replicas(MAIN), [Some('b'); 3]);
    assert_eq!(fleet.in_sync().await, [true; 3]);
}

#[tokio::test]
async fn rule_that_is_added_during_an_upload_holds() {
    let fleet = start_fleet().await;
    for number in 1..=3 {
        fleet.inject_fault(&format!("fs-{number} pack slow"));
    }
    let body = request(CAPABILITIES, &[(oid('a'), oid('1'), MAIN)], b"PACK");
    let add_rule = async {
        let has_arrived = async || fleet.disks.lock().unwrap().bytes.len() == 3;
        wait_until_async("the replicas have the pack", TIMEOUT, has_arrived).await;
        protect(&fleet, MAIN).await;
        fleet.disks.lock().unwrap().faults.clear();
    };
    let (text, ()) = tokio::join!(async { read(send(&fleet, body).await).await }, add_rule);
    assert!(lines(&text)[1].ends_with("rules changed during the push: try again"));
    assert_eq!(fleet.ref_on_replicas(MAIN), [Some('a'); 3]);
}

#[tokio::test]
async fn unreadable_rules_refuse_only_clients() {
    let fleet = start_fleet().await;
    assert_eq!(move_main(&fleet, 'a', 'b').await, "ok refs/heads/main");
    let damage = "UPDATE branch_rules SET version = version + 1, rules = '[7]'";
    trued_db::testing::query(fleet.db(), damage).execute().await.unwrap();
    assert!(move_main(&fleet, 'b', 'c').await.contains("cannot read the branch rules"));
    update_by_server(&fleet, vec![command(MAIN, Some('b'), Some('c'))]).await;
}

#[tokio::test]
async fn label_rule_follows_the_repository_labels() {
    let fleet = start_fleet().await;
    let labels = Labels([("tier".to_owned(), "gold".to_owned())].into());
    branch_rules::set(fleet.db(), &BranchRule { labels, ..guard(MAIN) }).await.unwrap();
    assert!(fleet.coordinator.rules_for(ID).await.unwrap().is_empty());
    let label = "INSERT INTO repository_labels SELECT id, 'tier', 'gold' FROM repositories";
    trued_db::testing::query(fleet.db(), label).execute().await.unwrap();
    assert_eq!(move_main(&fleet, 'a', '1').await, FORCED);
}

#[tokio::test]
async fn tag_and_protected_branch_cannot_share_a_name() {
    let fleet = start_fleet().await;
    protect(&fleet, "refs/heads/*").await;
    let accepted = async |names: &[&str]| {
        let commands: Vec<_> = names.iter().copied().map(create).collect();
        let output = push(&fleet, &commands).await;
        output.iter().filter(|line| line.starts_with("ok ")).count()
    };
    assert_eq!(accepted(&["refs/tags/main"]).await, 0);
    assert_eq!(accepted(&["refs/tags/v1"]).await, 1);
    assert_eq!(accepted(&["refs/heads/v1"]).await, 0);
    assert_eq!(accepted(&["refs/heads/v2", "refs/tags/v2"]).await, 0);
}

#[tokio::test]
async fn ref_limit_covers_names_and_symref_targets() {
    let fleet = start_fleet().await;
    let new = Some(RefTarget::Symbolic(MAIN.to_owned()));
    let link = RefCommand { name: name("refs/heads/agent/link"), old: None, new };
    update_by_server(&fleet, vec![link]).await;
    let limit = Some("refs/heads/agent/*");
    submit_as(&fleet, limit, command("refs/heads/agent/a", None, Some('b'))).await.unwrap();
    for ref_name in [MAIN, "refs/heads/agent/link"] {
        let result = submit_as(&fleet, limit, command(ref_name, Some('a'), Some('b'))).await;
        assert!(matches!(result, Err(Refusal { kind: RefusalKind::Forbidden, .. })), "{result:?}");
    }
    assert_eq!(fleet.ref_on_replicas(MAIN), [Some('a'); 3]);
}

#[tokio::test]
async fn first_branch_becomes_the_default_only_if_its_pusher_may_create_main() {
    for (limit, expected) in [(None, "refs/heads/agent"), (Some("refs/heads/agent"), MAIN)] {
        let fleet = start_fleet().await;
        let checksum = {
            let mut disks = fleet.disks.lock().unwrap();
            for replica in disks.replicas.values_mut() {
                replica.listing.refs.clear();
            }
            disks.replicas["fs-1"].listing.checksum(&checksum_key(), ObjectFormat::Sha1)
        };
        let emptied = add_repository(fleet.db(), "a/empty", 3, &checksum, &fleet.ids).await;
        let context = PushContext { repository: emptied.id, ..context(limit) };
        let command = command("refs/heads/agent", None, Some('b'));
        let submission = Submission { command, pack: None, fast_forward_only: false, key: None };
        submit(&fleet.coordinator, &context, submission).await.unwrap();
        let head = fleet.disks.lock().unwrap().replicas["fs-1"].listing.head.clone();
        assert_eq!(head, RefTarget::Symbolic(expected.to_owned()));
    }
}

#[tokio::test]
async fn submission_has_a_typed_result() {
    let fleet = start_fleet().await;
    let forward = command(MAIN, Some('a'), Some('c'));
    let pack = Some(Box::pin(futures::stream::iter([Ok(Bytes::from(vec![7; 100_000]))])) as _);
    let submission =
        Submission { command: forward.clone(), pack, fast_forward_only: true, key: None };
    submit(&fleet.coordinator, &context(None), submission).await.unwrap();
    assert!(fleet.disks.lock().unwrap().bytes.values().all(|bytes| *bytes == 100_000));

    for (command, expected) in [
        (forward, RefusalKind::Stale),
        (command(MAIN, None, Some('c')), RefusalKind::Stale),
        (command(MAIN, Some('e'), Some('d')), RefusalKind::Stale),
        (command(MAIN, Some('c'), Some('b')), RefusalKind::NotFastForward),
    ] {
        assert_eq!(submit_as(&fleet, None, command).await.unwrap_err().kind, expected);
    }
    for invalid in [
        command("HEAD", Some('c'), Some('d')),
        command("refs/heads/main/below", None, Some('d')),
        command(MAIN, Some('c'), Some('-')),
        command(MAIN, Some('c'), None),
    ] {
        let result = submit_as(&fleet, None, invalid).await;
        assert!(matches!(result, Err(Refusal { kind: RefusalKind::Invalid, .. })), "{result:?}");
    }
    let log = trued_db::testing::push_log(fleet.db(), ID, i64::MAX, 10).await.unwrap();
    assert_eq!(log.iter().map(|row| row.pusher.as_str()).collect::<Vec<_>>(), ["p"]);
}
