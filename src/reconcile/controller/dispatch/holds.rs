//! Handles goals that are paused or outside their window. They are still evaluated but start no
//! attempts.
//!
//! Ready findings of such a goal are held in batches so that they do not occupy the head of a
//! queue. They are released in batches when the hold ends, and updated when its reason changes.

use std::collections::{BTreeMap, BTreeSet};

use trued_db::policy::exceptions;
use trued_db::reconcile::findings;
use trued_db::{Database, Result};
use trued_model::exception::{Exception, ExceptionKind};
use trued_model::finding::Deferral;
use trued_revisions::Definitions;

/// Findings held or released per statement and round.
const BATCH_SIZE: i64 = 10_000;

/// The goals whose findings are held, as of the last round.
#[derive(Debug)]
pub(crate) struct GoalHolds {
    /// The reason, by goal.
    current: BTreeMap<String, Deferral>,
    /// Whether findings may still be held for a reason that has ended.
    releasing: bool,
    /// Goals whose findings still need to be held or given a new deferral reason.
    holding: BTreeSet<String>,
}

impl Default for GoalHolds {
    /// Starts by releasing, because another controller may have exited before it released its held
    /// findings.
    fn default() -> Self {
        Self { current: BTreeMap::new(), releasing: true, holding: BTreeSet::new() }
    }
}

impl GoalHolds {
    /// Releases the findings of goals that may repair again, and holds those of goals that may not.
    pub(crate) async fn refresh(&mut self, db: &Database, definitions: &Definitions) -> Result<()> {
        let pauses = exceptions::of_kind(db, ExceptionKind::Pause).await?;
        remove_forbidden_expiries(db, definitions, &pauses).await?;
        let current = read_holds(db, definitions, &pauses).await?;
        self.releasing |= self.current.keys().any(|goal| !current.contains_key(goal));
        let changed =
            current.iter().filter(|(goal, reason)| self.current.get(*goal) != Some(*reason));
        self.holding.extend(changed.map(|(goal, _)| goal.clone()));
        self.current = current;

        if self.releasing {
            let goals: Vec<_> = self.current.keys().cloned().collect();
            let released = findings::release_except(db, &goals, BATCH_SIZE).await?;
            self.releasing = released > 0;
            if released > 0 {
                tracing::info!(
                    findings = released,
                    "released findings after a pause ended or a window opened"
                );
            }
        }
        self.hold_more(db).await
    }

    /// Returns the goals that may not repair.
    pub(crate) fn goals(&self) -> impl Iterator<Item = &String> {
        self.current.keys()
    }

    /// Holds the findings of goals that a round has found in the queue again.
    pub(crate) async fn hold(&mut self, db: &Database, goals: BTreeSet<String>) -> Result<()> {
        self.holding.extend(goals);
        self.hold_more(db).await
    }

    /// Holds one batch of findings for each goal in `holding`. A goal stays there until none are
    /// left.
    async fn hold_more(&mut self, db: &Database) -> Result<()> {
        for goal in std::mem::take(&mut self.holding) {
            let Some(reason) = self.current.get(&goal) else { continue };
            let held = findings::hold_goal(db, &goal, reason, BATCH_SIZE).await?;
            if held > 0 {
                tracing::info!(goal.name = goal, findings = held, "held findings: {reason}");
                self.holding.insert(goal);
            }
        }
        Ok(())
    }
}

/// Returns why goals may not repair now. A pause takes precedence, because it may need an operator.
async fn read_holds(
    db: &Database,
    definitions: &Definitions,
    pauses: &[Exception],
) -> Result<BTreeMap<String, Deferral>> {
    let mut holds = BTreeMap::new();
    if definitions.goals.values().any(|goal| goal.window.is_some()) {
        // Workers check windows against the same clock.
        let now = db.now().await?;
        for goal in definitions.goals.values() {
            if let Some(deferral) = goal.window_deferral(now) {
                holds.insert(goal.name.clone(), deferral);
            }
        }
    }
    holds.extend(pauses.iter().map(|pause| (pause.effect.target(), pause.deferral())));
    Ok(holds)
}

/// The pause of a goal that deletes never expires. One that has an expiry raced with the revision
/// that made its goal delete.
async fn remove_forbidden_expiries(
    db: &Database,
    definitions: &Definitions,
    pauses: &[Exception],
) -> Result<()> {
    for pause in pauses {
        if pause.until.is_some() && definitions.pause_never_expires(&pause.effect.target()) {
            exceptions::put(db, &pause.effect, &pause.author, &pause.reason, None).await?;
        }
    }
    Ok(())
}
