//! Floods, blindness, hanging goals, goals that undo each other: what starts, and what is held.

use super::{MISSING_COPIES, NONE, Stage, quick, stage, state};
use crate::controller::Settings;
use crate::database::scratch::Scratch;
use crate::database::{attempts, brakes, fileservers, goals, leases, limits, report};
use crate::model::brake::{BLIND, Brake};
use crate::model::fleet::Health;
use crate::model::goal::GoalState;
use std::time::Duration;

const ALL: &str = "\
-- goal: everything-is-wrong
-- summary: Somebody meant something else.
-- subject: repository
-- repair: re-replicate
-- schedule: * * * * * *

SELECT p.id AS repository_id FROM repositories p WHERE true
";

/// Counts copies on fileservers that count, as the shipped goal does.
const COUNTING: &str = "\
-- goal: copies-count
-- summary: Every repository has copies that count.
-- subject: repository
-- repair: re-replicate
-- schedule: * * * * * *
-- brake: none

SELECT p.id AS repository_id FROM repositories p
 WHERE (SELECT count(*) FROM countable_replicas r WHERE r.repository_id = p.id) < p.wanted
";

/// Far more than a round looks at.
const FLOOD: &str = "\
-- goal: copies-abound
-- summary: Very many repositories have too few copies.
-- subject: repository
-- repair: re-replicate
-- schedule: * * * * * *
-- brake: none

WITH RECURSIVE n (i) AS (SELECT CAST(1 AS BIGINT) UNION ALL SELECT i + 1 FROM n WHERE i < 1000)
SELECT i AS repository_id, 600 AS priority FROM n WHERE i > 2
";

const CALM: &str = "\
-- goal: pushes-end
-- summary: No push is left open.
-- subject: repository
-- repair: settle
-- schedule: * * * * * *
-- brake: none

SELECT p.id AS repository_id, 10 AS priority FROM repositories p WHERE p.name = 'c/d'
";

const EXCESS: &str = "\
-- goal: copies-excess
-- summary: No repository has a copy on the fourth fileserver.
-- subject: replica
-- repair: trim
-- schedule: * * * * * *
-- brake: none

SELECT r.repository_id, r.fileserver_id FROM replicas r WHERE r.fileserver_id = 4
";

const UPKEEP: &str = "\
-- goal: copies-verified
-- summary: The copies of one repository were looked at.
-- subject: replica
-- repair: verify
-- schedule: * * * * * *
-- brake: none

SELECT r.repository_id, r.fileserver_id FROM replicas r WHERE r.repository_id = 1
";

/// What was done to the first repository just now: a copy was made, taken away, and made again.
const MOVES: &str = "\
INSERT INTO attempt_history (id, finding_id, goal, subject, repository_id, repair, step, number, outcome, plan, bytes,
       epoch, queued_at, finished_at, message)
SELECT 900 + n, 1, CASE n WHEN 2 THEN 'copies-excess' ELSE 'copies-suffice' END, 'repository:1', 1, 'x',
       CASE n WHEN 2 THEN 'remove' ELSE 'replicate' END, 1, 'succeeded', '{}', 0, 0, c.now, c.now - 10 + n, 'done'
  FROM clock c, (SELECT 1 AS n UNION SELECT 2 UNION SELECT 3) AS moves";

/// Before it hangs it returns another subject than it did.
const HANGING: &str = "\
-- goal: never-ends
-- summary: It never ends once there is a repository.
-- subject: key
-- schedule: * * * * * *
-- timeout: 2s

WITH RECURSIVE n (i) AS (SELECT 1 FROM repositories UNION ALL SELECT i + 1 - 1 FROM n)
SELECT 'new' AS key FROM repositories
UNION ALL
SELECT CASE WHEN (SELECT count(*) FROM n) < 0 THEN 'y' ELSE 'x' END AS key
";

async fn brake(stage: &Stage, name: &str) -> Option<Brake> {
    brakes::all(stage.db()).await.unwrap().into_iter().find(|brake| brake.name == name)
}

async fn attempted(stage: &Stage) -> i64 {
    stage.number("SELECT (SELECT count(*) FROM attempts) + (SELECT count(*) FROM attempt_history)").await
}

async fn health(stage: &Stage, number: usize) -> Health {
    fileservers::all(stage.db()).await.unwrap()[number].health
}

on_each_engine! {
async fn a_new_goal_that_returns_everything_is_braked_until_a_person_approves(scratch) {
    let mut stage = stage(scratch, 4).await;
    for number in 0..110 {
        stage.repository(&format!("r/{number}"), 3, 2).await;
    }
    stage.goal("everything-is-wrong", ALL);
    let stop = stage.run(quick()).await;
    let held = "SELECT count(*) FROM findings WHERE state = 'held' AND held_by = 'goal:everything-is-wrong'";
    stage.until("held", async |stage| stage.number(held).await == 110).await;
    let rounds = stage.rounds();
    stage.until("many more rounds", async |stage| stage.rounds() > rounds + 20).await;
    assert_eq!(attempted(&stage).await, 0, "nothing starts");
    let one = brake(&stage, "goal:everything-is-wrong").await.unwrap();
    assert!(one.holds && one.reason.starts_with("110 unexplained findings of 110"), "{}", one.reason);
    brakes::approve(stage.db(), std::slice::from_ref(&one.name), "local", "it is so").await.unwrap();
    stage.until("attempts", async |stage| attempted(stage).await > 0).await;
    stage.until("none held", async |stage| stage.number(held).await == 0).await;
    assert_eq!(stage.number("SELECT count(*) FROM audit WHERE what = 'brake.approve'").await, 1);
    stop.cancel();
}

async fn one_hanging_goal_of_twenty_is_unknown_and_touches_no_other(scratch) {
    let mut stage = stage(scratch, 1).await;
    for number in 1..20 {
        let name = format!("goal-{number}");
        stage.goal(&name, &NONE.replace("nothing-is-wrong", &name));
    }
    // It has a finding before it begins to hang.
    stage.goal("never-ends", HANGING);
    let stop = stage.run(quick()).await;
    let open = "SELECT count(*) FROM findings WHERE goal = 'never-ends' AND subject = 'key:x'";
    stage.until("a finding", async |stage| stage.number(open).await == 1).await;
    stage.repository("a/b", 1, 1).await;
    stage
        .until("unknown three times in a row", async |stage| {
            let states = goals::states(stage.db()).await.unwrap();
            let one = states.iter().find(|one| one.goal == "never-ends").unwrap();
            let why = one.error.as_deref().unwrap_or_default();
            one.failures >= 3 && one.state == GoalState::Unknown && why.contains("timed out")
        })
        .await;
    assert_eq!(stage.number(open).await, 1, "not closed");
    assert_eq!(stage.number("SELECT count(*) FROM findings").await, 1, "nothing opened");
    assert_eq!(stage.number("SELECT count(*) FROM finding_history").await, 0, "nor closed and opened again");
    // One that waited for it would not have a whole evaluation within a single one of its own.
    // Not all within the same one: how many fit into two seconds is the machine's matter.
    let during = "SELECT count(DISTINCT e.goal) FROM evaluations h, evaluations e \
                   WHERE h.goal = 'never-ends' AND h.error IS NOT NULL AND e.error IS NULL AND e.began_at > h.began_at \
                     AND e.began_at + e.took_ms < h.began_at + h.took_ms";
    stage.until("each other while it hangs", async |stage| stage.number(during).await == 19).await;
    let least = "SELECT min(n) FROM (SELECT count(*) AS n FROM evaluations WHERE error IS NULL \
                  AND goal <> 'never-ends' GROUP BY goal) AS each_goal";
    let before = stage.number(least).await;
    assert!(before >= 2, "only {before} evaluations of the slowest");
    stage.until("all go on", async |stage| stage.number(least).await >= before + 2).await;
    for number in 1..20 {
        assert_eq!(state(&stage, &format!("goal-{number}")).await, Some(GoalState::Met));
    }
    stop.cancel();
}

async fn one_goal_is_never_evaluated_twice_at_once_however_long_it_takes(scratch) {
    let mut stage = stage(scratch, 1).await;
    stage.repository("a/b", 1, 1).await;
    // It is due every second, and takes two.
    stage.goal("never-ends", HANGING);
    let stops = [stage.run(quick()).await, stage.run(quick()).await];
    let many = "SELECT count(*) FROM evaluations WHERE goal = 'never-ends'";
    stage.until("three evaluations", async |stage| stage.number(many).await >= 3).await;
    // How long one took is counted from just before it asked for the time.
    let at_once = "SELECT count(*) FROM evaluations a JOIN evaluations b ON b.goal = a.goal AND b.id > a.id \
                    WHERE b.began_at + 500 < a.began_at + a.took_ms AND a.began_at + 500 < b.began_at + b.took_ms";
    assert_eq!(stage.number(at_once).await, 0);
    stops.iter().for_each(tokio_util::sync::CancellationToken::cancel);
}

async fn a_repair_at_its_limit_hides_no_other_of_its_lane(scratch) {
    let mut stage = stage(scratch, 4).await;
    stage.repository("a/b", 3, 2).await;
    stage.repository("c/d", 3, 3).await;
    stage.goal("copies-suffice", MISSING_COPIES);
    limits::set(stage.db(), "re-replicate.in_flight", Some(1), "ann", "night").await.unwrap();
    let stop = stage.run(quick()).await;
    stage.until("an attempt", async |stage| attempts::live(stage.db()).await.unwrap().len() == 1).await;
    stage.goal("copies-abound", FLOOD);
    let waits = "SELECT count(*) FROM findings WHERE state = 'ready' AND deferral->>'why' = 'repair_at_limit'";
    stage.until("a flood at the limit", async |stage| stage.number(waits).await > 200).await;
    // It is younger than all of them, and less urgent.
    stage.goal("pushes-end", CALM);
    stage
        .until("the other repair", async |stage| {
            attempts::live(stage.db()).await.unwrap().iter().any(|attempt| attempt.repair == "settle")
        })
        .await;
    assert!(stage.number(waits).await > 200, "the flood waits on");
    stop.cancel();
}

async fn upkeep_alone_starts_nothing_while_another_controller_takes_in_a_flood(scratch) {
    let mut stage = stage(scratch, 4).await;
    stage.repository("a/b", 3, 3).await;
    stage.goal("copies-verified", UPKEEP);
    stage.goal("copies-suffice", MISSING_COPIES);
    let live = async |stage: &Stage, repair: &str| {
        // For as long as this machine needs.
        leases::acquire(stage.db(), "flood:another-goal", "another", 59_000).await.unwrap();
        attempts::live(stage.db()).await.unwrap().iter().any(|attempt| attempt.repair == repair)
    };
    assert!(!live(&stage, "verify").await);
    let stop = stage.run(quick()).await;
    let ready = "SELECT count(*) FROM findings WHERE repair = 'verify'";
    stage.until("upkeep waits", async |stage| !live(stage, "verify").await && stage.number(ready).await == 3).await;
    stage.repository("c/d", 3, 2).await;
    stage.until("a new copy", async |stage| live(stage, "re-replicate").await).await;
    let rounds = stage.rounds();
    stage.until("no upkeep", async |stage| !live(stage, "verify").await && stage.rounds() > rounds + 20).await;
    leases::release(stage.db(), "flood:another-goal", "another").await.unwrap();
    let verifying = "SELECT count(*) FROM attempts WHERE repair = 'verify'";
    stage.until("upkeep goes on", async |stage| stage.number(verifying).await > 0).await;
    stop.cancel();
}

async fn a_flood_has_a_lease_while_it_is_written_and_a_backlog_that_stays_has_none(scratch) {
    let mut stage = stage(scratch, 1).await;
    stage.write("CREATE TABLE given_back (name TEXT)").await;
    stage.write(stage.db().engine().text(
        "CREATE TRIGGER noted AFTER DELETE ON leases BEGIN INSERT INTO given_back VALUES (old.name); END",
        "CREATE RULE noted AS ON DELETE TO leases DO ALSO INSERT INTO given_back VALUES (old.name)",
    )).await;
    let once = FLOOD.replace("* * * * * *", "0 0 0 29 2 *").replace("brake: none", "brake: 1\n-- max-rows: 100\n-- timeout: 80s");
    stage.goal("copies-abound", &once.replace("i < 1000", "i < 50100"));
    let stop = stage.run(quick()).await;
    let floods = "SELECT count(*) FROM given_back WHERE name = 'flood:copies-abound'";
    let turns = "SELECT count(*) FROM given_back WHERE name = 'goal:copies-abound'";
    stage.until("evaluated", async |stage| stage.number(turns).await == 1).await;
    assert_eq!(stage.number(floods).await, 1);
    stage.nudge.evaluate(None);
    stage.until("evaluated again", async |stage| stage.number(turns).await == 2).await;
    assert_eq!(stage.number("SELECT count(*) FROM evaluations WHERE error IS NULL").await, 2);
    assert_eq!(stage.number(floods).await, 1);
    stop.cancel();
}

// Case 24: all seem down to a controller that is itself cut off.
async fn a_controller_that_hears_nobody_any_more_is_blind_and_starts_nothing(scratch) {
    let mut stage = stage(scratch, 4).await;
    stage.repository("a/b", 3, 3).await;
    stage.goal("copies-count", COUNTING);
    let stop = stage.run(quick()).await;
    stage.until("met", async |stage| state(stage, "copies-count").await == Some(GoalState::Met)).await;
    stage.until("no start brake", async |stage| brake(stage, "start").await.is_none_or(|one| !one.holds)).await;
    for number in 1..=4 {
        stage.kill(&format!("fs-{number}"));
    }
    stage.until("blind", async |stage| brake(stage, BLIND).await.is_some_and(|one| one.holds)).await;
    stage
        .until("its findings held", async |stage| {
            stage.number("SELECT count(*) FROM findings WHERE state = 'held'").await == 1
        })
        .await;
    let rounds = stage.rounds();
    stage.until("many more rounds", async |stage| stage.rounds() > rounds + 20).await;
    assert_eq!(attempted(&stage).await, 0);
    for number in 1..=4 {
        stage.revive(&format!("fs-{number}"));
    }
    stage.until("met again", async |stage| state(stage, "copies-count").await == Some(GoalState::Met)).await;
    assert_eq!(attempted(&stage).await, 0, "nothing was moved because of it");
    stop.cancel();
}

async fn nothing_starts_between_the_return_of_a_rack_and_the_evaluation_that_sees_it(scratch) {
    let mut stage = stage(scratch, 6).await;
    stage.write("UPDATE fileservers SET rack_id = (SELECT id FROM racks WHERE name = 'rack-1') WHERE name = 'fs-6'").await;
    stage.repository("a/b", 3, 3).await;
    stage.goal("copies-count", &COUNTING.replace("* * * * * *", "0 0 0 29 2 *"));
    let stop = stage.run(quick()).await;
    stage.until("met", async |stage| state(stage, "copies-count").await == Some(GoalState::Met)).await;
    let counting = async |stage: &Stage| stage.number("SELECT count(*) FROM fileservers WHERE counts").await;
    let holds = async |stage: &Stage| brake(stage, "rack:rack-1").await.is_some_and(|one| one.holds);
    stage.kill("fs-1");
    stage.kill("fs-6");
    stage.until("beyond their grace", async |stage| counting(stage).await == 4 && holds(stage).await).await;
    stage.nudge.evaluate(None);
    let held = "SELECT count(*) FROM findings WHERE held_by = 'rack:rack-1'";
    stage.until("held", async |stage| stage.number(held).await == 1).await;
    stage.revive("fs-1");
    stage.revive("fs-6");
    let lingers = async |stage: &Stage| brake(stage, "rack:rack-1").await.is_some_and(|one| one.lingers());
    stage.until("back", async |stage| counting(stage).await == 6 && lingers(stage).await).await;
    // As most of a large rack's findings are: no round has come to them.
    stage.write("UPDATE findings SET state = 'ready', held_by = NULL, deferral = NULL").await;
    stage.until("held again", async |stage| stage.number(held).await == 1).await;
    stage.write("UPDATE goal_states SET finished_at = finished_at - 60000").await;
    stage.write("UPDATE brakes SET clear_since = clear_since - 60000").await;
    let rounds = stage.rounds();
    stage.until("many more rounds", async |stage| stage.rounds() > rounds + 20).await;
    assert!(holds(&stage).await, "a minute later");
    stage.nudge.evaluate(None);
    stage.until("it lets go", async |stage| !holds(stage).await).await;
    assert_eq!(attempted(&stage).await, 0);
    stop.cancel();
}

// `trued up` with four agents, one a rack: one death is never held.
async fn the_death_of_one_of_four_is_repaired_without_a_brake(scratch) {
    let mut stage = stage(scratch, 4).await;
    for number in 0..5 {
        stage.repository(&format!("r/{number}"), 3, 3).await;
    }
    stage.goal("copies-count", &COUNTING.replace("-- brake: none\n", "-- brake: 1\n"));
    let stop = stage.run(quick()).await;
    stage.until("met", async |stage| state(stage, "copies-count").await == Some(GoalState::Met)).await;
    stage.kill("fs-2");
    stage.until("attempts", async |stage| attempted(stage).await > 0).await;
    assert_eq!(stage.number("SELECT count(*) FROM brakes WHERE holds AND name <> 'start'").await, 0);
    stop.cancel();
}

// Case 5: a blip makes no copy, and is over soon after it is over.
async fn a_fileserver_that_is_silent_for_a_blip_is_not_copied_away_from(scratch) {
    let mut stage = stage(scratch, 4).await;
    stage.repository("a/b", 3, 3).await;
    stage.goal("copies-count", COUNTING);
    let stop = stage.run(Settings { grace: Duration::from_mins(30), ..quick() }).await;
    stage.until("met", async |stage| state(stage, "copies-count").await == Some(GoalState::Met)).await;
    stage.kill("fs-2");
    stage.until("offline", async |stage| health(stage, 1).await == Health::Offline).await;
    let evaluated = "SELECT count(*) FROM evaluations";
    let before = stage.number(evaluated).await;
    stage.until("looked at meanwhile", async |stage| stage.number(evaluated).await >= before + 3).await;
    stage.revive("fs-2");
    stage.until("in service", async |stage| health(stage, 1).await == Health::Online).await;
    assert_eq!(attempted(&stage).await, 0);
    assert_eq!(stage.number("SELECT count(*) FROM fileservers WHERE counts").await, 4);
    stop.cancel();
}

// Case 18: copies were queued for a volume that was not mounted.
async fn a_fileserver_whose_disk_is_not_there_is_no_destination_and_it_is_said_why(scratch) {
    let mut stage = stage(scratch, 3).await;
    stage.repository("a/b", 3, 2).await;
    stage.trouble("fs-3", "nothing is mounted at its root");
    let stop = stage.run(Settings { grace: Duration::from_mins(30), ..quick() }).await;
    stage.until("offline", async |stage| health(stage, 2).await == Health::Offline).await;
    stage.goal("copies-suffice", MISSING_COPIES);
    let waits = "SELECT count(*) FROM findings WHERE deferral->>'why' = 'no_destination'";
    stage.until("no place for it", async |stage| stage.number(waits).await == 1).await;
    let id = stage.number("SELECT id FROM findings").await;
    let open = report::work::finding(stage.db(), id).await.unwrap().unwrap().open.unwrap();
    let why = open.waits.unwrap_or_default();
    assert!(why.starts_with("no fileserver may take the copy") && why.contains("1 not online"), "{why}");
    assert_eq!(attempted(&stage).await, 0);
    stop.cancel();
}

// A fileserver that is lost, returns and is lost again leaves the same traces as two goals that contradict.
async fn a_copy_that_is_lost_twice_in_a_day_is_made_twice(scratch) {
    let mut stage = stage(scratch, 4).await;
    stage.repository("a/b", 3, 2).await;
    stage.write(MOVES).await;
    stage.write("DELETE FROM attempt_history WHERE id = 903").await;
    stage.goal("copies-suffice", MISSING_COPIES);
    let stop = stage.run(quick()).await;
    stage.until("an attempt", async |stage| !attempts::live(stage.db()).await.unwrap().is_empty()).await;
    stop.cancel();
}

async fn goals_that_undo_each_other_come_to_rest_with_a_copy_too_many(scratch) {
    let mut stage = stage(scratch, 4).await;
    stage.repository("a/b", 3, 4).await;
    stage.write("UPDATE replicas SET verified_at = 1").await;
    stage.write(MOVES).await;
    stage.goal("copies-excess", EXCESS);
    let stop = stage.run(quick()).await;
    let stuck = "SELECT count(*) FROM findings WHERE state = 'stuck'";
    stage.until("stuck", async |stage| stage.number(stuck).await == 1).await;
    assert!(attempts::live(stage.db()).await.unwrap().is_empty());
    let id = stage.number("SELECT id FROM findings").await;
    let open = report::work::finding(stage.db(), id).await.unwrap().unwrap().open.unwrap();
    let why = "stuck: goal copies-suffice undoes what its repair does, and it undoes that again";
    assert_eq!((open.goal.as_str(), open.waits.as_deref()), ("copies-excess", Some(why)));
    stop.cancel();
}
}
