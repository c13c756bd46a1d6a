//! A stopping agent finishes the requests that have begun, and rejects new ones.

use super::*;
use futures::FutureExt as _;

#[tokio::test]
async fn stopping_agent_finishes_a_prepared_push_and_rejects_new_work() {
    let fixture = PushFixture::new().await;
    let first = fixture.tip();
    let second = fixture.commit("second");
    let commands = [change("refs/heads/main", Some(&first), Some(&second))];
    let (ingest, _) = fixture.ready(&commands, fixture.pack(&second, &first, &[])).await;
    fixture.prepare(&ingest, 1, &commands).await.unwrap();

    let mut stopping = Box::pin(fixture.agent.handle.finish_requests());
    assert!((&mut stopping).now_or_never().is_none(), "the push is still open");
    let path = format!("/v1/repositories/{ID}/pushes");
    let request = IngestRequest { commands: commands.to_vec(), ..IngestRequest::default() };
    let begun = fixture.post::<IngestResponse>(&path, &push_grant(None), &request).await;
    assert_eq!(begun.err().map(|error| error.code), Some(RpcErrorCode::Busy));
    let observe = grant(Role::Controller, Action::Observe, None, "alpha");
    assert_eq!(fixture.agent.request(Method::GET, "/v1/status", &observe, "").await.status(), 503);

    assert!(fixture.finish(&ingest, 1, true).await.unwrap().committed);
    stopping.await;
}

#[tokio::test]
async fn stopping_agent_waits_for_a_running_read_and_rejects_new_ones() {
    let fixture = PushFixture::new().await;
    let state = fixture.agent.handle.agent().unwrap();
    let running = state.reads.begin(None);

    let mut stopping = Box::pin(fixture.agent.handle.finish_requests());
    assert!((&mut stopping).now_or_never().is_none(), "the read is still running");
    let read = grant(Role::Router, Action::Read, Some(ID), "alpha");
    let path = format!("/v1/repositories/{ID}/git/info/refs?service=git-upload-pack");
    let request = fixture.agent.call(Method::GET, &path, &read);
    let response = request.header(trued_model::wire::read::FRAMED_HEADER, "1").send().await;
    assert_eq!(response.unwrap().status(), 503);

    drop(running);
    stopping.await;
}
