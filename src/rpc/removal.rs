//! Calls that quarantine or delete replicas.

use super::{AgentClient, CallControl, CallError, DISK_SCAN_TIMEOUT, GrantSpec, SHORT_TIMEOUT};
use reqwest::Method;
use trued_model::grant::{Action, Endpoint};
use trued_model::id::RepositoryId;
use trued_model::wire::{
    PruneRequest, PruneResponse, PurgeRequest, PurgeResponse, QuarantinePage, QuarantineRequest,
    QuarantineResponse,
};

impl AgentClient {
    /// Moves a replica into quarantine.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn quarantine(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        epoch: i64,
        request: &QuarantineRequest,
    ) -> Result<QuarantineResponse, CallError> {
        let spec = GrantSpec { epoch: Some(epoch), ..GrantSpec::new(Action::Repair, Some(id)) };
        let path = format!("/v1/repositories/{id}/quarantine");
        self.call(agent, &self.sign(agent, &spec), Method::POST, &path)
            .json(request)
            .send_json(DISK_SCAN_TIMEOUT)
            .await
    }

    /// Permanently deletes a replica.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn purge(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        epoch: i64,
        request: &PurgeRequest,
        control: &CallControl,
    ) -> Result<PurgeResponse, CallError> {
        let spec = GrantSpec { epoch: Some(epoch), ..GrantSpec::new(Action::Repair, Some(id)) };
        let path = format!("/v1/repositories/{id}/purge");
        self.call(agent, &self.sign(agent, &spec), Method::POST, &path)
            .json(request)
            .send_operation(control)
            .await
    }

    /// Permanently deletes a repository's unreachable objects and leftover copies.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn prune(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        epoch: i64,
        request: &PruneRequest,
        control: &CallControl,
    ) -> Result<PruneResponse, CallError> {
        let spec = GrantSpec { epoch: Some(epoch), ..GrantSpec::new(Action::Repair, Some(id)) };
        let path = format!("/v1/repositories/{id}/prune");
        self.call(agent, &self.sign(agent, &spec), Method::POST, &path)
            .json(request)
            .send_operation(control)
            .await
    }

    /// Fetches one page of quarantined replicas.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn quarantined(
        &self,
        agent: &Endpoint,
        after: &str,
        limit: usize,
    ) -> Result<QuarantinePage, CallError> {
        let grant = self.sign(agent, &GrantSpec::new(Action::Observe, None));
        let path = format!("/v1/quarantine?after={after}&limit={limit}");
        self.call(agent, &grant, Method::GET, &path).send_json(SHORT_TIMEOUT).await
    }
}
