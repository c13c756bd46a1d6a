//! Temporary overrides of quotas. Expired rows are ignored, and deleted when an override is set.

use super::transaction::{Tx, within};
use super::{Database, DatabaseError, Result, SqlContext, on};
use trued_model::Timestamp;
use trued_model::traffic::{Account, QuotaOverride};

/// Maximum number of overrides. Every agent receives all of them.
pub(crate) const MAX_OVERRIDES: i64 = 1_000;

/// An override with its origin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuotaOverrideRow {
    /// The override.
    pub quota: QuotaOverride,
    /// The operator who set it.
    pub set_by: String,
    /// The operator's reason.
    pub reason: String,
}

/// Returns the overrides that have not expired, in an order that depends only on their accounts.
///
/// # Errors
/// Fails on a database error.
pub async fn current(db: &Database) -> Result<Vec<QuotaOverrideRow>> {
    let rows: Vec<(String, String, i64, Timestamp, String, String)> = on!(db, p => sqlx::query_as(
        "/* quota_overrides::current */ SELECT dimension, name, percent, expires_at, set_by, \
         reason FROM quota_overrides WHERE expires_at > (SELECT now FROM clock) \
         ORDER BY dimension, name",
    )
    .fetch_all(p).await)
    .sql_context("reading quota overrides")?;
    // A row that was edited by hand must not disable the other overrides.
    let valid = rows.into_iter().filter_map(|row| {
        let (dimension, name, percent, expires_at, set_by, reason) = row;
        let account = Account::parse(dimension.parse().ok()?, &name)?;
        let quota = QuotaOverride { account, percent: percent.try_into().ok()?, expires_at };
        Some(QuotaOverrideRow { quota, set_by, reason })
    });
    Ok(valid.collect())
}

/// Creates or replaces the override of an account.
///
/// # Errors
/// Fails if other accounts already have the maximum number of overrides, or on a database error.
pub async fn set(db: &Database, quota: &QuotaOverride, set_by: &str, reason: &str) -> Result<()> {
    let (dimension, name) = (quota.account.dimension(), quota.account.name());
    let mut tx = Tx::begin(db).await?;
    within!(&mut tx, c => sqlx::query(
        "/* quota_overrides::prune */ DELETE FROM quota_overrides \
         WHERE expires_at <= (SELECT now FROM clock)",
    )
    .execute(c).await.map(drop))
    .sql_context("pruning quota overrides")?;
    let written = within!(&mut tx, c => sqlx::query(
        "/* quota_overrides::set */ INSERT INTO quota_overrides (dimension, name, percent, \
         expires_at, set_by, reason) SELECT $1, $2, $3, $4, $5, $6 \
         WHERE (SELECT count(*) FROM quota_overrides WHERE dimension <> $1 OR name <> $2) < $7 \
         ON CONFLICT (dimension, name) DO UPDATE SET percent = excluded.percent, \
         expires_at = excluded.expires_at, set_by = excluded.set_by, reason = excluded.reason",
    )
    .bind(dimension.as_str()).bind(name.as_str()).bind(i64::from(quota.percent))
    .bind(quota.expires_at).bind(set_by).bind(reason).bind(MAX_OVERRIDES)
    .execute(c).await.map(|result| result.rows_affected()))
    .sql_context("setting a quota override")?;
    if written == 0 {
        return Err(DatabaseError::Rejected(format!(
            "the limit of {MAX_OVERRIDES} quota overrides is reached; unset one first"
        )));
    }
    tx.commit().await
}

/// Deletes the override of an account, if it has one.
///
/// # Errors
/// Fails on a database error.
pub async fn unset(db: &Database, account: &Account) -> Result<()> {
    let (dimension, name) = (account.dimension(), account.name());
    let mut tx = Tx::begin(db).await?;
    within!(&mut tx, c => sqlx::query(
        "/* quota_overrides::unset */ DELETE FROM quota_overrides \
         WHERE dimension = $1 AND name = $2",
    )
    .bind(dimension.as_str()).bind(name.as_str()).execute(c).await.map(drop))
    .sql_context("unsetting a quota override")?;
    tx.commit().await
}
