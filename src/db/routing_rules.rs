//! The fleet's routing rules, and the fileserver attributes that they select on.

use super::routing::ReadReplica;
use super::transaction::{Tx, within};
use super::{Database, Result, SqlContext, on};
use std::collections::BTreeMap;
use trued_model::Timestamp;
use trued_model::id::FileserverId;
use trued_model::routing_rules::{Attributes, Candidate};

/// The stored rules with their origin.
#[derive(Debug, Clone, PartialEq, Eq, sqlx::FromRow)]
pub struct RoutingRulesRow {
    /// The text of the rules.
    pub rules: String,
    /// When they were set.
    pub set_at: Timestamp,
    /// The operator who set them.
    pub set_by: String,
    /// The operator's reason.
    pub reason: String,
}

/// Returns the rules, if any were ever set.
///
/// # Errors
/// Fails on a database error.
pub async fn current(db: &Database) -> Result<Option<RoutingRulesRow>> {
    on!(db, p => sqlx::query_as(
        "/* routing_rules::current */ SELECT rules, set_at, set_by, reason FROM routing_rules \
         WHERE id = 1",
    )
    .fetch_optional(p).await)
    .sql_context("reading the routing rules")
}

/// Replaces the rules. The caller validates them.
///
/// # Errors
/// Fails on a database error.
pub async fn set(db: &Database, rules: &str, set_by: &str, reason: &str) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    within!(&mut tx, c => sqlx::query(
        "/* routing_rules::set */ INSERT INTO routing_rules (id, rules, set_at, set_by, reason) \
         VALUES (1, $1, (SELECT now FROM clock), $2, $3) ON CONFLICT (id) DO UPDATE \
         SET rules = excluded.rules, set_at = excluded.set_at, set_by = excluded.set_by, \
         reason = excluded.reason",
    )
    .bind(rules).bind(set_by).bind(reason).execute(c).await.map(drop))
    .sql_context("setting the routing rules")?;
    tx.commit().await
}

/// A fileserver and its agent version, with one label if it has any.
type AttributeRow = (FileserverId, Option<String>, Option<String>, Option<String>);

/// Returns the agent version and labels of every fileserver.
///
/// # Errors
/// Fails on a database error.
pub async fn attributes(db: &Database) -> Result<BTreeMap<FileserverId, Attributes>> {
    let rows: Vec<AttributeRow> = on!(db, p => sqlx::query_as(
        "/* routing_rules::attributes */ SELECT f.id, f.agent_version, l.key, l.value \
         FROM fileservers f LEFT JOIN fileserver_labels l ON l.fileserver_id = f.id",
    )
    .fetch_all(p).await)
    .sql_context("reading fileserver versions and labels")?;
    let mut all = BTreeMap::<FileserverId, Attributes>::new();
    for (id, version, key, value) in rows {
        let entry = all.entry(id).or_default();
        entry.version = version.unwrap_or_default();
        entry.labels.0.extend(key.zip(value));
    }
    Ok(all)
}

/// Describes `replicas` to the rules, in the same order.
#[must_use]
pub fn candidates<'a>(
    replicas: &'a [ReadReplica],
    attributes: &'a BTreeMap<FileserverId, Attributes>,
) -> Vec<Candidate<'a>> {
    let describe = |replica: &'a ReadReplica| Candidate {
        name: &replica.endpoint.name,
        rack: &replica.rack,
        attributes: attributes.get(&replica.fileserver),
    };
    replicas.iter().map(describe).collect()
}
