//! Expiring rights by name, on the database's clock.
//!
//! A lease is a row and not a session's lock: it outlives a connection, and nobody's
//! dropped connection takes it away.
use super::{Database, Doing, Result, on, on_writer};
use crate::model::Millis;

/// A lease that ends so much later than a new one was given before the clock went back. Whoever holds it may be dead, and then
/// nobody would have it until the clock has caught up; one that lives loses it as when the clock jumps ahead.
const AHEAD: Millis = 60_000;

/// Takes or renews the lease for `ttl`, which is the same for all who want it; `false` when another holds it.
///
/// # Errors
/// When the engine fails.
pub async fn acquire(db: &Database, name: &str, holder: &str, ttl: Millis) -> Result<bool> {
    let taken = on_writer!(db, p => sqlx::query(
        "/* leases::acquire */ INSERT INTO leases (name, holder, until) \
         SELECT $1, $2, now + CAST($3 AS BIGINT) FROM clock WHERE true \
         ON CONFLICT (name) DO UPDATE SET holder = excluded.holder, until = excluded.until \
          WHERE leases.holder = excluded.holder OR leases.until < (SELECT now FROM clock) \
             OR leases.until > excluded.until + CAST($4 AS BIGINT)",
    )
    .bind(name).bind(holder).bind(ttl).bind(AHEAD)
    .execute(p).await.map(|done| done.rows_affected()))
    .doing("taking a lease")?;
    Ok(taken == 1)
}

/// Whether somebody holds a lease whose name begins so. They are given for `ttl`: one that ends later than that is from
/// before the clock went back, and does not count.
///
/// # Errors
/// When the engine fails.
pub async fn any(db: &Database, prefix: &str, ttl: Millis) -> Result<bool> {
    on!(db, p => sqlx::query_scalar(
        "/* leases::any */ SELECT EXISTS (SELECT 1 FROM leases l, clock c \
          WHERE l.name LIKE CAST($1 AS TEXT) || '%' AND l.until BETWEEN c.now AND c.now + CAST($2 AS BIGINT))",
    )
    .bind(prefix).bind(ttl)
    .fetch_one(p).await)
    .doing("looking for a lease")
}

/// Gives it back, if it is `holder`'s.
///
/// # Errors
/// When the engine fails.
pub async fn release(db: &Database, name: &str, holder: &str) -> Result<()> {
    on_writer!(db, p => sqlx::query(
        "/* leases::release */ DELETE FROM leases WHERE name = $1 AND holder = $2",
    )
    .bind(name).bind(holder)
    .execute(p).await.map(drop))
    .doing("giving back a lease")
}
