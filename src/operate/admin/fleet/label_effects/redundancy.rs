//! Foresees where placement rules move replicas once labels have changed.

mod relational;

use std::collections::{BTreeMap, BTreeSet};

use trued_db::storage::repositories;
use trued_db::topology::fileservers;
use trued_db::topology::labels::LabelOwner;
use trued_goals::session::ForbiddenPlacements;
use trued_model::fleet::{Fileserver, Intent};
use trued_model::humanize::{format_count, format_list};
use trued_model::id::{FileserverId, RepositoryId};
use trued_revisions::Definitions;

use super::{Effect, MAX_NAMED, Relabelling};
use crate::error::AdminError;
use crate::state::Admin;
use relational::Moves;

/// Bounds repositories times fileservers, which is the number of rows that a rule reads.
const MAX_PLACEMENTS: usize = 200_000;

/// Counts the repositories that the placement rules push into fewer racks or zones.
pub(super) async fn lost(
    admin: &Admin,
    definitions: &Definitions,
    relabelling: Relabelling<'_>,
) -> Result<Effect, AdminError> {
    let db = &admin.db;
    let fleet = fileservers::active(db).await?;
    let mut ids = BTreeSet::new();
    let limit =
        (MAX_PLACEMENTS / fleet.len().max(1) / relabelling.ids.len().max(1)).clamp(1, 5_000);
    for &id in relabelling.ids {
        if relabelling.owner == LabelOwner::Repository {
            ids.insert(RepositoryId(id));
            continue;
        }
        let sample = repositories::sample(db, FileserverId(id), i64::try_from(limit).unwrap_or(1));
        ids.extend(sample.await?);
    }
    let ids = Vec::from_iter(ids);

    let mut before = ForbiddenPlacements::new();
    let mut after = ForbiddenPlacements::new();
    for rule in definitions.row_rules() {
        let old = match admin.source.forbidden_placements(&rule, &ids).await {
            // It moves nothing until it is edited, and that edit has a plan.
            Err(error) if error.is_definition_error => continue,
            old => old?,
        };
        let new = if relabelling.concerns(definitions, &rule) {
            admin.source.forbidden_assuming(&rule, &ids, relabelling.assumption()).await?
        } else {
            old.clone()
        };
        for (all, forbidden) in [(&mut before, old), (&mut after, new)] {
            for (id, fileservers) in forbidden {
                all.entry(id).or_default().extend(fileservers);
            }
        }
    }

    let mut holders: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for replica in repositories::replicas_of(db, &ids).await? {
        holders.entry(replica.repository_id).or_default().insert(replica.fileserver_id);
    }
    let is_sampled = relabelling.owner == LabelOwner::Fileserver
        && relabelling.ids.iter().any(|id| {
            holders.values().filter(|held| held.contains(&FileserverId(*id))).count() >= limit
        });
    let mut squeezed = BTreeSet::new();
    for rule in definitions.relational_rules() {
        if relabelling.concerns(definitions, &rule) {
            let moves = Moves { fleet: &fleet, holders: &holders, forbidden: &after };
            squeezed.extend(moves.losing_a_zone(admin, &rule, relabelling.assumption()).await?);
        }
    }

    let mut weakened = Vec::new();
    for repository in repositories::by_ids(db, &ids).await? {
        let held = holders.remove(&repository.id).unwrap_or_default();
        let spread =
            |forbidden| best_spread(&fleet, &held, forbidden, repository.replication_factor);
        let [present, old, new] =
            [None, before.get(&repository.id), after.get(&repository.id)].map(spread);
        let is_worse = |level: usize| new[level] < present[level].min(old[level]);
        let is_weakened = is_worse(0) || is_worse(1) || squeezed.contains(&repository.id);
        if repository.removed_at.is_none() && is_weakened {
            weakened.push(repository.name);
        }
    }
    if is_sampled && weakened.is_empty() {
        return Err(AdminError::failed("the fileservers have too many replicas to check them all"));
    }
    weakened.sort();
    let text = format!(
        "would move {}{} into fewer racks or zones ({})",
        if is_sampled { "at least " } else { "" },
        format_count(weakened.len(), "repository"),
        format_list(&weakened, MAX_NAMED)
    );
    Ok(Effect { subjects: weakened.len() as u64, text })
}

/// Returns the most racks, and the most zones, that a repository can span once its replicas have
/// left the forbidden fileservers. A replica without a place to go stays.
fn best_spread(
    fleet: &[Fileserver],
    held: &BTreeSet<FileserverId>,
    forbidden: Option<&BTreeSet<FileserverId>>,
    factor: u32,
) -> [usize; 2] {
    let is_allowed = |server: &&Fileserver| forbidden.is_none_or(|ids| !ids.contains(&server.id));
    let (holders, others): (Vec<_>, Vec<_>) =
        fleet.iter().partition(|server| held.contains(&server.id));
    let (kept, leaving): (Vec<_>, Vec<_>) = holders.into_iter().partition(is_allowed);
    let mut free: Vec<_> = others.into_iter().filter(is_allowed).collect();
    free.retain(|server| server.intent == Intent::Serve);
    let stuck = leaving.len().saturating_sub(free.len());
    let domains: [fn(&Fileserver) -> Option<&str>; 2] =
        [|server| Some(&server.rack), |server| server.zone.as_deref()];
    domains.map(|domain| {
        let kept: BTreeSet<_> = kept.iter().map(|server| domain(server)).collect();
        let new = |servers: &[&Fileserver]| {
            let domains: BTreeSet<_> = servers.iter().map(|server| domain(server)).collect();
            domains.difference(&kept).count()
        };
        let gained = new(&free).min(leaving.len()) + new(&leaving).min(stuck);
        (kept.len() + gained).min(factor as usize)
    })
}
