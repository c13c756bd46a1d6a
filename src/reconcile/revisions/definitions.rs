//! The parsed goals and repairs of one revision.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use trued_goals::data::DataTables;
use trued_goals::library::{check_repair, check_variant};
use trued_goals::{Goal, SqlEngine, header};
use trued_model::goal::{GoalEvent, GoalMode};
use trued_model::placement::RuleResult;
use trued_model::revision::RevisionFiles;
use trued_model::step::Step;
use trued_planner::{Repair, RepairSet};

use crate::files::{DefinitionName, builtin_files, data_tables, effective_files, goal_files};
use policy::Policy;

pub(crate) mod policy;

/// An immutable snapshot. Use one snapshot for related decisions.
#[derive(Debug, Clone)]
pub struct Definitions {
    /// 0 if the files are not from the database.
    pub revision: i64,
    pub files: RevisionFiles,
    pub policy: Policy,
    /// The goals, with the values of the policy.
    pub goals: BTreeMap<String, Arc<Goal>>,
    /// The repairs, with the limits of the policy.
    pub repairs: Arc<RepairSet>,
    pub data: DataTables,
    /// Errors by path. A stored file was valid for the binary that reviewed it, but another version
    /// may reject it.
    pub errors: BTreeMap<String, String>,
    /// A failed result for each placement rule that cannot be parsed. What it forbids is unknown.
    pub invalid_rules: Vec<RuleResult>,
    /// The engine for which the goals were parsed.
    pub engine: SqlEngine,
}

impl Definitions {
    /// Whether the goal's findings stay open by design: it has no repair, or only notifies.
    pub fn only_reports(&self, goal: &Goal) -> bool {
        goal.repair.as_deref().is_none_or(|name| {
            self.repairs.get(name).is_some_and(|repair| repair.step.only_reports())
        })
    }

    /// Parses the files in force. An invalid file is left out and does not affect the others.
    pub fn parse(revision: i64, files: RevisionFiles, engine: SqlEngine) -> Self {
        let (data, errors) = data_tables(&files.operator);
        Self::with_data(revision, files, engine, data, errors)
    }

    /// Returns the same files as SQLite reads them, for fixtures and simulations.
    pub fn on_sqlite(&self) -> Self {
        let data = self.data.clone();
        Self::with_data(self.revision, self.files.clone(), SqlEngine::Sqlite, data, BTreeMap::new())
    }

    fn with_data(
        revision: i64,
        files: RevisionFiles,
        engine: SqlEngine,
        data: DataTables,
        mut errors: BTreeMap<String, String>,
    ) -> Self {
        let effective = effective_files(&files);
        let mut repairs = RepairSet::default();
        for (path, text) in &effective {
            let Some(DefinitionName::Repair(name)) = DefinitionName::of(path) else { continue };
            match Repair::parse(name, path, text) {
                Ok(repair) => {
                    repairs.by_name.insert(name.to_owned(), Arc::new(repair));
                }
                Err(error) => {
                    errors.insert(path.clone(), error.to_string());
                }
            }
        }

        let subjects = repairs.subjects();
        let mut goals = BTreeMap::new();
        let mut invalid_rules = Vec::new();
        for file in goal_files(&effective, engine) {
            let path = Path::new(file.path);
            match check_variant(path, engine).and_then(|()| Goal::parse(path, file.text, engine)) {
                Ok(mut goal) => {
                    goal.use_data(&data, engine);
                    fit_triggers_to_step(&mut goal, &repairs);
                    // Without its repair, the goal can still report and restrict placements.
                    if let Err(error) = check_repair(&goal, &subjects) {
                        errors.insert(file.path.to_owned(), error.message);
                    }
                    goals.insert(goal.name.clone(), Arc::new(goal));
                }
                Err(error) => {
                    let error = error.to_string();
                    let is_strict = declares_kind(file.text, "strict-placement");
                    if is_strict || declares_kind(file.text, "placement") {
                        invalid_rules.push(RuleResult {
                            goal: file.name.to_owned(),
                            is_strict,
                            is_relational: false,
                            forbidden: Arc::default(),
                            error: Some(Arc::from(error.as_str())),
                        });
                    }
                    errors.insert(file.path.to_owned(), error);
                }
            }
        }

        let repairs = Arc::new(repairs);
        let policy = Policy::default();
        let mut parsed =
            Self { revision, files, policy, goals, repairs, data, errors, invalid_rules, engine };
        parsed.apply_policy();
        parsed
    }

    /// Returns the definitions that are embedded in this binary.
    pub fn builtin(engine: SqlEngine) -> Self {
        let files = RevisionFiles { builtin: builtin_files(), operator: BTreeMap::new() };
        Self::parse(0, files, engine)
    }

    /// Returns the repair that runs for the goal's findings, or `None` if the goal only reports.
    pub fn repair_of(&self, goal: &Goal) -> Option<&Repair> {
        let repair = self.repairs.get(goal.repair.as_deref()?)?;
        (goal.mode == GoalMode::Repair && repair.applies_to(goal.subject)).then_some(repair)
    }

    /// Returns the goals that restrict where new replicas go.
    pub fn placement_rules(&self) -> Vec<Arc<Goal>> {
        self.goals.values().filter(|goal| goal.is_enforced_placement_rule()).cloned().collect()
    }

    /// Returns the placement rules that forbid a fileserver wherever the other replicas are.
    pub fn row_rules(&self) -> Vec<Arc<Goal>> {
        self.placement_rules().into_iter().filter(|rule| !rule.is_relational()).collect()
    }

    /// Whether one of the [`Self::row_rules`] is strict. An invalid strict rule counts as one.
    pub fn has_strict_row_rules(&self) -> bool {
        self.row_rules().iter().any(|rule| rule.is_strict)
            || self.invalid_rules.iter().any(|rule| rule.is_strict)
    }

    /// Returns the placement rules that can judge a step only by its result.
    pub fn relational_rules(&self) -> Vec<Arc<Goal>> {
        self.placement_rules().into_iter().filter(|rule| rule.is_relational()).collect()
    }
}

/// Adjusts the derived triggers to the step of the repair, which the goal's file does not show.
fn fit_triggers_to_step(goal: &mut Goal, repairs: &RepairSet) {
    let step = goal.repair.as_deref().and_then(|name| repairs.get(name)).map(|repair| repair.step);
    // The effect of a repair outside trued reaches the database late, so an immediate evaluation
    // would count the attempt as ineffective.
    if step.is_some_and(Step::delegates) && header::value(&goal.text, "triggers").is_none() {
        goal.triggers.retain(|event| *event != GoalEvent::RepairFinished);
    }
}

/// Looks for `-- kind: KIND` without the header's parser, which rejects unknown keys.
fn declares_kind(text: &str, kind: &str) -> bool {
    text.lines()
        .filter_map(|line| line.trim_start_matches('\u{feff}').strip_prefix("--")?.split_once(':'))
        .any(|(key, value)| key.trim() == "kind" && value.trim() == kind)
}
