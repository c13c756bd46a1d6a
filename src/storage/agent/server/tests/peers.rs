//! Tests that a grant works only over TLS, and only with the key that it was issued to.

use super::*;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const REFS: &str = "/v1/repositories/7/refs";

/// Presents a grant with every kind of key and returns the names of the accepted ones.
async fn accepted_peers(agent: &TestAgent, grant: &Grant) -> Vec<&'static str> {
    let mut accepted = Vec::new();
    for peer in ["controller", "worker", "router", "agent", "alpha", "beta", "client", "unknown"] {
        let response = agent.call_as(peer, Method::GET, REFS, grant).send().await.unwrap();
        if response.status() == 200 {
            accepted.push(peer);
        } else {
            assert_eq!(response.status(), 403, "{peer}");
            assert_eq!(response.json::<RpcError>().await.unwrap().code, RpcErrorCode::Forbidden);
        }
    }
    accepted
}

/// Returns the agent's initial key list without one component.
fn without(revoked: &str) -> TrustedComponents {
    let mut components = credentials("fleet", "alpha").components;
    components.retain(|component| component.id != revoked);
    components.sort_by(|a, b| a.id.cmp(&b.id));
    TrustedComponents { components }
}

#[tokio::test]
async fn grant_works_only_for_its_signer_until_revoked() {
    let (_root, agent) = start_with_repository().await;
    let read = grant(Role::Router, Action::Read, Some(ID), "alpha");
    assert_eq!(accepted_peers(&agent, &read).await, ["router"]);
    assert_eq!(agent.put_keys(1, &without("router")).await.status(), 204);
    assert_eq!(accepted_peers(&agent, &read).await, [""; 0]);
    agent.stop().await;
}

#[tokio::test]
async fn source_read_works_only_for_the_destination_until_revoked() {
    let (_root, agent) = start_with_repository().await;
    let grants = [Action::Repair, Action::RecoverPush].map(|action| Grant {
        source: Some(agent.endpoint()),
        epoch: Some(1),
        ..grant(Role::Worker, action, Some(ID), "beta")
    });
    for grant in &grants {
        assert_eq!(accepted_peers(&agent, grant).await, ["beta"]);
    }
    // The grants still name beta's key, but only the key list counts.
    assert_eq!(agent.put_keys(1, &without("beta")).await.status(), 204);
    for grant in &grants {
        assert_eq!(accepted_peers(&agent, grant).await, [""; 0]);
    }
    agent.stop().await;
}

#[tokio::test]
async fn delegated_grant_works_only_for_its_holder_until_the_signer_is_revoked() {
    let (_root, agent) = start_with_repository().await;
    let holder = Some(public_key("client"));
    let delegated = Grant { holder, ..grant(Role::Router, Action::Read, Some(ID), "alpha") };
    assert_eq!(accepted_peers(&agent, &delegated).await, ["client"]);
    assert_eq!(agent.put_keys(1, &without("router")).await.status(), 204);
    assert_eq!(accepted_peers(&agent, &delegated).await, [""; 0]);
    agent.stop().await;
}

#[tokio::test]
async fn replayed_key_list_cannot_undo_a_revocation() {
    let (root, agent) = start_with_repository().await;
    let older = without("worker");
    let newer = without("router");
    assert_eq!(agent.put_keys(1, &older).await.status(), 204);
    assert_eq!(agent.put_keys(2, &newer).await.status(), 204);
    assert_eq!(agent.put_keys(1, &older).await.status(), 409);
    agent.stop().await;
    let agent = start(options(root.path())).await;
    assert_eq!(agent.put_keys(1, &older).await.status(), 409, "the version must survive a restart");
    let status = agent.status().await;
    assert_eq!(status.components_digest, newer.digest());
    assert_eq!(status.components_version, 2);
    let read = grant(Role::Router, Action::Read, Some(ID), "alpha");
    assert_eq!(accepted_peers(&agent, &read).await, [""; 0]);
    agent.stop().await;
}

#[tokio::test]
async fn plaintext_request_gets_no_http_response() {
    let (_root, agent) = start_with_repository().await;
    let read = grant(Role::Router, Action::Read, Some(ID), "alpha").sign(&key("router"));
    let request = format!("GET {REFS} HTTP/1.1\r\nhost: alpha\r\n{GRANT_HEADER}: {read}\r\n\r\n");
    let address = agent.url.strip_prefix("https://").unwrap();
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    // The connection ends with a TLS alert or a reset.
    let closed = tokio::time::timeout(Duration::from_secs(20), stream.read_to_end(&mut response));
    let _ = closed.await.expect("the agent should close the connection");
    assert!(!String::from_utf8_lossy(&response).contains("HTTP/"), "{response:?}");
    agent.stop().await;
}
