//! The fleet's routing rules, and the fileserver attributes that they select on.

use std::collections::BTreeMap;

use trued_model::Timestamp;
use trued_model::id::FileserverId;
use trued_model::routing_rules::{Attributes, ReadSource};

use crate::engine::transaction::Tx;
use crate::routing::ReadReplica;
use crate::{Database, Result, SqlContext};

/// The stored rules with their origin.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct RoutingRulesRow {
    pub rules: String,
    pub set_at: Timestamp,
    pub set_by: String,
    pub reason: String,
}

/// Returns the rules, if any were ever set.
pub async fn current(db: &Database) -> Result<Option<RoutingRulesRow>> {
    db.read(
        r"/* routing_rules::current */
          SELECT rules, set_at, set_by, reason
            FROM routing_rules
           WHERE id = 1",
    )
    .fetch_optional()
    .await
    .sql_context("reading the routing rules")
}

/// Replaces the rules. The caller validates them.
pub async fn set(db: &Database, rules: &str, set_by: &str, reason: &str) -> Result<()> {
    // Only a transaction writes the handle's audit entries.
    let mut tx = Tx::begin(db).await?;
    tx.query(
        r"/* routing_rules::set */
          INSERT INTO routing_rules (id, rules, set_at, set_by, reason)
          VALUES (1, $1, (SELECT now FROM clock), $2, $3)
              ON CONFLICT (id) DO UPDATE
             SET rules = excluded.rules,
                 set_at = excluded.set_at,
                 set_by = excluded.set_by,
                 reason = excluded.reason",
    )
    .bind(rules)
    .bind(set_by)
    .bind(reason)
    .execute()
    .await
    .sql_context("setting the routing rules")?;
    tx.commit().await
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
        .await
        .sql_context("reading fileserver versions and labels")?;

    let mut by_fileserver = BTreeMap::<FileserverId, Attributes>::new();
    for AttributeRow { id, agent_version, key, value } in rows {
        let entry = by_fileserver.entry(id).or_default();
        entry.version = agent_version.unwrap_or_default();
        entry.labels.0.extend(key.zip(value));
    }
    Ok(by_fileserver)
}

/// Describes `replicas` to the rules, in the same order.
pub fn sources<'a>(
    replicas: &'a [ReadReplica],
    attributes: &'a BTreeMap<FileserverId, Attributes>,
) -> Vec<ReadSource<'a>> {
    let describe = |replica: &'a ReadReplica| ReadSource {
        name: &replica.endpoint.name,
        rack: &replica.rack,
        attributes: attributes.get(&replica.fileserver),
    };
    replicas.iter().map(describe).collect()
}
