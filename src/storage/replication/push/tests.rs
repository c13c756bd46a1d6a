//! End-to-end push tests against a real database and in-memory agents.

use super::testing::{TestFleet, fleet, push, read, send};
use super::{PushContext, advertise, receive_pack, reject_unavailable};
use crate::push;
use bytes::Bytes;
use futures::StreamExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use trued_db::Engine;
use trued_db::scratch::ScratchDatabase;
use trued_db::serving::pushes;
use trued_db::testing::permit;
use trued_model::branch_rules::BranchRule;
use trued_model::checksum::RefTarget;
use trued_model::client::Client;
use trued_model::push::RefListing;
use trued_model::refusal::Refusal;
use trued_model::refusal::RefusalKind;
use trued_model::wire::push::RefCommand;
use trued_model::write_gate::RefWrite;
use trued_testkit::agent::push::client::{CAPABILITIES, change, create, lines, null_oid, request};
use trued_testkit::agent::push::{name, oid};
use trued_testkit::on_each_engine;

mod batches;
mod calls;
mod failure_detection;
mod limits;
mod lost_records;
mod pre_receive;
mod recovery;
mod rules;
mod slow_disks;

on_each_engine! {
    async fn push_reaches_every_replica_before_ok(scratch) {
        let fleet = fleet(scratch, 3).await;
        let output =
            push(&fleet, &[create("refs/heads/x"), (oid('a'), oid('c'), "refs/heads/main")]).await;
        assert_eq!(output, ["unpack ok", "ok refs/heads/x", "ok refs/heads/main"]);
        assert_eq!(fleet.ref_on_replicas("refs/heads/main"), [Some('c'); 3]);
        let now = fleet.current_repository().await;
        assert_eq!(now.version, 2);
        assert_eq!(fleet.in_sync().await, [true; 3]);
        assert_eq!(
            *fleet.disks.lock().unwrap().bytes.values().next().unwrap(),
            5,
            "only the pack is forwarded"
        );
        assert!(pushes::blockers(fleet.db(), now.id).await.unwrap().open_push.is_none());
        let output = push(&fleet, &[(oid('b'), null_oid(), "refs/heads/x")]).await;
        assert_eq!(output, ["unpack ok", "ok refs/heads/x"]);
        assert_eq!(fleet.current_repository().await.version, 3);
    }

    async fn push_waits_at_barrier_and_includes_caught_up_replica(scratch) {
        use trued_db::storage::guards::WriteOutcome;
        use trued_db::storage::replicas::{ReplicaMeasurement, record};
        let fleet = fleet(scratch, 3).await;
        let db = fleet.db();
        let row = &fleet.repository;
        let third = |checksum| {
            [ReplicaMeasurement {
                fileserver_id: fleet.ids[2],
                checksum,
                bytes: None,
                pack_stats: None,
                verified_generation: None,
            }]
        };
        record(db, row.id, row.version, row.repair_epoch, &third(None)).await.unwrap();
        let barrier = pushes::barrier::raise(db, row.id, row.repair_epoch).await.unwrap().unwrap();
        let mut response =
            send(&fleet, request(CAPABILITIES, &[create("refs/heads/x")], b"PACKx")).await.unwrap();
        for _ in 0..3 {
            let keepalive = response.report.next().await.unwrap().unwrap();
            assert!(lines(&keepalive).is_empty());
        }
        let recorded =
            record(db, row.id, row.version, row.repair_epoch, &third(row.checksum)).await.unwrap();
        assert_eq!(recorded, WriteOutcome::Written);
        pushes::barrier::release(db, row.id, barrier).await.unwrap();
        assert_eq!(lines(&read(Ok(response)).await), ["unpack ok", "ok refs/heads/x"]);
        assert_eq!(fleet.in_sync().await, [true; 3]);
        assert_eq!(fleet.disks.lock().unwrap().bytes["fs-3"], "PACK from a sibling".len());
    }

    async fn refs_are_validated_individually_unless_atomic(scratch) {
        let fleet = fleet(scratch, 3).await;
        let mixed = [create("refs/heads/x"), (oid('9'), oid('c'), "refs/heads/main")];
        let output = push(&fleet, &mixed).await;
        assert_eq!(
            output,
            ["unpack ok", "ok refs/heads/x", "ng refs/heads/main incorrect old value provided"]
        );
        let mixed = [create("refs/heads/y"), (oid('9'), oid('c'), "refs/heads/main")];
        let text =
            read(send(&fleet, request(&format!("{CAPABILITIES} atomic"), &mixed, b"PACK")).await)
                .await;
        assert_eq!(lines(&text)[1], "ng refs/heads/y atomic push failure");
        assert_eq!(fleet.ref_on_replicas("refs/heads/y"), [None; 3]);
        assert_eq!(fleet.current_repository().await.version, 2);
        let stale = push(&fleet, &[(oid('9'), oid('c'), "refs/heads/main")]).await;
        assert_eq!(stale.len(), 2, "a fully rejected push is not opened");
        assert_eq!(
            fleet.current_repository().await.version,
            2,
            "a fully rejected push is not opened"
        );
    }

    async fn single_replica_failure_marks_it_out_of_sync(scratch) {
        let fleet = fleet(scratch, 3).await;
        for (round, fault) in [
            "ingest refused",
            "pack refused",
            "prepare refused",
            "prepare silent",
            "finish refused",
            "refs silent",
        ]
        .iter()
        .enumerate()
        {
            fleet.disks.lock().unwrap().faults = [format!("fs-2 {fault}")].into();
            let name = format!("refs/heads/x{round}");
            let output = push(&fleet, &[create(&name)]).await;
            assert_eq!(output[1], format!("ok {name}"), "{fault}");
            let committed = fleet.ref_on_replicas(&name).iter().flatten().count();
            assert!(committed >= 2, "{fault}: {committed}");
            let now = fleet.current_repository().await;
            let ids = &fleet.ids;
            let all = trued_db::storage::repositories::replicas_of(fleet.db(), &[now.id]).await.unwrap();
            for replica in &all {
                let at = ids.iter().position(|id| *id == replica.fileserver_id).unwrap();
                let has = fleet.ref_on_replicas(&name)[at].is_some();
                assert!(
                    !replica.in_sync || has,
                    "{fault}: fs-{} is marked in sync but lacks the ref",
                    at + 1
                );
            }
            heal(&fleet).await;
        }
    }

    async fn two_replica_failures_reject_push_cleanly(scratch) {
        let fleet = fleet(scratch, 3).await;
        for fault in ["ingest refused", "prepare refused"] {
            fleet.disks.lock().unwrap().faults =
                [format!("fs-1 {fault}"), format!("fs-2 {fault}")].into();
            let output = push(&fleet, &[create("refs/heads/x")]).await;
            assert!(
                output[1].starts_with("ng refs/heads/x ") && output[1].contains("try again"),
                "{output:?}"
            );
            assert_eq!(fleet.ref_on_replicas("refs/heads/x"), [None; 3]);
            assert_eq!(fleet.current_repository().await.version, 1);
            assert_eq!(fleet.in_sync().await, [true; 3]);
        }
        fleet.disks.lock().unwrap().faults =
            ["fs-1 pack refused".to_owned(), "fs-2 pack refused".to_owned()].into();
        let output = push(&fleet, &[create("refs/heads/x")]).await;
        assert_eq!(output[1..], ["unpack refused: rejected", "ng refs/heads/x unpacker error"]);
        fleet.disks.lock().unwrap().faults.clear();
        assert_eq!(push(&fleet, &[create("refs/heads/x")]).await[1], "ok refs/heads/x");
        assert!(fleet.coordinator.tasks.finish(Duration::from_secs(20)).await);
        let flagged = "SELECT count(*) FROM inventory_drift WHERE found = 'changed'";
        let flagged: i64 = trued_db::testing::query(fleet.db(), flagged).scalar().await.unwrap();
        assert_eq!(flagged, 2, "the two replicas that rejected valid objects must be flagged");
    }

    async fn unacknowledged_commits_are_recovered_before_reporting(scratch) {
        let fleet = fleet(scratch, 3).await;
        fleet.disks.lock().unwrap().faults =
            ["fs-1 finish unacknowledged".to_owned(), "fs-2 finish unacknowledged".to_owned()]
                .into();
        let output = push(&fleet, &[create("refs/heads/x")]).await;
        assert_eq!(output[1], "ok refs/heads/x", "the fence shows that all replicas committed");
        assert_eq!(fleet.current_repository().await.version, 2);
        assert_eq!(fleet.in_sync().await, [true; 3]);
        fleet.disks.lock().unwrap().faults =
            ["fs-1 finish refused".to_owned(), "fs-2 finish refused".to_owned()].into();
        let output = push(&fleet, &[create("refs/heads/y")]).await;
        assert_eq!(output[1], "ok refs/heads/y", "one replica committed, so the others catch up");
        assert_eq!(fleet.ref_on_replicas("refs/heads/y"), [Some('b'); 3]);
    }

    async fn self_recovery_outlasts_original_lease(scratch) {
        let mut fleet = fleet(scratch, 3).await;
        // The lease is renewed every 100 ms, and recovery waits one second for the hung replica.
        Arc::get_mut(&mut fleet.coordinator).unwrap().settings.lease = Duration::from_millis(300);
        let faults =
            ["fs-1 finish unacknowledged", "fs-2 finish unacknowledged", "fs-3 fence silent"];
        fleet.disks.lock().unwrap().faults = faults.map(str::to_owned).into();
        let output = push(&fleet, &[create("refs/heads/x")]).await;
        assert_eq!(output, ["unpack ok", "ok refs/heads/x"]);
        assert_eq!(fleet.current_repository().await.version, 2);
        assert_eq!(fleet.in_sync().await, [true, true, false]);
    }

    async fn unrecorded_outcome_is_unknown_and_recovered_later(scratch) {
        let mut fleet = fleet(scratch, 3).await;
        let settings = &mut Arc::get_mut(&mut fleet.coordinator).unwrap().settings;
        settings.lease = Duration::from_secs(1);
        settings.queue_timeout = Duration::from_secs(20);
        settings.record_timeout = Duration::from_millis(500);
        let on = |sqlite, postgres| match fleet.db().engine() {
            Engine::Sqlite => sqlite,
            Engine::Postgres => postgres,
        };
        let block_updates = on(
            "CREATE TRIGGER away BEFORE UPDATE OF state ON pushes BEGIN \
             SELECT RAISE(ABORT, 'away'); END",
            "ALTER TABLE pushes ADD CONSTRAINT away CHECK (state = 'open') NOT VALID",
        );
        trued_db::testing::query(fleet.db(), block_updates).execute().await.unwrap();
        let output = push(&fleet, &[create("refs/heads/x")]).await;
        assert_eq!(output.last().unwrap(), "ng refs/heads/x push outcome unknown", "{output:?}");
        assert!(
            output[0].starts_with('!')
                && output[0].contains("fetch and check before pushing again"),
            "{output:?}"
        );
        assert_eq!(fleet.ref_on_replicas("refs/heads/x"), [Some('b'); 3], "the replicas committed");
        let back = on("DROP TRIGGER away", "ALTER TABLE pushes DROP CONSTRAINT away");
        trued_db::testing::query(fleet.db(), back).execute().await.unwrap();
        assert_eq!(push(&fleet, &[create("refs/heads/y")]).await[1], "ok refs/heads/y");
        assert_eq!(
            fleet.ref_on_replicas("refs/heads/x"),
            [Some('b'); 3],
            "recovery commits the push"
        );
        assert_eq!(fleet.in_sync().await, [true; 3]);
    }

    async fn restored_replica_does_not_vote(scratch) {
        let fleet = fleet(scratch, 3).await;
        assert_eq!(push(&fleet, &[create("refs/heads/x")]).await[1], "ok refs/heads/x");
        for number in [1, 2] {
            let gone = vec![RefCommand { name: name("refs/heads/x"), old: None, new: None }];
            fleet.commit_on(number, &gone);
        }
        let output = push(&fleet, &[create("refs/heads/y")]).await;
        // The third vote may not have arrived by the time a quorum becomes impossible.
        assert!(
            output[1].starts_with("ng refs/heads/y ") && output[1].contains("of 3 replicas agreed"),
            "{output:?}"
        );
        assert_eq!(
            fleet.in_sync().await,
            [false, false, true],
            "both diverged replicas are detected"
        );
    }

    async fn failed_vote_reports_that_the_database_is_behind(scratch) {
        use trued_db::storage::inventory::{InventoryDiff, record};
        let fleet = fleet(scratch, 3).await;
        assert_eq!(push(&fleet, &[create("refs/heads/x")]).await[1], "ok refs/heads/x");
        let gone = vec![RefCommand { name: name("refs/heads/x"), old: None, new: None }];
        let ahead = vec![(fleet.repository.id, 9)];
        let differences = InventoryDiff { ahead, ..InventoryDiff::default() };
        for number in [1, 2] {
            fleet.commit_on(number, &gone);
        }
        record(fleet.db(), fleet.ids[0], &differences).await.unwrap();
        let output = push(&fleet, &[create("refs/heads/y")]).await;
        assert!(output[1].contains("DATABASE_BEHIND"), "{output:?}");
    }

    async fn push_waits_for_or_recovers_previous_push(scratch) {
        let fleet = fleet(scratch, 3).await;
        let before = change('a', 'd');
        fleet.abandon_push(&before).await;
        fleet.commit_on(3, &before);
        let output = push(&fleet, &[create("refs/heads/x")]).await;
        assert_eq!(output[1], "ok refs/heads/x");
        assert_eq!(
            fleet.ref_on_replicas("refs/heads/main"),
            [Some('d'); 3],
            "one replica committed, so recovery commits"
        );
        assert_eq!(fleet.current_repository().await.version, 3);
        assert_eq!(fleet.in_sync().await, [true; 3]);
        fleet.open_push(&change('d', 'e')).await;
        let output = push(&fleet, &[create("refs/heads/y")]).await;
        assert!(output[1].contains(" s for the previous push"), "{output:?}");
    }

    async fn advertisement_recovers_in_doubt_push(scratch) {
        let mut fleet = fleet(scratch, 3).await;
        let before = change('a', 'd');
        fleet.abandon_push(&before).await;
        for number in 1..=3 {
            fleet.commit_on(number, &before);
        }
        let text = advertise(&fleet.coordinator, fleet.repository.id, &Client::default(), 0)
            .await
            .unwrap();
        let text = String::from_utf8_lossy(&text).into_owned();
        assert!(text.contains(&format!("{} refs/heads/main", oid('d'))), "{text}");
        // A push whose router is alive is awaited and then named in the error.
        let before = change('d', 'e');
        fleet.open_push(&before).await;
        for number in 1..=3 {
            fleet.commit_on(number, &before);
        }
        Arc::get_mut(&mut fleet.coordinator).unwrap().settings.queue_timeout =
            Duration::from_secs(1);
        let error = advertise(&fleet.coordinator, fleet.repository.id, &Client::default(), 0)
            .await
            .unwrap_err();
        let Refusal { kind: RefusalKind::Overloaded, reason, .. } = &error else { panic!("{error:?}") };
        assert!(reason.contains(" s for the previous push: try again"), "{reason}");
    }

    async fn reports_write_lock_and_protected_ref(scratch) {
        let fleet = fleet(scratch, 3).await;
        let locked = r"
            UPDATE repositories
               SET write_lock_until = (SELECT now FROM clock) + 9000,
                   write_lock_reason = 'its replicas are being compared'";
        trued_db::testing::query(fleet.db(), locked).execute().await.unwrap();
        let output = push(&fleet, &[create("refs/heads/x")]).await;
        assert!(
            output[1].contains("is write-locked")
                && output[1].contains("its replicas are being compared"),
            "{output:?}"
        );
        let unlocked = "UPDATE repositories SET write_lock_until = NULL";
        trued_db::testing::query(fleet.db(), unlocked).execute().await.unwrap();
        freeze_main(&fleet).await;
        let output =
            push(&fleet, &[create("refs/heads/x"), (oid('a'), oid('c'), "refs/heads/main")]).await;
        assert!(output[1] == "ok refs/heads/x" && output[2].contains("protected"), "{output:?}");
    }

    async fn symref_does_not_bypass_protection(scratch) {
        let fleet = fleet(scratch, 3).await;
        freeze_main(&fleet).await;
        let symref = Some(RefTarget::Symbolic("refs/heads/main".to_owned()));
        let commands = vec![RefCommand { name: name("refs/heads/master"), old: None, new: symref }];
        let results =
            crate::push::update_refs(&fleet.coordinator, permit(RefWrite::Update, fleet.repository.id), "", commands, true)
                .await
                .unwrap();
        assert_eq!(results, [(name("refs/heads/master"), None)]);
        let output =
            push(&fleet, &[create("refs/heads/x"), (oid('a'), oid('c'), "refs/heads/master")])
                .await;
        let reason = "protected ref: it points to refs/heads/main; push to that name instead";
        assert_eq!(
            output[1..],
            ["ok refs/heads/x".to_owned(), format!("ng refs/heads/master {reason}")]
        );
        assert_eq!(fleet.ref_on_replicas("refs/heads/main"), [Some('a'); 3]);
    }

    async fn interrupted_or_oversized_push_changes_nothing(scratch) {
        let fleet = fleet(scratch, 3).await;
        let head = request(CAPABILITIES, &[create("refs/heads/x")], b"PACK");
        let broken = futures::stream::iter([Ok(head), Err(std::io::Error::other("gone"))]).boxed();
        let context = PushContext {
            repository: fleet.repository.id,
            client: Client::new("p", [127, 0, 0, 1].into()),
            access_check: None,
        };
        assert_eq!(
            receive_pack(&fleet.coordinator, &context, broken).await.unwrap_err(),
            Refusal::interrupted()
        );
        let large = vec![0_u8; (1 << 20) + 1];
        let text =
            read(send(&fleet, request(CAPABILITIES, &[create("refs/heads/x")], &large)).await)
                .await;
        let expected = "limit exceeded: the pack is larger than push.max_pack_size (1048576 bytes)";
        assert!(lines(&text)[0].contains(expected), "{:?}", lines(&text));
        assert_eq!(fleet.ref_on_replicas("refs/heads/x"), [None; 3]);
        assert_eq!(fleet.current_repository().await.version, 1);
        assert_eq!(push(&fleet, &[create("refs/heads/x")]).await[1], "ok refs/heads/x");
    }

    async fn client_disconnect_cancels_hung_upload(scratch) {
        let fleet = fleet(scratch, 3).await;
        fleet.inject_fault("fs-1 pack silent");
        fleet.inject_fault("fs-2 pack silent");
        drop(send(&fleet, request(CAPABILITIES, &[create("refs/heads/x")], b"PACK")).await);
        let discarded = || {
            fleet.disks.lock().unwrap().replicas.values().all(|replica| replica.ingests.is_empty())
        };
        let all = async || discarded();
        trued_testkit::wait_until_async(
            "every replica discards the staged objects",
            Duration::from_secs(20),
            all,
        )
        .await;
    }

    async fn populate_drains_pack_before_rejecting(scratch) {
        let fleet = fleet(scratch, 3).await;
        let coordinator = &fleet.coordinator;
        let id = fleet.repository.id;
        push::set_head(coordinator, permit(RefWrite::Override, id), "", "refs/heads/none", None).await.unwrap();
        let gone = RefCommand {
            name: name("refs/heads/main"),
            old: Some(RefTarget::Object(oid('a'))),
            new: None,
        };
        assert_eq!(
            push::update_refs(coordinator, permit(RefWrite::Update, id), "", vec![gone], true).await.unwrap()[0].1,
            None
        );
        let populate = async |id| {
            let read = Arc::new(AtomicUsize::new(0));
            let seen = Arc::clone(&read);
            let pieces = (0..3).map(move |_| {
                seen.fetch_add(1, Ordering::Relaxed);
                Ok(Bytes::from_static(b"PACK"))
            });
            let head = RefTarget::Symbolic("refs/heads/main".to_owned());
            let refs = [(name("refs/heads/main"), RefTarget::Object(oid('b')))].into();
            let pack = futures::stream::iter(pieces).boxed();
            let ended = push::populate(coordinator, permit(RefWrite::Grow, id), "", RefListing { head, refs }, pack).await;
            (ended.unwrap_err().to_string(), read.load(Ordering::Relaxed))
        };
        let (reason, read) = populate(trued_model::id::RepositoryId(99)).await;
        assert!(reason.contains("repository not found") && read == 3, "{reason}, {read}");
        fleet.disks.lock().unwrap().faults =
            ["fs-1 ingest refused".to_owned(), "fs-2 ingest refused".to_owned()].into();
        let (reason, read) = populate(id).await;
        assert!(reason.contains("too few for a write quorum") && read == 3, "{reason}, {read}");
        let locked = r"
            UPDATE repositories
               SET write_lock_until = (SELECT now FROM clock) + 9000,
                   write_lock_reason = 'it waits'";
        trued_db::testing::query(fleet.db(), locked).execute().await.unwrap();
        let (reason, read) = populate(id).await;
        assert!(reason.contains("is write-locked") && read == 3, "{reason}, {read}");
    }

    async fn failed_push_discards_staged_objects(scratch) {
        let fleet = fleet(scratch, 3).await;
        fleet.disks.lock().unwrap().faults =
            ["fs-1 ingest refused".to_owned(), "fs-2 ingest refused".to_owned()].into();
        let output = push(&fleet, &[create("refs/heads/x")]).await;
        assert!(
            output[1].contains("1 replicas can accept a push, too few for a write quorum"),
            "{output:?}"
        );
        fleet.disks.lock().unwrap().faults.clear();
        let head = request(CAPABILITIES, &[create("refs/heads/x")], b"PACK");
        let broken = futures::stream::iter([Ok(head), Err(std::io::Error::other("gone"))]).boxed();
        let context = PushContext {
            repository: fleet.repository.id,
            client: Client::new("p", [127, 0, 0, 1].into()),
            access_check: None,
        };
        assert_eq!(
            receive_pack(&fleet.coordinator, &context, broken).await.unwrap_err(),
            Refusal::interrupted()
        );
        assert!(fleet.coordinator.tasks.finish(Duration::from_secs(20)).await);
        assert!(
            fleet.disks.lock().unwrap().replicas.values().all(|replica| replica.ingests.is_empty())
        );
    }

    async fn handles_probes_malformed_requests_and_unknown_repositories(scratch) {
        let fleet = fleet(scratch, 3).await;
        assert_eq!(read(send(&fleet, Bytes::from_static(b"0000")).await).await, b"0000");
        for nonsense in ["", "xxxx", "0009hello0000", "0032"] {
            let error = send(&fleet, Bytes::from(nonsense)).await.unwrap_err();
            assert!(error.kind == RefusalKind::Invalid, "{nonsense}: {error:?}");
        }
        let context = PushContext {
            repository: trued_model::id::RepositoryId(99),
            client: Client::new("p", [127, 0, 0, 1].into()),
            access_check: None,
        };
        let body = futures::stream::iter([Ok(Bytes::from_static(b"0000"))]).boxed();
        assert_eq!(
            receive_pack(&fleet.coordinator, &context, body).await.unwrap_err(),
            Refusal::removed()
        );
        assert_eq!(
            advertise(&fleet.coordinator, context.repository, &Client::default(), 0)
                .await
                .unwrap_err(),
            Refusal::removed()
        );
        let text = advertise(&fleet.coordinator, fleet.repository.id, &Client::default(), 2)
            .await
            .unwrap();
        assert!(String::from_utf8_lossy(&text).contains("refs/heads/main"));
    }

    async fn unavailable_reason_appears_in_report(scratch) {
        let fleet = fleet(scratch, 3).await;
        let body = |body: Bytes| futures::stream::iter([Ok(body)]).boxed();
        let request_body =
            body(request(CAPABILITIES, &[create("refs/heads/x"), create("refs/heads/y")], b"PACK"));
        let text = read(
            reject_unavailable(&fleet.coordinator, &Client::default(), Refusal::unavailable("not now"), request_body)
                .await,
        )
        .await;
        let expected = ["unpack ok", "ng refs/heads/x not now", "ng refs/heads/y not now"];
        assert_eq!(lines(&text), expected);
        let probe = reject_unavailable(
            &fleet.coordinator,
            &Client::default(),
            Refusal::unavailable("not now"),
            body("0000".into()),
        )
        .await;
        assert_eq!(read(probe).await, b"0000", "otherwise git would not send the real request");
    }

    async fn commands_are_charged_until_the_report_is_read(scratch) {
        let mut fleet = fleet(scratch, 3).await;
        let memory = trued_runtime::memory::MemoryBudget::new(16 << 20);
        let coordinator = Arc::get_mut(&mut fleet.coordinator).unwrap();
        coordinator.memory = memory.clone();
        coordinator.settings.max_ref_updates = 2_000;
        let names: Vec<_> = (0..100).map(|n| format!("refs/heads/{n:04000}")).collect();
        let commands: Vec<_> = names.iter().map(|name| create(name)).collect();
        let body = request(CAPABILITIES, &commands, b"PACKx");
        let unread = send(&fleet, body.clone()).await;
        let refused = lines(&read(send(&fleet, body.clone()).await).await);
        assert!(
            refused[0].ends_with("share of the memory for clients; try again later"),
            "{:.200}",
            refused.concat()
        );
        read(unread).await;
        assert!(fleet.coordinator.tasks.finish(Duration::from_mins(1)).await);
        assert_eq!(memory.used(), 0);
    }

    async fn ref_name_that_git_cannot_store_is_rejected_at_once(scratch) {
        let fleet = fleet(scratch, 3).await;
        let name = format!("refs/heads/{}", "x".repeat(65_000));
        let report = push(&fleet, &[create(&name)]).await;
        assert_eq!(report, ["unpack a ref name may not exceed 4096 bytes"]);
    }

    async fn advertisement_needs_memory_for_its_refs(scratch) {
        let mut fleet = fleet(scratch, 3).await;
        Arc::get_mut(&mut fleet.coordinator).unwrap().memory =
            trued_runtime::memory::MemoryBudget::new(100);
        let result =
            advertise(&fleet.coordinator, fleet.repository.id, &Client::default(), 0).await;
        assert!(result.unwrap_err().to_string().contains("of the server's memory"));
    }

    async fn rejected_push_is_fully_drained(scratch) {
        let mut fleet = fleet(scratch, 3).await;
        let settings = &mut Arc::get_mut(&mut fleet.coordinator).unwrap().settings;
        settings.max_pack_size = trued_model::units::ByteSize::gib(1);
        freeze_main(&fleet).await;
        let piece = Bytes::from(vec![7; 1 << 20]);
        let sent = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&sent);
        let pieces = (0..300).map(move |_| {
            counted.fetch_add(1, Ordering::Relaxed);
            Ok(piece.clone())
        });
        let head = request(CAPABILITIES, &[(oid('a'), oid('c'), "refs/heads/main")], b"PACK");
        let body = futures::stream::iter(std::iter::once(Ok(head)).chain(pieces)).boxed();
        let context = PushContext {
            repository: fleet.repository.id,
            client: Client::new("p", [127, 0, 0, 1].into()),
            access_check: None,
        };
        let text = read(receive_pack(&fleet.coordinator, &context, body).await).await;
        assert!(
            lines(&text)[1].contains("protected") && sent.load(Ordering::Relaxed) == 300,
            "{text:?}"
        );
    }

    async fn voters_reread_refs_only_when_a_push_leaves_a_replica_behind(scratch) {
        let fleet = fleet(scratch, 3).await;
        for (name, rereads) in
            [("refs/heads/all", 0), ("refs/heads/two", 1), ("refs/heads/next", 1)]
        {
            let body = request(CAPABILITIES, &[(null_oid(), oid('b'), name)], b"PACK");
            assert_eq!(lines(&read(send(&fleet, body).await).await)[1], format!("ok {name}"));
            assert_eq!(fleet.disks.lock().unwrap().replicas["fs-1"].rereads, rereads, "{name}");
            fleet.inject_fault("fs-3 ingest refused");
        }
    }

    async fn concurrent_pushes_lose_no_updates(scratch) {
        let mut fleet = fleet(scratch, 3).await;
        // All four pushes of a round wait in the queue.
        Arc::get_mut(&mut fleet.coordinator).unwrap().settings.queue_timeout =
            Duration::from_mins(1);
        for round in 0..5 {
            let names: Vec<String> =
                (0..4).map(|index| format!("refs/heads/r{round}-{index}")).collect();
            let all = names.iter().map(|name| {
                let body = request(CAPABILITIES, &[(null_oid(), oid('b'), name.as_str())], b"PACK");
                async { read(send(&fleet, body).await).await }
            });
            for (name, text) in names.iter().zip(futures::future::join_all(all).await) {
                assert_eq!(lines(&text)[1], format!("ok {name}"));
                let have = fleet.ref_on_replicas(name).iter().flatten().count();
                assert!(have >= 2, "{name} is on {have} replicas");
            }
            heal(&fleet).await;
        }
        let log = trued_db::testing::push_log(fleet.db(), fleet.repository.id, i64::MAX, 100)
            .await
            .unwrap();
        assert!(log.len() == 20 && log.iter().all(|push| push.state.as_str() == "committed"), "{log:?}");
        let batches: std::collections::BTreeSet<_> =
            log.iter().map(|push| push.base_version).collect();
        assert!(batches.into_iter().eq(1..fleet.current_repository().await.version), "{log:?}");
    }
}

/// Returns a rule that forbids force pushes and deletions.
fn guard(pattern: &str) -> BranchRule {
    BranchRule { name: "guard".to_owned(), refs: vec![pattern.to_owned()], ..BranchRule::default() }
}

async fn protect(fleet: &TestFleet, pattern: &str) {
    trued_db::policy::branch_rules::set(fleet.db(), &guard(pattern)).await.unwrap();
}

/// Forbids every push to `main`.
async fn freeze_main(fleet: &TestFleet) {
    let rule = BranchRule { users: Some(Vec::new()), ..guard("refs/heads/main") };
    trued_db::policy::branch_rules::set(fleet.db(), &rule).await.unwrap();
}

/// Resets every replica to the authoritative refs, as a resync would.
async fn heal(fleet: &TestFleet) {
    let now = fleet.current_repository().await;
    fleet.disks.lock().unwrap().heal(now.checksum);
    let text = r"
        UPDATE replicas
           SET in_sync = TRUE,
               out_of_sync_since = NULL,
               checksum = (SELECT checksum FROM repositories),
               version = (SELECT version FROM repositories)";
    trued_db::testing::query(fleet.db(), text).execute().await.unwrap();
}
