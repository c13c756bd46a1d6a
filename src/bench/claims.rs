//! What a claim costs a worker, with few open findings and with very many, and with very many ended attempts.
//!
//! Three databases of the same sample, in turns: so whatever else happens on the machine is in all of them, and each has
//! as many dead rows of the turns before.

use super::{median, ms};
use crate::database::sample::{self, Sample};
use crate::database::scratch::Scratch;
use crate::database::{Database, attempts, findings};
use crate::model::attempt::{AttemptEvent, Ending, Plan, Step};
use crate::model::finding::Finding;
use serde::Serialize;
use std::time::{Duration, Instant};

/// Open findings that are few.
const FEW: i64 = 1_000;
/// Attempts that a worker claims at once.
const AT_ONCE: i64 = 16;
/// Attempts of one turn.
const TURN: usize = 160;

/// What claims cost with so much beside them.
#[derive(Debug, Clone, Serialize)]
pub struct Cost {
    /// Open findings.
    pub open: i64,
    /// Ended attempts.
    pub ended: i64,
    /// The middle one of all claims of sixteen attempts.
    pub claim_ms: f64,
    /// The middle one of all endings of one.
    pub end_ms: f64,
}

/// One of the three, and what was measured of it.
struct Side<'a> {
    db: &'a Database,
    open: i64,
    ended: i64,
    claims: Vec<Duration>,
    ends: Vec<Duration>,
}

/// Claims in turns of ten: with a thousand open findings, with `open` of them, and with a thousand and `ended` attempts
/// in the history.
///
/// # Errors
/// When the database holds a fleet, or the engine fails.
pub async fn measure(few: &Scratch, open: i64, ended: i64, times: u16) -> anyhow::Result<Vec<Cost>> {
    let (open, many, old) = (open.max(FEW), few.like().await?, few.like().await?);
    let fleet = Sample { repositories: open, fileservers: 300, racks: 30, wanted: 1, stale: 0, seed: 1 };
    let mut sides = Vec::new();
    for (scratch, open, ended) in [(few, FEW, 0), (&many, open, 0), (&old, FEW, ended)] {
        let db = scratch.database();
        fleet.make(db, |_| {}).await?;
        sample::ready(db, 0, open).await?;
        sample::ended(db, ended, fleet.repositories).await?;
        sides.push(Side { db, open, ended, claims: Vec::new(), ends: Vec::new() });
    }
    for _ in 0..times.max(1) {
        for Side { db, claims, ends, .. } in &mut sides {
            let ready = findings::heads(db, &findings::ready_lanes(db).await?, 8, 1).await?;
            let admitted: Vec<_> = ready.into_iter().take(TURN).map(planned).collect();
            attempts::admit(db, &admitted).await?;
            turn(db, claims, ends).await?;
            sample::again(db).await?;
        }
    }
    let cost = |Side { open, ended, claims, ends, .. }| Cost {
        open,
        ended,
        claim_ms: ms(median(claims)),
        end_ms: ms(median(ends)),
    };
    Ok(sides.into_iter().map(cost).collect())
}

async fn turn(db: &Database, claims: &mut Vec<Duration>, ends: &mut Vec<Duration>) -> anyhow::Result<()> {
    let done = Ending { event: AttemptEvent::Succeed, message: "done".into(), bytes: 0, blame: None };
    loop {
        let began = Instant::now();
        let claimed = attempts::claim(db, "bench", AT_ONCE, 600_000, &[Step::Verify.as_str()]).await?;
        if claimed.is_empty() {
            return Ok(());
        }
        claims.push(began.elapsed());
        for one in claimed {
            let began = Instant::now();
            attempts::finish(db, one.id, one.epoch, &done, 0).await?;
            ends.push(began.elapsed());
        }
    }
}

fn planned(finding: Finding) -> (Finding, Plan) {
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
    };
    (finding, plan)
}
