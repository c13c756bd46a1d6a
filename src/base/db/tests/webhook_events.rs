//! Tests that the outbox gets one event per committed push, and releases them in order.

mod fleet;

use std::time::Duration;

use trued_model::ByteSize;
use trued_model::event::EventQueue::Repository;
use trued_model::event::FleetEventKind::{self, Push, RepositoryCreated, RepositoryRemoved};
use trued_model::event::GoalFilter;
use trued_model::goal::Severity;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::wire::push::{RefCommand, RefName};
use trued_model::write_gate::{RefWrite, Remove, Undelete};

use super::{execute, fileservers, on_each_engine, query_i64, repository, test_checksum};
use crate::Database;
use crate::serving::pushes::{
    self, Adoption, ClosedState, OpenOutcome, OpenPushRequest, PushEntry, PushHandle,
};
use crate::storage::repositories;
use crate::testing::permit;
use crate::webhook_events::deliveries::{self, WebhookEvent};
use crate::webhook_events::subscriptions::{self, SubscriptionStatus};

pub(super) async fn subscribe(db: &Database, webhook: &str, kinds: &[FleetEventKind]) {
    let filter = GoalFilter { goals: Vec::new(), min_severity: Severity::Low };
    subscriptions::subscribe(db, webhook, kinds, &filter).await.unwrap();
}

/// Opens a batch with one push per entry, which gives its user and number of ref updates.
async fn open(
    db: &Database,
    id: RepositoryId,
    on: &[FileserverId],
    batch: &[(&str, usize)],
) -> PushHandle {
    let command = RefCommand { name: RefName(b"refs/heads/\xff".to_vec()), old: None, new: None };
    let commands = vec![command; 1_001];
    let entries: Vec<_> = batch
        .iter()
        .map(|&(pusher, count)| PushEntry {
            pusher,
            origin: None,
            key: None,
            commands: &commands[..count],
        })
        .collect();
    let base_version = repositories::by_id(db, id).await.unwrap().unwrap().version;
    let request = OpenPushRequest {
        permit: permit(RefWrite::Grow, id),
        router: "r1",
        base_version,
        push: entries[0],
        batched: &entries[1..],
        new: test_checksum(2),
        ready: on,
        lease: Duration::from_mins(1),
        min_epoch: 0,
    };
    let OpenOutcome::Open(open) = pushes::open(db, &request).await.unwrap() else {
        panic!("the push did not open")
    };
    PushHandle { repository: id, id: open.id, epoch: open.epoch, base_version }
}

async fn commit(db: &Database, id: RepositoryId, on: &[FileserverId], batch: &[(&str, usize)]) {
    let push = open(db, id, on, batch).await;
    assert!(pushes::commit(db, push, &test_checksum(2), on, ByteSize::ZERO).await.unwrap());
}

/// Acknowledges events until none is due, and returns them.
async fn drain(db: &Database, webhook: &str) -> Vec<WebhookEvent> {
    let mut all = Vec::new();
    while let Some(event) = deliveries::due(db, webhook, Repository, 1).await.unwrap().pop() {
        deliveries::acknowledge(db, &event).await.unwrap();
        all.push(event);
    }
    all
}

fn pushers(events: &[WebhookEvent]) -> Vec<&str> {
    events.iter().map(|event| event.pusher.as_str()).collect()
}

on_each_engine! {
    async fn every_committed_change_has_one_event(db) {
        let on = fileservers(db, 3).await;
        let new = test_checksum(2);
        let id = repository(db, "r", 3, &on).await.id;
        commit(db, id, &on, &[("unsubscribed", 1)]).await;
        subscribe(db, "ci", &[Push]).await;
        commit(db, id, &on, &[("ann", 1), ("bob", 1_001), ("cy", 1_000)]).await;
        let push = open(db, id, &on, &[("aborted", 1), ("aborted", 1)]).await;
        assert!(pushes::abort(db, push, &[]).await.unwrap());
        for (pusher, committed) in [("aborted", false), ("recovered", true)] {
            let push = open(db, id, &on, &[(pusher, 1), (pusher, 0)]).await;
            for is_first in [true, false] {
                let state = if committed { ClosedState::Committed } else { ClosedState::Aborted };
                let closed = pushes::close_recovered(db, push, state, &new, &on, "w").await;
                assert_eq!(closed.unwrap(), is_first);
            }
        }
        open(db, id, &on, &[("overruled", 1)]).await;
        let adoption = Adoption {
            repository: id,
            epoch: pushes::fence_all(db, id).await.unwrap().unwrap(),
            version: 5,
            next_version_number: 9,
            from: on[0],
            checksum: new,
            matching: &on,
            by: "w",
        };
        assert!(pushes::adopt(db, &adoption).await.unwrap());
        execute(db, "DELETE FROM pushes").await;
        execute(db, "DELETE FROM replicas").await;
        execute(db, "DELETE FROM repositories").await;

        let events = drain(db, "ci").await;
        assert_eq!(pushers(&events), ["ann", "bob", "cy", "recovered", "recovered", ""]);
        let summary = |event: &WebhookEvent| {
            assert_eq!(event.repository.as_deref(), Some("r"));
            assert_eq!(event.repository_id, Some(id));
            let commands: Vec<RefCommand> = serde_json::from_str(&event.commands).unwrap();
            (event.version, commands.len(), event.truncated, event.push_id.is_some())
        };
        let expected = [
            (3, 1, false, true),
            (3, 1_000, true, true),
            (3, 1_000, false, true),
            (5, 1, false, true),
            (5, 0, false, true),
            (9, 0, true, false),
        ];
        assert_eq!(events.iter().map(summary).collect::<Vec<_>>(), expected);
        assert_eq!(query_i64(db, "SELECT count(*) FROM webhook_events").await, 0);
    }

    async fn creation_and_removal_are_in_order_with_pushes(db) {
        let on = fileservers(db, 3).await;
        subscribe(db, "ci", &[RepositoryCreated, Push, RepositoryRemoved]).await;
        subscribe(db, "removals", &[RepositoryRemoved]).await;
        let id = repository(db, "r", 3, &on).await.id;
        commit(db, id, &on, &[("ann", 1)]).await;
        repositories::remove(db, permit(Remove, id)).await.unwrap();
        repositories::remove(db, permit(Remove, id)).await.unwrap_err();
        repositories::check_undelete(db, id, "s").await.unwrap();
        repositories::undelete(db, id, &permit(Undelete::OwnName, "s")).await.unwrap();

        assert_eq!(deliveries::due(db, "ci", Repository, 9).await.unwrap().len(), 1);
        let events = drain(db, "ci").await.into_iter();
        let events: Vec<_> =
            events.map(|event| format!("{} {}", event.event, event.repository.unwrap())).collect();
        let expected =
            ["repository-created r", "push r", "repository-removed r", "repository-created s"];
        assert_eq!(events, expected);
        assert_eq!(drain(db, "removals").await.len(), 1);
    }

    async fn failed_event_blocks_only_its_own_queue(db) {
        let on = fileservers(db, 3).await;
        let one = repository(db, "one", 3, &on).await.id;
        let two = repository(db, "two", 3, &on).await.id;
        for webhook in ["ci", "other", "gone", "ci"] {
            subscribe(db, webhook, &[Push]).await;
        }
        commit(db, one, &on, &[("a", 1), ("b", 1)]).await;
        commit(db, two, &on, &[("c", 1)]).await;
        let due = deliveries::due(db, "ci", Repository, 9).await.unwrap();
        assert_eq!(pushers(&due), ["a", "c"]);
        deliveries::defer(db, &due[0], "rejected", Duration::from_mins(10)).await.unwrap();
        commit(db, one, &on, &[("d", 1)]).await;
        subscriptions::unsubscribe(db, "gone", Repository).await.unwrap();
        commit(db, two, &on, &[("e", 1)]).await;
        assert_eq!(pushers(&drain(db, "other").await), ["a", "b", "c", "d", "e"]);
        assert_eq!(pushers(&drain(db, "ci").await), ["c", "e"]);
        for (webhook, subscribed, undelivered) in [("ci", true, 3), ("gone", false, 0)] {
            let expected = SubscriptionStatus { subscribed, active: false, undelivered };
            assert_eq!(subscriptions::status(db, webhook, Repository).await.unwrap(), expected);
        }
        deliveries::defer(db, &due[0], "rejected", Duration::ZERO).await.unwrap();
        let events = drain(db, "ci").await;
        assert_eq!(pushers(&events), vec!["a", "b", "d"]);
        assert_eq!(events[0].failures, 2);
    }

    async fn acknowledgement_racing_a_push_strands_no_event(db) {
        let on = fileservers(db, 3).await;
        let id = repository(db, "r", 3, &on).await.id;
        subscribe(db, "ci", &[Push]).await;
        commit(db, id, &on, &[("ann", 1)]).await;
        for round in 0..20 {
            let due = deliveries::due(db, "ci", Repository, 9).await.unwrap();
            assert_eq!(due.len(), 1, "round {round}");
            let push = open(db, id, &on, &[("ann", 1)]).await;
            let new = test_checksum(2);
            let (committed, acknowledged) = tokio::join!(
                pushes::commit(db, push, &new, &on, ByteSize::ZERO),
                deliveries::acknowledge(db, &due[0]),
            );
            assert!(committed.unwrap() && acknowledged.is_ok());
        }
    }
}
