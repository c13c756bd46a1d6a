//! Pushes in the operation log and in the traffic counters.

use super::*;
use trued_model::client::Client;
use trued_model::traffic::{CacheResult, Operation, OperationOutcome, OperationRecord};
use trued_testkit::{secs, wait_for};

/// Waits until the log has `count` pushes, and returns them.
async fn logged_pushes(fixture: &PushFixture, count: usize) -> Vec<OperationRecord> {
    let path = fixture.root.path().join("log/operations.jsonl");
    wait_for("the pushes are logged", secs(20), async || {
        let text = std::fs::read_to_string(&path).ok()?;
        let records = text.lines().filter_map(|line| serde_json::from_str(line).ok());
        let pushes: Vec<_> = records
            .filter(|record: &OperationRecord| record.operation == Operation::Push)
            .collect();
        (pushes.len() >= count).then_some(pushes)
    })
    .await
}

#[tokio::test]
async fn each_push_is_logged_once_with_its_outcome() {
    let settings = AgentSettings { max_open_pushes: 1, ..AgentSettings::default() };
    let fixture = PushFixture::with(ObjectFormat::Sha1, settings).await;
    let old = fixture.tip();
    let new = fixture.commit("second");
    let commands = [change("refs/heads/main", Some(&old), Some(&new))];
    let pack = fixture.pack(&new, &old, &[]);
    let request = |user: &str| IngestRequest {
        client: Client::new(user, [10, 0, 0, 7].into()),
        commands: commands.to_vec(),
        ..IngestRequest::default()
    };

    let ingest = fixture.begin_as(&request("corrupt")).await;
    let path = format!("/v1/repositories/{ID}/pushes");
    let excess = fixture.post::<IngestResponse>(&path, &push_grant(None), &request("excess")).await;
    assert!(excess.unwrap_err().message.contains("the limit of open pushes"));
    fixture.stream(&ingest, pack[..pack.len() - 1].to_vec()).await.unwrap_err();
    for (user, epoch, commit) in [("aborted", 1, false), ("committed", 2, true)] {
        let ingest = fixture.begin_as(&request(user)).await;
        fixture.stream(&ingest, pack.clone()).await.unwrap();
        fixture.prepare(&ingest, epoch, &commands).await.unwrap();
        fixture.finish(&ingest, epoch, commit).await.unwrap();
    }

    let mut pushes = logged_pushes(&fixture, 4).await;
    pushes.sort_by(|left, right| left.user.cmp(&right.user));
    let size = i64::try_from(pack.len()).unwrap();
    let summary: Vec<_> =
        pushes.iter().map(|push| (push.user.as_str(), push.outcome, push.bytes.as_i64())).collect();
    assert_eq!(
        summary,
        [
            ("aborted", OperationOutcome::Abandoned, size),
            ("committed", OperationOutcome::Ok, size),
            ("corrupt", OperationOutcome::Failed, size - 1),
            ("excess", OperationOutcome::Shed, 0),
        ]
    );
    let committed = &pushes[1];
    assert_eq!(committed.repository, ID);
    assert_eq!(committed.address, request("").client.address);
    assert!(pushes.iter().any(|push| push.peak_memory_bytes.as_u64() > 0), "{pushes:?}");

    let traffic = fixture.agent.status().await.traffic;
    assert_eq!(traffic.requests, [(CacheResult::Bypass, 4)].into());
    assert_eq!(traffic.totals.bytes.as_i64(), 3 * size - 1);
    assert_eq!(traffic.totals.shed, 1);
    assert!(traffic.admission.slots > 0);
}
