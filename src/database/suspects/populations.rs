//! The audit of the populations: what `counters` says of the fleet and of each fileserver, against their rows.
//!
//! Counting reads all there is, which takes minutes at a hundred million replicas: it holds no lock and no lease, and
//! nobody may wait for it.
use crate::database::transaction::{Tx, retrying, within};
use crate::database::{Database, Doing, Engine, Result, on, timeouts};

/// What is wrong with one counter.
#[derive(Debug, Clone, sqlx::FromRow)]
pub struct Miscount {
    name: String,
    /// What the rows are more than it says.
    difference: i64,
    /// Corrections that had been made when it was counted.
    corrections: i64,
}

/// Counts all there is. One statement sees rows and counters as of one moment, and triggers change both in one
/// transaction: so the difference is what is wrong, whatever is placed meanwhile.
///
/// # Errors
/// When the engine fails.
pub async fn count(db: &Database) -> Result<Vec<Miscount>> {
    // A fileserver that never held anything has no counter, and needs none.
    let text = "/* suspects::populations */ WITH held (name, value) AS MATERIALIZED ( \
           SELECT 'replicas@' || CAST(f.id AS TEXT), \
                  (SELECT count(*) FROM replicas r WHERE r.fileserver_id = f.id) FROM fileservers f), \
         counted (name, value) AS ( \
           SELECT name, value FROM held \
           UNION ALL SELECT 'replicas', CAST(COALESCE(sum(value), 0) AS BIGINT) FROM held \
           UNION ALL SELECT 'fileservers', count(*) FROM held \
           UNION ALL SELECT 'repositories', count(*) FROM repositories) \
         SELECT n.name, n.value - COALESCE(c.value, 0) AS difference, \
                (SELECT value FROM counters WHERE name = 'populations_mended') AS corrections \
           FROM counted n LEFT JOIN counters c ON c.name = n.name WHERE n.value <> COALESCE(c.value, 0)";
    let doing = "counting the populations";
    if db.engine() == Engine::Sqlite {
        // A transaction would hold the write lock.
        return on!(db, p => sqlx::query_as(text).fetch_all(p).await).doing(doing);
    }
    let mut tx = timeouts::begin(db, timeouts::BULK).await?;
    let miscounts = within!(&mut tx, c => sqlx::query_as(text).fetch_all(c).await).doing(doing)?;
    tx.commit().await?;
    Ok(miscounts)
}

/// Adds the differences of one count, and counts each as drift; returns how many. It stops where another has corrected
/// anything since that count: both would take the same difference away.
///
/// # Errors
/// When the engine fails; what is left then is found by the next count.
pub async fn mend(db: &Database, wrong: &[Miscount]) -> Result<i64> {
    let mut mended = 0;
    for one in wrong {
        if !retrying!(correct(db, one, one.corrections + mended).await)? {
            break;
        }
        mended += 1;
    }
    Ok(mended)
}

/// One counter in a transaction of its own: whoever changes placements locks several, in an order of their own.
async fn correct(db: &Database, wrong: &Miscount, corrections: i64) -> Result<bool> {
    let doing = "mending the populations";
    let mut tx = Tx::begin(db).await?;
    let next = within!(&mut tx, c => sqlx::query(
        "/* suspects::next_correction */ UPDATE counters SET value = value + 1 \
          WHERE name = 'populations_mended' AND value = $1",
    )
    .bind(corrections).execute(c).await.map(|done| done.rows_affected() > 0))
    .doing(doing)?;
    if !next {
        return Ok(false);
    }
    within!(&mut tx, c => sqlx::query(
        "/* suspects::mend_population */ INSERT INTO counters (name, value) VALUES ($1, $2) \
             ON CONFLICT (name) DO UPDATE SET value = counters.value + excluded.value",
    )
    .bind(&wrong.name).bind(wrong.difference).execute(c).await.map(drop))
    .doing(doing)?;
    super::audit::count_drift(&mut tx, 1).await?;
    tx.commit().await.map(|()| true)
}
