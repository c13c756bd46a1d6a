//! Tests that every table has a known fate when the database is lost.

use crate::scratch::ScratchDatabase;
use crate::testing::query;

const GUIDE: &str = include_str!("../../../../docs/how-to/recover-from-a-disaster.md");

/// Restored from the fleet's description, the repositories' records or the agents' own files.
const RECOVERED: &str = "
    branch_rules components definition_texts exceptions fileserver_labels fileservers fleet
    fleet_settings former_names lfs_objects mirror_credentials mirror_holds mirrored_prefixes
    mirrors prune_requests racks repositories repository_labels revision_files revisions
    revocations secrets";

/// Filled again from the disks, the stores, the configuration or other tables.
const DERIVED: &str = "
    _sqlx_migrations attempts backup_chains bases candidates counters due_records fileserver_bases
    findings goal_states goals_role inventory_drift leases observations owners pending_prunes
    quarantine replicas replicas_ahead restriction_verdicts restrictions route_leases steps
    object_expiries overruled_replicas pending_worker_prunes revocation_cursors scanned_fileservers
    lfs_missing_copies token_details usage_changes webhook_subscriptions";

#[tokio::test]
async fn every_table_is_recovered_derived_or_listed_as_lost() {
    let (_, rest) = GUIDE.split_once("\n## What does not come back\n").unwrap();
    let section = rest.split("\n## ").next().unwrap();
    let table_cells = section.lines().filter_map(|row| row.split('|').nth(2));
    let lost = table_cells.flat_map(|cell| cell.split('`').skip(1).step_by(2));
    let mut classified: Vec<_> =
        lost.chain(RECOVERED.split_whitespace()).chain(DERIVED.split_whitespace()).collect();
    classified.sort_unstable();

    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let sql = r"
        SELECT name
          FROM sqlite_master
         WHERE type = 'table' AND name NOT LIKE 'sqlite%'
         ORDER BY name";
    let tables: Vec<String> = query(scratch.database(), sql).scalars().await.unwrap();
    assert_eq!(tables, classified, "recover or derive each table, or list it in the guide");
    scratch.close().await;
}
