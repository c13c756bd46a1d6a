//! Tests of pushes whose pack travels in the request that begins them.

use super::*;
use trued_model::wire::push::InlinePack;

/// Returns both results of a request that contains the pack.
async fn begin_with_pack(
    fixture: &PushFixture,
    commands: &[Change],
    pack: Vec<u8>,
) -> (IngestResponse, Result<IngestResult, RpcError>) {
    let request = IngestRequest {
        commands: commands.to_vec(),
        pack: Some(InlinePack(pack.into())),
        ..IngestRequest::default()
    };
    let path = format!("/v1/repositories/{ID}/pushes");
    let body = serde_json::to_vec(&request).unwrap();
    let response = fixture.send(Method::POST, &path, &push_grant(None), body).await;
    let text = response.text().await.unwrap();
    let mut lines = text.lines();
    let opened = next_result(&mut lines).unwrap();
    (opened, next_result(&mut lines))
}

fn next_result<T: DeserializeOwned>(lines: &mut std::str::Lines<'_>) -> Result<T, RpcError> {
    loop {
        match serde_json::from_str::<StreamMessage<T>>(lines.next().unwrap()).unwrap() {
            StreamMessage::Done(result) => return Ok(result),
            StreamMessage::Error(error) => return Err(error),
            StreamMessage::Progress(_) => {}
        }
    }
}

#[tokio::test]
async fn one_call_stages_the_pack_and_returns_the_refs() {
    let fixture = PushFixture::new().await.restart_without_scans().await;
    let first = fixture.tip();
    let second = fixture.commit("second");
    let commands = [change("refs/heads/new", None, Some(&second))];
    let pack = fixture.pack(&second, &first, &[]);
    let (opened, staged) = begin_with_pack(&fixture, &commands, pack).await;
    assert_eq!(staged.unwrap().rejected, []);
    let vote = fixture.prepare(&opened.ingest, 1, &commands).await.unwrap();
    assert!(fixture.finish(&opened.ingest, 1, true).await.unwrap().committed);

    let deletion = [change("refs/heads/new", Some(&second), None)];
    let (opened, staged) = begin_with_pack(&fixture, &deletion, Vec::new()).await;
    assert_eq!(staged.unwrap().objects, 0);
    assert_eq!(opened.pushed, 1);
    let refs = opened.refs.unwrap();
    assert_eq!(refs.checksum, vote.after);
    let listing = RefListing::parse(refs.listing.as_bytes(), fixture.format).unwrap();
    assert_eq!(listing.get(&name("refs/heads/new")), Some(&RefTarget::Object(second)));
    fixture.agent.stop().await;
}

#[tokio::test]
async fn invalid_pack_is_rejected_in_the_second_result() {
    let fixture = PushFixture::new().await;
    let commands = [change("refs/heads/new", None, Some(&fixture.tip()))];
    let (opened, staged) = begin_with_pack(&fixture, &commands, b"this is no pack".to_vec()).await;
    assert_eq!(staged.unwrap_err().code, RpcErrorCode::Rejected);
    let error = fixture.prepare(&opened.ingest, 1, &commands).await.unwrap_err();
    assert_eq!(error.code, RpcErrorCode::NotFound, "the session has ended");
    fixture.agent.stop().await;
}
