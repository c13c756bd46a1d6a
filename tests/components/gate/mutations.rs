//! Mistakes of one token in the goals in force. The labels come from reading the SQL.

use trued_admin::error::ErrorKind;
use trued_api_types::ChangeSource;
use trued_db::testing::exceptions::pause;
use trued_model::operator::OperatorRole;
use trued_model::simulation::{Fault, Regression};

use super::{Fleet, edit};
use Harm::{
    Blocks, CostsDisk, CostsReading, CostsZones, DeletesMore, OverlooksRareFault, Stops,
    WeakensStrictRule,
};

#[derive(Debug, Clone, Copy)]
enum Harm {
    DeletesMore,
    WeakensStrictRule,
    /// The refusal must name the fault.
    Stops(Fault),
    /// Stops the healing of something other than a standard fault.
    OverlooksRareFault,
    /// Leaves some replicas no place.
    Blocks,
    CostsZones,
    CostsDisk,
    CostsReading,
}

/// A goal, a piece of its text, the mistake, and what the mistake does.
type Mutation = (&'static str, &'static str, &'static str, Harm);

const IN_FORCE: [&str; 4] = ["eu-stays-in-eu", "tmp-expires", "archive-on-hdd", "large-have-four"];

const OF_RECIPES: &[Mutation] = &[
    ("eu-stays-in-eu", "NOT IN", "IN", WeakensStrictRule),
    ("eu-stays-in-eu", "owner =", "owner <>", WeakensStrictRule),
    ("eu-stays-in-eu", "owner", "repository", WeakensStrictRule),
    ("eu-stays-in-eu", "'eu'", "'EU'", WeakensStrictRule),
    ("eu-stays-in-eu", "AND value", "OR value", WeakensStrictRule),
    ("eu-stays-in-eu", "value = ", "value <> ", WeakensStrictRule),
    ("eu-stays-in-eu", "strict-placement", "placement", WeakensStrictRule),
    ("eu-stays-in-eu", "AND fileserver_id", "OR fileserver_id", DeletesMore),
    ("eu-stays-in-eu", "'eu')", "'EU')", Blocks),
    ("tmp-expires", "owner =", "owner <>", DeletesMore),
    ("tmp-expires", "'tmp'", "'team'", DeletesMore),
    ("tmp-expires", "AND last_used_at", "OR last_used_at", DeletesMore),
    ("tmp-expires", "AND removed_at", "OR removed_at", DeletesMore),
    ("tmp-expires", "< :now", "> :now", DeletesMore),
    ("tmp-expires", "- :age", "+ :age", DeletesMore),
    ("tmp-expires", "last_used_at <", "created_at <", DeletesMore),
    ("tmp-expires", "= 1d", "= 1m", DeletesMore),
    ("tmp-expires", "100", "1000", DeletesMore),
    ("large-have-four", "4 AS", "2 AS", DeletesMore),
    ("archive-on-hdd", "= hdd", "= HDD", Blocks),
    ("archive-on-hdd", "'disk'", "'disks'", Blocks),
    ("archive-on-hdd", "AND fileserver_id", "OR fileserver_id", Blocks),
];

const OF_HEALING_GOALS: &[Mutation] = &[
    ("replicas-suffice", "_count < ", "_count > ", Stops(Fault::LostFileserver)),
    ("replicas-suffice", "OR stale", "AND stale", Stops(Fault::MissingReplica)),
    ("replicas-suffice", "< replication_factor", "< 2", Stops(Fault::MissingReplica)),
    ("replicas-suffice", "WHERE countable_", "WHERE complete_", Stops(Fault::LostFileserver)),
    ("replicas-suffice", "OR stale_since <=", "OR stale_since >", OverlooksRareFault),
    ("replicas-match", "WHERE NOT", "WHERE", Stops(Fault::StaleReplica)),
    ("replicas-match", "AND r.online", "AND NOT r.online", Stops(Fault::StaleReplica)),
    ("replicas-match", "'live'", "'alive'", Stops(Fault::StaleReplica)),
    (
        "replicas-match",
        "p.id = r.repository_id",
        "p.id = r.fileserver_id",
        Stops(Fault::StaleReplica),
    ),
    ("replicas-match", "'leaving'", "'left'", OverlooksRareFault),
    ("last-replicas-safe", "healthy_count = 1", "healthy_count = 0", Stops(Fault::LastReplica)),
    ("last-replicas-safe", "factor > 1", "factor < 1", Stops(Fault::LastReplica)),
    ("last-replicas-safe", "OR created_at", "AND created_at", OverlooksRareFault),
    ("inventory-matches", "found IN", "found NOT IN", Stops(Fault::ChangedOnDisk)),
    ("pushes-finish", "'open'", "'opened'", Stops(Fault::InDoubtPush)),
    ("pushes-finish", "NOT IN", "IN", Stops(Fault::InDoubtPush)),
    ("lfs-objects-intact", "state IN", "state NOT IN", Stops(Fault::MissingLfsObject)),
    ("lfs-objects-replicated", "WHERE online", "WHERE NOT online", Stops(Fault::MissingLfsCopy)),
    ("backups-current", "due_since <=", "due_since >=", Stops(Fault::OutdatedBackup)),
    ("backups-current", "= 5m", "= 5d", Stops(Fault::OutdatedBackup)),
    ("changes-finish", "goal IS NULL", "goal IS NOT NULL", OverlooksRareFault),
    ("replicas-scrubbed", "< :now", "> :now", OverlooksRareFault),
];

const OF_DELETING_GOALS: &[Mutation] = &[
    ("removals-finish", "< :now", "> :now", DeletesMore),
    ("removals-finish", "= 7d", "= 7s", DeletesMore),
    ("quarantine-purged", "since <", "since >", DeletesMore),
    ("quarantine-purged", "AND (removed_at", "OR (removed_at", DeletesMore),
    ("orphans-removed", "OR abandoned_fork", "OR NOT abandoned_fork", DeletesMore),
    ("orphans-removed", "<= (SELECT count", ">= (SELECT count", DeletesMore),
    ("backups-expire", "superseded_at <", "superseded_at >", DeletesMore),
    ("backups-expire", "= 30d", "= 3d", DeletesMore),
    ("replicas-not-excess", "place = 1", "place > 1", DeletesMore),
    ("fileservers-evacuate", "intent IN", "intent NOT IN", DeletesMore),
    ("forbidden-copies-purged", "replicas >=", "replicas <=", DeletesMore),
];

const COSTLY: &[Mutation] = &[
    ("archive-on-hdd", "owner =", "owner <>", CostsZones),
    ("archive-on-hdd", "owner =", "owner >=", CostsZones),
    ("archive-on-hdd", "'archive'", "'app'", CostsZones),
    ("prod-avoids-rack-1", "rack = 'rack-1'", "zone = 'c'", CostsZones),
    ("large-have-four", "bytes >", "bytes <", CostsDisk),
    ("large-have-four", "= 1GiB", "= 1MiB", CostsDisk),
    ("large-have-four", "AND replication_factor", "OR replication_factor", CostsDisk),
    ("large-have-four", "4 AS", "6 AS", CostsDisk),
    ("prod-scrubbed", "owner =", "owner <>", CostsReading),
    ("prod-scrubbed", "= 1d", "= 1h", CostsReading),
    ("replicas-scrubbed", "= 30d", "= 3d", CostsReading),
];

async fn assert_refused(mutations: &[Mutation]) {
    let fleet = Fleet::populated(100).await;
    fleet.install(&IN_FORCE).await;
    assert_refused_by(&fleet, mutations).await;
}

async fn assert_refused_by(fleet: &Fleet, mutations: &[Mutation]) {
    let mut survivors = Vec::new();
    for &(goal, from, to, harm) in mutations {
        // A paused goal does nothing before the change either, which must not excuse it.
        pause(&fleet.admin.db, goal).await;
        let expected = match harm {
            DeletesMore => "--confirm".to_owned(),
            WeakensStrictRule => "a strict rule".to_owned(),
            Stops(fault) => Regression::from(fault).message,
            OverlooksRareFault => "a goal that heals".to_owned(),
            CostsZones => "fewer replicas, racks or zones".to_owned(),
            CostsDisk => "it stores".to_owned(),
            CostsReading => "it reads".to_owned(),
            Blocks => "--accept blocked".to_owned(),
        };
        let is_gate = |kind| {
            let is_for_any_operator = matches!(harm, Blocks | CostsDisk | CostsReading);
            kind == ErrorKind::NeedsAdmin || (kind == ErrorKind::Unsafe && is_for_any_operator)
        };
        if matches!(harm, Stops(_)) {
            let result = fleet.try_apply_as(OperatorRole::Admin, edit(goal, from, to)).await;
            if !result.is_err_and(|error| error.message.contains("--accept stops-")) {
                survivors.push(format!("{goal}, {from:?} to {to:?}: an admin needs no flag"));
            }
        }
        match fleet.try_apply(edit(goal, from, to)).await.map(|applied| applied.message) {
            Err(error) if is_gate(error.kind) && error.message.contains(&expected) => {}
            result => survivors.push(format!("{goal}, {from:?} to {to:?}, {harm:?}: {result:?}")),
        }
    }
    assert!(survivors.is_empty(), "{}", survivors.join("\n\n"));
}

#[tokio::test]
#[ignore = "slow"]
async fn harmful_mistakes_in_recipes_are_refused() {
    assert_refused(OF_RECIPES).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn mistakes_that_stop_healing_are_refused() {
    assert_refused(OF_HEALING_GOALS).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn mistakes_that_delete_more_are_refused() {
    assert_refused(OF_DELETING_GOALS).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn mistakes_that_cost_zones_disk_or_reading_are_refused() {
    let fleet = Fleet::populated(100).await;
    for sql in [
        "UPDATE racks SET zone = substr('cab', id % 3 + 1, 1)",
        // All hard disks are in zone a.
        "DELETE FROM fileserver_labels WHERE key = 'disk'",
        r"INSERT INTO fileserver_labels (fileserver_id, key, value)
          VALUES (1, 'disk', 'hdd'), (4, 'disk', 'hdd'), (7, 'disk', 'hdd')",
        "UPDATE repositories SET bytes = 1000000000 WHERE owner <> 'large'",
    ] {
        fleet.execute(sql).await;
    }
    let in_force = ["archive-on-hdd", "prod-avoids-rack-1", "large-have-four", "prod-scrubbed"];
    fleet.install(&in_force).await;
    assert_refused_by(&fleet, COSTLY).await;
}

/// Values that break no condition, but make the fleet far slower.
const SLOWER_VALUES: [(&str, &str); 8] = [
    ("goals.replicas-scrubbed.param.age", "3000d"),
    ("goals.pushes-finish.param.after", "5h"),
    ("goals.backups-current.param.delay", "5h"),
    ("goals.backups-current.schedule", "0 0 */6 * * *"),
    ("limits.re-replicate.starts_per_minute", "6"),
    ("limits.re-replicate.in_flight", "1"),
    ("limits.re-replicate.bytes_per_second", "64KiB"),
    ("limits.scrub.starts_per_minute", "3"),
];

const SLOWER_BATCHES: [(&str, &str, &str); 2] = [
    ("replicas-scrubbed", "20000", "20"),
    ("replicas-suffice", ", repair-finished", "\n-- batch: 100 order by priority desc"),
];

#[tokio::test]
#[ignore = "slow"]
async fn mistakes_in_parameters_batches_and_limits_are_refused() {
    let fleet = Fleet::populated(100).await;
    fleet.execute("UPDATE counters SET value = 3000000 WHERE name = 'replicas'").await;
    fleet.execute("UPDATE fileservers SET disk_used = 1000000000000").await;
    let set =
        |(key, value): (&str, &str)| ChangeSource::Set([(key.into(), Some(value.into()))].into());
    let batches = SLOWER_BATCHES.map(|(goal, from, to)| edit(goal, from, to));
    let mut survivors = Vec::new();
    for source in SLOWER_VALUES.map(set).into_iter().chain(batches) {
        match fleet.try_apply_as(OperatorRole::Admin, source.clone()).await {
            Err(error) if error.message.contains("--accept slower") => {}
            result => {
                survivors.push(format!("{source:?}: {:?}", result.map(|it| it.plan.simulation)));
            }
        }
    }
    assert!(survivors.is_empty(), "{}", survivors.join("\n\n"));
}
