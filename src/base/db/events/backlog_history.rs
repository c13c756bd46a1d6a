//! Stores the size of the backlog and the availability of repositories, per minute.

use std::collections::BTreeMap;
use std::time::Duration;

use sqlx::types::Json;
use trued_model::Timestamp;

use super::repairs;
use crate::engine::transaction::Tx;
use crate::engine::values::Strings;
use crate::report::GoalBacklog;
use crate::report::rows::RepositoryCounts;
use crate::{Database, Result};

/// Findings from which the bytes of a larger backlog are estimated.
const MAX_SUMMED: i64 = 10_000;
/// The time that an attempt's transaction may take to commit after it has read the clock.
const COMMIT_DELAY: Duration = Duration::from_secs(5);
/// Bounds the attempts that are summarized after a time without samples.
const MAX_CATCH_UP: Duration = Duration::from_hours(1);

/// The fleet at one moment, or the highest values of one minute.
#[derive(Debug, sqlx_macros::FromRow)]
pub struct Sample {
    sampled_at: Timestamp,
    findings: i64,
    #[sqlx(json)]
    findings_by_goal: BTreeMap<String, i64>,
    bytes_to_copy: i64,
    repositories: Option<i64>,
    degraded: Option<i64>,
    read_only: Option<i64>,
    unavailable: Option<i64>,
}

impl Sample {
    pub fn new(
        sampled_at: Timestamp,
        backlog: &[GoalBacklog],
        bytes_to_copy: i64,
        counts: Option<&RepositoryCounts>,
    ) -> Self {
        let mut findings_by_goal = BTreeMap::new();
        for entry in backlog {
            *findings_by_goal.entry(entry.goal.clone()).or_default() += entry.count;
        }
        Self {
            sampled_at,
            findings: findings_by_goal.values().sum(),
            findings_by_goal,
            bytes_to_copy,
            repositories: counts.map(RepositoryCounts::total),
            degraded: counts.map(|counts| counts.degraded.count),
            read_only: counts.map(|counts| counts.read_only.count),
            unavailable: counts.map(|counts| counts.unavailable.count),
        }
    }

    fn minute(&self) -> Timestamp {
        self.sampled_at.floor(Duration::from_mins(1))
    }

    fn raise_to(&mut self, earlier: Self) {
        if earlier.findings > self.findings {
            self.findings = earlier.findings;
            self.findings_by_goal = earlier.findings_by_goal;
        }
        self.bytes_to_copy = self.bytes_to_copy.max(earlier.bytes_to_copy);
        self.repositories = self.repositories.max(earlier.repositories);
        self.degraded = self.degraded.max(earlier.degraded);
        self.read_only = self.read_only.max(earlier.read_only);
        self.unavailable = self.unavailable.max(earlier.unavailable);
    }
}

/// Sums the sizes of the subjects in `backlog`. A subject that several goals report counts once.
pub async fn bytes_of(db: &Database, backlog: &[&GoalBacklog]) -> Result<i64> {
    if backlog.is_empty() {
        return Ok(0);
    }
    let sql = r"/* backlog_history::bytes */
        SELECT CAST(COALESCE(sum(bytes), 0) AS BIGINT)
          FROM (SELECT max((SELECT p.bytes FROM repositories p WHERE p.id = n.repository_id))
                         AS bytes
                  FROM (SELECT subject, repository_id
                          FROM findings
                         WHERE goal {IN $1}
                         ORDER BY goal, subject
                         LIMIT $2) AS n
                 GROUP BY n.subject) AS s";
    let goals = Strings(backlog.iter().map(|entry| entry.goal.clone()).collect());
    let bytes: i64 = db.read(sql).bind(&goals).bind(MAX_SUMMED).scalar().await?;
    let findings: i64 = backlog.iter().map(|entry| entry.count).sum();
    Ok(if findings > MAX_SUMMED { (bytes / MAX_SUMMED).saturating_mul(findings) } else { bytes })
}

/// Adds `sample` to its minute, and summarizes the repairs since the previous sample.
/// `healing_goals` are those whose findings are not routine.
pub async fn record(db: &Database, mut sample: Sample, healing_goals: Vec<String>) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    let sql = r"/* backlog_history::latest */
        SELECT sampled_at, findings, findings_by_goal, bytes_to_copy,
               repositories, degraded, read_only, unavailable
          FROM backlog_history
         WHERE minute <= $1
         ORDER BY minute DESC
         LIMIT 1";
    let previous: Option<Sample> = tx.query(sql).bind(sample.minute()).fetch_optional().await?;

    let earliest = sample.sampled_at - MAX_CATCH_UP;
    let since = previous.as_ref().map_or(earliest, |previous| previous.sampled_at.max(earliest));
    let period = since - COMMIT_DELAY..sample.sampled_at - COMMIT_DELAY;
    repairs::summarize(&mut tx, period, &Strings(healing_goals)).await?;

    if let Some(previous) = previous.filter(|previous| previous.minute() == sample.minute()) {
        sample.raise_to(previous);
    }
    tx.query(
        r"/* backlog_history::record */
          INSERT INTO backlog_history
                 (minute, sampled_at, findings, findings_by_goal, bytes_to_copy,
                  repositories, degraded, read_only, unavailable)
          VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9)
              ON CONFLICT (minute) DO UPDATE
             SET sampled_at = excluded.sampled_at,
                 findings = excluded.findings,
                 findings_by_goal = excluded.findings_by_goal,
                 bytes_to_copy = excluded.bytes_to_copy,
                 repositories = excluded.repositories,
                 degraded = excluded.degraded,
                 read_only = excluded.read_only,
                 unavailable = excluded.unavailable",
    )
    .bind(sample.minute())
    .bind(sample.sampled_at)
    .bind(sample.findings)
    .bind(Json(&sample.findings_by_goal))
    .bind(sample.bytes_to_copy)
    .bind(sample.repositories)
    .bind(sample.degraded)
    .bind(sample.read_only)
    .bind(sample.unavailable)
    .execute()
    .await?;
    tx.commit().await
}
