//! The programs that workers offer to exec repairs. Commands stay in each worker's configuration.

use std::collections::BTreeSet;

use crate::engine::transaction::Tx;
use crate::{Database, Result, SqlContext};

/// A program, as one worker declares it.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct Program {
    pub name: String,
    pub harmless: bool,
}

/// Replaces the programs of the worker with this component ID.
pub async fn replace(db: &Database, worker: &str, programs: &[Program]) -> Result<()> {
    let context = "storing a worker's programs";
    let mut tx = Tx::begin(db).await?;
    tx.query(
        r"/* programs::replace_delete */
          DELETE FROM programs
           WHERE worker = $1",
    )
    .bind(worker)
    .execute()
    .await
    .sql_context(context)?;
    for program in programs {
        tx.query(
            r"/* programs::replace_insert */
              INSERT INTO programs (worker, name, harmless)
              VALUES ($1, $2, $3)",
        )
        .bind(worker)
        .bind(&program.name)
        .bind(program.harmless)
        .execute()
        .await
        .sql_context(context)?;
    }
    tx.commit().await
}

/// Returns the names that some worker declares harmless and none declares otherwise.
pub async fn harmless(db: &Database) -> Result<BTreeSet<String>> {
    let all = all(db).await?.into_iter();
    Ok(all.filter(|program| program.harmless).map(|program| program.name).collect())
}

/// Returns the names that any worker declares.
pub async fn known(db: &Database) -> Result<BTreeSet<String>> {
    Ok(all(db).await?.into_iter().map(|program| program.name).collect())
}

/// Returns one row for each name. Revoked workers do not count. A plan's copy of the database has
/// the programs but not their workers.
async fn all(db: &Database) -> Result<Vec<Program>> {
    db.read(
        r"/* programs::all */
          SELECT p.name, min(CASE WHEN p.harmless THEN 1 ELSE 0 END) = 1 AS harmless
            FROM programs p
            LEFT JOIN components c ON c.id = p.worker
           WHERE c.revoked_at IS NULL
           GROUP BY p.name
           ORDER BY p.name
           LIMIT 10000",
    )
    .fetch_all()
    .await
    .sql_context("reading the workers' programs")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scratch::ScratchDatabase;
    use crate::testing::query;

    #[tokio::test]
    async fn program_is_harmless_only_if_all_workers_agree() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let db = scratch.database();
        let workers = r"
            INSERT INTO components (id, role, name, public_key, created_at)
            VALUES ('a', 'worker', 'a', x'01', 0), ('b', 'worker', 'b', x'02', 0)";
        query(db, workers).execute().await.unwrap();
        let page = |harmless| [Program { name: "page".into(), harmless }];
        let names = BTreeSet::from(["page".to_owned()]);

        replace(db, "a", &page(true)).await.unwrap();
        replace(db, "b", &page(false)).await.unwrap();
        assert_eq!(known(db).await.unwrap(), names);
        assert!(harmless(db).await.unwrap().is_empty());
        replace(db, "b", &[]).await.unwrap();
        assert_eq!(harmless(db).await.unwrap(), names);
        crate::components::revoke(db, "a").await.unwrap();
        assert!(known(db).await.unwrap().is_empty());
        scratch.close().await;
    }
}
