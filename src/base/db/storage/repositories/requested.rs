//! The changes to a repository that both operators and clients can request. Each commits together
//! with its audit entry.

use std::time::Duration;

use serde_json::json;
use trued_model::Millis;
use trued_model::audit::AuditAction;
use trued_model::fleet::Repository;
use trued_model::write_gate::{Permit, Purge, Remove, Rename, Undelete};

use crate::access::audit::{AuditEvent, Audited};
use crate::storage::prunes::{self, OlderBackups};
use crate::{Database, Result};

/// Who asks for a change, and why.
#[derive(Debug, Clone, Copy)]
pub struct Requester<'a> {
    pub db: &'a Database,
    pub actor: &'a str,
    pub reason: Option<&'a str>,
}

impl Requester<'_> {
    pub async fn remove(self, permit: Permit<Remove>, name: &str) -> Result<()> {
        let replicas = super::replicas_of(self.db, &[permit.id()]).await?.len();
        let detail = json!({ "id": permit.id(), "replicas": replicas });
        super::remove(&self.audited(AuditAction::RepoRemove, name, detail), permit).await.map(drop)
    }

    pub async fn undelete(self, removed: &Repository, permit: &Permit<Undelete>) -> Result<()> {
        let detail = json!({ "id": removed.id, "was": removed.name });
        let db = self.audited(AuditAction::RepoUndelete, permit.name(), detail);
        super::undelete(&db, removed.id, permit).await.map(drop)
    }

    pub async fn rename(self, repository: &Repository, permit: &Permit<Rename>) -> Result<()> {
        let detail = json!({ "id": repository.id, "was": repository.name, "is": permit.name() });
        let db = self.audited(AuditAction::RepoRename, permit.name(), detail);
        super::rename(&db, repository.id, permit).await
    }

    /// See [`prunes::request`].
    pub async fn purge_unreachable(
        self,
        repository: &Repository,
        permit: Permit<Purge>,
        older: OlderBackups,
        goals: &[String],
    ) -> Result<()> {
        let backups = older == OlderBackups::Delete;
        let detail =
            json!({ "id": repository.id, "version": repository.version, "backups": backups });
        let db = self.audited(AuditAction::RepoPurgeUnreachable, &repository.name, detail);
        prunes::request(&db, permit, older, goals).await
    }

    fn audited(self, action: AuditAction, subject: &str, detail: serde_json::Value) -> Audited {
        let Self { db, actor, reason } = self;
        db.with_audit(&AuditEvent { actor, action, subject, reason, detail })
    }
}

/// Counts the purges of an owner's repositories that were requested within `period`.
pub async fn recent_purges(db: &Database, owner: &str, period: Duration) -> Result<i64> {
    let sql = r"/* requested::recent_purges */
        SELECT count(*)
          FROM audit_log
         WHERE at > (SELECT now FROM clock) - $2
           AND action = $3
           AND substr(subject || '/', 1, length(CAST($1 AS TEXT)) + 1) = $1 || '/'";
    let query = db.read(sql).bind(owner).bind(Millis::from(period));
    query.bind(AuditAction::RepoPurgeUnreachable).scalar().await
}
