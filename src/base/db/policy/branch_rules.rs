//! The fleet's branch rules: one JSON document with a version, in a row that always exists.

use std::ops::RangeInclusive;

use trued_model::branch_rules::{BranchRule, BranchRules};
use trued_model::id::RepositoryId;

use crate::engine::transaction::{Transactional, Tx, retry_conflicts};
use crate::{Database, DatabaseError, Result};

#[derive(sqlx_macros::FromRow)]
struct StoredRules {
    version: i64,
    rules: String,
}

impl StoredRules {
    fn decode(&self) -> Result<BranchRules> {
        BranchRules::from_json(self.version, &self.rules).map_err(|error| {
            DatabaseError::InvalidData(format!("the branch rules are unreadable: {error}"))
        })
    }
}

const CURRENT: &str = r"/* branch_rules::current */
    SELECT version, rules
      FROM branch_rules
     WHERE id = 1";

pub async fn current(db: &Database) -> Result<BranchRules> {
    let row: StoredRules = db.read(CURRENT).fetch_one().await?;
    row.decode()
}

pub async fn version(db: &Database) -> Result<i64> {
    db.read(
        r"/* branch_rules::version */
          SELECT version
            FROM branch_rules
           WHERE id = 1",
    )
    .scalar()
    .await
}

/// Adds a rule, or replaces the one with its name.
///
/// # Errors
/// Fails if the rule is invalid or the rules would exceed their limits.
pub async fn set(db: &dyn Transactional, rule: &BranchRule) -> Result<()> {
    retry_conflicts(|| try_set(db, rule)).await
}

async fn try_set(db: &dyn Transactional, rule: &BranchRule) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    let mut rules = lock(&mut tx).await?;
    rules.set(rule.clone()).map_err(|error| DatabaseError::Rejected(error.to_string()))?;
    commit_change(tx, rules).await
}

/// Deletes a rule. Returns whether it existed.
pub async fn remove(db: &dyn Transactional, name: &str) -> Result<bool> {
    retry_conflicts(|| try_remove(db, name)).await
}

async fn try_remove(db: &dyn Transactional, name: &str) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    let mut rules = lock(&mut tx).await?;
    let Some(position) = rules.rules.iter().position(|rule| rule.name == name) else {
        return Ok(false);
    };
    rules.rules.remove(position);
    commit_change(tx, rules).await?;
    Ok(true)
}

/// Replaces the rules with those from an agent, if they are newer. Returns whether they were. See
/// [`BranchRules::adopted_by`] for `highest`.
pub async fn adopt(
    db: &dyn Transactional,
    found: &BranchRules,
    highest: RepositoryId,
) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    let stored = lock(&mut tx).await?;
    if stored.version >= found.version {
        return Ok(false);
    }
    write(&mut tx, &found.clone().adopted_by(&stored, highest)).await?;
    tx.commit().await?;
    Ok(true)
}

/// Makes the rules that select by label apply to repositories that are restored without labels.
pub(crate) async fn assume_labels(tx: &mut Tx, ids: RangeInclusive<RepositoryId>) -> Result<()> {
    let stored = lock(tx).await?;
    let mut changed = stored.clone();
    for rule in &mut changed.rules {
        rule.assume_labels(&ids);
    }
    if changed == stored {
        return Ok(());
    }
    // Not the time, which would supersede newer rules on a fileserver that is yet to be scanned.
    changed.version = changed.version.saturating_add(1);
    write(tx, &changed).await
}

/// Reads the rules and locks them until the transaction ends.
async fn lock(tx: &mut Tx) -> Result<BranchRules> {
    let row: StoredRules = tx.query_locking(CURRENT, "FOR UPDATE").fetch_one().await?;
    row.decode()
}

/// Commits an operator's change. Its version is the time if possible, so that a restored database
/// does not reuse a version that routers or agents know with other rules.
async fn commit_change(mut tx: Tx, mut rules: BranchRules) -> Result<()> {
    let now = tx.now().await?;
    rules.version = rules.version.saturating_add(1).max(now.as_millis());
    write(&mut tx, &rules).await?;
    tx.commit().await
}

async fn write(tx: &mut Tx, rules: &BranchRules) -> Result<()> {
    let json = rules.to_json();
    tx.query(
        r"/* branch_rules::write */
          UPDATE branch_rules
             SET version = $1,
                 rules = $2
           WHERE id = 1",
    )
    .bind(rules.version)
    .bind(json.as_str())
    .execute()
    .await?;
    Ok(())
}
