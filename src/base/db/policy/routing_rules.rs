//! The fleet's routing rules, and the fileserver attributes that they select on.

use std::collections::BTreeMap;

use trued_model::id::FileserverId;
use trued_model::routing_rules::Attributes;

use crate::engine::transaction::Tx;
use crate::{Database, Result};

/// Returns the rules of the revision in force.
pub async fn current(db: &Database) -> Result<String> {
    db.read(
        r"/* routing_rules::current */
          SELECT routing_rules
            FROM fleet_settings
           WHERE id = 1",
    )
    .scalar()
    .await
}

pub(crate) async fn store(tx: &mut Tx, rules: &str) -> Result<()> {
    tx.query(
        r"/* routing_rules::store */
          UPDATE fleet_settings
             SET routing_rules = $1
           WHERE id = 1 AND routing_rules <> $1",
    )
    .bind(rules)
    .execute()
    .await?;
    Ok(())
}

/// A fileserver and its agent version, with one label if it has any.
#[derive(sqlx_macros::FromRow)]
struct AttributeRow {
    id: FileserverId,
    agent_version: Option<String>,
    key: Option<String>,
    value: Option<String>,
}

/// Returns the agent version and labels of every fileserver.
pub async fn attributes(db: &Database) -> Result<BTreeMap<FileserverId, Attributes>> {
    let rows: Vec<AttributeRow> = db
        .read(
            r"/* routing_rules::attributes */
              SELECT f.id, f.agent_version, l.key, l.value
                FROM fileservers f
                LEFT JOIN fileserver_labels l ON l.fileserver_id = f.id",
        )
        .fetch_all()
        .await?;

    let mut by_fileserver = BTreeMap::<FileserverId, Attributes>::new();
    for AttributeRow { id, agent_version, key, value } in rows {
        let entry = by_fileserver.entry(id).or_default();
        entry.version = agent_version.unwrap_or_default();
        entry.labels.0.extend(key.zip(value));
    }
    Ok(by_fileserver)
}
