//! What differs between the two simulations: the goals and the scenario.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::mpsc;
use trued_controller::ControllerSettings;
use trued_db::Database;
use trued_db::reconcile::{candidates, programs};
use trued_db::topology::fileservers;
use trued_goals::Goal;
use trued_goals::file::GoalKind;
use trued_goals::session::GoalEvaluator;
use trued_model::ByteSize;
use trued_model::finding::{Subject, Violation, desired_replicas};
use trued_model::fleet::{Fileserver, Intent};
use trued_model::humanize::format_count;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::simulation::{
    NewFileserver, Scenario, SimulationError, SimulationReport, resolve_places,
};
use trued_model::step::Step;
use trued_planner::Repair;
use trued_revisions::{Definitions, count_lowered};

use super::world::World;
use super::world::reading::{Reader, bytes_read};

/// Rows of a changed goal that are kept from the live database.
const MAX_PREVIEW_ROWS: u64 = 20_000;
const MAX_COUNTED_ROWS: u64 = 2_000_000;
const MAX_NEW_FILESERVERS: usize = 200;

/// A changed goal's result on the live database.
#[derive(Debug, Default)]
pub(super) struct Preview {
    subjects: BTreeSet<Subject>,
    /// Of all rows.
    pub(super) repositories: BTreeSet<RepositoryId>,
    /// All rows, including those that were not kept.
    rows: u64,
    /// Whether the goal has even more rows.
    is_truncated: bool,
}

impl Preview {
    async fn read(evaluator: &GoalEvaluator, goal: &Goal) -> Result<Self, String> {
        // The rows beyond `max_rows` or a batch become findings later, so they count too.
        let goal = Goal { max_rows: MAX_COUNTED_ROWS, batch: None, ..goal.clone() };
        let (sender, mut batches) = mpsc::channel::<Vec<Violation>>(1);
        let keep = async {
            let mut subjects = BTreeSet::new();
            let mut repositories = BTreeSet::new();
            while let Some(batch) = batches.recv().await {
                repositories.extend(batch.iter().filter_map(|row| row.subject.repository()));
                if (subjects.len() as u64) < MAX_PREVIEW_ROWS {
                    subjects.extend(batch.into_iter().map(|row| row.subject));
                }
            }
            (subjects, repositories)
        };
        let both = async { tokio::join!(evaluator.evaluate(&goal, sender), keep) };
        let (summary, (subjects, repositories)) = both.await;
        let summary = summary.map_err(|error| error.message)?;
        Ok(Self { subjects, repositories, rows: summary.rows, is_truncated: summary.truncated })
    }

    /// Returns the subjects on which the goal's result on the copy disagrees.
    fn differences(&self, on_copy: &BTreeSet<Subject>) -> BTreeSet<Subject> {
        let is_partial = self.is_truncated || self.rows > MAX_PREVIEW_ROWS;
        if is_partial { &self.subjects - on_copy } else { &self.subjects ^ on_copy }
    }
}

/// What the live database says about a change, before the fleet is copied.
pub(super) struct Survey {
    /// Programs that the workers declare harmless.
    harmless: BTreeSet<String>,
    /// The changed goals that have a repair, or the reason why one failed on the live database.
    pub(super) previews: BTreeMap<String, Result<Preview, String>>,
}

pub(super) struct Change {
    pub(super) current: Arc<Definitions>,
    pub(super) proposed: Arc<Definitions>,
    lose: BTreeSet<FileserverId>,
    evacuate: BTreeSet<FileserverId>,
    add: Vec<NewFileserver>,
    median_capacity: ByteSize,
    is_apply: bool,
    /// Goals that are new or removed, or that act differently.
    changed: BTreeSet<String>,
}

impl Change {
    pub(super) fn new(
        current: Arc<Definitions>,
        proposed: Option<Arc<Definitions>>,
        scenario: &Scenario,
        fileservers: &[Fileserver],
    ) -> Result<Self, SimulationError> {
        if scenario.add.len() > MAX_NEW_FILESERVERS {
            let message = format!("a plan can add at most {MAX_NEW_FILESERVERS} fileservers");
            return Err(SimulationError::Invalid(message));
        }
        scenario.add.iter().try_for_each(NewFileserver::check).map_err(SimulationError::Invalid)?;
        check_zones(&scenario.add, fileservers)?;
        let mut capacities: Vec<_> =
            fileservers.iter().filter_map(|server| server.capacity.nonzero()).collect();
        capacities.sort_unstable();
        // After a rebuild, applying the files that are in force is a change too.
        let is_apply = proposed.is_some();
        let proposed = proposed.unwrap_or_else(|| Arc::clone(&current));
        let edited = proposed.changed_goals(&current).into_iter().map(|goal| goal.name.clone());
        let removed = current.goals.keys().filter(|name| !proposed.goals.contains_key(*name));
        Ok(Self {
            changed: edited.chain(removed.cloned()).collect(),
            lose: resolve_places(&scenario.lose, fileservers)?,
            evacuate: resolve_places(&scenario.evacuate, fileservers)?,
            add: scenario.add.clone(),
            median_capacity: capacities.get(capacities.len() / 2).copied().unwrap_or_default(),
            is_apply,
            current,
            proposed,
        })
    }

    /// Fileservers whose replicas the scenario affects.
    pub(super) fn fileservers(&self) -> BTreeSet<FileserverId> {
        &self.lose | &self.evacuate
    }

    pub(super) fn lost_fileservers(&self) -> Vec<FileserverId> {
        self.lose.iter().copied().collect()
    }

    pub(super) fn is_changed(&self, name: &str) -> bool {
        self.changed.contains(name)
    }

    /// Whether a goal, or the limits that its repair runs under, are different.
    pub(super) fn alters(&self, name: &str) -> bool {
        let [old, new] = [&self.current, &self.proposed].map(|definitions| {
            let repair = definitions.goals.get(name).and_then(|goal| definitions.repair_of(goal));
            (repair.map(|repair| &repair.throttle), definitions.policy.fleet_in_flight)
        });
        self.is_changed(name) || old != new
    }

    /// Whether this is what an apply asks: new files, and no scenario.
    pub(super) fn is_policy_only(&self) -> bool {
        self.is_apply && self.add.is_empty() && self.fileservers().is_empty()
    }

    /// Whether simulating the fleet can show anything.
    pub(super) fn may_have_effects(&self) -> bool {
        let Self { current, proposed, .. } = self;
        let goals = &self.simulated_goals(current) | &self.simulated_goals(proposed);
        !self.is_policy_only()
            || goals.iter().any(|name| self.alters(name))
            || !self.readers(proposed).is_empty()
            || current.policy.replication != proposed.policy.replication
            || current.invalid_rules != proposed.invalid_rules
    }

    pub(super) fn simulated_goals(&self, definitions: &Definitions) -> BTreeSet<String> {
        let simulated = definitions.goals.values().filter(|goal| self.simulates(definitions, goal));
        simulated.map(|goal| goal.name.clone()).collect()
    }

    /// Returns the changed goals that read whole repositories, in their SQLite variants.
    pub(super) fn readers(&self, live: &Definitions) -> Vec<Reader> {
        let definitions = live.on_sqlite();
        let reader = |name: &String| {
            // Without such a variant, it fails in the copy, which makes the plan incomplete.
            let goal = definitions.goals.get(name).or_else(|| live.goals.get(name))?;
            let step = live.repair_of(goal)?.step;
            bytes_read(step)
                .map(|_| Reader { goal: Goal { batch: None, ..Goal::clone(goal) }, step })
        };
        self.changed.iter().filter_map(reader).collect()
    }

    /// Whether a goal takes part. Maintenance changes no placement, and would only cost time.
    fn simulates(&self, definitions: &Definitions, goal: &Goal) -> bool {
        goal.is_enforced_placement_rule()
            || definitions.repair_of(goal).is_some_and(|repair| {
                let is_counted = repair.step.may_delete() || repair.step.only_reports();
                // The database does not show whether a restore can succeed.
                let is_predictable = repair.step != Step::Restore;
                (repair.step.changes_placement() && is_predictable)
                    || (is_counted && self.is_changed(&goal.name))
            })
    }

    /// Runs the changed goals on the live database, in the sandbox of an evaluation.
    pub(super) async fn survey(
        &self,
        db: &Database,
        evaluator: &GoalEvaluator,
    ) -> trued_db::Result<Survey> {
        let harmless = programs::harmless(db).await?;
        let evaluator = evaluator.clone().with_placement_rules(self.proposed.placement_rules());
        let mut previews = BTreeMap::new();
        for (name, goal) in &self.proposed.goals {
            if self.is_changed(name) && self.simulates(&self.proposed, goal) {
                let preview = Preview::read(&evaluator, goal).await;
                previews.insert(name.clone(), preview);
            }
        }
        Ok(Survey { harmless, previews })
    }

    /// Does to the copy what an apply does, and checks that each changed goal returns there what it
    /// returns on the live database. Returns the repositories that those goals find.
    pub(super) async fn prepare(
        &self,
        world: &World,
        survey: &Survey,
        live: &GoalEvaluator,
        copied: &BTreeMap<RepositoryId, String>,
        report: &mut SimulationReport,
    ) -> trued_db::Result<BTreeSet<RepositoryId>> {
        if self.is_apply {
            world.scratch.confirm_goals().await?;
        }
        candidates::refresh(world.database()).await?;
        let mut found = BTreeSet::new();
        for (name, preview) in &survey.previews {
            // A goal that is missing or fails on the copy is reported when the world evaluates it.
            let Some(goal) = world.definitions.goals.get(name) else { continue };
            let evaluator = world.controller.evaluator();
            let all = Goal { max_rows: MAX_PREVIEW_ROWS, batch: None, ..Goal::clone(goal) };
            let Ok((rows, _)) = evaluator.collect(&all, MAX_PREVIEW_ROWS).await else { continue };
            let subjects: BTreeSet<_> = rows.iter().map(|row| row.subject.clone()).collect();
            match preview {
                Err(error) => report.incomplete.push(format!("goal {name} failed: {error}")),
                // A balance goal chooses among equivalent moves, and the live candidates lag.
                Ok(_) if goal.kind == GoalKind::Balance || goal.candidates_only => {}
                Ok(preview) if report.sample.is_some() => {
                    let is_copied = |subject: &Subject| {
                        subject.repository().is_none_or(|id| copied.contains_key(&id))
                    };
                    if preview.is_truncated {
                        let rows = format_count(preview.rows, "row");
                        report
                            .incomplete
                            .push(format!("goal {name} was counted only up to {rows}"));
                    }
                    if preview.differences(&subjects).iter().any(is_copied) {
                        report.notes.push(format!("goal {name} returns other rows on the sample"));
                    }
                }
                Ok(preview) => {
                    let mut differences = preview.differences(&subjects);
                    // The fleet may have changed between the preview and the copy.
                    if !differences.is_empty()
                        && let Some(goal) = self.proposed.goals.get(name)
                        && let Ok(again) = Preview::read(live, goal).await
                    {
                        differences = &differences & &again.differences(&subjects);
                    }
                    if !differences.is_empty() {
                        report.incomplete.push(format!(
                            "goal {name} returns other rows on the copy than on the live database"
                        ));
                    }
                }
            }
            if let (Some(batch), Some(_), Ok(preview)) = (&goal.batch, &goal.schedule, preview)
                && preview.rows >= u64::from(batch.size)
            {
                report.notes.push(format!(
                    "goal {name} repairs one batch per evaluation; the plan omits those waits"
                ));
            }
            found.extend(subjects.iter().filter_map(Subject::repository));
            if let Some(repair) = world.definitions.repair_of(goal) {
                let batch = goal.batch.as_ref().map_or(usize::MAX, |batch| batch.size as usize);
                let confirmed = &rows[..rows.len().min(batch)];
                let allowance =
                    self.allowance(world.database(), survey, goal, repair, confirmed).await?;
                let allowance = allowance.and_then(|count| i64::try_from(count).ok());
                world.scratch.set_allowance(name, allowance).await?;
            }
        }
        Ok(found)
    }

    /// Returns the number that an operator would confirm, or `None` if the goal needs none.
    async fn allowance(
        &self,
        db: &Database,
        survey: &Survey,
        goal: &Goal,
        repair: &Repair,
        rows: &[Violation],
    ) -> trued_db::Result<Option<u64>> {
        if !repair.step.sets_factor() {
            return Ok(repair.can_delete(&survey.harmless).then_some(rows.len() as u64));
        }
        let desired = rows
            .iter()
            .filter_map(|row| row.subject.repository().zip(desired_replicas(&row.evidence)))
            .collect();
        let lowered = count_lowered(db, &desired, self.proposed.policy.replication.minimum).await?;
        Ok(lowered.to_confirm(goal))
    }

    pub(super) async fn apply_scenario(
        &self,
        world: &World,
        settings: &ControllerSettings,
    ) -> trued_db::Result<()> {
        let since = world.now - settings.fleet.grace.max(settings.fleet.rack_grace);
        for id in &self.lose {
            world.scratch.lose(*id, since).await?;
        }
        for id in &self.evacuate {
            fileservers::set_intent(world.database(), *id, Intent::Evacuate).await?;
        }
        for (index, new) in self.add.iter().enumerate() {
            // No real fileserver has a space in its name.
            let name = format!("new {} in {}", index + 1, new.rack);
            world.scratch.add(&name, new, new.capacity.unwrap_or(self.median_capacity)).await?;
        }
        Ok(())
    }
}

/// Rejects new fileservers that would put a rack in two zones.
fn check_zones(added: &[NewFileserver], fileservers: &[Fileserver]) -> Result<(), SimulationError> {
    let mut zones: BTreeMap<&str, &str> = fileservers
        .iter()
        .filter_map(|server| Some((server.rack.as_str(), server.zone.as_deref()?)))
        .collect();
    for new in added {
        let Some(zone) = new.zone.as_deref() else { continue };
        let actual = *zones.entry(&new.rack).or_insert(zone);
        if actual != zone {
            let message = format!("rack {} is in zone {actual}, not {zone}", new.rack);
            return Err(SimulationError::Invalid(message));
        }
    }
    Ok(())
}
