//! Large backlogs of findings for tests and benchmarks.

use std::time::Duration;

use trued_model::Millis;
use trued_model::grant::{Component, Role};
use trued_model::key::PublicKey;

use crate::scratch::ScratchDatabase;
use crate::topology::fileservers;
use crate::{Database, Result};

/// Size of a synthetic backlog.
///
/// A few set-based statements create it in seconds, where the regular functions would take hours.
#[derive(Debug, Clone, Copy)]
pub struct SyntheticBacklog {
    /// Number of online fileservers. Missing ones are added, three per rack.
    pub fileservers: i64,
    /// Open findings of the goal `copies-suffice`, with the repair `re-replicate`.
    pub open: i64,
    /// Number of findings that are due now and have a repository with two of three healthy
    /// replicas. The others are due in a day.
    pub due: i64,
}

/// Builds a dummy public key. It is never used for signatures.
fn dummy_public_key(number: i64) -> PublicKey {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&number.to_le_bytes());
    PublicKey(bytes)
}

impl SyntheticBacklog {
    /// Populates a database that contains nothing except fileservers.
    pub async fn fill(self, db: &Database) -> Result<()> {
        let existing = i64::try_from(fileservers::all(db).await?.len()).unwrap_or(0);
        for number in existing + 1..=self.fileservers {
            let name = format!("fs-{number}");
            let component = Component {
                id: name.clone(),
                name: name.clone(),
                role: Role::Agent,
                public_key: dummy_public_key(number),
                next_public_key: None,
            };
            let rack = format!("rack-{}", number % (self.fileservers / 3).max(1));
            fileservers::add(db, &name, &rack, "https://127.0.0.1:1", &component).await?;
        }
        db.write(
            r"/* backlog::online */
              UPDATE fileservers
                 SET health = 'online',
                     counts_for_replication = TRUE,
                     capacity = 1000000000000,
                     disk_free = 1000000000000,
                     seen_at = (SELECT now FROM clock)",
        )
        .execute()
        .await?;
        db.write(
            r"/* backlog::repositories */
              INSERT INTO repositories
                     (id, name, bytes, replication_factor, voter_count, version, checksum,
                      checksum_key, created_at)
              WITH RECURSIVE n (i) AS (
                SELECT 1
                 UNION ALL
                SELECT i + 1
                  FROM n
                 WHERE i < $1
              )
              SELECT i, 'crowd/' || CAST(i AS TEXT), 1000, 3, 3, 1, $2, 1, 0
                FROM n",
        )
        .bind(self.due)
        .bind(&[1_u8; 32][..])
        .execute()
        .await?;
        for step in [0_i64, 4] {
            db.write(
                r"/* backlog::replicas */
                  INSERT INTO replicas
                         (repository_id, fileserver_id, state, version, checksum, checksum_key,
                          in_sync, bytes, verified_at, state_since)
                  SELECT id, 1 + (id + $1) % $2, 'live', 1, checksum, 1, TRUE, 1000, 0, 0
                    FROM repositories",
            )
            .bind(step)
            .bind(self.fileservers)
            .execute()
            .await?;
        }
        self.insert_findings(db).await
    }

    /// Records a current heartbeat for every fileserver.
    pub async fn record_heartbeats(db: &Database) -> Result<()> {
        db.write(
            r"/* backlog::record_heartbeats */
              UPDATE fileservers
                 SET seen_at = (SELECT now FROM clock)",
        )
        .execute()
        .await?;
        Ok(())
    }

    /// Adds a distinctive finding for each of the first twenty repositories: goal `replicas-match`,
    /// on `fs-1`, stuck, and with the lowest priority.
    pub async fn add_rare_findings(db: &Database) -> Result<()> {
        db.write(
            r"/* backlog::add_rare_findings */
              INSERT INTO findings
                     (goal, subject, repository_id, fileserver_id, repair, priority_class,
                      priority, hints, evidence, opened_at, opened_evaluation, state, next_at)
              SELECT 'replicas-match',
                     'replica:' || CAST(r.id AS TEXT) || ':' || CAST(f.id AS TEXT),
                     r.id, f.id, 'resync', f.id, 1, '{}', '{}', c.now, 1, 'stuck', c.now
                FROM repositories r, fileservers f, clock c
               WHERE r.id <= 20 AND f.name = 'fs-1'",
        )
        .execute()
        .await?;
        Ok(())
    }

    /// Adds an hour of traffic for the first `busy` fileservers. Each reports 20 repositories, 20
    /// users, 20 addresses and 7 operations per minute.
    pub async fn add_traffic(db: &Database, busy: i64) -> Result<()> {
        let minute = db.now().await?.as_secs() / 60;
        for age in (0..60_i64).rev() {
            db.write(
                r"/* backlog::add_traffic */
                  INSERT INTO traffic
                         (minute, fileserver_id, dimension, name, bucket, repository_id, requests,
                          cpu_ms, bytes, wait_ms, cache_hits, queued, shed)
                  WITH RECURSIVE n (i) AS (
                    SELECT 0
                     UNION ALL
                    SELECT i + 1
                      FROM n
                     WHERE i < 66
                  )
                  SELECT CAST($1 AS BIGINT) * 60000,
                         id,
                         CASE i / 20
                           WHEN 0 THEN 'repository'
                           WHEN 1 THEN 'user'
                           WHEN 2 THEN 'address'
                           ELSE 'operation'
                         END,
                         CAST(CASE WHEN i < 60 THEN account ELSE i END AS TEXT),
                         1,
                         CASE WHEN i < 20 THEN account END,
                         100 + i,
                         5000 + account,
                         1000000, 10, 5, 1, 0
                    FROM (SELECT f.id, n.i, 1 + (f.id * 20 + n.i + $1) % 6000 AS account
                            FROM fileservers f
                           CROSS JOIN n
                           WHERE f.id <= $2) AS s",
            )
            .bind(minute - age)
            .bind(busy)
            .execute()
            .await?;
        }
        let text = "/* backlog::analyze_traffic, postgres */ VACUUM (ANALYZE) traffic";
        super::maintain(db, text).await
    }

    async fn insert_findings(self, db: &Database) -> Result<()> {
        db.write(
            r#"/* backlog::insert_findings */
               INSERT INTO findings
                      (goal, subject, repository_id, repair, priority_class, priority, hints,
                       evidence, opened_at, opened_evaluation, state, next_at)
               WITH RECURSIVE n (i) AS (
                 SELECT 1
                  UNION ALL
                 SELECT i + 1
                   FROM n
                  WHERE i < $1
               )
               SELECT 'copies-suffice', 'repository:' || CAST(i AS TEXT), i, 're-replicate',
                      1 + i % $3, CAST(200 + i % 5 AS INTEGER), '{}', '{"countable": 2}',
                      c.now - i, 1, 'waiting',
                      CASE WHEN i <= $2 THEN c.now ELSE c.now + 86400000 END
                 FROM n, clock c"#,
        )
        .bind(self.open)
        .bind(self.due)
        .bind(self.fileservers)
        .execute()
        .await?;
        Ok(())
    }
}

impl ScratchDatabase {
    /// Adds backed-off `copies-suffice` findings with three failed attempts for the repositories
    /// `first..=last`.
    pub async fn add_failed_findings(&self, first: i64, last: i64) -> Result<()> {
        self.database()
            .write(
                r"/* backlog::add_failed_findings */
                  INSERT INTO findings
                         (goal, subject, repository_id, repair, priority_class, priority, hints,
                          evidence, opened_at, opened_evaluation, state, tries, next_at)
                  WITH RECURSIVE n (i) AS (
                    SELECT CAST($1 AS BIGINT)
                     UNION ALL
                    SELECT i + 1
                      FROM n
                     WHERE i < $2
                  )
                  SELECT 'copies-suffice',
                         'repository:' || CAST(i AS TEXT),
                         i, 're-replicate', 1, 200, '{}', '{}', c.now, 1, 'waiting', 3,
                         c.now + 3600000
                    FROM n, clock c",
            )
            .bind(first)
            .bind(last)
            .execute()
            .await?;
        Ok(())
    }

    /// Moves back the time at which the ready findings became ready.
    pub async fn age_ready(&self, by: Duration) -> Result<()> {
        self.database()
            .write(
                r"/* backlog::age_ready */
                  UPDATE findings
                     SET next_at = next_at - $1
                   WHERE state = 'ready'",
            )
            .bind(Millis::from(by))
            .execute()
            .await?;
        Ok(())
    }
}
