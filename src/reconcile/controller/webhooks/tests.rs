//! Tests of event detection and of delivery to an unreliable receiver.

use super::cursor::EventCursor;
use super::{OutboxSender, WebhookDispatcher, WebhookQueue, WebhookSettings};
use super::{SIGNATURE_HEADER, signature};
use crate::testing::at;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use trued_db::Database;
use trued_db::findings::{FindingMerge, MergeParams};
use trued_db::scratch::ScratchDatabase;
use trued_db::testing::backlog::SyntheticBacklog;
use trued_model::event::{FleetEvent, FleetEventKind};
use trued_model::finding::{PlanHints, Subject, Violation};
use trued_model::goal::{Severity, SubjectKind};
use trued_model::id::RepositoryId;
use trued_model::rng::Rng;
use trued_revisions::{ActiveDefinitions, Definitions};
use trued_runtime::http::TrustedRoots;
use trued_testkit::http::serve_https;
use trued_testkit::{log_to_file, secs, wait_for, wait_until_async};

/// Received signatures and bodies, and the number of requests still to reject.
#[derive(Default)]
struct FakeReceiver {
    received: Mutex<Vec<(String, String)>>,
    rejections: Mutex<u32>,
}

async fn receive(
    State(server): State<Arc<FakeReceiver>>,
    headers: HeaderMap,
    body: String,
) -> StatusCode {
    let mut remaining = server.rejections.lock().unwrap();
    if *remaining > 0 {
        *remaining -= 1;
        return StatusCode::BAD_GATEWAY;
    }
    let signed = headers[SIGNATURE_HEADER].to_str().unwrap().to_owned();
    server.received.lock().unwrap().push((signed, body));
    StatusCode::NO_CONTENT
}

fn routes(server: &Arc<FakeReceiver>) -> axum::Router {
    axum::Router::new().route("/hook", axum::routing::post(receive)).with_state(Arc::clone(server))
}

/// Starts a receiver and creates a queue for it.
async fn setup(
    directory: &std::path::Path,
    rejections: u32,
) -> (Arc<FakeReceiver>, Arc<WebhookQueue>, CancellationToken) {
    let server =
        Arc::new(FakeReceiver { rejections: Mutex::new(rejections), ..FakeReceiver::default() });
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/hook", listener.local_addr().unwrap());
    let stop = CancellationToken::new();
    let app = routes(&server);
    let tasks = trued_runtime::shutdown::Shutdown::new();
    let shutdown = stop.clone();
    tasks.spawn_once(async move {
        axum::serve(listener, app)
            .with_graceful_shutdown(shutdown.cancelled_owned())
            .await
            .unwrap();
    });
    (server, Arc::new(queue_for(directory, url, TrustedRoots::default())), stop)
}

/// Creates a queue that subscribes only to circuit breaker events, and only to some goals.
fn queue_for(directory: &std::path::Path, url: String, roots: TrustedRoots) -> WebhookQueue {
    let secret_file = directory.join("key");
    std::fs::write(&secret_file, "s3cret\n").unwrap();
    let setting = WebhookSettings {
        name: "t".into(),
        url,
        secret_file,
        events: vec![FleetEventKind::CircuitBreaker],
        roots,
        goals: vec!["team-*".parse().unwrap()],
        min_severity: Severity::High,
    };
    WebhookQueue::new(&setting, "fleet", Arc::new(Rng::new(1))).unwrap().with_fast_retries()
}

fn breaker_event(number: i64) -> FleetEvent {
    FleetEvent::new(FleetEventKind::CircuitBreaker, at(number), &format!("breaker {number}"))
}

async fn wait_for_events(server: &FakeReceiver, count: usize) -> Vec<(String, String)> {
    let received =
        async || Some(server.received.lock().unwrap().clone()).filter(|all| all.len() >= count);
    wait_for(&format!("{count} events are delivered"), secs(20), received).await
}

#[tokio::test]
async fn delivers_signed_events_in_order_despite_failures() {
    let directory = tempfile::tempdir().unwrap();
    let (server, queue, stop) = setup(directory.path(), 3).await;
    (1..=5).for_each(|number| queue.enqueue(&breaker_event(number)));
    queue.enqueue(&FleetEvent::new(FleetEventKind::Stuck, at(9), "not subscribed"));
    let deliver = async { queue.run(stop.clone()).await };
    let (received, ()) = tokio::join!(
        async {
            let received = wait_for_events(&server, 5).await;
            stop.cancel();
            received
        },
        deliver
    );
    assert_eq!(received.len(), 5);
    for (number, (signed, body)) in (1..).zip(&received) {
        assert!(body.contains(&format!("\"text\":\"breaker {number}\"")), "{body}");
        let seconds = signed.trim_start_matches("t=").split(',').next().unwrap().parse().unwrap();
        assert_eq!(*signed, signature(b"s3cret", seconds, body.as_bytes()));
        assert_ne!(*signed, signature(b"s3cret", seconds, b"{}"));
    }
}

#[tokio::test]
async fn goal_filter_applies_only_to_events_about_a_goal() {
    let directory = tempfile::tempdir().unwrap();
    let (server, queue, stop) = setup(directory.path(), 0).await;
    for (goal, severity) in
        [("other", Severity::High), ("team-a", Severity::Normal), ("team-b", Severity::High)]
    {
        let goal = Some(goal.to_owned());
        queue.enqueue(&FleetEvent { goal, severity: Some(severity), ..breaker_event(1) });
    }
    queue.enqueue(&breaker_event(2));
    let collect = async {
        let received = wait_for_events(&server, 2).await;
        stop.cancel();
        received
    };
    let (received, ()) = tokio::join!(collect, queue.run(stop.clone()));
    assert!(received[0].1.contains(r#""goal":"team-b","severity":"high""#), "{received:?}");
    assert!(received[1].1.contains("breaker 2"), "{received:?}");
}

#[tokio::test]
async fn stored_notification_is_retried_until_it_is_delivered() {
    let directory = tempfile::tempdir().unwrap();
    let (server, queue, stop) = setup(directory.path(), 1).await;
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let db = scratch.database();
    let store = r#"
        INSERT INTO webhook_events (webhook, event, repository, notification, created_at, due_at)
        VALUES ('t', 'notification', 'a', '{"event":"notification","text":"too large"}', 7, 0)"#;
    trued_db::testing::query(db, store).execute().await.unwrap();
    let definitions = Definitions::builtin(trued_goals::SqlEngine::Sqlite);
    let dispatcher = Arc::new(WebhookDispatcher {
        database: db.clone(),
        definitions: ActiveDefinitions::fixed(definitions),
        webhooks: Vec::new(),
        fleet: "fleet".into(),
        holder: "c".into(),
        rng: Arc::new(Rng::new(1)),
    });
    let kind = FleetEventKind::Notification;
    let filter = trued_model::event::GoalFilter { goals: Vec::new(), min_severity: Severity::Low };
    let sender =
        OutboxSender { dispatcher, client: queue.client.clone(), kind, filter: Some(filter) };
    let collect = async {
        let is_empty = async || {
            trued_db::webhook_events::status(db, "t", kind).await.unwrap().undelivered == 0
        };
        wait_until_async("the outbox is empty", secs(20), is_empty).await;
        stop.cancel();
    };
    tokio::join!(collect, Box::pin(sender.run(stop.clone())));

    let received = wait_for_events(&server, 1).await;
    let [(_, body)] = received.as_slice() else { panic!("{received:?}") };
    let expected = serde_json::json!({
        "event": "notification",
        "text": "too large",
        "id": "notification-7-1",
        "fleet": "fleet",
    });
    assert_eq!(serde_json::from_str::<serde_json::Value>(body).unwrap(), expected);
    scratch.close().await;
}

#[tokio::test]
async fn delivers_over_https_with_a_private_ca() {
    let directory = tempfile::tempdir().unwrap();
    let server = Arc::default();
    let (url, roots) = serve_https(directory.path(), routes(&server)).await;
    let queue = queue_for(directory.path(), format!("{url}/hook"), roots);
    queue.enqueue(&breaker_event(1));
    tokio::select! {
        () = queue.run(CancellationToken::new()) => panic!("the queue stopped"),
        received = wait_for_events(&server, 1) => assert!(received[0].1.contains("breaker 1")),
    }
}

#[tokio::test]
async fn untrusted_certificate_is_refused_and_logged_once() {
    let directory = tempfile::tempdir().unwrap();
    let server = Arc::default();
    let (url, _) = serve_https(directory.path(), routes(&server)).await;
    let roots = TrustedRoots::with_ca_file(&directory.path().join("another.pem")).unwrap();
    let queue = queue_for(directory.path(), format!("{url}/hook"), roots);
    let log_file = directory.path().join("log");
    let _logging = log_to_file(&log_file);
    let log = || std::fs::read_to_string(&log_file).unwrap();
    let retried = async || log().matches("webhook delivery failed").count() >= 3;
    queue.enqueue(&breaker_event(1));
    tokio::select! {
        () = queue.run(CancellationToken::new()) => panic!("the queue stopped"),
        () = wait_until_async("delivery is retried", secs(20), retried) => {}
    }
    let log = log();
    let warnings: Vec<_> = log.lines().filter(|line| line.contains(" WARN ")).collect();
    assert_eq!(warnings.len(), 1, "{log}");
    assert!(warnings[0].contains("invalid peer certificate"), "{log}");
    assert!(!log.contains("/hook"), "the URL is a secret: {log}");
    assert!(server.received.lock().unwrap().is_empty());
}

#[tokio::test]
async fn full_queue_drops_and_counts_events() {
    let directory = tempfile::tempdir().unwrap();
    let (server, queue, stop) = setup(directory.path(), 0).await;
    (0..1_207).for_each(|number| queue.enqueue(&breaker_event(number)));
    let deliver = async { queue.run(stop.clone()).await };
    let (received, ()) = tokio::join!(
        async {
            let received = wait_for_events(&server, 1_000).await;
            stop.cancel();
            received
        },
        deliver
    );
    assert_eq!(received.len(), 1_000);
    assert!(
        received[0].1.contains("\"missed\":207") && received[1].1.contains("\"missed\":0"),
        "{}",
        received[0].1
    );
}

/// Merges an evaluation that returns the given number of repositories.
async fn evaluate(db: &Database, count: i64) {
    let into = MergeParams {
        goal: "probe".into(),
        digest: "d".into(),
        subject: SubjectKind::Repository,
        repair: None,
        last_replicas: false,
        started_at: db.now().await.unwrap(),
        lag: Duration::ZERO,
        backoff: Vec::new(),
        stuck_after: 3,
        breaker: None,
        step: None,
        max_findings: 100,
    };
    let row = |id| Violation {
        subject: Subject::Repository(RepositoryId(id)),
        priority: 1,
        reason: None,
        hints: PlanHints::default(),
        evidence: serde_json::Map::new(),
    };
    let mut merge = FindingMerge::new(db, into);
    merge.add(&(1..=count).map(row).collect::<Vec<_>>()).await.unwrap();
    merge.finish(Duration::from_millis(1)).await.unwrap();
}

#[tokio::test]
async fn reports_only_new_events_once() {
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let db = scratch.database();
    SyntheticBacklog { fileservers: 3, open: 30, due: 30 }.fill(db).await.unwrap();
    let mut cursor = EventCursor::at_current(db).await.unwrap();
    assert_eq!(cursor.new_events(db).await.unwrap(), []);
    // The seeded findings belong to another goal. One evaluation opens findings and the next closes
    // them.
    for (rows, event, text) in [
        (2, FleetEventKind::FindingOpened, "goal probe: 2 findings opened, including crowd/1"),
        (0, FleetEventKind::FindingClosed, "goal probe: 2 findings closed, including crowd/1"),
    ] {
        evaluate(db, rows).await;
        let events = cursor.new_events(db).await.unwrap();
        assert_eq!(
            events.iter().map(|item| (item.event, item.text.as_str())).collect::<Vec<_>>(),
            [(event, text)]
        );
        assert_eq!(events[0].count, Some(2));
        assert_eq!(events[0].findings.len(), 2);
        assert_eq!(cursor.new_events(db).await.unwrap(), [], "each event is reported once");
    }
    scratch.close().await;
}

#[tokio::test]
async fn failed_poll_loses_no_events() {
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let db = scratch.database();
    SyntheticBacklog { fileservers: 3, open: 30, due: 30 }.fill(db).await.unwrap();
    let mut cursor = EventCursor::at_current(db).await.unwrap();
    evaluate(db, 2).await;
    for (text, fails) in [
        ("ALTER TABLE circuit_breakers RENAME TO away", true),
        ("ALTER TABLE away RENAME TO circuit_breakers", false),
    ] {
        trued_db::testing::query(db, text).execute().await.unwrap();
        let events = cursor.new_events(db).await;
        assert_eq!(events.is_err(), fails, "{events:?}");
        assert!(
            fails || events.unwrap().iter().any(|item| item.event == FleetEventKind::FindingOpened)
        );
    }
    scratch.close().await;
}

#[tokio::test]
async fn reports_evaluations_whose_ids_repeat_after_a_rollback() {
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let db = scratch.database();
    let mut cursor = EventCursor::at_current(db).await.unwrap();
    for _ in 0..2 {
        evaluate(db, 2).await;
        assert_eq!(cursor.new_events(db).await.unwrap().len(), 1);
        let rollback = "DELETE FROM findings; DELETE FROM evaluations; DELETE FROM sqlite_sequence";
        trued_db::testing::query(db, rollback).execute().await.unwrap();
        assert_eq!(cursor.new_events(db).await.unwrap(), []);
    }
    scratch.close().await;
}
