//! Tests that pushes are serialized, fenced by an epoch, and closed exactly once.

use std::time::Duration;

use trued_model::fleet::Replica;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::wire::PackStats;
use trued_model::wire::push::{RefCommand, RefName};
use trued_model::write_gate::{Adopt, Configure, RefWrite, RequestRewind};
use trued_model::{ByteSize, Millis, Timestamp};

use super::{
    STATEMENTS, execute, fileservers, next_tick, on_each_engine, query_i64, repository,
    test_checksum,
};
use crate::reconcile::history::{HistoryTable, expire};
use crate::reconcile::repository_state;
use crate::serving::pushes::rewind::{self, Rewind, RewindRequest};
use crate::serving::pushes::{
    self, Adoption, ClosedState, OpenOutcome, OpenPush, OpenPushRequest, PushEntry, PushHandle,
    turn,
};
use crate::storage::guards::WriteOutcome;
use crate::storage::replicas::{ReplicaMeasurement, record};
use crate::storage::repositories;
use crate::testing::permit;
use crate::{Database, route_leases};

const LEASE: Duration = Duration::from_mins(1);

async fn closed_epoch(db: &Database, id: RepositoryId) -> Option<i64> {
    repository_state::read(db, id, &[]).await.unwrap().map(|state| state.fence)
}

fn commands() -> Vec<RefCommand> {
    vec![RefCommand { name: RefName(b"refs/heads/\xff".to_vec()), old: None, new: None }]
}

async fn try_open(
    db: &Database,
    id: RepositoryId,
    base_version: i64,
    ready: &[FileserverId],
) -> OpenOutcome {
    try_open_batch(db, id, base_version, ready, &[]).await
}

async fn try_open_batch(
    db: &Database,
    id: RepositoryId,
    base_version: i64,
    ready: &[FileserverId],
    batched: &[PushEntry<'_>],
) -> OpenOutcome {
    let commands = commands();
    let new = test_checksum(2);
    let opening = OpenPushRequest {
        permit: permit(RefWrite::Grow, id),
        router: "r1",
        base_version,
        push: PushEntry { pusher: "ann", origin: None, key: None, commands: &commands },
        batched,
        new,
        ready,
        lease: LEASE,
        min_epoch: 0,
    };
    pushes::open(db, &opening).await.unwrap()
}

async fn opened(
    db: &Database,
    id: RepositoryId,
    base_version: i64,
    ready: &[FileserverId],
) -> OpenPush {
    match try_open(db, id, base_version, ready).await {
        OpenOutcome::Open(open) => open,
        other => panic!("{other:?}"),
    }
}

fn closing(id: RepositoryId, open: &OpenPush) -> PushHandle {
    PushHandle { repository: id, id: open.id, epoch: open.epoch, base_version: open.base_version }
}

async fn replica(db: &Database, id: RepositoryId, on: FileserverId) -> Replica {
    let all = repositories::replicas_of(db, &[id]).await.unwrap();
    all.into_iter().find(|replica| replica.fileserver_id == on).unwrap()
}

async fn in_sync(db: &Database, id: RepositoryId, on: &[FileserverId]) -> Vec<bool> {
    let mut all = Vec::new();
    for one in on {
        all.push(replica(db, id, *one).await.in_sync);
    }
    all
}

async fn version(db: &Database, id: RepositoryId) -> i64 {
    repositories::by_ids(db, &[id]).await.unwrap()[0].version
}

on_each_engine! {
    async fn lone_push_needs_few_statements(db) {
        let on = fileservers(db, 3).await;
        let id = repository(db, "r", 3, &on).await.id;
        STATEMENTS.set(0);
        pushes::state(db, id).await.unwrap().unwrap();
        assert_eq!(STATEMENTS.take(), 1);
        let push = closing(id, &opened(db, id, 1, &on).await);
        assert_eq!(STATEMENTS.take(), 3);
        assert!(pushes::commit(db, push, &test_checksum(2), &on, ByteSize::ZERO).await.unwrap());
        assert_eq!(STATEMENTS.take(), 3);
    }

    async fn state_has_the_repository_its_open_push_and_its_replicas(db) {
        let on = fileservers(db, 3).await;
        let id = repository(db, "r", 3, &on).await.id;
        let open = opened(db, id, 1, &on).await;
        let state = pushes::state(db, id).await.unwrap().unwrap();
        assert_eq!(Some(state.repository), repositories::by_id(db, id).await.unwrap());
        assert_eq!(state.blockers.open_push.unwrap().id, open.id);
        assert_eq!(state.replicas.iter().map(|replica| replica.id).collect::<Vec<_>>(), on);
        assert_eq!(state.replicas[0].endpoint.name, "fs1");
        assert!(!state.has_route_leases);

        route_leases::record(db, "r", "r").await.unwrap();
        execute(db, "DELETE FROM replicas").await;
        let state = pushes::state(db, id).await.unwrap().unwrap();
        assert!(state.has_route_leases && state.replicas.is_empty());
        assert!(pushes::state(db, RepositoryId(id.0 + 1)).await.unwrap().is_none());
    }

    async fn refused_open_and_stale_commit_change_nothing(db) {
        let on = fileservers(db, 3).await;
        let id = repository(db, "r", 3, &on).await.id;
        let push = closing(id, &opened(db, id, 1, &on).await);
        let before = repositories::by_id(db, id).await.unwrap();

        assert!(matches!(try_open(db, id, 1, &on).await, OpenOutcome::Busy(_)));
        let stale = PushHandle { epoch: push.epoch - 1, ..push };
        let new = test_checksum(2);
        assert!(!pushes::commit(db, stale, &new, &on[..1], ByteSize::ZERO).await.unwrap());
        let closed = pushes::close_recovered(db, stale, ClosedState::Aborted, &new, &[], "w").await;
        assert!(!closed.unwrap());

        assert_eq!(repositories::by_id(db, id).await.unwrap(), before);
        assert_eq!(in_sync(db, id, &on).await, [true; 3]);
    }

    async fn push_counts_as_use_unless_it_updates_a_mirror(db) {
        let on = fileservers(db, 3).await;
        for (name, is_mirror) in [("pushed", false), ("mirror", true)] {
            let id = repository(db, name, 3, &on).await.id;
            let open = opened(db, id, 1, &on).await;
            if is_mirror {
                let mirror = r"
                    INSERT INTO mirrors (repository_id, url, refs, interval_ms, due_at, created_at)
                    SELECT id, 'https://example.com/a', 'refs/*', 60000, 0, 0
                      FROM repositories
                     WHERE name = 'mirror'";
                execute(db, mirror).await;
            }
            let later = next_tick(db).await;
            let new = test_checksum(2);
            pushes::commit(db, closing(id, &open), &new, &on, ByteSize::ZERO).await.unwrap();
            let times = crate::serving::use_times::of(db, id).await.unwrap().unwrap();
            assert_eq!(times.last_pushed_at.is_none(), is_mirror, "{name}");
            assert_eq!(times.last_used_at < later, is_mirror, "{name}");
        }
    }

    async fn a_key_belongs_to_one_push_until_that_aborts(db) {
        let on = fileservers(db, 3).await;
        let commands = commands();
        let key = pushes::IdempotencyKey { key: "k".to_owned(), digest: "d".to_owned() };
        let keyed = PushEntry { pusher: "ann", origin: None, key: Some(&key), commands: &commands };
        let first = repository(db, "first", 3, &on).await.id;
        let second = repository(db, "second", 3, &on).await.id;
        let state = async || pushes::by_key(db, &key).await.unwrap().map(|push| push.is_committed);

        assert_eq!(try_open_batch(db, first, 1, &on, &[keyed, keyed]).await, OpenOutcome::KeyTaken);
        assert_eq!(state().await, None);
        let OpenOutcome::Open(open) = try_open_batch(db, first, 1, &on, &[keyed]).await else {
            panic!("the key is free");
        };
        assert_eq!(state().await, Some(false));
        let request = OpenPushRequest {
            permit: permit(RefWrite::Grow, second),
            router: "r2",
            base_version: 1,
            push: keyed,
            batched: &[],
            new: test_checksum(2),
            ready: &on,
            lease: LEASE,
            min_epoch: 0,
        };
        assert_eq!(pushes::open(db, &request).await.unwrap(), OpenOutcome::KeyTaken);
        assert!(pushes::abort(db, closing(first, &open), &[]).await.unwrap());

        for commits in [false, true] {
            let OpenOutcome::Open(open) = pushes::open(db, &request).await.unwrap() else {
                panic!("an aborted push keeps its key");
            };
            let push = closing(second, &open);
            if commits {
                assert!(pushes::commit(db, push, &request.new, &on, ByteSize::ZERO).await.unwrap());
            } else {
                assert!(pushes::abort(db, push, &[]).await.unwrap());
            }
            assert_eq!(state().await, commits.then_some(true));
        }
        assert_eq!(try_open_batch(db, first, 1, &on, &[keyed]).await, OpenOutcome::KeyTaken);
        assert_eq!(pushes::by_key(db, &key).await.unwrap().unwrap().commands.0, commands);
    }

    async fn batched_pushes_close_with_open_push(db) {
        let on = fileservers(db, 3).await;
        let one = commands();
        let two = [commands(), commands()].concat();
        let batched = [
            PushEntry { pusher: "bob \"b\"", origin: None, key: None, commands: &two },
            PushEntry { pusher: "", origin: None, key: None, commands: &one },
        ];
        let open_batch = async |name: &str| {
            let id = repository(db, name, 3, &on).await.id;
            match try_open_batch(db, id, 1, &on, &batched).await {
                OpenOutcome::Open(open) => closing(id, &open),
                other => panic!("{other:?}"),
            }
        };
        let assert_log = async |id: RepositoryId, state: &str, recovered_by: Option<&str>| {
            let log = crate::testing::push_log(db, id, i64::MAX, 10).await.unwrap();
            let entries: Vec<_> =
                log.iter().rev().map(|row| (row.pusher.as_str(), &row.commands)).collect();
            assert_eq!(entries, [("ann", &one), ("bob \"b\"", &two), ("", &one)]);
            for row in &log {
                assert_eq!(row.state.as_str(), state);
                assert_eq!(row.recovered_by.as_deref(), recovered_by);
                assert_eq!(row.base_version, 1);
                assert_eq!(row.closed_at.is_none(), state == "open");
            }
        };
        let untouched = open_batch("untouched").await;
        let new = test_checksum(2);

        let push = open_batch("committed").await;
        let stale = PushHandle { epoch: push.epoch - 1, ..push };
        assert!(!pushes::abort(db, stale, &[]).await.unwrap());
        assert_log(push.repository, "open", None).await;
        assert!(pushes::commit(db, push, &new, &on, ByteSize::ZERO).await.unwrap());
        assert_log(push.repository, "committed", None).await;
        assert_eq!(version(db, push.repository).await, 2, "a batch is one version");

        let push = open_batch("aborted").await;
        assert!(pushes::abort(db, push, &[]).await.unwrap());
        let log = crate::testing::push_log(db, push.repository, i64::MAX, 10).await.unwrap();
        assert_eq!(log.iter().map(|row| row.state.as_str()).collect::<Vec<_>>(), ["aborted"]);

        for (name, state) in [("recovered", "committed"), ("given-up", "aborted")] {
            let push = open_batch(name).await;
            let own = Some(pushes::OwnPush { id: push.id, epoch: push.epoch });
            let claimed = pushes::take_over(db, push.repository, "w", own, LEASE).await.unwrap();
            let handle = claimed.unwrap().handle;
            let closed =
                if state == "committed" { ClosedState::Committed } else { ClosedState::Aborted };
            assert!(pushes::close_recovered(db, handle, closed, &new, &on, "w").await.unwrap());
            assert_log(push.repository, state, Some("w")).await;
        }

        let id = open_batch("adopted").await.repository;
        let adoption = Adoption {
            repository: id,
            epoch: pushes::fence_all(db, id).await.unwrap().unwrap(),
            version: 1,
            next_version_number: 8,
            from: on[1],
            checksum: test_checksum(9),
            matching: &on[1..2],
            by: "w",
        };
        assert!(pushes::adopt(db, &adoption).await.unwrap());
        assert_log(id, "aborted", Some("w")).await;
        assert_log(untouched.repository, "open", None).await;
    }

    async fn reservation_lasts_until_used_released_or_expired(db) {
        let on = fileservers(db, 3).await;
        let id = repository(db, "r", 3, &on).await.id;
        let end = "SELECT COALESCE(next_router_until, 0) FROM repositories";
        let next_router = async || pushes::blockers(db, id).await.unwrap().next_router;
        // Repeats the calls if the machine was so slow that the reservation expired meanwhile.
        let reserve_first = async |first: &str, second: &str| loop {
            turn::reserve(db, id, first).await.unwrap();
            let until = query_i64(db, end).await;
            turn::reserve(db, id, second).await.unwrap();
            turn::release(db, id, second).await.unwrap();
            let next = next_router().await;
            if query_i64(db, "SELECT now FROM clock").await < until {
                assert_eq!(next.as_deref(), Some(first));
                break;
            }
        };
        reserve_first("r1", "r2").await;
        turn::release(db, id, "r1").await.unwrap();
        assert_eq!(query_i64(db, end).await, 0);
        // A reservation far in the future predates a backward clock step.
        for set_end in [
            "UPDATE repositories SET next_router = 'r3', next_router_until = 1",
            "UPDATE repositories SET next_router = 'r3', next_router_until = 99999999999999",
        ] {
            execute(db, set_end).await;
            assert_eq!(next_router().await, None);
            reserve_first("r2", "r1").await;
        }
        opened(db, id, 1, &on).await;
        assert_eq!(query_i64(db, end).await, 0, "opening a push ends the reservation");
    }

    async fn raised_replication_factor_keeps_write_quorum(db) {
        let on = fileservers(db, 4).await;
        let id = repository(db, "r", 3, &on[..3]).await.id;
        let raised = repositories::set_replication_factor(db, permit(Configure, id), 4).await.unwrap();
        assert_eq!(raised.replication_factor, 4);
        assert_eq!(raised.voter_count, 3);
        // Two of three replicas are a quorum. With four voters they would not be.
        assert_eq!(opened(db, id, 1, &on[..2]).await.voter_count, 3);
        let raised = repositories::set_replication_factor(db, permit(Configure, id), 5).await.unwrap();
        assert_eq!(raised.voter_count, 3, "an open push neither blocks a raise nor is affected");
    }

    async fn push_opens_with_voters_and_commits_with_participants(db) {
        let on = fileservers(db, 3).await;
        let id = repository(db, "r", 3, &on).await.id;
        let open = opened(db, id, 1, &on).await;
        assert_eq!(open.epoch, 1);
        assert_eq!(open.base, test_checksum(1));
        assert_eq!(open.voter_count, 3);
        assert_eq!(open.participants.voters, on);
        assert_eq!(open.participants.followers.len(), 0);
        assert_eq!(
            closed_epoch(db, id).await,
            Some(0),
            "the push's epoch is still open"
        );
        assert!(pushes::renew(db, open.id, 1, LEASE).await.unwrap());
        assert_eq!(pushes::was_committed(db, open.id).await.unwrap(), None);
        let done =
            pushes::commit(db, closing(id, &open), &test_checksum(2), &on[..2], ByteSize::new(500))
                .await;
        assert!(done.unwrap());
        let row = &repositories::by_ids(db, &[id]).await.unwrap()[0];
        assert_eq!(row.version, 2);
        assert_eq!(row.checksum, Some(test_checksum(2)));
        assert_eq!(row.bytes, ByteSize::new(500));
        assert_eq!(row.push_epoch, 1);
        assert_eq!(in_sync(db, id, &on).await, [true, true, false]);
        let healthy = replica(db, id, on[0]).await;
        assert_eq!(healthy.version, Some(2));
        assert_eq!(healthy.checksum, Some(test_checksum(2)));
        assert_eq!(healthy.bytes, ByteSize::new(500));
        assert!(replica(db, id, on[2]).await.out_of_sync_since.is_some());
        assert_eq!(pushes::was_committed(db, open.id).await.unwrap(), Some(true));
        assert_eq!(closed_epoch(db, id).await, Some(1));
        assert!(
            !pushes::renew(db, open.id, 1, LEASE).await.unwrap(),
            "a closed push cannot be renewed"
        );
        assert!(
            !pushes::abort(db, closing(id, &open), &[]).await.unwrap(),
            "a push closes only once"
        );
    }

    async fn replica_size_is_updated_in_steps(db) {
        let on = fileservers(db, 3).await;
        let id = repository(db, "r", 3, &on).await.id;
        let pushed = async |bytes| {
            let open = opened(db, id, version(db, id).await, &on).await;
            assert!(
                pushes::commit(
                    db,
                    closing(id, &open),
                    &test_checksum(2),
                    &on,
                    ByteSize::new(bytes)
                )
                .await
                .unwrap()
            );
            let row = repositories::by_id(db, id).await.unwrap().unwrap();
            (row.bytes.as_u64(), replica(db, id, on[0]).await.bytes.as_u64())
        };
        assert_eq!(pushed(3_200_000).await, (3_200_000, 3_200_000));
        assert_eq!(
            pushed(3_300_000).await,
            (3_300_000, 3_200_000),
            "a difference of up to 1/32 is not written"
        );
        assert_eq!(pushed(3_300_001).await, (3_300_001, 3_300_001), "small steps add up");
        assert_eq!(pushed(3_000_000).await, (3_000_000, 3_000_000), "decreases are written too");
        assert_eq!(pushed(0).await, (3_000_000, 3_000_000), "not measured");
    }

    async fn pack_statistics_change_only_when_reported(db) {
        let on = fileservers(db, 3).await;
        let id = repository(db, "r", 3, &on).await.id;
        let push = async |sizes: pushes::ReplicaSizes| {
            let open = opened(db, id, version(db, id).await, &on).await;
            let new = test_checksum(2);
            assert!(pushes::commit(db, closing(id, &open), &new, &on, sizes).await.unwrap());
        };
        let most_packs = "SELECT max(packs) FROM replicas";
        let before = query_i64(db, most_packs).await;
        for _ in 0..22 {
            push(ByteSize::new(3_000_000).into()).await;
        }
        assert_eq!(query_i64(db, most_packs).await, before);

        let unpacked_bytes = ByteSize::gib(5);
        let stats = PackStats {
            packs: 3,
            loose: 4,
            indexed: true,
            unpacked_bytes,
            old_packs: 1,
            base: None,
        };
        let largest = ByteSize::new(3_000_002);
        push(pushes::ReplicaSizes { largest, pack_stats: vec![(on[1], stats)] }).await;
        let reported = r"
            SELECT count(*)
              FROM replicas
             WHERE packs = 3 AND loose = 4 AND indexed AND unpacked_bytes = 5368709120
               AND old_packs = 1";
        assert_eq!(query_i64(db, reported).await, 1);
        assert_eq!(replica(db, id, on[1]).await.bytes, largest, "written with the statistics");
    }

    async fn only_one_push_is_open_at_current_version(db) {
        let on = fileservers(db, 3).await;
        let id = repository(db, "r", 3, &on).await.id;
        assert_eq!(try_open(db, id, 0, &on).await, OpenOutcome::VersionChanged);
        assert_eq!(try_open(db, RepositoryId(99), 1, &on).await, OpenOutcome::Removed);
        let outcome = try_open(db, id, 1, &on[..1]).await;
        assert!(matches!(outcome, OpenOutcome::NoQuorum(few) if few.needed == 2));
        let open = opened(db, id, 1, &on).await;
        let OpenOutcome::Busy(ahead) = try_open(db, id, 1, &on).await else {
            panic!("expected another open push")
        };
        assert!(
            ahead.id == open.id
                && ahead.left_ms.to_duration() > LEASE / 2
                && ahead.undecided.is_none()
        );
        pushes::abort(db, closing(id, &open), &on[2..]).await.unwrap();
        assert_eq!(version(db, id).await, 1, "an abort keeps the version");
        assert_eq!(
            in_sync(db, id, &on).await,
            [true, true, false],
            "a diverged replica is marked immediately"
        );
        let next = opened(db, id, 1, &on).await;
        assert_eq!(next.epoch, 2, "the diverged replica does not vote");
        assert_eq!(next.participants.voters.len(), 2, "the diverged replica does not vote");
    }

    async fn write_lock_rejects_pushes_with_reason(db) {
        let on = fileservers(db, 3).await;
        let id = repository(db, "r", 3, &on).await.id;
        execute(
            db,
            r"UPDATE repositories
                 SET write_lock_until = (SELECT now FROM clock) + 9000, write_lock_reason = 'w'",
        )
        .await;
        let OpenOutcome::Locked(lock) = try_open(db, id, 1, &on).await else {
            panic!("expected the write lock")
        };
        assert!(lock.reason == "w" && lock.remaining > Duration::from_secs(5));
        assert_eq!(pushes::blockers(db, id).await.unwrap().lock.unwrap().reason, "w");
        execute(db, "UPDATE repositories SET write_lock_until = (SELECT now FROM clock) - 1").await;
        opened(db, id, 1, &on).await;
    }

    async fn write_barrier_pauses_pushes_until_released_or_expired(db) {
        let on = fileservers(db, 3).await;
        let row = repository(db, "r", 3, &on).await;
        let id = row.id;
        let epoch = row.repair_epoch;
        assert_eq!(
            pushes::barrier::raise(db, id, epoch - 1).await.unwrap(),
            None,
            "a superseded attempt"
        );
        let until = pushes::barrier::raise(db, id, epoch).await.unwrap().unwrap();
        pushes::barrier::release(db, id, until - Duration::from_millis(1)).await.unwrap();
        assert_eq!(try_open(db, id, 1, &on).await, OpenOutcome::Paused);
        let state = pushes::blockers(db, id).await.unwrap();
        assert!(state.paused && state.lock.is_none());
        pushes::barrier::release(db, id, until).await.unwrap();
        assert!(!pushes::blockers(db, id).await.unwrap().paused);
        execute(
            db,
            "UPDATE repositories SET write_barrier_until = (SELECT now FROM clock) + 3600000",
        )
        .await;
        assert!(!pushes::blockers(db, id).await.unwrap().paused, "the clock stepped back");
        execute(db, "UPDATE repositories SET write_barrier_until = (SELECT now FROM clock) - 1")
            .await;
        opened(db, id, 1, &on).await;
    }

    async fn push_between_reads_does_not_disqualify_source(db) {
        let on = fileservers(db, 3).await;
        let before = repository(db, "r", 3, &on).await;
        let open = opened(db, before.id, 1, &on).await;
        pushes::commit(db, closing(before.id, &open), &test_checksum(2), &on[..2], ByteSize::ZERO)
            .await
            .unwrap();
        assert!(replica(db, before.id, on[0]).await.is_authoritative(&before));
        assert!(!replica(db, before.id, on[2]).await.is_authoritative(&before));
    }

    async fn probes_report_only_new_changes(db) {
        use trued_model::goal::GoalEvent::{InventoryDrift, PushBurst, ReplicaStale, UsageChanged};
        let on = fileservers(db, 3).await;
        let id = repository(db, "r", 3, &on).await.id;
        let probe = async |since| {
            Vec::from_iter(crate::reconcile::change_probes::poll(db, since).await.unwrap().events)
        };
        let push = async |versions: std::ops::RangeInclusive<i64>, reached: usize| {
            let since = db.now().await.unwrap();
            next_tick(db).await;
            for version in versions {
                let open = opened(db, id, version, &on).await;
                let sum = test_checksum(1);
                pushes::commit(db, closing(id, &open), &sum, &on[..reached], ByteSize::ZERO)
                    .await
                    .unwrap();
            }
            let mut events = probe(since).await;
            assert_eq!(events.pop(), Some(UsageChanged));
            events
        };
        assert_eq!(push(1..=20, 3).await, []);
        assert_eq!(push(21..=21, 3).await, [PushBurst]);
        assert_eq!(push(22..=39, 3).await, [], "the burst was reported");
        assert_eq!(push(40..=40, 3).await, [PushBurst]);
        assert_eq!(push(41..=41, 2).await, [ReplicaStale]);
        let since = db.now().await.unwrap();
        next_tick(db).await;
        crate::storage::inventory::request_verification(db, id, on[0]).await.unwrap();
        assert_eq!(probe(since).await, [InventoryDrift]);
        let later = db.now().await.unwrap();
        assert_eq!(probe(later).await, []);
        execute(db, "UPDATE fileservers SET health_since = (SELECT now FROM clock) + 1").await;
        assert_eq!(probe(later).await, [ReplicaStale], "the fileserver came back");
    }

    async fn concurrent_opens_allow_one_push(db) {
        let on = fileservers(db, 3).await;
        let id = repository(db, "r", 3, &on).await.id;
        for round in 1..=20 {
            let (one, two) =
                tokio::join!(try_open(db, id, round, &on), try_open(db, id, round, &on));
            let mut open = Vec::new();
            let mut busy = 0;
            for opened in [one, two] {
                match opened {
                    OpenOutcome::Open(one) => open.push(one),
                    OpenOutcome::Busy(_) => busy += 1,
                    other => panic!("{other:?}"),
                }
            }
            assert_eq!(open.len(), 1);
            assert_eq!(busy, 1);
            assert!(
                pushes::commit(db, closing(id, &open[0]), &test_checksum(1), &on, ByteSize::ZERO)
                    .await
                    .unwrap()
            );
        }
        assert_eq!(version(db, id).await, 21);
    }

    async fn push_can_be_taken_over_after_clock_rollback(db) {
        let on = fileservers(db, 3).await;
        let id = repository(db, "r", 3, &on).await.id;
        opened(db, id, 1, &on).await;
        execute(db, "UPDATE pushes SET lease_until = lease_until + 86400000").await;
        let ahead = pushes::blockers(db, id).await.unwrap().open_push.unwrap();
        assert!(ahead.left_ms < Millis::ZERO, "the lease counts as expired");
        assert!(pushes::take_over(db, id, "r2", None, LEASE).await.unwrap().is_some());
    }

    async fn original_router_cannot_close_after_takeover(db) {
        let on = fileservers(db, 3).await;
        let id = repository(db, "r", 3, &on).await.id;
        let open = opened(db, id, 1, &on).await;
        assert!(
            pushes::take_over(db, id, "r2", None, LEASE).await.unwrap().is_none(),
            "the lease is still valid"
        );
        execute(db, "UPDATE pushes SET lease_until = (SELECT now FROM clock) - 1").await;
        let taken = pushes::take_over(db, id, "r2", None, LEASE).await.unwrap().unwrap();
        assert_eq!(taken.handle.epoch, 2);
        assert_eq!(taken.fence_epoch(), 1);
        assert_eq!(taken.new, test_checksum(2));
        assert_eq!(taken.voters, on);
        assert_eq!(taken.replicas.len(), 3);
        assert!(
            pushes::take_over(db, id, "r3", None, LEASE).await.unwrap().is_none(),
            "only one router recovers the push"
        );
        assert!(!pushes::renew(db, open.id, open.epoch, LEASE).await.unwrap());
        assert!(
            !pushes::commit(db, closing(id, &open), &test_checksum(2), &on, ByteSize::ZERO)
                .await
                .unwrap()
        );
        assert!(!pushes::abort(db, closing(id, &open), &[]).await.unwrap());
        assert_eq!(
            closed_epoch(db, id).await,
            Some(1),
            "the original epoch is closed"
        );
        let state = ClosedState::Aborted;
        let recovered =
            pushes::close_recovered(db, taken.handle, state, &test_checksum(1), &on[..2], "r2")
                .await;
        assert!(recovered.unwrap());
        assert_eq!(
            version(db, id).await,
            2,
            "a recovered abort bumps the version, because an unreachable replica may have \
             committed"
        );
        assert_eq!(in_sync(db, id, &on).await, [true, true, false]);
        assert_eq!(replica(db, id, on[0]).await.version, Some(2));
        assert_eq!(
            query_i64(
                db,
                "SELECT count(*) FROM pushes WHERE state = 'aborted' AND recovered_by = 'r2'"
            )
            .await,
            1
        );
        assert!(opened(db, id, 2, &on).await.epoch > taken.handle.epoch);
    }

    async fn router_takes_over_own_push_immediately(db) {
        let on = fileservers(db, 3).await;
        let id = repository(db, "r", 3, &on).await.id;
        let open = opened(db, id, 1, &on).await;
        let own = Some(pushes::OwnPush { id: open.id, epoch: open.epoch });
        let taken = pushes::take_over(db, id, "r1", own, LEASE).await.unwrap().unwrap();
        assert!(
            pushes::take_over(db, id, "r1", own, LEASE).await.unwrap().is_none(),
            "the epoch is stale"
        );
        assert!(pushes::mark_undecided(db, taken.handle, "few fit").await.unwrap());
        let ahead = pushes::blockers(db, id).await.unwrap().open_push.unwrap();
        assert_eq!(ahead.undecided.as_deref(), Some("few fit"));
        let state = ClosedState::Committed;
        let done =
            pushes::close_recovered(db, taken.handle, state, &test_checksum(2), &on, "r1")
                .await;
        assert!(done.unwrap());
        assert_eq!(in_sync(db, id, &on).await, [true, true, true]);
    }

    async fn open_push_blocks_checksums_and_corrupt_replica_stays_out_of_sync(db) {
        let on = fileservers(db, 3).await;
        let id = repository(db, "r", 3, &on).await.id;
        let open = opened(db, id, 1, &on).await;
        let taken = ReplicaMeasurement {
            fileserver_id: on[0],
            checksum: None,
            bytes: None,
            pack_stats: None,
            verified_generation: None,
        };
        assert_eq!(
            record(db, id, 1, 0, std::slice::from_ref(&taken)).await.unwrap(),
            WriteOutcome::RepositoryChanged
        );
        execute(db, "UPDATE replicas SET corruption = 'a pack is cut off' WHERE fileserver_id = 2")
            .await;
        assert!(
            pushes::commit(db, closing(id, &open), &test_checksum(2), &on, ByteSize::ZERO)
                .await
                .unwrap()
        );
        assert_eq!(in_sync(db, id, &on).await, [true, false, true]);
    }

    async fn rewind_fences_an_open_push_but_yields_to_a_committed_one(db) {
        let on = fileservers(db, 3).await;
        let row = repository(db, "r", 3, &on).await;
        let id = row.id;
        let request = async |version| {
            let request = RewindRequest {
                backup_point: "p".to_owned(),
                allow_unauthenticated: false,
                replaces_version: Some(version),
            };
            rewind::request(db, permit(RequestRewind, id), &request, &[]).await.unwrap();
        };
        let commit = async |push| {
            pushes::commit(db, push, &test_checksum(2), &on, ByteSize::ZERO).await.unwrap()
        };
        let change = Rewind {
            repository: id,
            epoch: row.repair_epoch,
            point: "p",
            point_version: 1,
            checksum: test_checksum(9),
            next_version: 3,
            by: "w",
        };

        request(1).await;
        assert!(commit(closing(id, &opened(db, id, 1, &on).await)).await);
        assert_eq!(rewind::apply(db, &change).await.unwrap(), WriteOutcome::RepositoryChanged);

        request(2).await;
        let open = closing(id, &opened(db, id, 2, &on).await);
        assert_eq!(rewind::apply(db, &change).await.unwrap(), WriteOutcome::Written);
        assert!(!commit(open).await);
        assert_eq!(version(db, id).await, 4, "a replica may have committed version 3");
        assert_eq!(in_sync(db, id, &on).await, [false; 3]);

        request(4).await;
        assert_eq!(rewind::pending(db, id).await.unwrap().unwrap().replaces_version, None);
        assert_eq!(pushes::pending_adoption(db, id).await.unwrap(), None);
        rewind::close(db, id, "p").await.unwrap();
        assert_eq!(rewind::pending(db, id).await.unwrap(), None);
    }

    async fn operator_adopts_state_of_one_replica(db) {
        let on = fileservers(db, 3).await;
        let id = repository(db, "r", 3, &on).await.id;
        let open = opened(db, id, 1, &on).await;
        let epoch = pushes::fence_all(db, id).await.unwrap().unwrap();
        assert!(
            !pushes::commit(db, closing(id, &open), &test_checksum(2), &on, ByteSize::ZERO)
                .await
                .unwrap(),
            "the push was fenced"
        );
        let adoption = Adoption {
            repository: id,
            epoch,
            version: 1,
            next_version_number: 8,
            from: on[1],
            checksum: test_checksum(9),
            matching: &on[1..2],
            by: "p",
        };
        let stale = Adoption { epoch: epoch - 1, ..adoption.clone() };
        assert!(!pushes::adopt(db, &stale).await.unwrap(), "a stale epoch cannot adopt");
        pushes::request_adoption(db, permit(Adopt, id), on[0]).await.unwrap();
        pushes::request_adoption(db, permit(Adopt, id), on[1]).await.unwrap();
        assert_eq!(pushes::pending_adoption(db, id).await.unwrap(), Some(on[1]));
        // No healthy replica remains, and a backup has replaced the corrupt one.
        execute(
            db,
            r"UPDATE replicas
                 SET corruption = 'bad',
                     checksum = NULL,
                     checksum_key = NULL,
                     in_sync = FALSE",
        )
        .await;
        assert!(pushes::adopt(db, &adoption).await.unwrap());
        assert_eq!(
            pushes::pending_adoption(db, id).await.unwrap(),
            None,
            "the adoption request is cleared"
        );
        assert_eq!(version(db, id).await, 8);
        assert_eq!(in_sync(db, id, &on).await, vec![false, true, false]);
        assert_eq!(replica(db, id, on[1]).await.checksum, Some(test_checksum(9)));
        assert!(pushes::blockers(db, id).await.unwrap().open_push.is_none());
    }

    async fn only_closed_pushes_expire(db) {
        let on = fileservers(db, 3).await;
        let id = repository(db, "r", 3, &on).await.id;
        for version in 1..=4 {
            let open = opened(db, id, version, &on).await;
            pushes::commit(db, closing(id, &open), &test_checksum(1), &on, ByteSize::ZERO)
                .await
                .unwrap();
        }
        opened(db, id, 5, &on).await;
        execute(db, "UPDATE pushes SET closed_at = id * 100 WHERE state <> 'open'").await;
        assert_eq!(
            expire(db, HistoryTable::Pushes, Timestamp::from_millis(301), 2).await.unwrap(),
            2
        );
        assert_eq!(expire(db, HistoryTable::Pushes, Timestamp::MAX, 100).await.unwrap(), 2);
        assert_eq!(query_i64(db, "SELECT count(*) FROM pushes WHERE state = 'open'").await, 1);
    }
}

#[tokio::test]
async fn push_records_one_time() {
    let Some(scratch) = super::use_times::with_ticking_clock().await else { return };
    let db = scratch.database();
    let on = fileservers(db, 3).await;
    let id = repository(db, "a", 3, &on).await.id;
    let open = opened(db, id, 1, &on).await;
    pushes::commit(db, closing(id, &open), &test_checksum(2), &on, ByteSize::ZERO).await.unwrap();
    let times = crate::serving::use_times::of(db, id).await.unwrap().unwrap();
    assert_eq!(times.last_pushed_at, Some(times.last_used_at));
}
