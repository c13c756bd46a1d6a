//! Benchmarks of trued itself, run against synthetic fleets.
//!
//! The `trued-bench` binary ([`cli`]) runs them and prints their results. Benchmarks write only to
//! synthetic fleets and reject a database that contains anything else. `content`, `forks`, `herd`,
//! `pushes`, `reads`, `routing` and `small-repositories` instead start real processes in a
//! temporary directory.

pub mod agents;
pub mod cli;
mod content;
mod cpu;
mod dispatch;
mod forks;
mod goals;
mod herd;
mod isolated_runtime;
mod loss;
mod meter;
mod pushes;
mod routing;
mod small_repositories;
pub mod statistics;
pub mod synthetic_fleet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use std::sync::Arc;
use std::time::Duration;
use trued_controller::{Controller, ControllerSettings};
use trued_db::Database;
use trued_goals::session::GoalEvaluator;
use trued_model::grant::{Component, Credentials, Role};
use trued_model::rng::Rng;
use trued_notify::{AttemptNotifier, ReconcileTrigger};
use trued_planner::RepairSet;
use trued_revisions::{ActiveDefinitions, Definitions};
use trued_rpc::AgentClient;
use trued_runtime::mtls::Identity;
use trued_runtime::recovery_key::RecoveryKeys;

/// Secret key of the controller and the worker.
const CLIENT_SEED: [u8; 32] = [7; 32];

/// Returns a client with dummy credentials. The fake agents do not verify grants.
fn agent_client() -> anyhow::Result<AgentClient> {
    let component = Component {
        id: "bench".into(),
        name: "bench".into(),
        role: Role::Controller,
        public_key: Identity::from_seed(&CLIENT_SEED)?.public_key(),
        next_public_key: None,
    };
    AgentClient::new(&Credentials {
        fleet: "sample".into(),
        component,
        secret_key: STANDARD.encode(CLIENT_SEED),
        previous_secret_key: None,
        components: vec![],
        checksum_key: None,
    })
}

/// Returns the built-in goals that `keep` accepts by name, with these repairs.
fn definitions(
    db: &Database,
    keep: impl Fn(&str) -> bool,
    repairs: RepairSet,
) -> anyhow::Result<ActiveDefinitions> {
    let mut definitions = Definitions::builtin(GoalEvaluator::new(db.url())?.engine());
    definitions.goals.retain(|name, _| keep(name));
    definitions.repairs = Arc::new(repairs);
    Ok(ActiveDefinitions::fixed(definitions))
}

/// Builds a controller as `trued serve` does.
fn controller(
    db: &Database,
    definitions: ActiveDefinitions,
    settings: ControllerSettings,
    notifier: &AttemptNotifier,
    trigger: &ReconcileTrigger,
) -> anyhow::Result<Controller> {
    Ok(Controller {
        name: "bench".into(),
        settings,
        database: db.clone(),
        source: GoalEvaluator::new(db.url())?,
        recovery_keys: RecoveryKeys::from_secret([1; 32]),
        definitions,
        agents: agent_client()?,
        previous_agents: None,
        notifier: notifier.clone(),
        trigger: trigger.clone(),
        metrics: Arc::default(),
        rng: Arc::new(Rng::new(1)),
    })
}

/// Converts a duration to fractional milliseconds.
fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// Returns the median, taking the upper one for an even count.
fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times.get(times.len() / 2).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests;
