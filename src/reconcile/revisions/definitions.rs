//! The parsed goals and repairs of one revision.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use trued_db::goal_overrides::OverrideValues;
use trued_goals::library::{check_repair, check_variant};
use trued_goals::overrides::{GoalOverride, apply_overrides};
use trued_goals::{Goal, SqlEngine};
use trued_model::goal::GoalMode;
use trued_model::placement::RuleResult;
use trued_model::revision::RevisionFiles;
use trued_model::step::Step;
use trued_planner::{Repair, RepairSet};

use crate::files::{DefinitionName, builtin_files, effective_files, goal_files};

/// An immutable snapshot. Use one snapshot for related decisions.
#[derive(Debug, Clone)]
pub struct Definitions {
    /// 0 if the files are not from the database.
    pub revision: i64,
    pub files: RevisionFiles,
    /// The goals as written in their files.
    pub written: BTreeMap<String, Arc<Goal>>,
    /// The goals with their overrides.
    pub goals: BTreeMap<String, Arc<Goal>>,
    pub overrides: Vec<GoalOverride>,
    pub repairs: Arc<RepairSet>,
    /// Errors by path. A stored file was valid for the binary that reviewed it, but another version
    /// may reject it.
    pub errors: BTreeMap<String, String>,
    /// A failed result for each placement rule that cannot be parsed. What it forbids is unknown.
    pub invalid_rules: Vec<RuleResult>,
}

impl Definitions {
    /// Whether the goal's findings stay open by design: it has no repair, or only notifies.
    pub fn only_reports(&self, goal: &Goal) -> bool {
        goal.repair.as_deref().is_none_or(|name| {
            self.repairs.get(name).is_some_and(|repair| repair.step == Step::Notify)
        })
    }

    /// Parses the files in force. An invalid file is left out and does not affect the others.
    pub fn parse(
        revision: i64,
        files: RevisionFiles,
        overrides: Vec<GoalOverride>,
        engine: SqlEngine,
    ) -> Self {
        let effective = effective_files(&files);
        let mut errors = BTreeMap::new();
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
        let mut written = BTreeMap::new();
        let mut invalid_rules = Vec::new();
        for file in goal_files(&effective, engine) {
            let path = Path::new(file.path);
            match check_variant(path, engine).and_then(|()| Goal::parse(path, file.text, engine)) {
                Ok(goal) => {
                    // Without its repair, the goal can still report and restrict placements.
                    if let Err(error) = check_repair(&goal, &subjects) {
                        errors.insert(file.path.to_owned(), error.message);
                    }
                    written.insert(goal.name.clone(), Arc::new(goal));
                }
                Err(error) => {
                    let error = error.to_string();
                    let is_strict = declares_kind(file.text, "strict-placement");
                    if is_strict || declares_kind(file.text, "placement") {
                        invalid_rules.push(RuleResult {
                            goal: file.name.to_owned(),
                            is_strict,
                            forbidden: Arc::default(),
                            error: Some(Arc::from(error.as_str())),
                        });
                    }
                    errors.insert(file.path.to_owned(), error);
                }
            }
        }

        let goals = overridden_goals(&written, &overrides);
        let repairs = Arc::new(repairs);
        Self { revision, files, written, goals, overrides, repairs, errors, invalid_rules }
    }

    /// Returns the definitions that are embedded in this binary.
    pub fn builtin(engine: SqlEngine) -> Self {
        let files = RevisionFiles { builtin: builtin_files(), operator: BTreeMap::new() };
        Self::parse(0, files, Vec::new(), engine)
    }

    /// Returns the same revision with another complete list of overrides.
    pub fn with_overrides(&self, overrides: Vec<GoalOverride>) -> Self {
        Self { goals: overridden_goals(&self.written, &overrides), overrides, ..self.clone() }
    }

    /// Returns the overrides in the form in which the database checks that they are unchanged.
    pub fn override_values(&self) -> OverrideValues {
        let mut values = OverrideValues::new();
        for entry in &self.overrides {
            let of_goal = values.entry(entry.goal.clone()).or_default();
            of_goal.insert(entry.name.clone(), entry.value.clone());
        }
        values
    }

    /// Returns the repair that runs for the goal's findings, or `None` if the goal only reports.
    pub fn repair_of(&self, goal: &Goal) -> Option<&Repair> {
        let repair = self.repairs.get(goal.repair.as_deref()?)?;
        (goal.mode == GoalMode::Repair && repair.applies_to(goal.subject)).then_some(repair)
    }

    /// Whether the goal has its built-in text, and its repair the built-in step. Changing only the
    /// limits of a repair does not change what the goal does.
    pub fn is_shipped(&self, goal: &str) -> bool {
        let Some(goal) = self.written.get(goal) else { return false };
        let builtin = &self.files.builtin;
        let text = goal.path.to_str().and_then(|path| builtin.get(path));
        if text.is_none_or(|text| **text != *goal.text) {
            return false;
        }

        let Some(name) = &goal.repair else { return true };
        let path = format!("repairs/{name}.toml");
        if !self.files.operator.contains_key(&path) {
            return true;
        }
        let shipped = builtin.get(&path).and_then(|text| Repair::parse(name, &path, text).ok());
        shipped.zip(self.repairs.get(name)).is_some_and(|(shipped, own)| shipped.step == own.step)
    }

    /// Returns the goals that restrict where new replicas go.
    pub fn placement_rules(&self) -> Vec<Arc<Goal>> {
        self.goals.values().filter(|goal| goal.is_enforced_placement_rule()).cloned().collect()
    }

    /// Returns the goals that are new since `before`, or whose text or repair's action differs.
    pub(crate) fn changed_goals(&self, before: &Self) -> Vec<Arc<Goal>> {
        let is_unchanged = |goal: &Goal| {
            let Some(old) = before.goals.get(&goal.name) else { return false };
            let action = |definitions: &Self| {
                let repair = definitions.repairs.get(goal.repair.as_deref()?)?;
                Some((repair.step, repair.subject, repair.program.clone()))
            };
            old.digest == goal.digest && action(before) == action(self)
        };
        self.goals.values().filter(|goal| !is_unchanged(goal)).cloned().collect()
    }
}

/// Looks for `-- kind: KIND` without the header's parser, which rejects unknown keys.
fn declares_kind(text: &str, kind: &str) -> bool {
    text.lines()
        .filter_map(|line| line.trim_start_matches('\u{feff}').strip_prefix("--")?.split_once(':'))
        .any(|(key, value)| key.trim() == "kind" && value.trim() == kind)
}

fn overridden_goals(
    written: &BTreeMap<String, Arc<Goal>>,
    overrides: &[GoalOverride],
) -> BTreeMap<String, Arc<Goal>> {
    written
        .iter()
        .map(|(name, goal)| (name.clone(), Arc::new(apply_overrides(goal, overrides).goal)))
        .collect()
}
