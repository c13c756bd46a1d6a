//! Tests that attempts are queued, claimed and finished exactly once, and tests of leases.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::task::JoinSet;
use trued_model::attempt::{Assignment, Attempt, AttemptEvent, AttemptOutcome, AttemptState};
use trued_model::finding::{Deferral, Finding, FindingState, PriorityClass, Subject};
use trued_model::goal::SubjectKind;
use trued_model::id::{AttemptId, FileserverId, RepositoryId};
use trued_model::step::Step;
use trued_model::{ByteSize, MAX_LEASE_DURATION, Millis, Timestamp};

use super::{
    evaluate, execute, fileservers, merge, merge_target, next_tick, on_each_engine, query_i64,
    repository, repository_rows, violation,
};
use crate::Database;
use crate::reconcile::findings::{self, DeferredFinding, MergeParams};
use crate::reconcile::{attempts, leases};

const MINUTE: Duration = Duration::from_mins(1);
pub(super) const STEPS: &[&str] = &["replicate"];

fn assignment(repository: RepositoryId, destination: FileserverId) -> Assignment {
    Assignment {
        step: Step::Replicate,
        repository_id: Some(repository),
        source_id: None,
        destination_id: Some(destination),
        bytes: ByteSize::new(10),
        deadline_ms: Millis::from(MINUTE),
        bytes_per_second: 0,
        write_lock: false,
        path: None,
        factor_change: None,
        moved_from: None,
        program: None,
    }
}

async fn ready(db: &Database) -> Vec<Finding> {
    crate::testing::class_head(db, PriorityClass::Common, 1_000, 0).await.unwrap()
}

/// Creates repositories with one open finding each and replicas on two of three fileservers. The
/// third is the destination.
pub(super) async fn setup(db: &Database, count: u8) -> Vec<(Finding, Assignment)> {
    let fleet = fileservers(db, 3).await;
    let mut ids = Vec::new();
    for number in 0..count {
        ids.push(repository(db, &format!("r{number}"), 3, &fleet[..2]).await.id.0);
    }
    evaluate(db, "a", &repository_rows(ids)).await;
    let assignments = ready(db).await.into_iter().map(|finding| {
        let repository = finding.subject.repository().unwrap();
        (finding, assignment(repository, fleet[2]))
    });
    assignments.collect()
}

async fn claim_one(db: &Database) -> Attempt {
    let claimed = attempts::claim(db, "w", 1, MINUTE, STEPS).await.unwrap();
    claimed.into_iter().next().unwrap()
}

pub(super) fn ending(event: AttemptEvent) -> AttemptOutcome {
    AttemptOutcome {
        event,
        message: "test result".to_owned(),
        bytes: ByteSize::new(77),
        blame: None,
    }
}

async fn finding(db: &Database, attempt: &Attempt) -> Finding {
    let of =
        crate::testing::findings_of(db, attempt.assignment.repository_id.unwrap()).await.unwrap();
    of.into_iter().find(|finding| finding.id == attempt.finding_id).unwrap()
}

async fn count_outcome(db: &Database, expected: &'static str) -> i64 {
    let sql = "SELECT count(*) FROM attempt_history WHERE outcome = $1";
    db.read(sql).bind(expected).scalar().await.unwrap()
}

on_each_engine! {
    async fn only_copies_of_repositories_that_lack_replicas_are_restoring(db) {
        let mut assignments = setup(db, 1).await;
        assert!(!attempts::is_restoring(db).await.unwrap(), "nothing is queued");
        assignments[0].1.source_id = assignments[0].1.destination_id;
        attempts::enqueue(db, &assignments).await.unwrap();
        assert!(attempts::is_restoring(db).await.unwrap());

        execute(db, "UPDATE fileservers SET health = 'online', intent = 'evacuate'").await;
        execute(db, "UPDATE repositories SET replication_factor = 2").await;
        assert!(!attempts::is_restoring(db).await.unwrap(), "an evacuation");
        execute(db, "UPDATE fileservers SET health = 'offline'").await;
        assert!(attempts::is_restoring(db).await.unwrap());
        execute(db, "UPDATE attempts SET source_id = NULL").await;
        assert!(!attempts::is_restoring(db).await.unwrap(), "a check");
    }

    async fn finished_attempt_makes_the_findings_behind_it_due(db) {
        let assignments = setup(db, 2).await;
        attempts::enqueue(db, &assignments).await.unwrap();
        let attempt = claim_one(db).await;
        let ids = assignments.iter().map(|(_, job)| job.repository_id.unwrap().0);
        let rows = repository_rows(ids.collect::<Vec<_>>());
        let until = Some(db.now().await.unwrap() + MINUTE);
        for (goal, deferral) in [("busy", Deferral::RepositoryBusy), ("other", Deferral::LastInZone)] {
            evaluate(db, goal, &rows).await;
            let defer = |found: Finding| DeferredFinding { id: found.id, deferral: deferral.clone(), until };
            let deferred: Vec<_> = ready(db).await.into_iter().map(defer).collect();
            assert_eq!(findings::defer(db, &deferred).await.unwrap(), 2);
        }

        let succeeded = ending(AttemptEvent::Succeed);
        assert!(attempts::finish(db, attempt.id, attempt.epoch, &succeeded, MINUTE).await.unwrap());
        findings::promote_due(db, 10).await.unwrap();
        let woken: Vec<_> = ready(db).await.into_iter().map(|one| (one.goal, one.subject)).collect();
        assert_eq!(woken, [("busy".to_owned(), attempt.subject)]);
    }

    async fn assignment_is_queued_once(db) {
        let assignments = setup(db, 3).await;
        assert_eq!(attempts::enqueue(db, &assignments).await.unwrap().len(), 3);
        assert_eq!(attempts::enqueue(db, &assignments).await.unwrap().len(), 0, "already running");
        let live = attempts::live(db).await.unwrap();
        assert_eq!(live.len(), 3);
        assert_eq!(live[0].state, AttemptState::Queued);
        assert_eq!(live[0].number, 1);
        assert_eq!(live[0].epoch, 0);
        assert_eq!(live[0].assignment, assignments[0].1);
        assert_eq!(query_i64(db, "SELECT count(*) FROM findings WHERE state = 'running'").await, 3);
        let started = attempts::started_since(db, Timestamp::EPOCH).await.unwrap();
        let second = live[0].queued_at.as_secs();
        assert_eq!(
            started,
            [attempts::StartCount { second, repair: "re-replicate".to_owned(), count: 3 }]
        );
    }

    async fn changing_includes_attempts_with_unknown_steps(db) {
        let assignments = setup(db, 2).await;
        attempts::enqueue(db, &assignments).await.unwrap();
        execute(db, "UPDATE attempts SET step = 'of-a-newer-version' WHERE repository_id = 1")
            .await;
        let destination = assignments[0].1.destination_id.unwrap();
        let changing: BTreeSet<_> = attempts::repositories_under_repair(db, destination)
            .await
            .unwrap()
            .into_iter()
            .collect();
        let assigned: BTreeSet<_> =
            assignments.iter().filter_map(|(_, assignment)| assignment.repository_id).collect();
        assert_eq!(changing, assigned);
        assert!(
            attempts::repositories_under_repair(db, FileserverId(1)).await.unwrap().is_empty(),
            "a source is not modified"
        );
    }

    async fn finding_without_repair_is_not_ready_after_attempt(db) {
        let assignments = setup(db, 1).await;
        attempts::enqueue(db, &assignments).await.unwrap();
        let attempt = claim_one(db).await;
        let listed = MergeParams { repair: None, ..merge_target("a", next_tick(db).await) };
        merge(db, listed, &repository_rows(assignments[0].1.repository_id.map(|id| id.0))).await;
        let stale = ending(AttemptEvent::MarkStale);
        assert!(
            attempts::finish(db, attempt.id, attempt.epoch, &stale, Duration::ZERO).await.unwrap()
        );
        assert_eq!(finding(db, &attempt).await.state, FindingState::Waiting);
    }

    async fn key_has_one_attempt_and_epoch_rises_per_claim(db) {
        let row = |key: &str| violation(Subject::Key(key.to_owned()), 1);
        let now = db.now().await.unwrap();
        let of = |name| MergeParams { subject: SubjectKind::Key, ..merge_target(name, now) };
        merge(db, of("told"), &[row("a"), row("b")]).await;
        merge(db, of("told-too"), &[row("a")]).await;
        let assignment = Assignment {
            step: Step::Exec,
            repository_id: None,
            destination_id: None,
            ..assignment(RepositoryId(0), FileserverId(0))
        };
        let all: Vec<_> =
            ready(db).await.into_iter().map(|finding| (finding, assignment.clone())).collect();
        assert_eq!(all.len(), 3);
        assert_eq!(attempts::enqueue(db, &all).await.unwrap().len(), 2, "one for each key");
        let claim = || attempts::claim(db, "w", 1, MINUTE, &["exec"]);
        assert!(
            attempts::claim(db, "w", 9, MINUTE, STEPS).await.unwrap().is_empty(),
            "the worker does not support this step"
        );
        let first = claim().await.unwrap().remove(0);
        assert_eq!(first.epoch, 1);
        assert_eq!(&first.assignment, &assignment);
        assert!(attempts::requeue(db, first.id, first.epoch).await.unwrap());
        let again = claim().await.unwrap().remove(0);
        assert_eq!(again.id, first.id);
        assert_eq!(again.epoch, 2);
        let done = ending(AttemptEvent::Succeed);
        assert!(!attempts::finish(db, first.id, first.epoch, &done, Duration::ZERO).await.unwrap());
        assert!(attempts::finish(db, again.id, again.epoch, &done, Duration::ZERO).await.unwrap());
        assert_eq!(
            attempts::enqueue(db, &all).await.unwrap().len(),
            1,
            "the other goal's finding is queued"
        );
    }

    async fn repository_has_at_most_one_attempt(db) {
        let assignments = setup(db, 1).await;
        let id = assignments[0].1.repository_id.unwrap().0;
        evaluate(db, "b", &repository_rows([id])).await;
        let both = ready(db).await;
        assert_eq!(both.len(), 2);
        let assignments: Vec<_> =
            both.into_iter().map(|finding| (finding, assignments[0].1.clone())).collect();
        assert_eq!(attempts::enqueue(db, &assignments).await.unwrap().len(), 1, "in one round");
        assert_eq!(ready(db).await.len(), 1, "the other stays ready");
        let queued = attempts::enqueue(db, &assignments).await.unwrap().len();
        assert_eq!(queued, 0, "in the next round");
        let count = query_i64(db, "SELECT count(*) FROM attempts").await;
        assert_eq!(count, 1);
    }

    async fn concurrent_dispatchers_queue_one_attempt_per_repository(db) {
        let first = setup(db, 20).await;
        evaluate(
            db,
            "b",
            &repository_rows(
                first.iter().filter_map(|(_, assignment)| assignment.repository_id).map(|id| id.0),
            ),
        )
        .await;
        let all: Vec<_> = ready(db)
            .await
            .into_iter()
            .map(|finding| {
                let id = finding.subject.repository().unwrap();
                let assignment = assignment(id, first[0].1.destination_id.unwrap());
                (finding, assignment)
            })
            .collect();
        assert_eq!(all.len(), 40);
        let mut tasks = JoinSet::new();
        for shift in 0..4 {
            let db = db.clone();
            let mut own = all.clone();
            own.rotate_left(shift * 10);
            tasks.spawn(async move { attempts::enqueue(&db, &own).await.unwrap().len() });
        }
        let created: usize = tasks.join_all().await.into_iter().sum();
        assert_eq!(created, 20);
        assert_eq!(
            query_i64(db, "SELECT count(*) FROM findings WHERE state = 'running'").await,
            20
        );
        assert_eq!(query_i64(db, "SELECT count(*) FROM findings WHERE state = 'ready'").await, 20);
    }

    async fn concurrent_workers_claim_each_attempt_once(db) {
        let assignments = setup(db, 200).await;
        attempts::enqueue(db, &assignments).await.unwrap();
        let mut tasks = JoinSet::new();
        for worker in 0..8 {
            let db = db.clone();
            tasks.spawn(async move {
                let mut own = Vec::new();
                loop {
                    let batch = attempts::claim(&db, &format!("w{worker}"), 7, MINUTE, STEPS)
                        .await
                        .unwrap();
                    // Rows locked by another worker are skipped, so an empty claim does not mean
                    // that the queue is empty.
                    if batch.is_empty()
                        && query_i64(&db, "SELECT count(*) FROM attempts WHERE state = 'queued'")
                            .await
                            == 0
                    {
                        break own;
                    }
                    assert!(
                        batch
                            .iter()
                            .all(|entry| entry.worker.as_deref() == Some(&format!("w{worker}")))
                    );
                    own.extend(batch);
                }
            });
        }
        let claimed: Vec<Attempt> = tasks.join_all().await.into_iter().flatten().collect();
        assert_eq!(claimed.len(), 200);
        assert_eq!(
            claimed.iter().map(|entry| entry.id).collect::<BTreeSet<AttemptId>>().len(),
            200
        );
        assert!(
            claimed.iter().all(|entry| entry.epoch == 1),
            "each claim raised its repository's epoch once"
        );
        assert_eq!(
            query_i64(db, "SELECT count(*) FROM repositories WHERE repair_epoch = 1").await,
            200
        );
    }

    async fn claims_by_priority_and_skips_unknown_steps(db) {
        let assignments = setup(db, 3).await;
        execute(db, "UPDATE findings SET priority = 900 WHERE subject LIKE '%:2'").await;
        attempts::enqueue(db, &assignments).await.unwrap();
        assert!(attempts::claim(db, "w", 5, MINUTE, &["verify"]).await.unwrap().is_empty());
        let claimed = attempts::claim(db, "w", 2, MINUTE, STEPS).await.unwrap();
        assert_eq!(claimed.iter().map(|entry| entry.priority).collect::<Vec<_>>(), [900, 100]);
        assert_eq!(claimed[0].state, AttemptState::Running);
        assert!(claimed[0].lease_until > claimed[0].started_at);
    }

    async fn expired_lease_is_not_renewed_and_is_reclaimed_once(db) {
        let assignments = setup(db, 2).await;
        attempts::enqueue(db, &assignments).await.unwrap();
        let first = claim_one(db).await;
        let id = first.id;
        let epoch = first.epoch;
        assert!(attempts::renew(db, id, epoch, MINUTE, Some("copying")).await.unwrap());
        assert!(attempts::renew(db, id, epoch, MINUTE, None).await.unwrap());
        assert!(attempts::is_lease_valid(db, id, epoch).await.unwrap());
        assert!(!attempts::renew(db, id, epoch + 1, MINUTE, None).await.unwrap());
        let live = attempts::live(db).await.unwrap();
        assert_eq!(
            live.iter().find(|entry| entry.id == id).and_then(|entry| entry.progress.as_deref()),
            Some("copying")
        );
        assert!(attempts::reap_lost(db, 10).await.unwrap().is_empty());
        execute(db, "UPDATE attempts SET lease_until = 1 WHERE state = 'running'").await;
        assert!(!attempts::is_lease_valid(db, id, epoch).await.unwrap());
        assert!(!attempts::renew(db, id, epoch, MINUTE, None).await.unwrap());
        let lost = attempts::reap_lost(db, 10).await.unwrap();
        assert_eq!(lost.iter().map(|entry| entry.id).collect::<Vec<_>>(), [id]);
        assert!(attempts::reap_lost(db, 10).await.unwrap().is_empty());
        assert_eq!(count_outcome(db, "lost").await, 1);
        let finding = finding(db, &first).await;
        assert_eq!(
            finding.state,
            FindingState::Ready,
            "a lost attempt does not count as a failure"
        );
        assert_eq!(finding.tries, 0, "a lost attempt does not count as a failure");
        let accepted =
            attempts::finish(db, id, epoch, &ending(AttemptEvent::Succeed), Duration::ZERO)
                .await
                .unwrap();
        assert!(!accepted, "a late result is rejected");
        assert_eq!(count_outcome(db, "succeeded").await, 0);
        // The retry has the next number and a higher epoch.
        let again = [(
            finding,
            assignments.iter().find(|(entry, _)| entry.id == first.finding_id).unwrap().1.clone(),
        )];
        attempts::enqueue(db, &again).await.unwrap();
        let all = attempts::claim(db, "w2", 5, MINUTE, STEPS).await.unwrap();
        let second = all.iter().find(|entry| entry.finding_id == first.finding_id).unwrap();
        assert_eq!(second.number, 2);
        assert_eq!(second.epoch, epoch + 1);
    }

    async fn attempts_of_any_size_share_a_claim_unless_they_are_not_admitted(db) {
        let mut assignments = setup(db, 4).await;
        assignments[1].1.bytes = ByteSize::gib(1);
        attempts::enqueue(db, &assignments).await.unwrap();
        let mut offered = 0;
        let first_three = move |_| {
            offered += 1;
            offered <= 3
        };
        for count in [3, 1, 0] {
            let claimed = attempts::claim_admitted(db, "w", 9, MINUTE, STEPS, first_three);
            let epochs: Vec<_> = claimed.await.unwrap().iter().map(|one| one.epoch).collect();
            assert_eq!(epochs, vec![1; count]);
        }
    }

    async fn attempt_lease_is_capped_after_clock_rollback(db) {
        attempts::enqueue(db, &setup(db, 1).await).await.unwrap();
        // Simulate a one-minute lease taken before the clock went back by a day.
        let day = 24 * 60 * MINUTE;
        let attempt = attempts::claim(db, "w", 1, day, STEPS).await.unwrap().remove(0);
        assert!(attempts::has_lost_or_obsolete(db).await.unwrap().lost);
        assert!(
            attempts::reap_lost(db, 10).await.unwrap().is_empty(),
            "the worker may still be alive"
        );
        assert!(!attempts::has_lost_or_obsolete(db).await.unwrap().lost);
        let now = db.now().await.unwrap();
        let until = attempts::live(db).await.unwrap()[0].lease_until;
        assert!(
            until.is_some_and(|until| until <= now + MAX_LEASE_DURATION),
            "{until:?} at {now:?}"
        );
        assert!(attempts::renew(db, attempt.id, attempt.epoch, MINUTE, None).await.unwrap());
    }

    async fn concurrent_successes_keep_their_own_epochs_and_reports(db) {
        let assignments = setup(db, 20).await;
        attempts::enqueue(db, &assignments).await.unwrap();
        let claimed = attempts::claim(db, "w", 20, MINUTE, STEPS).await.unwrap();
        let succeed = |id: AttemptId, epoch: i64| async move {
            let report = AttemptOutcome {
                message: format!("done {id}"),
                bytes: ByteSize::new(id.0.cast_unsigned()),
                ..ending(AttemptEvent::Succeed)
            };
            attempts::finish(db, id, epoch, &report, Duration::ZERO).await.unwrap()
        };
        // The first attempt reports only under a wrong epoch, and the second under both.
        let wrong = claimed[..2].iter().map(|attempt| (attempt.id, attempt.epoch + 1));
        let right = claimed[1..].iter().map(|attempt| (attempt.id, attempt.epoch));
        let calls = wrong.chain(right).map(|(id, epoch)| succeed(id, epoch));
        let recorded = futures::future::join_all(calls).await;
        assert_eq!(recorded[..2], [false; 2]);
        assert_eq!(recorded[2..], [true; 19]);

        let own_reports = r"
            SELECT count(*)
              FROM attempt_history
             WHERE outcome = 'succeeded' AND bytes = id AND message = 'done ' || id";
        assert_eq!(query_i64(db, own_reports).await, 19);
        assert_eq!(query_i64(db, "SELECT count(repaired_at) FROM findings").await, 19);
        assert_eq!(finding(db, &claimed[0]).await.state, FindingState::Running);
    }

    async fn each_outcome_updates_finding_state(db) {
        let assignments = setup(db, 5).await;
        attempts::enqueue(db, &assignments).await.unwrap();
        for (event, backoff, state, tries) in [
            (AttemptEvent::Succeed, Duration::ZERO, FindingState::Waiting, 0),
            (AttemptEvent::Fail, MINUTE, FindingState::Waiting, 1),
            (AttemptEvent::MarkStale, Duration::ZERO, FindingState::Ready, 0),
            (AttemptEvent::Cancel, MINUTE, FindingState::Waiting, 0),
        ] {
            let attempt = claim_one(db).await;
            assert!(
                attempts::finish(db, attempt.id, attempt.epoch, &ending(event), backoff)
                    .await
                    .unwrap()
            );
            assert!(
                !attempts::finish(db, attempt.id, attempt.epoch, &ending(event), backoff)
                    .await
                    .unwrap()
            );
            let finding = finding(db, &attempt).await;
            assert_eq!(finding.state, state, "after {event}");
            assert_eq!(finding.tries, tries, "after {event}");
            let now = db.now().await.unwrap();
            assert_eq!(finding.next_at > now + MINUTE / 2, !backoff.is_zero(), "after {event}");
        }
        assert_eq!(
            query_i64(db, "SELECT count(*) FROM findings WHERE repaired_at IS NOT NULL").await,
            1
        );
        assert_eq!(
            query_i64(db, "SELECT CAST(sum(bytes) AS BIGINT) FROM attempt_history").await,
            4 * 77
        );
        let attempt = claim_one(db).await;
        let lose = attempts::finish(
            db,
            attempt.id,
            attempt.epoch,
            &ending(AttemptEvent::ExpireLease),
            Duration::ZERO,
        )
        .await;
        assert!(lose.expect("losing ends a running attempt"));
        let claim = attempts::finish(
            db,
            attempt.id,
            attempt.epoch,
            &ending(AttemptEvent::Claim),
            Duration::ZERO,
        )
        .await;
        assert!(claim.is_err(), "a claim is not an outcome");
    }

    async fn handed_back_attempt_keeps_number_and_gets_new_epoch(db) {
        let assignments = setup(db, 1).await;
        attempts::enqueue(db, &assignments).await.unwrap();
        let first = claim_one(db).await;
        assert!(!attempts::requeue(db, first.id, first.epoch + 1).await.unwrap());
        assert!(attempts::requeue(db, first.id, first.epoch).await.unwrap());
        assert!(!attempts::requeue(db, first.id, first.epoch).await.unwrap());
        let second = claim_one(db).await;
        assert_eq!(second.id, first.id);
        assert_eq!(second.number, first.number);
        assert_eq!(second.epoch, first.epoch + 1);
        assert!(!attempts::renew(db, first.id, first.epoch, MINUTE, None).await.unwrap());
    }

    async fn attempt_for_removed_repository_is_stale(db) {
        let assignments = setup(db, 2).await;
        attempts::enqueue(db, &assignments).await.unwrap();
        execute(db, "UPDATE repositories SET removed_at = 1 WHERE name = 'r0'").await;
        let claimed = attempts::claim(db, "w", 5, MINUTE, STEPS).await.unwrap();
        assert_eq!(claimed.len(), 1);
        assert_eq!(count_outcome(db, "stale").await, 1);
        assert!(attempts::claim(db, "w", 5, MINUTE, STEPS).await.unwrap().is_empty());
        assert_eq!(query_i64(db, "SELECT count(*) FROM findings WHERE state = 'waiting'").await, 1);
    }

    async fn obsolete_attempts_are_cancelled(db) {
        let assignments = setup(db, 3).await;
        attempts::enqueue(db, &assignments).await.unwrap();
        let running = claim_one(db).await;
        assert_eq!(attempts::cancel_obsolete(db, 10).await.unwrap(), 0);
        evaluate(db, "a", &[]).await;
        assert_eq!(
            attempts::cancel_obsolete(db, 10).await.unwrap(),
            2,
            "queued attempts are cancelled immediately"
        );
        assert!(
            attempts::is_lease_valid(db, running.id, running.epoch).await.unwrap(),
            "the running attempt may still report its result"
        );
        execute(db, "UPDATE finding_history SET closed_at = 1").await;
        assert_eq!(attempts::cancel_obsolete(db, 10).await.unwrap(), 1);
        assert!(!attempts::renew(db, running.id, running.epoch, MINUTE, None).await.unwrap());
        assert_eq!(count_outcome(db, "cancelled").await, 3);
    }

    async fn running_attempt_can_finish_after_finding_closes(db) {
        let assignments = setup(db, 1).await;
        attempts::enqueue(db, &assignments).await.unwrap();
        let running = claim_one(db).await;
        evaluate(db, "a", &[]).await;
        let accepted = attempts::finish(
            db,
            running.id,
            running.epoch,
            &ending(AttemptEvent::Succeed),
            Duration::ZERO,
        )
        .await;
        assert!(accepted.unwrap());
        assert_eq!(count_outcome(db, "succeeded").await, 1);
    }

    async fn offline_destination_cancels_without_counting_failure(db) {
        let assignments = setup(db, 2).await;
        attempts::enqueue(db, &assignments).await.unwrap();
        let running = claim_one(db).await;
        execute(db, "UPDATE fileservers SET health = 'offline' WHERE name = 'fs3'").await;
        assert_eq!(attempts::cancel_obsolete(db, 10).await.unwrap(), 2);
        let finding = finding(db, &running).await;
        assert_eq!(finding.state, FindingState::Ready);
        assert_eq!(finding.tries, 0);
    }

    async fn offline_source_cancels_only_its_attempts(db) {
        let mut assignments = setup(db, 2).await;
        for ((_, assignment), source) in assignments.iter_mut().zip(1..) {
            assignment.source_id = Some(FileserverId(source));
        }
        attempts::enqueue(db, &assignments).await.unwrap();
        let running = claim_one(db).await;
        execute(db, "UPDATE fileservers SET health = 'offline' WHERE id = 1").await;
        assert_eq!(
            attempts::has_lost_or_obsolete(db).await.unwrap(),
            attempts::CleanupNeeded { lost: false, obsolete: true }
        );
        assert_eq!(attempts::cancel_obsolete(db, 10).await.unwrap(), 1);
        let finding = finding(db, &running).await;
        assert_eq!(finding.state, FindingState::Ready);
        assert_eq!(finding.tries, 0);
    }

    async fn due_attempts_are_claimed_before_optional_ones(db) {
        let mut assignments = setup(db, 2).await;
        assignments[0].0.priority = 50;
        assignments[0].1.step = Step::Verify;
        execute(db, "UPDATE findings SET priority = 10").await;
        attempts::enqueue(db, &assignments).await.unwrap();
        execute(db, "UPDATE attempts SET priority = 50 WHERE step = 'verify'").await;
        let steps: Vec<_> = Step::ALL.iter().map(|step| step.as_str()).collect();
        let claimed = attempts::claim(db, "w", 1, Duration::from_mins(1), &steps).await.unwrap();
        assert_eq!(claimed[0].finding_id, assignments[1].0.id);
    }

    async fn waits_add_up_without_failing_until_an_attempt_ends(db) {
        let assignments = setup(db, 1).await;
        let run = async |event| {
            execute(db, "UPDATE findings SET state = 'ready'").await;
            attempts::enqueue(db, &assignments).await.unwrap();
            let running = claim_one(db).await;
            let outcome = AttemptOutcome {
                event,
                message: "busy".into(),
                bytes: ByteSize::ZERO,
                blame: None,
            };
            assert!(
                attempts::finish(db, running.id, running.epoch, &outcome, Duration::from_mins(2))
                    .await
                    .unwrap()
            );
            let counts = crate::report::backlog::counts(db).await.unwrap();
            (finding(db, &running).await, counts.long_waits.len())
        };
        for _ in 0..4 {
            let (finding, stalled) = run(AttemptEvent::Cancel).await;
            assert_eq!(finding.tries, 0);
            assert_eq!(stalled, 0);
            assert_eq!(finding.deferral.unwrap().to_string(), "busy");
        }
        let (finding, stalled) = run(AttemptEvent::Cancel).await;
        assert_eq!(finding.tries, 0);
        assert_eq!(stalled, 1);
        assert!(!finding.deferral.unwrap().is_transient());
        assert_eq!(run(AttemptEvent::Succeed).await.1, 0);
    }

    async fn success_affects_other_goals_of_the_repository(db) {
        let assignments = setup(db, 1).await;
        attempts::enqueue(db, &assignments).await.unwrap();
        let running = claim_one(db).await;
        let event = AttemptEvent::Succeed;
        let outcome =
            AttemptOutcome { event, message: String::new(), bytes: ByteSize::ZERO, blame: None };
        attempts::finish(db, running.id, running.epoch, &outcome, Duration::ZERO).await.unwrap();
        let affected =
            async |since| crate::reconcile::change_probes::poll(db, since).await.unwrap().affected;
        assert!(affected(Timestamp::EPOCH).await.is_empty());
        execute(db, "UPDATE findings SET goal = 'other'").await;
        assert_eq!(affected(Timestamp::EPOCH).await, ["other"]);
        assert!(affected(db.now().await.unwrap()).await.is_empty());
    }

    async fn preempted_attempt_is_not_a_failure(db) {
        let assignments = setup(db, 1).await;
        attempts::enqueue(db, &assignments).await.unwrap();
        let running = claim_one(db).await;
        assert!(attempts::preempt(db, running.id).await.unwrap());
        assert!(!attempts::preempt(db, running.id).await.unwrap());
        let finding = finding(db, &running).await;
        assert_eq!(finding.state, FindingState::Waiting);
        assert_eq!(finding.tries, 0);
        assert!(matches!(finding.deferral, Some(Deferral::CoolingDown { until: Some(_) })));
    }

    async fn lease_has_one_holder(db) {
        let mut tasks = JoinSet::new();
        for holder in 0..8 {
            let db = db.clone();
            tasks.spawn(async move {
                leases::acquire(&db, "goal:a", &format!("h{holder}"), MINUTE).await.unwrap()
            });
        }
        assert_eq!(tasks.join_all().await.into_iter().filter(|&taken| taken).count(), 1);
        leases::release(db, "goal:a", "nobody").await.unwrap();
        assert!(!leases::acquire(db, "goal:a", "other", MINUTE).await.unwrap());
        assert!(leases::acquire(db, "goal:b", "other", Duration::ZERO).await.unwrap());
        assert!(
            leases::acquire(db, "goal:b", "other", MINUTE).await.unwrap(),
            "the holder can renew"
        );
        leases::release(db, "goal:b", "other").await.unwrap();
        assert!(leases::acquire(db, "goal:b", "one", Duration::ZERO).await.unwrap());
        next_tick(db).await;
        assert!(
            leases::acquire(db, "goal:b", "two", Duration::ZERO).await.unwrap(),
            "the lease had expired"
        );
    }

    async fn unexpired_leases_are_found_by_prefix(db) {
        let any = async || leases::any_held(db, "flood:", MINUTE).await.unwrap();
        for (name, ttl) in [
            ("goal:a", MINUTE),
            ("flood:over", Duration::ZERO),
            ("flood:from-another-time", 60 * MINUTE),
        ] {
            assert!(leases::acquire(db, name, "c", ttl).await.unwrap());
            next_tick(db).await;
            assert!(!any().await, "{name}");
        }
        assert!(leases::acquire(db, "flood:a", "c", Duration::from_secs(59)).await.unwrap());
        assert!(any().await);
    }

    async fn lease_can_be_taken_after_clock_rollback(db) {
        // Simulate a one-minute lease taken before the clock went back by an hour.
        assert!(leases::acquire(db, "dispatch", "dead", 60 * MINUTE).await.unwrap());
        assert!(leases::acquire(db, "dispatch", "other", MINUTE).await.unwrap());
        assert!(
            !leases::acquire(db, "dispatch", "third", MINUTE).await.unwrap(),
            "the new lease is valid"
        );
    }
}
