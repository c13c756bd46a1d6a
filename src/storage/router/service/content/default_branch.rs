//! Changes the default branch, with the push and the audit entry of `trued repo set --head`.

use std::sync::Arc;

use serde_json::json;
use tokio::sync::oneshot;
use trued_db::access::audit::{self, AuditEvent};
use trued_db::write_gate;
use trued_model::audit::AuditAction;
use trued_model::push::RefUpdateError;
use trued_model::wire::push::RefName;
use trued_model::write_gate::{Actor, Permit, RefWrite};
use trued_replication::push;

use super::{ContentError, ContentSession};

impl ContentSession {
    /// Points `HEAD` at a visible branch, given by its short name.
    pub async fn set_default_branch(&self, branch: &str) -> Result<(), ContentError> {
        self.require_admin("change the default branch")?;
        self.once(self.write_default_branch(branch)).await.map(drop)
    }

    async fn write_default_branch(&self, branch: &str) -> Result<(), ContentError> {
        let id = self.id()?;
        let name = format!("refs/heads/{branch}");
        // Until this is dropped, the branch cannot be deleted through this router's API.
        let write = self.begin_write(&RefName(name.clone().into_bytes()), None).await?;
        if write.read().await?.is_none() {
            let message = format!("the branch {branch} does not exist: create it first");
            return Err(ContentError::Invalid(message));
        }
        // The server's own push would not check this.
        self.context.claim.recheck(self.auth_target()).await?;
        let db = &self.backend.creator.database;
        let permit = write_gate::permit(db, RefWrite::Override, Actor::Client, id).await??;

        let result = self.set_head(permit, name).await;
        self.expire_route();
        result
    }

    /// Runs in a task, so that a client cannot avoid the audit entry by disconnecting.
    async fn set_head(&self, permit: Permit<RefWrite>, branch: String) -> Result<(), ContentError> {
        let coordinator = Arc::clone(&self.backend.push_coordinator);
        let user = self.user().to_owned();
        let repository = self.name.clone();
        let key = self.idempotency_key.get().cloned();
        let (sender, receiver) = oneshot::channel();
        self.backend.push_coordinator.tasks.spawn_once(async move {
            let result = push::set_head(&coordinator, permit, &user, &branch, key.as_ref()).await;
            // Audit failures too: the update may have been committed despite the error.
            let error = result.as_ref().err().map(ToString::to_string);
            let event = AuditEvent {
                actor: &user,
                action: AuditAction::RepoSetHead,
                subject: &repository,
                reason: Some("changed through the content API"),
                detail: json!({ "id": permit.id(), "branch": branch, "error": error }),
            };
            let audited = audit::append(&coordinator.database, &event).await;
            let _ = sender.send((result, audited));
        });
        let (result, audited) = receiver.await.map_err(|_| RefUpdateError::ShuttingDown)?;
        result?;
        audited.map_err(|error| ContentError::OutcomeUnknown(ContentError::from(error).to_string()))
    }
}
