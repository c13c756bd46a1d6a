//! Synthetic backlog for tests and benchmarks: under-replicated repositories and many open
//! findings.
//!
//! A few set-based statements create it in seconds, where the regular functions would take hours.
use crate::{Database, SqlContext, Result, fileservers, on_writer};
use trued_model::grant::{Component, Role};
use base64::Engine as _;

/// Size of a synthetic backlog.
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
fn key(number: i64) -> String {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&number.to_le_bytes());
    base64::engine::general_purpose::STANDARD.encode(bytes)
}

impl SyntheticBacklog {
    /// Populates a database that contains nothing except fileservers.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn fill(self, db: &Database) -> Result<()> {
        let existing = i64::try_from(fileservers::all(db).await?.len()).unwrap_or(0);
        for number in existing + 1..=self.fileservers {
            let name = format!("fs-{number}");
            let component =
                Component { id: name.clone(), name: name.clone(), role: Role::Agent, public_key: key(number) };
            let rack = format!("rack-{}", number % (self.fileservers / 3).max(1));
            fileservers::add(db, &name, &rack, "http://127.0.0.1:1", &component).await?;
        }
        let doing = "populating a test database";
        on_writer!(db, p => sqlx::query(
            "/* backlog::online */ UPDATE fileservers SET health = 'online', counts = TRUE, capacity = 1000000000000, \
               disk_free = 1000000000000, seen_at = (SELECT now FROM clock)",
        )
        .execute(p).await.map(drop))
        .sql_context(doing)?;
        on_writer!(db, p => sqlx::query(
            "/* backlog::repositories */ INSERT INTO repositories (id, name, bytes, wanted, seats, version, checksum, \
                    checksum_key, created_at) \
             WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < $1) \
             SELECT i, 'crowd/' || CAST(i AS TEXT), 1000, 3, 3, 1, $2, 1, 0 FROM n",
        )
        .bind(self.due).bind(&[1_u8; 32][..]).execute(p).await.map(drop))
        .sql_context(doing)?;
        for step in [0_i64, 4] {
            on_writer!(db, p => sqlx::query(
                "/* backlog::replicas */ INSERT INTO replicas (repository_id, fileserver_id, state, version, checksum, \
                        checksum_key, in_sync, bytes, verified_at, state_since) \
                 SELECT id, 1 + (id + $1) % $2, 'live', 1, checksum, 1, TRUE, 1000, 0, 0 FROM repositories",
            )
            .bind(step).bind(self.fileservers).execute(p).await.map(drop))
            .sql_context(doing)?;
        }
        self.insert_findings(db).await
    }

    /// Records a current heartbeat for every fileserver.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn record_heartbeats(db: &Database) -> Result<()> {
        on_writer!(db, p => sqlx::query("/* backlog::record_heartbeats */ UPDATE fileservers SET seen_at = (SELECT now FROM clock)")
            .execute(p).await.map(drop))
        .sql_context("recording test heartbeats")
    }

    /// Adds a distinctive finding for each of the first twenty repositories: goal `replicas-match`,
    /// on `fs-1`, stuck, and with the lowest priority.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn add_rare_findings(db: &Database) -> Result<()> {
        on_writer!(db, p => sqlx::query(
            "/* backlog::add_rare_findings */ INSERT INTO findings (goal, subject, repository_id, fileserver_id, repair, lane, priority, \
                    hints, evidence, opened_at, opened_evaluation, state, next_at) \
             SELECT 'replicas-match', 'replica:' || CAST(r.id AS TEXT) || ':' || CAST(f.id AS TEXT), r.id, f.id, 'resync', \
                    f.id, 1, '{}', '{}', c.now, 1, 'stuck', c.now \
               FROM repositories r, fileservers f, clock c WHERE r.id <= 20 AND f.name = 'fs-1'",
        )
        .execute(p).await.map(drop))
        .sql_context("populating a test database")
    }

    async fn insert_findings(self, db: &Database) -> Result<()> {
        on_writer!(db, p => sqlx::query(
            "/* backlog::insert_findings */ INSERT INTO findings (goal, subject, repository_id, repair, lane, priority, hints, \
                    evidence, opened_at, opened_evaluation, state, next_at) \
             WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < $1) \
             SELECT 'copies-suffice', 'repository:' || CAST(i AS TEXT), i, 're-replicate', 1 + i % $3, \
                    CAST(200 + i % 5 AS INTEGER), '{}', '{\"countable\": 2}', c.now - i, 1, 'waiting', \
                    CASE WHEN i <= $2 THEN c.now ELSE c.now + 86400000 END \
               FROM n, clock c",
        )
        .bind(self.open).bind(self.due).bind(self.fileservers).execute(p).await.map(drop))
        .sql_context("populating a test database")
    }
}

impl super::ScratchDatabase {
    /// Adds backed-off `copies-suffice` findings with three failed attempts for the repositories
    /// `first..=last`.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn add_failed_findings(&self, first: i64, last: i64) -> Result<()> {
        on_writer!(self.database(), p => sqlx::query(
            "/* backlog::add_failed_findings */ INSERT INTO findings (goal, subject, repository_id, repair, lane, priority, hints, \
                    evidence, opened_at, opened_evaluation, state, tries, next_at) \
             WITH RECURSIVE n (i) AS (SELECT CAST($1 AS BIGINT) UNION ALL SELECT i + 1 FROM n WHERE i < $2) \
             SELECT 'copies-suffice', 'repository:' || CAST(i AS TEXT), i, 're-replicate', 1, 200, '{}', '{}', c.now, \
                    1, 'waiting', 3, c.now + 3600000 FROM n, clock c",
        )
        .bind(first).bind(last).execute(p).await.map(drop))
        .sql_context("setting up test findings")
    }

    /// Moves back the time at which the ready findings became ready.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn age_ready(&self, by: trued_model::Millis) -> Result<()> {
        on_writer!(self.database(), p => sqlx::query(
            "/* backlog::age_ready */ UPDATE findings SET next_at = next_at - $1 WHERE state = 'ready'",
        )
        .bind(by).execute(p).await.map(drop))
        .sql_context("setting up test findings")
    }
}
