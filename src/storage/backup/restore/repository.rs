//! Restores one repository: imports a verified point with its record, and adds its LFS objects.

use super::Restorer;
use super::destination::Destination;
use super::intact::Assembled;
use super::record::read_record;
use super::selection::{describe_too_early, holder_of};
use crate::{Cutoff, History, Manifest, PointId, PointLfs, RepositoryBackup};
use anyhow::{Context as _, bail};
use std::collections::BTreeSet;
use trued_model::backup_restore::{ExistingRepository, RestoreOutcome, RestoreReport};
use trued_model::fleet::Availability;
use trued_model::humanize::{format_timestamp, join_causes};
use trued_model::id::RepositoryId;
use trued_model::record::RepositoryRecord;
use trued_object_store::lfs::{LfsObject, LfsOid};
use trued_runtime::clock;

/// A repository whose restore has ended.
pub(super) struct Finished {
    pub(super) report: RestoreReport,
    /// Whether all of its points are later than the requested time.
    pub(super) too_early: bool,
}

/// An outcome, and its explanation for the operator.
struct Conclusion {
    outcome: RestoreOutcome,
    message: String,
}

/// What the running fleet has in the place of a repository.
enum Occupant {
    Vacant,
    /// An earlier run has restored it.
    Restored(ExistingRepository),
    /// A repository has its name.
    Namesake(ExistingRepository),
}

impl Occupant {
    const fn repository(&self) -> Option<&ExistingRepository> {
        match self {
            Self::Vacant => None,
            Self::Restored(existing) | Self::Namesake(existing) => Some(existing),
        }
    }

    /// Clients push and mirrors pull while other repositories still wait.
    fn is_restored_and_in_use(&self) -> bool {
        let Self::Restored(existing) = self else { return false };
        existing.version > 1 && existing.availability != Some(Availability::Unavailable)
    }
}

impl<D: Destination> Restorer<'_, D> {
    /// Reads all points of a repository that has none up to the requested time. Returns `None` if
    /// they have expired, and fails if they were lost.
    async fn later_history(&self, backup: &RepositoryBackup) -> anyhow::Result<Option<History>> {
        let later = History::read(backup.clone(), Cutoff::Newest).await?;
        if later.is_none()
            && (self.indexed.contains(&backup.id)
                || backup.has_lfs_objects().await?
                || backup.record().await?.is_some())
            && !backup.is_removed().await?
        {
            let path = format!("{}/{}", backup.fleet, backup.id);
            bail!(
                "the store has other data of it but no backup point; recover \
                 backups/{path}/points, or accept the loss by deleting backups/{path} and \
                 backup-names/*/{path}, which contains its name"
            );
        }
        Ok(later)
    }

    /// Returns `None` if the repository's backups have expired. Fails only if the other
    /// repositories would fail too.
    pub(super) async fn restore_and_report(
        &self,
        fleet: &str,
        id: RepositoryId,
    ) -> anyhow::Result<Option<Finished>> {
        let backup = self.source.backup(fleet, id);
        let mut name = self.options.name.clone().or_else(|| self.options.repository.clone());
        let mut too_early = false;
        let result = match History::read(backup.clone(), self.until).await {
            Ok(None) => match self.later_history(&backup).await {
                Ok(None) => return Ok(None),
                Ok(Some(later)) => {
                    too_early = true;
                    name = name.or(later.name);
                    let message = describe_too_early(later.points.iter()).unwrap_or_default();
                    Ok(Conclusion { outcome: RestoreOutcome::Skipped, message })
                }
                Err(error) => Err(error),
            },
            Ok(Some(history)) => match read_record(&backup).await {
                Ok(record) => {
                    let newest = record.as_ref().filter(|_| self.options.at.is_none());
                    name = name.or_else(|| newest.map(|record| record.name.clone()));
                    name = name.or_else(|| history.name.clone());
                    self.restore(&history, record, name.as_deref()).await
                }
                Err(error) => {
                    name = name.or(history.name);
                    Err(error.into())
                }
            },
            Err(error) => Err(error.into()),
        };

        let Conclusion { mut outcome, message } = match result {
            Ok(conclusion) => conclusion,
            Err(error) if D::is_outage(&error) => return Err(error),
            Err(error) => Conclusion {
                outcome: RestoreOutcome::Failed,
                message: join_causes(error.chain().map(ToString::to_string)),
            },
        };
        // Only `--all` may skip a repository. One that was requested by name must be restored.
        if outcome == RestoreOutcome::Skipped && !self.options.all {
            outcome = RestoreOutcome::Failed;
        }
        let report = RestoreReport { repository_id: id, name, outcome, message };
        Ok(Some(Finished { report, too_early }))
    }

    async fn restore(
        &self,
        history: &History,
        record: Option<RepositoryRecord>,
        name: Option<&str>,
    ) -> anyhow::Result<Conclusion> {
        let options = self.options;
        let backup = &history.backup;
        let skip_removed = || Conclusion {
            outcome: RestoreOutcome::Skipped,
            message: "it was removed; see --include-removed".to_owned(),
        };
        if history.removed && !options.include_removed {
            return Ok(skip_removed());
        }

        let name = name.context("none of its backup points is complete and intact")?;
        if options.all
            && history.name.as_deref() == Some(name)
            && let Some(holder) = holder_of(name, self.source.find(name, self.until).await?)
            && holder.backup.id != backup.id
        {
            let holder = holder.backup.id;
            let id = backup.id;
            bail!("repository {holder} took its name; restore it alone, with --id {id} and --name");
        }

        let occupant = self.occupant(record.as_ref(), name).await?;
        let existing = occupant.repository();
        let is_removed_here = match existing {
            Some(existing) => existing.removed_at.is_some(),
            None => self.removed_names.contains(name),
        };
        if is_removed_here {
            return Ok(skip_removed());
        }
        let name = existing.map_or(name, |existing| &existing.name).to_owned();

        // A rerun does not download the repositories that it has already imported.
        let assembled = if existing.is_none() || options.fall_back || !history.newest.complete {
            Some(self.assemble(history).await?)
        } else {
            None
        };
        let installed = self.install(history, record, &name, occupant, assembled.as_ref()).await;
        if let Some(assembled) = assembled {
            assembled.copy.remove().await;
        }
        installed
    }

    async fn occupant(
        &self,
        record: Option<&RepositoryRecord>,
        name: &str,
    ) -> anyhow::Result<Occupant> {
        Ok(match self.counterpart(record.filter(|_| self.replaces_fleet)).await? {
            Some(earlier) => Occupant::Restored(earlier),
            None => self.destination.find(name).await?.map_or(Occupant::Vacant, Occupant::Namesake),
        })
    }

    /// Imports the assembled point, or checks that the occupant has its refs. Then adds the rest.
    async fn install(
        &self,
        history: &History,
        record: Option<RepositoryRecord>,
        name: &str,
        mut occupant: Occupant,
        assembled: Option<&Assembled>,
    ) -> anyhow::Result<Conclusion> {
        let options = self.options;
        let backup = &history.backup;
        let point = assembled.map_or(history.newest.id, |assembled| assembled.point);
        let manifest = backup.manifest(point).await?;
        let mut record = self.record_for(history, name, record, &manifest).await?;
        if let (Occupant::Vacant, Some(Assembled { copy, .. })) = (&occupant, assembled) {
            self.check_purge(backup.id, &record, point).await?;
            // The record in another fleet's backup is never overwritten, and keeps the purge.
            record.prune = record.prune.filter(|_| backup.fleet == self.scratch.fleet);
            if let Some(parent) = record.parent {
                record.parent = self.resolve_parent(backup, parent).await?;
            }
            let format = manifest.info.object_format;
            if let Err(error) = self.destination.import(copy, format, &record).await {
                // Another run may have been faster, since a worker outlasts an interrupted command.
                if !D::is_outage(&error) {
                    occupant = self.occupant(Some(&record), name).await?;
                }
                let Some(existing) = occupant.repository() else { return Err(error) };
                record.name.clone_from(&existing.name);
            }
        }
        let outcome = match occupant.repository() {
            None if options.dry_run => RestoreOutcome::Verified,
            None => RestoreOutcome::Restored,
            Some(existing) => {
                if !occupant.is_restored_and_in_use() {
                    self.check_content(backup, &manifest, &record, existing).await?;
                }
                RestoreOutcome::Exists
            }
        };

        let PointLfs { mut objects, missing } = backup.point_lfs(point).await?;
        let mut lost: BTreeSet<LfsOid> = missing.into_iter().collect();
        let is_lfs_verified = assembled.is_some() && !options.skip_damaged_lfs;
        if !is_lfs_verified {
            lost.extend(backup.damaged_lfs(point).await?.into_iter().map(|(oid, _)| oid));
        }
        if !options.dry_run {
            objects.retain(|(object, _)| !lost.contains(&object.oid));
            let completed = self.complete(backup, record, &occupant, &objects).await;
            completed.context("its refs are restored, but its labels or LFS objects are not")?;
        }

        let damage = assembled.and_then(|assembled| assembled.damage.as_deref());
        Ok(conclude(outcome, backup.id, &manifest, damage, &lost))
    }

    /// Refuses a point whose refs may reach purged objects, unless the operator has chosen it.
    async fn check_purge(
        &self,
        id: RepositoryId,
        record: &RepositoryRecord,
        point: PointId,
    ) -> anyhow::Result<()> {
        // The running fleet may know of a purge that has not reached the store.
        let purged_at = self.destination.purged_at(id).await?;
        let is_purged_here = purged_at.is_some_and(|purged_at| point.created_at < purged_at);
        let is_recorded =
            record.prune.is_some_and(|prune| prune.affects(point.created_at, point.version));
        if !is_purged_here && !is_recorded {
            return Ok(());
        }
        let risk = format!("point {point} predates a purge, and may contain what was purged");
        if self.options.point.is_none() && self.options.at.is_none() {
            bail!("{risk}; restore it alone with --point, rewrite its history and purge it again");
        }
        self.notify(format!("warning: {}: {risk}", record.name));
        Ok(())
    }

    /// Fails unless the existing repository has exactly the point's refs.
    async fn check_content(
        &self,
        backup: &RepositoryBackup,
        manifest: &Manifest,
        record: &RepositoryRecord,
        existing: &ExistingRepository,
    ) -> anyhow::Result<()> {
        let refs = backup.refs(manifest).await?.to_text();
        if self.destination.has_refs(&existing.name, manifest.info.object_format, refs).await? {
            return Ok(());
        }

        let point = manifest.id;
        let resume = "select the same point with --at, --point or --fall-back";
        // Only a restore gives a repository the creation time that it had in another fleet.
        let is_restored =
            backup.fleet != self.scratch.fleet && existing.created_at == Some(record.created_at);
        if is_restored && existing.version == 1 {
            bail!(
                "an earlier restore created it from another point than {point}; to resume that \
                 restore, {resume}; to get this point, restore it alone under another --name"
            );
        }
        bail!(
            "it already exists with different content than point {point}; restore it under \
             another --name, or, if an interrupted restore created it, {resume}"
        )
    }

    /// Adds the LFS objects, and the labels that a namesake lacks.
    async fn complete(
        &self,
        backup: &RepositoryBackup,
        record: RepositoryRecord,
        occupant: &Occupant,
        objects: &[(LfsObject, PointId)],
    ) -> anyhow::Result<()> {
        let name = record.name.as_str();
        if let Occupant::Namesake(existing) = occupant {
            let mut lacking = record.labels;
            lacking.0.retain(|key, _| !existing.labels.0.contains_key(key));
            if !lacking.is_empty() {
                self.destination.add_labels(name, lacking).await?;
            }
        }

        for (object, _) in objects {
            let body = backup.lfs_object(object).await?;
            self.destination.upload_lfs(name, object, backup.id, body).await?;
        }
        Ok(())
    }
}

/// Describes the restore of a point. `damage` says why a later point was not used. Lost LFS objects
/// make the outcome partial.
fn conclude(
    outcome: RestoreOutcome,
    id: RepositoryId,
    manifest: &Manifest,
    damage: Option<&str>,
    lost: &BTreeSet<LfsOid>,
) -> Conclusion {
    let point = manifest.id;
    let time = format_timestamp(manifest.time(), clock::now());
    let fallback = damage.map(|why| format!("; fell back because {why}")).unwrap_or_default();
    let message = format!("from repository {id}, point {point} of {time}{fallback}");
    if lost.is_empty() {
        return Conclusion { outcome, message };
    }

    let oids = lost.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
    let message = format!("{message}; push these missing or damaged LFS objects again: {oids}");
    Conclusion { outcome: RestoreOutcome::Partial, message }
}
