//! Which fileservers store which base.
//!
//! Each replica row names the base that it links, and triggers count the links per fileserver in
//! `fileserver_bases`. The rows only guide placement: an agent that lacks a base downloads it.

use std::collections::{BTreeMap, BTreeSet};

use trued_model::base::BaseId;
use trued_model::id::FileserverId;

use crate::engine::values::Strings;
use crate::{Database, Result};

/// Returns the fileservers that store each base, or to which a live attempt is copying it.
pub async fn holders(
    db: &Database,
    bases: &BTreeSet<BaseId>,
) -> Result<BTreeMap<BaseId, BTreeSet<FileserverId>>> {
    let mut holders: BTreeMap<BaseId, BTreeSet<FileserverId>> = BTreeMap::new();
    if bases.is_empty() {
        return Ok(holders);
    }
    let sql = r"/* bases::holders */
        SELECT base_id, fileserver_id
          FROM fileserver_bases
         WHERE base_id {IN $1}
         UNION
        SELECT base_id, destination_id
          FROM (SELECT a.destination_id,
                       (SELECT r.base_id
                          FROM replicas r
                         WHERE r.repository_id = a.repository_id
                           AND r.fileserver_id = a.source_id) AS base_id
                  FROM attempts a
                 WHERE a.step IN (SELECT name FROM steps WHERE places_copy)) AS copies
         WHERE base_id {IN $1}";
    let ids = Strings(bases.iter().map(ToString::to_string).collect());
    let query = db.read(sql).bind(&ids);
    let rows: Vec<(BaseId, FileserverId)> = query.fetch_all().await?;
    for (base, fileserver) in rows {
        holders.entry(base).or_default().insert(fileserver);
    }
    Ok(holders)
}

/// Counts the replicas that link a base, in any state, on each fileserver that has one.
pub async fn links(db: &Database, base: BaseId) -> Result<BTreeMap<FileserverId, i64>> {
    let query = db.read(
        r"/* bases::links */
          SELECT fileserver_id, links
            FROM fileserver_bases
           WHERE base_id = $1",
    );
    let rows: Vec<(FileserverId, i64)> = query.bind(base).fetch_all().await?;
    Ok(rows.into_iter().collect())
}
