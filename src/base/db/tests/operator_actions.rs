//! Tests of operator actions on findings, attempts and limits, and of an attempt's write lock.

use std::time::Duration;

use trued_model::attempt::{Assignment, Attempt, AttemptEvent, AttemptOutcome};
use trued_model::audit::AuditAction;
use trued_model::finding::{Deferral, Finding, FindingState, PriorityClass};
use trued_model::id::{FileserverId, FindingId, RepositoryId};
use trued_model::step::Step;
use trued_model::{ByteSize, Millis};

use super::{
    evaluate, execute, fileservers, next_tick, on_each_engine, query_i64, repository,
    repository_rows,
};
use crate::Database;
use crate::access::audit::AuditEvent;
use crate::access::ssh_keys;
use crate::reconcile::attempts;
use crate::reconcile::findings::{self, ActionContext};
use crate::report::backlog::{BacklogCursor, selective};
use crate::report::{self, BacklogFilter};
use crate::storage::repositories;
use crate::testing::backlog::SyntheticBacklog;

const MINUTE: Duration = Duration::from_mins(1);
const ACTOR: ActionContext<'_> =
    ActionContext { name: "ann", reason: "the disks are back", filter: "goal=a" };

async fn matching_ids(db: &Database, state: Option<FindingState>) -> Vec<FindingId> {
    let filter = BacklogFilter { goal: Some("a".to_owned()), fileserver: None, state };
    let mut ids = Vec::new();
    let mut after = 0;
    loop {
        let page = report::backlog::ids(db, &filter, after, 2_000).await.unwrap();
        let Some(last) = page.last() else { return ids };
        after = *last;
        ids.extend(page.into_iter().map(FindingId));
    }
}

fn assignment(repository: RepositoryId, destination: FileserverId, write_lock: bool) -> Assignment {
    Assignment {
        step: Step::Replicate,
        repository_id: Some(repository),
        source_id: None,
        destination_id: Some(destination),
        bytes: ByteSize::new(10),
        deadline_ms: Millis::from(MINUTE),
        bytes_per_second: 0,
        write_lock,
        path: None,
        factor_change: None,
        moved_from: None,
        program: None,
    }
}

/// Creates repositories with one queued attempt each.
async fn queued(db: &Database, count: u8, write_lock: bool) -> Vec<Finding> {
    let fleet = fileservers(db, 3).await;
    let mut ids = Vec::new();
    for number in 0..count {
        ids.push(repository(db, &format!("r{number}"), 3, &fleet[..2]).await.id.0);
    }
    evaluate(db, "a", &repository_rows(ids)).await;
    let ready = crate::testing::class_head(db, PriorityClass::Common, 1_000, 0).await.unwrap();
    let assignments: Vec<_> = ready
        .iter()
        .map(|finding| {
            (
                finding.clone(),
                assignment(finding.subject.repository().unwrap(), fleet[2], write_lock),
            )
        })
        .collect();
    assert_eq!(attempts::enqueue(db, &assignments).await.unwrap().len(), usize::from(count));
    ready
}

async fn claim(db: &Database, lease: Duration) -> Attempt {
    attempts::claim(db, "w", 1, lease, &["replicate"]).await.unwrap().remove(0)
}

/// Whether the attempt's repository is write-locked, by the database clock.
async fn locked(db: &Database, attempt: &Attempt) -> bool {
    let id = attempt.assignment.repository_id.unwrap();
    let row = repositories::by_ids(db, &[id]).await.unwrap().remove(0);
    row.write_lock_until > Some(db.now().await.unwrap())
}

on_each_engine! {
    // Regression: "retry all" followed by "clear" deleted failures that had just arrived.
    async fn bulk_retry_ignores_later_failures(db) {
        evaluate(db, "a", &repository_rows(1..=5_000)).await;
        execute(db, "UPDATE findings SET state = 'stuck', ineffective = 12, tries = 3").await;
        let snapshot = matching_ids(db, Some(FindingState::Stuck)).await;
        assert_eq!(snapshot.len(), 5_000);
        evaluate(db, "a", &repository_rows(1..=5_050)).await;
        execute(
            db,
            r"UPDATE findings
                 SET state = 'stuck',
                     ineffective = 12,
                     tries = 3
               WHERE repository_id > 5000",
        )
        .await;
        let mut moved = 0;
        for chunk in snapshot.chunks(2_000) {
            moved += findings::retry(db, chunk, ACTOR).await.unwrap();
        }
        assert_eq!(moved, 5_000);
        let left = matching_ids(db, Some(FindingState::Stuck)).await;
        assert_eq!(left.len(), 50, "later failures are still listed");
        assert_eq!(query_i64(db, "SELECT count(*) FROM findings").await, 5_050, "none was deleted");
        assert_eq!(
            query_i64(db, "SELECT count(*) FROM findings WHERE tries = 0 AND ineffective = 0")
                .await,
            5_000
        );
        assert_eq!(
            query_i64(
                db,
                "SELECT count(*) FROM audit_log WHERE action = 'backlog.retry' AND actor = 'ann'"
            )
            .await,
            3
        );
        assert_eq!(findings::retry(db, &[], ACTOR).await.unwrap(), 0);
    }

    // Regression: "under-replicated" showed 0 while thousands were pending.
    async fn findings_are_counted_in_every_state(db) {
        let attempted = queued(db, 2, false).await;
        claim(db, MINUTE).await;
        assert_eq!(matching_ids(db, Some(FindingState::Running)).await.len(), 2);
        evaluate(db, "b", &repository_rows(11..=16)).await;
        execute(
            db,
            r"UPDATE findings
                 SET state = CASE repository_id
                               WHEN 11 THEN 'waiting'
                               WHEN 12 THEN 'held'
                               WHEN 13 THEN 'stuck'
                               ELSE state
                             END
               WHERE goal = 'b'",
        )
        .await;
        let ids =
            attempted.iter().filter_map(|finding| finding.subject.repository()).map(|id| id.0);
        evaluate(db, "a", &repository_rows(ids)).await;
        evaluate(db, "b", &repository_rows(11..=16)).await;
        let counts = report::backlog::counts(db).await.unwrap();
        let count: Vec<_> =
            FindingState::ALL.iter().map(|state| (state.as_str(), counts.of(*state))).collect();
        assert_eq!(
            count,
            [("waiting", 1), ("ready", 3), ("running", 2), ("held", 1), ("stuck", 1)]
        );
        assert_eq!(counts.total(), 8);
        assert_eq!(
            query_i64(db, "SELECT findings FROM goal_states WHERE goal = 'a'").await,
            2,
            "queued and running"
        );
        assert_eq!(query_i64(db, "SELECT findings FROM goal_states WHERE goal = 'b'").await, 6);
    }

    // Regression: these findings sort last, so listing them scanned the whole backlog.
    async fn selective_filters_use_fast_path(db) {
        SyntheticBacklog { fileservers: 3, open: selective::SELECTIVE_LIMIT + 10, due: 30 }
            .fill(db)
            .await
            .unwrap();
        SyntheticBacklog::add_rare_findings(db).await.unwrap();
        execute(
            db,
            r"UPDATE findings
                 SET state = CASE WHEN repository_id < 4 THEN 'held' ELSE 'ready' END
               WHERE goal = 'copies-suffice' AND repository_id < 6",
        )
        .await;
        let by = |goal: Option<&str>, fileserver: Option<&str>, state| BacklogFilter {
            goal: goal.map(str::to_owned),
            fileserver: fileserver.map(str::to_owned),
            state,
        };
        for (filter, count) in [
            (by(None, Some("fs-1"), None), 20),
            (by(Some("replicas-match"), None, None), 20),
            (by(None, None, Some(FindingState::Stuck)), 20),
            (by(None, None, Some(FindingState::Blocked)), 3),
            (by(None, None, Some(FindingState::Ready)), 2),
            (by(Some("copies-suffice"), None, Some(FindingState::Ready)), 2),
            (by(Some("replicas-match"), Some("fs-1"), Some(FindingState::Waiting)), 0),
        ] {
            assert!(selective::shortlist(db, &filter).await.unwrap().is_some(), "{filter:?}");
            assert_eq!(
                report::backlog::ids(db, &filter, 0, 100).await.unwrap().len(),
                count,
                "{filter:?}"
            );
            let all = report::backlog::list(db, &filter, None, 100).await.unwrap();
            assert_eq!(all.len(), count, "{filter:?}");
            let order: Vec<_> = all.iter().map(|row| (-row.priority, row.id)).collect();
            assert!(order.is_sorted(), "{order:?}");
            let Some(second) = all.get(1) else { continue };
            let after = Some(BacklogCursor { priority: second.priority, id: second.id });
            let rest = report::backlog::list(db, &filter, after, 100).await.unwrap();
            assert_eq!(rest, all[2..], "{filter:?}");
        }
        for filter in
            [by(None, None, None), by(Some("copies-suffice"), None, Some(FindingState::Waiting))]
        {
            assert!(selective::shortlist(db, &filter).await.unwrap().is_none(), "{filter:?}");
            assert_eq!(report::backlog::list(db, &filter, None, 100).await.unwrap().len(), 100);
        }
    }

    async fn retry_resets_backoff_but_not_running_findings(db) {
        let running = queued(db, 2, false).await;
        execute(
            db,
            r"UPDATE findings
                 SET state = 'waiting',
                     tries = 9,
                     next_at = next_at + 3600000
               WHERE id = (SELECT min(id) FROM findings)",
        )
        .await;
        let ids: Vec<FindingId> = running.iter().map(|finding| finding.id).collect();
        assert_eq!(findings::retry(db, &ids, ACTOR).await.unwrap(), 1);
        next_tick(db).await;
        findings::promote_due(db, 10).await.unwrap();
        assert_eq!(query_i64(db, "SELECT count(*) FROM findings WHERE state = 'ready'").await, 1);
        assert_eq!(query_i64(db, "SELECT count(*) FROM findings WHERE state = 'running'").await, 1);
    }

    async fn manual_priority_survives_evaluations(db) {
        let rows = repository_rows(1..=3);
        evaluate(db, "a", &rows).await;
        let first = matching_ids(db, None).await[0];
        assert_eq!(findings::bump(db, &[first], 999, ACTOR).await.unwrap(), 1);
        next_tick(db).await;
        let again = evaluate(db, "a", &rows).await;
        assert_eq!(again.changed, 0, "nothing is written");
        let head = crate::testing::class_head(db, PriorityClass::Common, 1, 0).await.unwrap().remove(0);
        assert_eq!(head.id, first);
        assert_eq!(head.priority, 999);
        assert_eq!(
            query_i64(db, "SELECT count(*) FROM audit_log WHERE action = 'backlog.bump'").await,
            1
        );
    }

    async fn cancel_ends_attempts_and_defers_findings(db) {
        let running = queued(db, 2, false).await;
        let claimed = claim(db, MINUTE).await;
        let ids: Vec<FindingId> = running.iter().map(|finding| finding.id).collect();
        evaluate(db, "b", &repository_rows(7..=7)).await;
        assert_eq!(attempts::cancel_and_postpone(db, &ids, 10 * MINUTE, ACTOR).await.unwrap(), 2);
        assert!(!attempts::renew(db, claimed.id, claimed.epoch, MINUTE, None).await.unwrap());
        assert!(attempts::live(db).await.unwrap().is_empty());
        let done = AttemptOutcome {
            event: AttemptEvent::Succeed,
            message: String::new(),
            bytes: ByteSize::ZERO,
            blame: None,
        };
        assert!(
            !attempts::finish(db, claimed.id, claimed.epoch, &done, Duration::ZERO).await.unwrap()
        );
        findings::promote_due(db, 10).await.unwrap();
        let finding = findings::by_id(db, running[0].id).await.unwrap().unwrap();
        let Some(Deferral::Cancelled { by, reason, .. }) = finding.deferral else {
            panic!("{finding:?}")
        };
        assert_eq!(finding.state, FindingState::Waiting);
        assert_eq!(by.as_str(), "ann");
        assert_eq!(reason.as_str(), "the disks are back");
        assert_eq!(finding.tries, 0, "a cancellation does not count as a failure");
        assert_eq!(finding.ineffective, 0, "a cancellation does not count as a failure");
        assert_eq!(
            query_i64(db, "SELECT count(*) FROM attempt_history WHERE outcome = 'cancelled'").await,
            2
        );
        assert_eq!(
            query_i64(db, "SELECT count(*) FROM findings WHERE state = 'ready'").await,
            1,
            "the other goal's finding is unaffected"
        );
    }

    async fn removal_that_changes_nothing_is_not_audited(db) {
        let audited = db.with_audit(&AuditEvent {
            actor: "ann",
            action: AuditAction::SshKeyRemove,
            subject: "gone",
            reason: None,
            detail: serde_json::json!({}),
        });
        assert!(!ssh_keys::remove(&audited, "gone").await.unwrap());
        assert_eq!(query_i64(db, "SELECT count(*) FROM audit_log").await, 0);
    }

    async fn write_lock_is_held_from_claim_to_finish(db) {
        queued(db, 3, true).await;
        for event in [AttemptEvent::Succeed, AttemptEvent::Fail] {
            let attempt = claim(db, MINUTE).await;
            assert!(locked(db, &attempt).await);
            assert!(
                attempts::renew_write_lock(db, attempt.id, attempt.epoch, MINUTE).await.unwrap()
            );
            let ending = AttemptOutcome {
                event,
                message: String::new(),
                bytes: ByteSize::ZERO,
                blame: None,
            };
            assert!(
                attempts::finish(db, attempt.id, attempt.epoch, &ending, Duration::ZERO)
                    .await
                    .unwrap()
            );
            assert!(!locked(db, &attempt).await);
            assert!(
                !attempts::renew_write_lock(db, attempt.id, attempt.epoch, MINUTE).await.unwrap()
            );
        }
        let attempt = claim(db, MINUTE).await;
        assert!(attempts::requeue(db, attempt.id, attempt.epoch).await.unwrap());
        assert!(!locked(db, &attempt).await, "the next claim takes the lock again");
        let again = claim(db, Duration::from_millis(1)).await;
        next_tick(db).await;
        next_tick(db).await;
        assert!(!locked(db, &again).await, "the lock expires");
        assert!(
            !attempts::renew_write_lock(db, again.id, again.epoch, MINUTE)
                .await
                .expect("renewal after expiry")
        );
        assert_eq!(attempts::reap_lost(db, 10).await.unwrap().len(), 1);
        let held = "SELECT count(*) FROM repositories WHERE write_lock_attempt IS NOT NULL";
        assert_eq!(query_i64(db, held).await, 0);
    }

    async fn combined_heads_equal_individual_heads(db) {
        SyntheticBacklog { fileservers: 9, open: 300, due: 200 }.fill(db).await.unwrap();
        findings::promote_due(db, 1_000).await.unwrap();
        let classes = findings::ready_classes(db).await.unwrap();
        assert_eq!(classes.len(), 9);
        let mut per_class = Vec::new();
        let mut all = findings::class_heads(db, &classes, 5, 2).await.unwrap();
        for (class, _) in &classes {
            per_class.extend(crate::testing::class_head(db, *class, 5, 2).await.unwrap());
        }
        per_class.sort_by_key(|finding| finding.id);
        all.sort_by_key(|finding| finding.id);
        assert!(all == per_class && per_class.len() > 45, "{} of {}", all.len(), per_class.len());
        assert!(findings::class_heads(db, &[], 5, 2).await.unwrap().is_empty());
    }

    async fn attempt_without_write_lock_takes_none(db) {
        queued(db, 1, false).await;
        let attempt = claim(db, MINUTE).await;
        assert!(!locked(db, &attempt).await);
    }
}
