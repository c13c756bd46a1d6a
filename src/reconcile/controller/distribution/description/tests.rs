//! Tests the delivery of the fleet description to a fake agent.

use super::*;
use crate::testing::{CONTROLLER_SEED, fast_settings, setup};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use trued_db::policy::branch_rules;
use trued_db::scratch::ScratchDatabase;
use trued_model::branch_rules::BranchRule;
use trued_model::grant::Role;
use trued_testkit::agent::serve_agent;
use trued_testkit::agent::status::StatusAgent;
use trued_testkit::mtls::{component, identity};
use trued_testkit::{secs, wait_until_async};

const AGENT_SEED: u8 = 103;

#[tokio::test]
async fn description_is_sent_to_an_agent_that_lacks_it() {
    let fixture = setup(ScratchDatabase::sqlite().await.unwrap(), 0).await;
    let db = fixture.db();
    let agent = StatusAgent::new("fs", AGENT_SEED);
    agent.state().controller_key = Some(identity(CONTROLLER_SEED).public_key());
    agent.state().inventory_complete = false;
    let mut tasks = JoinSet::new();
    let url = serve_agent(&mut tasks, AGENT_SEED, agent.routes()).await;
    let registered = component("fs", Role::Agent, AGENT_SEED);
    fileservers::add(db, "fs", "rack", &url, &registered).await.unwrap();
    let refs = vec!["refs/heads/main".to_owned()];
    let rule = BranchRule { name: "main".to_owned(), refs, ..BranchRule::default() };
    branch_rules::set(db, &rule).await.unwrap();
    tasks.spawn(fixture.controller(fast_settings()).await.run(CancellationToken::new()));

    let has_rules = || agent.state().description.iter().any(|text| text.contains(&rule.refs[0]));
    wait_until_async("the rules arrive", secs(30), async || has_rules()).await;
    agent.state().description = None;
    wait_until_async("a new disk receives the rules", secs(30), async || has_rules()).await;
}
