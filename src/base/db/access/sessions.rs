//! Browser sessions. A session is valid only while the API token that created it is.

use std::time::Duration;

use trued_model::Millis;
use trued_model::clock_state::TOLERANCE;
use trued_model::operator::Operator;

use super::tokens;
use crate::engine::transaction::Tx;
use crate::{Database, Result};

/// How long a session lasts at most.
pub const SESSION_TTL: Duration = Duration::from_hours(12);

/// Maximum number of sessions per token. Those that expire first are evicted. Concurrent logins can
/// exceed it until the next login.
const MAX_SESSIONS_PER_TOKEN: i64 = 100;

/// Returns the operator for the hash of a session cookie, if the session is valid. One that
/// expires later than a new one would began under a wrong date, and is not.
pub async fn authenticate(db: &Database, hash: &[u8; 32]) -> Result<Option<Operator>> {
    let token_hash: Option<Vec<u8>> = db
        .read(
            r"/* sessions::authenticate */
              SELECT token_hash
                FROM sessions
               WHERE hash = $1
                 AND expires_at - (SELECT now FROM clock) BETWEEN 1 AND $2",
        )
        .bind(hash.as_slice())
        .bind(Millis::from(SESSION_TTL + TOLERANCE))
        .optional_scalar()
        .await?;
    let Some(token_hash) = token_hash else { return Ok(None) };
    tokens::authenticate_operator(db, &token_hash).await
}

/// Creates a browser session for a token and deletes expired sessions.
pub async fn create(
    db: &Database,
    token_hash: &[u8; 32],
    hash: &[u8; 32],
    ttl: Duration,
) -> Result<()> {
    let mut tx = Tx::begin(db).await?;

    tx.query(
        r"/* sessions::evict */
          DELETE FROM sessions
           WHERE expires_at <= (SELECT now FROM clock)
              OR token_hash = $1
                 AND hash NOT IN (SELECT hash
                                    FROM sessions
                                   WHERE token_hash = $1
                                   ORDER BY expires_at DESC
                                   LIMIT $2)",
    )
    .bind(token_hash.as_slice())
    // Leave room for the new session.
    .bind(MAX_SESSIONS_PER_TOKEN - 1)
    .execute()
    .await?;

    tx.query(
        r"/* sessions::create */
          INSERT INTO sessions (hash, token_hash, expires_at)
          SELECT $1, $2, now + $3
            FROM clock",
    )
    .bind(hash.as_slice())
    .bind(token_hash.as_slice())
    .bind(Millis::from(ttl))
    .execute()
    .await?;
    tx.commit().await
}

pub async fn delete(db: &Database, hash: &[u8; 32]) -> Result<()> {
    db.write(
        r"/* sessions::delete */
          DELETE FROM sessions
           WHERE hash = $1",
    )
    .bind(hash.as_slice())
    .execute()
    .await?;
    Ok(())
}
