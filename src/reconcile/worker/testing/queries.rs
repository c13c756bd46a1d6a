//! Direct SQL queries on the test fleet's database that bypass the code under test.

use super::{RecordedOutcome, WorkerTestFleet};
use trued_db::testing::query;

impl WorkerTestFleet {
    pub(crate) async fn last_result(&self) -> RecordedOutcome {
        let sql = "SELECT outcome, message FROM attempt_history ORDER BY id DESC LIMIT 1";
        let (outcome, message) = query(self.db(), sql).fetch_one().await.unwrap();
        RecordedOutcome { outcome, message }
    }

    /// Runs a statement that returns one integer. Writes must use `RETURNING`.
    pub(crate) async fn query_i64(&self, sql: &'static str) -> i64 {
        query(self.db(), sql).scalar().await.unwrap()
    }

    /// Opens a push whose lease has expired, which makes it in doubt.
    pub(crate) async fn open_expired_push(&self) {
        let sql = r"
            INSERT INTO pushes
                   (repository_id, state, base_version, epoch, router, commands, voters,
                    opened_at, lease_until)
            VALUES (1, 'open', 1, 1, 'r', '[]', '[]', 1, 1)
            RETURNING id";
        self.query_i64(sql).await;
    }

    /// Deletes all findings, like an evaluation that returns no rows.
    pub(crate) async fn clear_findings(&self) {
        let sql = "DELETE FROM findings WHERE id > 0 RETURNING id";
        self.query_i64(sql).await;
    }
}
