//! Exceptions to the policy. Expired rows are ignored until housekeeping deletes them.
//!
//! A pause is the emergency brake, so a write locks nothing but its own row.

use trued_model::Timestamp;
use trued_model::exception::{Effect, Exception, ExceptionKind};

use crate::engine::transaction::{Transactional, Tx};
use crate::{Database, Result};

/// An [`Exception`] whose effect is still JSON text.
#[derive(sqlx_macros::FromRow)]
struct ExceptionRow {
    id: i64,
    effect: String,
    author: String,
    reason: String,
    since: Timestamp,
    until: Option<Timestamp>,
}

impl ExceptionRow {
    fn decode(self) -> Option<Exception> {
        let Self { id, effect, author, reason, since, until } = self;
        let effect = serde_json::from_str(&effect)
            .inspect_err(|error| tracing::warn!(id, %error, "ignoring an invalid exception"))
            .ok()?;
        Some(Exception { id, effect, author, reason, since, until })
    }
}

/// Returns the exceptions in force, ordered by ID.
pub async fn all(db: &Database) -> Result<Vec<Exception>> {
    read(db, "").await
}

/// Returns the exceptions in force of one kind, ordered by ID.
pub async fn of_kind(db: &Database, kind: ExceptionKind) -> Result<Vec<Exception>> {
    read(db, kind.as_str()).await
}

async fn read(db: &Database, kind: &str) -> Result<Vec<Exception>> {
    let rows: Vec<ExceptionRow> = db
        .read(
            r"/* exceptions::read */
              SELECT id, effect, author, reason, since, until
                FROM exceptions
               WHERE ($1 = '' OR kind = $1)
                 AND (until IS NULL OR until > (SELECT now FROM clock))
               ORDER BY id",
        )
        .bind(kind)
        .fetch_all()
        .await?;
    // A row that was edited by hand must not disable the others.
    Ok(rows.into_iter().filter_map(ExceptionRow::decode).collect())
}

/// Adds an exception, or replaces the one with the same target. Returns its ID.
pub async fn put(
    db: &dyn Transactional,
    effect: &Effect,
    author: &str,
    reason: &str,
    until: Option<Timestamp>,
) -> Result<i64> {
    let target = effect.target();
    let json = serde_json::json!(effect).to_string();
    // Only a transaction writes the handle's audit entries.
    let mut tx = Tx::begin(db).await?;
    let id = tx
        .query(
            r"/* exceptions::put */
              INSERT INTO exceptions (kind, target, effect, author, reason, since, until)
              VALUES ($1, $2, $3, $4, $5, (SELECT now FROM clock), $6)
                  ON CONFLICT (kind, target) DO UPDATE
                 SET effect = excluded.effect,
                     author = excluded.author,
                     reason = excluded.reason,
                     since = excluded.since,
                     until = excluded.until
              RETURNING id",
        )
        .bind(effect.kind().as_str())
        .bind(target.as_str())
        .bind(json.as_str())
        .bind(author)
        .bind(reason)
        .bind(until)
        .scalar()
        .await?;
    tx.commit().await?;
    Ok(id)
}

/// Deletes an exception. Returns whether it existed.
pub async fn end(db: &dyn Transactional, id: i64) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    let deleted = tx
        .query(
            r"/* exceptions::end */
              DELETE FROM exceptions
               WHERE id = $1",
        )
        .bind(id)
        .execute()
        .await?;
    tx.commit_if_changed(deleted).await
}

/// Removes the expiry from the goal's pause, if one is in force.
pub(crate) async fn keep_paused(tx: &mut Tx, goal: &str) -> Result<()> {
    tx.query(
        r"/* exceptions::keep_paused */
          UPDATE exceptions
             SET until = NULL
           WHERE kind = 'pause' AND target = $1 AND until > (SELECT now FROM clock)",
    )
    .bind(goal)
    .execute()
    .await?;
    Ok(())
}
