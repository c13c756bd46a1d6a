//! Named leases that expire by the database clock.
//!
//! A lease is a row rather than a session lock, so it survives a dropped connection.

use std::time::Duration;

use trued_model::Millis;

use crate::{Database, Result};

/// A lease that outlasts a new one by this much predates a backward clock step and may be taken
/// over. Its holder may be dead, which would block the lease until the clock catches up. A live
/// holder loses it, as after a forward clock step.
const CLOCK_STEP_THRESHOLD: Duration = Duration::from_mins(1);

/// Acquires or renews a lease for `ttl`, which must be the same for all contenders. Returns `false`
/// if another holder has it.
pub async fn acquire(db: &Database, name: &str, holder: &str, ttl: Duration) -> Result<bool> {
    // Without `WHERE true`, SQLite would parse `ON CONFLICT` as the start of a join condition.
    let acquired = db
        .write(
            r"/* leases::acquire */
              INSERT INTO leases (name, holder, until)
              SELECT $1, $2, now + CAST($3 AS BIGINT)
                FROM clock
               WHERE true
                  ON CONFLICT (name) DO UPDATE
                 SET holder = excluded.holder, until = excluded.until
               WHERE leases.holder = excluded.holder
                  OR leases.until < (SELECT now FROM clock)
                  OR leases.until > excluded.until + CAST($4 AS BIGINT)",
        )
        .bind(name)
        .bind(holder)
        .bind(Millis::from(ttl))
        .bind(Millis::from(CLOCK_STEP_THRESHOLD))
        .execute()
        .await?;
    Ok(acquired == 1)
}

/// Returns whether any lease whose name starts with `prefix` is held. Ignores leases with more than
/// `ttl` remaining, which predate a backward clock step.
pub async fn any_held(db: &Database, prefix: &str, ttl: Duration) -> Result<bool> {
    db.read(
        r"/* leases::any_held */
          SELECT EXISTS (SELECT 1
                           FROM leases l, clock c
                          WHERE l.name LIKE CAST($1 AS TEXT) || '%'
                            AND l.until BETWEEN c.now AND c.now + CAST($2 AS BIGINT))",
    )
    .bind(prefix)
    .bind(Millis::from(ttl))
    .scalar()
    .await
}

/// Releases the lease if `holder` holds it.
pub async fn release(db: &Database, name: &str, holder: &str) -> Result<()> {
    db.write(
        r"/* leases::release */
          DELETE FROM leases
           WHERE name = $1 AND holder = $2",
    )
    .bind(name)
    .bind(holder)
    .execute()
    .await?;
    Ok(())
}
