//! Tries the moves of a relational rule, which can judge a move only by its result.
//!
//! Like the planner, this takes a move that leaves the rule fewer rows, keeps the racks apart, and
//! spans the most zones. Each query tries the next move of every repository.

use std::collections::{BTreeMap, BTreeSet};

use trued_goals::Goal;
use trued_goals::session::{Assumption, ForbiddenPlacements};
use trued_model::fleet::{Fileserver, Intent};
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::placement::Shift;

use crate::error::AdminError;
use crate::state::Admin;

type Holders = BTreeSet<FileserverId>;

pub(super) struct Moves<'a> {
    pub(super) fleet: &'a [Fileserver],
    /// Of the repositories to examine.
    pub(super) holders: &'a BTreeMap<RepositoryId, Holders>,
    /// By the row rules.
    pub(super) forbidden: &'a ForbiddenPlacements,
}

/// A repository of which the rule still reports replicas.
struct Search {
    rows: usize,
    /// The results of the moves that are left to try. The best is last.
    untried: Vec<Holders>,
}

impl Moves<'_> {
    /// Returns the repositories that the rule moves into fewer zones because of the change.
    pub(super) async fn losing_a_zone(
        &self,
        admin: &Admin,
        rule: &Goal,
        change: Assumption<'_>,
    ) -> Result<BTreeSet<RepositoryId>, AdminError> {
        let spread = self.holders.iter().filter(|(_, held)| self.zones(held) > 1);
        let ids: Vec<_> = spread.map(|(id, _)| *id).collect();
        let before = match admin.source.misplaced_assuming(rule, &ids, &[], None).await {
            // It moves nothing until it is edited, and that edit has a plan.
            Err(error) if error.is_definition_error => return Ok(BTreeSet::new()),
            before => before?,
        };
        let mut searches = BTreeMap::new();
        for (id, rows) in admin.source.misplaced_assuming(rule, &ids, &[], Some(change)).await? {
            if before.get(&id) != Some(&rows) {
                searches.insert(id, self.search(id, &self.holders[&id], rows.len()));
            }
        }

        let mut losing = BTreeSet::new();
        loop {
            searches.retain(|_, search| search.rows > 0 && !search.untried.is_empty());
            let next =
                |(id, search): (&RepositoryId, &mut Search)| Some((*id, search.untried.pop()?));
            let tried: BTreeMap<_, _> = searches.iter_mut().filter_map(next).collect();
            if tried.is_empty() {
                return Ok(losing);
            }
            let ids: Vec<_> = tried.keys().copied().collect();
            let shifts: Vec<_> = tried.iter().flat_map(|(id, to)| self.shifts(*id, to)).collect();
            let left = admin.source.misplaced_assuming(rule, &ids, &shifts, Some(change)).await?;
            for (id, held) in tried {
                let rows = left.get(&id).map_or(0, BTreeSet::len);
                if rows >= searches[&id].rows {
                    continue;
                }
                if self.zones(&held) < self.zones(&self.holders[&id]) {
                    losing.insert(id);
                    searches.remove(&id);
                } else {
                    searches.insert(id, self.search(id, &held, rows));
                }
            }
        }
    }

    fn search(&self, id: RepositoryId, held: &Holders, rows: usize) -> Search {
        let forbidden = self.forbidden.get(&id);
        let mut untried = Vec::new();
        for from in held {
            let kept: Vec<_> = self.servers(held).filter(|server| server.id != *from).collect();
            let destinations = self.fleet.iter().filter(|to| {
                to.intent == Intent::Serve
                    && !held.contains(&to.id)
                    && forbidden.is_none_or(|ids| !ids.contains(&to.id))
                    && kept.iter().all(|server| server.rack_id != to.rack_id)
            });
            for to in destinations {
                let servers = || kept.iter().copied().chain([to]);
                untried.push((count_zones(servers()), servers().map(|server| server.id).collect()));
            }
        }
        untried.sort_by_key(|(zones, _)| *zones);
        Search { rows, untried: untried.into_iter().map(|(_, held)| held).collect() }
    }

    /// Returns the steps from the repository's present replicas to those on `to`.
    fn shifts(&self, repository: RepositoryId, to: &Holders) -> Vec<Shift> {
        let present = &self.holders[&repository];
        let ends = present.difference(to).zip(to.difference(present));
        ends.map(|(from, to)| Shift { repository, from: Some(*from), to: Some(*to) }).collect()
    }

    fn servers(&self, held: &Holders) -> impl Iterator<Item = &Fileserver> {
        self.fleet.iter().filter(|server| held.contains(&server.id))
    }

    fn zones(&self, held: &Holders) -> usize {
        count_zones(self.servers(held))
    }
}

fn count_zones<'a>(servers: impl Iterator<Item = &'a Fileserver>) -> usize {
    servers.map(|server| &server.zone).collect::<BTreeSet<_>>().len()
}
