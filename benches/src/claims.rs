//! Measures claim latency with a small backlog, a large backlog, and a large attempt history.
//!
//! Three databases with the same synthetic fleet are measured in alternation, so that all see the
//! same background noise and the same number of dead rows.

use super::{median, ms};
use serde::Serialize;
use std::time::{Duration, Instant};
use trued_db::scratch::ScratchDatabase;
use trued_db::synthetic_fleet::{self, SyntheticFleet};
use trued_db::{Database, attempts, findings};
use trued_model::attempt::{AttemptEvent, AttemptOutcome, Plan, Step};
use trued_model::finding::Finding;

/// Size of the small backlog.
const SMALL_BACKLOG: i64 = 1_000;
/// Attempts per claim.
const CLAIM_SIZE: i64 = 16;
/// Attempts per round.
const ROUND_SIZE: usize = 160;

/// Claim latency in one scenario.
#[derive(Debug, Clone, Serialize)]
pub struct ClaimCost {
    /// Open findings.
    pub open: i64,
    /// Attempts in the history.
    pub ended: i64,
    /// Median time to claim sixteen attempts.
    pub claim_ms: f64,
    /// Median time to finish one attempt.
    pub end_ms: f64,
}

/// One scenario and its measurements.
struct Scenario<'a> {
    db: &'a Database,
    open: i64,
    ended: i64,
    claims: Vec<Duration>,
    ends: Vec<Duration>,
}

/// Measures rounds of ten claims in three scenarios: 1,000 open findings, `open` findings, and
/// 1,000 findings with `ended` attempts in the history.
///
/// # Errors
/// Fails on a database error or if the database already contains a fleet.
pub async fn measure(
    baseline: &ScratchDatabase,
    open: i64,
    ended: i64,
    rounds: u16,
) -> anyhow::Result<Vec<ClaimCost>> {
    let (open, many, old) =
        (open.max(SMALL_BACKLOG), baseline.sibling().await?, baseline.sibling().await?);
    let fleet = SyntheticFleet {
        repositories: open,
        fileservers: 300,
        racks: 30,
        replication_factor: 1,
        stale_per_million: 0,
        seed: 1,
    };
    let mut scenarios = Vec::new();
    for (scratch, open, ended) in
        [(baseline, SMALL_BACKLOG, 0), (&many, open, 0), (&old, SMALL_BACKLOG, ended)]
    {
        let db = scratch.database();
        fleet.create(db, |_| {}).await?;
        synthetic_fleet::insert_ready_findings(db, 0, open).await?;
        synthetic_fleet::insert_attempt_history(db, ended, fleet.repositories).await?;
        scenarios.push(Scenario { db, open, ended, claims: Vec::new(), ends: Vec::new() });
    }
    for _ in 0..rounds.max(1) {
        for Scenario { db, claims, ends, .. } in &mut scenarios {
            let ready =
                findings::class_heads(db, &findings::ready_classes(db).await?, 8, 1).await?;
            let admitted: Vec<_> = ready.into_iter().take(ROUND_SIZE).map(with_plan).collect();
            attempts::admit(db, &admitted).await?;
            run_round(db, claims, ends).await?;
            synthetic_fleet::reopen_repaired(db).await?;
        }
    }
    let cost = |Scenario { open, ended, claims, ends, .. }| ClaimCost {
        open,
        ended,
        claim_ms: ms(median(claims)),
        end_ms: ms(median(ends)),
    };
    Ok(scenarios.into_iter().map(cost).collect())
}

/// Claims and finishes all queued attempts, recording the duration of each call.
async fn run_round(
    db: &Database,
    claims: &mut Vec<Duration>,
    ends: &mut Vec<Duration>,
) -> anyhow::Result<()> {
    let done = AttemptOutcome {
        event: AttemptEvent::Succeed,
        message: "done".into(),
        bytes: 0,
        blame: None,
    };
    loop {
        let start = Instant::now();
        let claimed =
            attempts::claim(db, "bench", CLAIM_SIZE, 600_000, &[Step::Verify.as_str()]).await?;
        if claimed.is_empty() {
            return Ok(());
        }
        claims.push(start.elapsed());
        for attempt in claimed {
            let start = Instant::now();
            attempts::finish(db, attempt.id, attempt.epoch, &done, 0).await?;
            ends.push(start.elapsed());
        }
    }
}

fn with_plan(finding: Finding) -> (Finding, Plan) {
    let plan = Plan {
        step: Step::Verify,
        repository_id: finding.subject.repository(),
        source_id: None,
        destination_id: finding.subject.fileserver(),
        bytes: 0,
        deadline_ms: 60_000,
        bytes_per_second: 0,
        write_lock: false,
        path: None,
        factor_change: None,
    };
    (finding, plan)
}
