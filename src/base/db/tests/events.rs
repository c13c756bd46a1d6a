//! Tests the fleet's history, and what is derived from it.

use std::time::Duration;

use trued_model::Timestamp;
use trued_model::event::EventKind;
use trued_model::fleet::{Health, Intent};
use trued_model::id::{FileserverId, RepositoryId};

use super::{
    evaluate, execute, fileservers, on_each_engine, online, query_i64, repository, repository_rows,
};
use crate::Database;
use crate::events::backlog_history::{self, Sample};
use crate::reconcile::history::{self, HistoryTable};
use crate::report::events::{self, EventFilter};
use crate::report::{availability, backlog, replica_gaps};
use crate::testing::query;
use crate::topology::fileservers::{HealthAssessment, record_assessments, set_intent};

async fn set_health(db: &Database, id: FileserverId, health: Health) {
    record_assessments(db, &[HealthAssessment { health, ..online(id) }]).await.unwrap();
}

async fn listed(db: &Database, filter: EventFilter<'_>) -> Vec<String> {
    let events = events::list(db, filter, 100).await.unwrap();
    let describe = |event: &events::EventRow| {
        let end = if event.ended_at.is_some() { "" } else { " (ongoing)" };
        format!("{} {}{end}: {}", event.subject, event.event, event.message)
    };
    events.iter().map(describe).collect()
}

async fn add_outage(db: &Database, fileserver: &str, at: i64, ended_at: Option<i64>) {
    let sql = r"
        INSERT INTO event_log (at, ended_at, kind, subject, event)
        VALUES ($1, $2, 'fileserver', $3, 'offline')";
    query(db, sql).bind(at).bind(ended_at).bind(fileserver).execute().await.unwrap();
}

/// Adds an attempt that took no time. Its repair is named after its step.
async fn add_attempt(
    db: &Database,
    repository: RepositoryId,
    (step, outcome): (&str, &str),
    fileserver: FileserverId,
    at: i64,
) {
    let sql = r"
        INSERT INTO attempt_history
               (id, finding_id, goal, subject, repository_id, repair, step, number, outcome, plan,
                destination_id, bytes, epoch, queued_at, started_at, finished_at, message)
        VALUES ($1, $1, 'a', $2, $3, $4, $4, 1, $5, '{}', $6, 0, 1, $1, $1, $1, '')";
    let subject = format!("replica:{repository}:{fileserver}");
    let insert = query(db, sql).bind(at).bind(subject).bind(repository).bind(step);
    insert.bind(outcome).bind(fileserver).execute().await.unwrap();
}

async fn gaps(db: &Database, id: RepositoryId) -> Vec<String> {
    let describe = |gap: &replica_gaps::ReplicaGap| {
        let until = gap.until.map(|until| until.as_millis().to_string()).unwrap_or_default();
        let end = if gap.is_replaced { " replaced" } else { "" };
        format!("{} {} {}..{until}{end}", gap.fileserver, gap.cause, gap.since.as_millis())
    };
    replica_gaps::of(db, id).await.unwrap().iter().rev().map(describe).collect()
}

async fn sample(db: &Database, at: Timestamp) {
    let goals = backlog::counts(db).await.unwrap().goals;
    let bytes = backlog_history::bytes_of(db, &Vec::from_iter(&goals)).await.unwrap();
    let counts = availability::count(db).await.unwrap();
    let sample = Sample::new(at, &goals, bytes, Some(&counts));
    backlog_history::record(db, sample, vec!["healing".to_owned()]).await.unwrap();
}

on_each_engine! {
    async fn an_outage_is_one_event_whatever_the_number_of_replicas(db) {
        let on = fileservers(db, 3).await;
        for number in 0..20 {
            repository(db, &format!("r{number}"), 2, &on[..2]).await;
        }
        set_health(db, on[2], Health::Offline).await;
        assert_eq!(listed(db, EventFilter::default()).await, [""; 0], "none has joined yet");
        execute(db, "UPDATE fileservers SET root_id = 'root'").await;
        set_intent(db, on[2], Intent::Retire).await.unwrap();

        for health in [Health::Suspect, Health::Online, Health::Offline, Health::Offline] {
            set_health(db, on[0], health).await;
        }
        let all = EventFilter::default();
        assert_eq!(listed(db, all).await, ["fs1 offline (ongoing): replicas affected: 20"]);
        for health in [Health::Online, Health::Offline, Health::Online] {
            set_health(db, on[0], health).await;
        }
        assert_eq!(listed(db, all).await, ["fs1 offline: replicas affected: 20"; 2]);
    }

    async fn a_period_has_the_events_that_overlap_it_until_they_expire(db) {
        for (name, at, ended_at) in [
            ("before", 10, Some(20)),
            ("into", 30, Some(60)),
            ("lasting", 40, None),
            ("within", 55, Some(56)),
            ("after", 70, Some(80)),
        ] {
            add_outage(db, name, at, ended_at).await;
        }
        let act = r"
            INSERT INTO audit_log (at, actor, action, subject, reason)
            VALUES (5, 'ann', 'repo.create', 'r', NULL), (58, 'ann', 'repo.remove', 'r', 'unused')";
        execute(db, act).await;
        let [since, until] = [50, 70].map(Timestamp::from_millis);
        let period = EventFilter { since, until, ..EventFilter::default() };
        let [action, within, lasting, into] =
            ["r repo.remove: unused", "within offline: ", "lasting offline (ongoing): ", "into offline: "];
        assert_eq!(listed(db, period).await, [action, within, lasting, into]);
        assert_eq!(listed(db, EventFilter { kinds: &[EventKind::Action], ..period }).await, [action]);
        assert_eq!(listed(db, EventFilter { subject: Some("lasting"), ..period }).await, [lasting]);
        assert_eq!(listed(db, EventFilter { subject: Some("before"), ..period }).await, [""; 0]);

        assert_eq!(history::expire(db, HistoryTable::Events, until, 100).await.unwrap(), 3);
        assert_eq!(listed(db, period).await, [action, lasting]);
    }

    async fn a_minute_keeps_its_worst_sample_and_repairs_are_summarized(db) {
        let on = fileservers(db, 3).await;
        let id = repository(db, "r", 3, &on).await.id;
        let start = db.now().await.unwrap().floor(Duration::from_mins(1));
        let after = |seconds| start + Duration::from_secs(seconds);
        for (seconds, attempt) in [
            (1, ("resync", "succeeded")),
            (2, ("verify", "succeeded")),
            (30, ("resync", "failed")),
            (50, ("resync", "succeeded")),
            (2_000, ("resync", "succeeded")),
        ] {
            add_attempt(db, id, attempt, on[0], after(seconds).as_millis()).await;
        }

        set_health(db, on[0], Health::Offline).await;
        for goal in ["a", "b"] {
            evaluate(db, goal, &repository_rows([id.0])).await;
        }
        sample(db, after(10)).await;
        set_health(db, on[0], Health::Online).await;
        evaluate(db, "a", &[]).await;
        evaluate(db, "b", &[]).await;
        for seconds in [40, 70, 2_010] {
            sample(db, after(seconds)).await;
        }

        let sql = r"
            SELECT findings || ' ' || COALESCE(findings_by_goal ->> 'a', '-') || ' '
                   || bytes_to_copy || ' ' || degraded || '/' || repositories
              FROM backlog_history
             ORDER BY minute";
        let minutes: Vec<String> = query(db, sql).scalars().await.unwrap();
        let bytes = query_i64(db, "SELECT bytes FROM repositories").await;
        assert_eq!(minutes, [&format!("2 1 {bytes} 1/1"), "0 - 0 0/1", "0 - 0 0/1"]);
        assert_eq!(
            listed(db, EventFilter::default()).await,
            ["resync ran: 1 succeeded and 0 failed", "resync ran: 2 succeeded and 1 failed"]
        );
    }

    async fn a_routine_step_is_an_event_when_it_heals(db) {
        let on = fileservers(db, 1).await;
        let id = repository(db, "r", 1, &on).await.id;
        let now = db.now().await.unwrap();
        add_attempt(db, id, ("reconcile-lfs", "succeeded"), on[0], now.as_millis()).await;
        execute(db, "UPDATE attempt_history SET goal = 'healing'").await;
        add_attempt(db, id, ("reconcile-lfs", "succeeded"), on[0], now.as_millis() + 1).await;
        sample(db, now + Duration::from_secs(10)).await;
        let events = listed(db, EventFilter::default()).await;
        assert_eq!(events, ["reconcile-lfs ran: 1 succeeded and 0 failed"]);
    }

    async fn a_gap_lasts_until_the_replica_is_back_in_sync_or_replaced(db) {
        let on = fileservers(db, 6).await;
        let id = repository(db, "r", 3, &[on[0], on[3], on[4]]).await.id;
        let lose = "UPDATE repositories SET created_at = 100, lost_replica_on = $1";
        query(db, lose).bind(on[2]).execute().await.unwrap();
        // It started on fs1, fs2 and fs3. fs4 replaced fs2, which returned, and fs5 replaced fs3.
        for (name, at, ended_at) in [
            ("fs1", 10, Some(20)),
            ("fs4", 110, Some(120)),
            ("fs1", 200, Some(250)),
            ("fs2", 300, Some(400)),
            ("fs2", 500, Some(510)),
            ("fs3", 600, None),
            ("fs6", 700, Some(710)),
            ("fs4", 800, None),
        ] {
            add_outage(db, name, at, ended_at).await;
        }
        add_attempt(db, id, ("replicate", "succeeded"), on[3], 353).await;
        add_attempt(db, id, ("remove", "succeeded"), on[1], 450).await;
        add_attempt(db, id, ("replicate", "failed"), on[5], 620).await;
        add_attempt(db, id, ("replicate", "succeeded"), on[4], 650).await;
        let resync = r#"
            INSERT INTO finding_history
                   (id, goal, subject, repair, repository_id, fileserver_id, priority, evidence,
                    opened_at, closed_at, tries, ineffective)
            VALUES (1, 'a', '', 'resync', $1, $2, 1, '{"out_of_sync_since":210}', 251, 260, 0, 0),
                   (2, 'b', '', 'resync', $1, $2, 1, '{"out_of_sync_since":"May"}', 1, 2, 0, 0)"#;
        query(db, resync).bind(id).bind(on[0]).execute().await.unwrap();

        assert_eq!(
            gaps(db, id).await,
            [
                "fs1 offline 200..260",
                "fs2 offline 300..353 replaced",
                "fs3 offline 600..650 replaced",
                "fs4 offline 800.."
            ]
        );
    }
}
