//! Tests of delivery to an unreliable receiver.

use super::client::SIGNATURE_HEADER;
use super::{WebhookDispatcher, WebhookSettings, signature};
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use serde_json::{Value, json};
use std::path::Path;
use std::sync::{Arc, Mutex};
use trued_db::Database;
use trued_db::scratch::ScratchDatabase;
use trued_db::testing::query;
use trued_model::event::FleetEventKind;
use trued_model::rng::Rng;
use trued_runtime::http::TrustedRoots;
use trued_runtime::shutdown::Shutdown;
use trued_testkit::http::serve_https;
use trued_testkit::{log_to_file, secs, wait_until_async};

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

/// Starts delivering to the webhook `t`.
fn start(db: &Database, directory: &Path, url: &str, roots: TrustedRoots) -> Shutdown {
    let secret_file = directory.join("key");
    std::fs::write(&secret_file, "s3cret\n").unwrap();
    let url = format!("{url}/hook");
    let webhook =
        WebhookSettings { name: "t".into(), url, secret_file, roots, ..WebhookSettings::default() };
    let dispatcher = WebhookDispatcher {
        database: db.clone(),
        webhooks: vec![webhook],
        fleet: "fleet".into(),
        holder: "c".into(),
        rng: Arc::new(Rng::new(1)),
    };
    let tasks = Shutdown::new();
    dispatcher.start(&tasks).unwrap();
    tasks
}

async fn store(db: &Database, kind: FleetEventKind) {
    let sql = r#"
        INSERT INTO webhook_events (webhook, event, queue, payload, created_at, due_at)
        VALUES ('t', $1, $2, '{"text":"a"}', 7, 0)"#;
    query(db, sql).bind(kind).bind(kind.queue()).execute().await.unwrap();
}

async fn holds(db: &Database, condition: &'static str) -> bool {
    query(db, condition).scalar().await.unwrap()
}

#[tokio::test]
async fn delivers_signed_events_in_order_over_https_despite_failures() {
    for (kind, count) in [(FleetEventKind::CircuitBreaker, 5), (FleetEventKind::Notification, 1)] {
        let directory = tempfile::tempdir().unwrap();
        let server = Arc::new(FakeReceiver { rejections: 1.into(), ..FakeReceiver::default() });
        let (url, roots) = serve_https(directory.path(), routes(&server)).await;
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let db = scratch.database();
        for _ in 0..count {
            store(db, kind).await;
        }
        let _tasks = start(db, directory.path(), &url, roots);
        let is_empty = async || holds(db, "SELECT count(*) = 0 FROM webhook_events").await;
        wait_until_async("the outbox is empty", secs(20), is_empty).await;

        let received = server.received.lock().unwrap().clone();
        assert_eq!(received.len(), count);
        for (number, (signed, body)) in (1..).zip(&received) {
            let id = format!("{kind}-7-{number}");
            let expected = json!({ "text": "a", "id": id, "fleet": "fleet" });
            assert_eq!(serde_json::from_str::<Value>(body).unwrap(), expected);
            let seconds = signed["t=".len()..].split(',').next().unwrap().parse().unwrap();
            assert_eq!(*signed, signature(b"s3cret", seconds, body.as_bytes()));
            assert_ne!(*signed, signature(b"s3cret", seconds, b"{}"));
        }
        scratch.close().await;
    }
}

#[tokio::test]
async fn untrusted_certificate_is_refused_and_logged_once() {
    let directory = tempfile::tempdir().unwrap();
    let server = Arc::default();
    let (url, _) = serve_https(directory.path(), routes(&server)).await;
    let roots = TrustedRoots::with_ca_file(&directory.path().join("another.pem")).unwrap();
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let db = scratch.database();
    store(db, FleetEventKind::Stuck).await;
    let log_file = directory.path().join("log");
    let _logging = log_to_file(&log_file);
    let _tasks = start(db, directory.path(), &url, roots);
    let retried = async || holds(db, "SELECT failures > 1 FROM webhook_events").await;
    wait_until_async("delivery is retried", secs(20), retried).await;

    let log = std::fs::read_to_string(&log_file).unwrap();
    let warnings: Vec<_> = log.lines().filter(|line| line.contains(" WARN ")).collect();
    assert_eq!(warnings.len(), 1, "{log}");
    assert!(warnings[0].contains("invalid peer certificate"), "{log}");
    assert!(!log.contains("/hook"), "the URL is a secret: {log}");
    assert!(server.received.lock().unwrap().is_empty());
    scratch.close().await;
}
