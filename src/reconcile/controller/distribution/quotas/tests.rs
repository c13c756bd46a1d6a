//! Tests the delivery of quota overrides to a fake agent.

use super::*;
use crate::testing::{CONTROLLER_SEED, fast_settings, setup};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use trued_db::scratch::ScratchDatabase;
use trued_db::topology::fileservers;
use trued_model::Timestamp;
use trued_model::fleet::Health;
use trued_model::grant::Role;
use trued_model::traffic::Dimension;
use trued_testkit::agent::serve_agent;
use trued_testkit::agent::status::{AgentState, StatusAgent};
use trued_testkit::mtls::{component, identity};
use trued_testkit::{secs, wait_until_async};

const AGENT_SEED: u8 = 102;

async fn wait_until(agent: &StatusAgent, what: &str, condition: impl Fn(&AgentState) -> bool) {
    wait_until_async(what, secs(30), async || condition(&agent.state())).await;
}

#[tokio::test]
async fn overrides_are_sent_while_the_digest_differs_and_failures_do_not_affect_health() {
    let fixture = setup(ScratchDatabase::sqlite().await.unwrap(), 0).await;
    let db = fixture.db();
    let agent = StatusAgent::new("fs", AGENT_SEED);
    agent.state().controller_key = Some(identity(CONTROLLER_SEED).public_key());
    agent.state().inventory_complete = false;
    agent.state().override_updates_fail = true;
    let mut tasks = JoinSet::new();
    let url = serve_agent(&mut tasks, AGENT_SEED, agent.routes()).await;
    let registered = component("fs", Role::Agent, AGENT_SEED);
    fileservers::add(db, "fs", "rack", &url, &registered).await.unwrap();
    let account = Account::User("ci".into());
    let quota = QuotaOverride { account, percent: 5, expires_at: Timestamp::MAX };
    let effect = Effect::Quota { dimension: Dimension::User, name: "ci".into(), percent: 5 };
    let id = exceptions::put(db, &effect, "ann", "test", Some(Timestamp::MAX)).await.unwrap();
    tasks.spawn(fixture.controller(fast_settings()).await.run(CancellationToken::new()));

    wait_until(&agent, "five updates have failed", |state| state.override_updates >= 5).await;
    assert_eq!(fileservers::all(db).await.unwrap()[0].health, Health::Online);
    agent.state().override_updates_fail = false;
    wait_until(&agent, "the override arrives", |state| state.overrides.first() == Some(&quota))
        .await;

    // A restart loses the overrides.
    agent.state().overrides.clear();
    wait_until(&agent, "the override arrives again", |state| !state.overrides.is_empty()).await;

    agent.state().override_updates = 0;
    agent.state().heartbeats = 0;
    wait_until(&agent, "six heartbeats arrive", |state| state.heartbeats >= 6).await;
    assert!(agent.state().override_updates <= 2, "only calls that were in flight may arrive");

    exceptions::end(db, id).await.unwrap();
    wait_until(&agent, "the override is removed", |state| state.overrides.is_empty()).await;
}
