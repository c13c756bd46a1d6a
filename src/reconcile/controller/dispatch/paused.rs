//! Handles paused goals, which are still evaluated but start no attempts.
//!
//! Ready findings of a paused goal are held in batches so that they do not occupy the head of a
//! queue. They are released in batches when the pause ends, and updated when it changes.

use std::collections::{BTreeMap, BTreeSet};

use trued_db::pauses::{self, Pause};
use trued_db::{Database, Result, findings};
use trued_model::finding::{Deferral, Finding};

/// Findings held or released per statement and round.
const BATCH_SIZE: i64 = 10_000;

/// The pauses as of the last round.
#[derive(Debug)]
pub(crate) struct PauseTracker {
    current: BTreeMap<String, Pause>,
    /// Whether an ended pause may still be holding findings.
    releasing: bool,
    /// Goals whose findings still need to be held or given a new deferral reason.
    holding: BTreeSet<String>,
}

impl Default for PauseTracker {
    /// Starts by releasing, because another controller may have exited before it released its held
    /// findings.
    fn default() -> Self {
        Self { current: BTreeMap::new(), releasing: true, holding: BTreeSet::new() }
    }
}

impl PauseTracker {
    /// Reloads the pauses, releases the findings of ended pauses, and holds those of new ones.
    pub(crate) async fn refresh(&mut self, db: &Database) -> Result<()> {
        let current: BTreeMap<_, _> = pauses::all(db)
            .await?
            .into_iter()
            .filter_map(|pause| Some((pause.goal()?.to_owned(), pause)))
            .collect();
        self.releasing |= self.current.keys().any(|goal| !current.contains_key(goal));
        let changed =
            current.iter().filter(|(goal, pause)| self.current.get(*goal) != Some(*pause));
        self.holding.extend(changed.map(|(goal, _)| goal.clone()));
        self.current = current;

        if self.releasing {
            let goals: Vec<_> = self.current.keys().cloned().collect();
            let released = findings::release_except(db, &goals, BATCH_SIZE).await?;
            self.releasing = released > 0;
            if released > 0 {
                tracing::info!(findings = released, "released findings after a pause ended");
            }
        }
        self.hold_more(db).await
    }

    /// Holds the findings of paused goals that appear in `ready`, and returns the others.
    pub(crate) async fn hold(
        &mut self,
        db: &Database,
        mut ready: Vec<Finding>,
    ) -> Result<Vec<Finding>> {
        let paused = ready.iter().filter(|finding| self.current.contains_key(&finding.goal));
        self.holding.extend(paused.map(|finding| finding.goal.clone()));
        self.hold_more(db).await?;
        ready.retain(|finding| !self.current.contains_key(&finding.goal));
        Ok(ready)
    }

    /// Holds one batch of findings for each goal in `holding`. A goal stays there until none are
    /// left.
    async fn hold_more(&mut self, db: &Database) -> Result<()> {
        for goal in std::mem::take(&mut self.holding) {
            let Some(pause) = self.current.get(&goal) else { continue };
            let held = findings::hold_goal(db, &goal, &pause_deferral(pause), BATCH_SIZE).await?;
            if held > 0 {
                tracing::info!(goal.name = goal, findings = held, "held findings of a paused goal");
                self.holding.insert(goal);
            }
        }
        Ok(())
    }
}

fn pause_deferral(pause: &Pause) -> Deferral {
    Deferral::Paused { by: pause.actor.clone(), until: pause.until, reason: pause.reason.clone() }
}
