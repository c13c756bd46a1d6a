//! Direct SQL queries on the test fleet's database that bypass the code under test.

use super::WorkerTestFleet;

impl WorkerTestFleet {
    pub(crate) async fn last_result(&self) -> (String, String) {
        let sql = "SELECT outcome, message FROM attempt_history ORDER BY id DESC LIMIT 1";
        if self.scratch.url().starts_with("sqlite:") {
            let pool = sqlx::SqlitePool::connect(self.scratch.url()).await.unwrap();
            return sqlx::query_as(sql).fetch_one(&pool).await.unwrap();
        }
        let pool = sqlx::PgPool::connect(self.scratch.url()).await.unwrap();
        sqlx::query_as(sql).fetch_one(&pool).await.unwrap()
    }

    /// Runs a statement that returns one integer. Writes must use `RETURNING`.
    pub(crate) async fn query_i64(&self, sql: &'static str) -> i64 {
        if self.scratch.url().starts_with("sqlite:") {
            let pool = sqlx::SqlitePool::connect(self.scratch.url()).await.unwrap();
            return sqlx::query_scalar(sql).fetch_one(&pool).await.unwrap();
        }
        let pool = sqlx::PgPool::connect(self.scratch.url()).await.unwrap();
        sqlx::query_scalar(sql).fetch_one(&pool).await.unwrap()
    }

    /// Deletes all findings, like an evaluation that returns no rows.
    pub(crate) async fn clear_findings(&self) {
        let sql = "DELETE FROM findings WHERE id > 0 RETURNING id";
        self.query_i64(sql).await;
    }
}
