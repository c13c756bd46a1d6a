//! Events against a receiver that fails now and then.

use super::line::Line;
use super::look::Seen;
use super::{SIGNATURE, signature};
use crate::config::WebhookSetting;
use crate::database::findings::{Merge, MergeInto};
use crate::database::scratch::{Crowd, Scratch};
use crate::database::{Database, on_writer};
use crate::model::chance::Chance;
use crate::model::finding::{Exception, Hints, Subject};
use crate::model::goal::SubjectKind;
use crate::model::happening::{Happening, HappeningKind};
use crate::model::id::RepositoryId;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// What came: signature and body; and how many are refused first.
#[derive(Default)]
struct Heard {
    taken: Mutex<Vec<(String, String)>>,
    refused: Mutex<u32>,
}

async fn hear(State(heard): State<Arc<Heard>>, headers: HeaderMap, body: String) -> StatusCode {
    let mut refuse = heard.refused.lock().unwrap();
    if *refuse > 0 {
        *refuse -= 1;
        return StatusCode::BAD_GATEWAY;
    }
    let signed = headers[SIGNATURE].to_str().unwrap().to_owned();
    heard.taken.lock().unwrap().push((signed, body));
    StatusCode::NO_CONTENT
}

/// A receiver, and a line to it that is told of brakes alone.
async fn both(directory: &std::path::Path, refused: u32) -> (Arc<Heard>, Arc<Line>, CancellationToken) {
    let heard = Arc::new(Heard { refused: Mutex::new(refused), ..Heard::default() });
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/hook", listener.local_addr().unwrap());
    let stop = CancellationToken::new();
    let app = axum::Router::new().route("/hook", axum::routing::post(hear)).with_state(Arc::clone(&heard));
    let tasks = crate::shutdown::Shutdown::new();
    let over = stop.clone();
    tasks.spawn_once(async move {
        axum::serve(listener, app).with_graceful_shutdown(over.cancelled_owned()).await.unwrap();
    });
    let secret_file = directory.join("key");
    std::fs::write(&secret_file, "s3cret\n").unwrap();
    let setting = WebhookSetting { name: "t".into(), url, secret_file, events: vec![HappeningKind::Brake] };
    let line = Arc::new(Line::new(&setting, "fleet", Arc::new(Chance::new(1))).unwrap().hasty());
    (heard, line, stop)
}

fn brake(number: i64) -> Happening {
    Happening::new(HappeningKind::Brake, number, &format!("brake {number}"))
}

async fn until(heard: &Heard, many: usize) -> Vec<(String, String)> {
    let wait = async {
        loop {
            let taken = heard.taken.lock().unwrap().clone();
            if taken.len() >= many {
                return taken;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), wait).await.expect("they are delivered")
}

#[tokio::test]
async fn events_are_signed_and_come_in_order_though_a_receiver_fails() {
    let directory = tempfile::tempdir().unwrap();
    let (heard, line, stop) = both(directory.path(), 3).await;
    (1..=5).for_each(|number| line.tell(&brake(number)));
    line.tell(&Happening::new(HappeningKind::Stuck, 9, "nobody asked for it"));
    let deliver = async { line.run(stop.clone()).await };
    let (taken, ()) = tokio::join!(
        async {
            let taken = until(&heard, 5).await;
            stop.cancel();
            taken
        },
        deliver
    );
    assert_eq!(taken.len(), 5);
    for (number, (signed, body)) in (1..).zip(&taken) {
        assert!(body.contains(&format!("\"text\":\"brake {number}\"")), "{body}");
        let seconds = signed.trim_start_matches("t=").split(',').next().unwrap().parse().unwrap();
        assert_eq!(*signed, signature(b"s3cret", seconds, body.as_bytes()));
        assert_ne!(*signed, signature(b"s3cret", seconds, b"{}"));
    }
}

#[tokio::test]
async fn what_waits_is_bounded_and_what_was_left_out_is_counted() {
    let directory = tempfile::tempdir().unwrap();
    let (heard, line, stop) = both(directory.path(), 0).await;
    (0..1_207).for_each(|number| line.tell(&brake(number)));
    let deliver = async { line.run(stop.clone()).await };
    let (taken, ()) = tokio::join!(
        async {
            let taken = until(&heard, 1_000).await;
            stop.cancel();
            taken
        },
        deliver
    );
    assert_eq!(taken.len(), 1_000);
    assert!(taken[0].1.contains("\"missed\":207") && taken[1].1.contains("\"missed\":0"), "{}", taken[0].1);
}

/// Merges an evaluation that returns so many repositories.
async fn evaluate(db: &Database, many: i64) {
    let into = MergeInto {
        goal: "probe".into(),
        digest: "d".into(),
        subject: SubjectKind::Repository,
        repair: None,
        last_copies: false,
        began_at: db.now().await.unwrap(),
        lag_ms: 0,
        backoff_ms: Vec::new(),
        stuck_after: 3,
        in_a_row: 1,
        brake: None,
        removes: false,
        most: 100,
    };
    let row = |id| Exception {
        subject: Subject::Repository(RepositoryId(id)),
        priority: 1,
        reason: None,
        hints: Hints::default(),
        evidence: serde_json::Map::new(),
    };
    let mut merge = Merge::begin(db, into).await.unwrap();
    merge.add(&(1..=many).map(row).collect::<Vec<_>>()).await.unwrap();
    merge.finish(1).await.unwrap();
}

#[tokio::test]
async fn what_was_before_is_no_news_and_what_comes_is_told_once() {
    let scratch = Scratch::sqlite().await.unwrap();
    let db = scratch.database();
    Crowd { fileservers: 3, open: 30, due: 30 }.fill(db).await.unwrap();
    let mut seen = Seen::begin(db).await.unwrap();
    assert_eq!(seen.news(db).await.unwrap(), []);
    // The crowd's findings are of another goal: one evaluation opens some, the next closes them.
    for (rows, event, text) in [
        (2, HappeningKind::FindingOpened, "goal probe has 2 findings more, crowd/1 first"),
        (0, HappeningKind::FindingClosed, "goal probe has 2 findings less, crowd/1 first"),
    ] {
        evaluate(db, rows).await;
        let news = seen.news(db).await.unwrap();
        assert_eq!(
            news.iter().map(|one| (one.event, one.text.as_str())).collect::<Vec<_>>(),
            [(event, text)]
        );
        assert_eq!((news[0].count, news[0].findings.len()), (Some(2), 2));
        assert_eq!(seen.news(db).await.unwrap(), [], "told once");
    }
    scratch.close().await;
}

#[tokio::test]
async fn what_happened_before_a_reading_failed_is_told_by_the_next() {
    let scratch = Scratch::sqlite().await.unwrap();
    let db = scratch.database();
    Crowd { fileservers: 3, open: 30, due: 30 }.fill(db).await.unwrap();
    let mut seen = Seen::begin(db).await.unwrap();
    evaluate(db, 2).await;
    for (text, fails) in
        [("ALTER TABLE brakes RENAME TO away", true), ("ALTER TABLE away RENAME TO brakes", false)]
    {
        on_writer!(db, p => sqlx::query(text).execute(p).await.map(drop)).unwrap();
        let news = seen.news(db).await;
        assert_eq!(news.is_err(), fails, "{news:?}");
        assert!(fails || news.unwrap().iter().any(|one| one.event == HappeningKind::FindingOpened));
    }
    scratch.close().await;
}
