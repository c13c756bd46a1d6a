//! The protocol that every change follows: no-op, dry run or audited write.
//!
//! An operation validates its request first, so that a dry run fails where the change would. It
//! returns [`unchanged`] if there is nothing to do. Otherwise it passes its writes to a [`Change`]
//! as a future, which a dry run never polls.

use crate::error::AdminError;
use crate::validate::MAX_REASON_BYTES;
use trued_api_types::ChangeResponse;
use trued_db::Database;
use trued_db::access::audit::{self, AuditEvent, Audited};
use trued_db::reconcile::scans;
use trued_db::storage::repositories::requested::Requester;
use trued_model::audit::AuditAction;
use trued_model::humanize::truncate;

/// A requested change: who makes it, why, and whether it is only previewed.
pub(crate) struct Change {
    db: Database,
    actor: String,
    reason: Option<String>,
    dry_run: bool,
}

impl Change {
    pub(crate) fn new(db: &Database, actor: &str, reason: Option<&str>, dry_run: bool) -> Self {
        Self {
            db: db.clone(),
            actor: actor.to_owned(),
            reason: reason.map(|reason| truncate(reason, MAX_REASON_BYTES)),
            dry_run,
        }
    }

    /// Creates a change for a request that offers no dry run.
    pub(crate) fn unconditional(db: &Database, actor: &str, reason: Option<&str>) -> Self {
        Self::new(db, actor, reason, false)
    }

    /// Runs `write`. A dry run responds with the message `preview` instead.
    pub(crate) async fn apply(
        &self,
        preview: String,
        write: impl Future<Output = Result<ChangeResponse, AdminError>>,
    ) -> Result<ChangeResponse, AdminError> {
        if self.dry_run { Ok(unchanged(preview)) } else { on_one_server(&self.db, write).await }
    }

    /// Like [`Self::apply`], for a preview that needs queries or has another type of response.
    pub(crate) async fn preview_or_apply<T>(
        &self,
        preview: impl Future<Output = Result<T, AdminError>>,
        write: impl Future<Output = Result<T, AdminError>>,
    ) -> Result<T, AdminError> {
        if self.dry_run { preview.await } else { on_one_server(&self.db, write).await }
    }

    /// Runs `write` and returns its result. A dry run returns `None` instead.
    pub(crate) async fn unless_dry_run<T>(
        &self,
        write: impl Future<Output = Result<T, AdminError>>,
    ) -> Result<Option<T>, AdminError> {
        if self.dry_run { Ok(None) } else { write.await.map(Some) }
    }

    /// Returns a database handle for one transaction, which commits together with its audit entry
    /// or not at all.
    pub(crate) fn audited(
        &self,
        action: AuditAction,
        subject: &str,
        detail: serde_json::Value,
    ) -> Audited {
        self.db.with_audit(&self.event(action, subject, detail))
    }

    pub(crate) fn requester(&self) -> Requester<'_> {
        Requester { db: &self.db, actor: &self.actor, reason: self.reason.as_deref() }
    }

    /// Like [`Self::audited`], with one entry for each subject and its detail.
    pub(crate) fn audited_each<'a>(
        &self,
        action: AuditAction,
        entries: impl Iterator<Item = (&'a str, serde_json::Value)>,
    ) -> Audited {
        let events: Vec<_> =
            entries.map(|(subject, detail)| self.event(action, subject, detail)).collect();
        Audited::new(&self.db, &events)
    }

    /// Writes an audit entry by itself, for a change that is not one database transaction.
    pub(crate) async fn record(
        &self,
        action: AuditAction,
        subject: &str,
        detail: serde_json::Value,
    ) -> Result<(), AdminError> {
        Ok(audit::append(&self.db, &self.event(action, subject, detail)).await?)
    }

    pub(crate) fn event<'a>(
        &'a self,
        action: AuditAction,
        subject: &'a str,
        detail: serde_json::Value,
    ) -> AuditEvent<'a> {
        AuditEvent { actor: &self.actor, action, subject, reason: self.reason.as_deref(), detail }
    }
}

/// Runs `write`, and fails if the database server was lost before its end.
///
/// A write commits, and then copies what the database holds to the fileservers. After a failover in
/// between, neither may have the change, so it must not be acknowledged.
pub(crate) async fn on_one_server<T>(
    db: &Database,
    write: impl Future<Output = Result<T, AdminError>>,
) -> Result<T, AdminError> {
    let server = scans::server_start(db).await?;
    let response = write.await?;
    if scans::server_start(db).await.is_ok_and(|current| current == server) {
        return Ok(response);
    }
    Err(AdminError::unavailable("the database failed during this change, and may have lost it")
        .hint("once `trued status` shows that the database is back, run the command again"))
}

pub(crate) const fn changed(message: String) -> ChangeResponse {
    ChangeResponse { message, changed: true }
}

pub(crate) const fn unchanged(message: String) -> ChangeResponse {
    ChangeResponse { message, changed: false }
}
