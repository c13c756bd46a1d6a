//! When goals will be met again, and which limit binds.

use super::shapes::ForecastRow;
use super::state::Api;
use crate::database;
use crate::database::report::backlog::{self, BacklogFilter, BacklogRow};
use crate::database::report::course;
use crate::model::Millis;
use crate::model::finding::Deferral;
use crate::model::forecast::{Forecast, Look, forecast};
use crate::model::goal::Mode;

/// So many findings at most are looked at one by one: among more, some go.
const FEW: i64 = 100;

/// One row for each goal whose findings go, or would if a limit did not bind.
///
/// # Errors
/// When the engine fails.
pub async fn rows(api: &Api, now: Millis) -> database::Result<Vec<ForecastRow>> {
    let goals = course::looks(&api.db).await?;
    if goals.is_empty() {
        return Ok(Vec::new());
    }
    let entries = (api.hooks.goals)();
    let is_repaired = |name: &str| {
        let goal = entries.iter().find(|entry| entry.name == name).and_then(|entry| entry.running.as_deref());
        goal.is_none_or(|goal| goal.repair.is_some() && goal.mode == Mode::Repair)
    };
    let brakes = database::brakes::all(&api.db).await?;
    // What waits for a person does not go at the rate at which it went.
    let is_braked = |name: &str| brakes.iter().any(|brake| brake.holds && brake.goal() == Some(name));
    let mut rows = Vec::new();
    for (goal, looks) in goals.into_iter().filter(|(goal, _)| is_repaired(goal)) {
        let binds = course::mostly_waits(&api.db, &goal).await?.and_then(|why| limit(&why));
        let mut told = forecast(&looks, now, every(&looks)).filter(|_| !is_braked(&goal));
        if told.is_some() && looks.last().is_some_and(|last| last.left <= FEW) {
            let filter = BacklogFilter { goal: Some(goal.clone()), ..BacklogFilter::default() };
            let open = backlog::list(&api.db, &filter, None, FEW).await?;
            told = told.filter(|_| !is_in_vain(&open));
        }
        rows.push(row(goal, told, binds));
    }
    Ok(rows)
}

/// Whether all that is left was repaired already and is still there: what went before says nothing of when it goes.
fn is_in_vain(open: &[BacklogRow]) -> bool {
    !open.is_empty() && open.iter().all(|finding| finding.ineffective > 0)
}

/// The time between its last two evaluations.
fn every(looks: &[Look]) -> Millis {
    if let [.., before, last] = looks { last.at - before.at } else { 0 }
}

fn row(goal: String, told: Option<Forecast>, binds: Option<String>) -> ForecastRow {
    ForecastRow {
        goal,
        per_hour: told.map_or(0, |told| told.per_hour),
        seconds: told.map(|told| told.likely / 1_000),
        least_seconds: told.map(|told| told.least / 1_000),
        most_seconds: told.and_then(|told| told.most).map(|most| most / 1_000),
        binds,
    }
}

/// The limit that most of these deferrals name; none: none names one.
pub(super) fn binding<'a>(deferrals: impl Iterator<Item = &'a Deferral>) -> Option<String> {
    let mut named: Vec<_> = deferrals.filter_map(limit).collect();
    named.sort_unstable();
    named.chunk_by(String::eq).max_by_key(|same| same.len())?.first().cloned()
}

/// The limit that a deferral names, as `trued limits` does, and where it binds.
fn limit(why: &Deferral) -> Option<String> {
    Some(match why {
        Deferral::FileserverAtLimit { fileserver, .. } => format!("per_fileserver on {fileserver}"),
        Deferral::RackAtLimit { rack, .. } => format!("per_rack on {rack}"),
        Deferral::FleetAtLimit { .. } => "fleet.in_flight".to_owned(),
        Deferral::RepairAtLimit { repair, per_minute: false, .. } => format!("{repair}.in_flight"),
        Deferral::RepairAtLimit { repair, per_minute: true, .. } => format!("{repair}.starts_per_minute"),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::finding::FindingState;

    #[test]
    fn nothing_is_foretold_of_findings_that_were_all_repaired_without_effect() {
        let finding = |ineffective| BacklogRow {
            id: 1,
            goal: "small".into(),
            subject: "repository:1".into(),
            repository: None,
            fileserver: None,
            repair: Some("trim".into()),
            state: FindingState::Waiting,
            priority: 100,
            reason: None,
            waits: None,
            opened_at: 0,
            tries: 0,
            ineffective,
            next_at: 0,
            progress: None,
        };
        assert!(is_in_vain(&[finding(1), finding(2)]));
        assert!(!is_in_vain(&[finding(1), finding(0)]));
        assert!(!is_in_vain(&[]));
    }

    #[test]
    fn a_limit_that_binds_is_named_with_where_it_does() {
        let at = |per_minute| Deferral::RepairAtLimit { repair: "resync".into(), limit: 4, per_minute };
        let here = Deferral::FileserverAtLimit { fileserver: "fs-07".into(), limit: 2 };
        assert_eq!(limit(&here).as_deref(), Some("per_fileserver on fs-07"));
        assert_eq!(limit(&at(false)).as_deref(), Some("resync.in_flight"));
        assert_eq!(limit(&at(true)).as_deref(), Some("resync.starts_per_minute"));
        assert_eq!(limit(&Deferral::NoSource), None);
        let all = [here.clone(), at(true), Deferral::NoSource, here];
        assert_eq!(binding(all.iter()).as_deref(), Some("per_fileserver on fs-07"));
    }
}
