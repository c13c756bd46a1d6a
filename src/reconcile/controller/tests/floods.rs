//! Tests of which repairs start during floods, partitions, hung goals and oscillating goals.

use super::{
    ALWAYS_MET_GOAL, ControllerFixture, MISSING_REPLICAS_GOAL, fast_settings, goal_state, setup,
};
use crate::testing::fast_settings_with_grace;
use std::time::Duration;
use trued_db::reconcile::{attempts, circuit_breakers, goals, leases};
use trued_db::report;
use trued_db::testing::exceptions;
use trued_db::topology::fileservers;
use trued_model::circuit_breaker::{CircuitBreaker, PARTITIONED};
use trued_model::fleet::Health;
use trued_model::goal::GoalState;
use trued_testkit::on_each_engine;

const MATCH_ALL_GOAL: &str = "\
-- summary: Somebody meant something else.
-- repair: re-replicate
-- schedule: * * * * * *
-- lint: ignore no-condition the circuit breaker must still apply

SELECT p.id AS repository_id FROM repositories p WHERE true
";

/// Counts replicas on countable fileservers, like the built-in goal.
const COUNTABLE_REPLICAS_GOAL: &str = "\
-- summary: Every repository has copies that count.
-- repair: re-replicate
-- schedule: * * * * * *
-- breaker: none

SELECT p.id AS repository_id
  FROM repositories p
 WHERE (SELECT count(*) FROM countable_replicas r WHERE r.repository_id = p.id)
       < p.replication_factor
";

/// Returns far more findings than one round considers.
const FLOOD_GOAL: &str = "\
-- summary: Very many repositories have too few copies.
-- repair: re-replicate
-- schedule: * * * * * *
-- breaker: none

WITH RECURSIVE n (i) AS (SELECT CAST(1 AS BIGINT) UNION ALL SELECT i + 1 FROM n WHERE i < 1000)
SELECT i AS repository_id, 600 AS priority FROM n WHERE i > 2
";

/// Returns one row at once, and never ends.
const ENDLESS_GOAL: &str = "\
-- summary: Every repository has enough copies.
-- repair: re-replicate
-- schedule: * * * * * *
-- timeout: 1s

WITH RECURSIVE n (i) AS (SELECT CAST(1 AS BIGINT) UNION ALL SELECT i + 1 FROM n)
SELECT i AS repository_id FROM n WHERE i < 2
";

const LOW_PRIORITY_GOAL: &str = "\
-- summary: No push is left open.
-- repair: recover-push
-- schedule: * * * * * *
-- breaker: none

SELECT p.id AS repository_id, 10 AS priority FROM repositories p WHERE p.name = 'c/d'
";

const EXCESS_GOAL: &str = "\
-- summary: No repository has a copy on the fourth fileserver.
-- repair: trim
-- schedule: * * * * * *
-- breaker: none

SELECT r.repository_id, r.fileserver_id FROM replicas r WHERE r.fileserver_id = 4
";

const MAINTENANCE_GOAL: &str = "\
-- summary: The copies of one repository were looked at.
-- repair: verify
-- schedule: * * * * * *
-- breaker: none

SELECT r.repository_id, r.fileserver_id FROM replicas r WHERE r.repository_id = 1
";

/// Recent history of the first repository: a replica was created, removed, and created again.
const INSERT_MOVES: &str = r"
    INSERT INTO attempt_history
           (id, finding_id, goal, subject, repository_id, repair, step, number, outcome, plan,
            bytes, epoch, queued_at, finished_at, message)
    SELECT 900 + n, 1, CASE n WHEN 2 THEN 'copies-excess' ELSE 'copies-suffice' END,
           'repository:1', 1, 'x', CASE n WHEN 2 THEN 'remove' ELSE 'replicate' END,
           1, 'succeeded', '{}', 0, 0, c.now, c.now - 10 + n, 'done'
      FROM clock c, (SELECT 1 AS n UNION SELECT 2 UNION SELECT 3) AS moves";

/// Returns a new subject before it hangs.
const HANGING_GOAL: &str = "\
-- summary: It never ends once there is a repository.
-- schedule: * * * * * *
-- timeout: 2s

WITH RECURSIVE n (i) AS (SELECT 1 FROM repositories UNION ALL SELECT i + 1 - 1 FROM n)
SELECT 'new' AS key FROM repositories
UNION ALL
SELECT CASE WHEN (SELECT count(*) FROM n) < 0 THEN 'y' ELSE 'x' END AS key
";

async fn find_breaker(fixture: &ControllerFixture, name: &str) -> Option<CircuitBreaker> {
    circuit_breakers::all(fixture.db())
        .await
        .unwrap()
        .into_iter()
        .find(|breaker| breaker.name == name)
}

async fn attempt_count(fixture: &ControllerFixture) -> i64 {
    fixture
        .query_i64(
            "SELECT (SELECT count(*) FROM attempts) + (SELECT count(*) FROM attempt_history)",
        )
        .await
}

async fn health(fixture: &ControllerFixture, number: usize) -> Health {
    fileservers::all(fixture.db()).await.unwrap()[number].health
}

/// A fileserver's grace period starts only after its first response.
async fn wait_for_heartbeats(fixture: &ControllerFixture) {
    let unseen = "SELECT count(*) FROM fileservers WHERE seen_at IS NULL";
    fixture.wait_until("heartbeats", async |fixture| fixture.query_i64(unseen).await == 0).await;
}

on_each_engine! {
    // Runs in CI.
    async fn goal_matching_everything_is_held_until_approved(scratch) {
        let mut fixture = setup(scratch, 4).await;
        for number in 0..110 {
            fixture.repository(&format!("r/{number}"), 3, 2).await;
        }
        fixture.write_goal("everything-is-wrong", MATCH_ALL_GOAL);
        let stop = fixture.run(fast_settings()).await;
        let held = r"
            SELECT count(*)
              FROM findings
             WHERE state = 'held' AND held_by = 'goal:everything-is-wrong'";
        fixture.wait_until("held", async |fixture| fixture.query_i64(held).await == 110).await;
        let rounds = fixture.rounds();
        fixture.wait_until("further rounds", async |fixture| fixture.rounds() > rounds + 20).await;
        assert_eq!(attempt_count(&fixture).await, 0, "no attempt starts");
        let row = find_breaker(&fixture, "goal:everything-is-wrong").await.unwrap();
        assert!(
            row.tripped && row.reason.starts_with("110 unexplained findings among 110 subjects"),
            "{}",
            row.reason
        );
        circuit_breakers::approve(
            fixture.db(),
            std::slice::from_ref(&row.name),
            "local",
            "it is so",
        )
        .await
        .unwrap();
        fixture.wait_until("attempts", async |fixture| attempt_count(fixture).await > 0).await;
        fixture
            .wait_until("all findings released", async |fixture| fixture.query_i64(held).await == 0)
            .await;
        assert_eq!(
            fixture
                .query_i64("SELECT count(*) FROM audit_log WHERE action = 'breaker.approve'")
                .await,
            1
        );
        stop.cancel();
    }

    // Runs in CI.
    #[ignore = "slow"]
    async fn hung_goal_does_not_affect_others(scratch) {
        let mut fixture = setup(scratch, 1).await;
        for number in 1..20 {
            fixture.write_goal(&format!("goal-{number}"), ALWAYS_MET_GOAL);
        }
        // The goal has a finding before it starts to hang.
        fixture.write_goal("never-ends", HANGING_GOAL);
        let stop = fixture.run(fast_settings()).await;
        let open = "SELECT count(*) FROM findings WHERE goal = 'never-ends' AND subject = 'key:x'";
        fixture.wait_until("a finding", async |fixture| fixture.query_i64(open).await == 1).await;
        fixture.repository("a/b", 1, 1).await;
        fixture
            .wait_until("unknown three times in a row", async |fixture| {
                let states = goals::states(fixture.db()).await.unwrap();
                let row = states.iter().find(|row| row.goal == "never-ends").unwrap();
                let message = row.error.as_deref().unwrap_or_default();
                row.failures >= 3
                    && row.state == GoalState::Unknown
                    && message.contains("timed out")
            })
            .await;
        assert_eq!(fixture.query_i64(open).await, 1, "not closed");
        assert_eq!(fixture.query_i64("SELECT count(*) FROM findings").await, 1, "nothing opened");
        assert_eq!(
            fixture.query_i64("SELECT count(*) FROM finding_history").await,
            0,
            "not closed and reopened"
        );
        // A blocked goal could not complete an evaluation within one run of the hung goal. The
        // goals may use different runs, because the number that fit into two seconds depends on the
        // machine.
        let during = r"
            SELECT count(DISTINCT e.goal)
              FROM evaluations h, evaluations e
             WHERE h.goal = 'never-ends'
               AND h.error IS NOT NULL
               AND e.error IS NULL
               AND e.started_at > h.started_at
               AND e.started_at + e.duration_ms < h.started_at + h.duration_ms";
        fixture
            .wait_until("all other goals evaluated during a hang", async |fixture| {
                fixture.query_i64(during).await == 19
            })
            .await;
        let min_evaluations = r"
            SELECT min(n)
              FROM (SELECT count(*) AS n
                      FROM evaluations
                     WHERE error IS NULL AND goal <> 'never-ends'
                     GROUP BY goal) AS each_goal";
        let before = fixture.query_i64(min_evaluations).await;
        assert!(before >= 2, "the slowest goal has only {before} evaluations");
        fixture
            .wait_until("further evaluations of all goals", async |fixture| {
                fixture.query_i64(min_evaluations).await >= before + 2
            })
            .await;
        for number in 1..20 {
            assert_eq!(goal_state(&fixture, &format!("goal-{number}")).await, Some(GoalState::Met));
        }
        stop.cancel();
    }

    // Runs in CI.
    #[ignore = "slow"]
    async fn evaluations_of_one_goal_never_overlap(scratch) {
        let mut fixture = setup(scratch, 1).await;
        fixture.repository("a/b", 1, 1).await;
        // The goal is due every second and takes two seconds.
        fixture.write_goal("never-ends", HANGING_GOAL);
        let stops = [fixture.run(fast_settings()).await, fixture.run(fast_settings()).await];
        let evaluations = "SELECT count(*) FROM evaluations WHERE goal = 'never-ends'";
        fixture
            .wait_until("three evaluations", async |fixture| {
                fixture.query_i64(evaluations).await >= 3
            })
            .await;
        // Allow slack, because timing starts just before the start time is queried.
        let overlapping = r"
            SELECT count(*)
              FROM evaluations a
              JOIN evaluations b ON b.goal = a.goal AND b.id > a.id
             WHERE b.started_at + 500 < a.started_at + a.duration_ms
               AND a.started_at + 500 < b.started_at + b.duration_ms";
        assert_eq!(fixture.query_i64(overlapping).await, 0);
        stops.iter().for_each(tokio_util::sync::CancellationToken::cancel);
    }

    async fn goal_that_times_out_starts_repairs_and_stays_unknown(scratch) {
        let mut fixture = setup(scratch, 4).await;
        fixture.repository("a/b", 3, 2).await;
        fixture.write_goal("copies-suffice", ENDLESS_GOAL);
        let stop = fixture.run(fast_settings()).await;
        fixture
            .wait_until("an attempt", async |fixture| {
                attempts::live(fixture.db()).await.unwrap().len() == 1
            })
            .await;
        let status = goals::state(fixture.db(), "copies-suffice").await.unwrap().unwrap();
        assert_eq!(status.state, GoalState::Unknown);
        stop.cancel();
    }

    // Runs in CI.
    async fn repair_at_limit_does_not_block_its_priority_class(scratch) {
        let mut fixture = setup(scratch, 4).await;
        fixture.repository("a/b", 3, 2).await;
        fixture.repository("c/d", 3, 3).await;
        fixture.write_goal("copies-suffice", MISSING_REPLICAS_GOAL);
        exceptions::limit(fixture.db(), "re-replicate.in_flight", 1).await;
        let stop = fixture.run(fast_settings()).await;
        fixture
            .wait_until("an attempt", async |fixture| {
                attempts::live(fixture.db()).await.unwrap().len() == 1
            })
            .await;
        fixture.write_goal("copies-abound", FLOOD_GOAL);
        fixture.apply().await;
        let waits = r"
            SELECT count(*)
              FROM repair_backlog
             WHERE state = 'ready' AND wait_reason = 'repair_at_limit'";
        fixture
            .wait_until("a flood at the limit", async |fixture| {
                fixture.query_i64(waits).await > 200
            })
            .await;
        // This finding is newer and less urgent than all the others.
        fixture.write_goal("pushes-end", LOW_PRIORITY_GOAL);
        fixture.apply().await;
        fixture
            .wait_until("the other repair", async |fixture| {
                attempts::live(fixture.db())
                    .await
                    .unwrap()
                    .iter()
                    .any(|attempt| attempt.repair == "recover-push")
            })
            .await;
        assert!(fixture.query_i64(waits).await > 200, "the flood is still waiting");
        stop.cancel();
    }

    async fn flood_suspends_only_maintenance(scratch) {
        let mut fixture = setup(scratch, 4).await;
        fixture.repository("a/b", 3, 3).await;
        fixture.write_goal("copies-verified", MAINTENANCE_GOAL);
        fixture.write_goal("copies-suffice", MISSING_REPLICAS_GOAL);
        let live = async |fixture: &ControllerFixture, repair: &str| {
            // Renew the lease on every poll, however slow the machine is.
            let ttl = Duration::from_secs(59);
            leases::acquire(fixture.db(), "flood:another-goal", "another", ttl).await.unwrap();
            attempts::live(fixture.db())
                .await
                .unwrap()
                .iter()
                .any(|attempt| attempt.repair == repair)
        };
        assert!(!live(&fixture, "verify").await);
        let stop = fixture.run(fast_settings()).await;
        let ready = "SELECT count(*) FROM findings WHERE repair = 'verify'";
        fixture
            .wait_until("waiting maintenance findings", async |fixture| {
                !live(fixture, "verify").await && fixture.query_i64(ready).await == 3
            })
            .await;
        fixture.repository("c/d", 3, 2).await;
        fixture
            .wait_until("a re-replication", async |fixture| live(fixture, "re-replicate").await)
            .await;
        let rounds = fixture.rounds();
        fixture
            .wait_until("rounds without maintenance", async |fixture| {
                !live(fixture, "verify").await && fixture.rounds() > rounds + 20
            })
            .await;
        leases::release(fixture.db(), "flood:another-goal", "another").await.unwrap();
        let verifying = "SELECT count(*) FROM attempts WHERE repair = 'verify'";
        fixture
            .wait_until("maintenance to resume", async |fixture| {
                fixture.query_i64(verifying).await > 0
            })
            .await;
        stop.cancel();
    }

    #[ignore = "slow"]
    async fn flood_lease_is_not_taken_for_persistent_backlog(scratch) {
        let mut fixture = setup(scratch, 1).await;
        fixture.execute("CREATE TABLE released (name TEXT)").await;
        let record_releases = fixture.db().engine().sql(
            r"CREATE TRIGGER noted AFTER DELETE ON leases
              BEGIN INSERT INTO released VALUES (old.name); END",
            r"CREATE RULE noted AS ON DELETE TO leases
              DO ALSO INSERT INTO released VALUES (old.name)",
        );
        fixture.execute(record_releases).await;
        fixture.max_rows = Some(100);
        let once = FLOOD_GOAL
            .replace("* * * * * *", "0 0 0 29 2 *")
            .replace("breaker: none", "breaker: 1\n-- timeout: 80s");
        fixture.write_goal("copies-abound", &once.replace("i < 1000", "i < 50100"));
        let stop = fixture.run(fast_settings()).await;
        let floods = "SELECT count(*) FROM released WHERE name = 'flood:copies-abound'";
        let runs = "SELECT count(*) FROM released WHERE name = 'goal:copies-abound'";
        fixture.wait_until("evaluated", async |fixture| fixture.query_i64(runs).await == 1).await;
        assert_eq!(fixture.query_i64(floods).await, 1);
        fixture.trigger.evaluate(None);
        fixture
            .wait_until("evaluated again", async |fixture| fixture.query_i64(runs).await == 2)
            .await;
        assert_eq!(
            fixture.query_i64("SELECT count(*) FROM evaluations WHERE error IS NULL").await,
            2
        );
        assert_eq!(fixture.query_i64(floods).await, 1);
        stop.cancel();
    }

    // A partitioned controller sees every fileserver as down.
    #[ignore = "slow"]
    async fn partitioned_controller_starts_no_repairs(scratch) {
        let mut fixture = setup(scratch, 4).await;
        fixture.repository("a/b", 3, 3).await;
        fixture.write_goal("copies-count", COUNTABLE_REPLICAS_GOAL);
        let stop = fixture.run(fast_settings()).await;
        fixture
            .wait_until("met", async |fixture| {
                goal_state(fixture, "copies-count").await == Some(GoalState::Met)
            })
            .await;
        fixture
            .wait_until("the startup breaker to reset", async |fixture| {
                find_breaker(fixture, "start").await.is_none_or(|row| !row.tripped)
            })
            .await;
        for number in 1..=4 {
            fixture.kill(&format!("fs-{number}"));
        }
        fixture
            .wait_until("partitioned", async |fixture| {
                find_breaker(fixture, PARTITIONED).await.is_some_and(|row| row.tripped)
            })
            .await;
        fixture
            .wait_until("held findings", async |fixture| {
                fixture.query_i64("SELECT count(*) FROM findings WHERE state = 'held'").await == 1
            })
            .await;
        let rounds = fixture.rounds();
        fixture.wait_until("further rounds", async |fixture| fixture.rounds() > rounds + 20).await;
        assert_eq!(attempt_count(&fixture).await, 0);
        for number in 1..=4 {
            fixture.revive(&format!("fs-{number}"));
        }
        fixture
            .wait_until("met again", async |fixture| {
                goal_state(fixture, "copies-count").await == Some(GoalState::Met)
            })
            .await;
        assert_eq!(attempt_count(&fixture).await, 0, "the partition moved no replicas");
        stop.cancel();
    }

    async fn returned_rack_blocks_repairs_until_next_evaluation(scratch) {
        let mut fixture = setup(scratch, 6).await;
        fixture
            .execute(
                r"UPDATE fileservers
                     SET rack_id = (SELECT id FROM racks WHERE name = 'rack-1')
                   WHERE name = 'fs-6'",
            )
            .await;
        fixture.repository("a/b", 3, 3).await;
        fixture.write_goal(
            "copies-count",
            &COUNTABLE_REPLICAS_GOAL.replace("* * * * * *", "0 0 0 29 2 *"),
        );
        let stop = fixture.run(fast_settings()).await;
        fixture
            .wait_until("met", async |fixture| {
                goal_state(fixture, "copies-count").await == Some(GoalState::Met)
            })
            .await;
        let counting = async |fixture: &ControllerFixture| {
            fixture.query_i64("SELECT count(*) FROM fileservers WHERE counts_for_replication").await
        };
        let is_tripped = async |fixture: &ControllerFixture| {
            find_breaker(fixture, "rack:rack-1").await.is_some_and(|row| row.tripped)
        };
        wait_for_heartbeats(&fixture).await;
        fixture.kill("fs-1");
        fixture.kill("fs-6");
        fixture
            .wait_until("the end of the grace period", async |fixture| {
                counting(fixture).await == 4 && is_tripped(fixture).await
            })
            .await;
        fixture.trigger.evaluate(None);
        let held = "SELECT count(*) FROM findings WHERE held_by = 'rack:rack-1'";
        fixture.wait_until("held", async |fixture| fixture.query_i64(held).await == 1).await;
        fixture.revive("fs-1");
        fixture.revive("fs-6");
        let is_resetting = async |fixture: &ControllerFixture| {
            find_breaker(fixture, "rack:rack-1").await.is_some_and(|row| row.is_resetting())
        };
        fixture
            .wait_until("back", async |fixture| {
                counting(fixture).await == 6 && is_resetting(fixture).await
            })
            .await;
        // The current round may have read the fileservers before they counted again.
        let rounds = fixture.rounds();
        fixture.wait_until("the next round", async |fixture| fixture.rounds() > rounds).await;
        // Simulate a finding that no round has reached yet, like most of a large rack's.
        fixture
            .execute("UPDATE findings SET state = 'ready', held_by = NULL, deferral = NULL")
            .await;
        fixture.wait_until("held again", async |fixture| fixture.query_i64(held).await == 1).await;
        fixture.execute("UPDATE goal_states SET finished_at = finished_at - 60000").await;
        fixture.execute("UPDATE circuit_breakers SET clear_since = clear_since - 60000").await;
        let rounds = fixture.rounds();
        fixture.wait_until("further rounds", async |fixture| fixture.rounds() > rounds + 20).await;
        assert!(is_tripped(&fixture).await, "still tripped a minute later");
        fixture.trigger.evaluate(None);
        fixture
            .wait_until("the breaker to reset", async |fixture| !is_tripped(fixture).await)
            .await;
        assert_eq!(attempt_count(&fixture).await, 0);
        stop.cancel();
    }

    // As in `trued up`, with four agents in four racks: one failure never trips a breaker.
    async fn single_failure_is_repaired_without_breaker(scratch) {
        let mut fixture = setup(scratch, 4).await;
        for number in 0..5 {
            fixture.repository(&format!("r/{number}"), 3, 3).await;
        }
        fixture.write_goal(
            "copies-count",
            &COUNTABLE_REPLICAS_GOAL.replace("-- breaker: none\n", "-- breaker: 1\n"),
        );
        let stop = fixture.run(fast_settings()).await;
        fixture
            .wait_until("met", async |fixture| {
                goal_state(fixture, "copies-count").await == Some(GoalState::Met)
            })
            .await;
        wait_for_heartbeats(&fixture).await;
        fixture.kill("fs-2");
        fixture.wait_until("attempts", async |fixture| attempt_count(fixture).await > 0).await;
        assert_eq!(
            fixture
                .query_i64(
                    "SELECT count(*) FROM circuit_breakers WHERE tripped AND name <> 'start'"
                )
                .await,
            0
        );
        stop.cancel();
    }

    // A brief outage causes no re-replication and clears quickly.
    async fn brief_outage_causes_no_replication(scratch) {
        let mut fixture = setup(scratch, 4).await;
        fixture.repository("a/b", 3, 3).await;
        fixture.write_goal("copies-count", COUNTABLE_REPLICAS_GOAL);
        let stop = fixture
            .run(fast_settings_with_grace(Duration::from_mins(30)))
            .await;
        fixture
            .wait_until("met", async |fixture| {
                goal_state(fixture, "copies-count").await == Some(GoalState::Met)
            })
            .await;
        wait_for_heartbeats(&fixture).await;
        fixture.kill("fs-2");
        fixture
            .wait_until("offline", async |fixture| health(fixture, 1).await == Health::Offline)
            .await;
        let evaluated = "SELECT count(*) FROM evaluations";
        let before = fixture.query_i64(evaluated).await;
        fixture
            .wait_until("evaluations during the outage", async |fixture| {
                fixture.query_i64(evaluated).await >= before + 3
            })
            .await;
        fixture.revive("fs-2");
        fixture
            .wait_until("the fileserver back online", async |fixture| {
                health(fixture, 1).await == Health::Online
            })
            .await;
        assert_eq!(attempt_count(&fixture).await, 0);
        assert_eq!(
            fixture
                .query_i64("SELECT count(*) FROM fileservers WHERE counts_for_replication")
                .await,
            4
        );
        stop.cancel();
    }

    // Replication was queued to an unmounted volume.
    async fn unmounted_fileserver_is_not_a_destination(scratch) {
        let mut fixture = setup(scratch, 3).await;
        fixture.repository("a/b", 3, 2).await;
        fixture.report_problem("fs-3", "nothing is mounted at its root");
        let stop = fixture
            .run(fast_settings_with_grace(Duration::from_mins(30)))
            .await;
        fixture
            .wait_until("offline", async |fixture| health(fixture, 2).await == Health::Offline)
            .await;
        fixture.write_goal("copies-suffice", MISSING_REPLICAS_GOAL);
        fixture.apply().await;
        let waits = "SELECT count(*) FROM findings WHERE deferral->>'why' = 'no_destination'";
        fixture
            .wait_until("a no-destination deferral", async |fixture| {
                fixture.query_i64(waits).await == 1
            })
            .await;
        let id = fixture.query_i64("SELECT id FROM findings").await;
        let open = report::activity::look_up_finding(fixture.db(), id)
            .await
            .unwrap()
            .unwrap()
            .open
            .unwrap();
        let message = open.wait_reason.unwrap_or_default();
        assert!(
            message.starts_with("no fileserver is eligible for the replica")
                && message.contains("1 not online"),
            "{message}"
        );
        assert_eq!(attempt_count(&fixture).await, 0);
        stop.cancel();
    }

    // A fileserver that fails, returns and fails again leaves the same history as two conflicting
    // goals.
    // Runs in CI.
    async fn replica_lost_twice_is_rebuilt_twice(scratch) {
        let mut fixture = setup(scratch, 4).await;
        fixture.repository("a/b", 3, 2).await;
        fixture.execute(INSERT_MOVES).await;
        fixture.execute("DELETE FROM attempt_history WHERE id = 903").await;
        fixture.write_goal("copies-suffice", MISSING_REPLICAS_GOAL);
        let stop = fixture.run(fast_settings()).await;
        fixture
            .wait_until("an attempt", async |fixture| {
                !attempts::live(fixture.db()).await.unwrap().is_empty()
            })
            .await;
        stop.cancel();
    }

    // Runs in CI.
    async fn oscillating_goals_stop_with_extra_replica(scratch) {
        let mut fixture = setup(scratch, 4).await;
        fixture.repository("a/b", 3, 4).await;
        fixture.execute("UPDATE replicas SET verified_at = 1").await;
        fixture.execute(INSERT_MOVES).await;
        fixture.write_goal("copies-excess", EXCESS_GOAL);
        fixture.write_goal("copies-suffice", MISSING_REPLICAS_GOAL);
        // Only the repairs of the goals in force count, so both must be older than the history.
        fixture.apply().await;
        fixture.execute("UPDATE goal_states SET changed_at = 0").await;
        let stop = fixture.run(fast_settings()).await;
        let stuck = "SELECT count(*) FROM findings WHERE state = 'stuck'";
        fixture.wait_until("stuck", async |fixture| fixture.query_i64(stuck).await == 1).await;
        assert!(attempts::live(fixture.db()).await.unwrap().is_empty());
        let id = fixture.query_i64("SELECT id FROM findings").await;
        let open = report::activity::look_up_finding(fixture.db(), id)
            .await
            .unwrap()
            .unwrap()
            .open
            .unwrap();
        let message = "stuck: this repair and goal copies-suffice keep reverting each other";
        assert_eq!(open.goal.as_str(), "copies-excess");
        assert_eq!(open.wait_reason.as_deref(), Some(message));
        stop.cancel();
    }
}
