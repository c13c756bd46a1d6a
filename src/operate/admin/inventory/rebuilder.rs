//! Writes the repositories found on disk to the database, one batch at a time.

use super::reconcile::{RestoreDecision, decide, names_with_quorum};
use super::report::{Conflict, MAX_LISTED_CONFLICTS, RebuildReport};
use super::roll_forward::{Changes, Unscanned, compare};
use super::{ACTOR, DiskReplica};
use serde_json::json;
use trued_db::access::audit::{AuditEvent, Audited};
use trued_db::rebuild::{self, RestoredRepository};
use trued_db::storage::repositories;
use trued_db::{Database, DatabaseError, Result};
use trued_model::audit::AuditAction;
use trued_model::fleet::Repository;
use trued_model::id::RepositoryId;

/// The command for a repository that only needs another attempt.
const RETRY_COMMAND: &str = "trued inventory rebuild";

/// A repository and its replicas on disk.
type Scanned = (RepositoryId, Vec<DiskReplica>);

/// A repository that is on disk but not in the database.
struct UnknownRepository<'a> {
    id: RepositoryId,
    disks: &'a [DiskReplica],
    decision: RestoreDecision,
}

/// How a repository gets its name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NameChange {
    Rename,
    Undelete,
}

/// The state of a running rebuild.
pub(super) struct Rebuilder<'a> {
    db: &'a Database,
    unscanned: Unscanned,
    /// All repositories up to this ID are done.
    through: RepositoryId,
    /// Repositories whose name was taken, with that name. A later repository may release it.
    displaced: Vec<(RepositoryId, String)>,
    report: RebuildReport,
}

impl<'a> Rebuilder<'a> {
    pub(super) const fn new(
        db: &'a Database,
        unscanned: Unscanned,
        after: RepositoryId,
        report: RebuildReport,
    ) -> Self {
        Self { db, unscanned, through: after, displaced: Vec::new(), report }
    }

    /// Applies the next batch, which contains every repository on disk up to `through`.
    pub(super) async fn apply(&mut self, batch: &[Scanned], through: RepositoryId) -> Result<()> {
        let ids: Vec<_> = batch.iter().map(|(id, _)| *id).collect();
        let rows = repositories::by_ids(self.db, &ids).await?;
        let replicas = repositories::replicas_of(self.db, &ids).await?;

        let mut unknown = Vec::new();
        let mut contents = Vec::new();
        let mut removals = Vec::new();
        for (id, disks) in batch {
            let row = rows.iter().find(|row| row.id == *id);
            if self.report_shared_id(*id, row, disks).await? {
                continue;
            }
            let decision = decide(*id, disks);
            let Some(row) = row else {
                unknown.push(UnknownRepository { id: *id, disks, decision });
                continue;
            };
            self.report.known += 1;

            let Some(found) = decision.restored else { continue };
            let recorded = replicas.iter().filter(|replica| replica.repository_id == *id);
            let recorded: Vec<_> = recorded.cloned().collect();
            let changes = compare(row, &recorded, disks, &found, &self.unscanned);
            let changes = self.without_outdated(*id, changes).await?;
            let Some(name) = self.apply_name(row, &found, &changes).await? else { continue };
            if let Some(dispute) = changes.dispute {
                self.add_dispute(&name, dispute, disks, &found);
            }
            contents.extend(changes.content);
            if changes.removed_at.is_some() {
                removals.push((*id, name));
            }
        }

        let skipped = if self.report.dry_run {
            Vec::new()
        } else {
            rebuild::roll_forward(self.db, &contents, ACTOR).await?
        };
        for change in &contents {
            let RestoredRepository { id, name, .. } = &change.found;
            if skipped.contains(id) {
                self.add_conflict(
                    *id,
                    name,
                    "changed during the rebuild",
                    Some(RETRY_COMMAND.to_owned()),
                );
            } else if change.agreed {
                self.report.rolled_forward += 1;
            }
        }

        for (id, name) in removals.iter().filter(|(id, _)| !skipped.contains(id)) {
            self.report.removed += 1;
            self.displaced.retain(|(displaced, _)| displaced != id);
            if !self.report.dry_run {
                repositories::remove(&self.audited(AuditAction::RepoRemove, *id, name), *id)
                    .await?;
            }
        }

        // Last, because a new repository may have the name of a renamed or removed one.
        self.restore(unknown).await?;
        self.list_absent(&ids, through).await
    }

    /// Gives displaced repositories their names where possible, and returns the report.
    pub(super) async fn finish(mut self) -> Result<RebuildReport> {
        for (id, name) in std::mem::take(&mut self.displaced) {
            if self.set_name(id, &name, NameChange::Rename).await?.is_some() {
                self.add_displaced(id, &name);
            }
        }
        Ok(self.report)
    }

    /// Adds a conflict and returns `true` if the replicas may belong to different repositories.
    /// Reconciling them would replace the refs of one with those of the other.
    async fn report_shared_id(
        &mut self,
        id: RepositoryId,
        row: Option<&Repository>,
        disks: &[DiskReplica],
    ) -> Result<bool> {
        let names = names_with_quorum(disks);
        if names.len() < 2 {
            return Ok(false);
        }

        let mut unexplained = None;
        for name in names.keys() {
            let is_current = row.is_some_and(|row| row.name == *name);
            if !is_current && !repositories::had_name(self.db, id, name).await? {
                unexplained = Some(name);
            }
        }
        let Some(other) = unexplained else { return Ok(false) };

        let places: Vec<_> = names
            .iter()
            .map(|(name, holders)| format!("{name} on {}", holders.join(", ")))
            .collect();
        let message = format!("different repositories may share this ID: {}", places.join("; "));
        let command = format!("trued repo import DIRECTORY --name {other}");
        self.add_conflict(id, other, &message, Some(command));
        Ok(true)
    }

    /// Drops a name or removal that the database has already superseded.
    async fn without_outdated(&self, id: RepositoryId, mut changes: Changes) -> Result<Changes> {
        if let Some(stored) = &changes.name
            && !(stored.unanimous && stored.after_repair)
            && repositories::had_name(self.db, id, &stored.name).await?
        {
            changes.name = None;
        }
        if let Some(removed_at) = changes.removed_at
            && !changes.undelete
            && rebuild::revived_since(self.db, id, removed_at).await?
        {
            changes.removed_at = None;
        }
        Ok(changes)
    }

    /// Applies an undelete or rename. Returns the repository's name, or `None` if its other changes
    /// must wait.
    async fn apply_name(
        &mut self,
        row: &Repository,
        found: &RestoredRepository,
        changes: &Changes,
    ) -> Result<Option<String>> {
        let id = row.id;
        if changes.incomplete {
            let no_changes = Changes { incomplete: true, ..Changes::default() };
            if *changes != no_changes {
                self.add_incomplete(id, &found.name);
            }
            return Ok(None);
        }

        let name = match &changes.name {
            _ if changes.undelete => &found.name,
            Some(stored) if stored.unanimous => &stored.name,
            Some(stored) => {
                let message = format!("only some replicas have the name {}", stored.name);
                let command = format!("trued repo rename {} {}", row.name, stored.name);
                self.add_conflict(id, &row.name, &message, Some(command));
                return Ok(Some(row.name.clone()));
            }
            None => return Ok(Some(row.name.clone())),
        };

        let change = if changes.undelete { NameChange::Undelete } else { NameChange::Rename };
        let mut assigned = name.clone();
        if self.set_name(id, name, change).await?.is_some() {
            // Release the old name, which the holder of the new one may need.
            assigned = temporary_name(id, name);
            if assigned != row.name
                && let Some(cause) = self.set_name(id, &assigned, change).await?
            {
                self.add_conflict(id, name, &cause, Some(RETRY_COMMAND.to_owned()));
                return Ok(None);
            }
            self.displace(id, name);
        }

        if changes.undelete {
            self.report.undeleted += 1;
        } else if assigned != row.name {
            self.report.renamed += 1;
        }
        Ok(Some(assigned))
    }

    /// Renames or undeletes a repository. Returns the cause if that is rejected.
    async fn set_name(
        &self,
        id: RepositoryId,
        name: &str,
        change: NameChange,
    ) -> Result<Option<String>> {
        let result = if self.report.dry_run {
            Ok(())
        } else if change == NameChange::Undelete {
            let db = self.audited(AuditAction::RepoUndelete, id, name);
            repositories::undelete(&db, id, name).await.map(drop)
        } else {
            repositories::rename(&self.audited(AuditAction::RepoRename, id, name), id, name).await
        };
        match result {
            Err(DatabaseError::Rejected(cause)) => Ok(Some(cause)),
            Err(error) => Err(error),
            Ok(()) => Ok(None),
        }
    }

    /// Creates the rows of repositories that the database does not know.
    async fn restore(&mut self, unknown: Vec<UnknownRepository<'_>>) -> Result<()> {
        let mut batch = Vec::new();
        let mut details = Vec::new();
        for UnknownRepository { id, disks, decision } in unknown {
            match decision.restored {
                Some(found)
                    if self.unscanned.may_store(&[], disks.len(), found.replication_factor) =>
                {
                    self.add_incomplete(id, &found.name);
                }
                Some(found) => {
                    batch.push(found);
                    details.push((disks, decision.conflicts));
                }
                None => self.add_conflict(id, "", "no replica has a readable identity", None),
            }
        }

        let ids: Vec<_> = batch.iter().map(|found| found.id).collect();
        let action = AuditAction::InventoryRestore;
        let detail = json!({ "ids": ids });
        let event = AuditEvent { actor: ACTOR, action, subject: "fleet", reason: None, detail };
        let db = self.db.with_audit(&event);
        let outcome = rebuild::restore(&db, &batch, self.report.dry_run).await?;

        for (found, (disks, notes)) in batch.iter().zip(details) {
            let id = found.id;
            if !outcome.created.contains(&id) {
                self.report.known += 1;
                if repositories::find_import(self.db, id).await?.is_some() {
                    let command = format!("trued repo import SOURCE --name {}", found.name);
                    self.add_conflict(id, &found.name, "has an unfinished import", Some(command));
                }
                continue;
            }

            self.report.repositories += 1;
            self.report.replicas += found.replicas.len() as u64;
            self.report.in_sync +=
                found.replicas.iter().filter(|replica| replica.in_sync).count() as u64;
            for note in notes {
                self.add_conflict(id, &found.name, &note, None);
            }
            if found.checksum.is_none() && !found.removed {
                self.add_dispute(&found.name, "no replica is authoritative", disks, found);
            }
            if outcome.renamed.iter().any(|(renamed, _)| *renamed == id) {
                self.displace(id, &found.name);
            }
        }
        Ok(())
    }

    /// Lists the repositories up to `through` that have a row but are on no disk.
    async fn list_absent(&mut self, on_disk: &[RepositoryId], through: RepositoryId) -> Result<()> {
        // An unscanned fileserver may store them.
        while self.unscanned.names.is_empty() {
            let page = rebuild::live_between(self.db, self.through, through).await?;
            let Some((last, _)) = page.last() else { break };
            self.through = *last;
            for (id, name) in page.iter().filter(|(id, _)| on_disk.binary_search(id).is_err()) {
                let message = "is on no disk; if it was not purged, mount its disks instead";
                let command = format!("trued repo remove {name} --reason purged");
                self.add_conflict(*id, name, message, Some(command));
            }
        }
        self.through = through;
        Ok(())
    }

    fn audited(&self, action: AuditAction, id: RepositoryId, subject: &str) -> Audited {
        let reason = Some("found on disk");
        let detail = json!({ "id": id });
        self.db.with_audit(&AuditEvent { actor: ACTOR, action, subject, reason, detail })
    }

    fn displace(&mut self, id: RepositoryId, name: &str) {
        if self.report.dry_run {
            self.add_conflict(id, name, "its name is taken, unless the rebuild releases it", None);
        } else if self.displaced.len() < MAX_LISTED_CONFLICTS {
            self.displaced.push((id, name.to_owned()));
        } else {
            self.add_displaced(id, name);
        }
    }

    fn add_displaced(&mut self, id: RepositoryId, name: &str) {
        let temporary = temporary_name(id, name);
        let command = format!("trued repo rename {temporary} NAME");
        self.add_conflict(
            id,
            &temporary,
            &format!("another repository has its name {name}"),
            Some(command),
        );
    }

    fn add_incomplete(&mut self, id: RepositoryId, name: &str) {
        let message = "may have a replica on a fileserver that was not scanned";
        self.add_conflict(id, name, message, Some(RETRY_COMMAND.to_owned()));
    }

    /// Suggests adopting a replica with the highest version, unless those are tied or corrupt.
    fn add_dispute(
        &mut self,
        name: &str,
        dispute: &str,
        disks: &[DiskReplica],
        found: &RestoredRepository,
    ) {
        let newest = found.replicas.iter().find(|replica| replica.in_sync);
        let mut choice = "FILESERVER";
        let mut versions = Vec::new();
        for DiskReplica { fileserver_id, fileserver, stored } in disks {
            if newest.is_some_and(|replica| replica.fileserver_id == *fileserver_id) {
                choice = fileserver.as_str();
            }
            versions.push(match (&stored.identity, stored.checksum) {
                (Some(identity), Some(_)) => format!("{fileserver} v{}", identity.version),
                _ => format!("{fileserver} corrupt"),
            });
        }
        let command = format!("trued repo adopt {name} --fileserver {choice} --reason restore");
        self.add_conflict(
            found.id,
            name,
            &format!("{dispute}: {}", versions.join(", ")),
            Some(command),
        );
    }

    /// Adds a conflict. Those without a command get at most half of the list.
    fn add_conflict(
        &mut self,
        id: RepositoryId,
        name: &str,
        message: &str,
        command: Option<String>,
    ) {
        if command.is_some() {
            self.report.unresolved += 1;
        }
        let limit = if command.is_some() { MAX_LISTED_CONFLICTS } else { MAX_LISTED_CONFLICTS / 2 };
        if self.report.conflicts.len() >= limit {
            self.report.more_conflicts = true;
            return;
        }
        let name = name.to_owned();
        let message = message.to_owned();
        self.report.conflicts.push(Conflict { repository: id.0, name, message, command });
    }
}

/// Returns the name for a repository whose own name is taken, as [`rebuild::restore`] assigns it.
fn temporary_name(id: RepositoryId, name: &str) -> String {
    format!("{name}.{id}")
}

#[cfg(test)]
mod tests;
