//! Tests that a batch gives its members no more access than they would have on their own.

use bytes::BytesMut;
use std::collections::BTreeMap;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use trued_model::wire::batch::{Frame, MAX_MEMBERS, MAX_REQUEST_BYTES, Member, Part};
use trued_model::wire::{ChecksumResponse, calls};

use super::*;

const CHECKSUM: &str = "/v1/repositories/7/checksum";

fn member(path: &str, grant: &Grant, body: &str) -> Member {
    let signed = grant.sign(&key(&grant.component));
    Member {
        method: "POST".to_owned(),
        path: path.to_owned(),
        headers: BTreeMap::from([(GRANT_HEADER.to_owned(), signed)]),
        body: body.to_owned(),
    }
}

fn checksum_member(path: &str, role: Role, repository: RepositoryId) -> Member {
    member(path, &grant(role, Action::Verify, Some(repository), "alpha"), r#"{"fence":null}"#)
}

fn batch_request(agent: &TestAgent, peer: &str) -> RequestBuilder {
    let client = tls_identity(peer).client_builder(&agent.endpoint().keys).unwrap();
    client.build().unwrap().post(calls::Batch::url(&agent.endpoint()))
}

/// Returns the status and the body of each member.
async fn send_batch(agent: &TestAgent, peer: &str, members: &[Member]) -> Vec<(u16, Vec<u8>)> {
    let response = batch_request(agent, peer).json(members).send().await.unwrap();
    assert_eq!(response.status(), 200);
    let mut input = BytesMut::from(&response.bytes().await.unwrap()[..]);
    let mut responses = vec![(0, Vec::new()); members.len()];
    while let Some(frame) = Frame::decode(&mut input).unwrap() {
        let (status, body) = &mut responses[usize::from(frame.member)];
        match frame.part {
            Part::Status(code) => *status = code,
            Part::Data(data) => body.extend_from_slice(&data),
            Part::End => {}
            Part::Abort => panic!("member {} was aborted", frame.member),
        }
    }
    responses
}

#[tokio::test]
async fn each_member_has_its_own_grant_and_outcome() {
    let (_root, agent) = start_with_repository().await;
    let good = checksum_member(CHECKSUM, Role::Worker, ID);
    let mut expired = good.clone();
    expired.headers.insert(DEADLINE_HEADER.to_owned(), "0".to_owned());
    let repair = Grant { epoch: Some(1), ..grant(Role::Worker, Action::Repair, Some(ID), "alpha") };
    let cases = [
        (good.clone(), 200),
        (Member { headers: BTreeMap::new(), ..good.clone() }, 403),
        (checksum_member(CHECKSUM, Role::Worker, RepositoryId(8)), 403),
        // The grant is valid, but belongs to another peer.
        (checksum_member(CHECKSUM, Role::Controller, ID), 403),
        (checksum_member("/v1/repositories/8/checksum", Role::Worker, RepositoryId(8)), 404),
        (expired, 503),
        (Member { path: "not a path".to_owned(), ..good.clone() }, 400),
        // Neither call is batchable.
        (member("/v1/repositories/7/repack", &repair, ""), 400),
        (member(calls::Batch::PATH, &repair, "[]"), 400),
        (good, 200),
    ];
    let (members, expected): (Vec<Member>, Vec<u16>) = cases.into_iter().unzip();
    let responses = send_batch(&agent, "worker", &members).await;
    assert_eq!(responses.iter().map(|(status, _)| *status).collect::<Vec<_>>(), expected);
    assert_eq!(serde_json::from_slice::<ChecksumResponse>(&responses[0].1).unwrap().refs, 2);

    // A fileserver may send a batch, but cannot use the worker's grants in it.
    assert_eq!(send_batch(&agent, "beta", &members[..1]).await[0].0, 403);
    agent.stop().await;
}

#[tokio::test]
async fn batch_has_limited_members_and_bytes() {
    let root = tempfile::tempdir().unwrap();
    let agent = start(options(root.path())).await;
    let missing = checksum_member(CHECKSUM, Role::Worker, ID);
    let members = vec![missing; MAX_MEMBERS + 1];
    let responses = send_batch(&agent, "worker", &members[..MAX_MEMBERS]).await;
    assert!(responses.iter().all(|(status, _)| *status == 404));

    let too_many = serde_json::to_string(&members).unwrap();
    let too_long = format!("[{}]", " ".repeat(MAX_REQUEST_BYTES - 1));
    for body in [too_many, too_long] {
        let response = batch_request(&agent, "worker").body(body).send().await.unwrap();
        let error: RpcError = response.json().await.unwrap();
        assert_eq!(error.code, RpcErrorCode::BadRequest);
        assert!(error.message.contains("the limit is"), "{error}");
    }
    agent.stop().await;
}

#[tokio::test]
async fn untrusted_peer_is_rejected_before_its_body_is_read() {
    let root = tempfile::tempdir().unwrap();
    let agent = start(options(root.path())).await;
    let config = tls_identity("unknown").client_config(&agent.endpoint().keys).unwrap();
    let address = agent.url.strip_prefix("https://").unwrap();
    let stream = tokio::net::TcpStream::connect(address).await.unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let mut stream = connector.connect(trued_testkit::mtls::server_name(), stream).await.unwrap();

    // The body never follows, so an agent that tried to read it would time out with 400.
    let head = "POST /v1/batch HTTP/1.1\r\nhost: alpha\r\ncontent-length: 100\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    let mut status_line = [0; 12];
    stream.read_exact(&mut status_line).await.unwrap();
    assert_eq!(&status_line, b"HTTP/1.1 403");
    drop(stream);
    agent.stop().await;
}
