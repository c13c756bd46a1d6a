//! Harmless changes need nothing but an operator, whatever state the fleet is in.

use trued_api_types::ChangeSource;
use trued_db::testing::exceptions::pause;

use super::{Fleet, edit, path_of, text_of};

/// Recipes that delete nothing. No replica breaks the strict rule, so it deletes none.
const RECIPES: [&str; 8] = [
    "eu-stays-in-eu",
    "unused-on-hdd",
    "sizes-are-modest",
    "hot-replicas-move",
    "all-have-four",
    "large-have-four",
    "archive-on-hdd",
    "prod-scrubbed",
];

const SETTINGS: [(&str, &str); 4] = [
    ("goals.replicas-packed.window", "01:00-05:00 Europe/Berlin"),
    ("goals.backups-current.param.delay", "12h"),
    ("limits.re-replicate.in_flight", "500"),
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
