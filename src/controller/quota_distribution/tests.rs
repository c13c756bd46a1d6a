//! Tests the delivery of quota overrides to a stub agent.

use super::*;
use crate::testing::{fast_settings, idle_status, setup};
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::{get, put};
use axum::{Json, Router};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use trued_db::fileservers;
use trued_db::scratch::ScratchDatabase;
use trued_model::fleet::Health;
use trued_model::grant::Role;
use trued_model::traffic::Account;
use trued_runtime::testing::{component, identity, serve_mtls};

const AGENT_SEED: u8 = 102;

#[derive(Default)]
struct StubAgent {
    overrides: Vec<QuotaOverride>,
    accepts_updates: bool,
    updates: usize,
    heartbeats: usize,
}

type SharedStub = watch::Sender<StubAgent>;

async fn status(State(stub): State<SharedStub>) -> Json<AgentStatus> {
    stub.send_modify(|agent| agent.heartbeats += 1);
    let quotas_digest = overrides_digest(&stub.borrow().overrides);
    Json(AgentStatus { quotas_digest, ..idle_status(identity(AGENT_SEED).public_key()) })
}

async fn replace(
    State(stub): State<SharedStub>,
    Json(overrides): Json<Vec<QuotaOverride>>,
) -> StatusCode {
    stub.send_modify(|agent| agent.updates += 1);
    if !stub.borrow().accepts_updates {
        return StatusCode::INTERNAL_SERVER_ERROR;
    }
    stub.send_modify(|agent| agent.overrides = overrides);
    StatusCode::NO_CONTENT
}

async fn wait_until(stub: &SharedStub, condition: impl FnMut(&StubAgent) -> bool) {
    let mut changes = stub.subscribe();
    let reached = tokio::time::timeout(Duration::from_secs(30), changes.wait_for(condition));
    reached.await.unwrap().unwrap();
}

#[tokio::test]
async fn overrides_are_sent_while_the_digest_differs_and_failures_do_not_affect_health() {
    let fixture = setup(ScratchDatabase::sqlite().await.unwrap(), 0).await;
    let db = fixture.db();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let agent = component("fs", Role::Agent, AGENT_SEED);
    fileservers::add(db, "fs", "rack", &url, &agent).await.unwrap();
    let account = Account::User("ci".into());
    let quota = QuotaOverride { account: account.clone(), percent: 5, expires_at: i64::MAX };
    quota_overrides::set(db, &quota, "ann", "test").await.unwrap();
    let stub = SharedStub::new(StubAgent::default());
    let routes = Router::new()
        .route("/v1/status", get(status))
        .route("/v1/quota-overrides", put(replace))
        .with_state(stub.clone());
    let mut tasks = JoinSet::new();
    tasks.spawn(serve_mtls(listener, identity(AGENT_SEED), routes));
    tasks.spawn(fixture.controller(fast_settings()).await.run(CancellationToken::new()));

    wait_until(&stub, |agent| agent.updates >= 5).await;
    assert_eq!(fileservers::all(db).await.unwrap()[0].health, Health::Online);
    stub.send_modify(|agent| agent.accepts_updates = true);
    wait_until(&stub, |agent| agent.overrides.first() == Some(&quota)).await;

    // A restart loses the overrides.
    stub.send_modify(|agent| agent.overrides.clear());
    wait_until(&stub, |agent| !agent.overrides.is_empty()).await;

    stub.send_modify(|agent| (agent.updates, agent.heartbeats) = (0, 0));
    wait_until(&stub, |agent| agent.heartbeats >= 6).await;
    assert!(stub.borrow().updates <= 2, "only calls that were in flight may arrive");

    quota_overrides::unset(db, &account).await.unwrap();
    wait_until(&stub, |agent| agent.overrides.is_empty()).await;
}
