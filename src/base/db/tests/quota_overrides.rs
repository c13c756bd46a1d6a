//! Tests of the expiry and the limit of quota overrides.

use trued_model::Timestamp;
use trued_model::traffic::{Account, QuotaOverride};

use super::{execute, on_each_engine, query_i64};
use crate::quota_overrides::{self, MAX_OVERRIDES};
use crate::{Database, Result};

async fn set(db: &Database, user: &str, percent: u8) -> Result<()> {
    let quota =
        QuotaOverride { account: Account::User(user.into()), percent, expires_at: Timestamp::MAX };
    quota_overrides::set(db, &quota, "ann", "test").await
}

on_each_engine! {
    async fn limit_counts_only_unexpired_overrides_of_other_accounts(db) {
        set(db, "ci", 5).await.unwrap();
        execute(
            db,
            r"WITH RECURSIVE n (i) AS (
                SELECT 1
                 UNION ALL
                SELECT i + 1
                  FROM n
                 WHERE i < 999
              )
              INSERT INTO quota_overrides
              SELECT 'repository', CAST(i AS TEXT), percent, expires_at, set_by, reason
                FROM n, quota_overrides",
        )
        .await;
        assert_eq!(query_i64(db, "SELECT count(*) FROM quota_overrides").await, MAX_OVERRIDES);
        let error = set(db, "bot", 5).await.unwrap_err().to_string();
        assert!(error.contains("limit of 1000 quota overrides"), "{error}");
        quota_overrides::check_limit(db, &Account::User("bot".into())).await.unwrap_err();
        quota_overrides::check_limit(db, &Account::User("ci".into())).await.unwrap();
        set(db, "ci", 7).await.unwrap();

        execute(db, "UPDATE quota_overrides SET expires_at = 1 WHERE name <> 'ci'").await;
        let current = quota_overrides::current(db).await.unwrap();
        assert_eq!(current.iter().map(|row| row.quota.percent).collect::<Vec<_>>(), [7]);
        set(db, "bot", 5).await.unwrap();
        assert_eq!(query_i64(db, "SELECT count(*) FROM quota_overrides").await, 2);
    }
}
