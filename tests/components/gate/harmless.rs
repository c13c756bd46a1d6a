//! Harmless changes need nothing but an operator, whatever state the fleet is in.

use trued_api_types::ChangeSource;
use trued_db::testing::exceptions::pause;
use trued_model::operator::OperatorRole;

use super::{Fleet, edit, path_of, text_of};

/// Recipes that delete nothing and cost little. No replica breaks the strict rule.
const RECIPES: [&str; 6] = [
    "eu-stays-in-eu",
    "unused-on-hdd",
    "sizes-are-modest",
    "hot-replicas-move",
    "archive-on-hdd",
    "prod-scrubbed",
];

const SETTINGS: [(&str, &str); 4] = [
    ("goals.replicas-packed.window", "01:00-05:00 Europe/Berlin"),
    ("goals.mirrors-keep-up.param.overdue", "12h"),
    ("limits.re-replicate.in_flight", "5000"),
    ("replication.default", "4"),
];

async fn assert_harmless_changes_pass(fleet: &Fleet) {
    let mut refused = Vec::new();
    let mut apply = async |name: &str, source| {
        if let Err(error) = fleet.try_apply(source).await {
            refused.push(format!("{name}: {error}"));
        }
    };
    for name in RECIPES {
        apply(name, ChangeSource::Edit([(path_of(name), text_of(name))].into())).await;
    }
    let pool = "WHERE accepts_replicas";
    apply("smaller pool", edit("disks-balance", pool, &format!("{pool} AND rack <> '3'"))).await;

    let in_force = ["eu-stays-in-eu", "tmp-expires", "archive-on-hdd"];
    fleet.install(&in_force).await;
    for (key, value) in SETTINGS {
        apply(key, ChangeSource::Set([(key.into(), Some(value.into()))].into())).await;
    }
    for name in in_force.into_iter().chain(["replicas-suffice", "removals-finish"]) {
        apply(name, edit(name, "\nSELECT ", "\n--\n-- Ask Olga first.\nSELECT /* why */ ")).await;
    }
    apply("more repositories", edit("archive-on-hdd", "= 'archive'", "LIKE 'a%'")).await;
    let no_spare = edit("archive-on-hdd", "= :disk)", "= :disk AND fileserver_id <> 5)");
    apply("fewer fileservers", no_spare).await;
    assert!(refused.is_empty(), "{}", refused.join("\n\n"));
}

#[tokio::test]
#[ignore = "slow"]
async fn harmless_changes_pass_on_a_healthy_fleet() {
    assert_harmless_changes_pass(&Fleet::populated(100).await).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn harmless_changes_pass_on_an_empty_fleet() {
    assert_harmless_changes_pass(&Fleet::new(100).await).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn harmless_changes_pass_on_a_sampled_fleet() {
    assert_harmless_changes_pass(&Fleet::populated(6).await).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn harmless_changes_pass_on_a_degraded_fleet() {
    let fleet = Fleet::populated(100).await;
    for damage in [
        "UPDATE fileservers SET health = 'offline', counts_for_replication = FALSE WHERE id = 3",
        // Only the lost fileserver has the current refs of this repository.
        r"UPDATE replicas
             SET in_sync = FALSE, checksum = zeroblob(32), out_of_sync_since = verified_at
           WHERE fileserver_id <> 3
             AND repository_id = (SELECT id FROM repositories WHERE name = 'app/site')",
        r"UPDATE replicas
             SET in_sync = FALSE, checksum = zeroblob(32), out_of_sync_since = verified_at
           WHERE fileserver_id = 6",
    ] {
        fleet.execute(damage).await;
    }
    pause(&fleet.admin.db, "replicas-suffice").await;
    assert_harmless_changes_pass(&fleet).await;
}

/// Edits of built-in goals that change no subject, or move a limit a little.
const EDITS: [(&str, &str, &str); 16] = [
    ("replicas-suffice", "' replicas'", "' copies'"),
    ("replicas-suffice", "-- param", "-- severity: high\n-- param"),
    ("replicas-suffice", "THEN 600", "THEN 650"),
    ("replicas-suffice", "= 1h", "= 2h"),
    ("replicas-match", "'missing on disk'", "'gone'"),
    ("replicas-match", "AS expected_version", "AS wanted_version"),
    ("last-replicas-safe", "900 AS", "920 AS"),
    ("last-replicas-safe", "= 5m", "= 10m"),
    ("racks-differ", "' racks' AS", "' cabinets' AS"),
    ("pushes-finish", "= 5s", "= 30s"),
    ("backups-current", "= 5m", "= 1h"),
    ("backups-current", "20000", "10000"),
    ("backups-verified", "severity: routine", "severity: normal"),
    ("replicas-scrubbed", "= 30d", "= 14d"),
    ("inventory-matches", "THEN 650", "THEN 700"),
    ("lfs-objects-intact", "' to purge'", "' to delete'"),
];

#[tokio::test]
#[ignore = "slow"]
async fn harmless_edits_of_healing_goals_need_an_admin_and_no_flag() {
    let fleet = Fleet::populated(100).await;
    let error = fleet.try_apply(edit("replicas-suffice", "THEN 600", "THEN 650")).await;
    assert!(error.unwrap_err().message.starts_with("this change needs an admin;"));
    for (goal, from, to) in EDITS {
        let applied = fleet.try_apply_as(OperatorRole::Admin, edit(goal, from, to)).await;
        assert!(applied.is_ok(), "{goal}, {from:?} to {to:?}: {applied:?}");
    }
}
