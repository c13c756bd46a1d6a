//! Runs the pre-receive hook for a push whose objects are staged.

use super::Rejections;
use super::pre_receive::{HookResult, PreReceiveHook};
use crate::push::commands::ReceivePackRequest;
use crate::push::outcome::Refusal;
use crate::push::upload::StagedReplicas;
use std::time::Duration;
use trued_model::fleet::Repository;
use trued_rpc::AgentClient;

/// Extra lifetime of the hook's grant to read objects, to allow for clock skew.
const CLOCK_SKEW_ALLOWANCE: Duration = Duration::from_secs(30);

/// The pre-receive hook, and the repository and user to pass to it.
pub(in crate::push) struct HookContext {
    pub(in crate::push) hook: PreReceiveHook,
    pub(in crate::push) repository: Repository,
    pub(in crate::push) pusher: String,
}

impl HookContext {
    /// Runs the hook if it needs objects. Any other hook has already run. Returns the rejected
    /// refs.
    pub(in crate::push) async fn check_objects(
        &self,
        agents: &AgentClient,
        request: &ReceivePackRequest,
        staged: &StagedReplicas,
    ) -> Result<Rejections, Refusal> {
        if !self.hook.needs_objects {
            return Ok(Rejections::new());
        }
        self.run_hook(agents, request, staged).await.into_rejections()
    }

    /// Runs the hook. If it needs objects, it gets access to those staged on one replica.
    pub(in crate::push) async fn run_hook(
        &self,
        agents: &AgentClient,
        request: &ReceivePackRequest,
        staged: &StagedReplicas,
    ) -> HookResult {
        let hook = &self.hook;
        let id = self.repository.id;
        let grant_lifetime = hook.timeout + CLOCK_SKEW_ALLOWANCE;
        let participant = staged.ready.first().filter(|_| hook.needs_objects);
        let objects = participant.map(|participant| {
            agents.pushed_objects(
                &participant.replica.endpoint,
                participant.scope(id),
                grant_lifetime,
            )
        });
        let objects = match objects.transpose() {
            Ok(objects) => objects,
            Err(error) => {
                tracing::error!(%error, "cannot create a key for the pre-receive hook");
                return HookResult::Unavailable(
                    "cannot run the pre-receive hook: try again".into(),
                );
            }
        };
        hook.check(&self.repository, &self.pusher, request, objects.as_ref()).await
    }
}
