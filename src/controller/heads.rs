//! Which of the ready findings a dispatch round looks at.
//!
//! The head of each lane, repair by repair: what waits for one at its limit, thousands
//! perhaps, hides nothing that could start. In the lanes that all fileservers share, a whole
//! fleet's new copies wait for one repair. There the heads are longer, and each round also
//! looks at some that stand behind: what waits for one slow source keeps the head until a
//! place is free there, and the others must not wait for that.

use crate::database::{self, Database, findings};
use crate::finding::TIRED_AFTER;
use crate::model::finding::{Finding, Lane};
use crate::model::id::{FindingId, RepositoryId};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// Of one repair in a fileserver's lane at most and at least this many; one in eight is the oldest, so that nothing starves.
const HEAD: RangeInclusive<usize> = 8..=256;
/// Of one repair in a lane that all share: two thirds are its head, and the others stand behind.
const SHARED: RangeInclusive<usize> = 18..=256;
/// Of the other findings about subjects that were tried in vain.
const RIVALS: i64 = 1_000;

/// One repair in one lane.
type Place = (Lane, String);

/// How far rounds have looked behind the heads of the lanes that all share.
#[derive(Debug, Default)]
pub(super) struct Heads {
    /// The last finding that was looked at there; a place that is missing begins anew.
    past: BTreeMap<Place, FindingId>,
}

impl Heads {
    /// The findings of one round, about `room` of them. `full`: as many attempts are live as may be, so that only last
    /// copies are looked at. `aside`: repairs that are not looked at.
    pub(super) async fn look(
        &mut self,
        db: &Database,
        room: usize,
        full: bool,
        aside: &[&str],
        chance: u64,
    ) -> database::Result<Vec<Finding>> {
        let mut lanes = findings::ready_lanes(db).await?;
        lanes.retain(|(_, repair)| !aside.contains(&repair.as_str()));
        if full {
            lanes.retain(|(lane, _)| *lane == Lane::Last);
        }
        let (shared, own) = parts(lanes, room, chance);
        let behind = shared.each / 3;
        let (heads, others, behind) = tokio::try_join!(
            head(db, &shared.places, shared.each - behind),
            head(db, &own.places, own.each),
            self.behind(db, &shared.places, behind),
        )?;
        let all = heads.into_iter().chain(others).chain(behind);
        let each_once: BTreeMap<FindingId, Finding> = all.map(|one| (one.id, one)).collect();
        with_rivals(db, each_once).await
    }

    /// The next ones of each place, and after the last one the first again.
    async fn behind(
        &mut self,
        db: &Database,
        places: &[Place],
        many: usize,
    ) -> database::Result<Vec<Finding>> {
        if places.is_empty() {
            return Ok(Vec::new());
        }
        let from: Vec<(Place, FindingId)> =
            places.iter().map(|place| (place.clone(), self.past.remove(place).unwrap_or_default())).collect();
        let found = findings::past(db, &from, i64::try_from(many).unwrap_or(i64::MAX)).await?;
        self.past.extend(reached(&found, many));
        Ok(found)
    }
}

/// The last finding of each place that gave as many as were asked for: there may be more.
fn reached(found: &[Finding], many: usize) -> BTreeMap<Place, FindingId> {
    let mut ids: BTreeMap<Place, Vec<FindingId>> = BTreeMap::new();
    for one in found {
        ids.entry((one.lane, one.repair.clone().unwrap_or_default())).or_default().push(one.id);
    }
    ids.retain(|_, ids| ids.len() >= many);
    ids.into_iter().filter_map(|(place, ids)| Some((place, ids.into_iter().max()?))).collect()
}

async fn head(db: &Database, places: &[Place], each: usize) -> database::Result<Vec<Finding>> {
    if places.is_empty() {
        return Ok(Vec::new());
    }
    let (by_priority, oldest) = head_sizes(each);
    findings::heads(db, places, by_priority, oldest).await
}

/// Of so many findings of a head, those by priority, and the oldest.
fn head_sizes(each: usize) -> (i64, i64) {
    let oldest = each / 8;
    (i64::try_from(each - oldest).unwrap_or(8), i64::try_from(oldest).unwrap_or(1))
}

/// The places of some lanes that one round looks at, and at how many findings of each.
struct Part {
    places: Vec<Place>,
    each: usize,
}

impl Part {
    fn of(places: Vec<Place>, room: usize, bounds: &RangeInclusive<usize>, chance: u64) -> Self {
        let places = in_turn(places, room / *bounds.start(), chance);
        let each = (room / places.len().max(1)).clamp(*bounds.start(), *bounds.end());
        Self { places, each }
    }

    fn looked_at(&self) -> usize {
        self.places.len() * self.each
    }
}

/// The lanes that all share, and those of single fileservers. While both have something, the former get two thirds at most,
/// and the latter what is left.
fn parts(lanes: Vec<Place>, room: usize, chance: u64) -> (Part, Part) {
    let (own, shared): (Vec<Place>, Vec<Place>) =
        lanes.into_iter().partition(|(lane, _)| matches!(lane, Lane::Fileserver(_)));
    let for_shared = if own.is_empty() { room } else { room * 2 / 3 };
    let shared = Part::of(shared, for_shared, &SHARED, chance);
    let own = Part::of(own, room.saturating_sub(shared.looked_at()), &HEAD, chance);
    (shared, own)
}

/// At most so many places: those of last copies first, then one lane of each repair, then a second one of each. So a
/// repair that waits in very many lanes leaves room for one that waits in few; where it begins changes from round to round.
fn in_turn(mut lanes: Vec<Place>, most: usize, chance: u64) -> Vec<Place> {
    let by = chance.checked_rem(lanes.len() as u64).and_then(|by| usize::try_from(by).ok());
    lanes.rotate_left(by.unwrap_or(0));
    let (mut turns, mut ordered) = (BTreeMap::<String, usize>::new(), Vec::with_capacity(lanes.len()));
    for (lane, repair) in lanes {
        let turn = turns.entry(repair.clone()).or_default();
        *turn += 1;
        ordered.push((if lane == Lane::Last { 0 } else { *turn }, lane, repair));
    }
    ordered.sort_by_key(|(turn, ..)| *turn);
    ordered.into_iter().take(most).map(|(_, lane, repair)| (lane, repair)).collect()
}

/// And the other findings about subjects that were tried in vain: they go first, wherever in their lane they stand.
async fn with_rivals(
    db: &Database,
    mut ready: BTreeMap<FindingId, Finding>,
) -> database::Result<Vec<Finding>> {
    let tired = ready.values().filter(|one| one.ineffective >= TIRED_AFTER);
    let tired: BTreeSet<RepositoryId> = tired.filter_map(|one| one.subject.repository()).collect();
    if !tired.is_empty() {
        let tired: Vec<RepositoryId> = tired.into_iter().collect();
        let others = findings::ready_about(db, &tired, RIVALS).await?;
        ready.extend(others.into_iter().map(|one| (one.id, one)));
    }
    Ok(ready.into_values().collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controller::room::MOST;
    use crate::database::on_writer;
    use crate::database::scratch::Scratch;
    use crate::database::tests::postgres;
    use crate::model::finding::Subject;
    use crate::model::id::FileserverId;

    fn at(fileserver: i64, repair: &str) -> Place {
        (Lane::Fileserver(FileserverId(fileserver)), repair.to_owned())
    }

    #[test]
    fn a_round_is_bounded_however_many_lanes_there_are() {
        for (all_share, single) in [(0, 0), (1, 0), (0, 1), (3, 900), (5, 30), (70, 5_000)] {
            let lanes = (0..all_share).map(|repair| (Lane::Common, format!("r{repair}")));
            let (shared, own) =
                parts(lanes.chain((1..=single).map(|id| at(id, "verify"))).collect(), MOST, 7);
            assert!(shared.looked_at() + own.looked_at() <= MOST, "{all_share} and {single}");
            assert_eq!((shared.places.is_empty(), own.places.is_empty()), (all_share == 0, single == 0));
            for each in [shared.each - shared.each / 3, own.each] {
                let (by_priority, oldest) = head_sizes(each);
                assert!(oldest >= 1 && by_priority >= 7 * oldest, "one slot in eight goes to the oldest");
            }
        }
    }

    #[test]
    fn the_new_copies_of_a_fleet_are_not_crowded_out_by_work_on_each_fileserver() {
        let upkeep = ["verify", "scrub", "repack"];
        let everywhere = (1..=300).flat_map(|id| upkeep.map(|repair| at(id, repair)));
        let copies = (Lane::Common, "re-replicate".to_owned());
        let (shared, own) = parts(everywhere.chain([copies.clone()]).collect(), MOST, 7);
        assert_eq!((shared.places, shared.each), (vec![copies], *SHARED.end()));
        assert!(own.places.len() > 40, "{}", own.places.len());
    }

    #[test]
    fn a_repair_that_waits_in_every_lane_leaves_room_for_one_that_waits_in_one() {
        let everywhere = (1..=300).map(|id| at(id, "verify"));
        let few =
            [(Lane::Common, "settle".to_owned()), (Lane::Last, "re-replicate".to_owned()), at(7, "scrub")];
        let lanes: Vec<_> = few.iter().cloned().chain(everywhere).collect();
        let mut seen = BTreeSet::new();
        for chance in 0..301 {
            let (shared, own) = parts(lanes.clone(), MOST, chance);
            assert_eq!(shared.places, [few[1].clone(), few[0].clone()], "last copies come first");
            assert!(own.places.contains(&few[2]));
            seen.extend(own.places);
        }
        assert_eq!(seen.len(), 301, "each has its turn");
        assert!(in_turn(Vec::new(), 9, 5).is_empty());
    }

    /// One is neither among the urgent nor among the oldest, and these stay where they are.
    const CROWD: &str = "INSERT INTO findings (goal, subject, repository_id, repair, lane, priority, hints, evidence, \
               opened_at, opened_evaluation, state, next_at) \
        WITH RECURSIVE n (id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM n WHERE id < 1500) \
        SELECT 'g', 'repository:' || id, id, 're-replicate', -1, CASE id WHEN 900 THEN 1 ELSE 500 END, '{}', '{}', \
               1, 1, 'ready', 1 FROM n";

    async fn is_found(scratch: Scratch) {
        let (db, mut heads) = (scratch.database(), Heads::default());
        on_writer!(db, p => sqlx::query(CROWD).execute(p).await.map(drop)).unwrap();
        let hidden = Subject::Repository(RepositoryId(900));
        let mut found = 0;
        for _ in 0..40 {
            let ready = heads.look(db, MOST, true, &[], 1).await.unwrap();
            let ids: BTreeSet<FindingId> = ready.iter().map(|one| one.id).collect();
            assert_eq!(ids.len(), ready.len(), "each once");
            found += i32::from(ready.iter().any(|one| one.subject == hidden));
        }
        assert!(found >= 2, "after the last one it begins anew: found {found} times");
        scratch.close().await;
    }

    #[tokio::test]
    async fn what_stands_behind_a_head_that_waits_is_looked_at_on_sqlite() {
        is_found(Scratch::sqlite().await.unwrap()).await;
    }

    #[tokio::test]
    async fn what_stands_behind_a_head_that_waits_is_looked_at_on_postgres() {
        let Some(scratch) = postgres().await else { return };
        is_found(scratch).await;
    }
}
