//! The repository write lock: a lease that lets an attempt block pushes between copying and
//! comparing.
//!
//! The lock is acquired with the claim, renewed with the attempt's lease and released when the
//! attempt ends; otherwise it expires. While it is held, routers reject pushes with the lock's
//! reason.
use crate::transaction::{Tx, within};
use crate::values::Ids;
use crate::{Database, Result, SqlContext, on_writer};
use trued_model::DurationMs;
use trued_model::id::AttemptId;

/// Reason shown to Git clients.
const REASON: &str =
    "its replicas are being resynchronized after earlier attempts were ineffective";

/// Acquires the lock for the claimed attempts whose plans request it. Few do.
pub(super) async fn acquire(tx: &mut Tx, claimed: &Ids, lease: DurationMs) -> Result<()> {
    if claimed.0.is_empty() {
        return Ok(());
    }
    let sql = tx.engine().sql(
        "/* attempts::lock_writes, sqlite */ UPDATE repositories \
         SET write_lock_until = (SELECT now \
         FROM clock) + $2, write_lock_reason = $3, write_lock_attempt = a.id FROM attempts a \
         WHERE a.id IN (SELECT value FROM json_each($1)) AND a.plan->>'write_lock' = 1 \
         AND repositories.id = a.repository_id",
        "/* attempts::lock_writes, postgres */ UPDATE repositories \
         SET write_lock_until = (SELECT now \
         FROM clock) + $2, write_lock_reason = $3, write_lock_attempt = a.id FROM attempts a \
         WHERE a.id = ANY($1) AND a.plan->>'write_lock' = 'true' \
         AND repositories.id = a.repository_id",
    );
    within!(tx, c => sqlx::query(sql).bind(claimed).bind(lease).bind(REASON).execute(c).await.map(drop))
        .sql_context("acquiring write locks")
}

/// Releases the locks of these attempts. Their rows must still exist.
pub(super) async fn release(tx: &mut Tx, attempts: &Ids) -> Result<()> {
    let sql = tx.engine().sql(
        "/* attempts::unlock_writes, sqlite */ UPDATE repositories \
         SET write_lock_until = NULL, write_lock_reason = NULL, write_lock_attempt = NULL \
         WHERE id IN (SELECT repository_id FROM attempts WHERE id IN (SELECT value \
         FROM json_each($1))) AND write_lock_attempt IN (SELECT value FROM json_each($1))",
        "/* attempts::unlock_writes, postgres */ UPDATE repositories SET write_lock_until = NULL, \
           write_lock_reason = NULL, write_lock_attempt = NULL \
          WHERE id = ANY (ARRAY(SELECT repository_id FROM attempts WHERE id = ANY($1))) \
            AND write_lock_attempt = ANY($1)",
    );
    within!(tx, c => sqlx::query(sql).bind(attempts).execute(c).await.map(drop))
        .sql_context("releasing write locks")
}

/// Renews an attempt's write lock. Returns `false` if the lock was lost, so pushes are no longer
/// blocked.
///
/// # Errors
/// Fails on a database error.
pub async fn renew_write_lock(
    db: &Database,
    id: AttemptId,
    epoch: i64,
    lease: DurationMs,
) -> Result<bool> {
    let renewed = on_writer!(db, p => sqlx::query(
        "/* attempts::renew_write_lock */ UPDATE repositories SET write_lock_until = (SELECT now \
         FROM clock) + $3 WHERE write_lock_attempt = $1 AND write_lock_until >= (SELECT now \
         FROM clock) AND id = (SELECT repository_id FROM attempts WHERE id = $1 AND epoch = $2 \
         AND state = 'running')",
    )
    .bind(id).bind(epoch).bind(lease).execute(p).await.map(|result| result.rows_affected()))
    .sql_context("renewing a write lock")?;
    Ok(renewed == 1)
}
