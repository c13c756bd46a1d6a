//! Runs the pre-receive hook before the upload of a push, or once its objects are staged.

use super::Rejections;
use super::pre_receive::PreReceiveHook;
use crate::push::commands::ReceivePackRequest;
use crate::push::upload::StagedReplicas;
use std::time::Duration;
use tokio::task::JoinSet;
use tracing::Instrument as _;
use trued_model::fleet::Repository;
use trued_model::refusal::Refusal;
use trued_rpc::AgentClient;

/// Extra lifetime of the hook's grant to read objects, to allow for clock skew.
const CLOCK_SKEW_ALLOWANCE: Duration = Duration::from_secs(30);
/// How long the upload waits for the hook, whose refusal spares the replicas. Keepalives can only
/// follow the upload, and some clients leave after 5 s of silence.
const HEAD_START: Duration = Duration::from_secs(2);

/// The pre-receive hook, and the repository and user to pass to it.
pub(in crate::push) struct HookContext {
    pub(in crate::push) hook: PreReceiveHook,
    pub(in crate::push) repository: Repository,
    pub(in crate::push) pusher: String,
    /// The run that started before the upload, until its result is taken.
    early_run: JoinSet<Result<Rejections, Refusal>>,
}

impl HookContext {
    pub(in crate::push) fn new(
        hook: PreReceiveHook,
        repository: Repository,
        pusher: String,
    ) -> Self {
        Self { hook, repository, pusher, early_run: JoinSet::new() }
    }

    /// Starts a hook that needs no objects. Returns the rejected refs if it is quick. Otherwise
    /// [`Self::finish`] does.
    pub(in crate::push) async fn start(
        &mut self,
        request: &ReceivePackRequest,
    ) -> Result<Rejections, Refusal> {
        if self.hook.needs_objects {
            return Ok(Rejections::new());
        }
        let hook = self.hook.clone();
        let repository = self.repository.clone();
        let pusher = self.pusher.clone();
        let request = request.clone();
        let run = async move { hook.check(&repository, &pusher, &request, None).await };
        self.early_run.spawn(run.in_current_span());
        let result = tokio::time::timeout(HEAD_START, self.join_early_run()).await;
        result.unwrap_or_else(|_| Ok(Rejections::new()))
    }

    async fn join_early_run(&mut self) -> Result<Rejections, Refusal> {
        match self.early_run.join_next().await {
            None => Ok(Rejections::new()),
            Some(Ok(result)) => result,
            Some(Err(error)) => {
                tracing::error!(%error, "pre-receive hook task failed");
                Err(Refusal::unavailable("cannot run the pre-receive hook: try again"))
            }
        }
    }

    /// Runs a hook that needs objects, or waits for any other. Returns the rejected refs that
    /// [`Self::start`] did not.
    pub(in crate::push) async fn finish(
        &mut self,
        agents: &AgentClient,
        request: &ReceivePackRequest,
        staged: &StagedReplicas,
    ) -> Result<Rejections, Refusal> {
        if !self.hook.needs_objects {
            return self.join_early_run().await;
        }
        self.run_hook(agents, request, staged).await
    }

    /// Runs the hook. If it needs objects, it gets access to those staged on one replica.
    pub(in crate::push) async fn run_hook(
        &self,
        agents: &AgentClient,
        request: &ReceivePackRequest,
        staged: &StagedReplicas,
    ) -> Result<Rejections, Refusal> {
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
                return Err(Refusal::unavailable("cannot run the pre-receive hook: try again"));
            }
        };
        hook.check(&self.repository, &self.pusher, request, objects.as_ref()).await
    }
}
