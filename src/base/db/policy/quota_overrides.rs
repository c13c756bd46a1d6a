//! Temporary overrides of quotas. Expired rows are ignored, and deleted when an override is set.

use trued_model::Timestamp;
use trued_model::traffic::{Account, QuotaOverride};

use crate::engine::transaction::Tx;
use crate::{Database, DatabaseError, Result, SqlContext};

/// Maximum number of overrides. Every agent receives all of them. The limit is deliberately
/// approximate: on PostgreSQL, concurrent inserts do not count each other and can exceed it.
pub(crate) const MAX_OVERRIDES: i64 = 1_000;

/// An override with its origin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuotaOverrideRow {
    pub quota: QuotaOverride,
    pub set_by: String,
    pub reason: String,
}

/// A row of `quota_overrides` whose values are not validated yet.
#[derive(sqlx_macros::FromRow)]
struct StoredOverride {
    dimension: String,
    name: String,
    percent: i64,
    expires_at: Timestamp,
    set_by: String,
    reason: String,
}

impl StoredOverride {
    fn decode(self) -> Option<QuotaOverrideRow> {
        let dimension = self.dimension.parse().ok();
        let account = dimension.and_then(|dimension| Account::parse(dimension, &self.name));
        let (Some(account), Ok(percent)) = (account, self.percent.try_into()) else {
            tracing::warn!(
                dimension = self.dimension,
                name = self.name,
                percent = self.percent,
                "ignoring a quota override with an invalid account or percentage"
            );
            return None;
        };
        let quota = QuotaOverride { account, percent, expires_at: self.expires_at };
        Some(QuotaOverrideRow { quota, set_by: self.set_by, reason: self.reason })
    }
}

/// Returns the overrides that have not expired, in an order that depends only on their accounts.
pub async fn current(db: &Database) -> Result<Vec<QuotaOverrideRow>> {
    let rows: Vec<StoredOverride> = db
        .read(
            r"/* quota_overrides::current */
              SELECT dimension, name, percent, expires_at, set_by, reason
                FROM quota_overrides
               WHERE expires_at > (SELECT now FROM clock)
               ORDER BY dimension, name",
        )
        .fetch_all()
        .await
        .sql_context("reading quota overrides")?;
    // A row that was edited by hand must not disable the other overrides.
    Ok(rows.into_iter().filter_map(StoredOverride::decode).collect())
}

fn limit_reached() -> DatabaseError {
    DatabaseError::Rejected(format!(
        "the limit of {MAX_OVERRIDES} quota overrides is reached; unset one first"
    ))
}

/// Fails as [`set`] would if other accounts already have the maximum number of overrides.
pub async fn check_limit(db: &Database, account: &Account) -> Result<()> {
    let name = account.name();
    let count: i64 = db
        .read(
            r"/* quota_overrides::check_limit */
              SELECT count(*)
                FROM quota_overrides
               WHERE (dimension <> $1 OR name <> $2)
                 AND expires_at > (SELECT now FROM clock)",
        )
        .bind(account.dimension())
        .bind(name.as_str())
        .scalar()
        .await
        .sql_context("counting quota overrides")?;
    if count < MAX_OVERRIDES { Ok(()) } else { Err(limit_reached()) }
}

/// Creates or replaces the override of an account.
///
/// # Errors
/// Fails if other accounts already have the maximum number of overrides.
pub async fn set(db: &Database, quota: &QuotaOverride, set_by: &str, reason: &str) -> Result<()> {
    let dimension = quota.account.dimension();
    let name = quota.account.name();
    let mut tx = Tx::begin(db).await?;
    tx.query(
        r"/* quota_overrides::delete_expired */
          DELETE FROM quota_overrides
           WHERE expires_at <= (SELECT now FROM clock)",
    )
    .execute()
    .await
    .sql_context("expiring quota overrides")?;

    // The count omits this account, so that its override can be replaced at the limit.
    let written = tx
        .query(
            r"/* quota_overrides::set */
              INSERT INTO quota_overrides (dimension, name, percent, expires_at, set_by, reason)
              SELECT $1, $2, $3, $4, $5, $6
               WHERE (SELECT count(*)
                        FROM quota_overrides
                       WHERE dimension <> $1 OR name <> $2) < $7
                  ON CONFLICT (dimension, name) DO UPDATE
                 SET percent = excluded.percent,
                     expires_at = excluded.expires_at,
                     set_by = excluded.set_by,
                     reason = excluded.reason",
        )
        .bind(dimension)
        .bind(name.as_str())
        .bind(i64::from(quota.percent))
        .bind(quota.expires_at)
        .bind(set_by)
        .bind(reason)
        .bind(MAX_OVERRIDES)
        .execute()
        .await
        .sql_context("setting a quota override")?;
    if written == 0 {
        return Err(limit_reached());
    }
    tx.commit().await
}

/// Deletes the override of an account. Returns whether it had one.
pub async fn unset(db: &Database, account: &Account) -> Result<bool> {
    let dimension = account.dimension();
    let name = account.name();
    // Only a transaction writes the handle's audit entries.
    let mut tx = Tx::begin(db).await?;
    let deleted = tx
        .query(
            r"/* quota_overrides::unset */
              DELETE FROM quota_overrides
               WHERE dimension = $1 AND name = $2",
        )
        .bind(dimension)
        .bind(name.as_str())
        .execute()
        .await
        .sql_context("unsetting a quota override")?;
    tx.commit_if_changed(deleted).await
}
