//! Delivers the branch rules to agents, so that a database rebuilt from disks has them.
//!
//! The API delivers a change before it responds. Every controller also sends the rules to an agent
//! whose heartbeat shows an older version. Agents keep the newest, so no lease is needed.

use std::time::Duration;

use futures::future::join_all;
use trued_db::Database;
use trued_db::policy::branch_rules;
use trued_db::topology::fileservers;
use trued_model::fleet::Fileserver;
use trued_model::grant::Endpoint;
use trued_model::wire::route::Empty;
use trued_model::wire::{BranchRulesCopy, calls, scope};
use trued_rpc::AgentClient;

/// Timeout for one agent's status. Short, because an API request waits for it.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for one agent's durable write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Limits the memory for request bodies.
const MAX_CONCURRENT_WRITES: usize = 128;

/// Sends the current rules to every fileserver. Returns how many have stored them.
pub async fn deliver(db: &Database, agents: &AgentClient) -> trued_db::Result<usize> {
    let copy = BranchRulesCopy::new(&branch_rules::current(db).await?);
    let mut stored = 0;
    for targets in endpoints(db).await?.chunks(MAX_CONCURRENT_WRITES) {
        let results = join_all(targets.iter().map(|target| send(agents, target, &copy))).await;
        stored += results.into_iter().filter(|is_stored| *is_stored).count();
    }
    Ok(stored)
}

/// Returns the highest version on the fileservers that respond.
pub async fn newest_version(db: &Database, agents: &AgentClient) -> trued_db::Result<i64> {
    let targets = endpoints(db).await?;
    let versions = join_all(targets.iter().map(|target| stored_version(agents, target))).await;
    Ok(versions.into_iter().flatten().max().unwrap_or(0))
}

async fn stored_version(agents: &AgentClient, agent: &Endpoint) -> Option<i64> {
    let call = Box::pin(agents.call(calls::GetStatus, agent, scope::Fileserver, &Empty));
    let status = tokio::time::timeout(STATUS_TIMEOUT, call).await.ok()?.ok()?;
    Some(status.branch_rules_version)
}

/// Handles an agent that has reported another version than the expected one.
pub(crate) async fn reconcile(db: Database, agents: AgentClient, agent: Endpoint, reported: i64) {
    match branch_rules::current(&db).await {
        Ok(rules) if rules.version > reported => {
            send(&agents, &agent, &BranchRulesCopy::new(&rules)).await;
        }
        Ok(rules) if rules.version < reported => tracing::warn!(
            fileserver.name = agent.name,
            "the fileserver has newer branch rules than the database; run `trued inventory rebuild`"
        ),
        Ok(_) => {}
        Err(error) => {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(error, "failed to read the branch rules");
        }
    }
}

async fn endpoints(db: &Database) -> trued_db::Result<Vec<Endpoint>> {
    Ok(fileservers::active(db).await?.iter().map(Fileserver::endpoint).collect())
}

/// Returns whether the agent has stored the rules. A failure is only logged.
async fn send(agents: &AgentClient, agent: &Endpoint, copy: &BranchRulesCopy) -> bool {
    let call =
        agents.send_within(calls::PutBranchRules, agent, scope::Fileserver, copy, WRITE_TIMEOUT);
    let Err(error) = Box::pin(call).await else { return true };
    let error = &error as &dyn std::error::Error;
    tracing::warn!(fileserver.name = agent.name, error, "failed to send the branch rules");
    false
}

#[cfg(test)]
mod tests;
