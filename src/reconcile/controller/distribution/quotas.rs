//! Keeps each agent's quota overrides equal to those in the database.
//!
//! Agents hold overrides only in memory and report their digest. Every controller sends the list to
//! an agent whose digest differs, so a restart, a failed call or a late call from another
//! controller is corrected at the next heartbeat.

use std::sync::Arc;

use trued_db::Database;
use trued_db::policy::exceptions;
use trued_model::exception::{Effect, Exception, ExceptionKind};
use trued_model::grant::Endpoint;
use trued_model::traffic::{Account, QuotaOverride, overrides_digest};
use trued_model::wire::{AgentStatus, calls, scope};
use trued_rpc::AgentClient;
use trued_runtime::telemetry::with_causes;

/// The overrides at the last refresh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ExpectedQuotas {
    overrides: Arc<[QuotaOverride]>,
    digest: String,
}

impl ExpectedQuotas {
    /// Reads the overrides. Logs a failure and returns `None`, so that a controller without a
    /// database does not replace a newer list.
    pub(crate) async fn read(db: &Database) -> Option<Self> {
        let rows = exceptions::of_kind(db, ExceptionKind::Quota).await.inspect_err(|error| {
            tracing::warn!(error = with_causes(error), "failed to read quota overrides");
        });
        let overrides: Arc<[_]> = rows.ok()?.into_iter().filter_map(quota_override).collect();
        Some(Self { digest: overrides_digest(&overrides), overrides })
    }

    /// Returns whether the agent has other overrides.
    pub(crate) fn needs_update(&self, status: &AgentStatus) -> bool {
        self.digest != status.quotas_digest
    }

    /// Sends the overrides to an agent. A failure is only logged.
    pub(crate) async fn send(self, agents: AgentClient, agent: Endpoint) {
        let overrides = self.overrides.to_vec();
        let call = agents.send(calls::PutQuotaOverrides, &agent, scope::Fileserver, &overrides);
        if let Err(error) = call.await {
            tracing::warn!(
                fileserver.name = agent.name,
                error = with_causes(&error),
                "failed to send quota overrides"
            );
        }
    }
}

fn quota_override(exception: Exception) -> Option<QuotaOverride> {
    let Effect::Quota { dimension, name, percent } = exception.effect else { return None };
    let account = Account::parse(dimension, &name)?;
    Some(QuotaOverride { account, percent, expires_at: exception.until? })
}

#[cfg(test)]
mod tests;
