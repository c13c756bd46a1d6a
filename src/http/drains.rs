//! Emptying fileservers: proven first, watched with what is in the way; and those that are lost or came back empty.

use super::fileservers::{find, noting, record};
use super::forecasts;
use super::problem::{Answer, LONGEST_REASON, Problem};
use super::shapes::{Blocker, Changed, Confirmed, DrainList, DrainRow, Evacuate};
use super::state::Api;
use crate::database::audit::Change;
use crate::database::drains::{self, Drain, Sums};
use crate::database::{Database, fileservers, flows};
use crate::model::Millis;
use crate::model::amount::{counted, cut};
use crate::model::finding::Deferral;
use crate::model::fleet::{Fileserver, Health, Intent};
use crate::model::forecast::{Forecast, Look, forecast};
use crate::model::id::FileserverId;
use crate::model::operator::Operator;
use crate::repair::feasibility::{self, Feasible, Infeasible, Need};
use crate::repair::units::show_size;
use crate::repair::view::FleetView;
use axum::Json;
use axum::extract::{Path, Query, State};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use utoipa::ToSchema;

pub mod course;

/// Findings in the way that are looked at, and those that are named.
const LOOKED_AT: i64 = 500;
const NAMED: usize = 50;

/// `POST /api/v1/drains`
///
/// # Errors
/// When there is no such fileserver, it cannot be done (`unsafe`, with the sums), or the engine fails.
pub async fn begin(State(api): State<Api>, who: Operator, Json(ask): Json<Evacuate>) -> Answer<Changed> {
    Ok(Json(evacuate(&api, &who, &ask).await?))
}

/// Makes fileservers leave, all or none.
///
/// # Errors
/// As [`begin`].
pub async fn evacuate(api: &Api, who: &Operator, ask: &Evacuate) -> Result<Changed, Problem> {
    let mut asked = Vec::new();
    for name in &ask.fileservers {
        let one = find(api, name).await?;
        if one.intent == Intent::Retire {
            return Err(Problem::refused(format!("fileserver {} is retired", one.name)));
        }
        // One that is being emptied was proven when that was asked for.
        if one.intent != Intent::Evacuate {
            asked.push(one);
        }
    }
    if asked.is_empty() {
        let message = format!("{} is being emptied already", ask.fileservers.join(", "));
        return Ok(Changed { message, changed: false });
    }
    let names: Vec<&str> = asked.iter().map(|one| one.name.as_str()).collect();
    let ids: Vec<FileserverId> = asked.iter().map(|one| one.id).collect();
    let names = names.join(", ");
    let view = view(api).await?;
    let (db, write) = (emptying(api, who, &asked, ask.reason.as_deref()), !ask.dry_run);
    let decided =
        drains::evacuate(&db, &ids, false, write, |leaving, sums| decide(&view, leaving, sums)).await?;
    let proven = decided.map_err(|why| {
        Problem::unsafe_now(format!("{names} cannot be emptied: {why}"))
            .hint("add fileservers or disks, or let others serve again; nothing was changed")
    })?;
    // Not how much could be: each rack is reckoned to take one copy at most, and that reads as if disks were full.
    let sums = format!("{} to be placed, and there is room for it", show_size(proven.needed));
    if ask.dry_run {
        let mut message = format!("{names} would be emptied: {sums}");
        for one in &asked {
            for Blocker { subject, why } in in_the_way(api, one.id, &one.name, one.health).await? {
                let _ = write!(message, "\n{}  in the way: {subject}: {why}", one.name);
            }
        }
        return Ok(Changed { message, changed: false });
    }
    (api.hooks.evaluate)(&["replicas-suffice".to_owned()]);
    Ok(Changed { message: format!("{names} is being emptied: {sums}"), changed: true })
}

/// The database for a drain: with its beginning is kept who empties each of them, and why.
fn emptying(api: &Api, who: &Operator, asked: &[Fileserver], reason: Option<&str>) -> Database {
    let reason = reason.map(|reason| cut(reason, LONGEST_REASON));
    asked.iter().fold(api.db.clone(), |db, one| {
        let detail = serde_json::json!({ "was": one.intent, "is": Intent::Evacuate });
        let (what, subject) = ("fileserver.evacuate", one.name.as_str());
        db.noting(&Change { who: &who.name, what, subject, reason: reason.as_deref(), detail })
    })
}

fn decide(view: &FleetView, leaving: &[FileserverId], sums: &Sums) -> Result<Feasible, Infeasible> {
    let need = Need {
        repositories: sums.repositories,
        wanted: u32::try_from(sums.wanted).unwrap_or(u32::MAX),
        bytes: sums.bytes,
        once: sums.once,
        largest: sums.largest,
        held: sums.held.iter().copied().collect(),
    };
    let leaving: BTreeSet<FileserverId> = leaving.iter().copied().collect();
    feasibility::prove(view, &leaving, &need)
}

async fn view(api: &Api) -> Result<FleetView, Problem> {
    let all = fileservers::all(&api.db).await?;
    let mut view = FleetView {
        fileservers: all.into_iter().map(|one| (one.id, one)).collect(),
        fill_limit: api.fill_limit,
        ..FleetView::default()
    };
    for flow in flows::all(&api.db).await? {
        *view.arriving.slot(flow.fileserver_id) = flow.arriving + flow.landed;
        *view.leaving.slot(flow.fileserver_id) = flow.leaving;
    }
    Ok(view)
}

/// Which fileservers are asked about.
#[derive(Debug, serde::Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Asked {
    /// Names, with commas between; none: all that are being emptied.
    #[serde(default)]
    fileservers: String,
}

/// `GET /api/v1/drains`
///
/// # Errors
/// When there is no such fileserver, or the engine fails.
pub async fn list(State(api): State<Api>, Query(asked): Query<Asked>) -> Answer<DrainList> {
    let mut wanted = Vec::new();
    for name in asked.fileservers.split_terminator(',') {
        wanted.push(find(&api, name).await?.id);
    }
    let (mut rows, now) = (Vec::new(), api.db.now().await?);
    for drain in drains::all(&api.db).await? {
        if wanted.is_empty() || wanted.contains(&drain.id) {
            rows.push(row(&api, drain, now).await?);
        }
    }
    Ok(Json(DrainList { drains: rows }))
}

async fn row(api: &Api, drain: Drain, now: Millis) -> Result<DrainRow, Problem> {
    let (left, bytes) = api.sampler.held(&api.db, drain.id).await?;
    let (_, told) = progress(&drain, &api.sampler.courses.looks(&drain, now), now);
    let [seconds_left, least_seconds_left, most_seconds_left] = in_seconds(told.filter(|_| left > 0));
    let mut blockers = Vec::new();
    if drain.lost_at.is_none() {
        let online = drain.health == Health::Online.as_str();
        blockers.extend(silent(&drain.name, online));
        if left > 0 {
            blockers.extend(retained(api, drain.id, &drain.name).await?);
        }
    }
    let (repairs, binds) = if left > 0 { repairs(api, drain.id).await? } else { (Vec::new(), None) };
    blockers.extend(repairs);
    Ok(DrainRow {
        binds,
        done: drain.is_done(left),
        name: drain.name,
        since: drain.since,
        replicas: drain.replicas.max(left),
        left,
        seconds_left,
        least_seconds_left,
        most_seconds_left,
        bytes,
        processes: drain.processes,
        lost: drain.lost_at.is_some(),
        moved_at: drain.moved_at,
        blockers,
    })
}

/// What would be in the way if a fileserver were to be emptied now.
async fn in_the_way(
    api: &Api,
    id: FileserverId,
    name: &str,
    health: Health,
) -> Result<Vec<Blocker>, Problem> {
    let mut all: Vec<Blocker> = silent(name, health == Health::Online).into_iter().collect();
    all.extend(retained(api, id, name).await?);
    all.extend(repairs(api, id).await?.0);
    Ok(all)
}

fn silent(name: &str, online: bool) -> Option<Blocker> {
    let why = "does not answer: nothing of it can be taken away, and nobody knows what runs there";
    (!online).then(|| Blocker { subject: name.to_owned(), why: why.to_owned() })
}

/// Repairs that cannot start, or that fail; and the limit that most of the others wait for.
async fn repairs(api: &Api, id: FileserverId) -> Result<(Vec<Blocker>, Option<String>), Problem> {
    let found = api.sampler.blocking(&api.db, id, LOOKED_AT).await?;
    let binds = forecasts::binding(found.iter().filter_map(|one| one.deferral.as_ref()));
    Ok((found.into_iter().filter_map(blocker).take(NAMED).collect(), binds))
}

/// What waits for no repair: copies that may be asked back. A lost fileserver's are forgotten without that.
async fn retained(api: &Api, id: FileserverId, name: &str) -> Result<Option<Blocker>, Problem> {
    let copies = drains::removed(&api.db, id).await?;
    let why = || {
        let copies = counted(copies, "copy");
        format!("{copies} of removed repositories, kept until the retention of removals-finish is over")
    };
    Ok((copies > 0).then(|| Blocker { subject: name.to_owned(), why: why() }))
}

/// What a person may do something about; limits and turns pass by themselves, and what fails again and again does not.
fn blocker(found: drains::Blocking) -> Option<Blocker> {
    let passing = |why: &Deferral| {
        matches!(
            why,
            Deferral::RepositoryBusy
                | Deferral::RepairAtLimit { .. }
                | Deferral::FileserverAtLimit { .. }
                | Deferral::RackAtLimit { .. }
                | Deferral::FleetAtLimit { .. }
                | Deferral::CoolingDown { .. }
                | Deferral::Ripening { .. }
        )
    };
    let fails = found.failure.map(|said| {
        let colon = if said.is_empty() { "" } else { ": " };
        format!("its attempts fail{colon}{said}")
    });
    let why = match found.deferral {
        Some(why) if passing(&why) && found.state != "stuck" => fails?,
        Some(why) => why.to_string(),
        None => fails.unwrap_or_else(|| format!("{} ({})", found.state, found.goal)),
    };
    Some(Blocker { subject: format!("repository {}", found.repository), why })
}

/// `POST /api/v1/fileservers/{name}/lost`
///
/// # Errors
/// When there is no such fileserver, it answers, or the engine fails.
pub async fn lost(
    State(api): State<Api>,
    who: Operator,
    Path(name): Path<String>,
    Json(ask): Json<Confirmed>,
) -> Answer<Changed> {
    let one = find(&api, &name).await?;
    if one.health == Health::Online {
        return Err(Problem::unsafe_now(format!("fileserver {} answers: it is not lost", one.name))
            .hint("`trued fileserver evacuate` empties one that answers"));
    }
    if ask.dry_run {
        let (held, _) = drains::held(&api.db, one.id).await?;
        let message = format!(
            "{} would never be asked again; its {held} replicas would be forgotten as others suffice",
            one.name
        );
        return Ok(Json(Changed { message, changed: false }));
    }
    let detail = serde_json::json!({ "was": one.intent });
    let db = noting(&api, &who, "fileserver.lost", &one.name, ask.reason.as_deref(), detail);
    // Nothing is proven: it is gone, whether others have room or not.
    let done: Result<(), Infeasible> = drains::evacuate(&db, &[one.id], true, true, |_, _| Ok(())).await?;
    done.map_err(|why| Problem::failed(why.to_string()))?;
    (api.hooks.evaluate)(&["replicas-suffice".to_owned()]);
    let message = format!("fileserver {} is lost: its replicas are forgotten as others suffice", one.name);
    Ok(Json(Changed { message, changed: true }))
}

/// `POST /api/v1/fileservers/{name}/accept-empty`
///
/// # Errors
/// When there is no such fileserver, its root is not another one, or the engine fails.
pub async fn accept_empty(
    State(api): State<Api>,
    who: Operator,
    Path(name): Path<String>,
    Json(ask): Json<Confirmed>,
) -> Answer<Changed> {
    let one = find(&api, &name).await?;
    if one.empty_since.is_none() {
        return Err(Problem::refused(format!(
            "fileserver {}: its root is the one that held its replicas",
            one.name
        )));
    }
    let (held, bytes) = drains::held(&api.db, one.id).await?;
    if ask.dry_run {
        let message = format!("{held} replicas of {} would be made anew ({})", one.name, show_size(bytes));
        return Ok(Json(Changed { message, changed: false }));
    }
    // Before it: it is many transactions, and whoever breaks off amid them has changed something.
    let detail = serde_json::json!({ "replicas": held });
    record(&api, &who, "fileserver.accept-empty", &one.name, ask.reason.as_deref(), detail).await?;
    let marked = drains::accept_empty(&api.db, one.id).await?;
    (api.hooks.evaluate)(&["replicas-match".to_owned()]);
    let message =
        format!("fileserver {}: its new root is accepted, {marked} replicas are made anew", one.name);
    Ok(Json(Changed { message, changed: true }))
}

/// Retires one that holds nothing.
///
/// # Errors
/// When it holds a replica (`unsafe`), or the engine fails.
pub async fn may_retire(api: &Api, one: &Fileserver) -> Result<(), Problem> {
    let (held, _) = drains::held(&api.db, one.id).await?;
    if held == 0 {
        return Ok(());
    }
    Err(Problem::unsafe_now(format!("fileserver {} still holds {held} replicas", one.name))
        .hint(format!("trued fileserver evacuate {} --watch, then retire it", one.name)))
}

/// How far a drain is, in percent, and when it will be over, from how it went; none: nothing went yet, or all did.
#[must_use]
pub fn progress(drain: &Drain, looks: &[Look], now: Millis) -> (i64, Option<Forecast>) {
    let total = drain.replicas.max(drain.left).max(1);
    ((total - drain.left) * 100 / total, forecast(looks, now, 0))
}

/// What is foretold, in seconds: most likely, at the least, at the most.
#[must_use]
pub fn in_seconds(told: Option<Forecast>) -> [Option<i64>; 3] {
    let all = [told.map(|told| told.likely), told.map(|told| told.least), told.and_then(|told| told.most)];
    all.map(|time| time.map(|time| time / 1_000))
}

#[cfg(test)]
mod tests {
    use super::course::Courses;
    use super::*;

    pub(super) fn drain() -> Drain {
        Drain {
            id: FileserverId(1),
            name: "fs-1".into(),
            health: "online".into(),
            since: 1_000,
            replicas: 200,
            left: 0,
            moved_at: 5_000,
            lost_at: None,
            processes: 0,
            seen_at: Some(6_000),
            working: false,
        }
    }

    // Case 8: a drain is not complete while something runs there.
    #[test]
    fn a_drain_is_done_only_when_a_later_status_says_that_nothing_runs() {
        assert!(drain().is_done(0));
        assert!(!Drain { processes: 1, ..drain() }.is_done(0));
        assert!(
            !Drain { seen_at: Some(4_000), ..drain() }.is_done(0),
            "that was before the last replica went"
        );
        assert!(!Drain { health: "offline".into(), ..drain() }.is_done(0), "nobody knows what runs there");
        assert!(!drain().is_done(1) && !Drain { left: 1, ..drain() }.is_done(0));
        let lost = Drain { health: "offline".into(), lost_at: Some(1), ..drain() };
        assert!(lost.is_done(0));
    }

    #[test]
    fn progress_is_in_percent_with_the_time_that_is_left_at_the_rate_so_far() {
        let progress = |drain: &Drain| progress(drain, &Courses::default().looks(drain, 61_000), 61_000);
        let (percent, told) = progress(&Drain { left: 100, ..drain() });
        let told = told.unwrap();
        assert_eq!((percent, told.likely), (50, 60_000));
        assert!(told.least < 45_000 && told.most.is_some_and(|most| most > 90_000), "one look says little");
        assert_eq!(progress(&Drain { left: 200, ..drain() }), (0, None));
        assert_eq!(progress(&drain()), (100, None));
        let [likely, least, most] = in_seconds(Some(told));
        assert!(likely == Some(60) && least < likely && most > likely, "{least:?} to {most:?}");
    }

    #[test]
    fn what_passes_by_itself_is_no_blocker() {
        let found = |state: &str, deferral| drains::Blocking {
            repository: "big".into(),
            goal: "replicas-suffice".into(),
            state: state.into(),
            deferral,
            failure: None,
        };
        assert!(blocker(found("ready", Some(Deferral::RepositoryBusy))).is_none());
        let full = Deferral::NotEnoughSpace { needed: 5, placeable: 1 };
        let named = blocker(found("waiting", Some(full))).unwrap();
        assert_eq!(
            (named.subject.as_str(), named.why.as_str()),
            ("repository big", "needs 5 B, 1 B can be placed")
        );
        assert_eq!(blocker(found("held", None)).unwrap().why, "held (replicas-suffice)");
    }

    #[test]
    fn what_fails_is_a_blocker_with_its_last_error_though_it_will_be_tried_again() {
        let found = |failure: &str, deferral| drains::Blocking {
            repository: "big".into(),
            goal: "replicas-suffice".into(),
            state: "waiting".into(),
            deferral,
            failure: Some(failure.into()),
        };
        let waits = Some(Deferral::CoolingDown { until: Some(9) });
        let why = |found| blocker(found).unwrap().why;
        assert_eq!(why(found("the disk is read-only", waits)), "its attempts fail: the disk is read-only");
        assert_eq!(why(found("", None)), "its attempts fail");
        let full = Some(Deferral::NotEnoughSpace { needed: 5, placeable: 1 });
        assert_eq!(why(found("no room", full)), "needs 5 B, 1 B can be placed", "what it waits for now");
    }
}
