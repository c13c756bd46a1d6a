//! Tells operators what a new name, label or zone, or a fork, means under the strict placement
//! rules. Each rule is evaluated with and without the change, before the change is made.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::error::AdminError;
use crate::loaded_goals::fresh_definitions;
use crate::lookup::fileservers_by_id;
use crate::state::Admin;
use tokio::time::{Instant, timeout_at};
use trued_db::storage::{lfs, repositories};
use trued_goals::Goal;
use trued_goals::session::{Assumption, ForbiddenPlacements, GoalError};
use trued_model::ByteSize;
use trued_model::fleet::{Fileserver, Intent, Repository};
use trued_model::humanize::{format_count, format_list, format_size};
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::placement::NewRepository;

/// Bounds repositories times fileservers, which is the number of rows that a rule reads.
const MAX_PLACEMENTS: usize = 200_000;
const MAX_REPOSITORIES: usize = 5_000;
/// Time for the queries of all rules.
const TIMEOUT: Duration = Duration::from_secs(8);
/// Repositories, and fileservers, that a clause names.
const MAX_NAMED: usize = 5;

/// A change that can put data under a strict rule, or take it out.
#[derive(Clone, Copy)]
pub(crate) enum Proposed<'a> {
    Change(Assumption<'a>),
    Fork { source: RepositoryId, fork: &'a NewRepository },
}

/// Returns clauses to append to a message, or nothing if no strict rule is affected.
pub(crate) async fn notice(admin: &Admin, proposed: Proposed<'_>) -> Result<String, AdminError> {
    let definitions = fresh_definitions(admin).await?;
    let unknown = |rule: &str, why: &str| {
        format!("; the effect under the strict rule {rule} is unknown: {why}")
    };
    let invalid = definitions.invalid_rules.iter().filter(|rule| rule.is_strict);
    let mut clauses: Vec<_> = invalid.map(|rule| unknown(&rule.goal, "it is invalid")).collect();
    let mut rules = definitions.placement_rules();
    rules.retain(|rule| rule.is_strict);
    if let Proposed::Change(assumption) = proposed {
        rules.retain(|rule| assumption.concerns(rule));
    }
    if rules.is_empty() {
        return Ok(clauses.concat());
    }

    let sample = Sample::read(admin, proposed).await?;
    let deadline = Instant::now() + TIMEOUT;
    for rule in &rules {
        let name = &rule.name;
        match timeout_at(deadline, sample.effects(admin, rule, proposed)).await {
            Ok(Ok(effects)) => {
                let clause = |effect| format!("; the strict rule {name} {effect}");
                clauses.extend(effects.into_iter().map(clause));
            }
            Ok(Err(error)) => clauses.push(unknown(name, &error.message)),
            Err(_) => clauses.push(unknown(name, "the check timed out")),
        }
        if sample.is_partial {
            let checked = format_count(sample.repositories.len(), "repository");
            clauses.push(format!("; the effect of {name} beyond a sample of {checked} is unknown"));
        }
    }
    Ok(clauses.concat())
}

/// The repositories that the rules are evaluated for.
struct Sample {
    fleet: BTreeMap<FileserverId, Fileserver>,
    /// Under their names after the change. Their `bytes` include the replicas' LFS objects.
    repositories: Vec<Repository>,
    replicas: BTreeSet<(RepositoryId, FileserverId)>,
    /// Whether the change may affect other repositories too.
    is_partial: bool,
}

impl Sample {
    async fn read(admin: &Admin, proposed: Proposed<'_>) -> Result<Self, AdminError> {
        let db = &admin.db;
        let fleet = fileservers_by_id(admin).await?;
        let limit = (MAX_PLACEMENTS / fleet.len().max(1)).min(MAX_REPOSITORIES);
        let around = |fileserver: Option<i64>| {
            let fileserver = FileserverId(fileserver.unwrap_or_default());
            repositories::sample(db, fileserver, i64::try_from(limit).unwrap_or_default())
        };
        let ids = match proposed {
            Proposed::Fork { source: id, .. } | Proposed::Change(Assumption::Name { id, .. }) => {
                vec![id]
            }
            Proposed::Change(Assumption::RepositoryLabels { ids, .. }) => {
                ids.iter().copied().map(RepositoryId).take(limit).collect()
            }
            Proposed::Change(Assumption::FileserverLabels { ids, .. }) => {
                around(ids.first().copied()).await?
            }
            Proposed::Change(Assumption::Zone { racks, .. }) => {
                let member = fleet.values().find(|fileserver| racks.contains(&fileserver.rack));
                around(member.map(|fileserver| fileserver.id.0)).await?
            }
        };

        let mut found = repositories::by_ids(db, &ids).await?;
        let mut replicas = repositories::replicas_of(db, &ids).await?;
        match (proposed, found.first_mut()) {
            (Proposed::Fork { fork, .. }, Some(only)) => {
                only.name.clone_from(&fork.name);
                replicas.clear();
            }
            (Proposed::Change(Assumption::Name { name, .. }), Some(only)) => {
                name.clone_into(&mut only.name);
            }
            _ => found.retain(|repository| repository.removed_at.is_none()),
        }
        let lfs_sizes = lfs::sizes::of(db, &ids).await?;
        for repository in &mut found {
            repository.bytes += lfs_sizes.get(&repository.id).copied().unwrap_or_default();
        }
        found.sort_by(|left, right| left.name.cmp(&right.name));
        let replicas = replicas.iter().map(|row| (row.repository_id, row.fileserver_id)).collect();
        Ok(Self { fleet, repositories: found, replicas, is_partial: ids.len() >= limit })
    }

    /// Describes what the rule does differently after the change.
    async fn effects(
        &self,
        admin: &Admin,
        rule: &Goal,
        proposed: Proposed<'_>,
    ) -> Result<Vec<String>, GoalError> {
        let evaluator = &admin.source;
        let ids: Vec<_> = self.repositories.iter().map(|repository| repository.id).collect();
        let before = evaluator.forbidden_placements(rule, &ids).await?;
        let after = match proposed {
            Proposed::Change(change) => evaluator.forbidden_assuming(rule, &ids, change).await?,
            Proposed::Fork { source, fork } => {
                [(source, evaluator.forbidden_for_new_repository(rule, fork).await?)].into()
            }
        };
        Ok(self.compare(before, after))
    }

    fn compare(
        &self,
        mut before: ForbiddenPlacements,
        mut after: ForbiddenPlacements,
    ) -> Vec<String> {
        let [mut released, mut confined, mut moved, mut stranded] = <[Affected<'_>; 4]>::default();
        for repository in &self.repositories {
            let before = before.remove(&repository.id).unwrap_or_default();
            let after = after.remove(&repository.id).unwrap_or_default();
            // A rule leaves a removed repository alone until it is undeleted.
            if before == after && repository.removed_at.is_none() {
                continue;
            }
            released.add(repository, before.difference(&after));
            confined.add(repository, after.difference(&before));

            let serving = self.fleet.values().filter(|server| server.intent == Intent::Serve);
            let allowed = serving.filter(|server| !after.contains(&server.id)).count();
            let held = after.iter().filter(|id| self.replicas.contains(&(repository.id, **id)));
            if allowed < repository.replication_factor as usize {
                stranded.add(repository, held);
            } else {
                moved.add(repository, held);
            }
        }
        [
            ("will no longer keep", released, ""),
            ("will keep", confined, ""),
            ("will move", moved, " and purge the copies there"),
            ("will allow too few fileservers to move", stranded, ""),
        ]
        .into_iter()
        .filter(|(_, affected, _)| !affected.names.is_empty())
        .map(|(verb, affected, end)| format!("{verb} {}{end}", affected.describe(&self.fleet)))
        .collect()
    }
}

/// The repositories and fileservers that one effect concerns.
#[derive(Default)]
struct Affected<'a> {
    names: Vec<&'a str>,
    size: ByteSize,
    fileservers: BTreeSet<FileserverId>,
}

impl<'a> Affected<'a> {
    fn add<'b>(&mut self, repository: &'a Repository, on: impl Iterator<Item = &'b FileserverId>) {
        let mut fileservers = on.peekable();
        if fileservers.peek().is_some() {
            self.names.push(&repository.name);
            self.size += repository.bytes;
            self.fileservers.extend(fileservers);
        }
    }

    fn describe(&self, fleet: &BTreeMap<FileserverId, Fileserver>) -> String {
        let fileservers = self.fileservers.iter().filter_map(|id| fleet.get(id));
        let fileservers: Vec<_> = fileservers.map(|fileserver| &fileserver.name).collect();
        format!(
            "{} ({}) off {}",
            format_list(&self.names, MAX_NAMED),
            format_size(self.size),
            format_list(&fileservers, MAX_NAMED)
        )
    }
}
